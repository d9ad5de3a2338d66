//! WAL and store writes that run concurrently with the event loop. Each of the two is owned either by the loop or by
//! its writer thread, which returns it through the inbox.
//!
//! ```text
//!  writes ──▶ queue ──▶ WAL, on the WAL thread
//!  applied rows ──▶ pending ── checkpoint due ──▶ commit index to the WAL ──▶ store, on the store thread
//! ```
//!
//! The loop never writes itself. Even a fast disk sometimes stalls for longer than the election timeout, and heartbeats
//! must continue meanwhile.
//!
//! Write ordering:
//!
//! * Nothing is acknowledged before its batch is durable in the WAL. Raft continues in the meantime: a message that
//!   requires durability is attached to the write that it depends on.
//! * The store is written only at checkpoints: every five seconds, or after 12 MiB of entries. A checkpoint is durable,
//!   and starts once the WAL has persisted a commit index at least as high. After a crash, later entries are replayed
//!   from the WAL.
//! * A failed write stops the node. It is not retried, because the disk's contents are then unknown. The daemon's
//!   `degraded` module describes what happens next.
//! * An idle WAL is probed, because heartbeats need no disk, and so would hide one that has failed or hangs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::Instant;

use blixard_core::driver::{Checkpoint, CommitOnDisk, Durable, WalWrite};
use blixard_core::state::{RowChange, StateTable};
use blixard_model::command::IDLE_PROBE_INTERVAL;
use blixard_sys::background;
use tokio::sync::watch;

use super::snapshot::drop_in_background;
use super::{Input, NodeError};
use crate::latency::Latency;
use crate::store::{CheckpointReader, StateStore, StoreError};
use crate::wal::{Wal, WalError};

/// Inbox of the event loop that owns the WAL and the store.
type Inbox = tokio::sync::mpsc::Sender<Input>;

/// The WAL and its queued writes.
pub(super) struct WalWriter {
    wal: Option<Wal>,
    queue: Vec<WalWrite>,
    /// First index that the WAL must retain.
    release_before: u64,
    thread: Sender<WalJob>,
    /// When the last sync began.
    synced_at: Instant,
}

struct WalJob {
    wal: Wal,
    /// Empty for a probe.
    writes: Vec<WalWrite>,
    release_before: u64,
}

/// Result of a WAL write.
pub(crate) struct WalWritten {
    wal: Wal,
    result: Result<Option<Durable>, WalError>,
}

impl WalWriter {
    pub(super) fn new(wal: Wal, inbox: Inbox, latency: watch::Sender<Latency>) -> Self {
        let (thread, jobs) = channel::<WalJob>();
        let work = move || {
            for WalJob { mut wal, writes, release_before } in jobs {
                let is_probe = writes.is_empty();
                let needs_sync = is_probe || writes.iter().any(WalWrite::needs_sync);
                if needs_sync {
                    latency.send_modify(|latency| latency.syncs.begin(Instant::now()));
                }
                let result = wal.release_before(release_before).and_then(|()| {
                    if is_probe { wal.probe().map(|()| None) } else { WalWrite::write_all(writes, &mut wal) }
                });
                if needs_sync {
                    latency.send_modify(|latency| latency.syncs.finish(Instant::now()));
                }
                let written = WalWritten { wal, result };
                if inbox.blocking_send(Input::WalWritten(Box::new(written))).is_err() {
                    return;
                }
            }
        };
        std::thread::Builder::new().name("log".to_owned()).spawn(work).expect(SPAWN_SUCCEEDS);
        Self { wal: Some(wal), queue: Vec::new(), release_before: 0, thread, synced_at: Instant::now() }
    }

    pub(super) fn add(&mut self, write: WalWrite) {
        self.queue.push(write);
    }

    /// Allows WAL segments before `index` to be removed.
    pub(super) fn release_before(&mut self, index: u64) {
        self.release_before = index;
    }

    pub(super) fn is_idle(&self) -> bool {
        self.wal.is_some() && self.queue.is_empty()
    }

    /// Hands the queued writes to the WAL thread, unless it is busy.
    pub(super) fn write(&mut self) {
        if !self.queue.is_empty() {
            self.send_job();
        }
    }

    /// Probes the WAL if nothing has been synced for a while.
    pub(super) fn probe_if_due(&mut self, now: Instant) {
        if self.is_idle() && now >= self.synced_at + IDLE_PROBE_INTERVAL {
            self.synced_at = now;
            self.send_job();
        }
    }

    fn send_job(&mut self) {
        let Some(wal) = self.wal.take() else { return };
        let writes = std::mem::take(&mut self.queue);
        if writes.iter().any(WalWrite::needs_sync) {
            self.synced_at = Instant::now();
        }
        let release_before = std::mem::take(&mut self.release_before);
        self.thread.send(WalJob { wal, writes, release_before }).expect("the WAL thread is running");
    }

    /// Takes the WAL back after a write.
    pub(super) fn finish_write(
        &mut self,
        WalWritten { wal, result }: WalWritten,
    ) -> Result<Option<Durable>, NodeError> {
        self.wal = Some(wal);
        result.map_err(NodeError::WriteWal)
    }
}

/// Rows by key. `None` deletes the row.
pub(super) type ChangedRows = BTreeMap<Key, Value>;
type Key = (StateTable, Vec<u8>);
type Value = Option<Arc<[u8]>>;

pub(super) fn by_key(changes: Vec<RowChange>) -> impl Iterator<Item = (Key, Value)> {
    changes.into_iter().map(|RowChange { table, key, value }| ((table, key), value))
}

