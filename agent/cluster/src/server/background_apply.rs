//! Applies expensive entries on a background thread, to a copy of the state that then replaces the original.
//!
//! Meanwhile the server keeps handling Raft messages and serves reads from the previous state. Later entries wait.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use blixard_core::command::{Command, CommandResponse, Entry};
use blixard_core::driver::{Committed, Content, Position};
use blixard_core::state::{Outcome, State};
use blixard_core::types::Term;

use super::apply::Changed;
use super::disk::{Rows, by_key};
use super::snapshot::free;
use super::{Input, Node, NodeError};

/// Larger entries are applied in the background. Corresponds to roughly [`MANY_INSTANCES`] instances.
pub const LONG_BYTES: usize = 128 << 10;
/// Changing this many instances takes about 10 ms.
const MANY: usize = 1000;

/// Maximum time that the loop spends applying entries before it handles inputs again.
const MAX_APPLY: Duration = Duration::from_millis(3);

/// Committed entries that have not been applied yet.
pub(super) struct Behind {
    pub entries: VecDeque<Committed>,
    /// When the loop last handled inputs.
    since: Instant,
    /// An earlier entry is being applied in the background.
    pub is_held_up: bool,
}

impl Behind {
    pub fn new() -> Self {
        Self { entries: VecDeque::new(), since: Instant::now(), is_held_up: false }
    }

    /// Starts a new time slice. Called after the loop has handled its inputs.
    pub fn begin(&mut self) {
        self.since = Instant::now();
    }

    /// Returns the next entry, unless the time slice is used up.
    pub fn next(&mut self) -> Option<Committed> {
        if self.since.elapsed() < MAX_APPLY { self.entries.pop_front() } else { None }
    }

    pub fn is_over(&self) -> bool {
        self.entries.is_empty() && !self.is_held_up
    }

    /// Returns whether an entry can be applied now.
    pub fn goes_on(&self) -> bool {
        !self.entries.is_empty() && !self.is_held_up
    }
}

/// An entry that was applied in the background, and its result.
pub(crate) struct Applied {
    entry: Committed,
    result: Result<Done, NodeError>,
}

struct Done {
    state: State,
    changed: Changed,
    rows: Rows,
    answer: CommandResponse,
}

/// Decodes the entry, or returns `None` if it is too expensive to apply on the event loop.
pub(super) fn short(state: &State, position: Position, bytes: &[u8]) -> Result<Option<Entry>, NodeError> {
    if bytes.len() > LONG_BYTES {
        return Ok(None);
    }
    let entry = decode(position, bytes)?;
    let is_long = match entry.command {
        Command::OfferManifest { .. } => state.instances().len() > MANY,
        // These entries are small, but activate a manifest that is stored in the state.
        Command::AcceptManifest { .. } | Command::RollBackManifest { .. } => true,
        _ => false,
    };
    Ok((!is_long).then_some(entry))
}

fn decode(position: Position, bytes: &[u8]) -> Result<Entry, NodeError> {
    Entry::decode(bytes).map_err(|source| NodeError::Decode { index: position.index, source })
}

pub(super) fn carry_out(state: &mut State, Position { index, term }: Position, entry: &Entry) -> Outcome {
    let outcome = state.apply(index, Term(term), entry);
    tracing::trace!(index, term, command = ?entry.command, reply = ?outcome.answer.reply, "applied");
    outcome
}

impl Node {
    /// Starts applying an entry to a copy of the state. Nothing else changes the state until that finishes.
    pub(super) fn apply_aside(&mut self, entry: Committed) {
        self.behind.is_held_up = true;
        let (known, inbox, own) = (self.known.clone(), self.inbox.clone(), self.own);
        tokio::task::spawn_blocking(move || {
            let Content::Command(bytes) = &entry.content else { unreachable!("others change little") };
            let result = decode(entry.position, bytes).map(|command| {
                let (mut state, mut changed) = (known.look().state.clone(), Changed::default());
                let outcome = carry_out(&mut state, entry.position, &command);
                let answer = changed.take_outcome(outcome, own);
                let rows = by_key(std::mem::take(&mut changed.rows)).collect();
                Done { state, changed, rows, answer }
            });
            // The loop may have exited.
            let _ = inbox.blocking_send(Input::Applied(Box::new(Applied { entry, result })));
        });
    }

