//! The backup file format: the rows of one checkpoint. An incomplete file is unusable.
//!
//! The file starts with [`MAGIC`] and the format version. Records follow: the header, the chunks in snapshot encoding,
//! and finally a SHA-256 over the preceding records. The last chunk contains the total number of rows.
//!
//! The rows of saved files are sealed with the cluster secret, which a restore needs anyway. The header then states at
//! least [`SEALED_FILES_SINCE`]; an earlier level means a released agent's rows, which are in clear. A host without the
//! secret writes such a row with an empty value.

use std::io::{self, Read};
use std::ops::ControlFlow;

use blixard_core::driver::LogPosition;
use blixard_core::state::StateTable;
use blixard_model::NEWER_AGENT_HINT;
use blixard_model::types::{Hash, Level, NodeName, Timestamp};
use serde::{Deserialize, Serialize};

use super::record::{self, RecordHeader};
use super::snapshot::{CheckpointReader, RowChunk};
use super::{FORMAT, StoreError};
use crate::pki::{ClusterSecret, SecretError, Secrets};

const MAGIC: &[u8] = b"blixard backup\n";
/// Size of the rows in one chunk.
const CHUNK_BYTES: usize = 256 << 10;
/// The level of an agent that can open the saved files in a backup.
pub const SEALED_FILES_SINCE: Level = Level(12);
/// The purpose string from which the key of the saved files is derived.
const FILES_PURPOSE: &str = "the saved files in the backup";

/// Metadata at the start of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupHeader {
    /// Feature level that an agent must support to restore the backup.
    pub level: Level,
    /// Last log entry included in the backup.
    pub position: LogPosition,
    /// Creation time, by the clock of the node that made the backup.
    pub taken_at: Timestamp,
    pub by: NodeName,
}

/// Why a backup file cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupFileError {
    #[error("cannot read the file")]
    Read(#[source] io::Error),
    #[error("the file is not a Blixard backup")]
    Foreign,
    #[error(
        "the backup has format {version}, but this agent supports only format {FORMAT}: the file was \
         {NEWER_AGENT_HINT}"
    )]
    OtherFormat { version: u32 },
    #[error("the backup is truncated")]
    Truncated,
    #[error("the backup is corrupt: the record at byte {offset} failed its integrity check")]
    Damaged { offset: u64 },
    #[error("cannot decode the record at byte {offset}: the backup was {NEWER_AGENT_HINT}")]
    Newer { offset: u64 },
}

/// Encodes a backup of the rows in `reader` and passes it to `put` in chunks, until `put` returns `Break`. Without a
/// `secret`, the backup lacks the saved files.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn write(
    reader: &CheckpointReader,
    head: &BackupHeader,
    secret: Option<&ClusterSecret>,
    mut put: impl FnMut(Vec<u8>) -> ControlFlow<()>,
) -> Result<(), StoreError> {
    let mut digest = Digest::default();
    let mut record = |record: &[u8]| {
        digest.add(record);
        framed(record)
    };
    let begin = [MAGIC, &FORMAT.to_le_bytes(), &record(&encoded(head))].concat();
    if put(begin).is_break() {
        return Ok(());
    }
    let secret = secret.filter(|_| head.level >= SEALED_FILES_SINCE);
    let mut after = Vec::new();
    loop {
        let (chunk, next) = reader.chunk(&after, CHUNK_BYTES)?;
        if put(record(&with_sealed_files(chunk, secret))).is_break() {
            return Ok(());
        }
        match next {
            Some(next) => after = next,
            None => break,
        }
    }
    let _ = put(framed(&encoded(&digest.end())));
    Ok(())
}

/// Returns a chunk in which no saved file is in clear.
fn with_sealed_files(chunk: Vec<u8>, secret: Option<&ClusterSecret>) -> Vec<u8> {
    let is_files = |table: u8| StateTable::ALL[usize::from(table)] == StateTable::Files;
    let RowChunk { rows, total } = RowChunk::read(&chunk).expect("this agent has encoded the chunk");
    if !rows.iter().any(|(table, ..)| is_files(*table)) {
        return chunk;
    }

    let sealed = rows.into_iter().map(|(table, key, value)| match secret {
        _ if !is_files(table) => (table, key, value.to_vec()),
        Some(secret) => (table, key, secret.seal(FILES_PURPOSE, value)),
        None => (table, key, Vec::new()),
    });
    encoded(&(sealed.collect::<Vec<_>>(), total))
}

