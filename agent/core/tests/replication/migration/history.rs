//! One history: migrations with faults at random steps, a recovery, and a last migration that must succeed.

use std::num::NonZeroU16;
use std::ops::Range;

use blixard_core::predict::forecast::DrainedVolumes;
use blixard_model::command::Command;
use blixard_model::manifest::{LiveMode, MigrationPolicy, VmSpec, VolumePolicy};
use blixard_model::migration::{AttemptPhase, MigrationReport};
use blixard_model::types::{Availability, Failover, NodeId};
use blixard_testkit::random::Random;
use blixard_testkit::sim::seeds::Tracing;

use super::{Mutation, Position};
use crate::history::{LAYOUTS, QUIET_ROUNDS, SETTLE_ROUNDS};
use crate::host::Part;
use crate::invariants::Invariant;
use crate::operator::{rival, vm};
use crate::world::{DB, World, index_of};

const MIGRATIONS: u64 = 8;
/// The number of rounds for which a history waits for the guest to run, or for a migration to reach a step.
const WAIT_ROUNDS: u64 = 90;

/// The points of a migration at which faults begin.
const MILESTONES: [fn(&World) -> bool; 10] = [
    |_| true,
    |world| world.migration_phase() == Some(AttemptPhase::Checking),
    |world| world.migration_phase() == Some(AttemptPhase::Preparing),
    |world| world.has_relay_at(Position::Streaming),
    |world| world.has_relay_at(Position::Holding),
    |world| world.has_relay_at(Position::Confirming),
    |world| world.has_relay_at(Position::Sealing),
    |world| {
        world.hosts.iter().any(|host| {
            matches!(
                host.run.migration_report,
                Some((_, MigrationReport::Received | MigrationReport::ReceivedMirrored))
            )
        })
    },
    |world| world.migration_phase() == Some(AttemptPhase::Activating),
    |world| world.has_relay_at(Position::Installing),
];

pub fn simulate(seed: u64, mutation: Mutation, tracing: Tracing) -> World {
    let mut random = Random::new(seed);
    let layout = random.one_of(&LAYOUTS).unwrap();
    let spec = declaration(&mut random);
    let mut world = World::new(layout, spec, random);
    world.migrations.is_enabled = true;
    world.migrations.mutation = mutation;
    world.trace = tracing.begin(String::new);
    world.run_rounds(10);
    world.declare();
    world.come_to_rest();
    world.slowness = world.random.one_of(&[5, 20, 40]).unwrap();
    for _ in 0..MIGRATIONS {
        world.migrate_with_faults();
    }
    world.stalled_until = 0;
    world.recover();
    world.come_to_rest();
    if world.checker.violation.is_none() {
        world.migrate_without_faults();
    }
    world
}

fn declaration(random: &mut Random) -> VmSpec {
    let (disk_mib, replicas) = random.one_of(&[(0, 1), (0, 1), (100, 1), (100, 2), (100, 2)]).unwrap();
    let volumes = VolumePolicy {
        replicas,
        sync_every_write: replicas == 2 && random.percent(30),
        move_on_drain: false,
        standby_timeout_seconds: NonZeroU16::new(15),
    };
    let failover = if random.percent(40) { Failover::Manual } else { Failover::Automatic };
    let migration = MigrationPolicy { timeout_seconds: NonZeroU16::new(30), ..MigrationPolicy::default() };
    VmSpec { volumes, failover, disk_mib, migration, min_healthy_seconds: Some(1), ..vm("db") }
}

impl World {
    fn has_relay_at(&self, position: Position) -> bool {
        self.hosts.iter().any(|host| host.relay.migrator.as_ref().is_some_and(|one| one.position == position))
    }

    fn run_rounds(&mut self, rounds: u64) {
        self.run_until(rounds, |_| false);
    }

    fn run_until(&mut self, rounds: u64, is_reached: impl Fn(&Self) -> bool) {
        let deadline = self.round + rounds;
        while self.round < deadline && self.checker.violation.is_none() && !is_reached(self) {
            self.run_round();
        }
    }

