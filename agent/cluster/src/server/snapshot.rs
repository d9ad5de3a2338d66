//! Snapshot transfer. A follower that needs entries from before the start of the leader's log fetches the rows of the
//! leader's last checkpoint.
//!
//! ```text
//!  leader   Raft requests a snapshot ─▶ announce (MsgSnapshot) ─▶ serve the rows to that follower ─▶ report to Raft
//!  follower announced ─▶ fetch, resuming after interruptions ─▶ step ─▶ install: store, state, WAL
//! ```
//!
//! The follower spools the chunks to a file next to its store and builds the state from them as they arrive. Once the
//! file is complete and durable, a rename makes it the store's content. Only then is the WAL restarted after the
//! snapshot, with the same term and vote; after a crash between the two steps, startup completes the second. Loading
//! the rows into the tables of a new store is too slow to wait for, so the next checkpoint, due immediately, does that.
//! The follower itself reports success to the leader. The leader abandons the transfer when chunk requests stop.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use blixard_core::driver::{Checkpoint, Install, LogPosition, Message, announced_snapshot};
use blixard_core::state::{RowError, State, StateLoader};
use blixard_model::types::{NodeId, RaftId};
use blixard_sys::memory;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use super::{AttemptError, Input, NodeError, Server};
use crate::store::{CheckpointReader, ChunkError, IncomingSnapshot, rows_of};
use crate::transport::{SnapshotRows, SnapshotTransferError, Transport};

/// Size of the rows in one chunk.
const CHUNK_BYTES: usize = 256 << 10;
/// A follower that requests no chunk for this long is unreachable or no longer needs the snapshot.
const IDLE_TIMEOUT_TICKS: u64 = 300;
/// Maximum number of chunks that are spooled but not yet loaded into the state.
const MAX_QUEUED_CHUNKS: usize = 2;
/// Maximum number of consecutive failed attempts to fetch or resume.
const FETCH_ATTEMPTS: u32 = 10;
const FETCH_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Snapshot transfers in progress.
#[derive(Default)]
pub(super) struct Snapshots {
    /// The store's latest checkpoint since startup.
    pub latest: Option<Arc<CheckpointReader>>,
    offers: BTreeMap<RaftId, Offer>,
    /// Position of the snapshot being fetched, and the task that fetches it.
    fetching: Option<(LogPosition, AbortHandle)>,
    /// A fetched snapshot, kept until Raft requests its installation.
    fetched: Option<(LogPosition, Fetched)>,
}

/// A complete snapshot and the state built from its rows.
pub(crate) struct Fetched {
    incoming: IncomingSnapshot,
    state: State,
}

/// A snapshot that was announced to a follower.
struct Offer {
    source: Arc<SnapshotSource>,
    /// Number of chunks requested as of the last check, and the tick at which that number changed.
    seen: (u64, u64),
}

/// The rows of one snapshot for one follower.
pub(super) struct SnapshotSource {
    reader: Arc<CheckpointReader>,
    chunks: AtomicU64,
}

impl SnapshotRows for SnapshotSource {
    fn chunk(&self, after: &[u8]) -> Result<(Vec<u8>, Option<Vec<u8>>), String> {
        self.chunks.fetch_add(1, Ordering::Relaxed);
        self.reader.chunk(after, CHUNK_BYTES).map_err(|error| blixard_sys::error_chain(&error))
    }
}

impl Server {
    /// Records the snapshots that Raft announces, so that the followers can fetch them.
    pub(super) fn offer_snapshots(&mut self, messages: &[Message]) {
        for message in messages {
            let Some(Checkpoint { position, .. }) = announced_snapshot(message) else { continue };
            let peer = RaftId(message.to);
            let latest = self.snapshots.latest.clone().filter(|reader| reader.checkpoint().position == position);
            // Raft announces the store's latest checkpoint, which is kept in `latest`.
            let Some(reader) = latest else { continue };
            tracing::info!(%peer, index = position.index, "offering a snapshot");
            let source = Arc::new(SnapshotSource { reader, chunks: AtomicU64::new(0) });
            self.snapshots.offers.insert(peer, Offer { source, seen: (0, self.ticks) });
        }
    }

