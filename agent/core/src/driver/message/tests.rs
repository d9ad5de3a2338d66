mod clock;

use std::collections::BTreeSet;

use blixard_model::types::RaftId;
use proptest::prelude::*;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot, SnapshotMetadata};

use super::super::{
    Driver, DriverSettings, ELECTION_TICKS, LogPosition, LogStore, Membership, RaftRole, Recovered, WalWrite,
    announced_snapshot as announced_checkpoint,
};
use super::*;

/// A WAL that discards all writes.
struct Disk;

impl LogStore for Disk {
    type Error = ();
    fn write(&mut self, _: &[Entry], _: Option<&HardState>) -> Result<(), ()> {
        Ok(())
    }
    fn restart(&mut self, _: LogPosition, _: &HardState) -> Result<(), ()> {
        Ok(())
    }
}

/// Returns server 11, one of three voters, in term 5, with entries up to 9 and commit index 7.
fn follower() -> Driver {
    let membership = Membership { voters: [11, 12, 13].map(RaftId).into(), learners: [14].map(RaftId).into() };
    let entries = vec![entry(6, 3), entry(7, 4), entry(8, 4), entry(9, 5)];
    let hard_state = HardState { term: 5, vote: 0, commit: 7 };
    let base = LogPosition { index: 5, term: 3 };
    let recovered = Recovered { base, entries, hard_state, membership, applied: 5 };
    Driver::new(DriverSettings::new(RaftId(11), 0), recovered).unwrap()
}

/// Drains the driver's batches and returns their writes.
fn drain_writes(driver: &mut Driver) -> Vec<WalWrite> {
    let mut writes = Vec::new();
    while let Some(batch) = driver.next_batch() {
        writes.extend(batch.write);
        if let Some(last) = batch.committed.last() {
            driver.applied(last.position.index);
        }
    }
    writes
}

fn persist(driver: &mut Driver) {
    let durable = WalWrite::write_all(drain_writes(driver), &mut Disk).unwrap();
    if let Some(durable) = durable {
        driver.persisted(durable);
    }
}

fn candidate() -> Driver {
    let mut driver = follower();
    (0..2 * ELECTION_TICKS).for_each(|_| driver.tick());
    assert_eq!((driver.soft_state().role, driver.term()), (RaftRole::Candidate, 5));
    persist(&mut driver);
    driver.step(Message { term: 6, from: 12, ..message(MessageType::MsgRequestPreVoteResponse) }).unwrap();
    persist(&mut driver);
    assert_eq!((driver.soft_state().role, driver.term()), (RaftRole::Candidate, 6));
    driver
}

fn leader() -> Driver {
    let mut driver = candidate();
    driver.step(Message { term: 6, from: 12, ..message(MessageType::MsgRequestVoteResponse) }).unwrap();
    assert_eq!((driver.soft_state().role, driver.term()), (RaftRole::Leader, 6));
    persist(&mut driver);
    driver
}

fn message(kind: MessageType) -> Message {
    Message { msg_type: kind.into(), from: 12, to: 11, term: 5, ..Message::default() }
}

fn entry(index: u64, term: u64) -> Entry {
    Entry { index, term, data: vec![1], ..Entry::default() }
}

fn append() -> Message {
    let entries = vec![entry(8, 4), entry(9, 5)];
    Message { index: 7, log_term: 4, commit: 9, entries, ..message(MessageType::MsgAppend) }
}

fn read() -> Message {
    Message { term: 0, entries: vec![entry(0, 0)], ..message(MessageType::MsgReadIndex) }
}

fn snapshot_announcement() -> Message {
    let conf_state = Some(ConfState { voters: vec![11, 12], learners: vec![13], ..ConfState::default() });
    let metadata = Some(SnapshotMetadata { conf_state, index: 20, term: 5 });
    let snapshot = Some(Snapshot { data: Vec::new(), metadata });
    Message { snapshot, ..message(MessageType::MsgSnapshot) }
}