    /// Returns the host on which the instance is placed, if its guest runs there and is not migrating.
    fn resting_host(&self) -> Option<NodeId> {
        let node = self.state.running_placement(&DB)?.node;
        (self.hosts[index_of(node)].runs_guest() && !self.state.is_migrating(&DB)).then_some(node)
    }

    /// Starts a user's move or a drain. Returns the host to which a move leads.
    fn begin_migration(&mut self, from: NodeId, mode: LiveMode) -> NodeId {
        let others = self.hosts.iter().filter(|host| host.cpus > 0 && host.id != from);
        let others: Vec<_> = others.map(|host| host.id).collect();
        let to = self.random.one_of(&others).expect("two hosts have capacity");
        if self.random.percent(65) {
            self.log.push_back(Command::Migrate { instance: DB.clone(), to, bandwidth_mib: None });
        } else {
            self.log.push_back(Command::DrainLive { node: Some(from), mode });
            self.drain(from, DrainedVolumes::Move);
        }
        to
    }

    fn migrate_with_faults(&mut self) {
        if self.random.percent(85) {
            self.uncordon_all();
            self.declare();
        }
        self.run_until(WAIT_ROUNDS, |world| world.resting_host().is_some() && world.log.is_empty());
        let Some(from) = self.state.running_placement(&DB).map(|placement| placement.node) else { return };
        let mode = self.random.one_of(&[LiveMode::Auto, LiveMode::Always]).unwrap();
        let to = self.begin_migration(from, mode);
        let milestone = self.random.one_of(&MILESTONES).unwrap();
        self.run_until(WAIT_ROUNDS, milestone);
        let (from, to) = self.state.migration(&DB).map_or((from, to), |migration| (migration.from, migration.to));
        for _ in 0..self.random.between(0, 3) {
            self.disturb_migration(from, to);
            let rounds = self.random.one_of(&[0, 1, 3, 8]).unwrap();
            self.run_rounds(rounds);
        }
        let rounds = self.random.one_of(&[0, 10, 40]).unwrap();
        self.run_rounds(rounds);
    }

    /// Injects one fault, or starts one operation that competes with the migration.
    fn disturb_migration(&mut self, from: NodeId, to: NodeId) {
        let node = self.random.one_of(&[from, to]).unwrap();
        let host = index_of(node);
        let rounds = self.random.one_of(&[1, 1, 4, 15, 40]).unwrap();
        match self.random.below(100) {
            0..13 => self.fail(host, Part::Power, rounds),
            13..24 => self.kill_hypervisors(host..host + 1),
            24..36 => self.fail(host, Part::Relay, rounds),
            36..43 => {
                self.fail(host, Part::Agent, rounds);
                self.hosts[host].forget_view();
            }
            43..49 => {
                self.fail(host, Part::ClusterNetwork, rounds);
                self.expire_leases(host..host + 1, rounds);
            }
            49..56 => self.fail(host, Part::StorageNetwork, rounds),
            56..58 => self.fail(host, Part::Space, rounds),
            58..60 => self.break_connections(),
            60..67 => self.lose_quorum(rounds),
            67..70 => self.lose_proposals(),
            70..72 => self.confirm_dead(node),
            72..75 => self.restore_during_migration(node),
            75..79 => self.repeat_reports(),
            79..81 => self.reboot_before_reports(from),
            _ => self.compete(node, from),
        }
    }

    fn compete(&mut self, node: NodeId, from: NodeId) {
        let name = DB.vm.clone();
        let instance = DB.clone();
        let abandon_volumes = false;
        let command = match self.random.below(100) {
            // A request for the source cancels the migration.
            0..35 => Command::Migrate { instance, to: from, bandwidth_mib: None },
            35..45 => return self.uncordon_all(),
            45..53 => return self.drain(node, DrainedVolumes::Move),
            53..57 => Command::SetAvailability { node, availability: Availability::Cordoned, abandon_volumes },
            57..64 => Command::SetVmRunning { name, running: false },
            64..70 => Command::Restart { instance, force: false },
            70..73 => Command::RemoveVm { name },
            73..80 if self.has_volumes() => {
                Command::MoveVolumes { instance, to: node, force: false, bandwidth_mib: None }
            }
            73..80 => Command::Move { instance, to: node, abandon_volumes, force: false },
            80..88 => {
                let spec = VmSpec { vcpus: 2, ..vm("web") };
                Command::PutVm { name: rival(), spec, running: self.random.percent(60), must: None }
            }
            _ if self.has_volumes() => return self.change_declaration(),
            _ => {
                self.spec.runners = vm(&format!("db-{}", self.round)).runners;
                return self.declare();
            }
        };
        self.log.push_back(command);
    }

