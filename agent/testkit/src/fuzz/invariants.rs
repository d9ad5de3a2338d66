//! Invariants that must hold whatever messages a server receives, one function each.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::driver::{
    Committed, Driver, DriverSettings, DriverStatus, Message, RaftRole, Recovered, RefusedMessage, SoftState,
    announced_snapshot, wire,
};
use blixard_model::types::RaftId;
use raft::eraftpb::MessageType;

use super::disk::Disk;
use super::malformed::OWN;

#[derive(Default)]
pub struct Invariants {
    /// The servers that voted for this one, by term.
    granted: BTreeMap<u64, BTreeSet<RaftId>>,
    /// The server that this one voted for, by term.
    votes: BTreeMap<u64, u64>,
    term: u64,
    commit: u64,
    soft: Option<SoftState>,
    terms_led: u64,
    /// A snapshot may have replaced the log up to this index.
    replaced: u64,
    /// The term on disk at startup. `acknowledged` is a later term and the highest index that this server may have
    /// acknowledged in it.
    known_term: u64,
    acknowledged: (u64, u64),
}

impl Invariants {
    /// Records that the server starts from `disk`.
    pub fn started(&mut self, disk: &Disk) {
        self.term = disk.log.hard_state.term;
        self.commit = 0;
        self.soft = None;
        self.known_term = self.term;
        self.acknowledged = (0, 0);
    }

    pub fn terms_led(&self) -> u64 {
        self.terms_led
    }

    /// Records a snapshot that will replace everything committed so far.
    pub fn replaced(&mut self, status: &DriverStatus) {
        self.replaced = status.commit;
    }

    /// Records a snapshot that was fetched completely and will be acknowledged.
    pub fn fetched(&mut self, status: &DriverStatus) {
        self.acknowledges(status.term, status.commit);
    }

    fn acknowledges(&mut self, term: u64, index: u64) {
        let before = if self.acknowledged.0 == term { self.acknowledged.1 } else { 0 };
        self.acknowledged = (term, before.max(index));
    }

    /// Records and checks a message that was passed to Raft. `before` is the status before the message.
    pub fn received(&mut self, before: &DriverStatus, disk: &Disk, message: &Message) {
        assert_eq!(message.to, OWN, "{message:?}");
        Self::check_sender_is_leader(before, message);
        self.check_committed_entries_unchanged(before, disk, message);
        self.check_commit_within_acknowledged(before, message);
        if message.msg_type == i32::from(MessageType::MsgRequestVoteResponse) && !message.reject {
            self.granted.entry(message.term).or_default().insert(RaftId(message.from));
        }
    }

    fn check_sender_is_leader(before: &DriverStatus, message: &Message) {
        let orders = [MessageType::MsgReadIndexResp, MessageType::MsgTimeoutNow].map(i32::from);
        if orders.contains(&message.msg_type) && message.term >= before.term {
            assert_eq!(before.soft.leader, Some(RaftId(message.from)), "{message:?}");
        }
    }

    fn check_committed_entries_unchanged(&self, before: &DriverStatus, disk: &Disk, message: &Message) {
        if message.term < before.term || message.msg_type != i32::from(MessageType::MsgAppend) {
            return;
        }
        // Raft ignores entries before its in-memory log, because they are committed.
        let known = before.first_index.max(self.replaced + 1)..=before.applied;
        for entry in message.entries.iter().filter(|entry| known.contains(&entry.index)) {
            let known = disk.log.term_at(entry.index).unwrap_or(entry.term);
            assert_eq!(known, entry.term, "entry {} differs from the committed entry: {message:?}", entry.index);
        }
    }

    fn check_commit_within_acknowledged(&mut self, before: &DriverStatus, message: &Message) {
        if message.term < before.term {
            return;
        }
        if message.msg_type == i32::from(MessageType::MsgAppend) {
            let last = message.index + message.entries.len() as u64;
            self.acknowledges(message.term, last.max(before.commit));
        } else if message.msg_type == i32::from(MessageType::MsgHeartbeat) && message.term > self.known_term {
            self.acknowledges(message.term, 0);
            assert!(message.commit <= self.acknowledged.1, "{message:?}");
        }
    }

    /// Checks the status invariants after a step.
    pub fn check(&mut self, status: &DriverStatus) {
        Self::check_index_order(status);
        self.check_one_leader_per_term(status);
        self.check_leader_has_majority(status);
        self.check_term_and_commit_monotonic(status);
    }

