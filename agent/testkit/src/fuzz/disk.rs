//! The fuzzed server's storage: a WAL that never fails, and the last checkpoint.

use std::convert::Infallible;

use blixard_core::driver::{Checkpoint, LogStore, Membership, Position, Recovered, hard_state_after_snapshot};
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
        let base = Position { index: 5, term: 3 };
        let hard_state = HardState { term: 5, vote: 0, commit: 7 };
        let log = Image { base, entries: entries.into(), hard_state };
        Self { log, checkpoint: Checkpoint { position: base, membership }, installed: false }
    }

    /// Returns the disk of an uninitialised server.
    pub fn uninitialised(membership: Membership) -> Self {
        Self { checkpoint: Checkpoint { membership, ..Checkpoint::default() }, ..Self::default() }
    }

    /// Returns the data that the server recovers at startup.
    pub fn recovered(&mut self) -> Recovered {
        let at = self.checkpoint.position;
        let behind = hard_state_after_snapshot(at, self.log.term_at(at.index), &self.log.hard_state);
        if let Some(hard_state) = behind.filter(|_| self.installed) {
            self.log.restart(at, &hard_state);
        }
        let Image { base, entries, hard_state } = self.log.clone();
        Recovered { base, entries, hard_state, membership: self.checkpoint.membership.clone(), applied: at.index }
    }
}

impl LogStore for Disk {
    type Error = Infallible;

    fn write(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), Infallible> {
        if let Some(first) = entries.first() {
            let fits = first.index > self.log.base.index && first.index <= self.log.last() + 1;
            assert!(fits, "{} leaves a gap", first.index);
        }
        self.log.write(entries, hard_state);
        Ok(())
    }

    fn restart(&mut self, base: Position, hard_state: &HardState) -> Result<(), Infallible> {
        self.log.restart(base, hard_state);
        Ok(())
    }
}
