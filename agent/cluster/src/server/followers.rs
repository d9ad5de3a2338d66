//! Detects lagging servers, which have stopped responding to the leader or acknowledging its entries. Such a host may
//! be otherwise healthy and run its VMs, but the cluster has one server fewer than it appears to.

use std::collections::BTreeMap;

use blixard_core::driver::PeerDisk;
use blixard_model::types::{NodeId, RaftId};

use super::{Handle, Server, UNREACHABLE_TICKS};

/// Interval at which the leader checks its followers.
const CHECK_INTERVAL_TICKS: u64 = 20;

/// Tick of the last response from each follower.
#[derive(Default)]
pub(super) struct Followers {
    heard: BTreeMap<RaftId, u64>,
    next_check_tick: u64,
}

impl Followers {
    pub fn heard(&mut self, server: RaftId, now: u64) {
        self.heard.insert(server, now);
    }

    pub fn silence_ticks(&self, server: RaftId, now: u64) -> u64 {
        self.heard.get(&server).map_or(0, |heard| now - heard)
    }
}

impl Server {
    /// Updates the list of lagging servers when the check is due.
    pub(super) fn check_followers(&mut self) {
        if self.ticks < self.followers.next_check_tick {
            return;
        }
        self.followers.next_check_tick = self.ticks + CHECK_INTERVAL_TICKS;
        let now = self.ticks;
        let peers = self.driver.status().peers;
        let heard = &mut self.followers.heard;
        heard.retain(|raft, _| peers.iter().any(|peer| peer.id == *raft));

        let directory = self.directory.borrow().clone();
        let mut lagging = Vec::new();
        let mut acknowledged = Vec::new();
        for peer in peers {
            let Some(node) = directory.node_of(peer.id) else { continue };
            acknowledged.push((node, peer.matched));
            // A new leader gives every follower a full timeout to respond.
            let is_silent = now - *heard.entry(peer.id).or_insert(now) >= UNREACHABLE_TICKS;
            if is_silent || peer.disk == PeerDisk::Stalled {
                lagging.push(node);
            }
        }
        self.handle.set_lagging(lagging);
        self.handle.acknowledged.send_replace(acknowledged);
    }
}

impl Handle {
    /// Returns the lagging servers last reported by the leader.
    pub fn lagging(&self) -> Vec<NodeId> {
        self.view.read().status.lagging.clone()
    }

    /// Returns a log index that each server has on its disk. Only the leader's list is recent.
    pub fn log_progress(&self) -> Vec<(NodeId, u64)> {
        let mut progress = self.acknowledged.borrow().clone();
        // A server applies only what it has written.
        progress.push((self.node(), self.view.read().status.applied));
        progress
    }

    pub(super) fn set_lagging(&self, lagging: Vec<NodeId>) {
        // The write lock waits for all readers.
        if self.lagging() != lagging {
            self.view.write().status.lagging = lagging;
        }
    }
}
