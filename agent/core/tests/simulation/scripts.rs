//! Edge cases of the protocol, as short scripted scenarios. Some are compared with golden traces.

use std::collections::BTreeSet;

use blixard_core::driver::{
    Driver, DriverSettings, Membership, MembershipChange, Message, PeerStatus, ProposalOutcome, RaftRole, ReadError,
    Recovered, RefusedMessage, RefusedProposal, WalWrite,
};
use blixard_model::types::{NodeId, RaftId};
use raft::eraftpb::{Entry, HardState, MessageType};

use super::disk::LogDisk;
use super::mutations::Mutation;
use super::world::{ELECTION_TICKS, FOUNDER, MILLISECOND, SECOND, TICK, World};

pub fn three(seed: u64) -> World {
    World::of_voters(seed, 3, Mutation::None)
}

pub fn other_than(world: &World, ids: &[RaftId]) -> RaftId {
    world.ids().into_iter().find(|id| !ids.contains(id)).unwrap()
}

/// Proposes a command, and waits until every running server has applied it.
pub fn applied_everywhere(world: &mut World, leader: RaftId) -> Vec<u8> {
    let command = world.propose(leader).unwrap();
    world.until("apply on all servers", |world| {
        world.running().iter().all(|id| world.servers[id].commands().last() == Some(&command))
    });
    command
}

pub fn acknowledged(world: &mut World, command: &[u8]) -> u64 {
    world.until("an acknowledgement", |world| world.facts.acknowledged.contains_key(command));
    world.facts.acknowledged[command].index
}

/// Asserts that the events since `from` match the golden trace.
#[track_caller]
pub fn assert_golden_trace(world: &World, from: usize, golden: &str) {
    let trace = world.trace[from..].join("\n") + "\n";
    assert_eq!(trace, golden, "the trace is now:\n{trace}");
}

#[test]
fn single_voter_commits_its_writes_and_continues_after_a_restart() {
    let mut world = World::bootstrapped(1);
    world.run_for(SECOND);
    let from = world.trace.len();
    let first = world.propose(FOUNDER).unwrap();
    assert_eq!(acknowledged(&mut world, &first), 2);
    assert_golden_trace(&world, from, include_str!("traces/one_voter.txt"));
    world.crash(FOUNDER);
    world.start(FOUNDER);
    let leader = world.elect();
    let second = applied_everywhere(&mut world, leader);
    assert_eq!(world.servers[&FOUNDER].commands(), [first, second]);
}

#[test]
fn an_election_goes_through_pre_votes_votes_and_an_empty_entry() {
    let mut world = three(13);
    world.elect();
    assert_golden_trace(&world, 0, include_str!("traces/election.txt"));
}

#[test]
fn leadership_transfer_reaches_its_target_and_blocks_proposals() {
    let mut world = three(10);
    let old = world.elect();
    world.run_for(SECOND);
    let new = other_than(&world, &[old]);
    let from = world.trace.len();
    world.with(old, |server| server.driver().transfer_leader(new)).unwrap();
    assert_eq!(world.with(old, |server| server.driver().propose(vec![1])), Err(RefusedProposal::Busy));
    world.until("the new leader", |world| world.status(new).soft.role == RaftRole::Leader);
    assert_eq!((world.elect(), world.status(old).soft.role), (new, RaftRole::Follower));
    assert_golden_trace(&world, from, include_str!("traces/transfer.txt"));
}

#[test]
fn a_busy_leader_sends_few_commit_notices_and_the_last_within_a_tick() {
    // The load ends in each phase of the heartbeat interval.
    for writes in (200..250).step_by(10) {
        let mut world = three(10);
        let leader = world.elect();
        let from = world.trace.len();
        let mut last = 0;
        for _ in 0..writes {
            let command = world.propose(leader).unwrap();
            last = acknowledged(&mut world, &command);
        }
        let notices =
            world.trace[from..].iter().filter(|line| line.contains("MsgAppend ") && !line.contains("entries"));
        assert!(notices.count() < writes / 2);
        world.run_for(TICK + 2 * MILLISECOND);
        assert!(world.ids().into_iter().all(|id| world.status(id).commit == last), "after {writes} writes");
    }
}

