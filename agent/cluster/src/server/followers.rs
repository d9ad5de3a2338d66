//! Detects lagging servers, which have stopped responding to the leader. Such a host may be otherwise healthy and run
//! its VMs, but the cluster has one server fewer than it appears to.

use std::collections::BTreeMap;

use blixard_core::types::{NodeId, RaftId};

use super::{Handle, Node, SILENT_TICKS};

/// Interval at which the leader checks its followers.
const LOOK_TICKS: u64 = 20;

/// Tick of the last response from each follower.
#[derive(Default)]
pub(super) struct Followers {
    heard: BTreeMap<RaftId, u64>,
    look_at: u64,
}

impl Followers {
    pub fn heard(&mut self, server: RaftId, now: u64) {
        self.heard.insert(server, now);
    }
}

impl Node {
    /// Updates the list of lagging servers when the check is due.
    pub(super) fn look_at_followers(&mut self) {
        if self.ticks < self.followers.look_at {
            return;
        }
        self.followers.look_at = self.ticks + LOOK_TICKS;
        let (now, peers) = (self.ticks, self.driver.status().peers);
        let heard = &mut self.followers.heard;
        heard.retain(|raft, _| peers.iter().any(|peer| peer.id == *raft));
        // A new leader gives every follower a full timeout to respond.
        let strays = |raft: &RaftId| now - *heard.entry(*raft).or_insert(now) >= SILENT_TICKS;
        let strays: Vec<_> = peers.into_iter().map(|peer| peer.id).filter(strays).collect();
        let directory = self.directory.borrow().clone();
        let straying: Vec<_> = strays.into_iter().filter_map(|raft| directory.node_of(raft)).collect();
        self.news.straying.send_if_modified(|known| {
            *known != straying && {
                *known = straying;
                true
            }
        });
    }
}

impl Handle {
    /// Returns the lagging servers last reported by the leader.
    pub fn straying(&self) -> Vec<NodeId> {
        self.straying.borrow().clone()
    }
}
