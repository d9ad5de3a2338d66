//! Applies expensive entries on a background thread, to a copy of the state that then replaces the original.
//!
//! Meanwhile the server keeps handling Raft messages and serves reads from the previous state. Later entries wait.
//! They also wait while the state is copied for a reader, whose lock would otherwise block the event loop.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::driver::{Committed, EntryContent, LogPosition};
use blixard_core::state::{ApplyOutcome, State};
use blixard_model::command::{CommandResponse, LogEntry};
use blixard_model::limits::BACKGROUND_APPLY_BYTES;
use blixard_model::types::Term;
use tokio::sync::oneshot;

use super::apply::BatchEffects;
use super::disk::{ChangedRows, by_key};
use super::snapshot::drop_in_background;
use super::{Handle, Input, NodeError, ProposeError, RaftStatus, Server};

/// Maximum time that the loop spends applying entries before it handles inputs again.
const APPLY_TIME_SLICE: Duration = Duration::from_millis(3);

pub(crate) type StateCopy = (State, RaftStatus);

/// Committed entries that have not been applied yet.
pub(super) struct ApplyQueue {
    pub entries: VecDeque<Committed>,
    /// When the loop last handled inputs.
    slice_start: Instant,
    /// An earlier entry is being applied in the background, or the state is being copied.
    pub is_blocked: bool,
    /// Readers that wait for a copy of the state.
    pub readers: Vec<oneshot::Sender<Arc<StateCopy>>>,
}

impl ApplyQueue {
    pub fn new() -> Self {
        Self { entries: VecDeque::new(), slice_start: Instant::now(), is_blocked: false, readers: Vec::new() }
    }

    /// Starts a new time slice. Called after the loop has handled its inputs.
    pub fn start_slice(&mut self) {
        self.slice_start = Instant::now();
    }

    /// Returns the next entry, unless the time slice is used up.
    pub fn next(&mut self) -> Option<Committed> {
        if self.slice_start.elapsed() < APPLY_TIME_SLICE { self.entries.pop_front() } else { None }
    }

    pub fn is_idle(&self) -> bool {
        self.entries.is_empty() && !self.is_blocked
    }

    /// Returns whether an entry can be applied now.
    pub fn has_ready(&self) -> bool {
        !self.entries.is_empty() && !self.is_blocked
    }
}

/// An entry that was applied in the background, and its result.
pub(crate) struct BackgroundApplied {
    entry: Committed,
    result: Result<AppliedCopy, NodeError>,
}

struct AppliedCopy {
    state: State,
    changed: BatchEffects,
    rows: ChangedRows,
    answer: CommandResponse,
}

/// Decodes the entry, or returns `None` if it is too expensive to apply on the event loop.
pub(super) fn decode_if_cheap(
    state: &State,
    position: LogPosition,
    bytes: &[u8],
) -> Result<Option<LogEntry>, NodeError> {
    if bytes.len() > BACKGROUND_APPLY_BYTES {
        return Ok(None);
    }
    let entry = decode(position, bytes)?;
    Ok((!state.is_expensive(&entry.command)).then_some(entry))
}

fn decode(position: LogPosition, bytes: &[u8]) -> Result<LogEntry, NodeError> {
    LogEntry::decode(bytes).map_err(|source| NodeError::Decode { index: position.index, source })
}

pub(super) fn apply_entry(
    state: &mut State,
    LogPosition { index, term }: LogPosition,
    entry: &LogEntry,
) -> ApplyOutcome {
    let outcome = state.apply(index, Term(term), entry);
    tracing::trace!(index, term, command = ?entry.command, reply = ?outcome.answer.reply, "applied");
    outcome
}

impl Handle {
    /// Returns a copy of this server's state, for work that takes too long for [`Self::read`]. Callers may share it.
    ///
    /// # Errors
    /// `Busy`, `Stopped`.
    pub async fn copy_state(&self) -> Result<Arc<StateCopy>, ProposeError> {
        self.request(Input::CopyState).await
    }
}

