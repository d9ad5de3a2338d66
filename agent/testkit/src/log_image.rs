//! An in-memory model of a WAL on a disk that never fails.

use std::convert::Infallible;

use blixard_core::driver::{LogPosition, LogStore};
use raft::eraftpb::{Entry, HardState};

/// The entries after `base`, and the hard state.
#[derive(Clone, Default, Debug)]
pub struct Image {
    pub base: LogPosition,
    pub entries: Vec<Entry>,
    pub hard_state: HardState,
}

impl Image {
    pub fn last(&self) -> u64 {
        self.entries.last().map_or(self.base.index, |entry| entry.index)
    }

    pub fn term_at(&self, index: u64) -> Option<u64> {
        let behind = index.checked_sub(self.base.index)?;
        match usize::try_from(behind).ok()? {
            0 => Some(self.base.term),
            place => self.entries.get(place - 1).map(|entry| entry.term),
        }
    }

    /// Drops the entries before `index`.
    pub fn release_before(&mut self, index: u64) {
        let gone = self.entries.iter().take_while(|entry| entry.index < index).count();
        if let Some(last) = self.entries.drain(..gone).next_back() {
            self.base = LogPosition::of(&last);
        }
    }

    pub fn restart(&mut self, base: LogPosition, hard_state: &HardState) {
        *self = Self { base, entries: Vec::new(), hard_state: hard_state.clone() };
    }

    pub fn write(&mut self, entries: &[Entry], hard_state: Option<&HardState>) {
        if let Some(first) = entries.first() {
            self.entries.truncate(self.entries.partition_point(|entry| entry.index < first.index));
            self.entries.extend_from_slice(entries);
        }
        if let Some(hard_state) = hard_state {
            self.hard_state = hard_state.clone();
        }
    }
}

impl LogStore for Image {
    type Error = Infallible;

    fn write(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), Infallible> {
        if let Some(first) = entries.first() {
            assert!(first.index > self.base.index && first.index <= self.last() + 1, "{} leaves a gap", first.index);
        }
        Self::write(self, entries, hard_state);
        Ok(())
    }

    fn restart(&mut self, base: LogPosition, hard_state: &HardState) -> Result<(), Infallible> {
        Self::restart(self, base, hard_state);
        Ok(())
    }
}
