//! Raft, as the rest of the agent uses it. No other room knows raft's `Ready`.
//!
//! ```text
//!  tick step propose read_index …                       write_all(log)             persisted()
//!  ───────────▶ Driver ── turn() ──▶ Turn{send, write} ───────────────▶ Durable ───────────────▶ messages to send
//!                 ▲                    │ committed, reads
//!                 └── applied(), apply_membership()
//! ```
//!
//! Writes may be under way while raft goes on: a leader's entries travel to its followers before its own disk has them.
//! A message that promises something (a vote, an acknowledgement) is inside the [`Write`] that it depends on. Only a
//! successful write makes a [`Durable`]. Only a `Durable` releases such messages, and lets raft count this server's
//! word for a commit.
//!
//! ```compile_fail,E0451
//! # use blixard_core::driver::Durable;
//! fn nothing_is_durable_but_by_a_write(number: u64) -> Durable {
//!     Durable { number, ..todo!() }
//! }
//! ```

mod entry_cache;
mod lost_log;
mod membership;
mod message;
mod peer_activity;
mod proposals;
mod ready_batch;
mod recovered;
mod settings;
mod snapshot;
mod status;
pub mod wire;

use std::collections::VecDeque;

use entry_cache::Mirror;
pub use lost_log::LostLog;
pub use membership::{Membership, MembershipChange, RefusedChange};
pub use message::RefusedMessage;
pub use proposals::{Fate, Proposals, ProposeError};
use raft::RawNode;
use raft::eraftpb::HardState;
pub use raft::eraftpb::Message;
pub use ready_batch::{
    CommitOnDisk, Committed, Content, Durable, Install, LogStore, Turn, Write, announced, is_answer_to_leader,
};
pub use recovered::{Position, Recovered, StartError, behind_snapshot};
pub use settings::{ELECTION_TICKS, HEARTBEAT_TICKS, Settings};
pub use snapshot::Checkpoint;
pub use status::{CAUGHT_UP_ENTRIES, Peer, Role, Soft, Status};

use crate::types::RaftId;

/// One server's part in the cluster's Raft group: calls in, a [`Turn`] out.
pub struct Driver {
    raw: RawNode<Mirror>,
    settings: Settings,
    /// The hard state in the log, once all writes that are under way are done.
    written: HardState,
    /// Numbers of raft's readies: the newest one whose write is under way, the newest one that is on disk, and the newest
    /// one that brought another term or vote.
    in_flight: Option<u64>,
    persisted: u64,
    promised: u64,
    /// Numbers of the newest write, and of the newest one that is on disk.
    last_write: u64,
    written_up_to: u64,
    /// The commit index that the log holds on disk.
    commit_on_disk: CommitOnDisk,
    acknowledged: lost_log::Acknowledged,
    /// The last index of the newest snapshot that was handed out, until raft takes it for applied. An election before
    /// that would have raft look for entries that the snapshot replaces.
    installing: Option<u64>,
    last_read: u64,
    heard: peer_activity::Heard,
    /// Indexes of membership changes that were handed out and not applied yet.
    unapplied_changes: VecDeque<u64>,
}

/// Why a read index was not asked for; the caller tries again after a tick or two.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("cannot read: no leader is known")]
    NoLeader,
    #[error("cannot read: the leader has not committed an entry of its own term yet")]
    LeaderNotReady,
}

/// The number of a [`Driver::read_index`] call; its answer in [`Turn::reads`] has the same one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReadId(pub u64);