impl Server {
    /// Starts copying the state if a reader waits for that. Called after applying entries, so that neither starves.
    pub(super) fn start_copy(&mut self) {
        if self.apply_queue.is_blocked || self.apply_queue.readers.is_empty() || self.installing.is_some() {
            return;
        }
        self.apply_queue.is_blocked = true;
        let view = self.view.clone();
        let inbox = self.handle.inbox.clone();
        let readers = std::mem::take(&mut self.apply_queue.readers);
        tokio::task::spawn_blocking(move || {
            let locked = view.read();
            let copy = Arc::new((locked.state.clone(), locked.status.clone()));
            drop(locked);
            // The loop may have exited, and readers may have given up.
            let _ = inbox.blocking_send(Input::StateCopied);
            for reader in readers {
                let _ = reader.send(copy.clone());
            }
        });
    }

    /// Starts applying an entry to a copy of the state. Nothing else changes the state until that finishes.
    pub(super) fn start_background_apply(&mut self, entry: Committed) {
        self.apply_queue.is_blocked = true;
        let view = self.view.clone();
        let inbox = self.handle.inbox.clone();
        let own = self.node_id;
        tokio::task::spawn_blocking(move || {
            let EntryContent::Command(bytes) = &entry.content else {
                unreachable!("only commands are applied in the background")
            };
            let result = decode(entry.position, bytes).map(|command| {
                let mut state = view.read().state.clone();
                let mut changed = BatchEffects::default();
                let outcome = apply_entry(&mut state, entry.position, &command);
                let answer = changed.add_outcome(outcome, own);
                let rows = by_key(std::mem::take(&mut changed.rows)).collect();
                AppliedCopy { state, changed, rows, answer }
            });
            // The loop may have exited.
            let _ = inbox.blocking_send(Input::BackgroundApplied(Box::new(BackgroundApplied { entry, result })));
        });
    }

