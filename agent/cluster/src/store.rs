//! The cluster state on this server's disk: a redb database with one table per kind of row.
//!
//! Each commit is a checkpoint: one durable transaction with the rows, the position of the last entry that they include
//! and the membership at that entry. Later entries are replayed from the WAL. A checkpoint requires a [`CommitOnDisk`]
//! at least as high as its last entry, so the store is never ahead of the WAL. The exception is an installed snapshot:
//! it is kept in a file next to the store, and the next checkpoint loads its rows into the tables.
//!
//! The Raft log is not in redb, because that would double the cost of a proposal. Non-durable commits are not used
//! either: between checkpoints, changed rows are buffered in memory, one version per key.

mod backup;
mod dir;
mod layout;
mod record;
mod snapshot;
mod spool;

use std::io;
use std::path::{Path, PathBuf};

pub use backup::{
    BackupFileError, BackupHeader, SEALED_FILES_SINCE, open_files, read as read_backup, write as write_backup,
};
use blixard_core::REPLACE_NODE_HINT;
use blixard_core::driver::{Checkpoint, CommitOnDisk};
use blixard_core::state::{RowChange, StateTable};
use blixard_model::NEWER_AGENT_HINT;
pub use dir::{FsStoreDir, StoreDir, StoreFile};
use layout::FileLayout;
use redb::{
    Builder, Database, DatabaseError, ReadableDatabase, ReadableTable, StorageError, TableDefinition, WriteTransaction,
};
pub use snapshot::{CheckpointReader, ChunkError, IncomingSnapshot, rows_of};
use spool::Spool;

/// Version of the table layout and of the snapshot file. Rows are versioned with the cluster state.
const FORMAT: u32 = 1;
/// Size of redb's page cache. The state is already in memory, so few pages are read twice.
const CACHE_BYTES: usize = 2 << 20;
const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
const META_FORMAT: &str = "format";
const META_CHECKPOINT: &str = "checkpoint";
const META_IDENTITY: &str = "identity";

/// An open store. Holds the file lock.
pub struct StateStore<H: StoreDir = FsStoreDir> {
    dir: H,
    database: Database,
    checkpoint: Checkpoint,
    /// An installed snapshot that is newer than the database.
    snapshot: Option<Spool<H>>,
}

/// Contents of a store. `R` collects the rows; it can be a state that consumes them one at a time.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Loaded<R> {
    pub rows: R,
    /// Last log entry included in the rows, and the membership at that entry.
    pub checkpoint: Checkpoint,
    /// Whether the rows come from a snapshot. If so, the WAL may not have been restarted after the snapshot yet.
    pub installed: bool,
    /// Bytes last passed to [`StateStore::set_identity`].
    pub identity: Option<Vec<u8>>,
}

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(
        "cannot create the store {}: the file already exists\nhint: to reinitialise this server, move the file away",
        path.display()
    )]
    CreateOverExisting { path: PathBuf },
    #[error(
        "cannot create the store {}\nhint: check that the agent's user can write to the directory, and that the \
         disk is healthy and has free space",
        path.display()
    )]
    Create {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "cannot open the store {}\nhint: check that the agent's user can read and write the file, and that the disk \
         is healthy and has free space",
        path.display()
    )]
    Open {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "cannot open the store {}: the file is in use by another agent\nhint: stop the other agent first",
        path.display()
    )]
    Locked { path: PathBuf },
    #[error(
        "{} is not a Blixard store, or its header is corrupt\nhint: check node.data_dir; if the setting is correct, \
         {hint}",
        path.display(), hint = REPLACE_NODE_HINT
    )]
    ForeignFile { path: PathBuf },
    #[error(
        "{} has store format {version}, but this agent supports only format {FORMAT}: the file was {NEWER_AGENT_HINT}",
        path.display()
    )]
    OtherFormat { path: PathBuf, version: u32 },
    #[error(
        "the store {} is corrupt\nhint: {hint}; do not replace the store with an old copy, which lacks votes and \
         writes that this host has acknowledged",
        path.display(), hint = REPLACE_NODE_HINT
    )]
    Damaged {
        path: PathBuf,
        #[source]
        source: Box<redb::Error>,
    },
    #[error(
        "the store {} is corrupt: row {row:?} is missing\nhint: {hint}", path.display(), hint = REPLACE_NODE_HINT
    )]
    DamagedRow { path: PathBuf, row: &'static str },
    #[error("cannot read the store {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: Box<redb::Error>,
    },
    #[error(
        "cannot write to the store {}\nhint: check that the disk is healthy, is writable and has free space, then \
         restart the agent",
        path.display()
    )]
    Write {
        path: PathBuf,
        #[source]
        source: Box<redb::Error>,
    },
    #[error(
        "cannot remove {}\nhint: check that the agent's user can write to the directory, and that the disk is healthy",
        path.display()
    )]
    Remove {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot read {}: the file was {NEWER_AGENT_HINT}", path.display())]
    Newer { path: PathBuf },
    #[error(
        "the snapshot {} exists, but its store is missing\nhint: put the store back if it was moved, or {hint}",
        path.display(), hint = REPLACE_NODE_HINT
    )]
    SnapshotAlone { path: PathBuf },
    #[error(
        "cannot checkpoint the store at index {applied}: the Raft log has recorded commits only up to index {commit}"
    )]
    AheadOfLog { applied: u64, commit: u64 },
}

