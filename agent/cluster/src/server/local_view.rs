//! This node's state and Raft status, readable from any thread. A read neither wakes the event loop nor runs on it.
//!
//! Only the loop changes the state, and it applies nothing while a reader holds the lock.

use std::collections::BTreeSet;
use std::sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

use blixard_core::driver::{Driver, Membership};
use blixard_core::membership::Voters;
use blixard_core::state::State;
use blixard_model::types::{NodeId, RaftId, Term};

/// This node's view of the Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    pub node: NodeId,
    /// `None` on a worker.
    pub raft: Option<RaftId>,
    /// `None` if no leader is known.
    pub leader: Option<RaftId>,
    /// Since when no leader has been known. Startup counts as losing the leader.
    pub leaderless_since: Option<Instant>,
    pub term: Term,
    pub voters: BTreeSet<RaftId>,
    pub learners: BTreeSet<RaftId>,
    /// The lagging servers last reported by the leader: those that do not respond to it, or whose disk has stalled.
    pub lagging: Vec<NodeId>,
    /// Index of the last applied entry.
    pub applied: u64,
}

impl RaftStatus {
    pub(crate) fn of(node: NodeId, raft: RaftId, driver: &Driver) -> Self {
        let status = driver.status();
        let Membership { voters, learners } = status.membership;
        let leader = status.soft.leader;
        let term = Term(status.term);
        let leaderless_since = leader.is_none().then(Instant::now);
        Self {
            node,
            raft: Some(raft),
            leader,
            leaderless_since,
            term,
            voters,
            learners,
            lagging: Vec::new(),
            applied: status.applied,
        }
    }

    /// Returns the initial status of a worker.
    pub(crate) fn for_worker(node: NodeId) -> Self {
        let voters = BTreeSet::new();
        let learners = BTreeSet::new();
        let leaderless_since = Some(Instant::now());
        Self {
            node,
            raft: None,
            leader: None,
            leaderless_since,
            term: Term(0),
            voters,
            learners,
            lagging: Vec::new(),
            applied: 0,
        }
    }

    pub(crate) fn set_leader(&mut self, leader: Option<RaftId>, term: Term) {
        let since = self.leaderless_since.unwrap_or_else(Instant::now);
        self.leader = leader;
        self.term = term;
        self.leaderless_since = leader.is_none().then_some(since);
    }

    pub(crate) fn set_servers(&mut self, servers: Membership) {
        self.voters = servers.voters;
        self.learners = servers.learners;
    }

    /// Returns the voting servers.
    pub fn voters(&self, state: &State) -> Voters {
        let nodes = self.voters.iter().filter_map(|raft| Some(state.node_of_raft(*raft)?.0)).collect();
        Voters { nodes, lagging: self.lagging.clone() }
    }

    /// Returns whether a leader is known. A leader steps down without a quorum; the others forget an unreachable one.
    pub fn has_quorum(&self) -> bool {
        self.leader.is_some()
    }

    /// Returns whether no leader has been known for at least `duration`.
    pub fn is_leaderless_for(&self, duration: Duration) -> bool {
        self.leaderless_since.is_some_and(|since| since.elapsed() >= duration)
    }
}

/// The state and the Raft status at the same point in time.
pub(crate) struct LocalView {
    pub state: State,
    pub status: RaftStatus,
    /// The loop has exited, possibly because of this state, so nothing may act on it.
    pub has_exited: bool,
}

/// Shared reference to the [`LocalView`].
#[derive(Clone)]
pub(crate) struct SharedView(Arc<RwLock<LocalView>>);

impl SharedView {
    pub fn new(state: State, status: RaftStatus) -> Self {
        Self(Arc::new(RwLock::new(LocalView { state, status, has_exited: false })))
    }

    /// Takes the read lock, which blocks applying. The holder must not lock again or wait for the event loop.
    pub fn read(&self) -> RwLockReadGuard<'_, LocalView> {
        self.0.read().expect(NO_PANIC)
    }

    pub fn write(&self) -> RwLockWriteGuard<'_, LocalView> {
        self.0.write().expect(NO_PANIC)
    }
}

const NO_PANIC: &str = "a panic terminates the agent";
