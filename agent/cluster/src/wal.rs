//! The write-ahead log (WAL): Raft's entries and hard state in append-only segments, with one `fdatasync` per batch.
//!
//! A batch is one frame, so it is atomic across a crash. A later frame overrides an earlier one. A segment that does
//! not start where its predecessor ends restarts the log, because a snapshot replaced everything before it. Only the
//! newest segment can have a torn tail, and its zero padding reads as one. Opening the WAL rewrites and syncs that
//! segment before its contents are used, because after a failed `fsync` the page cache may contain data that is not on
//! disk. The directory is synced too.
//!
//! The WAL is truncated only up to the store's last checkpoint. Any corruption other than a torn tail stops the node
//! with an error; nothing is skipped.

mod disk;
mod segment;

use std::io;
use std::path::{Path, PathBuf};

use blixard_core::REPLACE_NODE_HINT;
use blixard_core::driver::wire::WireError;
use blixard_core::driver::{LogPosition, LogStore, hard_state_after_snapshot};
use blixard_model::NEWER_AGENT_HINT;
pub use disk::{DiskFile, WalDir, WalDirectory};
use raft::eraftpb::{Entry, HardState};
use segment::{Header, SegmentDefect, WalItem};

/// A batch that would start at or after this offset goes into a new segment.
pub const SEGMENT_BYTES: u64 = 4 << 20;

/// The WAL, open for appending. Holds the directory lock.
pub struct Wal<D: WalDirectory = WalDir> {
    disk: D,
    segment_bytes: u64,
    /// Full segments that are no longer written, oldest first.
    closed: Vec<ClosedSegment>,
    current: CurrentSegment<D::File>,
    last: LogPosition,
    hard_state: HardState,
    /// A write failed, so the disk's contents are unknown until the WAL is reopened.
    failed: bool,
}

struct ClosedSegment {
    sequence: u64,
    highest_index: u64,
}

struct CurrentSegment<F> {
    file: F,
    header: Header,
    len: u64,
    highest_index: u64,
}

/// Contents of the WAL at the time it was opened.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Replay {
    /// Position of the entry before `entries`. Zero if no entry was ever dropped.
    pub base: LogPosition,
    pub entries: Vec<Entry>,
    pub hard_state: HardState,
}

#[derive(Debug, thiserror::Error)]
pub enum WalError {
    #[error(
        "cannot use the Raft log in {}\nhint: check that the agent's user can write to the directory, and that the \
         disk is healthy and has free space",
        path.display()
    )]
    OpenDirectory {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "cannot use the Raft log in {}: the log is in use by another agent\nhint: stop the other agent first",
        path.display()
    )]
    Locked { path: PathBuf },
    #[error("cannot read the Raft log file {}", path.display())]
    ReadSegment {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "cannot write the Raft log file {}\nhint: check that the disk is healthy, is writable and has free space, \
         then restart the agent",
        path.display()
    )]
    WriteSegment {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "cannot write to the Raft log: an earlier write failed\nhint: check that the disk is healthy and has free \
         space, then restart the agent"
    )]
    WriteAfterFailure,
    #[error(
        "{} is not a Blixard Raft log file, or its header is corrupt\nhint: check node.data_dir; if the setting is \
         correct, {hint}",
        path.display(), hint = REPLACE_NODE_HINT
    )]
    ForeignFile { path: PathBuf },
    #[error(
        "{} has log format {version}, but this agent supports at most format {}: the file was {NEWER_AGENT_HINT}",
        path.display(), segment::FORMAT
    )]
    NewerFormat { path: PathBuf, version: u32 },
    #[error(
        "the Raft log file {} is corrupt at byte {offset}, and the cause is not an interrupted final write\nhint: \
         {hint}; do not replace the file with an old copy, which lacks votes and writes that this host has \
         acknowledged",
        path.display(), hint = REPLACE_NODE_HINT
    )]
    Damaged { path: PathBuf, offset: u64 },
    #[error(
        "the Raft log file {} is missing, but later files exist\nhint: put the file back if it was moved, or {hint}",
        path.display(), hint = REPLACE_NODE_HINT
    )]
    MissingSegment { path: PathBuf },
    #[error("cannot read the record at byte {offset} of {}: the file was {NEWER_AGENT_HINT}", path.display())]
    DecodeRecord {
        path: PathBuf,
        offset: u64,
        #[source]
        source: WireError,
    },
}

