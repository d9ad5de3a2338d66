//! The log and the store while the event loop goes on. Each file is with the loop, or with a thread of its own that
//! gives it back by the inbox.
//!
//! ```text
//!  writes ──▶ waiting ──▶ the log: on the loop's thread where the disk is fast, on its own where it isn't
//!  applied rows ──▶ pending ── checkpoint due ──▶ commit index into the log ──▶ the store, on its own thread
//! ```
//!
//! The order of the writes:
//!
//! * Nothing is acknowledged before its batch is in the log on disk. Raft goes on meanwhile: a message that promises
//!   something is inside the write on which it depends.
//! * The store is written only at checkpoints: every five seconds, or after 12 MiB of entries. A checkpoint is durable,
//!   and begins once the log holds, on disk, a commit index at least as high. After a crash the log brings back all
//!   entries since.
//! * A failed write stops the node. It isn't tried again, since nobody knows what the disk holds then. See
//!   `agent/pause` for what follows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use blixard_core::driver::{Checkpoint, CommitOnDisk, Durable, Write};
use blixard_core::state::{Change, Table};
use blixard_sys::background;

use super::snapshot::free;
use super::{Input, NodeError};
use crate::store::{Reader, Store, StoreError};
use crate::wal::{Log, LogError};

/// The inbox of the loop that owns the log and the store.
type Inbox = tokio::sync::mpsc::Sender<Input>;

/// The loop waits for a disk that syncs faster than this: a handover to another thread and back takes about as long.
const FAST_SYNC: Duration = Duration::from_micros(250);
/// The same limit for a loop that would have nothing else to do.
const SHORT_SYNC: Duration = Duration::from_millis(1);
/// More bytes take longer on any disk.
const SHORT_BYTES: usize = 256 << 10;

/// The log, and the entries that wait to be written to it.
pub(super) struct Writer {
    log: Option<Log>,
    waiting: Vec<Write>,
    /// The index from which on the log is still needed.
    release_before: u64,
    /// The average time of the last few writes.
    pace: Duration,
    thread: Sender<LogJob>,
}

struct LogJob {
    log: Log,
    writes: Vec<Write>,
    release_before: u64,
}

/// The outcome of a job of the log's thread.
pub(crate) struct Written {
    log: Log,
    took: Duration,
    result: Result<Option<Durable>, LogError>,
}

impl Writer {
    pub(super) fn new(log: Log, inbox: Inbox) -> Self {
        let (thread, jobs) = channel::<LogJob>();
        let work = move || {
            for LogJob { mut log, writes, release_before } in jobs {
                let begun = Instant::now();
                let result = log.release_before(release_before).and_then(|()| Write::write_all(writes, &mut log));
                let written = Written { log, took: begun.elapsed(), result };
                if inbox.blocking_send(Input::Written(Box::new(written))).is_err() {
                    return;
                }
            }
        };
        std::thread::Builder::new().name("log".to_owned()).spawn(work).expect(SPARE);
        Self { log: Some(log), waiting: Vec::new(), release_before: 0, pace: Duration::ZERO, thread }
    }

    pub(super) fn add(&mut self, write: Write) {
        self.waiting.push(write);
    }

    /// The log's segments before this index may go.
    pub(super) fn release_before(&mut self, index: u64) {
        self.release_before = index;
    }

    pub(super) fn is_idle(&self) -> bool {
        self.log.is_some() && self.waiting.is_empty()
    }

    /// Whether [`Self::write`] would keep the loop from other work.
    pub(super) fn will_block(&self, is_busy: bool) -> bool {
        self.log.is_some() && !self.waiting.is_empty() && self.is_short(is_busy)
    }

    /// Whether the waiting entries are written faster than they are handed over.
    fn is_short(&self, is_busy: bool) -> bool {
        let bytes: usize = self.waiting.iter().map(Write::bytes).sum();
        let pace = if is_busy { FAST_SYNC } else { SHORT_SYNC };
        self.release_before == 0 && self.pace <= pace && bytes <= SHORT_BYTES
    }

    /// Writes the waiting entries, or hands them over where that takes long. Returns all that is on disk by now.
    ///
    /// `is_busy`: the loop has other work meanwhile.
    pub(super) fn write(&mut self, is_busy: bool) -> Result<Option<Durable>, NodeError> {
        if self.waiting.is_empty() {
            return Ok(None);
        }
        let Some(mut log) = self.log.take() else { return Ok(None) };
        let is_short = self.is_short(is_busy);
        let (writes, release_before) = (std::mem::take(&mut self.waiting), std::mem::take(&mut self.release_before));
        if !is_short {
            self.thread.send(LogJob { log, writes, release_before }).expect("the log's thread waits for jobs");
            return Ok(None);
        }
        let begun = Instant::now();
        let result = Write::write_all(writes, &mut log);
        self.back(Written { log, took: begun.elapsed(), result })
    }