impl Driver {
    /// A follower that goes on from what its log and store held.
    ///
    /// # Errors
    /// When log and store don't fit each other; raft itself would panic on most of these.
    pub fn new(settings: Settings, recovered: Recovered) -> Result<Self, StartError> {
        recovered.validate(&settings)?;
        let (written, commit_on_disk) = (recovered.hard_state.clone(), recovered.commit());
        let acknowledged = lost_log::Acknowledged::recovered(&written);
        let config = settings.raft_config(recovered.applied);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&config, Mirror::new(recovered), &logger)
            .map_err(|source| StartError::StartRaft { id: settings.id, source })?;
        let mut driver = Self {
            raw,
            settings,
            written,
            in_flight: None,
            persisted: 0,
            promised: 0,
            last_write: 0,
            written_up_to: 0,
            commit_on_disk,
            acknowledged,
            installing: None,
            last_read: 0,
            heard: peer_activity::Heard::default(),
            unapplied_changes: VecDeque::new(),
        };
        driver.raw.raft.election_elapsed = driver.settings.head_start();
        driver.pin_election_timeout();
        Ok(driver)
    }

    /// Lets one tick pass.
    pub fn tick(&mut self) {
        self.heard.tick();
        // A single voter becomes leader at once, and raft wants everything from before on disk by then. A candidate
        // asks for votes once its own vote is on disk: a slow disk mustn't make it stand anew before anybody has heard
        // of it.
        let is_early = self.is_writing()
            && match self.soft().role {
                Role::Follower => self.is_alone(),
                Role::Candidate => true,
                Role::Leader => false,
            };
        if is_early || self.installing.is_some() {
            return;
        }
        self.raw.tick();
        self.pin_election_timeout();
    }

    /// Takes a message that another server sent to this one.
    ///
    /// # Errors
    /// When it could stop or mislead raft; nothing has changed then.
    pub fn step(&mut self, message: Message) -> Result<(), RefusedMessage> {
        message::admit(&message, &self.raw.raft)?;
        if message.term >= self.term() {
            self.acknowledged.check(&message, self.raw.raft.raft_log.last_index())?;
        }
        self.admitted(message)
    }

    fn admitted(&mut self, message: Message) -> Result<(), RefusedMessage> {
        let from = message.from;
        let stepped = self.raw.step(message);
        self.hear(from);
        self.pin_election_timeout();
        stepped.map_err(|source| RefusedMessage::Step { from, source })
    }

    /// Appends a command to the leader's log and returns its position there. Another leader may still replace it.
    ///
    /// # Errors
    /// Anywhere but on a leader that takes proposals; nothing was appended.
    pub fn propose(&mut self, command: Vec<u8>) -> Result<Position, ProposeError> {
        self.assert_leader()?;
        if command.is_empty() {
            return Err(ProposeError::Empty);
        }
        let (bytes, max) = (command.len(), self.settings.max_command_bytes);
        if bytes > max {
            return Err(ProposeError::TooLong { bytes, max });
        }
        self.raw.propose(Vec::new(), command).map_err(|_| ProposeError::Busy)?;
        Ok(self.last_position())
    }

    /// Appends a change of the servers to the leader's log; `context` comes out with it when it commits.
    ///
    /// # Errors
    /// When raft or the group could not survive the change now; nothing was appended.
    pub fn propose_membership(&mut self, change: MembershipChange, context: Vec<u8>) -> Result<Position, ProposeError> {
        self.assert_leader()?;
        // Raft would turn the change into an empty entry and say nothing.
        if self.raw.raft.has_pending_conf() {
            return Err(ProposeError::ChangePending);
        }
        match change {
            MembershipChange::Remove(id) if id == self.settings.id => return Err(ProposeError::RemovesLeader { id }),
            MembershipChange::Promote(id) if !self.is_caught_up_learner(id) => {
                return Err(ProposeError::NotCaughtUp { id });
            }
            _ => {}
        }
        self.raw.propose_conf_change(Vec::new(), change.to_raft(context)).map_err(|_| ProposeError::Busy)?;
        Ok(self.last_position())
    }

    /// Asks the leader for an index that is at least as high as every index committed before this call.
    ///
    /// The answer comes in [`Turn::reads`]; it may get lost, so the caller asks again after a while. Many reads can wait
    /// for one answer.
    ///
    /// # Errors
    /// When raft would drop the request at once.
    pub fn read_index(&mut self) -> Result<ReadId, ReadError> {
        if self.soft().leader.is_none() {
            return Err(ReadError::NoLeader);
        }
        if self.soft().role == Role::Leader && !self.raw.raft.commit_to_current_term() {
            return Err(ReadError::LeaderNotReady);
        }
        self.last_read += 1;
        self.raw.read_index(self.read_context(self.last_read));
        Ok(ReadId(self.last_read))
    }

    /// Starts to hand leadership over; proposals are refused until it is done or an election timeout has passed.
    ///
    /// # Errors
    /// When this server doesn't lead. A target that is no voter is ignored.
    pub fn transfer_leader(&mut self, to: RaftId) -> Result<(), ProposeError> {
        self.assert_leader()?;
        if self.membership().voters.contains(&to) {
            self.raw.transfer_leader(to.0);
        }
        Ok(())
    }

    /// Tells the leader that a message to `peer` was lost, so that it probes instead of pipelining.
    pub fn report_unreachable(&mut self, peer: RaftId) {
        self.raw.report_unreachable(peer.0);
    }

    /// Sends heartbeats at once, if this server leads: a follower that has come back learns sooner what it lacks.
    pub fn call(&mut self) {
        self.raw.ping();
    }

    /// Becomes leader without waiting for a timeout, where no other voter could object; elsewhere nothing happens.
    pub fn campaign_if_alone(&mut self) {
        if self.is_alone() && !self.is_writing() {
            self.raw.campaign().expect("a local message is always taken");
            self.pin_election_timeout();
        }
    }

    /// Tells raft that everything up to `index` has been applied.
    ///
    /// # Panics
    /// When a membership change up to there was not given to [`Self::apply_membership`]: the next change could then overlap it.
    pub fn applied(&mut self, index: u64) {
        let pending = self.unapplied_changes.front();
        assert!(pending.is_none_or(|change| *change > index), "a membership change up to {index} was skipped");
        self.raw.advance_apply_to(index);
        self.forget_applied();
        self.pin_election_timeout();
    }

    /// The servers after the change that committed at `index`. To be called for each change that was handed out, in
    /// order.
    ///
    /// # Errors
    /// When the change doesn't fit the servers; that is so on every server, and leaves them as they were.
    ///
    /// # Panics
    /// When it isn't the next membership change that was handed out.
    pub fn apply_membership(&mut self, index: u64, change: MembershipChange) -> Result<Membership, RefusedChange> {
        let next = self.unapplied_changes.pop_front();
        assert_eq!(next, Some(index), "membership changes are applied in the order in which they were handed out");
        // Raft panics, or blocks the group, under a leader that isn't a member. The entry may come from an earlier leader.
        if change == MembershipChange::Remove(self.settings.id) && self.soft().role == Role::Leader {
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

    /// Most ticks that come at once, after a pause: what came in meanwhile is to be heard before an election is due.
    pub fn most_ticks_at_once(&self) -> u16 {
        (self.settings.election_ticks / 3).max(1)
    }

    /// The number of ticks until the clock alone has raft do something: a leader sends heartbeats, another server stands for
    /// election. Ticks before that one only count.
    pub fn ticks_to_act(&self) -> usize {
        let raft = &self.raw.raft;
        let left = match self.soft().role {
            Role::Leader => {
                let heartbeat = usize::from(self.settings.heartbeat_ticks).saturating_sub(raft.heartbeat_elapsed());
                heartbeat.min(usize::from(self.settings.election_ticks).saturating_sub(raft.election_elapsed))
            }
            Role::Candidate | Role::Follower => {
                raft.randomized_election_timeout().saturating_sub(raft.election_elapsed)
            }
        };
        left.max(1)
    }

    fn is_alone(&self) -> bool {
        self.membership().voters.iter().eq([&self.settings.id])
    }

    /// Whether anything isn't on disk yet, including writes that no turn has handed out.
    fn is_writing(&self) -> bool {
        self.in_flight.is_some() || !message::is_persisted(&self.raw.raft)
    }

    fn last_position(&self) -> Position {
        Position { index: self.raw.raft.raft_log.last_index(), term: self.raw.raft.term }
    }

    /// The context of a read, unique over servers, runs and requests: raft merges equal ones.
    fn read_context(&self, number: u64) -> Vec<u8> {
        [self.settings.id.0, self.settings.seed, number].map(u64::to_be_bytes).concat()
    }

    fn assert_leader(&self) -> Result<(), ProposeError> {
        match self.soft() {
            Soft { role: Role::Leader, .. } => Ok(()),
            Soft { leader, .. } => Err(ProposeError::NotLeader { leader }),
        }
    }

    fn pin_election_timeout(&mut self) {
        let timeout = self.settings.election_timeout(self.raw.raft.term);
        self.raw.raft.set_randomized_election_timeout(timeout);
    }
}