/// Returns a world, its leader, and a server that has been down since before the leader's first retained entry.
fn with_a_laggard() -> (World, RaftId, RaftId) {
    let mut world = three(4);
    let leader = world.elect();
    let laggard = other_than(&world, &[leader]);
    world.crash(laggard);
    for _ in 0..120 {
        applied_everywhere(&mut world, leader);
    }
    (world, leader, laggard)
}

#[test]
fn lagging_follower_gets_a_snapshot_and_later_entries_after_compaction() {
    let (mut world, leader, laggard) = with_a_laggard();
    let from = world.trace.len();
    world.start(laggard);
    world.until("a snapshot", |world| world.facts.counts.snapshots > 0);
    world
        .until("catch-up of the lagging server", |world| world.status(laggard).applied == world.facts.last_committed());
    assert_golden_trace(&world, from, include_str!("traces/laggard.txt"));
    applied_everywhere(&mut world, leader);
    world.facts.nothing_acknowledged_is_lost(&world.servers[&laggard]);
}

#[test]
fn snapshot_survives_a_crash_and_is_checkpointed_without_further_entries() {
    let (mut world, _, laggard) = with_a_laggard();
    world.start(laggard);
    world.until("a snapshot", |world| world.facts.counts.snapshots > 0);
    world.isolate(laggard);
    let held = world.servers[&laggard].store.checkpoint.clone();
    for _ in 0..2 {
        world.crash(laggard);
        world.start(laggard);
        assert!(world.servers[&laggard].store.installed && world.status(laggard).applied == held.position.index);
    }
    world.until("a checkpoint", |world| !world.servers[&laggard].store.installed);
    assert_eq!(world.servers[&laggard].store.checkpoint, held);
}

#[test]
fn leader_retains_entries_for_an_active_lagging_follower() {
    let mut world = three(4);
    let leader = world.elect();
    let laggard = other_than(&world, &[leader]);
    let other = other_than(&world, &[leader, laggard]);
    world.isolate(laggard);
    // Propose all commands at once, so that the server is back before the leader considers it inactive.
    let commands: Vec<_> = (0..30).map(|_| world.propose(leader).unwrap()).collect();
    let lacks = world.status(laggard).last_index + 1;
    world.until("apply on the other servers", |world| {
        [leader, other].iter().all(|id| world.servers[id].commands() == commands)
    });
    world.heal();
    let is_missed = |peer: &PeerStatus| peer.id == laggard && !peer.recently_active;
    assert!(!world.status(leader).peers.iter().any(is_missed), "the lagging peer was unreachable for too long");
    assert!(world.status(other).first_index > lacks, "nothing is retained for a lagging peer");
    world.until("catch-up of the lagging server", |world| world.servers[&laggard].commands() == commands);
    assert_eq!(world.facts.counts.snapshots, 0);
}

#[test]
fn only_the_leader_accepts_proposals_and_followers_name_it() {
    let mut world = three(3);
    let propose = |world: &mut World, id, command| world.with(id, |server| server.driver().propose(command));
    assert_eq!(propose(&mut world, RaftId(1), vec![1]), Err(RefusedProposal::NotLeader { leader: None }));
    let leader = world.elect();
    let follower = other_than(&world, &[leader]);
    assert_eq!(propose(&mut world, follower, vec![1]), Err(RefusedProposal::NotLeader { leader: Some(leader) }));
    assert_eq!(propose(&mut world, leader, vec![]), Err(RefusedProposal::Empty));
    let long = vec![0; blixard_model::command::MAX_BYTES + 1];
    assert!(matches!(propose(&mut world, leader, long), Err(RefusedProposal::TooLong { .. })));
}

#[test]
fn leader_is_busy_at_the_uncommitted_size_limit() {
    let settings =
        DriverSettings { max_message_bytes: 100, max_uncommitted_bytes: 100, ..DriverSettings::new(FOUNDER, 0) };
    let mut driver = Driver::new(settings, Recovered::uninitialised(FOUNDER)).unwrap();
    let mut log = LogDisk::default();
    driver.campaign_if_sole_voter();
    for _ in 0..2 {
        driver.propose(vec![1; 60]).unwrap();
        assert_eq!(driver.propose(vec![1; 60]), Err(RefusedProposal::Busy));
        // The server's own disk is the quorum.
        let write = driver.next_batch().unwrap().write;
        let durable = WalWrite::write_all(write.into_iter().collect(), &mut log).unwrap().unwrap();
        driver.persisted(durable);
        assert!(!driver.next_batch().unwrap().committed.is_empty());
    }
}

