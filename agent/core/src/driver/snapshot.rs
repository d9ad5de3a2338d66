//! Store checkpoints, up to which the log can be compacted, and snapshots for followers that need compacted entries.

use blixard_model::types::RaftId;
use raft::eraftpb::Message;
use raft::{Progress, ProgressState, SnapshotStatus};
use serde::{Deserialize, Serialize};

use super::{Driver, DriverSettings, LogPosition, Membership, RaftRole, RefusedMessage, message};

/// The latest position up to which the store is durable, and the membership at that position.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Checkpoint {
    pub position: LogPosition,
    pub membership: Membership,
}

impl Driver {
    /// Checks whether the snapshot that the leader announced is worth fetching.
    ///
    /// # Errors
    /// Fails if [`Self::step_snapshot`] would currently refuse the announcement.
    pub fn check_snapshot(&self, announcement: &Message) -> Result<(), RefusedMessage> {
        message::validate_snapshot(announcement, &self.raw.raft)
    }

    /// Processes the leader's announcement of a snapshot whose rows are already spooled and verified.
    ///
    /// Returns whether the snapshot must be installed, in which case the next batch contains it. Returns `false` if the
    /// log has already reached the snapshot's position.
    ///
    /// # Errors
    /// Same as [`Self::step`].
    pub fn step_snapshot(&mut self, message: Message) -> Result<bool, RefusedMessage> {
        message::validate_snapshot(&message, &self.raw.raft)?;
        self.step_validated(message)?;
        Ok(self.raw.raft.raft_log.unstable.snapshot.is_some())
    }

    /// Returns whether replication to `peer` is paused until it has the announced snapshot.
    pub fn awaits_snapshot(&self, peer: RaftId) -> bool {
        self.raw.raft.prs().get(peer.0).is_some_and(|progress| progress.state == ProgressState::Snapshot)
    }

    /// Reports that the snapshot transfer to `peer` failed. Only `peer` itself reports success: otherwise raft would
    /// send the next entries before `peer` has installed the snapshot.
    pub fn snapshot_failed(&mut self, peer: RaftId) {
        self.raw.report_snapshot(peer.0, SnapshotStatus::Failure);
        self.pin_election_timeout();
    }

    /// Records the store's latest durable checkpoint.
    ///
    /// Returns the first index that is still needed. The WAL may drop earlier entries.
    pub fn checkpointed(&mut self, checkpoint: Checkpoint) -> u64 {
        let next_index = checkpoint.position.index + 1;
        let cache = self.raw.mut_store();
        cache.checkpointed(checkpoint);
        // The cache may start after the store's checkpoint, or be empty while a snapshot waits to be installed.
        cache.first().min(next_index)
    }

    /// Evicts the oldest cached entries that are applied locally and that no active follower needs.
    pub(super) fn compact_cache(&mut self) {
        let DriverSettings { id, cache_bytes: keep_bytes, max_cache_bytes: keep_for_laggards_bytes, .. } =
            self.settings;
        if self.raw.store().bytes() <= keep_bytes {
            return;
        }
        let applied = self.raw.raft.raft_log.applied;
        let min_matched = match self.soft_state().role {
            RaftRole::Leader => {
                let is_active_peer = |(peer, progress): &(&u64, &Progress)| **peer != id.0 && progress.recent_active;
                self.raw.raft.prs().iter().filter(is_active_peer).map(|(_, progress)| progress.matched).min()
            }
            RaftRole::Follower | RaftRole::Candidate => None,
        };
        let cache = self.raw.mut_store();
        cache.compact(keep_bytes, applied.min(min_matched.unwrap_or(applied)));
        cache.compact(keep_for_laggards_bytes, applied);
    }

    /// Returns whether a follower needs a snapshot newer than the last checkpoint.
    pub fn wants_checkpoint(&self) -> bool {
        self.raw.store().wants_checkpoint()
    }
}
