//! Transfers the rows of one checkpoint between the stores of two servers, in chunks.
//!
//! The sender uses a single read transaction, so its store stays writable. The receiver spools the chunks to a separate
//! file. Once that is complete, an atomic rename makes it the store's content.

use std::ops::{Bound, Range};
use std::path::PathBuf;

use blixard_core::driver::Checkpoint;
use blixard_core::state::StateTable;
use blixard_model::NEWER_AGENT_HINT;
use blixard_model::types::Hash;
use redb::{ReadTransaction, ReadableTable, ReadableTableMetadata, WriteTransaction};
use serde::{Deserialize, Serialize};

use super::dir::{FsStoreDir, StoreDir};
use super::spool::SpoolWriter;
use super::{StateStore, StoreError, rows};

/// Read-only view of the store at one checkpoint.
pub struct CheckpointReader {
    transaction: ReadTransaction,
    checkpoint: Checkpoint,
    path: PathBuf,
}

/// Chunk size for hashing. Changing it changes the hash.
const HASHED_BYTES: usize = 256 << 10;

/// Position of a row: the index of its table in [`StateTable::ALL`], and its key.
type RowPosition = (u8, Vec<u8>);

/// A decoded chunk. [`ChunkBuilder`] encodes one.
#[derive(Deserialize)]
pub(super) struct RowChunk<'a> {
    #[serde(borrow)]
    pub rows: Vec<Row<'a>>,
    /// Total number of rows. Set only in the last chunk.
    pub total: Option<u64>,
}

/// Table index, key and value of a row.
type Row<'a> = (u8, &'a [u8], &'a [u8]);

impl<'a> RowChunk<'a> {
    pub fn read(bytes: &'a [u8]) -> Result<Self, ChunkError> {
        let chunk: Self = postcard::from_bytes(bytes).map_err(|_| ChunkError::Unreadable)?;
        let is_known = |(table, ..): &Row| usize::from(*table) < StateTable::ALL.len();
        if chunk.rows.iter().all(is_known) { Ok(chunk) } else { Err(ChunkError::Unreadable) }
    }

    pub fn rows(self) -> impl Iterator<Item = (StateTable, &'a [u8], &'a [u8])> {
        self.rows.into_iter().map(|(table, key, value)| (StateTable::ALL[usize::from(table)], key, value))
    }

    pub fn insert(&self, transaction: &WriteTransaction) -> Result<(), redb::Error> {
        for group in self.rows.chunk_by(|(one, ..), (other, ..)| one == other) {
            let mut table = transaction.open_table(rows(StateTable::ALL[usize::from(group[0].0)]))?;
            for (_, key, value) in group {
                table.insert(*key, *value)?;
            }
        }
        Ok(())
    }
}

/// Encodes rows into a chunk.
#[derive(Default)]
struct ChunkBuilder {
    count: u64,
    /// Total size of the keys and values.
    size: usize,
    bytes: Vec<u8>,
    /// Table of the last row, and the range of its key in `bytes`.
    last: Option<(u8, Range<usize>)>,
}

impl ChunkBuilder {
    fn push(&mut self, table: u8, key: &[u8], value: &[u8]) {
        self.count += 1;
        self.size += key.len() + value.len();
        self.bytes.push(table);
        append(&mut self.bytes, &key.len());
        let from = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.last = Some((table, from..self.bytes.len()));
        append(&mut self.bytes, &value.len());
        self.bytes.extend_from_slice(value);
    }

    /// Returns the resume token for the next chunk.
    fn next(&self) -> Option<Vec<u8>> {
        self.last.clone().map(|(table, key)| token(&(table, self.bytes[key].to_vec())))
    }

    /// Returns the encoded chunk. `total` marks it as the last.
    fn chunk(&self, total: Option<u64>) -> Vec<u8> {
        let mut chunk = Vec::with_capacity(self.bytes.len() + 24);
        append(&mut chunk, &self.count);
        chunk.extend_from_slice(&self.bytes);
        append(&mut chunk, &total);
        chunk
    }
}

fn append(bytes: &mut Vec<u8>, value: &impl Serialize) {
    let mut encoded = [0; 16];
    bytes.extend_from_slice(postcard::to_slice(value, &mut encoded).expect("an encoded number has at most 11 bytes"));
}

/// Returns the rows of one chunk.
///
/// # Errors
/// Fails if the chunk cannot be decoded.
pub fn rows_of(chunk: &[u8]) -> Result<impl Iterator<Item = (StateTable, &[u8], &[u8])>, ChunkError> {
    RowChunk::read(chunk).map(RowChunk::rows)
}

