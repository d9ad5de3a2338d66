//! Elections end, and soon.

use blixard_core::driver::{DriverSettings, Membership, Message, RaftRole, Recovered};
use blixard_model::types::RaftId;
use blixard_testkit::log_image::Image;
use blixard_testkit::sim::raft::Replica;
use raft::eraftpb::MessageType;

use super::for_each_seed;
use super::world::{Millis, World};

/// Kills the leader, and returns the time and the number of terms until the next one grants leases.
fn election(mut world: World) -> (Millis, u64) {
    let term = world.term();
    let leader = world.leader().unwrap();
    world.kill(leader);
    (world.until_replaced(leader), world.term() - term)
}

#[test]
fn healthy_servers_replace_a_dead_leader_within_two_seconds() {
    for_each_seed(|seed| {
        let (took, _) = election(World::of_three(seed));
        assert!(took <= 2000, "{took} ms");
    });
}

#[test]
fn long_round_trips_cause_no_split_vote() {
    for_each_seed(|seed| {
        let mut world = World::of_three(seed);
        world.round_trip = 500..=500;
        assert_eq!(election(world).1, 1);
    });
}

#[test]
fn an_election_ends_although_a_sync_outlasts_the_timeout() {
    for_each_seed(|seed| {
        let mut world = World::of_three(seed);
        world.set_all_sync_times(5000..=5000);
        let (_, terms) = election(world);
        assert!(terms <= 3, "{terms} terms");
    });
}

#[test]
fn a_voter_campaigns_in_place_of_a_candidate_that_gives_up() {
    let membership = Membership { voters: [1, 2, 3].map(RaftId).into(), ..Membership::default() };
    let checkpoint = Recovered { membership, ..Recovered::default() }.checkpoint();
    let mut log = Image::default();
    let mut voter = Replica::start(DriverSettings::new(RaftId(1), 0), &log, checkpoint);
    let mut is_granted = |voter: &mut Replica, kind: MessageType, term| {
        voter.driver.step(Message { msg_type: kind.into(), from: 2, to: 1, term, ..Message::default() }).unwrap();
        let mut sent = voter.next_batch().map_or_default(|batch| batch.send);
        sent.extend(voter.persist(&mut log));
        sent.iter().any(|message| message.msg_type() == raft::vote_resp_msg_type(kind) && !message.reject)
    };
    assert!(is_granted(&mut voter, MessageType::MsgRequestVote, 1));
    assert!(!is_granted(&mut voter, MessageType::MsgRequestPreVote, 2));
    voter.driver.tick();
    assert_eq!(voter.driver.soft_state().role, RaftRole::Candidate);
    // It may lose because its log is shorter, and must then let the other server win.
    for from in [2, 3] {
        let msg_type = MessageType::MsgRequestPreVoteResponse.into();
        voter.driver.step(Message { msg_type, from, to: 1, term: 1, reject: true, ..Message::default() }).unwrap();
    }
    assert!(is_granted(&mut voter, MessageType::MsgRequestPreVote, 2));
}