impl StateStore {
    /// Creates an empty store. The file is renamed into place only once it is complete and durable.
    ///
    /// # Errors
    /// Fails if a store already exists or the directory is not writable.
    pub fn create(path: &Path) -> Result<Self, StoreError> {
        Self::create_in(FsStoreDir::new(path))
    }

    /// Opens the store at `path`, or returns `None` if there is none.
    ///
    /// # Errors
    /// Fails if the file is not a complete store of this format, or another process has it open.
    pub fn open(path: &Path) -> Result<Option<Self>, StoreError> {
        Self::open_in(FsStoreDir::new(path))
    }

    /// Closes the store on another thread. Dropping it blocks the caller's thread for several syncs.
    pub async fn close(self) {
        // This fails only if the runtime is shutting down, which drops the store too.
        let _ = tokio::task::spawn_blocking(move || drop(self)).await;
    }
}

impl<H: StoreDir> StateStore<H> {
    /// Like [`StateStore::create`], in any [`StoreDir`].
    ///
    /// # Errors
    /// As [`StateStore::create`].
    pub fn create_in(dir: H) -> Result<Self, StoreError> {
        let path = dir.path(StoreFile::Store);
        match dir.open(StoreFile::Store) {
            Ok(None) => {}
            Ok(Some(_)) => return Err(StoreError::CreateOverExisting { path }),
            Err(source) => return Err(StoreError::Create { path, source }),
        }
        let mut store = Self::unfinished(dir)?;
        store.rename_into_place()?;
        Ok(store)
    }

    /// Like [`StateStore::open`], in any [`StoreDir`].
    ///
    /// # Errors
    /// As [`StateStore::open`].
    pub fn open_in(dir: H) -> Result<Option<Self>, StoreError> {
        let path = dir.path(StoreFile::Store);
        let failed = |source| StoreError::Open { path: path.clone(), source };
        let Some(file) = dir.open(StoreFile::Store).map_err(failed)? else {
            return match dir.open(StoreFile::Snapshot) {
                Ok(None) => Ok(None),
                Ok(Some(_)) => Err(StoreError::SnapshotAlone { path: dir.path(StoreFile::Snapshot) }),
                Err(source) => Err(StoreError::Open { path: dir.path(StoreFile::Snapshot), source }),
            };
        };
        match FileLayout::of(&file).map_err(failed)? {
            FileLayout::Known => {}
            FileLayout::Newer => return Err(StoreError::Newer { path }),
            FileLayout::Foreign => return Err(StoreError::ForeignFile { path }),
        }
        let mut store = Self::from_file(file, dir)?;
        let version = store.meta(META_FORMAT)?.and_then(|bytes| Some(u32::from_le_bytes(bytes.try_into().ok()?)));
        match version {
            None => return Err(StoreError::ForeignFile { path }),
            Some(FORMAT) => {}
            Some(version) => return Err(StoreError::OtherFormat { path, version }),
        }
        store.checkpoint = store.load_checkpoint()?;
        // The previous agent may have exited right after a rename, and the WAL relies on the renamed file.
        store.dir.sync().map_err(failed)?;
        store.snapshot = Spool::find(&store.dir, &store.checkpoint)?;
        Ok(Some(store))
    }

