//! The in-memory tail of the log that raft reads from, and the position of the snapshot available to followers.
//!
//! The cache keeps the latest `cache_bytes` of the log, more while an active follower needs it, and all unapplied
//! entries. A follower that needs older entries receives a snapshot.

use std::cell::Cell;
use std::collections::VecDeque;

use blixard_model::types::RaftId;
use raft::eraftpb::{Entry, Snapshot, SnapshotMetadata};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};
use raft_prost::Message as _;

use super::Checkpoint;
use super::recovered::{LogPosition, Recovered};

/// Memory used by an entry in addition to its payload.
const ENTRY_OVERHEAD: u64 = size_of::<Entry>() as u64;

/// The log as raft's `Storage`. May be ahead of the disk.
pub(super) struct EntryCache {
    /// The position of the entry before the first cached entry.
    base: LogPosition,
    entries: VecDeque<Entry>,
    /// Memory used by `entries`.
    bytes: u64,
    /// The store's latest durable checkpoint, from which snapshots are made.
    checkpoint: Option<Checkpoint>,
    /// Whether a follower needs a snapshot newer than `checkpoint`.
    wants_checkpoint: Cell<bool>,
    /// Raft's initial state, read once at startup.
    initial: RaftState,
}

impl EntryCache {
    pub(super) fn new(recovered: Recovered) -> Self {
        let initial = RaftState::new(recovered.hard_state, recovered.membership.to_raft());
        let entries = VecDeque::from(recovered.entries);
        let bytes = entries.iter().map(size_of_entry).sum();
        Self { base: recovered.base, entries, bytes, checkpoint: None, wants_checkpoint: Cell::new(false), initial }
    }

    /// Appends entries, first truncating any existing entries from the first new index on.
    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        assert!(first.index > self.base.index, "entry {} is compacted", first.index);
        let keep = self.offset(first.index);
        assert!(keep <= self.entries.len(), "the log has a gap before {}", first.index);
        self.bytes -= self.entries.drain(keep..).map(|entry| size_of_entry(&entry)).sum::<u64>();
        self.bytes += entries.iter().map(size_of_entry).sum::<u64>();
        self.entries.extend(entries);
    }

    /// Drops all entries. The log then continues after `base`.
    pub(super) fn restart(&mut self, base: LogPosition) {
        self.entries.clear();
        self.base = base;
        self.bytes = 0;
    }

    /// Records the store's latest durable checkpoint.
    pub(super) fn checkpointed(&mut self, checkpoint: Checkpoint) {
        self.wants_checkpoint.set(false);
        self.checkpoint = Some(checkpoint);
    }

    pub(super) fn wants_checkpoint(&self) -> bool {
        self.wants_checkpoint.get()
    }

    /// Returns the size of the cached entries.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the index of the first cached entry.
    pub(super) fn first(&self) -> u64 {
        self.base.index + 1
    }

    /// Evicts the oldest entries while the cache exceeds `keep` bytes, but none after index `limit`.
    pub(super) fn compact(&mut self, keep: u64, limit: u64) {
        while self.bytes > keep && self.entries.front().is_some_and(|entry| entry.index <= limit) {
            let entry = self.entries.pop_front().expect("the cache is not empty");
            self.bytes -= size_of_entry(&entry);
            self.base = LogPosition::of(&entry);
        }
        // A `VecDeque` does not release its peak capacity by itself.
        if self.entries.capacity() / 4 > self.entries.len() {
            self.entries.shrink_to(self.entries.len() * 2);
        }
    }

    fn offset(&self, index: u64) -> usize {
        usize::try_from(index - self.base.index - 1).expect("the number of cached entries fits in a usize")
    }

    fn last(&self) -> u64 {
        self.entries.back().map_or(self.base.index, |entry| entry.index)
    }
}

fn size_of_entry(entry: &Entry) -> u64 {
    (entry.data.len() + entry.context.len()) as u64 + ENTRY_OVERHEAD
}

