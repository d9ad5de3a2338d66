//! The guarantees of migrations, checked against the memory in the hypervisors. Those of the disks apply as well.

use blixard_model::command::Command;
use blixard_model::migration::AttemptPhase;

use crate::guest::Memory;
use crate::invariants::Invariant;
use crate::world::{DB, World, index_of};

blixard_testkit::counters! {
    /// What has happened in histories, which shows that they test something.
    pub struct Counts {
        pub handovers: u64,
        pub handovers_with_volumes: u64,
        pub handovers_in_drains: u64,
        /// The migrations that have failed before the copy, during it, and with the source on hold.
        pub early_aborts: u64,
        pub aborts: u64,
        pub aborts_on_hold: u64,
        /// The handovers from or to a host that has lost the guest.
        pub lost_sources: u64,
        pub lost_targets: u64,
    }
}

#[derive(Default)]
pub struct Checker {
    pub counts: Counts,
    /// The memory of the guest that has executed last.
    pub memory: Memory,
    /// Whether nothing has happened since the last boot that allows it to end.
    must_survive: bool,
    /// Whether the operator's last move was one with a restart.
    is_move_offline: bool,
    /// The reports on migrations that were applied.
    pub reports: Vec<Command>,
}

impl World {
    pub fn migration_phase(&self) -> Option<AttemptPhase> {
        self.state.migration(&DB).map(|migration| migration.phase)
    }

    /// Returns the memory of a guest that boots on `host`.
    pub fn record_boot(&mut self, host: usize) -> Memory {
        let unit = self.hosts[host].run.units.get(&DB);
        let is_placed = self.state.running_placement(&DB).is_some_and(|placement| Some(&placement.unit) == unit);
        let checker = &mut self.migrations.checker;
        let memory = Memory { boot: checker.memory.boot + 1, steps: 0 };
        checker.memory = memory;
        checker.must_survive = is_placed;
        self.note(|| format!("node{} boots {memory:?}", host + 1));
        memory
    }

    /// Lets the guest on `host` change its memory.
    pub fn execute(&mut self, host: usize) {
        let memory = &mut self.hosts[host].guest_mut().expect("the guest is running").memory;
        let is_latest = *memory == self.migrations.checker.memory;
        memory.steps += 1;
        self.migrations.checker.memory = *memory;
        self.require(is_latest, Invariant::OneGuest, Self::describe);
    }

    /// Checks after any step that the guest's memory is where the cluster has placed the instance.
    pub fn check_boot(&mut self) {
        let Checker { memory, must_survive, .. } = self.migrations.checker;
        if !(self.migrations.is_enabled && must_survive) {
            return;
        }
        let host = self.state.running_placement(&DB).map(|placement| &self.hosts[index_of(placement.node)]);
        match host.filter(|host| host.lost_boot != Some(memory.boot)) {
            None => self.migrations.checker.must_survive = false,
            Some(host) => {
                // Stale memory violates another invariant as soon as it executes.
                let has_guest = host.guest().is_some_and(|guest| guest.memory.boot == memory.boot);
                self.require(has_guest, Invariant::SameBoot, Self::describe);
            }
        }
    }

    /// Checks that the leader stops the instance only for a reason other than a migration.
    pub fn check_decisions(&mut self, decisions: &[Command]) {
        let stops = |decision: &Command| matches!(decision, Command::Unplace { instance, .. } if *instance == *DB);
        if self.migrations.is_enabled && decisions.iter().any(stops) {
            let is_justified = self.migrations.checker.is_move_offline
                || self.state.running_placement(&DB).is_none_or(|placement| {
                    self.state.is_evacuating(placement.node)
                        || self.state.desired_spec(&DB).is_none_or(|spec| !placement.matches_spec(&DB, &spec))
                });
            self.require(is_justified, Invariant::SameBoot, Self::describe);
        }
    }

    pub fn allow_restart(&mut self) {
        self.migrations.checker.must_survive = false;
    }

    /// Accounts for a command that was accepted while the migration was in the phase `before`.
    pub fn record_entry(&mut self, command: &Command, before: Option<AttemptPhase>) {
        let migration = self.state.migration(&DB);
        let checker = &mut self.migrations.checker;
        match command {
            Command::MoveVolumes { .. } => checker.is_move_offline = true,
            Command::Migrate { .. } => checker.is_move_offline = false,
            Command::ReportMigration { .. } if !checker.reports.contains(command) => {
                checker.reports.push(command.clone());
            }
            Command::Place { instance, .. } if *instance == *DB => checker.must_survive = false,
            _ => {}
        }
        if let (None, Some(migration)) = (before, migration) {
            // A target that has had the guest before must receive it again.
            self.hosts[index_of(migration.to)].lost_boot = None;
        }
        let counts = &mut checker.counts;
        let host = |node| &self.hosts[index_of(node)];
        match (before, migration) {
            (Some(AttemptPhase::Copying), Some(migration)) if migration.phase == AttemptPhase::Activating => {
                counts.handovers += 1;
                counts.handovers_with_volumes += u64::from(migration.copy.is_some());
                counts.handovers_in_drains += u64::from(self.state.is_evacuating(migration.from));
                counts.lost_sources += u64::from(host(migration.from).guest().is_none());
                counts.lost_targets += u64::from(host(migration.to).guest().is_none());
            }
            (Some(AttemptPhase::Copying), Some(migration)) if migration.phase == AttemptPhase::Aborting => {
                counts.aborts += 1;
                counts.aborts_on_hold += u64::from(host(migration.from).run.hold.is_some());
            }
            (Some(AttemptPhase::Checking | AttemptPhase::Preparing), None) => counts.early_aborts += 1,
            _ => {}
        }
    }

    /// Checks that only the running guest remains in a cluster that is at rest.
    pub(super) fn check_leftovers(&mut self) {
        let is_tidy = self.hosts.iter().all(|host| {
            let cpus = self.placed_cpus(host.id) + self.state.standby_reservation(&DB, host.id).cpus;
            let is_idle = host.process.is_none() && !host.run.units.contains_key(&DB);
            (is_idle || host.runs_guest())
                && (host.run.hold.is_none() && host.run.migration.is_none())
                && self.state.used(host.id).cpus == cpus
        });
        self.require(is_tidy, Invariant::NothingLeft, Self::describe);
    }
}