    /// Creates an empty store under a temporary name, replacing any file left by an earlier attempt.
    fn unfinished(dir: H) -> Result<Self, StoreError> {
        let created = dir.remove(StoreFile::Unfinished).and_then(|()| dir.create(StoreFile::Unfinished));
        let file = created.map_err(|source| StoreError::Create { path: dir.path(StoreFile::Unfinished), source })?;
        let mut store = Self::from_file(file, dir)?;
        store.write(|transaction| {
            let mut meta = transaction.open_table(META)?;
            meta.insert(META_FORMAT, FORMAT.to_le_bytes().as_slice())?;
            meta.insert(META_CHECKPOINT, encoded(&Checkpoint::default()).as_slice())?;
            for table in StateTable::ALL {
                transaction.open_table(rows(table))?;
            }
            Ok(())
        })?;
        Ok(store)
    }

    /// Removes the files left by an interrupted store creation or snapshot fetch.
    ///
    /// # Errors
    /// Fails if the directory is not writable.
    pub fn remove_unfinished(dir: &H) -> Result<(), StoreError> {
        [StoreFile::Unfinished, StoreFile::Incoming]
            .into_iter()
            .try_for_each(|name| dir.remove(name).map_err(|source| StoreError::Remove { path: dir.path(name), source }))
    }

    /// Renames an unfinished store into place, replacing the existing store.
    fn rename_into_place(&mut self) -> Result<(), StoreError> {
        let renamed = self.dir.rename(StoreFile::Unfinished, StoreFile::Store);
        renamed.map_err(|source| StoreError::Create { path: self.path(), source })
    }

    fn from_file(file: H::File, dir: H) -> Result<Self, StoreError> {
        // Without the integrity check, redb would trust a corrupt page or panic.
        let mut builder = Builder::new();
        let database = builder.set_check_integrity_on_open(true).set_cache_size(CACHE_BYTES).create_with_backend(file);
        let database = database.map_err(|source| open_error(&dir.path(StoreFile::Store), source))?;
        Ok(Self { dir, database, checkpoint: Checkpoint::default(), snapshot: None })
    }

    /// Returns the location of this store.
    pub fn dir(&self) -> &H {
        &self.dir
    }

    fn path(&self) -> PathBuf {
        self.dir.path(StoreFile::Store)
    }