#[test]
fn isolated_leaders_proposal_is_superseded_by_its_successor() {
    let mut world = three(4);
    let old = world.elect();
    applied_everywhere(&mut world, old);
    world.isolate(old);
    let lost = world.propose(old).unwrap();
    world.until("a successor", |world| world.leader().is_some_and(|id| id != old));
    world.until("step-down of the old leader", |world| world.status(old).soft.role != RaftRole::Leader);
    let new = world.leader().unwrap();
    let taken = world.propose(new).unwrap();
    world.heal();
    world.until("an outcome", |world| {
        world.servers[&old].outcomes.contains(&(lost.clone(), ProposalOutcome::Superseded))
    });
    acknowledged(&mut world, &taken);
    assert!(!world.facts.acknowledged.contains_key(&lost));
}

#[test]
fn partitioned_server_does_not_depose_the_leader_on_return() {
    let mut world = three(5);
    let leader = world.elect();
    let term = world.status(leader).term;
    let lonely = other_than(&world, &[leader]);
    world.isolate(lonely);
    world.run_for(5 * SECOND);
    assert_eq!(world.status(lonely).term, term, "pre-vote keeps the term unchanged");
    world.heal();
    world.run_for(SECOND);
    assert_eq!((world.leader(), world.status(leader).term), (Some(leader), term));
}

#[test]
fn restarted_server_that_receives_nothing_does_not_depose_the_leader() {
    let mut world = three(5);
    let leader = world.elect();
    let term = world.status(leader).term;
    let restarted = other_than(&world, &[leader]);
    world.crash(restarted);
    world.start(restarted);
    // The others receive its messages, but their messages to it are lost.
    world.network.cut.extend(world.ids().into_iter().map(|id| (id, restarted)));
    world.until("candidacy of the restarted server", |world| world.status(restarted).soft.role == RaftRole::Candidate);
    world.run_for(SECOND);
    assert_eq!((world.leader(), world.status(leader).term), (Some(leader), term));
    world.heal();
    world.until("leader for the restarted server", |world| world.status(restarted).soft.leader == Some(leader));
    assert_eq!((world.leader(), world.status(leader).term), (Some(leader), term));
}

#[test]
fn servers_that_all_start_at_once_mostly_have_a_leader_within_one_timeout() {
    let took = (0..100).map(|seed| {
        let mut world = three(seed);
        world.elect();
        world.ids().into_iter().for_each(|id| world.crash(id));
        world.ids().into_iter().for_each(|id| world.start(id));
        let started = world.now;
        world.until("leader", |world| world.leader().is_some());
        world.now - started
    });
    let mut took: Vec<_> = took.collect();
    took.sort_unstable();
    assert!(took[took.len() / 2] < TICK * u64::from(ELECTION_TICKS), "{took:?}");
}

#[test]
fn candidate_waits_for_its_disk_before_campaigning_again() {
    let terms = (0..100).map(|seed| {
        let mut world = three(seed);
        // Two sequential syncs, for the candidate's vote and a peer's, take longer than some election timeouts.
        world.servers.values_mut().for_each(|server| server.sync_time = TICK * u64::from(ELECTION_TICKS - 1));
        world.until("leader", |world| world.leader().is_some());
        world.status(world.leader().unwrap()).term
    });
    let mut terms: Vec<_> = terms.collect();
    terms.sort_unstable();
    assert_eq!(terms[terms.len() / 2], 1, "{terms:?}");
}

#[test]
fn leader_keeps_followers_whose_disks_are_slower_than_the_election_timeout() {
    for seed in 0..20 {
        let mut world = three(seed);
        let leader = world.elect();
        let term = world.status(leader).term;
        let followers = world.servers.values_mut().filter(|server| server.id != leader);
        followers.for_each(|server| server.sync_time = 3 * TICK * u64::from(ELECTION_TICKS));
        for _ in 0..5 {
            let command = world.propose(leader).expect("the leader accepts proposals");
            acknowledged(&mut world, &command);
        }
        assert_eq!((world.leader(), world.status(leader).term), (Some(leader), term), "seed {seed}");
    }
}