/// Asserts that every role refuses `message` as malformed, and returns the reason.
fn malformed(message: &Message) -> &'static str {
    let kind = kind(message).unwrap();
    let reason = check_format(kind, message).expect_err("the message is malformed");
    for mut driver in [follower(), candidate(), leader()] {
        let before = driver.status();
        let refused = match kind {
            MessageType::MsgSnapshot => driver.step_snapshot(message.clone()).map(|_| ()),
            _ => driver.step(message.clone()),
        };
        assert!(matches!(refused, Err(RefusedMessage::Malformed { from: 12, .. })), "{refused:?}");
        assert_eq!(driver.status(), before);
    }
    reason
}

/// Asserts that `driver` refuses a well-formed message without changing state, and returns the reason.
fn inconsistent(driver: &mut Driver, message: Message) -> &'static str {
    let before = driver.status();
    let refused = match kind(&message).unwrap() {
        MessageType::MsgSnapshot => driver.step_snapshot(message).map(|_| ()),
        _ => driver.step(message),
    };
    let Err(RefusedMessage::Inconsistent { reason, .. }) = refused else { panic!("{refused:?}") };
    assert_eq!(driver.status(), before);
    reason
}

#[test]
fn valid_messages_are_accepted() {
    follower().step(append()).unwrap();
    follower().step(Message { entries: vec![], ..append() }).unwrap();
    leader().step(read()).unwrap();
    assert!(follower().step_snapshot(snapshot_announcement()).unwrap());
    let mut led = follower();
    led.step(message(MessageType::MsgHeartbeat)).unwrap();
    led.step(Message { term: 5, msg_type: MessageType::MsgReadIndexResp.into(), ..read() }).unwrap();
    led.step(message(MessageType::MsgTimeoutNow)).unwrap();
    for kind in [
        MessageType::MsgAppendResponse,
        MessageType::MsgRequestVote,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgRequestPreVote,
        MessageType::MsgRequestPreVoteResponse,
        MessageType::MsgHeartbeat,
        MessageType::MsgHeartbeatResponse,
    ] {
        for term in [1, 5, 9] {
            follower().step(Message { term, ..message(kind) }).unwrap();
            leader().step(Message { term, ..message(kind) }).unwrap();
        }
    }
}

#[test]
fn local_and_unknown_message_types_are_refused() {
    for kind in [
        MessageType::MsgHup as i32,
        MessageType::MsgBeat as i32,
        MessageType::MsgPropose as i32,
        MessageType::MsgUnreachable as i32,
        MessageType::MsgSnapStatus as i32,
        MessageType::MsgCheckQuorum as i32,
        MessageType::MsgTransferLeader as i32,
        -1,
        99,
    ] {
        let message = Message { msg_type: kind, ..message(MessageType::MsgHeartbeat) };
        for mut driver in [follower(), candidate(), leader()] {
            let refused = driver.step(message.clone());
            assert!(matches!(refused, Err(RefusedMessage::Kind { from: 12, kind: k }) if k == kind), "{refused:?}");
            assert!(driver.step_snapshot(message.clone()).is_err());
        }
    }
}

#[test]
fn a_refusal_names_the_sender_the_message_and_the_reason() {
    let text = |message| follower().step(message).unwrap_err().to_string();
    let local = text(message(MessageType::MsgPropose));
    assert_eq!(local, "dropped a message of type 2 from server 12: servers do not exchange this message type");
    let gap = text(Message { entries: vec![entry(9, 5)], ..append() });
    assert_eq!(gap, "dropped a MsgAppend from server 12: the entries are not contiguous");
    let other = text(Message { to: 13, ..append() });
    assert_eq!(other, "dropped a MsgAppend from server 12: the message is addressed to another server");
    let unreadable = text(Message { entries: vec![Entry { entry_type: 7, ..entry(8, 5) }], ..append() });
    assert!(unreadable.starts_with("dropped a message from server 12: it contains an entry"), "{unreadable}");
}