/// Why a chunk cannot be added to an incoming snapshot.
#[derive(Debug, thiserror::Error)]
pub enum ChunkError {
    #[error("cannot decode a snapshot chunk: the snapshot was {NEWER_AGENT_HINT}")]
    Unreadable,
    #[error("the snapshot has {found} rows instead of {total}: a chunk was lost in transit")]
    Incomplete { found: u64, total: u64 },
    #[error("cannot save the snapshot")]
    Write(#[source] StoreError),
}

impl CheckpointReader {
    pub(super) fn new(transaction: ReadTransaction, checkpoint: Checkpoint, path: PathBuf) -> Self {
        Self { transaction, checkpoint, path }
    }

    pub fn checkpoint(&self) -> &Checkpoint {
        &self.checkpoint
    }

    /// Returns about `bytes` of rows after the token `after`, and the next token, or `None` for the last chunk.
    ///
    /// `after` is empty for the first chunk, or comes from an earlier call or from [`IncomingSnapshot::resume_token`].
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn chunk(&self, after: &[u8], bytes: usize) -> Result<(Vec<u8>, Option<Vec<u8>>), StoreError> {
        let after: Option<RowPosition> = postcard::from_bytes(after).ok();
        self.read(after.as_ref(), bytes)
            .map_err(|source| StoreError::Read { path: self.path.clone(), source: Box::new(source) })
    }

    /// Returns a SHA-256 of all rows. Equal rows have equal hashes in any store.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn hash(&self) -> Result<Hash, StoreError> {
        let mut hashes = String::new();
        let mut after = Vec::new();
        loop {
            let (chunk, next) = self.chunk(&after, HASHED_BYTES)?;
            hashes += &Hash::of(&chunk).to_string();
            match next {
                Some(next) => after = next,
                None => return Ok(Hash::of(hashes.as_bytes())),
            }
        }
    }

    fn read(&self, after: Option<&RowPosition>, bytes: usize) -> Result<(Vec<u8>, Option<Vec<u8>>), redb::Error> {
        let mut chunk = ChunkBuilder::default();
        let mut total = 0;
        for (number, table) in (0_u8..).zip(StateTable::ALL) {
            // An older agent with the same format may not have created this table.
            let opened = match self.transaction.open_table(rows(table)) {
                Err(redb::TableError::TableDoesNotExist(_)) => continue,
                opened => opened?,
            };
            total += opened.len()?;
            let from = match after {
                Some((done, _)) if *done > number => continue,
                Some((begun, key)) if *begun == number => Bound::Excluded(key.as_slice()),
                _ => Bound::Unbounded,
            };
            for row in opened.range((from, Bound::Unbounded))? {
                let (key, value) = row?;
                if chunk.size >= bytes {
                    return Ok((chunk.chunk(None), chunk.next()));
                }
                chunk.push(number, key.value(), value.value());
            }
        }
        Ok((chunk.chunk(Some(total)), None))
    }
}

/// A snapshot being received, spooled next to its target store.
pub struct IncomingSnapshot<H: StoreDir = FsStoreDir> {
    checkpoint: Checkpoint,
    spool: SpoolWriter<H>,
    last: Option<RowPosition>,
    rows: u64,
}

impl<H: StoreDir> IncomingSnapshot<H> {
    /// Starts an empty snapshot, replacing any file left by an earlier fetch.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn begin(dir: H, checkpoint: Checkpoint) -> Result<Self, StoreError> {
        Ok(Self { spool: SpoolWriter::begin(dir, &checkpoint)?, checkpoint, last: None, rows: 0 })
    }

    /// Returns the token from which to resume an interrupted stream.
    pub fn resume_token(&self) -> Vec<u8> {
        self.last.as_ref().map_or(Vec::new(), token)
    }

    /// Adds the next chunk. Returns `true` if it was the last, in which case the snapshot is durable.
    ///
    /// # Errors
    /// Fails if the chunk cannot be decoded, rows are missing, or the disk fails.
    pub fn put(&mut self, bytes: &[u8]) -> Result<bool, ChunkError> {
        let RowChunk { rows, total } = RowChunk::read(bytes)?;
        self.rows += rows.len() as u64;
        if let Some(total) = total.filter(|total| *total != self.rows) {
            return Err(ChunkError::Incomplete { found: self.rows, total });
        }
        self.last = rows.last().map(|(table, key, _)| (*table, key.to_vec())).or(self.last.take());
        self.spool.put(bytes).map_err(ChunkError::Write)?;
        if total.is_some() {
            self.spool.finish().map_err(ChunkError::Write)?;
        }
        Ok(total.is_some())
    }
}

impl<H: StoreDir> StateStore<H> {
    /// Durably replaces this store's content with a complete snapshot. The next [`StateStore::commit`] loads its rows into
    /// the tables.
    ///
    /// # Errors
    /// After a disk error, the store must not be used again.
    pub fn install(&mut self, incoming: IncomingSnapshot<H>) -> Result<(), StoreError> {
        self.snapshot = Some(incoming.spool.install(incoming.checkpoint)?);
        Ok(())
    }
}

fn token(place: &RowPosition) -> Vec<u8> {
    postcard::to_vec(place).expect("bytes always encode")
}