    /// Loads the entire store.
    ///
    /// # Errors
    /// Fails if the file cannot be read or a row is corrupt.
    pub fn load<R: Default + for<'a> Extend<(StateTable, &'a [u8], &'a [u8])>>(&self) -> Result<Loaded<R>, StoreError> {
        let mut loaded = Loaded {
            checkpoint: self.checkpoint().clone(),
            installed: self.snapshot.is_some(),
            identity: self.identity()?,
            rows: R::default(),
        };
        if let Some(snapshot) = &self.snapshot {
            snapshot.read(|chunk| {
                loaded.rows.extend(chunk.rows());
                Ok(())
            })?;
            return Ok(loaded);
        }
        let read = || {
            let transaction = self.database.begin_read()?;
            for table in StateTable::ALL {
                // An older agent with the same format may not have created this table.
                let opened = match transaction.open_table(rows(table)) {
                    Err(redb::TableError::TableDoesNotExist(_)) => continue,
                    opened => opened?,
                };
                for row in opened.iter()? {
                    let (key, value) = row?;
                    loaded.rows.extend([(table, key.value(), value.value())]);
                }
            }
            Ok(loaded)
        };
        read().map_err(|source| self.read_error(source))
    }

    /// Returns the bytes last passed to [`StateStore::set_identity`].
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn identity(&self) -> Result<Option<Vec<u8>>, StoreError> {
        self.meta(META_IDENTITY)
    }

    /// Returns the last log entry included in the rows, and the membership at that entry.
    pub fn checkpoint(&self) -> &Checkpoint {
        self.snapshot.as_ref().map_or(&self.checkpoint, |snapshot| &snapshot.checkpoint)
    }

    /// Returns a point-in-time reader, or `None` while an installed snapshot's rows are not in the tables.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn reader(&self) -> Result<Option<CheckpointReader>, StoreError> {
        if self.snapshot.is_some() {
            return Ok(None);
        }
        let transaction = self.database.begin_read().map_err(|source| self.read_error(source.into()))?;
        Ok(Some(CheckpointReader::new(transaction, self.checkpoint.clone(), self.path())))
    }

    /// Writes the changes up to `checkpoint` atomically and durably. Each key may occur at most once.
    ///
    /// # Errors
    /// After a disk error, the store must not be used again. [`StoreError::AheadOfLog`] means that nothing was written.
    pub fn commit(
        &mut self,
        changes: &[RowChange],
        checkpoint: &Checkpoint,
        commit: CommitOnDisk,
    ) -> Result<(), StoreError> {
        let before = self.checkpoint().position;
        assert!(checkpoint.position >= before, "entries are applied in order: {checkpoint:?} after {before:?}");
        if commit.index() < checkpoint.position.index {
            return Err(StoreError::AheadOfLog { applied: checkpoint.position.index, commit: commit.index() });
        }
        match self.snapshot.take() {
            Some(snapshot) => return self.rebuild_from_snapshot(snapshot, changes, checkpoint),
            None => self.write(|transaction| put(transaction, changes, checkpoint))?,
        }
        self.checkpoint = checkpoint.clone();
        Ok(())
    }

    /// Replaces this store with one that contains the snapshot's rows, `changes` and this node's identity.
    fn rebuild_from_snapshot(
        &mut self,
        snapshot: Spool<H>,
        changes: &[RowChange],
        checkpoint: &Checkpoint,
    ) -> Result<(), StoreError> {
        let identity = self.identity()?;
        let mut next = match self.build_replacement(&snapshot, changes, checkpoint, identity.as_deref()) {
            Ok(next) => next,
            Err(error) => {
                // The unfinished file may have filled a disk that others need. If this fails, startup removes it.
                let _ = self.dir.remove(StoreFile::Unfinished);
                return Err(error);
            }
        };

        next.rename_into_place()?;
        next.checkpoint = checkpoint.clone();
        *self = next;
        snapshot.remove()
    }

    /// Creates an unfinished store, and writes the snapshot's rows and everything else to it in one transaction.
    fn build_replacement(
        &self,
        snapshot: &Spool<H>,
        changes: &[RowChange],
        checkpoint: &Checkpoint,
        identity: Option<&[u8]>,
    ) -> Result<Self, StoreError> {
        let next = Self::unfinished(self.dir.clone())?;
        let transaction = next.database.begin_write().map_err(|source| next.write_error(source.into()))?;
        snapshot.read(|chunk| chunk.insert(&transaction).map_err(|source| next.write_error(source)))?;
        put_and_commit(transaction, changes, checkpoint, identity).map_err(|source| next.write_error(source))?;
        Ok(next)
    }

    /// Stores this node's identity durably.
    ///
    /// # Errors
    /// After a disk error, the store must not be used again.
    pub fn set_identity(&mut self, identity: &[u8]) -> Result<(), StoreError> {
        self.write(|transaction| {
            transaction.open_table(META)?.insert(META_IDENTITY, identity)?;
            Ok(())
        })
    }

    /// Atomically replaces this store with one that contains only this node's new identity.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn reset(self, identity: &[u8]) -> Result<Self, StoreError> {
        let mut next = Self::unfinished(self.dir.clone())?;
        next.set_identity(identity)?;
        next.rename_into_place()?;
        // After a crash here, startup finds a snapshot from this node's previous time as a server.
        let removed = self.dir.remove(StoreFile::Snapshot).and_then(|()| self.dir.sync());
        removed.map_err(|source| StoreError::Remove { path: self.dir.path(StoreFile::Snapshot), source })?;
        Ok(next)
    }

    /// Returns whether the store has never contained a row.
    pub fn is_uninitialised(&self) -> bool {
        *self.checkpoint() == Checkpoint::default()
    }

    fn write(&mut self, write: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>) -> Result<(), StoreError> {
        let attempt = || {
            let transaction = self.database.begin_write()?;
            write(&transaction)?;
            transaction.commit()?;
            Ok(())
        };
        attempt().map_err(|source: redb::Error| self.write_error(source))
    }

    fn meta(&self, row: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let read = || {
            let meta = match self.database.begin_read()?.open_table(META) {
                Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
                meta => meta?,
            };
            Ok(meta.get(row)?.map(|value| value.value().to_vec()))
        };
        read().map_err(|source| self.read_error(source))
    }

    fn load_checkpoint(&self) -> Result<Checkpoint, StoreError> {
        let missing = || StoreError::DamagedRow { path: self.path(), row: META_CHECKPOINT };
        let bytes = self.meta(META_CHECKPOINT)?.ok_or_else(missing)?;
        // The checksums are valid, so an agent wrote these bytes and a decoding error means a newer format.
        postcard::from_bytes(&bytes).map_err(|_| StoreError::Newer { path: self.path() })
    }

    fn write_error(&self, source: redb::Error) -> StoreError {
        StoreError::Write { path: self.path(), source: Box::new(source) }
    }

    fn read_error(&self, source: redb::Error) -> StoreError {
        let path = self.path();
        match source {
            redb::Error::Corrupted(_) => StoreError::Damaged { path, source: Box::new(source) },
            redb::Error::TableTypeMismatch { .. } => StoreError::ForeignFile { path },
            _ => StoreError::Read { path, source: Box::new(source) },
        }
    }
}