    /// Replaces the state with the updated copy and unblocks the queued entries.
    pub(super) fn finish_background_apply(
        &mut self,
        BackgroundApplied { entry, result }: BackgroundApplied,
    ) -> Result<(), NodeError> {
        self.apply_queue.is_blocked = false;
        if self.installing.is_some() {
            // The snapshot already contains the effects of this entry.
            drop_in_background(result);
            return Ok(());
        }
        let shared = self.view.clone();
        let mut view = shared.write();
        let done = result.and_then(|done| self.validate_state(&done.state).map(|()| done));
        let AppliedCopy { state, mut changed, rows, answer } = done.inspect_err(|_| view.has_exited = true)?;
        let before = std::mem::replace(&mut view.state, state);
        self.checkpointer.add_many(rows);
        self.settle(&entry, &answer, &mut changed);
        drop_in_background((before, entry));
        let servers = self.driver.membership();
        self.finish_batch(view, changed, &servers);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use blixard_core::driver::{Driver, DriverSettings, Recovered};
    use blixard_core::upgrade::AgentInfo;
    use blixard_model::command::{Command, ManifestOrigin, NewNode, Reply};
    use blixard_model::manifest::{Manifest, VmSpec};
    use blixard_model::types::{
        Address, ClusterId, Hash, Hypervisor, Level, NodeEpoch, NodeId, NodeRole, Nonce, RaftId,
    };
    use tokio::task::JoinHandle;

    use super::*;
    use crate::server::{CommonParts, ServerParts, start};
    use crate::store::StateStore;
    use crate::transport::Heartbeat;
    use crate::transport::tests::rig::Cluster;
    use crate::wal::Wal;

    fn offer(vms: usize) -> Command {
        let spec = |id| {
            let runner = format!("/nix/store/{}-vm{id}", "a".repeat(32)).parse().unwrap();
            let spec = VmSpec::new(vec![runner], "x86_64-linux", Hypervisor::Qemu, 1, 1024);
            (format!("vm{id}").parse().unwrap(), spec)
        };
        let manifest = Manifest::new((0..vms).map(spec).collect()).unwrap();
        Command::OfferManifest { manifest, from: ManifestOrigin::User("a test".to_owned()) }
    }

    fn bootstrap_command() -> Command {
        let address: Address = "127.0.0.1:1".parse().unwrap();
        let name = "alpha".parse().unwrap();
        let key = Hash::of(b"its key");
        let role = NodeRole::Auto;
        let first = NewNode { name, address, key, understands: Level::NEWEST, role };
        let cluster = ClusterId::from_bytes([7; 16]);
        let ca_certificate = vec![1];
        let sealed_ca_key = vec![2];
        Command::Bootstrap { cluster, ca_certificate, sealed_ca_key, first, listed_servers: 1 }
    }

    /// Runs `test` on a server that is armed with epoch 1. Background work waits until the test drops the sender.
    fn with_blocked_background(test: impl AsyncFnOnce(Handle, std::sync::mpsc::Sender<()>)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build();
        runtime.unwrap().block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let Cluster { nodes, .. } = Cluster::start(1).await;
            let (handle, _ended) = start(ServerParts {
                common: CommonParts::of(crate::transport::tests::rig::node(0), &nodes[0]),
                raft: RaftId(1),
                driver: Driver::new(DriverSettings::new(RaftId(1), 7), Recovered::uninitialised(RaftId(1))).unwrap(),
                wal: Wal::open(&dir.path().join("log")).unwrap().0,
                store: StateStore::create(&dir.path().join("store")).unwrap(),
                state: State::default(),
                bootstrap: Some(bootstrap_command()),
                consistency_check_ticks: u64::MAX / 2,
                level_raise_delay_ticks: 1,
                prefetcher: crate::server::Prefetcher::new(std::sync::Arc::new(())),
            });
            handle.wait_for_cluster().await.unwrap();
            let arm = Command::Arm { node: NodeId(1), expected: NodeEpoch(0), nonce: Nonce([0; 16]), machine: None };
            assert_eq!(handle.propose(arm).await.unwrap().reply.refusal(), None);
            let (release, released) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || released.recv());
            test(handle, release).await;
        });
    }

    fn propose(handle: &Handle, command: Command) -> JoinHandle<CommandResponse> {
        let handle = handle.clone();
        tokio::spawn(async move { handle.propose(command).await.unwrap() })
    }

    /// Renews the lease ten times. Each renewal takes two ticks, which gives earlier proposals the time to commit.
    /// It shares its batch with one for an epoch that the server has not applied.
    async fn renew_lease(handle: &Handle) {
        let heartbeat =
            |epoch| Heartbeat { node: NodeId(1), epoch: Some(NodeEpoch(epoch)), agent: AgentInfo::default() };
        let renewals = async {
            for _ in 0..10 {
                let batch = || handle.handle_heartbeats(handle.node(), vec![heartbeat(1), heartbeat(2)]);
                while !matches!(batch().await.as_deref(), Ok([None, Some(_)])) {}
            }
        };
        tokio::time::timeout(Duration::from_secs(30), renewals).await.expect("the lease is renewed");
    }

    fn instances(handle: &Handle) -> usize {
        handle.read(|state, _| state.instances().len()).unwrap()
    }

    #[test]
    fn a_server_renews_leases_while_applying_a_large_manifest_and_preserves_order() {
        with_blocked_background(async |handle, release| {
            let large = propose(&handle, offer(2000));
            let next = propose(&handle, offer(1));
            renew_lease(&handle).await;
            assert!(!large.is_finished() && !next.is_finished() && instances(&handle) == 0);
            drop(release);
            let large = large.await.unwrap();
            let next = next.await.unwrap();
            assert!(large.index < next.index && matches!(next.reply, Reply::Manifest { .. }), "{next:?}");
            assert_eq!(instances(&handle), 1);
        });
    }

    #[test]
    fn entries_wait_for_a_copy_of_the_state_while_leases_are_renewed() {
        with_blocked_background(async |handle, release| {
            let reader = handle.clone();
            let copy = tokio::spawn(async move { reader.copy_state().await.unwrap() });
            renew_lease(&handle).await;
            let next = propose(&handle, offer(1));
            renew_lease(&handle).await;
            assert!(!copy.is_finished() && !next.is_finished());
            drop(release);
            next.await.unwrap();
            assert_eq!((copy.await.unwrap().0.instances().len(), instances(&handle)), (0, 1));
        });
    }
}
