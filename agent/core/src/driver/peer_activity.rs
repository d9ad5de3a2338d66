//! Tracks which peers respond to the leader.
//!
//! Raft clears its `recent_active` flags at each quorum check. A caller that samples them before the next responses
//! arrive would see a healthy group as unreachable, and would do so every time if it samples at raft's own interval.

use std::collections::BTreeMap;

use super::{Driver, RaftRole};

/// The tick of each peer's last message while this server was the leader.
pub(super) type PeerActivity = BTreeMap<u64, u64>;

impl Driver {
    /// Records that a message from server `id` was processed.
    pub(super) fn record_activity(&mut self, id: u64) {
        if self.soft_state().role == RaftRole::Leader
            && self.raw.raft.prs().get(id).is_some_and(|peer| peer.recent_active)
        {
            self.peer_activity.insert(id, self.ticks);
        }
    }

    /// Returns whether server `id` was active within the last election timeout.
    pub(super) fn is_recently_active(&self, id: u64) -> bool {
        let timeout = u64::from(self.settings.paced_election_ticks());
        self.peer_activity.get(&id).is_some_and(|last_seen| self.ticks - last_seen <= timeout)
    }
}