impl Storage for EntryCache {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        if low <= self.base.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }
        let max_size = max_size.into().unwrap_or(u64::MAX);
        let mut size = 0;
        let fits = |entry: &&Entry| {
            let first = size == 0;
            size += entry.encoded_len() as u64;
            first || size <= max_size
        };
        Ok(self.entries.range(self.offset(low)..self.offset(high)).take_while(fits).cloned().collect())
    }

    fn term(&self, index: u64) -> Result<u64> {
        if index == self.base.index {
            return Ok(self.base.term);
        }
        if index < self.base.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        let entry = self.entries.get(self.offset(index)).ok_or(Error::Store(StorageError::Unavailable))?;
        Ok(entry.term)
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last())
    }

    /// Returns the metadata of the store's last checkpoint. The rows are transferred separately.
    fn snapshot(&self, request_index: u64, to: u64) -> Result<Snapshot> {
        // Raft on the follower refuses a snapshot whose membership does not include that follower.
        let is_member = |members: &Checkpoint| {
            let membership = &members.membership;
            membership.voters.contains(&RaftId(to)) || membership.learners.contains(&RaftId(to))
        };
        let fits = |checkpoint: &&Checkpoint| {
            let index = checkpoint.position.index;
            index >= request_index && index >= self.base.index && index > 0 && is_member(checkpoint)
        };
        let Some(Checkpoint { position, membership }) = self.checkpoint.as_ref().filter(fits) else {
            self.wants_checkpoint.set(true);
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        };
        let conf_state = Some(membership.to_raft());
        let metadata = SnapshotMetadata { conf_state, index: position.index, term: position.term };
        Ok(Snapshot { data: Vec::new(), metadata: Some(metadata) })
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::HardState;

    use super::*;
    use crate::driver::Membership;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { index, term, data: vec![0; 100], ..Entry::default() }
    }

    fn sample_cache() -> EntryCache {
        let mut cache = EntryCache::new(Recovered {
            base: LogPosition { index: 4, term: 2 },
            entries: vec![entry(5, 2), entry(6, 3)],
            hard_state: HardState::default(),
            membership: Membership::default(),
            applied: 4,
        });
        cache.append(vec![entry(7, 3), entry(8, 3)]);
        cache
    }

    fn checkpoint(index: u64) -> Checkpoint {
        Checkpoint { position: LogPosition { index, term: 3 }, membership: Membership::bootstrapped_by(RaftId(1)) }
    }

    fn read(cache: &EntryCache, low: u64, high: u64, max: u64) -> Result<Vec<u64>> {
        let entries = cache.entries(low, high, max, GetEntriesContext::empty(false))?;
        Ok(entries.iter().map(|entry| entry.index).collect())
    }

    #[test]
    fn read_returns_at_least_one_entry_and_respects_max_size() {
        assert_eq!(read(&sample_cache(), 5, 9, u64::MAX).unwrap(), [5, 6, 7, 8]);
        assert_eq!(read(&sample_cache(), 6, 9, 0).unwrap(), [6]);
        assert_eq!(read(&sample_cache(), 5, 9, 250).unwrap(), [5, 6]);
    }

    #[test]
    fn compacted_and_unavailable_entries_are_distinct_errors() {
        assert_eq!(read(&sample_cache(), 4, 6, 0), Err(Error::Store(StorageError::Compacted)));
        assert_eq!(read(&sample_cache(), 5, 10, 0), Err(Error::Store(StorageError::Unavailable)));
        assert_eq!(sample_cache().term(3), Err(Error::Store(StorageError::Compacted)));
        assert_eq!(sample_cache().term(4), Ok(2));
        assert_eq!(sample_cache().term(9), Err(Error::Store(StorageError::Unavailable)));
    }

    #[test]
    fn overlapping_append_truncates_later_entries() {
        let mut cache = sample_cache();
        let bytes = cache.bytes();
        cache.append(vec![entry(6, 4)]);
        assert_eq!((cache.last_index(), cache.term(6)), (Ok(6), Ok(4)));
        assert_eq!(cache.bytes(), bytes / 2);
    }

    #[test]
    fn compaction_respects_size_and_index_limits() {
        let mut cache = sample_cache();
        cache.compact(cache.bytes(), 8);
        assert_eq!(cache.first_index(), Ok(5), "the cache is within its size limit");
        cache.compact(0, 6);
        assert_eq!((cache.first_index(), cache.term(6)), (Ok(7), Ok(3)), "the seventh is beyond the limit");
        cache.compact(0, 8);
        assert_eq!((cache.first_index(), cache.last_index(), cache.term(8)), (Ok(9), Ok(8), Ok(3)));
    }

    #[test]
    fn checkpoint_before_the_cached_log_is_not_offered_as_snapshot() {
        let mut cache = sample_cache();
        cache.checkpointed(checkpoint(6));
        cache.compact(0, 6);
        assert!(cache.snapshot(0, 1).is_ok(), "the log continues after the snapshot");
        cache.compact(0, 7);
        assert!(cache.snapshot(0, 1).is_err() && cache.wants_checkpoint(), "the seventh would be missing");
    }

    #[test]
    fn compaction_releases_capacity() {
        let mut cache = sample_cache();
        cache.append((9..10_000).map(|index| entry(index, 3)).collect());
        cache.compact(1_000, u64::MAX);
        assert!(cache.entries.len() > 1 && cache.entries.capacity() < 100, "{}", cache.entries.capacity());
    }

    #[test]
    fn snapshot_is_offered_only_to_its_members() {
        let mut cache = sample_cache();
        assert!(cache.snapshot(0, 1).is_err() && cache.wants_checkpoint());
        cache.checkpointed(checkpoint(7));
        assert!(!cache.wants_checkpoint());
        let snapshot = cache.snapshot(0, 1).unwrap().metadata.unwrap();
        assert_eq!((snapshot.index, snapshot.term, snapshot.conf_state.unwrap().voters), (7, 3, vec![1]));
        assert!(!cache.wants_checkpoint());
        for (request, to) in [(0, 2), (8, 1)] {
            assert!(cache.snapshot(request, to).is_err() && cache.wants_checkpoint());
        }
    }
}