#[test]
fn an_append_with_a_gap_or_impossible_terms_is_refused() {
    let with = |entries: Vec<Entry>| Message { entries, ..append() };
    assert_eq!(malformed(&with(vec![entry(9, 5)])), "the entries are not contiguous");
    assert_eq!(malformed(&with(vec![entry(8, 5), entry(10, 5)])), "the entries are not contiguous");
    assert_eq!(malformed(&with(vec![entry(8, 5), entry(8, 5)])), "the entries are not contiguous");
    let out_of_order = "the entry terms are out of order";
    assert_eq!(malformed(&with(vec![entry(8, 5), entry(9, 4)])), out_of_order);
    assert_eq!(malformed(&with(vec![entry(8, 6)])), out_of_order);
    assert_eq!(malformed(&with(vec![entry(8, 3)])), out_of_order);
    assert_eq!(malformed(&Message { index: 0, log_term: 0, ..with(vec![entry(1, 0)]) }), out_of_order);
    assert_eq!(malformed(&Message { log_term: 6, ..append() }), "the log term is greater than the message term");
    let many = (0..=MAX_ENTRIES as u64).map(|n| entry(8 + n, 5)).collect();
    assert_eq!(malformed(&with(many)), "the message has too many entries");
}

#[test]
fn an_entry_that_could_not_be_applied_is_refused() {
    let joint = EntryType::EntryConfChangeV2.into();
    let change = EntryType::EntryConfChange.into();
    for entry_type in [joint, change, 7, -1] {
        // The entry's data is not a valid membership change either.
        let with = |base: Message, index, term| {
            let entry = Entry { entry_type, data: vec![0xff], ..entry(index, term) };
            Message { entries: vec![entry], ..base }
        };
        let mut follower = follower();
        let mut leader = leader();
        for (driver, message) in [(&mut follower, with(append(), 8, 5)), (&mut leader, with(read(), 0, 0))] {
            let before = driver.status();
            let refused = driver.step(message);
            assert!(matches!(refused, Err(RefusedMessage::Entry { from: 12, .. })), "{refused:?}");
            assert_eq!(driver.status(), before);
        }
    }
}

#[test]
fn append_with_inconsistent_zero_log_term_is_refused() {
    // Raft also reports term 0 past the end of its log, and would append there.
    let far = |entries| Message { index: 1000, log_term: 0, commit: 1000, entries, ..message(MessageType::MsgAppend) };
    let no_term = "the index and the log term must be both zero or both non-zero";
    assert_eq!(malformed(&far(vec![])), no_term);
    assert_eq!(malformed(&far(vec![entry(1001, 5)])), no_term);
    assert_eq!(malformed(&Message { index: 0, log_term: 1, ..message(MessageType::MsgAppend) }), no_term);
}

#[test]
fn numbers_that_would_overflow_are_refused() {
    for number in [MAX_NUMBER + 1, u64::MAX] {
        for message in [
            Message { term: number, ..append() },
            Message { index: number, ..append() },
            Message { commit: number, ..append() },
            Message { log_term: number, ..append() },
            Message { commit: number, ..message(MessageType::MsgHeartbeat) },
            Message { commit_term: number, ..message(MessageType::MsgRequestVote) },
            Message { reject_hint: number, ..message(MessageType::MsgAppendResponse) },
            Message { index: number, ..message(MessageType::MsgAppendResponse) },
        ] {
            assert_eq!(malformed(&message), "a term or an index is out of range");
        }
    }
    let leap = Message { term: 6 + MAX_TERM_INCREASE, ..message(MessageType::MsgHeartbeat) };
    assert_eq!(inconsistent(&mut follower(), leap), "the term is too far ahead");
}

#[test]
fn a_message_without_a_term_is_refused_unless_it_is_a_read() {
    for kind in [MessageType::MsgHeartbeat, MessageType::MsgAppend, MessageType::MsgRequestVote] {
        assert_eq!(malformed(&Message { term: 0, ..message(kind) }), "the term is missing");
    }
    assert_eq!(malformed(&Message { term: 5, ..read() }), "a read request must not have a term");
}