    /// Replaces the state with the updated copy and unblocks the queued entries.
    pub(super) fn applied_aside(&mut self, Applied { entry, result }: Applied) -> Result<(), NodeError> {
        self.behind.is_held_up = false;
        if self.installing.is_some() {
            // The snapshot already contains the effects of this entry.
            free(result);
            return Ok(());
        }
        let shared = self.known.clone();
        let mut known = shared.change();
        let done = result.and_then(|done| self.judge(&done.state).map(|()| done));
        let Done { state, mut changed, rows, answer } = done.inspect_err(|_| known.has_ended = true)?;
        let before = std::mem::replace(&mut known.state, state);
        self.keeper.add_many(rows);
        self.settle(&entry, &answer, &mut changed);
        free((before, entry));
        let servers = self.driver.membership();
        self.applied(known, changed, &servers);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use blixard_core::command::{ManifestOrigin, NewNode, Reply};
    use blixard_core::driver::{Driver, Recovered, Settings};
    use blixard_core::manifest::{Manifest, VmSpec};
    use blixard_core::types::{Address, ClusterId, Hash, Hypervisor, Level, NodeRole, RaftId};

    use super::*;
    use crate::server::{Common, Parts, start};
    use crate::store::Store;
    use crate::transport::tests::rig::Cluster;
    use crate::wal::Log;

    fn offer(vms: usize) -> Command {
        let spec = |id| {
            let runner = format!("/nix/store/{}-vm{id}", "a".repeat(32)).parse().unwrap();
            let spec = VmSpec::new(vec![runner], "x86_64-linux", Hypervisor::Qemu, 1, 1024);
            (format!("vm{id}").parse().unwrap(), spec)
        };
        let manifest = Manifest::new((0..vms).map(spec).collect()).unwrap();
        Command::OfferManifest { manifest, from: ManifestOrigin::User("a test".to_owned()) }
    }

    fn found() -> Command {
        let address: Address = "127.0.0.1:1".parse().unwrap();
        let (name, key, role) = ("alpha".parse().unwrap(), Hash::of(b"its key"), NodeRole::Auto);
        let first = NewNode { name, address, key, understands: Level::NEWEST, role };
        let (cluster, ca_certificate, sealed_ca_key) = (ClusterId::from_bytes([7; 16]), vec![1], vec![2]);
        Command::Bootstrap { cluster, ca_certificate, sealed_ca_key, first, listed_servers: 1 }
    }

    #[test]
    fn a_server_stays_responsive_while_applying_a_large_manifest_and_preserves_order() {
        // The runtime has a single blocking thread, which the test occupies at first.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build();
        runtime.unwrap().block_on(async {
            let (dir, Cluster { nodes, .. }) = (tempfile::tempdir().unwrap(), Cluster::start(1).await);
            let (handle, _ended) = start(Parts {
                common: Common::of(crate::transport::tests::rig::node(0), &nodes[0]),
                raft: RaftId(1),
                driver: Driver::new(Settings::new(RaftId(1), 7), Recovered::uninitialised(RaftId(1))).unwrap(),
                log: Log::open(&dir.path().join("log")).unwrap().0,
                store: Store::create(&dir.path().join("store")).unwrap(),
                state: State::default(),
                founding: Some(found()),
                check_ticks: u64::MAX / 2,
                level_ticks: 1,
                ahead: crate::server::Ahead::by(std::sync::Arc::new(())),
            });
            handle.founded().await.unwrap();
            let (go_on, told) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || told.recv());

            let propose = |command| {
                let handle = handle.clone();
                tokio::spawn(async move { handle.propose(command).await.unwrap() })
            };
            let (large, next) = (propose(offer(2 * MANY)), propose(offer(1)));
            for _ in 0..100 {
                assert!(handle.responds().await);
            }
            assert!(!large.is_finished() && !next.is_finished());
            assert_eq!(handle.read(|state, _| state.instances().len()).unwrap(), 0);
            go_on.send(()).unwrap();
            let (large, next) = (large.await.unwrap(), next.await.unwrap());
            assert!(large.index < next.index && matches!(next.reply, Reply::Manifest { .. }), "{next:?}");
            assert_eq!(handle.read(|state, _| state.instances().len()).unwrap(), 1);
        });
    }
}