impl Wal {
    /// Deletes the WAL permanently, without releasing the lock first. A newly spawned child process may hold the lock
    /// slightly longer than this process.
    ///
    /// # Errors
    /// Fails if the directory cannot be removed.
    pub fn destroy(self) -> Result<(), WalError> {
        self.disk.remove()
    }

    /// Opens the WAL in `dir`, creating the directory if necessary.
    ///
    /// # Errors
    /// Fails without changing anything if another agent has the WAL open, or the WAL is incomplete or corrupt.
    pub fn open(dir: &Path) -> Result<(Self, Replay), WalError> {
        Self::open_on(WalDir::open(dir)?, SEGMENT_BYTES)
    }
}

impl<D: WalDirectory> Wal<D> {
    /// Opens the WAL on any [`WalDirectory`], with the given segment size.
    ///
    /// # Errors
    /// As [`Wal::open`].
    pub fn open_on(disk: D, segment_bytes: u64) -> Result<(Self, Replay), WalError> {
        let sequences = sequences(&disk)?;
        let mut replayed = Replayed::default();
        for (position, &sequence) in sequences.iter().enumerate() {
            let is_last = position + 1 == sequences.len();
            replayed.read(&disk, sequence, is_last)?;
        }
        let Replayed { replay, closed, tail } = replayed;
        let last = replay.last();
        let tail = tail.unwrap_or_else(|| {
            let header = Header { sequence: 1, salt: disk.salt(), base: LogPosition::default() };
            Tail { header, bytes: header.encode(), closed: ClosedSegment { sequence: 1, highest_index: 0 } }
        });
        let Tail { header, bytes, closed: ClosedSegment { highest_index, .. } } = tail;
        let file = write_segment_atomically(&disk, header.sequence, &bytes)?;
        let current = CurrentSegment { file, header, len: bytes.len() as u64, highest_index };
        let hard_state = replay.hard_state.clone();
        Ok((Self { disk, segment_bytes, closed, current, last, hard_state, failed: false }, replay))
    }

    /// Restarts the WAL after a snapshot that the store has installed, if a crash interrupted that step. The term and
    /// the vote are preserved.
    ///
    /// # Errors
    /// As [`LogStore::write`].
    pub fn restart_after_snapshot(&mut self, replay: &mut Replay, installed: LogPosition) -> Result<(), WalError> {
        let term = replay.term_at(installed.index);
        let Some(hard_state) = hard_state_after_snapshot(installed, term, &replay.hard_state) else { return Ok(()) };
        self.restart(installed, &hard_state)?;
        *replay = Replay { base: installed, entries: Vec::new(), hard_state };
        Ok(())
    }

    /// Removes segments that contain only entries before `index`. Those entries must be durable in the store.
    ///
    /// # Errors
    /// As [`LogStore::write`].
    pub fn release_before(&mut self, index: u64) -> Result<(), WalError> {
        let kept = self.closed.iter().position(|segment| segment.highest_index >= index).unwrap_or(self.closed.len());
        self.attempt(|wal| wal.remove(kept))
    }

    /// Tests the disk by writing the hard state again.
    ///
    /// # Errors
    /// As [`LogStore::write`].
    pub fn probe(&mut self) -> Result<(), WalError> {
        let hard_state = self.hard_state.clone();
        self.write(&[], Some(&hard_state))
    }

    /// Removes the oldest segments one at a time, syncing after each, so that a crash leaves no gap.
    fn remove(&mut self, count: usize) -> Result<(), WalError> {
        for segment in self.closed.drain(..count) {
            let name = segment::name(segment.sequence);
            let removed = self.disk.remove(&name).and_then(|()| self.disk.sync());
            removed.map_err(|source| WalError::WriteSegment { path: self.disk.path(&name), source })?;
        }
        Ok(())
    }

