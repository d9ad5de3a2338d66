//! When a server campaigns, so that an election ends on slow disks and links.
//!
//! An election takes two round trips and two syncs in sequence: the candidate's vote, and then a voter's. These rules
//! keep it from being restarted meanwhile. They only delay ticks and drop pre-votes, so Raft's safety is unaffected.
//!
//! * Without a leader, the timer does not run while this server writes.
//! * The timeout doubles with each new term, until a leader is known.
//! * A server that has voted ignores pre-votes until its first timeout in that term. If its candidate gives up, it
//!   campaigns itself.
//! * Of two servers whose pre-votes cross, one withdraws.

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, StateRole};

use super::settings::MAX_ELECTION_BACKOFF;
use super::{Driver, RaftRole};

/// What has happened since this server last knew a leader.
pub(super) struct Election {
    term: u64,
    /// The factor of the election timeout. It is 1 until a new term begins.
    backoff: usize,
    /// Whether the timer has expired in this term.
    has_timed_out: bool,
    has_withdrawn: bool,
}

impl Election {
    pub(super) fn new(term: u64) -> Self {
        Self { term, backoff: 1, has_timed_out: false, has_withdrawn: false }
    }
}

impl Driver {
    /// Advances raft's timers by one tick, unless they must wait for the disk.
    pub(super) fn tick_timers(&mut self) {
        // A sole voter becomes leader immediately, and raft requires all earlier writes to be on disk by then.
        let soft = self.soft_state();
        let awaits_disk =
            self.is_writing() && soft.role != RaftRole::Leader && (soft.leader.is_none() || self.is_sole_voter());
        if awaits_disk || self.installing.is_some() {
            return;
        }
        let raft = &mut self.raw.raft;
        // Raft's own tick adds the rest.
        raft.election_elapsed += usize::from(self.settings.election_pace() - 1);
        self.election.has_timed_out |= raft.election_elapsed + 1 >= raft.randomized_election_timeout();
        self.raw.tick();
        self.forget_unreachable_leader();
        self.pin_election_timeout();
    }

    /// Makes a learner forget its leader after the election timeout. A voter does so by campaigning.
    fn forget_unreachable_leader(&mut self) {
        let raft = &mut self.raw.raft;
        let has_timed_out = raft.election_elapsed >= raft.randomized_election_timeout();
        if raft.state == StateRole::Follower && !raft.promotable() && has_timed_out {
            raft.leader_id = INVALID_ID;
        }
    }

    /// Replaces the timeout that raft draws at each change of role or term.
    pub(super) fn pin_election_timeout(&mut self) {
        let raft = &mut self.raw.raft;
        if raft.leader_id != INVALID_ID {
            self.election = Election::new(raft.term);
        } else if raft.term != self.election.term {
            let backoff = (2 * self.election.backoff).min(MAX_ELECTION_BACKOFF);
            self.election = Election { backoff, ..Election::new(raft.term) };
        }
        // Late responses to a pre-vote still count after it is repeated, so it needs no backoff.
        let backoff = if self.election.has_timed_out { 1 } else { self.election.backoff };
        let timeout = backoff * self.settings.election_timeout(raft.term);
        raft.set_randomized_election_timeout(timeout);
    }

    /// Returns whether `message` would start a new election while this server still awaits the result of its vote.
    ///
    /// Agents up to version 0.3.0 give up after 200 to 400 ms. On slow disks they would do so in every term, and each
    /// vote for them would restart this server's timer.
    pub(super) fn interrupts_election(&self, message: &Message) -> bool {
        let has_voted = self.election.backoff > 1 && self.raw.raft.vote != INVALID_ID;
        self.is_pre_vote(message) && has_voted && !self.election.has_timed_out
    }

    /// Lets the timer expire if `message` shows that this server's candidate has given up.
    pub(super) fn replace_failed_candidate(&mut self, message: &Message) {
        let raft = &mut self.raw.raft;
        if message.from == raft.vote {
            raft.election_elapsed = raft.randomized_election_timeout();
        }
    }

    /// Withdraws this server's pre-vote if `message` is that of an eligible server with a lower id. Both would
    /// otherwise become candidates and split the vote, which is likely if a round trip is as long as the jitter.
    ///
    /// It does so only once per term, because the other server may be unable to receive responses.
    pub(super) fn withdraw_for_rival(&mut self, message: &Message) {
        if !self.is_pre_vote(message) || self.election.has_withdrawn {
            return;
        }
        let raft = &mut self.raw.raft;
        let is_preferred = message.from < raft.id && raft.raft_log.is_up_to_date(message.index, message.log_term);
        if raft.state == StateRole::PreCandidate && is_preferred {
            self.election.has_withdrawn = true;
            let term = raft.term;
            raft.become_follower(term, INVALID_ID);
        }
    }

    fn is_pre_vote(&self, message: &Message) -> bool {
        message.msg_type() == MessageType::MsgRequestPreVote && message.term > self.term()
    }
}