#[test]
fn a_read_carries_exactly_one_context() {
    for kind in [MessageType::MsgReadIndex, MessageType::MsgReadIndexResp] {
        let term = if kind == MessageType::MsgReadIndex { 0 } else { 5 };
        let with = |entries| Message { term, msg_type: kind.into(), entries, ..read() };
        assert_eq!(malformed(&with(vec![])), "the message must contain exactly one read");
        assert_eq!(malformed(&with(vec![entry(0, 0), entry(0, 0)])), "the message must contain exactly one read");
        assert_eq!(malformed(&with(vec![Entry::default()])), "the read has no context");
        let long = Entry { data: vec![0; MAX_CONTEXT_BYTES + 1], ..Entry::default() };
        assert_eq!(malformed(&with(vec![long])), "the read context is too long");
    }
}

#[test]
fn stray_snapshots_entries_and_long_contexts_are_refused() {
    let of_its_own = "the snapshot field does not match the message type";
    assert_eq!(malformed(&Message { snapshot: Some(Snapshot::default()), ..append() }), of_its_own);
    assert_eq!(malformed(&message(MessageType::MsgSnapshot)), of_its_own);
    let request = Message { request_snapshot: 1, ..message(MessageType::MsgAppendResponse) };
    assert_eq!(malformed(&request), "snapshot requests over Raft are not supported");
    for kind in [MessageType::MsgHeartbeat, MessageType::MsgRequestVote, MessageType::MsgAppendResponse] {
        let stray = Message { entries: vec![entry(1, 1)], ..message(kind) };
        assert_eq!(malformed(&stray), "this message type must not contain entries");
    }
    assert_eq!(
        malformed(&Message { entries: vec![entry(1, 1)], ..snapshot_announcement() }),
        "this message type must not contain entries"
    );
    let long = Message { context: vec![0; MAX_CONTEXT_BYTES + 1], ..message(MessageType::MsgHeartbeat) };
    assert_eq!(malformed(&long), "the context is too long");
}

#[test]
fn a_malformed_announcement_of_a_snapshot_is_refused() {
    let snapshot = |change: fn(&mut Snapshot)| {
        let mut message = snapshot_announcement();
        change(message.snapshot.as_mut().unwrap());
        malformed(&message)
    };
    assert_eq!(snapshot(|snapshot| snapshot.data.push(1)), "a snapshot announcement must not contain rows");
    assert_eq!(snapshot(|snapshot| snapshot.metadata = None), "the snapshot has no metadata");
    let metadata = |change: fn(&mut SnapshotMetadata)| {
        let mut message = snapshot_announcement();
        change(message.snapshot.as_mut().unwrap().metadata.as_mut().unwrap());
        malformed(&message)
    };
    let bounds = "the snapshot term or index is out of range";
    assert_eq!(metadata(|metadata| metadata.index = 0), bounds);
    assert_eq!(metadata(|metadata| metadata.index = MAX_NUMBER + 1), bounds);
    assert_eq!(metadata(|metadata| metadata.term = 0), bounds);
    assert_eq!(metadata(|metadata| metadata.term = 6), bounds);
    assert_eq!(metadata(|metadata| metadata.conf_state = None), "the snapshot has no membership");
    let servers = |change: fn(&mut ConfState)| {
        let mut message = snapshot_announcement();
        let metadata = message.snapshot.as_mut().unwrap().metadata.as_mut().unwrap();
        change(metadata.conf_state.as_mut().unwrap());
        malformed(&message)
    };
    assert_eq!(servers(|servers| servers.voters.clear()), "the snapshot has no voters");
    let joint = "the snapshot has a joint membership";
    assert_eq!(servers(|servers| servers.voters_outgoing.push(11)), joint);
    assert_eq!(servers(|servers| servers.learners_next.push(11)), joint);
    assert_eq!(servers(|servers| servers.auto_leave = true), joint);
    assert_eq!(servers(|servers| servers.voters.push(0)), "the snapshot lists the invalid server ID 0");
    assert_eq!(servers(|servers| servers.learners.push(0)), "the snapshot lists the invalid server ID 0");
    let twice = "the snapshot lists a server twice";
    assert_eq!(servers(|servers| servers.learners.push(11)), twice);
    assert_eq!(servers(|servers| servers.voters.push(12)), twice);
    let many = "the snapshot lists too many servers";
    assert_eq!(servers(|servers| servers.learners.extend(20..20 + MAX_SERVERS as u64)), many);
}

