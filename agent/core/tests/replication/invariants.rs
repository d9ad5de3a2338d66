//! The guarantees, checked against the real contents of the disks.

use blixard_core::state::Instance;
use blixard_model::command::Command;
use blixard_model::replication::{CopyContent, CopyMode, CopyReport, CopyState, Standby, VolumeHandover};
use blixard_model::types::{Attempt, Generation, NodeId};

use super::damage::survival::Survival;
use super::disk::{Blocks, Expected};
use super::world::{DB, World, index_of};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Invariant {
    /// The volumes that the cluster records have every acknowledged write on disk, and a guest starts only with these.
    NothingLost,
    /// So does a copy that the cluster records as in sync or sealed, unless its host knows better.
    CopyIsCurrent,
    /// An accepted older copy is one earlier crash-consistent state, unless its host reports it as unclean.
    OlderCopyIsConsistent,
    /// If the newest acknowledged data exists on some disk before a step of Blixard, it still exists afterwards.
    DataSurvives,
    /// A guest starts with other data only after an operator has chosen that, or has been told of a conflict.
    NoSilentLoss,
    /// At most one hypervisor executes the guest, and none continues from memory that another has advanced or replaced.
    OneGuest,
    /// The host of the placement has the guest's memory, unless that host has failed or an operator has caused a stop.
    SameBoot,
    /// A cluster at rest has no hold, paused hypervisor or reservation of a migration.
    NothingLeft,
    /// The previous primary keeps its volumes until the copy is installed.
    InstallBeforeRemove,
    /// Without faults, maintenance never leaves a replicated VM without a current copy.
    AlwaysProtected,
    /// No node is promised more than it has.
    Reservations,
    /// Once faults stop, the VM runs, moves end, the copy gets in sync and the log stays quiet.
    Progress,
}

/// A volume directory: its host, and the generation that created it.
type Place = (NodeId, Generation);

/// Where the cluster records the volumes and their copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CopyLocations {
    place: Option<Place>,
    incoming: Option<Attempt>,
    standby: Option<Standby>,
    previous: Option<Standby>,
}

blixard_testkit::counters! {
    /// What has happened in histories, which shows that they test something.
    pub struct Counts {
        pub entries: u64,
        pub writes: u64,
        pub syncs: u64,
        pub promotions: u64,
        pub swaps: u64,
        pub reopenings: u64,
        pub replacements: u64,
        pub older_copies: u64,
        pub abandoned: u64,
        pub restores: u64,
        pub recoveries: u64,
        pub damaged: u64,
        pub hints: u64,
        pub rollbacks: u64,
    }
}

#[derive(Default)]
pub struct Checker {
    pub violation: Option<(Invariant, String)>,
    pub counts: Counts,
    pub survival: Survival,
    /// Whether faults may destroy data, so that the disks need not have what the cluster records.
    pub has_damage: bool,
    pub has_rollbacks: bool,
    /// The attempt whose copy was rolled back, until its primary has trusted that copy again.
    pub undetected_rollback: Option<Attempt>,
    /// `None` until a guest has started on the current volumes.
    expected: Option<Expected>,
    history: Vec<Expected>,
    /// The volumes whose writes an operator has given up.
    waived: Vec<Place>,
    /// The volumes that the last promotion superseded.
    superseded: Option<Place>,
    recorded: Option<CopyLocations>,
}

impl World {
    pub fn copy_locations(&self) -> CopyLocations {
        let instance = self.state.instances().get(&DB);
        let own = instance.and_then(|instance| Some((instance.volumes_on()?, instance.volumes().since)));
        let retained = self.state.retained_volumes(&DB).map(|location| (location.node, location.volumes.since));
        let incoming = instance.and_then(Instance::incoming_copy);
        let standby = self.state.standby(&DB).copied();
        let previous = instance.and_then(Instance::previous_standby).copied();
        CopyLocations { place: own.or(retained), incoming, standby, previous }
    }

    fn place_of(&self, host: usize) -> Option<Place> {
        self.hosts[host].directory.map(|directory| (self.hosts[host].id, directory.since))
    }