    pub(super) fn serve_snapshot(&self, peer: RaftId, position: LogPosition) -> Option<Arc<dyn SnapshotRows>> {
        let offer = self.snapshots.offers.get(&peer)?;
        let source = Some(&offer.source).filter(|source| source.reader.checkpoint().position == position)?;
        Some(source.clone())
    }

    /// Removes completed offers, and fails those whose follower has stopped requesting chunks. Raft would otherwise
    /// wait for that follower forever.
    pub(super) fn expire_offers(&mut self) {
        let driver = &self.driver;
        self.snapshots.offers.retain(|peer, _| driver.awaits_snapshot(*peer));
        let mut expired = Vec::new();
        for (peer, offer) in &mut self.snapshots.offers {
            let chunks = offer.source.chunks.load(Ordering::Relaxed);
            if chunks != offer.seen.0 {
                offer.seen = (chunks, self.ticks);
            }
            if self.ticks - offer.seen.1 >= IDLE_TIMEOUT_TICKS {
                expired.push(*peer);
            }
        }
        for peer in expired {
            tracing::warn!(%peer, "snapshot offer expired: the peer is not fetching it");
            self.snapshots.offers.remove(&peer);
            self.driver.snapshot_failed(peer);
        }
    }

    /// Starts fetching the snapshot that the leader announced. Raft sees the message only once the fetch is complete.
    ///
    /// # Errors
    /// As [`Self::on_snapshot_fetched`].
    pub(super) fn fetch_snapshot(&mut self, message: Message) -> Result<(), NodeError> {
        let Some(checkpoint) = announced_snapshot(&message) else { return Ok(()) };
        if let Err(error) = self.driver.check_snapshot(&message) {
            tracing::warn!(error = blixard_sys::error_chain(&error), "rejected a snapshot");
            return Ok(());
        }

        let position = checkpoint.position;
        let fetching = self.snapshots.fetching.as_ref();
        let is_fetching = fetching.is_some_and(|(at, _)| *at == position);
        // Snapshots are fetched one at a time. The leader announces a later one again if it is still needed.
        if is_fetching || self.installing.is_some() || position.index <= self.applied {
            return Ok(());
        }
        let directory = self.directory.borrow().clone();
        let Some(from) = directory.node_of(RaftId(message.from)) else { return Ok(()) };

        if let Some((_, earlier)) = self.snapshots.fetching.take() {
            earlier.abort();
        }
        self.snapshots.fetched = None;

        // Create the file here rather than in the task, so that an aborted fetch cannot take over its successor's file.
        let incoming = IncomingSnapshot::begin(self.store_dir.clone(), checkpoint).map_err(NodeError::SpoolSnapshot)?;
        let transport = self.handle.transport.clone();
        let inbox = self.handle.inbox.clone();
        let fetch = tokio::spawn(async move {
            let incoming = fetch(incoming, &transport, from, position).await;
            // The loop may have exited.
            let _ = inbox.send(Input::SnapshotFetched(Box::new((message, incoming)))).await;
        });
        self.snapshots.fetching = Some((position, fetch.abort_handle()));
        Ok(())
    }

    /// # Errors
    /// Fails if the snapshot cannot be stored or loaded. Otherwise Raft would keep announcing it while the node
    /// appears healthy.
    pub(super) fn on_snapshot_fetched(
        &mut self,
        message: Message,
        fetched: Result<Fetched, SnapshotFetchError>,
    ) -> Result<(), NodeError> {
        let Some(Checkpoint { position, .. }) = announced_snapshot(&message) else { return Ok(()) };
        if self.snapshots.fetching.take_if(|(at, _)| *at == position).is_none() {
            return Ok(());
        }
        match fetched {
            Ok(_) if self.installing.is_some() => {}
            Ok(fetched) => match self.driver.step_snapshot(message) {
                Ok(true) => self.snapshots.fetched = Some((position, fetched)),
                Ok(false) => tracing::debug!(index = position.index, "snapshot is no longer needed"),
                // Keep any earlier snapshot that Raft has accepted.
                Err(error) => tracing::warn!(error = blixard_sys::error_chain(&error), "rejected a snapshot"),
            },
            Err(SnapshotFetchError::Put(ChunkError::Write(error))) => return Err(NodeError::SpoolSnapshot(error)),
            Err(SnapshotFetchError::Rows(error)) => return Err(NodeError::Rows(error)),
            Err(error) => tracing::warn!(error = blixard_sys::error_chain(&error), "cannot fetch a snapshot"),
        }
        Ok(())
    }