/// Returns the row of [`StateTable::Files`] that a backup with this `level` stores as `value`, or `None` if it lacks the row.
///
/// # Errors
/// The row was sealed with none of `secrets`, or is corrupt.
pub fn open_files(level: Level, value: &[u8], secrets: &Secrets) -> Result<Option<Vec<u8>>, SecretError> {
    if value.is_empty() {
        Ok(None)
    } else if level < SEALED_FILES_SINCE {
        Ok(Some(value.to_vec()))
    } else {
        secrets.open(FILES_PURPOSE, value).map(Some)
    }
}

/// Reads an entire backup and returns its header. On failure, the rows already delivered must be discarded.
///
/// # Errors
/// Returns the first read, format or integrity error.
pub fn read(
    file: impl Read,
    begin: impl FnOnce(&BackupHeader),
    mut take: impl FnMut((StateTable, &[u8], &[u8])),
) -> Result<BackupHeader, BackupFileError> {
    let mut file = Records { file, offset: 0 };
    let magic = file.bytes(MAGIC.len())?;
    if magic.as_deref() != Some(MAGIC) {
        return Err(BackupFileError::Foreign);
    }
    let version = file.bytes(size_of_val(&FORMAT))?.ok_or(BackupFileError::Truncated)?;
    match u32::from_le_bytes(version.try_into().expect("the slice has four bytes")) {
        FORMAT => {}
        version => return Err(BackupFileError::OtherFormat { version }),
    }

    let mut digest = Digest::default();
    let (offset, record) = file.record()?;
    let head: BackupHeader = postcard::from_bytes(&record).map_err(|_| BackupFileError::Newer { offset })?;
    digest.add(&record);
    begin(&head);

    let mut rows = 0;
    loop {
        let (offset, record) = file.record()?;
        let chunk = RowChunk::read(&record).map_err(|_| BackupFileError::Newer { offset })?;
        digest.add(&record);
        rows += chunk.rows.len() as u64;
        let total = chunk.total;
        chunk.rows().for_each(&mut take);
        match total {
            Some(total) if total == rows => break,
            Some(_) => return Err(BackupFileError::Damaged { offset }),
            None => {}
        }
    }

    // The digest of all records must be the last thing in the file.
    let (offset, end) = file.record()?;
    if end != encoded(&digest.end()) || file.bytes(1)?.is_some() {
        return Err(BackupFileError::Damaged { offset });
    }
    Ok(head)
}

/// Hash over the hashes of all records so far.
#[derive(Default)]
struct Digest(String);

impl Digest {
    fn add(&mut self, record: &[u8]) {
        self.0 += &Hash::of(record).to_string();
    }

    fn end(self) -> Hash {
        Hash::of(self.0.as_bytes())
    }
}

fn encoded(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("postcard can encode every field")
}

fn framed(record: &[u8]) -> Vec<u8> {
    let head = record::encode_header(record)
        .expect("a chunk exceeds its size limit by at most one row, so it fits in a record");
    [&head, record].concat()
}

struct Records<F> {
    file: F,
    offset: u64,
}

impl<F: Read> Records<F> {
    /// Reads the next `bytes` bytes, or returns `None` if the file is shorter.
    fn bytes(&mut self, bytes: usize) -> Result<Option<Vec<u8>>, BackupFileError> {
        let mut taken = Vec::new();
        let read = (&mut self.file).take(bytes as u64).read_to_end(&mut taken).map_err(BackupFileError::Read)?;
        self.offset += read as u64;
        Ok((read == bytes).then_some(taken))
    }

    /// Reads the next record and returns it with its offset.
    fn record(&mut self) -> Result<(u64, Vec<u8>), BackupFileError> {
        let offset = self.offset;
        let head = self.bytes(record::HEADER_BYTES)?.ok_or(BackupFileError::Truncated)?;
        let head = RecordHeader::read(head.try_into().expect("the slice has the header's length"))
            .ok_or(BackupFileError::Damaged { offset })?;
        let record = self.bytes(head.bytes)?.ok_or(BackupFileError::Truncated)?;
        if head.matches(&record) { Ok((offset, record)) } else { Err(BackupFileError::Damaged { offset }) }
    }
}
