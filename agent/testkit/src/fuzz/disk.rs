//! The fuzzed server's storage: a WAL that never fails, and the last checkpoint.

use blixard_core::driver::{Checkpoint, LogPosition, Membership, hard_state_after_snapshot};
use raft::eraftpb::{Entry, HardState};

use crate::log_image::Image;

#[derive(Clone, Default)]
pub struct Disk {
    pub log: Image,
    pub checkpoint: Checkpoint,
    /// A snapshot is installed, so the store is not readable until the next checkpoint.
    pub installed: bool,
}

impl Disk {
    /// Returns the disk of a server in term 5 with this membership. Of entries 1 to 12, the first five are compacted
    /// and the first seven are committed.
    pub fn of(membership: Membership) -> Self {
        let terms = [(6, 3), (7, 4), (8, 4), (9, 5), (10, 5), (11, 5), (12, 5)];
        let entries = terms.map(|(index, term)| Entry { index, term, data: vec![1; 20], ..Entry::default() });
        let base = LogPosition { index: 5, term: 3 };
        let hard_state = HardState { term: 5, vote: 0, commit: 7 };
        let log = Image { base, entries: entries.into(), hard_state };
        Self { log, checkpoint: Checkpoint { position: base, membership }, installed: false }
    }

    /// Returns the disk of an uninitialised server.
    pub fn uninitialised(membership: Membership) -> Self {
        Self { checkpoint: Checkpoint { membership, ..Checkpoint::default() }, ..Self::default() }
    }

    /// Resets the WAL if a crash has interrupted the installation of a snapshot.
    pub fn recover(&mut self) {
        let at = self.checkpoint.position;
        let behind = hard_state_after_snapshot(at, self.log.term_at(at.index), &self.log.hard_state);
        if self.installed
            && let Some(hard_state) = behind
        {
            self.log.restart(at, &hard_state);
        }
    }
}
