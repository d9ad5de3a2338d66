//! Backups and restores of the cluster's state. The hosts keep their guests, their data and their generations.

use std::collections::BTreeSet;

use blixard_core::state::{EpochOrigin, InitialNode, State};
use blixard_model::types::{Hash, Timestamp};
use blixard_testkit::random::Random;

use super::holds::UpdateStops;
use super::invariants::Checker;
use super::world::World;

/// The least time between the last lost entry and the restore.
const RESTORE_MS: u64 = 1_000;

pub struct Backup {
    state: State,
    applied: u64,
    /// The checker's record of what the cluster has been told, which goes back with the state.
    checker: Checker,
    manifests: BTreeSet<Hash>,
}

impl World {
    pub fn back_up(&mut self) {
        let number = self.backups.len();
        self.note(|| format!("backup {number}"));
        let backup = Backup {
            state: self.state.clone(),
            applied: self.applied,
            checker: self.checker.clone(),
            manifests: self.intent.known.clone(),
        };
        self.backups.push(backup.into());
    }

    /// Restores any of the backups on a server. The other hosts rejoin in any order, or when they are up again.
    pub fn restore_cluster(&mut self, random: &mut Random) {
        let number = random.index(self.backups.len());
        let first = random.index(3);
        let node = self.hosts[first].id;
        if !self.hosts[first].is_up() {
            return;
        }
        self.note(|| format!("restore backup {number} on {node}"));
        self.change_leader(0);
        // The cluster does not wait for this host to stop its strays, so the operator must have stopped its guests.
        self.hosts[first].guests.clear();

        let backup = self.backups[number].clone();
        self.state = backup.state.clone();
        self.applied = backup.applied;
        self.checker.go_back_to(&backup.checker);
        self.update_stops = UpdateStops::default();
        self.intent.follow_restore(backup.manifests.clone());

        // Only the clock orders generations and choices after lost ones, so it must not be behind at this moment.
        self.jump_clock((self.max_wall_offset - self.wall_offset + RESTORE_MS).try_into().unwrap());
        let at = Timestamp(self.wall_offset + self.now);
        let tag = self.checker.counts.restores.try_into().unwrap();
        self.state.begin_epoch(EpochOrigin::Restored, InitialNode::Survivor(node), tag, at).expect("it is a member");
        self.state.adopt_initial_volumes(node, &self.disks.directories_on(node), at);
        self.change_leader(0);

        for host in 0..self.hosts.len() {
            let delay_ms = if host == first { 0 } else { random.one_of(&[0, 1_000, 10_000, 300_000]).unwrap() };
            self.hosts[host].restart_agent(self.now + delay_ms);
        }
        self.advance_to(self.now);
    }
}
