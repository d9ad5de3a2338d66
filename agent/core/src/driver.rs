//! Wraps the `raft` crate for the rest of the agent. No other module handles raft's `Ready`.
//!
//! ```text
//!  tick step propose read_index …                                  write_all(log)             persisted()
//!  ───────────▶ Driver ── next_batch() ──▶ ReadyBatch{send, write} ───────────────▶ Durable ───────────────▶ messages
//!                 ▲                          │ committed, reads
//!                 └── applied(), apply_membership()
//! ```
//!
//! Writes are asynchronous: a leader replicates entries to its followers before its own disk has them. A message that
//! depends on durable state (a vote, an acknowledgement) is held in the [`WalWrite`] that it depends on. Only a successful
//! write produces a [`Durable`], and only a `Durable` releases those messages and lets raft count this server towards a
//! commit quorum.
//!
//! ```compile_fail,E0451
//! # use blixard_core::driver::Durable;
//! fn forge(first: u64) -> Durable {
//!     Durable { first, ..todo!() }
//! }
//! ```

mod ack_delays;
mod commit_notices;
mod election;
mod entry_cache;
mod lost_log;
mod membership;
mod message;
mod peer_activity;
mod proposals;
mod read_rounds;
mod ready_batch;
mod recovered;
mod settings;
mod snapshot;
mod status;
mod transfer;
pub mod wire;

use std::collections::VecDeque;

use entry_cache::EntryCache;
pub use lost_log::LostLog;
pub use membership::{Membership, MembershipChange, RefusedChange};
pub use message::RefusedMessage;
pub use proposals::{ProposalOutcome, Proposals, RefusedProposal};
use raft::RawNode;
use raft::eraftpb::HardState;
pub use raft::eraftpb::Message;
pub use read_rounds::ReadRounds;
pub use ready_batch::{
    CommitOnDisk, Committed, Durable, EntryContent, Install, LogStore, ReadyBatch, WalWrite, announced_snapshot,
    is_follower_response,
};
pub use recovered::{LogPosition, Recovered, RecoveredStateError, hard_state_after_snapshot};
pub use settings::{DriverSettings, ELECTION_TICKS, HEARTBEAT_TICKS, TICK};
pub use snapshot::Checkpoint;
pub use status::{CAUGHT_UP_ENTRIES, DriverStatus, PeerDisk, PeerStatus, RaftRole, SoftState};
pub use transfer::{Transfer, TransferReason, successor};

use blixard_model::types::{LeaseTerms, RaftId};

/// One server's Raft instance: takes ticks, messages and proposals, and produces [`ReadyBatch`]es.
pub struct Driver {
    raw: RawNode<EntryCache>,
    settings: DriverSettings,
    /// The hard state that the WAL will hold once all in-flight writes complete.
    written: HardState,
    /// `Ready` numbers: the latest with a write in flight, the latest that is on disk, and the latest that changed the
    /// term or vote.
    in_flight: Option<u64>,
    persisted: u64,
    last_term_or_vote_change: u64,
    /// Sequence numbers of the latest write issued, and of the latest write on disk.
    last_write: u64,
    written_up_to: u64,
    /// The commit index that is durable in the WAL.
    commit_on_disk: CommitOnDisk,
    acknowledged: lost_log::Acknowledged,
    /// The last index of the latest snapshot returned for installation, until raft considers it applied. An election
    /// before then would make raft look for entries that the snapshot replaces.
    installing: Option<u64>,
    last_read: u64,
    ticks: u64,
    election: election::Election,
    /// The last transfer that this server started. It is obsolete once the term or the role has changed.
    transfer: Option<Transfer>,
    stopping: Option<transfer::Stopping>,
    /// See [`Self::tolerate_stall`].
    tolerated_stall_ticks: u64,
    ack_delays: ack_delays::AckDelays,
    peer_activity: peer_activity::PeerActivity,
    commit_notices: commit_notices::CommitNotices,
    /// Indexes of the membership changes that were returned as committed but are not applied yet.
    unapplied_changes: VecDeque<u64>,
}

/// Why a read index could not be requested. The caller retries after a tick or two.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("cannot read: no leader is known")]
    NoLeader,
    #[error("cannot read: the leader has not committed an entry of its own term yet")]
    LeaderNotReady,
}

/// Identifies a [`Driver::read_index`] request and its response in [`ReadyBatch::reads`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReadId(pub u64);

impl Driver {
    /// Creates a follower from the recovered WAL and store.
    ///
    /// # Errors
    /// Fails if the WAL and the store are inconsistent. Raft itself would panic in most of these cases.
    pub fn new(settings: DriverSettings, recovered: Recovered) -> Result<Self, RecoveredStateError> {
        recovered.check(&settings)?;

        let written = recovered.hard_state.clone();
        let commit_on_disk = recovered.commit();
        let acknowledged = lost_log::Acknowledged::recovered(&written);
        let election = election::Election::new(written.term);

        let config = settings.raft_config(recovered.applied);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&config, EntryCache::new(recovered), &logger)
            .map_err(|source| RecoveredStateError::StartRaft { id: settings.id, source })?;