    /// Records what the writer on `host` has been promised.
    pub fn expect(&mut self, host: usize, expected: Expected) {
        self.checker.history.push(expected);
        if self.checker.has_damage {
            self.advance_version(expected);
        }
        let is_waived = self.place_of(host).is_none_or(|place| self.checker.waived.contains(&place));
        if !is_waived || self.hosts[host].uses_copy() {
            self.checker.expected = Some(expected);
        }
    }

    pub fn check_start(&mut self, host: usize, blocks: Blocks) {
        if self.checker.has_damage {
            return self.boot_version(blocks);
        }
        let place = self.place_of(host);
        if self.checker.expected.is_none() && place == self.copy_locations().place {
            self.checker.waived.retain(|waived| Some(*waived) != place);
        }
        let is_waived = place.is_some_and(|place| self.checker.waived.contains(&place));
        let holds = is_waived || self.checker.expected.is_none_or(|expected| expected.admits(blocks));
        self.require(holds, Invariant::NothingLost, |world| format!("{blocks:?}\n{}", world.describe()));
    }

    pub fn check_entry(&mut self, command: &Command, before: CopyLocations) {
        let after = self.copy_locations();
        self.checker.recorded = Some(after);
        self.checker.counts.entries += 1;
        let is_in_sync = |of: CopyLocations| of.standby.is_some_and(|standby| standby.copy == CopyState::InSync);
        self.checker.counts.syncs += u64::from(is_in_sync(after) && !is_in_sync(before));
        let is_reopening = matches!(command, Command::ReportCopy { report: CopyReport::Reopen, .. });
        self.checker.counts.reopenings += u64::from(is_reopening && is_in_sync(after) && before != after);
        self.checker.counts.replacements += u64::from(before.previous.is_none() && after.previous.is_some());
        // A cluster state that lacks a promotion points to older volumes until all hosts have rejoined.
        if !self.checker.has_damage && (before.place, before.incoming) != (after.place, after.incoming) {
            self.backup = None;
        }
        let abandons = matches!(
            command,
            Command::Move { abandon_volumes: true, .. }
                | Command::ConfirmDead { abandon_volumes: true, .. }
                | Command::RemoveNode { abandon_volumes: true, .. }
        );
        if abandons && after.place.is_none() {
            self.checker.counts.abandoned += u64::from(before.place.is_some());
            self.checker.waived.extend(before.place);
            self.checker.survival.announce_loss();
            self.checker.expected = None;
        } else if before.place != after.place && after.incoming.is_some() && *command != Command::RecordAction {
            self.check_promotion(before, after);
        }
        self.check_reservations();
    }

    fn check_promotion(&mut self, before: CopyLocations, after: CopyLocations) {
        let standby = before.standby.expect("only a standby is promoted");
        self.checker.counts.promotions += 1;
        // Volumes that stay in sync may have to become a copy before the installation, in order to take over again.
        let is_swap = after.standby.is_some_and(|standby| standby.continues.is_some());
        self.checker.counts.swaps += u64::from(is_swap);
        self.checker.superseded = if is_swap || before.incoming.is_some() { None } else { before.place };
        if standby.handover == Some(VolumeHandover::OlderCopy) {
            let copy = self.hosts[index_of(standby.node)].copy;
            let is_unclean = copy.is_some_and(|copy| copy.record.unclean_at.is_some());
            let blocks = copy.map(|copy| copy.image.disk);
            let holds = blocks.is_some_and(|blocks| self.checker.history.iter().any(|earlier| earlier.admits(blocks)));
            self.checker.survival.announce_loss();
            self.require(
                holds || is_unclean || self.checker.has_damage,
                Invariant::OlderCopyIsConsistent,
                Self::describe,
            );
            self.checker.counts.older_copies += 1;
            self.checker.waived.extend(self.checker.superseded.take());
            self.checker.expected = blocks.map(Expected::exactly);
            self.checker.history.extend(self.checker.expected);
        }
    }

