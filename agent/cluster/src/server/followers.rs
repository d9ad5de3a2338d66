//! Detects lagging servers, which have stopped responding to the leader. Such a host may be otherwise healthy and run
//! its VMs, but the cluster has one server fewer than it appears to.

use std::collections::BTreeMap;

use blixard_core::types::{NodeId, RaftId};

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
        // A new leader gives every follower a full timeout to respond.
        let unresponsive = |raft: &RaftId| now - *heard.entry(*raft).or_insert(now) >= UNREACHABLE_TICKS;
        let unresponsive: Vec<_> = peers.into_iter().map(|peer| peer.id).filter(unresponsive).collect();
        let directory = self.directory.borrow().clone();
        let lagging: Vec<_> = unresponsive.into_iter().filter_map(|raft| directory.node_of(raft)).collect();
        self.handle.lagging.send_replace(lagging);
    }
}

impl Handle {
    /// Returns the lagging servers last reported by the leader.
    pub fn lagging(&self) -> Vec<NodeId> {
        self.lagging.borrow().clone()
    }
}