    /// Replaces the store, the state and the WAL with the fetched snapshot. The WAL and the store must be idle.
    pub(super) fn install(&mut self, install: Install) -> Result<(), NodeError> {
        let position = install.checkpoint.position;
        let fetched = self.snapshots.fetched.take().filter(|(at, _)| *at == position);
        let (_, Fetched { incoming, state }) = fetched.expect("Raft accepts only a snapshot that was fetched");

        let store = self.checkpointer.store().expect("no checkpoint is in progress");
        store.install(incoming).map_err(NodeError::WriteStore)?;
        let checkpoint = store.checkpoint().clone();
        // The rows are not readable until the next checkpoint, due now, has put them into their tables.
        self.snapshots.latest = None;
        self.checkpointed_at = None;

        let old_state = {
            let view = &mut *self.view.write();
            view.status.applied = position.index;
            view.status.set_servers(checkpoint.membership.clone());
            std::mem::replace(&mut view.state, state)
        };
        drop_in_background(old_state);
        self.checkpointer.discard_pending();
        self.set_applied(position);
        for waiting in self.proposals.abandon_up_to(position.index) {
            waiting.fail(AttemptError::Unknown);
        }

        // The WAL restarts only after the store has the snapshot. After a crash in between, startup restarts it.
        self.wal_writer.add(install.installed(&checkpoint));

        let view = self.view.clone();
        self.publish_directory(&view.read().state);
        self.fit_timeouts_to_leases();
        tracing::info!(index = position.index, "installed a snapshot");
        self.notifications.assignment.send_modify(|revision| *revision += 1);
        self.notify_changed();
        self.validate_state(&self.view.read().state)
    }
}

/// Why a snapshot could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotFetchError {
    #[error("the leader's snapshot stream was interrupted too many times")]
    Stream(#[source] SnapshotTransferError),
    #[error("cannot save a snapshot chunk")]
    Put(#[source] ChunkError),
    #[error("cannot load the state from the snapshot")]
    Rows(#[source] RowError),
}

/// Fetches all rows of a snapshot into a spool file and builds the state from them.
async fn fetch(
    mut incoming: IncomingSnapshot,
    transport: &Transport,
    from: NodeId,
    position: LogPosition,
) -> Result<Fetched, SnapshotFetchError> {
    let (sender, receiver) = sync_channel(MAX_QUEUED_CHUNKS);
    let loader = tokio::task::spawn_blocking(move || load(&receiver));

    let mut attempts = 0;
    loop {
        let error = match transport.snapshot(from, position, incoming.resume_token()).await {
            Ok(mut chunks) => loop {
                let chunk = match chunks.next().await {
                    Ok(chunk) => chunk,
                    Err(error) => break error,
                };
                attempts = 0;

                let to_loader = sender.clone();
                let put = blocking(move || {
                    let is_last = incoming.put(&chunk)?;
                    // The loader stops at rows that it cannot decode, and reports the error itself.
                    let _ = to_loader.send(chunk);
                    Ok((incoming, is_last))
                });
                let (spooled, is_last) = put.await.map_err(SnapshotFetchError::Put)?;
                incoming = spooled;

                if is_last {
                    // The loader finishes only once its channel is closed.
                    drop(sender);
                    return Ok(Fetched { incoming, state: loader.await.expect(TASK_COMPLETES)? });
                }
            },
            Err(error) => error,
        };

        attempts += 1;
        if attempts >= FETCH_ATTEMPTS || matches!(error, SnapshotTransferError::Gone { .. }) {
            return Err(SnapshotFetchError::Stream(error));
        }
        tokio::time::sleep(FETCH_RETRY_DELAY).await;
    }
}

/// Builds a state from the incoming chunks.
fn load(chunks: &Receiver<Vec<u8>>) -> Result<State, SnapshotFetchError> {
    let mut loading = StateLoader::default();
    for chunk in chunks {
        loading.extend(rows_of(&chunk).map_err(SnapshotFetchError::Put)?);
    }
    loading.finish().map_err(SnapshotFetchError::Rows)
}

const TASK_COMPLETES: &str = "the task neither panics nor is cancelled";

pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect(TASK_COMPLETES)
}

/// Drops a large value on another thread, so that freeing it does not block the event loop.
pub(super) fn drop_in_background<T: Send + 'static>(large: T) {
    tokio::task::spawn_blocking(move || {
        drop(large);
        memory::trim();
    });
}