    fn check_reservations(&mut self) {
        let state = &self.state;
        let holds = self.hosts.iter().all(|host| {
            let incoming = state.migration(&DB).filter(|one| one.to == host.id && one.phase.is_undecided());
            let standby = state.standby_reservation(&DB, host.id).cpus;
            self.placed_cpus(host.id) + incoming.map_or(standby, |_| standby.max(self.spec.vcpus)) <= host.cpus
        });
        self.require(holds, Invariant::Reservations, Self::describe);
    }

    pub fn placed_cpus(&self, node: NodeId) -> u32 {
        let placed = self.state.placed_on(node).filter_map(|id| self.state.instances()[id].placement.as_deref());
        placed.map(|placement| placement.reserved.cpus).sum()
    }

    /// Checks the disks after any step.
    pub fn check_data(&mut self) {
        let writers = self.hosts.iter().filter(|host| host.runs_guest()).count();
        self.require(writers <= 1, Invariant::OneGuest, Self::describe);
        if self.checker.has_damage {
            return;
        }

        let Some((recorded, expected)) = self.checker.recorded.zip(self.checker.expected) else { return };
        let stored = recorded.place.and_then(|(node, since)| {
            let host = &self.hosts[index_of(node)];
            let sealed = host.copy.filter(|copy| recorded.incoming.is_some_and(|one| copy.record.is_sealed(one)));
            let installed = host.directory.filter(|directory| directory.since == since);
            installed.map(|directory| directory.image).or(sealed.map(|copy| copy.image))
        });
        self.require(stored.is_some_and(|image| expected.admits(image.disk)), Invariant::NothingLost, Self::describe);
        let mut standbys = recorded.standby.into_iter().chain(recorded.previous);
        let is_current = standbys.all(|standby| self.is_copy_as_recorded(standby, expected));
        self.require(is_current, Invariant::CopyIsCurrent, Self::describe);
        let is_kept = match self.checker.superseded {
            Some(place) if recorded.incoming.is_some() => self.place_of(index_of(place.0)) == Some(place),
            _ => true,
        };
        self.require(is_kept, Invariant::InstallBeforeRemove, Self::describe);
    }

    fn is_copy_as_recorded(&self, standby: Standby, expected: Expected) -> bool {
        let host = &self.hosts[index_of(standby.node)];
        match (standby.copy, host.copy.filter(|copy| copy.record.attempt == standby.attempt)) {
            _ if standby.handover == Some(VolumeHandover::OlderCopy) => true,
            _ if self.checker.undetected_rollback == Some(standby.attempt) => true,
            // The host has yet to say whether it can continue the earlier attempt.
            (CopyState::InSync, None) if standby.continues.is_some() => true,
            (CopyState::InSync | CopyState::Sealed, None) => false,
            (CopyState::Sealed, Some(copy)) => {
                copy.record.content == CopyContent::Sealed && expected.admits(copy.image.disk)
            }
            (CopyState::InSync, Some(copy)) if copy.record.content != CopyContent::Partial => {
                match copy.record.unsynced_in {
                    Some(boot) if standby.mode != CopyMode::SyncedReplica => {
                        boot != host.boot() || expected.admits(copy.image.cache)
                    }
                    _ => expected.admits(copy.image.disk),
                }
            }
            _ => true,
        }
    }

    pub fn describe(&self) -> String {
        let hosts = self.hosts.iter().map(|host| {
            let id = host.id;
            let relay = &host.relay;
            let run = &host.run;
            let disk = (host.directory, host.copy, &host.set_aside);
            let memory = (&host.process, &relay.primaries, relay.session);
            let directories = self.state.directories_on(id);
            let migration = (&run.hold, &relay.migrator);
            format!("node{id}: {disk:?}\n  {memory:?}\n  {:?} {directories:?}\n  {migration:?}", run.order)
        });
        let placed =
            self.state.instances().get(&DB).and_then(|one| one.placement.as_ref()).map(|at| (at.node, at.phase));
        let cluster = format!("{:?}\n{:?}, placed on {placed:?}", self.checker.expected, self.copy_locations());
        let migrations = format!("{:?}", self.state.instances().get(&DB).and_then(Instance::migrations));
        [cluster, migrations].into_iter().chain(hosts).collect::<Vec<_>>().join("\n")
    }
}