#[test]
fn heartbeat_response_waits_for_its_term_but_not_for_other_writes() {
    let membership = Membership { voters: [1, 2, 3].map(RaftId).into(), ..Membership::default() };
    let recovered = Recovered { membership, ..Recovered::uninitialised(FOUNDER) };
    let mut driver = Driver::new(DriverSettings::new(FOUNDER, 0), recovered).unwrap();
    let mut log = LogDisk::default();
    let from_leader =
        |kind: MessageType| Message { msg_type: kind.into(), from: 2, to: 1, term: 1, ..Message::default() };
    let kinds = |messages: &[Message]| messages.iter().map(Message::msg_type).collect::<Vec<_>>();

    driver.step(from_leader(MessageType::MsgHeartbeat)).unwrap();
    let batch = driver.next_batch().unwrap();
    assert_eq!(kinds(&batch.send), []);
    let durable = WalWrite::write_all(batch.write.into_iter().collect(), &mut log).unwrap().unwrap();
    assert_eq!(kinds(&driver.persisted(durable)), [MessageType::MsgHeartbeatResponse]);

    let entries = vec![Entry { index: 1, term: 1, ..Entry::default() }];
    driver.step(Message { entries, ..from_leader(MessageType::MsgAppend) }).unwrap();
    let write = driver.next_batch().unwrap().write;
    driver.step(from_leader(MessageType::MsgHeartbeat)).unwrap();
    assert_eq!(kinds(&driver.next_batch().unwrap().send), [MessageType::MsgHeartbeatResponse]);
    let durable = WalWrite::write_all(write.into_iter().collect(), &mut log).unwrap().unwrap();
    assert_eq!(kinds(&driver.persisted(durable)), [MessageType::MsgAppendResponse]);
}

#[test]
fn rolled_back_disk_is_detected_despite_a_longer_log_and_earlier_appends() {
    let membership = Membership { voters: [1, 2, 3].map(RaftId).into(), ..Membership::default() };
    let entry = |index, term| Entry { index, term, ..Entry::default() };
    let entries = (1..10).map(|index| entry(index, 1)).collect();
    let hard_state = HardState { term: 1, ..HardState::default() };
    let recovered = Recovered { membership, entries, hard_state, ..Recovered::uninitialised(FOUNDER) };
    let mut driver = Driver::new(DriverSettings::new(FOUNDER, 0), recovered).unwrap();
    let mut log = LogDisk::default();
    let mut receive = |kind: MessageType, at: (u64, u64), entries, commit| {
        let (index, log_term) = at;
        let from_leader = Message { msg_type: kind.into(), from: 2, to: 1, term: 2, ..Message::default() };
        let result = driver.step(Message { index, log_term, entries, commit, ..from_leader });
        let turns = std::iter::from_fn(|| driver.next_batch());
        let durable = WalWrite::write_all(turns.filter_map(|batch| batch.write).collect(), &mut log).unwrap();
        if let Some(durable) = durable {
            driver.persisted(durable);
        }
        result
    };
    let is_lost = |result| matches!(result, Err(RefusedMessage::LostLog(_)));
    // The leader holds an acknowledgement from this server for more than this probe would match.
    receive(MessageType::MsgAppend, (8, 2), vec![], 8).unwrap();
    assert!(is_lost(receive(MessageType::MsgHeartbeat, (0, 0), vec![], 8)));
    // The server has acknowledged only up to index 5 since it started.
    receive(MessageType::MsgAppend, (5, 1), vec![], 5).unwrap();
    receive(MessageType::MsgHeartbeat, (0, 0), vec![], 5).unwrap();
    assert!(is_lost(receive(MessageType::MsgHeartbeat, (0, 0), vec![], 6)));
    receive(MessageType::MsgAppend, (5, 1), vec![entry(6, 2)], 5).unwrap();
    receive(MessageType::MsgHeartbeat, (0, 0), vec![], 6).unwrap();
}