/// A request for the rows of a snapshot that this node has announced.
pub(crate) struct SnapshotRequest {
    pub peer: RaftId,
    pub position: LogPosition,
    pub answer: oneshot::Sender<Option<Arc<dyn SnapshotRows>>>,
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use blixard_core::driver::{Membership, Recovered};
    use blixard_model::command::{Command, LogEntry, NewNode};
    use blixard_model::types::{ClusterId, Hash, Level, Term, Timestamp};
    use raft::eraftpb::HardState;

    use super::*;
    use crate::store::StateStore;
    use crate::transport::tests::rig::{Cluster, node};

    /// A source that fails the third chunk request.
    struct FlakySource {
        reader: CheckpointReader,
        requests: Mutex<Vec<Vec<u8>>>,
    }

    impl SnapshotRows for FlakySource {
        fn chunk(&self, after: &[u8]) -> Result<(Vec<u8>, Option<Vec<u8>>), String> {
            let mut requests = self.requests.lock().unwrap();
            requests.push(after.to_vec());
            if requests.len() == 3 {
                return Err("the disk is slow".to_owned());
            }
            self.reader.chunk(after, 1).map_err(|error| blixard_sys::error_chain(&error))
        }
    }

    #[tokio::test]
    async fn an_interrupted_fetch_resumes_after_the_last_chunk() {
        let first = NewNode {
            name: "alpha".parse().unwrap(),
            address: "127.0.0.1:1".parse().unwrap(),
            key: Hash::of(b"its key"),
            understands: Level::NEWEST,
            role: blixard_model::types::NodeRole::Auto,
        };
        let command = Command::Bootstrap {
            cluster: ClusterId::from_bytes([7; 16]),
            ca_certificate: vec![1],
            sealed_ca_key: vec![2],
            first,
            listed_servers: 1,
        };
        let entry = LogEntry { at: Timestamp(0), decided_in: Some(Term(1)), request: None, command };
        let mut state = State::default();
        let changes = state.apply(1, Term(1), &entry).changes;

        let directory = tempfile::tempdir().unwrap();
        let create = |name| StateStore::create(&directory.path().join(name)).unwrap();
        let mut source = create("source");
        let target = create("target");
        let position = LogPosition { index: 1, term: 1 };
        let checkpoint = Checkpoint { position, membership: Membership::bootstrapped_by(RaftId(1)) };
        let hard_state = HardState { term: 1, vote: 1, commit: 1 };
        let commit = Recovered { hard_state, ..Recovered::default() }.commit();
        source.commit(&changes, &checkpoint, commit).unwrap();

        let reader = source.reader().unwrap().unwrap();
        let rows = Arc::new(FlakySource { reader, requests: Mutex::default() });
        let cluster = Cluster::pair().await;
        *cluster.nodes[0].recorder.rows.lock().unwrap() = Some(rows.clone());
        let incoming = IncomingSnapshot::begin(target.dir().clone(), checkpoint).unwrap();
        let fetched = fetch(incoming, &cluster.nodes[1].transport, node(0), position).await.unwrap();
        assert_eq!(fetched.state, state);
        let requests = rows.requests.lock().unwrap();
        assert_eq!(requests[3], requests[2], "the transfer resumes where it was interrupted");
        assert_eq!(requests.len(), changes.len() + 1, "no other chunk is sent twice");
    }
}