    fn check_index_order(status: &DriverStatus) {
        let DriverStatus { applied, commit, last_index, .. } = *status;
        assert!(applied <= commit && commit <= last_index, "{status:?}");
    }

    fn check_one_leader_per_term(&mut self, status: &DriverStatus) {
        if self.term == status.term
            && let Some(before) = self.soft.and_then(|soft| soft.leader)
            && let Some(now) = status.soft.leader
        {
            assert_eq!(before, now, "a second leader of term {}", status.term);
        }
        let leads = status.soft.role == RaftRole::Leader;
        assert_eq!(leads, status.soft.leader == Some(RaftId(OWN)), "{status:?}");
    }

    fn check_leader_has_majority(&mut self, status: &DriverStatus) {
        let led = self.soft.is_some_and(|soft| soft.role == RaftRole::Leader) && self.term == status.term;
        if status.soft.role == RaftRole::Leader && !led {
            let voters = &status.membership.voters;
            let granted = self.granted.entry(status.term).or_default();
            granted.insert(RaftId(OWN));
            self.terms_led += 1;
            let count = voters.intersection(granted).count();
            assert!(count * 2 > voters.len(), "elected leader with {count} votes: {status:?}");
        }
    }

    fn check_term_and_commit_monotonic(&mut self, status: &DriverStatus) {
        assert!(status.term >= self.term, "term {} after {}", status.term, self.term);
        assert!(status.commit >= self.commit, "commit {} after {}", status.commit, self.commit);
        self.term = status.term;
        self.commit = status.commit;
        self.soft = Some(status.soft);
    }

    pub fn check_rejection_has_no_effect(before: &DriverStatus, after: &DriverStatus, refused: &RefusedMessage) {
        assert_eq!(before, after, "{refused}");
    }

    pub fn check_committed_is_durable(committed: &[Committed], disk: &Disk) {
        for Committed { position, .. } in committed {
            let term = disk.log.term_at(position.index);
            assert_eq!(
                term,
                Some(position.term),
                "{position:?} was delivered, but the log ends at {}",
                disk.log.last()
            );
        }
    }

    /// Checks the messages that the server sends.
    pub fn sent(&mut self, messages: &[Message], disk: &Disk) {
        for message in messages {
            self.check_vote_unique_and_durable(message, disk);
            Self::check_message_well_formed(message);
            Self::check_snapshot_readable(message, disk);
        }
    }

    fn check_vote_unique_and_durable(&mut self, message: &Message, disk: &Disk) {
        if message.msg_type == i32::from(MessageType::MsgRequestVoteResponse) && !message.reject {
            let vote = *self.votes.entry(message.term).or_insert(message.to);
            assert_eq!(vote, message.to, "a second vote in term {}", message.term);
            let held = &disk.log.hard_state;
            let is_held = held.term > message.term || (held.term, held.vote) == (message.term, message.to);
            assert!(is_held, "{held:?} lacks the vote in {message:?}");
        }
    }

    fn check_snapshot_readable(message: &Message, disk: &Disk) {
        if let Some(checkpoint) = announced_snapshot(message) {
            let known = &disk.checkpoint;
            assert!(!disk.installed && checkpoint == *known, "{message:?} conflicts with {known:?}");
        }
    }

    fn check_message_well_formed(message: &Message) {
        assert_eq!(message.from, OWN, "the message has the wrong sender: {message:?}");
        assert_ne!(message.to, OWN, "{message:?}");
        let message = wire::decode_message(&wire::encode_message(message)).expect("the value was just encoded");
        let receiver = DriverSettings::new(RaftId(message.to), 0);
        let mut receiver = Driver::new(receiver, Recovered::uninitialised(RaftId(OWN))).expect("the storage is empty");
        let taken = match announced_snapshot(&message) {
            Some(_) => receiver.check_snapshot(&message),
            None => receiver.step(message.clone()),
        };
        // The receiver is uninitialised, so it lacks entries that the real peer has acknowledged.
        let is_taken = matches!(
            taken,
            Ok(())
                | Err(RefusedMessage::Inconsistent { .. } | RefusedMessage::Step { .. } | RefusedMessage::LostLog(_))
        );
        assert!(is_taken, "{taken:?}: {message:?}");
    }
}