        let mut driver = Self {
            raw,
            settings,
            written,
            in_flight: None,
            persisted: 0,
            last_term_or_vote_change: 0,
            last_write: 0,
            written_up_to: 0,
            commit_on_disk,
            acknowledged,
            installing: None,
            last_read: 0,
            ticks: 0,
            election,
            transfer: None,
            stopping: None,
            tolerated_stall_ticks: 0,
            ack_delays: ack_delays::AckDelays::default(),
            peer_activity: peer_activity::PeerActivity::default(),
            commit_notices: commit_notices::CommitNotices::default(),
            unapplied_changes: VecDeque::new(),
        };

        driver.raw.raft.election_elapsed = driver.settings.initial_elapsed_ticks();
        driver.pin_election_timeout();
        Ok(driver)
    }

    /// Advances the logical clock by one tick.
    pub fn tick(&mut self) {
        self.ticks += 1;
        self.commit_notices.tick(&mut self.raw);
        self.ack_delays.tick(&self.raw.raft, self.ticks);
        self.tick_timers();
        self.tick_transfer();
    }

    /// Makes the timeouts of elections and transfers fit into a lease with these terms.
    pub fn set_lease_terms(&mut self, terms: LeaseTerms) {
        self.settings.lease_margin_ticks = settings::lease_margin_ticks(terms);
    }

    /// Processes a message from another server.
    ///
    /// # Errors
    /// Fails, without changing any state, if the message could crash raft or corrupt its state.
    pub fn step(&mut self, message: Message) -> Result<(), RefusedMessage> {
        message::check_message(&message, &self.raw.raft)?;
        if message.term >= self.term() {
            self.acknowledged.check(&message, self.raw.raft.raft_log.last_index())?;
        }
        if self.interrupts_election(&message) {
            self.replace_failed_candidate(&message);
            return Ok(());
        }
        self.withdraw_for_rival(&message);
        self.step_validated(message)
    }

    fn step_validated(&mut self, message: Message) -> Result<(), RefusedMessage> {
        let from = message.from;
        let stepped = self.raw.step(message);
        self.record_activity(from);
        self.pin_election_timeout();
        stepped.map_err(|source| RefusedMessage::Step { from, source })
    }

    /// Appends a command to the leader's log and returns its position. A later leader may still overwrite the entry.
    ///
    /// # Errors
    /// Fails, without appending, unless this server is a leader that can accept the command.
    pub fn propose(&mut self, command: Vec<u8>) -> Result<LogPosition, RefusedProposal> {
        self.ensure_leader()?;
        if command.is_empty() {
            return Err(RefusedProposal::Empty);
        }
        let bytes = command.len();
        let max = self.settings.max_command_bytes;
        if bytes > max {
            return Err(RefusedProposal::TooLong { bytes, max });
        }
        self.raw.propose(Vec::new(), command).map_err(|_| RefusedProposal::Busy)?;
        Ok(self.last_position())
    }

    /// Appends a membership change to the leader's log. `context` is returned with the change when it commits.
    ///
    /// # Errors
    /// Fails, without appending, if the change is currently unsafe for raft or for the group.
    pub fn propose_membership(
        &mut self,
        change: MembershipChange,
        context: Vec<u8>,
    ) -> Result<LogPosition, RefusedProposal> {
        self.ensure_leader()?;
        // Raft would silently replace the change with an empty entry.
        if self.raw.raft.has_pending_conf() {
            return Err(RefusedProposal::ChangePending);
        }
        match change {
            MembershipChange::Remove(id) if id == self.settings.id => {
                return Err(RefusedProposal::RemovesLeader { id });
            }
            MembershipChange::Promote(id) if !self.is_caught_up_learner(id) => {
                return Err(RefusedProposal::NotCaughtUp { id });
            }
            _ => {}
        }
        self.raw.propose_conf_change(Vec::new(), change.to_raft(context)).map_err(|_| RefusedProposal::Busy)?;
        Ok(self.last_position())
    }

    /// Requests from the leader an index at least as high as every index committed before this call.
    ///
    /// The response arrives in [`ReadyBatch::reads`]. It may be lost, so the caller retries after a timeout. Many reads
    /// can share one response.
    ///
    /// # Errors
    /// Fails if raft would drop the request immediately.
    pub fn read_index(&mut self) -> Result<ReadId, ReadError> {
        if self.soft_state().leader.is_none() {
            return Err(ReadError::NoLeader);
        }
        if self.soft_state().role == RaftRole::Leader && !self.raw.raft.commit_to_current_term() {
            return Err(ReadError::LeaderNotReady);
        }
        self.last_read += 1;
        self.raw.read_index(self.read_context(self.last_read));
        Ok(ReadId(self.last_read))
    }

    /// Reports that a message to `peer` was lost, so that the leader probes instead of pipelining, and does not
    /// transfer leadership to that server.
    pub fn report_unreachable(&mut self, peer: RaftId) {
        self.raw.report_unreachable(peer.0);
        self.peer_activity.remove(&peer.0);
        self.ack_delays.forget(peer.0);
        self.expire_transfer_to(peer);
    }

    /// Sends heartbeats now if this server is the leader, so that a reconnected follower catches up sooner.
    pub fn send_heartbeats(&mut self) {
        self.raw.ping();
    }

    /// Becomes leader without waiting for the election timeout if this server is the only voter and its log is on disk.
    pub fn campaign_if_sole_voter(&mut self) {
        if self.is_sole_voter() && !self.is_writing() {
            self.raw.campaign().expect("raft always accepts a local message");
            self.pin_election_timeout();
        }
    }

    /// Reports that all entries up to `index` have been applied.
    ///
    /// # Panics
    /// Panics if a membership change up to `index` was not passed to [`Self::apply_membership`], because the next
    /// change could then overlap it.
    pub fn applied(&mut self, index: u64) {
        let pending = self.unapplied_changes.front();
        assert!(pending.is_none_or(|change| *change > index), "a membership change up to {index} was skipped");
        self.raw.advance_apply_to(index);
        self.compact_cache();
        self.pin_election_timeout();
    }

    /// Applies the membership change committed at `index` and returns the new membership. Must be called for every
    /// committed change, in order.
    ///
    /// # Errors
    /// Fails if the change is invalid for the current membership. It then fails on every server and has no effect.
    ///
    /// # Panics
    /// Panics if the change is not the next committed membership change.
    pub fn apply_membership(&mut self, index: u64, change: MembershipChange) -> Result<Membership, RefusedChange> {
        let next = self.unapplied_changes.pop_front();
        assert_eq!(next, Some(index), "membership changes are applied in the order in which they were returned");
        // Raft panics or stalls the group if the leader is not a member. An earlier leader may have proposed the entry.
        if change == MembershipChange::Remove(self.settings.id) && self.soft_state().role == RaftRole::Leader {
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, raft::INVALID_ID);
        }
        let applied = self.raw.apply_conf_change(&change.to_raft(Vec::new()));
        self.pin_election_timeout();
        match applied {
            Ok(state) => Ok(Membership::from_raft(&state)),
            Err(source) => Err(RefusedChange { change, source }),
        }
    }

    /// Returns the maximum number of ticks to process in one burst after a pause. Messages that arrived during the
    /// pause must be processed before an election is due.
    pub fn max_tick_burst(&self) -> u16 {
        (self.settings.paced_election_ticks() / 3).max(1)
    }

    /// Returns the number of ticks until raft's next timer fires: a heartbeat on a leader, an election on other
    /// servers. Earlier ticks only advance counters.
    pub fn ticks_until_timer(&self) -> usize {
        let raft = &self.raw.raft;
        let pace = usize::from(self.settings.election_pace());
        let left = match self.soft_state().role {
            RaftRole::Leader if self.commit_notices.are_deferred() => 1,
            RaftRole::Leader => {
                let heartbeat = usize::from(self.settings.heartbeat_ticks).saturating_sub(raft.heartbeat_elapsed());
                heartbeat
                    .min(usize::from(self.settings.election_ticks).saturating_sub(raft.election_elapsed).div_ceil(pace))
            }
            RaftRole::Candidate | RaftRole::Follower => {
                raft.randomized_election_timeout().saturating_sub(raft.election_elapsed).div_ceil(pace)
            }
        };
        left.max(1)
    }

    fn is_sole_voter(&self) -> bool {
        self.membership().voters.iter().eq([&self.settings.id])
    }

    /// Returns whether any write is not on disk yet, including writes that no batch has returned.
    fn is_writing(&self) -> bool {
        self.in_flight.is_some() || !message::is_persisted(&self.raw.raft)
    }

    fn last_position(&self) -> LogPosition {
        LogPosition { index: self.raw.raft.raft_log.last_index(), term: self.raw.raft.term }
    }

    /// Returns a read context that is unique across servers, restarts and requests, because raft merges equal contexts.
    fn read_context(&self, number: u64) -> Vec<u8> {
        [self.settings.id.0, self.settings.seed, number].map(u64::to_be_bytes).concat()
    }

    fn ensure_leader(&self) -> Result<(), RefusedProposal> {
        match self.soft_state() {
            SoftState { role: RaftRole::Leader, .. } => Ok(()),
            SoftState { leader, .. } => Err(RefusedProposal::NotLeader { leader }),
        }
    }
}