    /// Runs `write`. After one failure, all further writes are rejected.
    fn attempt<T>(&mut self, write: impl FnOnce(&mut Self) -> Result<T, WalError>) -> Result<T, WalError> {
        if self.failed {
            return Err(WalError::WriteAfterFailure);
        }
        self.failed = true;
        let written = write(self)?;
        self.failed = false;
        Ok(written)
    }

    /// Starts a new segment after the last entry.
    fn roll(&mut self) -> Result<(), WalError> {
        // Only the newest segment may have bytes after its last frame.
        let trimmed = self.current.file.trim();
        let path = || self.disk.path(&segment::name(self.current.header.sequence));
        trimmed.map_err(|source| WalError::WriteSegment { path: path(), source })?;
        let sequence = self.current.header.sequence + 1;
        let header = Header { sequence, salt: self.disk.salt(), base: self.last };
        let mut bytes = header.encode();
        // Older segments may be removed, so each segment starts with the hard state.
        header.append_frame(&mut bytes, &[], Some(&self.hard_state));
        let file = write_segment_atomically(&self.disk, sequence, &bytes)?;
        let next = CurrentSegment { file, header, len: bytes.len() as u64, highest_index: self.last.index };
        let full = std::mem::replace(&mut self.current, next);
        self.closed.push(ClosedSegment { sequence: full.header.sequence, highest_index: full.highest_index });
        Ok(())
    }

    fn append(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), WalError> {
        if self.current.len >= self.segment_bytes {
            self.roll()?;
        }
        let CurrentSegment { file, header, len, highest_index } = &mut self.current;
        let mut frame = Vec::new();
        header.append_frame_at(*len, &mut frame, entries, hard_state);
        file.append(&frame).and_then(|()| file.sync()).map_err(|source| {
            let path = self.disk.path(&segment::name(header.sequence));
            WalError::WriteSegment { path, source }
        })?;
        *len += frame.len() as u64;
        if let Some(entry) = entries.last() {
            self.last = LogPosition::of(entry);
            *highest_index = self.last.index.max(*highest_index);
        }
        if let Some(hard_state) = hard_state {
            self.hard_state = hard_state.clone();
        }
        Ok(())
    }
}

impl<D: WalDirectory> LogStore for Wal<D> {
    type Error = WalError;

    fn write(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), WalError> {
        if let Some(entry) = entries.first() {
            assert!((1..=self.last.index + 1).contains(&entry.index), "entry {} leaves a gap in the log", entry.index);
        }
        self.attempt(|wal| wal.append(entries, hard_state))
    }

    fn restart(&mut self, base: LogPosition, hard_state: &HardState) -> Result<(), WalError> {
        self.attempt(|wal| {
            wal.last = base;
            wal.hard_state = hard_state.clone();
            wal.roll()?;
            let forgotten = wal.closed.len();
            wal.remove(forgotten)
        })
    }
}

/// Returns the sequence numbers of the segments in order. A gap is an error.
fn sequences<D: WalDirectory>(disk: &D) -> Result<Vec<u64>, WalError> {
    let names = disk.names().map_err(|source| WalError::OpenDirectory { path: disk.path(""), source })?;
    let mut sequences = Vec::new();
    for name in names.iter().filter(|name| name.ends_with(segment::SUFFIX)) {
        let sequence = segment::sequence_of(name);
        sequences.push(sequence.ok_or_else(|| WalError::ForeignFile { path: disk.path(name) })?);
    }
    sequences.sort_unstable();
    match sequences.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
        Some(gap) => Err(WalError::MissingSegment { path: disk.path(&segment::name(gap[0] + 1)) }),
        None => Ok(sequences),
    }
}

/// Creates a segment with the contents `bytes`, atomically and durably.
fn write_segment_atomically<D: WalDirectory>(disk: &D, sequence: u64, bytes: &[u8]) -> Result<D::File, WalError> {
    let name = segment::name(sequence);
    let write = || {
        let mut file = disk.create(segment::UNFINISHED)?;
        file.append(bytes)?;
        file.sync()?;
        disk.rename(segment::UNFINISHED, &name)?;
        disk.sync()?;
        Ok(file)
    };
    write().map_err(|source| WalError::WriteSegment { path: disk.path(&name), source })
}

