//! Read-only view of a driver: role, term, membership and replication progress.

use blixard_model::types::RaftId;
use raft::StateRole;

use super::{Driver, Membership};

/// A leader promotes a learner only if it lags by fewer entries than this.
pub const CAUGHT_UP_ENTRIES: u64 = 100;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RaftRole {
    Follower,
    Candidate,
    Leader,
}

/// This server's current role and the leader that it knows of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SoftState {
    pub role: RaftRole,
    pub leader: Option<RaftId>,
}

/// The driver's state, for status output and metrics.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DriverStatus {
    pub soft: SoftState,
    pub term: u64,
    pub commit: u64,
    pub applied: u64,
    /// The index of the first cached entry.
    pub first_index: u64,
    pub last_index: u64,
    pub membership: Membership,
    /// The other servers as the leader sees them, sorted by id. Empty unless this server is the leader.
    pub peers: Vec<PeerStatus>,
}

/// Another server, as the leader sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerStatus {
    pub id: RaftId,
    /// The highest index up to which the peer's log is known to match the leader's.
    pub matched: u64,
    /// Whether the peer responded within the last election timeout.
    pub recently_active: bool,
    pub disk: PeerDisk,
    /// Whether the peer is working, has matched some of the log, and lags by fewer than [`CAUGHT_UP_ENTRIES`].
    pub caught_up: bool,
    /// The longest time that the peer has recently taken to acknowledge an entry.
    pub ack_delay_ticks: u64,
}

/// What a peer's acknowledgements show about its disk. Heartbeats show nothing, because their responses need no write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerDisk {
    /// The peer has all entries, or has recently acknowledged some.
    Writing,
    /// The peer has yet to acknowledge the first entry after a quiet period.
    Unconfirmed,
    /// The peer is behind, and has acknowledged nothing for four seconds.
    Stalled,
}

impl PeerStatus {
    /// Returns whether the peer is known to count towards a quorum: it responds, and its disk accepts entries.
    pub fn is_working(&self) -> bool {
        self.recently_active && self.disk == PeerDisk::Writing
    }

    /// Returns whether the peer is known not to count towards a quorum.
    pub fn has_failed(&self) -> bool {
        !self.recently_active || self.disk == PeerDisk::Stalled
    }
}

impl Driver {
    /// Returns this server's role and the leader that it knows of.
    pub fn soft_state(&self) -> SoftState {
        SoftState::of(self.raw.raft.state, self.raw.raft.leader_id)
    }

    pub fn membership(&self) -> Membership {
        Membership::from_raft(&self.raw.raft.prs().conf().to_conf_state())
    }

    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    pub fn status(&self) -> DriverStatus {
        let raft = &self.raw.raft;
        let mut peers: Vec<PeerStatus> = match self.soft_state().role {
            RaftRole::Leader => {
                raft.prs().iter().filter(|(id, _)| **id != raft.id).map(|(id, _)| self.peer(*id)).collect()
            }
            RaftRole::Follower | RaftRole::Candidate => Vec::new(),
        };
        peers.sort_by_key(|peer| peer.id);
        DriverStatus {
            soft: self.soft_state(),
            term: raft.term,
            commit: raft.raft_log.committed,
            applied: raft.raft_log.applied,
            first_index: self.raw.store().first(),
            last_index: raft.raft_log.last_index(),
            membership: self.membership(),
            peers,
        }
    }

    fn peer(&self, id: u64) -> PeerStatus {
        let progress = self.raw.raft.prs().get(id).expect("raft tracks every listed peer");
        let lag = self.raw.raft.raft_log.last_index().saturating_sub(progress.matched);
        let recently_active = self.is_recently_active(id);
        let disk = if lag == 0 || self.ack_delays.is_advancing(id) {
            PeerDisk::Writing
        } else if self.ack_delays.has_stalled(id) {
            PeerDisk::Stalled
        } else {
            PeerDisk::Unconfirmed
        };
        PeerStatus {
            id: RaftId(id),
            matched: progress.matched,
            recently_active,
            disk,
            caught_up: recently_active && disk == PeerDisk::Writing && progress.matched > 0 && lag < CAUGHT_UP_ENTRIES,
            ack_delay_ticks: self.ack_delays.longest_ticks(id),
        }
    }

    pub(super) fn is_caught_up_learner(&self, id: RaftId) -> bool {
        self.membership().learners.contains(&id) && self.peer(id.0).caught_up
    }
}

impl SoftState {
    pub(super) fn of(state: StateRole, leader: u64) -> Self {
        let role = match state {
            StateRole::Follower => RaftRole::Follower,
            StateRole::PreCandidate | StateRole::Candidate => RaftRole::Candidate,
            StateRole::Leader => RaftRole::Leader,
        };
        Self { role, leader: (leader != raft::INVALID_ID).then_some(RaftId(leader)) }
    }
}
