//! Detects lagging servers, which have stopped responding to the leader. Such a host may be otherwise healthy and run
//! its VMs, but the cluster has one server fewer than it appears to.

use std::collections::BTreeMap;

use blixard_core::types::{NodeId, RaftId};

use super::{Handle, Server, UNREACHABLE_TICKS};
use crate::transport::Heartbeat;

/// Interval at which the leader checks its followers.
const CHECK_INTERVAL_TICKS: u64 = 20;
/// How long a voter must be cut off before the leader gives way. It also limits how often leadership can change.
const VOTER_PARTITION_TICKS: u64 = 500;
/// A new learner also rejects the leader's connection while it prepares its data, which is slow on a slow disk.
const LEARNER_PARTITION_TICKS: u64 = 6000;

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

    /// Transfers leadership to `via` if it has forwarded a heartbeat of a server that this leader cannot reach. That
    /// server keeps its lease, but can neither receive nor propose changes until it reaches the leader.
    pub(super) fn transfer_if_partitioned(&mut self, via: NodeId, heartbeats: &[Heartbeat]) {
        if via == self.node_id || self.driver.transfer().is_some() {
            return;
        }
        let is_forwarded = |node| node != via && heartbeats.iter().any(|heartbeat| heartbeat.node == node);
        let cut_off = self.handle.lagging().into_iter().find(|node| is_forwarded(*node) && self.is_cut_off(*node));
        if let Some(server) = cut_off
            && let Ok(peer) = self.transfer(Some(via))
        {
            tracing::warn!(%peer, %server, "transferring leadership to a peer that reaches a server that is cut off");
        }
    }

    /// Returns whether a server has been silent for a while because of the network, and not because of its disk.
    fn is_cut_off(&self, node: NodeId) -> bool {
        let Some(raft) = self.directory.borrow().get(node).and_then(|member| member.raft) else { return false };
        let is_voter = self.driver.membership().voters.contains(&raft);
        let limit = if is_voter { VOTER_PARTITION_TICKS } else { LEARNER_PARTITION_TICKS };
        self.followers.heard.get(&raft).is_some_and(|heard| self.ticks - heard >= limit)
            && self.handle.transport.faults().contains_key(&node)
    }
}

impl Handle {
    /// Returns the lagging servers last reported by the leader.
    pub fn lagging(&self) -> Vec<NodeId> {
        self.lagging.borrow().clone()
    }
}