#[test]
fn learner_replicates_the_log_and_is_promoted_only_once_caught_up() {
    let mut world = World::bootstrapped(6);
    for _ in 0..40 {
        applied_everywhere(&mut world, FOUNDER);
    }
    let joiner = RaftId(2);
    world.change(FOUNDER, MembershipChange::AddLearner(joiner)).unwrap();
    world.run_for(100 * MILLISECOND);
    for id in [joiner, RaftId(9)] {
        assert_eq!(world.change(FOUNDER, MembershipChange::Promote(id)), Err(RefusedProposal::NotCaughtUp { id }));
    }
    world.install(joiner);
    let keeps_up = |world: &World| world.status(FOUNDER).peers.iter().all(|peer| peer.caught_up);
    world.until("a learner that keeps up", keeps_up);
    world.until("catch-up of the new server", |world| world.servers[&joiner].commands().len() == 40);
    assert_eq!(world.facts.counts.snapshots, 1, "the log's beginning was cut");
    world.change(FOUNDER, MembershipChange::Promote(joiner)).unwrap();
    let both = BTreeSet::from([FOUNDER, joiner]);
    world.until("two voters", |world| world.ids().iter().all(|id| world.status(*id).membership.voters == both));
    assert!(world.status(joiner).membership.learners.is_empty());
}

#[test]
fn membership_changes_are_serialised_and_a_leader_cannot_remove_itself() {
    let mut world = three(7);
    let leader = world.elect();
    world.change(leader, MembershipChange::AddLearner(RaftId(8))).unwrap();
    let second = world.change(leader, MembershipChange::AddLearner(RaftId(9)));
    assert_eq!(second, Err(RefusedProposal::ChangePending));
    world.until("the first", |world| world.status(leader).membership.learners.len() == 1);
    let itself = world.change(leader, MembershipChange::Remove(leader));
    assert_eq!(itself, Err(RefusedProposal::RemovesLeader { id: leader }));
}

#[test]
fn removed_server_leaves_only_once_its_removal_is_durable() {
    let mut world = World::of_voters(3, 2, Mutation::None);
    let leader = world.elect();
    let removed = other_than(&world, &[leader]);
    world.change(leader, MembershipChange::Remove(removed)).unwrap();
    world.until("the removal", |world| world.status(leader).membership.voters.len() == 1);
    let may_go = |world: &World| world.servers[&leader].notifies_removal(NodeId(removed.0), removed);
    assert!(
        !may_go(&world),
        "a crash could lose the removal's commit, and the server would be needed to commit it again"
    );
    world.until("removal notification", may_go);
    world.crash(leader);
    world.crash(removed);
    world.start(leader);
    assert_eq!(world.elect(), leader);
    applied_everywhere(&mut world, leader);
}

#[test]
fn leader_removed_by_its_predecessor_steps_down_and_the_others_continue() {
    let mut world = three(8);
    let old = world.elect();
    let removed = other_than(&world, &[old]);
    let third = other_than(&world, &[old, removed]);
    // The removal reaches the removed server, and no server knows yet that it committed.
    world.isolate(third);
    world.change(old, MembershipChange::Remove(removed)).unwrap();
    world.until("the entry", |world| world.servers[&removed].log.durable.last() == world.status(old).last_index);
    world.crash(old);
    world.heal();
    world.until("the removal", |world| world.status(removed).membership.voters.len() == 2);
    assert_eq!(world.status(removed).soft.role, RaftRole::Follower, "only it could lead, and it did");
    world.start(old);
    world.until("a leader among those left", |world| {
        world.leader().is_some_and(|id| id != removed && world.status(id).membership.voters.len() == 2)
    });
    let leader = world.leader().unwrap();
    let command = world.propose(leader).unwrap();
    acknowledged(&mut world, &command);
}

#[test]
fn reads_are_answered_on_the_leader_and_on_a_follower() {
    let mut world = three(9);
    let read = world.with(RaftId(1), |server| server.driver().read_index());
    assert_eq!(read, Err(ReadError::NoLeader));
    let leader = world.elect();
    let follower = other_than(&world, &[leader]);
    applied_everywhere(&mut world, leader);
    for (id, answered) in [(leader, 1), (follower, 2)] {
        world.read(id);
        world.until("an answer", |world| world.facts.counts.reads == answered);
    }
}

#[test]
#[should_panic(expected = "the node must stop")]
fn failed_write_is_never_skipped() {
    let mut driver = Driver::new(DriverSettings::new(FOUNDER, 0), Recovered::uninitialised(FOUNDER)).unwrap();
    driver.campaign_if_sole_voter();
    drop(driver.next_batch().unwrap().write.unwrap());
    driver.propose(vec![1]).unwrap();
    let write = driver.next_batch().unwrap().write.unwrap();
    let durable = WalWrite::write_all(vec![write], &mut LogDisk::default()).unwrap().unwrap();
    let _ = driver.persisted(durable);
}