/// The store and the rows not yet written to it.
pub(super) struct Checkpointer {
    store: Option<StateStore>,
    /// Later layers replace the rows of earlier ones. The store thread merges them, which takes too long for the loop.
    pending: Vec<ChangedRows>,
    /// A checkpoint that was cut and is waiting for the store to become idle.
    cut: Option<(Checkpoint, Vec<ChangedRows>)>,
    /// The next checkpoint, waiting for its commit index to be durable in the WAL.
    next: Option<(Checkpoint, Vec<ChangedRows>)>,
    thread: Sender<StoreJob>,
}

struct StoreJob {
    store: StateStore,
    rows: Vec<ChangedRows>,
    checkpoint: Checkpoint,
    commit: CommitOnDisk,
}

/// Result of a checkpoint write.
pub(crate) struct CheckpointWritten {
    store: StateStore,
    /// Input rows of the write.
    changes: Vec<RowChange>,
    result: Result<Option<CheckpointReader>, StoreError>,
}

impl Checkpointer {
    pub(super) fn new(store: StateStore, inbox: Inbox) -> Self {
        let (thread, jobs) = channel::<StoreJob>();
        let work = move || {
            for StoreJob { mut store, rows, checkpoint, commit } in jobs {
                let mut merged = ChangedRows::new();
                for mut layer in rows {
                    merged.append(&mut layer);
                }
                let changes: Vec<RowChange> =
                    merged.into_iter().map(|((table, key), value)| RowChange { table, key, value }).collect();
                let result = store.commit(&changes, &checkpoint, commit).and_then(|()| store.reader());
                if inbox
                    .blocking_send(Input::CheckpointWritten(Box::new(CheckpointWritten { store, changes, result })))
                    .is_err()
                {
                    return;
                }
            }
        };
        background::spawn("store", work).expect(SPAWN_SUCCEEDS);
        Self { store: Some(store), pending: Vec::new(), cut: None, next: None, thread }
    }

    /// Queues changed rows. A later change replaces an earlier one with the same key.
    pub(super) fn add(&mut self, changes: Vec<RowChange>) {
        match self.pending.last_mut() {
            Some(last) => last.extend(by_key(changes)),
            None => self.pending.push(by_key(changes).collect()),
        }
    }

    /// Like [`Self::add`], for many rows that are already sorted.
    pub(super) fn add_many(&mut self, rows: ChangedRows) {
        self.pending.push(rows);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.store.is_some() && self.next.is_none() && self.cut.is_none()
    }

    /// Cuts a checkpoint of everything added so far. [`Self::begin`] starts writing it.
    pub(super) fn cut(&mut self, checkpoint: Checkpoint) {
        assert!(self.cut.is_none(), "only one WAL truncation runs at a time");
        self.cut = Some((checkpoint, std::mem::take(&mut self.pending)));
    }

    pub(super) fn has_cut(&self) -> bool {
        self.cut.is_some()
    }

    /// Starts the cut checkpoint unless the previous one is still in progress. [`Self::on_commit_durable`] continues.
    pub(super) fn begin(&mut self) -> bool {
        if self.store.is_none() || self.next.is_some() {
            return false;
        }
        self.next = self.cut.take();
        self.next.is_some()
    }

    /// Sends the waiting checkpoint to the store thread if `commit` covers it.
    pub(super) fn on_commit_durable(&mut self, commit: CommitOnDisk) {
        let is_covered = |(checkpoint, _): &mut (Checkpoint, _)| checkpoint.position.index <= commit.index();
        if let Some((checkpoint, rows)) = self.next.take_if(is_covered) {
            let store = self.store.take().expect("only one checkpoint runs at a time");
            let job = StoreJob { store, rows, checkpoint, commit };
            self.thread.send(job).expect("the store thread is running");
        }
    }

    /// Takes the store back from its thread and returns a reader of the new checkpoint.
    pub(super) fn finish_checkpoint(
        &mut self,
        CheckpointWritten { store, changes, result }: CheckpointWritten,
    ) -> Result<CheckpointReader, NodeError> {
        self.store = Some(store);
        drop_in_background(changes);
        result
            .map(|reader| reader.expect("a commit merges any pending snapshot into the store"))
            .map_err(NodeError::WriteStore)
    }

    /// Returns the store, unless the store thread has it. Pending rows are not included.
    pub(super) fn store(&mut self) -> Option<&mut StateStore> {
        self.store.as_mut()
    }

    /// Takes the store, which must be idle. No checkpoint begins afterwards.
    pub(super) fn take_store(&mut self) -> StateStore {
        self.store.take().expect("no checkpoint is in progress")
    }

    /// Discards the rows that a snapshot replaces.
    pub(super) fn discard_pending(&mut self) {
        drop_in_background((std::mem::take(&mut self.pending), self.cut.take()));
    }
}

const SPAWN_SUCCEEDS: &str = "a thread can be spawned at startup";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_wal_is_synced_once_per_interval() {
        let dir = tempfile::tempdir().unwrap();
        let (inbox, mut inputs) = tokio::sync::mpsc::channel(1);
        let latency = watch::Sender::<Latency>::default();
        let start = Instant::now();
        let mut writer = WalWriter::new(Wal::open(dir.path()).unwrap().0, inbox, latency.clone());
        let due = Instant::now() + IDLE_PROBE_INTERVAL;

        for (now, syncs) in [(start, 0), (due, 1), (due + IDLE_PROBE_INTERVAL / 2, 1), (due + IDLE_PROBE_INTERVAL, 2)] {
            writer.probe_if_due(now);
            if !writer.is_idle() {
                let Some(Input::WalWritten(written)) = inputs.blocking_recv() else { panic!() };
                assert!(writer.finish_write(*written).unwrap().is_none(), "a probe acknowledges nothing");
            }
            assert_eq!(latency.borrow().syncs.count, syncs);
        }
    }
}