#[test]
fn inconsistent_snapshot_is_refused() {
    let with = |change: fn(&mut SnapshotMetadata)| {
        let mut message = snapshot_announcement();
        change(message.snapshot.as_mut().unwrap().metadata.as_mut().unwrap());
        message
    };
    let without_self = with(|metadata| metadata.conf_state.as_mut().unwrap().voters = vec![12]);
    assert_eq!(inconsistent(&mut follower(), without_self), "the snapshot does not list this server");
    let other = with(|metadata| (metadata.index, metadata.term) = (7, 5));
    assert_eq!(inconsistent(&mut follower(), other), "the message conflicts with committed entries");
    assert_eq!(inconsistent(&mut leader(), snapshot_announcement()), "the term is stale");
    assert!(follower().check_snapshot(&snapshot_announcement()).is_ok());
    assert!(leader().check_snapshot(&snapshot_announcement()).is_err());
    let mut driver = follower();
    let refused = driver.step(snapshot_announcement()).unwrap_err().to_string();
    assert!(refused.contains("was not fetched"), "{refused}");
    assert!(matches!(driver.step_snapshot(append()), Err(RefusedMessage::Malformed { .. })));
}

#[test]
fn first_of_two_concurrent_snapshots_is_installed() {
    let mut driver = follower();
    driver.step_snapshot(snapshot_announcement()).unwrap();
    let mut other = snapshot_announcement();
    let metadata = other.snapshot.as_mut().unwrap().metadata.as_mut().unwrap();
    metadata.conf_state.as_mut().unwrap().learners.clear();
    assert_eq!(inconsistent(&mut driver, other.clone()), "another snapshot is waiting to be installed");
    let installed = driver.next_batch().unwrap().install.unwrap().checkpoint;
    assert_eq!(Some(installed), announced_checkpoint(&snapshot_announcement()));
    driver.step_snapshot(other).unwrap();
}

#[test]
fn wrong_sender_or_recipient_is_refused() {
    let own = "the sender ID is zero or the ID of this server";
    assert_eq!(inconsistent(&mut follower(), Message { from: 11, ..append() }), own);
    assert_eq!(inconsistent(&mut follower(), Message { from: 0, ..append() }), own);
    assert_eq!(
        inconsistent(&mut follower(), Message { to: 13, ..append() }),
        "the message is addressed to another server"
    );
}

#[test]
fn conflict_with_committed_entries_is_refused_in_current_and_later_terms() {
    let contradicts = "the message conflicts with committed entries";
    let other = Message { index: 6, log_term: 3, entries: vec![entry(7, 5)], ..append() };
    for (index, log_term) in [(7, 3), (7, 5), (6, 2), (5, 2)] {
        let before = Message { index, log_term, entries: vec![], ..append() };
        assert_eq!(inconsistent(&mut follower(), before), contradicts, "{index} {log_term}");
    }
    assert_eq!(inconsistent(&mut follower(), other.clone()), contradicts);
    assert_eq!(inconsistent(&mut follower(), Message { term: 6, ..other.clone() }), contradicts);
    // Raft responds to an earlier term with its own term, whatever the message contains.
    leader().step(other).unwrap();
    // An uncommitted entry may be overwritten.
    let mut driver = follower();
    driver.step(Message { term: 6, entries: vec![entry(8, 6)], ..append() }).unwrap();
    assert_eq!(driver.status().last_index, 8);
}

#[test]
fn heartbeat_commit_beyond_the_disk_reports_a_lost_log() {
    let step = |term, commit| follower().step(Message { term, commit, ..message(MessageType::MsgHeartbeat) });
    let is_lost = |term, commit| matches!(step(term, commit), Err(RefusedMessage::LostLog(_)));
    assert!(is_lost(5, 10) && is_lost(6, 1) && !is_lost(6, 0) && !is_lost(4, 10));
}

