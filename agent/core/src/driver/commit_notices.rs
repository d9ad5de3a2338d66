//! When a leader tells its followers that entries are committed.
//!
//! Normally it does so at once, with an empty append that each follower acknowledges. That doubles the messages of a
//! write. Under sustained load the next append carries the commit index anyway, so the leader then sends at most one
//! such notice per tick.

use raft::{RawNode, StateRole};

use super::EntryCache;

/// The number of entries committed in one tick from which notices are deferred during the next tick.
const BUSY_ENTRIES: u64 = 4;

#[derive(Default)]
pub(super) struct CommitNotices {
    /// The commit index at the last tick.
    committed: u64,
    are_deferred: bool,
}

impl CommitNotices {
    pub(super) fn tick(&mut self, raw: &mut RawNode<EntryCache>) {
        let committed = raw.raft.raft_log.committed;
        let is_leader = raw.raft.state == StateRole::Leader;
        let progress = committed - std::mem::replace(&mut self.committed, committed);
        if self.are_deferred && is_leader && progress > 0 {
            raw.raft.bcast_append();
        }
        self.are_deferred = is_leader && progress >= BUSY_ENTRIES;
        raw.skip_bcast_commit(self.are_deferred);
    }

    /// Returns whether followers may be waiting for the next tick.
    pub(super) const fn are_deferred(&self) -> bool {
        self.are_deferred
    }
}
