//! The spool file of a received snapshot: its chunks, stored next to the store.
//!
//! ```text
//!  .incoming ── complete, durable, accepted by Raft ──▶ .snapshot ── next checkpoint ──▶ store
//! ```
//!
//! A server needs the rows to be durable before it continues, but not to be in the tables: loading them takes several
//! times as long as receiving them. A spool file that is not newer than the store is obsolete.
//!
//! The file contains [`MAGIC`], the format version, then records. The first record is the checkpoint and the others are
//! the chunks. The last chunk contains the total number of rows.

use std::io;

use blixard_core::driver::Checkpoint;
use redb::StorageBackend as _;

use super::dir::{StoreDir, StoreFile};
use super::record::{self, RecordHeader};
use super::snapshot::RowChunk;
use super::{FORMAT, StoreError, encoded};

const MAGIC: &[u8] = b"blixard snapshot\n";
/// Maximum number of unsynced bytes, which keeps the final sync short.
const UNSYNCED_BYTES: usize = 4 << 20;

/// A spool file being written.
pub(super) struct SpoolWriter<H: StoreDir> {
    dir: H,
    file: H::File,
    length: u64,
    unsynced: usize,
}

/// A complete, durable spool file.
pub(super) struct Spool<H> {
    dir: H,
    pub checkpoint: Checkpoint,
}

impl<H: StoreDir> SpoolWriter<H> {
    /// Creates a file without chunks, replacing any file left by an earlier snapshot.
    pub fn begin(dir: H, checkpoint: &Checkpoint) -> Result<Self, StoreError> {
        let created = dir.remove(StoreFile::Incoming).and_then(|()| dir.create(StoreFile::Incoming));
        let file = created.map_err(|source| StoreError::Create { path: dir.path(StoreFile::Incoming), source })?;
        let mut spool = Self { dir, file, length: 0, unsynced: 0 };
        spool.attempt(|spool| {
            spool.append(&[MAGIC, &FORMAT.to_le_bytes()].concat())?;
            spool.record(&encoded(checkpoint))
        })?;
        Ok(spool)
    }

    pub fn put(&mut self, chunk: &[u8]) -> Result<(), StoreError> {
        self.attempt(|spool| {
            spool.record(chunk)?;
            if spool.unsynced < UNSYNCED_BYTES { Ok(()) } else { spool.sync() }
        })
    }

    /// Finishes the file and makes it durable.
    pub fn finish(&mut self) -> Result<(), StoreError> {
        self.attempt(Self::sync)
    }

    /// Makes this file the store's content, durably.
    pub fn install(self, checkpoint: Checkpoint) -> Result<Spool<H>, StoreError> {
        let Self { dir, .. } = self;
        let renamed = dir.rename(StoreFile::Incoming, StoreFile::Snapshot);
        renamed.map_err(|source| StoreError::Create { path: dir.path(StoreFile::Snapshot), source })?;
        Ok(Spool { dir, checkpoint })
    }

    fn record(&mut self, record: &[u8]) -> io::Result<()> {
        let head = record::encode_header(record).ok_or_else(|| io::Error::from(io::ErrorKind::FileTooLarge))?;
        self.append(&head)?;
        self.append(record)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let end = self.length + bytes.len() as u64;
        self.file.set_len(end)?;
        self.file.write(self.length, bytes)?;
        self.length = end;
        self.unsynced += bytes.len();
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.unsynced = 0;
        Ok(self.file.sync_data()?)
    }

    fn attempt(&mut self, write: impl FnOnce(&mut Self) -> io::Result<()>) -> Result<(), StoreError> {
        write(self).map_err(|source| StoreError::Write {
            path: self.dir.path(StoreFile::Incoming),
            source: Box::new(redb::Error::Io(source)),
        })
    }
}

impl<H: StoreDir> Spool<H> {
    /// Returns the installed snapshot if it is newer than the store's checkpoint. Removes an obsolete one.
    pub fn find(dir: &H, stored: &Checkpoint) -> Result<Option<Self>, StoreError> {
        let Some(mut records) = Records::open(dir)? else { return Ok(None) };
        let first = records.next().unwrap_or_else(|| Err(damaged(dir)))?;
        let checkpoint: Checkpoint = postcard::from_bytes(&first).map_err(|_| unreadable(dir))?;
        let spool = Self { dir: dir.clone(), checkpoint };
        if spool.checkpoint.position > stored.position {
            return Ok(Some(spool));
        }
        spool.remove()?;
        Ok(None)
    }