    /// Takes the log back from its thread.
    pub(super) fn back(&mut self, Written { log, took, result }: Written) -> Result<Option<Durable>, NodeError> {
        self.pace = (self.pace * 7 + took) / 8;
        self.log = Some(log);
        result.map_err(NodeError::WriteLog)
    }
}

/// Values by their keys; nothing where a row is to be removed.
pub(super) type Rows = BTreeMap<Key, Value>;
type Key = (Table, Vec<u8>);
type Value = Option<Arc<[u8]>>;

pub(super) fn by_key(changes: Vec<Change>) -> impl Iterator<Item = (Key, Value)> {
    changes.into_iter().map(|Change { table, key, value }| ((table, key), value))
}

/// The store, and the rows that it lacks.
pub(super) struct Keeper {
    store: Option<Store>,
    pending: Rows,
    /// The rows of a checkpoint that is made, until the store is here to take them.
    cut: Option<(Checkpoint, Rows)>,
    /// The rows of the next checkpoint, until the log holds its commit index.
    next: Option<(Checkpoint, Rows)>,
    thread: Sender<StoreJob>,
}

struct StoreJob {
    store: Store,
    rows: Rows,
    checkpoint: Checkpoint,
    commit: CommitOnDisk,
}

/// The outcome of a job of the store's thread.
pub(crate) struct Kept {
    store: Store,
    /// The rows that were to be written.
    changes: Vec<Change>,
    result: Result<Option<Reader>, StoreError>,
}

impl Keeper {
    pub(super) fn new(store: Store, inbox: Inbox) -> Self {
        let (thread, jobs) = channel::<StoreJob>();
        let work = move || {
            for StoreJob { mut store, rows, checkpoint, commit } in jobs {
                let changes: Vec<Change> =
                    rows.into_iter().map(|((table, key), value)| Change { table, key, value }).collect();
                let result = store.commit(&changes, &checkpoint, commit).and_then(|()| store.reader());
                if inbox.blocking_send(Input::Kept(Box::new(Kept { store, changes, result }))).is_err() {
                    return;
                }
            }
        };
        background::spawn("store", work).expect(SPARE);
        Self { store: Some(store), pending: Rows::new(), cut: None, next: None, thread }
    }

    /// Rows that an entry has written; a later one replaces an earlier one of the same key.
    pub(super) fn add(&mut self, changes: Vec<Change>) {
        self.pending.extend(by_key(changes));
    }

    /// The same for many rows, which are in order already.
    pub(super) fn add_many(&mut self, mut rows: Rows) {
        self.pending.append(&mut rows);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.store.is_some() && self.next.is_none() && self.cut.is_none()
    }

    /// Makes a checkpoint of everything added so far; [`Self::begin`] begins to write it.
    pub(super) fn cut(&mut self, checkpoint: Checkpoint) {
        assert!(self.cut.is_none(), "one cut at a time");
        self.cut = Some((checkpoint, std::mem::take(&mut self.pending)));
    }

    pub(super) fn has_cut(&self) -> bool {
        self.cut.is_some()
    }

    /// Begins to write the checkpoint that was cut, once the one before is done; [`Self::recorded`] goes on with it.
    pub(super) fn begin(&mut self) -> bool {
        if self.store.is_none() || self.next.is_some() {
            return false;
        }
        self.next = self.cut.take();
        self.next.is_some()
    }

    /// Notes the commit index that the log holds: the checkpoint that waited for it goes to the store.
    pub(super) fn recorded(&mut self, commit: CommitOnDisk) {
        let is_held = |(checkpoint, _): &mut (Checkpoint, _)| checkpoint.position.index <= commit.index();
        if let Some((checkpoint, rows)) = self.next.take_if(is_held) {
            let store = self.store.take().expect("one checkpoint at a time");
            let job = StoreJob { store, rows, checkpoint, commit };
            self.thread.send(job).expect("the store's thread waits for jobs");
        }
    }

    /// Takes the store back from its thread, with a reader of its present content.
    pub(super) fn back(&mut self, Kept { store, changes, result }: Kept) -> Result<Reader, NodeError> {
        self.store = Some(store);
        free(changes);
        result
            .map(|reader| reader.expect("a commit takes in what has overtaken the store"))
            .map_err(NodeError::WriteStore)
    }

    /// The store, while its thread doesn't have it. Pending rows aren't in it.
    pub(super) fn store(&mut self) -> Option<&mut Store> {
        self.store.as_mut()
    }

    /// Forgets the rows that a snapshot replaces.
    pub(super) fn forget_pending(&mut self) {
        self.pending.clear();
        self.cut = None;
    }
}

const SPARE: &str = "the system has a thread to spare at start";