#[test]
fn only_a_leader_sends_heartbeats_on_request() {
    let heartbeat_targets = |mut driver: Driver| {
        persist(&mut driver);
        driver.send_heartbeats();
        let sent = driver.next_batch().map_or_default(|batch| batch.send).into_iter();
        let heartbeats = sent.filter(|message| message.msg_type() == MessageType::MsgHeartbeat);
        heartbeats.map(|message| message.to).collect::<BTreeSet<_>>()
    };
    assert_eq!((heartbeat_targets(leader()), heartbeat_targets(follower())), ([12, 13, 14].into(), BTreeSet::new()));
}

#[test]
fn leader_refuses_acknowledgement_beyond_its_log() {
    let beyond = Message { term: 6, index: 11, ..message(MessageType::MsgAppendResponse) };
    assert_eq!(inconsistent(&mut leader(), beyond.clone()), "the message acknowledges entries that were never sent");
    leader().step(Message { reject: true, ..beyond }).unwrap();
}

#[test]
fn second_leader_in_a_term_is_refused() {
    let mut driver = follower();
    driver.step(append()).unwrap();
    for other in [Message { from: 13, ..append() }, Message { from: 13, ..message(MessageType::MsgHeartbeat) }] {
        assert_eq!(inconsistent(&mut driver, other), "another server is the leader of this term");
    }
    assert_eq!(
        inconsistent(&mut driver, Message { from: 13, ..snapshot_announcement() }),
        "another server is the leader of this term"
    );
    assert_eq!(
        inconsistent(&mut leader(), Message { term: 6, ..append() }),
        "another server is the leader of this term"
    );
    driver.step(Message { from: 13, term: 6, ..append() }).unwrap();
    assert_eq!(driver.soft_state().leader, Some(RaftId(13)));
}

#[test]
fn only_the_leader_answers_reads_and_transfers_leadership() {
    let response = Message { term: 5, msg_type: MessageType::MsgReadIndexResp.into(), ..read() };
    for message in [response, message(MessageType::MsgTimeoutNow)] {
        assert_eq!(inconsistent(&mut follower(), message.clone()), "the sender is not the leader");
        let mut led = follower();
        led.step(append()).unwrap();
        assert_eq!(inconsistent(&mut led, Message { from: 13, ..message.clone() }), "the sender is not the leader");
        assert_eq!(inconsistent(&mut led, Message { term: 6, ..message.clone() }), "the sender is not the leader");
        led.step(message).unwrap();
    }
}

#[test]
fn follower_does_not_forward_reads_of_other_servers() {
    let mut led = follower();
    led.step(append()).unwrap();
    assert_eq!(inconsistent(&mut led, Message { from: 13, ..read() }), "this server is not the leader");
    assert_eq!(inconsistent(&mut follower(), read()), "this server is not the leader");
}

#[test]
fn single_voter_does_not_campaign_before_its_log_is_persisted() {
    let membership = Membership { voters: [RaftId(11)].into(), learners: [RaftId(12)].into() };
    let hard_state = HardState { term: 5, ..HardState::default() };
    let recovered = Recovered { hard_state, membership, ..Recovered::default() };
    let mut driver = Driver::new(DriverSettings::new(RaftId(11), 0), recovered).unwrap();
    let first = Message { entries: vec![entry(1, 5)], ..message(MessageType::MsgAppend) };
    driver.step(first).unwrap();
    // No batch has returned the entry yet.
    (0..2 * ELECTION_TICKS).for_each(|_| driver.tick());
    driver.campaign_if_sole_voter();
    assert_eq!(driver.soft_state().role, RaftRole::Follower);
    persist(&mut driver);
    (0..2 * ELECTION_TICKS).for_each(|_| driver.tick());
    assert_eq!(driver.soft_state().role, RaftRole::Leader);
}

proptest! {
    #[test]
    fn arbitrary_numbers_never_cause_a_panic(
        kind in -2..25i32, numbers in proptest::array::uniform6(any::<u64>()), index in any::<u64>(), term in any::<u64>()
    ) {
        let [message_term, log_term, at, commit, commit_term, reject_hint] = numbers;
        let message = Message {
            msg_type: kind, to: 11, from: 12, term: message_term, log_term, index: at, entries: vec![entry(index, term)],
            commit, commit_term, reject_hint, ..Message::default()
        };
        let _ = follower().step(message);
    }
}