    /// Passes every chunk to `take`, in order.
    pub fn read(&self, mut take: impl FnMut(RowChunk) -> Result<(), StoreError>) -> Result<(), StoreError> {
        let mut rows = 0;
        let mut total = None;
        for record in Records::open(&self.dir)?.ok_or_else(|| damaged(&self.dir))?.skip(1) {
            let record = record?;
            let chunk = RowChunk::read(&record).map_err(|_| unreadable(&self.dir))?;
            rows += chunk.rows.len() as u64;
            total = chunk.total;
            take(chunk)?;
        }
        if total == Some(rows) { Ok(()) } else { Err(damaged(&self.dir)) }
    }

    /// Removes the file after its rows have been loaded into the store.
    pub fn remove(self) -> Result<(), StoreError> {
        let path = self.dir.path(StoreFile::Snapshot);
        self.dir.remove(StoreFile::Snapshot).map_err(|source| StoreError::Remove { path, source })
    }
}

/// Reads the records of a file.
struct Records<H: StoreDir> {
    dir: H,
    file: H::File,
    at: u64,
    length: u64,
}

impl<H: StoreDir> Records<H> {
    fn open(dir: &H) -> Result<Option<Self>, StoreError> {
        let path = dir.path(StoreFile::Snapshot);
        let failed = |source| StoreError::Open { path: path.clone(), source };
        let Some(file) = dir.open(StoreFile::Snapshot).map_err(failed)? else { return Ok(None) };
        let length = file.len().map_err(|error| failed(error.into()))?;
        let mut records = Self { dir: dir.clone(), file, at: 0, length };
        let head = records.bytes(MAGIC.len() + size_of_val(&FORMAT)).map_err(failed)?;
        let version = head.as_deref().and_then(|head| head.strip_prefix(MAGIC)).ok_or_else(|| damaged(dir))?;
        match u32::from_le_bytes(version.try_into().expect("the slice has four bytes")) {
            FORMAT => Ok(Some(records)),
            version => Err(StoreError::OtherFormat { path, version }),
        }
    }

    /// Reads the next `bytes` bytes, or returns `None` if the file is shorter.
    fn bytes(&mut self, bytes: usize) -> io::Result<Option<Vec<u8>>> {
        let end = self.at + bytes as u64;
        if end > self.length {
            return Ok(None);
        }
        let mut taken = vec![0; bytes];
        self.file.read(self.at, &mut taken)?;
        self.at = end;
        Ok(Some(taken))
    }

    /// Reads the next record, or returns `None` if it is truncated or corrupt.
    fn record(&mut self) -> io::Result<Option<Vec<u8>>> {
        let head = self.bytes(record::HEADER_BYTES)?;
        let head =
            head.and_then(|head| RecordHeader::read(head.try_into().expect("the slice has the header's length")));
        let Some(head) = head else { return Ok(None) };
        Ok(self.bytes(head.bytes)?.filter(|record| head.matches(record)))
    }
}

impl<H: StoreDir> Iterator for Records<H> {
    type Item = Result<Vec<u8>, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.at == self.length {
            return None;
        }
        let record = self.record();
        let failed = |source| StoreError::Read {
            path: self.dir.path(StoreFile::Snapshot),
            source: Box::new(redb::Error::Io(source)),
        };
        Some(record.map_err(failed).and_then(|record| record.ok_or_else(|| damaged(&self.dir))))
    }
}

fn damaged(dir: &impl StoreDir) -> StoreError {
    let source = redb::Error::Corrupted("a snapshot record failed its integrity check".to_owned());
    StoreError::Damaged { path: dir.path(StoreFile::Snapshot), source: Box::new(source) }
}

/// Returns the error for a record with a valid checksum that cannot be decoded: a newer agent wrote it.
fn unreadable(dir: &impl StoreDir) -> StoreError {
    StoreError::Newer { path: dir.path(StoreFile::Snapshot) }
}