    fn lose_quorum(&mut self, rounds: u64) {
        self.note(|| format!("the servers lose their quorum for {rounds} rounds"));
        self.stalled_until = self.round + rounds;
        self.expire_leases(0..self.hosts.len(), rounds);
    }

    /// Suspends the instance on these hosts, unless their outage is short. The cluster continues before they resume.
    fn expire_leases(&mut self, hosts: Range<usize>, outage_rounds: u64) {
        if outage_rounds > 1 {
            for host in hosts {
                self.fail(host, Part::Lease, outage_rounds + 3);
            }
        }
    }

    /// Drops the uncommitted decisions and reports, as a change of the leader does.
    fn lose_proposals(&mut self) {
        self.note(|| "the leader changes".to_owned());
        self.log.retain(|command| !command.is_decision() && command.required_sender().is_none());
        self.reports.clear();
        self.hosts.iter_mut().for_each(|host| host.is_dirty = true);
    }

    /// Reboots the source, and loses all reports on the migration until its agent is back.
    fn reboot_before_reports(&mut self, from: NodeId) {
        self.fail(index_of(from), Part::Power, 1);
        self.fail(index_of(from), Part::Relay, 20);
        for _ in 0..12 {
            self.reports.clear();
            self.log.retain(|command| !matches!(command, Command::ReportMigration { .. }));
            self.run_rounds(1);
        }
    }

    /// Delivers duplicates of all reports, most of which are on earlier migrations.
    fn repeat_reports(&mut self) {
        self.log.extend(self.migrations.checker.reports.iter().cloned());
    }

    fn confirm_dead(&mut self, node: NodeId) {
        self.fail(index_of(node), Part::Power, 40);
        self.log.push_back(Command::SetNodeAlive { node, alive: false });
        self.log.push_back(Command::ConfirmDead { node, abandon_volumes: false });
        self.commit_all();
    }

    /// Takes a backup of the cluster, and restores it a little later.
    fn restore_during_migration(&mut self, survivor: NodeId) {
        self.backup = Some((self.state.clone(), self.applied));
        let rounds = self.random.below(12);
        self.run_rounds(rounds);
        // A promotion discards the backup.
        if self.backup.is_some() {
            self.restore_cluster(survivor);
            self.allow_restart();
            // Requests of the earlier epoch are no longer authenticated.
            self.migrations.checker.reports.clear();
        }
    }

    fn migrate_without_faults(&mut self) {
        let from = self.resting_host().expect("the cluster is at rest");
        let boot = self.migrations.checker.memory.boot;
        self.begin_migration(from, LiveMode::Always);
        self.run_until(SETTLE_ROUNDS, |world| world.resting_host().is_some_and(|node| node != from));
        self.require(self.resting_host().is_some_and(|node| node != from), Invariant::Progress, Self::describe);
        self.come_to_rest();
        self.require(self.migrations.checker.memory.boot == boot, Invariant::SameBoot, Self::describe);
    }

    /// Runs until the guest runs and writes, and the log stays quiet.
    fn come_to_rest(&mut self) {
        let deadline = self.round + SETTLE_ROUNDS;
        let mut writes = self.checker.counts.writes;
        while self.round < deadline && self.checker.violation.is_none() {
            self.run_round();
            if self.round < self.last_change + QUIET_ROUNDS {
                writes = self.checker.counts.writes;
            } else if self.resting_host().is_some()
                && !self.state.is_outdated(&DB)
                && (!self.has_volumes() || (self.checker.counts.writes > writes && self.is_settled(None)))
            {
                return self.check_leftovers();
            }
        }
        self.violate(Invariant::Progress, Self::describe);
    }
}