#[derive(Default)]
struct Replayed {
    replay: Replay,
    closed: Vec<ClosedSegment>,
    tail: Option<Tail>,
}

/// The newest segment, up to the end of its last valid frame.
struct Tail {
    header: Header,
    bytes: Vec<u8>,
    closed: ClosedSegment,
}

impl Replayed {
    /// Replays one segment, which becomes the tail. Segments must be read oldest first.
    fn read<D: WalDirectory>(&mut self, disk: &D, sequence: u64, is_last: bool) -> Result<(), WalError> {
        let name = segment::name(sequence);
        let path = disk.path(&name);
        let mut bytes = disk.read(&name).map_err(|source| WalError::ReadSegment { path: path.clone(), source })?;
        let header = decode_header(&path, &bytes, sequence)?;

        if let Some(previous) = self.tail.take() {
            self.closed.push(previous.closed);
        }
        if self.closed.is_empty() || header.base != self.replay.last() {
            // The log starts here: this is the oldest remaining segment, or a snapshot replaced everything before it.
            self.replay.entries.clear();
            self.replay.base = header.base;
            for segment in &mut self.closed {
                segment.highest_index = 0;
            }
        }

        let mut offset = segment::HEADER_BYTES;
        let mut highest_index = header.base.index;
        while let Some((payload, next)) = header.frame_at(&bytes, offset) {
            let items = match segment::items(payload) {
                Ok(items) => items,
                Err(source) => return Err(WalError::DecodeRecord { path, offset: offset as u64, source }),
            };
            for item in items {
                match item {
                    WalItem::HardState(hard_state) => self.replay.hard_state = hard_state,
                    WalItem::Entry(entry) => {
                        highest_index = highest_index.max(entry.index);
                        if self.replay.put(entry).is_none() {
                            return Err(WalError::Damaged { path, offset: offset as u64 });
                        }
                    }
                }
            }
            offset = next;
        }

        // A crash can tear only the last frame of the newest segment. Invalid bytes anywhere else are corruption.
        let is_torn = offset < bytes.len();
        if is_torn && (!is_last || header.has_frame_after(&bytes, offset)) {
            return Err(WalError::Damaged { path, offset: offset as u64 });
        }
        bytes.truncate(offset);
        self.tail = Some(Tail { header, bytes, closed: ClosedSegment { sequence, highest_index } });
        Ok(())
    }
}

/// Decodes the header of the segment at `path`, and checks that it has the `sequence` of the file's name.
fn decode_header(path: &Path, bytes: &[u8], sequence: u64) -> Result<Header, WalError> {
    let path = path.to_owned();
    match Header::decode(bytes) {
        Ok(header) if header.sequence == sequence => Ok(header),
        Ok(_) => Err(WalError::Damaged { path, offset: 0 }),
        Err(SegmentDefect::Foreign) => Err(WalError::ForeignFile { path }),
        Err(SegmentDefect::NewerFormat { version }) => Err(WalError::NewerFormat { path, version }),
        Err(SegmentDefect::Damaged { offset }) => Err(WalError::Damaged { path, offset }),
    }
}

impl Replay {
    fn last(&self) -> LogPosition {
        self.entries.last().map_or(self.base, LogPosition::of)
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        let offset = index.checked_sub(self.base.index)?;
        match usize::try_from(offset).ok()? {
            0 => Some(self.base.term),
            place => self.entries.get(place - 1).map(|entry| entry.term),
        }
    }

    /// Adds a replayed entry. Returns `None` if it would leave a gap.
    fn put(&mut self, entry: Entry) -> Option<()> {
        if entry.index <= self.base.index {
            // This entry overwrote the tail of a longer log in an earlier segment. That segment has been removed, so
            // everything before this entry has been released too.
            self.entries.clear();
            self.base = LogPosition::of(&entry);
            return Some(());
        }
        let keep = usize::try_from(entry.index - self.base.index - 1).ok()?;
        if keep > self.entries.len() {
            return None;
        }
        self.entries.truncate(keep);
        self.entries.push(entry);
        Some(())
    }
}