/// Writes `changes` and `checkpoint` in `transaction`.
fn put(transaction: &WriteTransaction, changes: &[RowChange], checkpoint: &Checkpoint) -> Result<(), redb::Error> {
    transaction.open_table(META)?.insert(META_CHECKPOINT, encoded(checkpoint).as_slice())?;
    for group in changes.chunk_by(|one, other| one.table == other.table) {
        let mut table = transaction.open_table(rows(group[0].table))?;
        for RowChange { key, value, .. } in group {
            match value {
                Some(value) => table.insert(key.as_slice(), &**value)?,
                None => table.remove(key.as_slice())?,
            };
        }
    }
    Ok(())
}

/// Writes `changes`, `checkpoint` and any `identity` in `transaction`, and commits it.
fn put_and_commit(
    transaction: WriteTransaction,
    changes: &[RowChange],
    checkpoint: &Checkpoint,
    identity: Option<&[u8]>,
) -> Result<(), redb::Error> {
    put(&transaction, changes, checkpoint)?;
    if let Some(identity) = identity {
        transaction.open_table(META)?.insert(META_IDENTITY, identity)?;
    }
    transaction.commit()?;
    Ok(())
}

fn rows(table: StateTable) -> TableDefinition<'static, &'static [u8], &'static [u8]> {
    TableDefinition::new(table.name())
}

fn encoded(checkpoint: &Checkpoint) -> Vec<u8> {
    postcard::to_vec(checkpoint).expect("numbers always encode")
}

/// Converts an error from opening the database.
fn open_error(path: &Path, source: DatabaseError) -> StoreError {
    let path = path.to_owned();
    match source {
        DatabaseError::DatabaseAlreadyOpen | DatabaseError::LockProtocolMismatch => StoreError::Locked { path },
        DatabaseError::Storage(StorageError::Io(source))
            if !matches!(source.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData) =>
        {
            StoreError::Open { path, source }
        }
        source => StoreError::Damaged { path, source: Box::new(source.into()) },
    }
}
