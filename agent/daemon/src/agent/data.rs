//! Opens and validates a host's on-disk data. A server has a WAL and a store; other hosts store only their enrollment.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use blixard_cluster::store::{FsStoreDir, Loaded, StateStore, StoreError};
use blixard_cluster::wal::{self, Replay, Wal};
use blixard_core::driver::{Membership, Recovered};
use blixard_core::state::{State, StateLoader};

use super::AgentError;
use crate::enrollment::{BOOTSTRAP_RAFT_ID, Enrollment};

/// File names in the data directory.
pub const STORE: &str = "state.redb";
pub const WAL: &str = "log";
/// Timeout and polling interval for a store lock that is about to be released.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A host's on-disk data at startup.
pub struct Data {
    pub dir: PathBuf,
    pub store: StateStore,
    /// The encoded enrollment from the store.
    pub enrollment: Option<Vec<u8>>,
    /// `None` on a host that is not a server.
    pub replica: Option<ServerData>,
}

/// A server's WAL and state. Empty on a host that has not joined yet.
pub struct ServerData {
    pub wal: Wal,
    pub recovered: Recovered,
    pub state: State,
}

impl Data {
    /// # Errors
    /// Fails if any part is unreadable; nothing is skipped.
    pub fn open(dir: PathBuf) -> Result<Self, AgentError> {
        let path = dir.join(STORE);
        let log = dir.join(WAL);
        let remove_unfinished =
            || StateStore::remove_unfinished(&FsStoreDir::new(&path)).map_err(AgentError::OpenStore);

        // Lock before touching anything, because another agent may have the files open. A worker has only a store,
        // which has its own lock.
        let mut locked = None;
        if log.exists() || !path.exists() {
            locked = Some(wal::WalDir::open(&log).map_err(AgentError::OpenWal)?);
            // The unfinished file may have filled the disk, and opening the WAL requires free space.
            remove_unfinished()?;
        }

        let store = StateStore::open(&path).map_err(AgentError::OpenStore)?;
        if locked.is_none() {
            remove_unfinished()?;
        }

        let record = store.as_ref().map(StateStore::identity).transpose().map_err(AgentError::OpenStore)?.flatten();
        let is_server =
            record.as_deref().and_then(Enrollment::decode_unchecked).is_none_or(|enrollment| enrollment.raft.is_some());
        match store {
            Some(store) if !is_server => Self::without_replica(dir, store, record, locked),
            store => {
                let locked = locked.map_or_else(|| wal::WalDir::open(&log), Ok).map_err(AgentError::OpenWal)?;
                Self::with_replica(dir, &path, store, locked)
            }
        }
    }

    /// Opens the data of a worker, removing everything but the enrollment if the host used to be a server.
    fn without_replica(
        dir: PathBuf,
        mut store: StateStore,
        record: Option<Vec<u8>>,
        log: Option<wal::WalDir>,
    ) -> Result<Self, AgentError> {
        if let Some(record) = &record
            && !store.is_uninitialised()
        {
            store = store.reset(record).map_err(AgentError::OpenStore)?;
        }
        if let Some(log) = log {
            log.remove().map_err(AgentError::OpenWal)?;
        }
        Ok(Self { dir, store, enrollment: record, replica: None })
    }

    /// Opens the data of a server, or of a host that has not joined yet. Creates the store at `path` if there is none.
    fn with_replica(
        dir: PathBuf,
        path: &Path,
        store: Option<StateStore>,
        locked: wal::WalDir,
    ) -> Result<Self, AgentError> {
        // Opening the WAL and loading the store are both slow with large data, so they run in parallel.
        let (opened, stored) = std::thread::scope(|scope| {
            let opened = scope.spawn(|| Wal::open_on(locked, wal::SEGMENT_BYTES));
            let stored = store.map(load).transpose();
            (opened.join().expect("opening the WAL does not panic"), stored)
        });
        let (mut log, mut replay) = opened.map_err(AgentError::OpenWal)?;
        let (store, loaded) = match stored.map_err(AgentError::OpenStore)? {
            Some(stored) => stored,
            // A new store would make this a new host, which could bootstrap a cluster on the old host's WAL.
            None if replay != Replay::default() => return Err(AgentError::StoreMissing { path: path.to_owned() }),
            None => StateStore::create(path).and_then(load).map_err(AgentError::OpenStore)?,
        };

        let Loaded { rows, checkpoint, installed, identity } = loaded;
        let state = rows.finish().map_err(|source| AgentError::Load { path: path.to_owned(), source })?;
        if installed {
            log.restart_after_snapshot(&mut replay, checkpoint.position).map_err(AgentError::OpenWal)?;
        }

        // An uninitialised store has no membership.
        let membership = if checkpoint.membership.voters.is_empty() {
            Membership::bootstrapped_by(BOOTSTRAP_RAFT_ID)
        } else {
            checkpoint.membership
        };
        let recovered = Recovered {
            base: replay.base,
            entries: replay.entries,
            hard_state: replay.hard_state,
            membership,
            applied: checkpoint.position.index,
        };
        Ok(Self { dir, store, enrollment: identity, replica: Some(ServerData { wal: log, recovered, state }) })
    }

    /// Removes the WAL of a joining host, which is not a server until the cluster promotes it.
    ///
    /// # Errors
    /// Fails if the WAL cannot be removed.
    pub fn discard_replica(&mut self) -> Result<(), AgentError> {
        self.replica.take().map_or(Ok(()), |replica| replica.wal.destroy()).map_err(AgentError::OpenWal)
    }

    /// Resets the data for a role change, keeping only the given enrollment.
    ///
    /// # Errors
    /// Fails on a disk error, or if the store's lock is not released in time.
    pub async fn reset(dir: PathBuf, enrollment: &[u8]) -> Result<Self, AgentError> {
        let path = dir.join(STORE);
        let since = Instant::now();
        // A thread that reads a snapshot for a follower may briefly outlive the event loop.
        let store = loop {
            match StateStore::open(&path) {
                Err(StoreError::Locked { .. }) if since.elapsed() < LOCK_TIMEOUT => {
                    tokio::time::sleep(LOCK_POLL_INTERVAL).await;
                }
                store => break store.map_err(AgentError::OpenStore)?,
            }
        };
        let store = store.ok_or(AgentError::StoreMissing { path })?;
        drop(store.reset(enrollment).map_err(AgentError::OpenStore)?);
        Self::open(dir)
    }
}

/// Reads all rows of a store, and returns the store with its contents.
fn load(store: StateStore) -> Result<(StateStore, Loaded<StateLoader>), StoreError> {
    let loaded = store.load()?;
    Ok((store, loaded))
}
