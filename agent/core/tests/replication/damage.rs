//! Histories with damaged images, failing and hanging disks, and cluster restores from any time.
//!
//! The other histories require that nothing is lost. Here data is lost by faults, so the guarantees are that no step of
//! Blixard loses any more of it, and that no guest continues from other data in silence.

use blixard_core::state::Instance;
use blixard_model::command::Command;
use blixard_model::replication::{CopyState, Fate, Guard};
use blixard_model::types::Failover;
use blixard_testkit::sim::seeds::Tracing;

use super::disk::BLOCKS;
use super::guest::Stage;
use super::history::{DISTURBANCES, QUIET_ROUNDS, SETTLE_ROUNDS, healthy_world};
use super::host::Part;
use super::invariants::Invariant;
use super::mutations::Mutation;
use super::world::{DB, World, index_of};

mod hints;
mod mutations;
mod seeds;
pub mod survival;

pub fn simulate(seed: u64, mutation: Mutation, tracing: Tracing) -> World {
    let mut world = healthy_world(seed, mutation, tracing);
    world.checker.has_damage = true;
    world.slowness = world.random.one_of(&[5, 25, 50]).unwrap();
    for _ in 0..DISTURBANCES {
        if world.checker.violation.is_some() {
            return world;
        }
        match world.random.below(100) {
            0..30 => world.damage(),
            30..38 => world.follow_hint(),
            38..46 => {
                let survivor = world.hosts[world.random.index(world.hosts.len())].id;
                world.restore_cluster(survivor);
            }
            _ => world.disturb(),
        }
        (0..world.random.one_of(&[0, 2, 6, 15, 30, 60]).unwrap()).for_each(|_| world.run_round());
    }
    world.recover();
    world.settle_with_hints();
    if world.checker.violation.is_none() && world.spec.volumes.is_replicated() {
        world.leave_failed_disk();
    }
    world
}

impl World {
    fn damage(&mut self) {
        let Some(primary) = self.state.instances().get(&DB).and_then(Instance::volumes_on).map(index_of) else {
            return;
        };
        let standby = self.state.standby(&DB).map(|standby| index_of(standby.node));
        let either = self.random.one_of(&[Some(primary), standby]).flatten().unwrap_or(primary);
        let rounds = self.random.one_of(&[4, 15, 40, 90]).unwrap();
        let stage = self.hosts[primary].process.as_ref().map(|process| &process.stage);
        let is_about_to_resume = matches!(stage, Some(Stage::Held { is_mirrored: true }));
        match self.random.below(7) {
            0 => self.fail(either, Part::Disk, rounds),
            1 => self.fail(either, Part::DiskResponse, rounds),
            // The volumes that a move or a failover has left behind are removed on the word of their successors.
            _ if self.state.directories().any(|(_, directory)| directory.fate != Fate::Kept) => {}
            2 => self.make_copies_differ(primary, either),
            // To the relay, a hypervisor is running once it is mirrored. The checker sees its start only at the resume.
            3 | 4 if is_about_to_resume => {}
            3 | 4 => {
                let is_deleted = self.random.percent(50);
                self.note(|| format!("the image on node{} is damaged; deleted: {is_deleted}", primary + 1));
                let Some(directory) = &mut self.hosts[primary].directory else { return };
                directory.image.garble(BLOCKS - 1);
                directory.is_missing |= is_deleted;
                directory.is_shortened = true;
                self.checker.counts.damaged += 1;
            }
            _ => {
                let is_deleted = self.random.percent(50);
                self.note(|| format!("the copy on the standby is damaged; deleted: {is_deleted}"));
                let Some(copy) = standby.and_then(|standby| self.hosts[standby].copy.as_mut()) else { return };
                // A shortened image is not noticed in a copy that has never been complete.
                if copy.record.held_at().is_some() {
                    (if is_deleted { 0 } else { BLOCKS - 1 }..BLOCKS).for_each(|block| copy.image.garble(block));
                    copy.is_damaged = true;
                    self.checker.counts.damaged += 1;
                }
            }
        }
        self.survey_disks();
    }

    /// Changes a block on `host` behind the relays' backs, and lets a comparison find that.
    fn make_copies_differ(&mut self, primary: usize, host: usize) {
        let is_in_sync = self.state.standby(&DB).is_some_and(|standby| standby.copy == CopyState::InSync);
        let relay = self.hosts[primary].relay.primaries.first();
        let is_connected = relay.is_some_and(|relay| matches!(relay.guard, Guard::Held(_)) && relay.link.is_some());
        if !(is_in_sync && is_connected && self.hosts[primary].runs_guest()) {
            return;
        }
        self.note(|| format!("a comparison finds a block that has changed on node{}", host + 1));
        let own = &mut self.hosts[host];
        if host == primary
            && let Some(directory) = &mut own.directory
        {
            directory.image.garble(0);
        } else if let Some(copy) = &mut own.copy {
            copy.image.garble(0);
        }
        self.checker.counts.damaged += 1;
        self.checker.survival.announce_loss();
        if self.mutation != Mutation::RepairsDifference {
            self.fork(primary);
            self.hosts[primary].directory.iter_mut().for_each(|directory| directory.is_disputed = true);
        }
        self.end_guarantees(primary, |_| true);
    }

    /// Marks the volumes on `host` as a version that must not overwrite an earlier copy, and reports the conflict.
    pub fn fork(&mut self, host: usize) {
        let fork = self.next_serial();
        self.hosts[host].directory.iter_mut().for_each(|directory| directory.fork = fork);
        self.checker.survival.announce_loss();
    }

    /// Forks the volumes on `host` if an image has been shortened. They are about to be used or copied.
    pub fn fork_if_shortened(&mut self, host: usize) {
        let Some(directory) = &mut self.hosts[host].directory else { return };
        directory.is_disputed = false;
        if !std::mem::take(&mut directory.is_shortened) {
            return;
        }
        if self.mutation == Mutation::CopiesShortenedImage {
            self.checker.survival.announce_loss();
        } else {
            self.fork(host);
        }
    }

    /// Runs until the cluster is at rest, while an operator follows any hint that remains when nothing else happens.
    fn settle_with_hints(&mut self) {
        let deadline = self.round + 2 * SETTLE_ROUNDS;
        while self.round < deadline && self.checker.violation.is_none() {
            self.run_round();
            if self.round < self.last_change + 2 * QUIET_ROUNDS {
                continue;
            }
            if self.is_settled(None) && !self.has_missing_volumes() {
                return;
            }
            self.follow_hint();
            self.declare();
        }
        self.violate(Invariant::Progress, Self::describe);
    }

    /// Fails the primary's disk for good. The VM must continue on its standby.
    fn leave_failed_disk(&mut self) {
        let primary = self.state.volumes_on(&DB).expect("the instance is running");
        self.fail(index_of(primary), Part::Disk, u64::MAX);
        let placement = self.state.instances()[&DB].placement.as_ref().expect("the instance is running");
        if placement.unit.failover == Failover::Manual {
            let to = self.state.standby(&DB).expect("the instance is replicated").node;
            self.log.push_back(Command::MoveVolumes { instance: DB.clone(), to, force: false, bandwidth_mib: None });
        }
        self.settle(Some(primary));
    }
}
