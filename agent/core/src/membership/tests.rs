//! Tests of individual membership steps.

use blixard_model::command::{Command, InstancePhase, ManifestOrigin, Reply};
use blixard_model::types::ClusterEpoch;

use super::*;
use crate::driver::{PeerDisk, PeerStatus, RaftRole, SoftState};
use crate::state::InitialNode;
use crate::state::tests::{Fixture, manifest, new_node, vm};

mod model;

fn status(voters: &[u64], learners: &[u64], caught_up: &[u64]) -> DriverStatus {
    let ids = |ids: &[u64]| ids.iter().copied().map(RaftId).collect::<BTreeSet<_>>();
    let peer = |id: &RaftId| PeerStatus {
        id: *id,
        matched: 9,
        recently_active: true,
        disk: PeerDisk::Writing,
        caught_up: caught_up.contains(&id.0),
        ack_delay_ticks: 0,
    };
    let peers = ids(voters).union(&ids(learners)).filter(|id| id.0 != 1).map(peer).collect();
    DriverStatus {
        soft: SoftState { role: RaftRole::Leader, leader: Some(RaftId(1)) },
        term: 1,
        commit: 9,
        applied: 9,
        first_index: 1,
        last_index: 9,
        membership: Membership { voters: ids(voters), learners: ids(learners) },
        peers,
    }
}

fn next(state: &State, status: &DriverStatus) -> Option<MembershipStep> {
    next_step(state, RaftId(1), status, |_| false)
}

/// Returns a cluster of three nodes in which `node` is being removed.
fn without(node: u64) -> State {
    let mut fixture = Fixture::of_nodes(3);
    let command = Command::RemoveNode { node: NodeId(node), dead: false, abandon_volumes: false };
    assert_eq!(fixture.propose(command), Reply::Done);
    fixture.state
}

fn silent(status: DriverStatus, silent: &[u64]) -> DriverStatus {
    let quiet = |peer: PeerStatus| PeerStatus { recently_active: !silent.contains(&peer.id.0), ..peer };
    DriverStatus { peers: status.peers.into_iter().map(quiet).collect(), ..status }
}

fn added(raft: u64) -> MembershipStep {
    MembershipStep::Change(MembershipChange::AddLearner(RaftId(raft)))
}

fn promoted(raft: u64) -> MembershipStep {
    MembershipStep::Change(MembershipChange::Promote(RaftId(raft)))
}

fn removed(raft: u64) -> MembershipStep {
    MembershipStep::Change(MembershipChange::Remove(RaftId(raft)))
}

/// Returns a cluster in which no node is declared a server.
fn auto(count: u64) -> Fixture {
    Fixture::of(count, NodeRole::Auto)
}

fn set_servers(fixture: &mut Fixture, servers: usize) {
    let mut manifest = manifest(&[]);
    manifest.cluster.servers = servers;
    fixture.propose(Command::OfferManifest { manifest, from: ManifestOrigin::User("test".to_owned()) });
}

#[test]
fn a_new_server_becomes_a_learner_first() {
    assert_eq!(next(&Fixture::of_nodes(2).state, &status(&[1], &[], &[])), Some(added(2)));
}

#[test]
fn learners_are_promoted_once_enough_have_caught_up_for_an_odd_count() {
    let state = auto(3).state;
    assert_eq!(next(&state, &status(&[1], &[2], &[2])), Some(added(3)));
    assert_eq!(next(&state, &status(&[1], &[2, 3], &[2])), None);
    assert_eq!(next(&state, &status(&[1], &[2, 3], &[2, 3])), Some(promoted(2)));
    assert_eq!(next(&state, &status(&[1, 2], &[3], &[2, 3])), Some(promoted(3)));
    assert_eq!(next(&state, &status(&[1, 2, 3], &[], &[])), None);
}

#[test]
fn a_node_from_an_earlier_epoch_is_no_server_until_it_rejoins() {
    let mut fixture = Fixture::of_nodes(2);
    let (_, own) = fixture.begin_epoch(InitialNode::Survivor(NodeId(1))).unwrap();
    let alone = DriverStatus { membership: Membership::bootstrapped_by(own), ..status(&[], &[], &[]) };
    assert_eq!(next_step(&fixture.state, own, &alone, |_| false), None);
    fixture.propose(Command::Rejoin { host: new_node(2), was_in: ClusterEpoch::FIRST });
    assert_eq!(next_step(&fixture.state, own, &alone, |_| false), Some(added(4)));
}

#[test]
fn with_two_hosts_one_is_a_voter_and_one_a_learner() {
    assert_eq!(next(&auto(2).state, &status(&[1], &[2], &[2])), None);
}

#[test]
fn the_two_remaining_voters_of_three_both_stay() {
    assert_eq!(next(&auto(2).state, &status(&[1, 2], &[], &[])), None);
}

#[test]
fn a_fourth_host_is_a_worker_until_a_server_is_lost_and_then_takes_its_place() {
    let mut fixture = auto(4);
    assert_eq!(fixture.state.nodes()[&NodeId(4)].raft, None);
    let lost = |id| id == NodeId(3);
    let step = |fixture: &Fixture, status: &DriverStatus| next_step(&fixture.state, RaftId(1), status, lost);
    let all = silent(status(&[1, 2, 3], &[], &[]), &[3]);
    assert_eq!(next(&fixture.state, &all), None, "the unreachable server may return");
    assert_eq!(step(&fixture, &all), Some(MembershipStep::AddServer(NodeId(4))));
    fixture.decide(Command::AddServer { node: NodeId(4) });
    assert_eq!(step(&fixture, &all), Some(added(4)));
    let learning = |caught_up: &[u64]| silent(status(&[1, 2, 3], &[4], caught_up), &[3]);
    assert_eq!(step(&fixture, &learning(&[])), None, "the lost server's vote is not needed yet");
    assert_eq!(step(&fixture, &learning(&[4])), Some(removed(3)));
    fixture.remove_server(RaftId(3));
    assert_eq!(step(&fixture, &status(&[1, 2], &[4], &[4])), Some(promoted(4)));
    assert_eq!(next(&fixture.state, &status(&[1, 2, 4], &[], &[])), None, "the old one, should it return, is a worker");
}

#[test]
fn a_replacement_in_progress_continues_under_a_new_leader() {
    let mut fixture = auto(7);
    set_servers(&mut fixture, 5);
    for node in [4, 5].map(NodeId) {
        fixture.decide(Command::AddServer { node });
    }
    // Of the two unreachable nodes, the replacement is for the one that has been unreachable longer.
    for node in [5, 4].map(NodeId) {
        fixture.decide(Command::SetNodeAlive { node, alive: false });
    }
    let all = silent(status(&[1, 2, 3, 4, 5], &[], &[]), &[4, 5]);
    assert_eq!(next(&fixture.state, &all), None, "neither is lost yet");
    fixture.decide(Command::AddServer { node: NodeId(6) });
    assert_eq!(next(&fixture.state, &all), Some(added(6)));
    let learning = |caught_up: &[u64]| silent(status(&[1, 2, 3, 4, 5], &[6], caught_up), &[4, 5]);
    assert_eq!(next(&fixture.state, &learning(&[])), None);
    assert_eq!(next(&fixture.state, &learning(&[6])), Some(removed(5)));
    fixture.decide(Command::SetNodeAlive { node: NodeId(4), alive: true });
    fixture.decide(Command::SetNodeAlive { node: NodeId(5), alive: true });
    assert_eq!(
        next(&fixture.state, &learning(&[6])),
        Some(removed(6)),
        "the servers return before the learner is promoted"
    );
}

#[test]
fn without_another_host_a_lost_server_keeps_its_vote() {
    let state = auto(3).state;
    let all = silent(status(&[1, 2, 3], &[], &[]), &[3]);
    assert_eq!(next_step(&state, RaftId(1), &all, |id| id == NodeId(3)), None);
    let mut fixture = auto(4);
    fixture.decide(Command::SetNodeAlive { node: NodeId(4), alive: false });
    assert_eq!(next_step(&fixture.state, RaftId(1), &all, |id| id == NodeId(3)), None, "the other one is unavailable");
}

#[test]
fn two_extra_servers_are_promoted_together_and_removed_one_by_one() {
    let mut fixture = auto(4);
    let three = status(&[1, 2, 3], &[], &[]);
    set_servers(&mut fixture, 5);
    assert_eq!(next(&fixture.state, &three), Some(MembershipStep::AddServer(NodeId(4))));
    fixture.decide(Command::AddServer { node: NodeId(4) });
    assert_eq!(
        next(&fixture.state, &status(&[1, 2, 3], &[4], &[4])),
        None,
        "four voters tolerate no more failures than three"
    );
    fixture.join(5, NodeRole::Auto);
    assert_eq!(next(&fixture.state, &status(&[1, 2, 3], &[4, 5], &[4, 5])), Some(promoted(4)));
    assert_eq!(next(&fixture.state, &status(&[1, 2, 3, 4], &[5], &[5])), Some(promoted(5)));
    set_servers(&mut fixture, 3);
    let five = status(&[1, 2, 3, 4, 5], &[], &[]);
    assert_eq!(next(&fixture.state, &five), Some(removed(4)));
    fixture.remove_server(RaftId(4));
    assert_eq!(next(&fixture.state, &status(&[1, 2, 3, 5], &[], &[])), Some(removed(5)));
    fixture.remove_server(RaftId(5));
    assert_eq!(next(&fixture.state, &three), None);
}

#[test]
fn a_server_that_is_declared_a_worker_gives_its_vote_to_another_host_first() {
    let mut fixture = auto(4);
    fixture.register(2, NodeRole::Worker);
    assert_eq!(next(&fixture.state, &status(&[1, 2, 3], &[], &[])), Some(MembershipStep::AddServer(NodeId(4))));
    fixture.decide(Command::AddServer { node: NodeId(4) });
    assert_eq!(next(&fixture.state, &status(&[1, 2, 3], &[4], &[4])), Some(promoted(4)));
    assert_eq!(next(&fixture.state, &status(&[1, 2, 3, 4], &[], &[])), Some(removed(2)));
    fixture.remove_server(RaftId(2));
    assert_eq!(next(&fixture.state, &status(&[1, 3, 4], &[], &[])), None);
}

#[test]
fn a_declared_server_without_a_vote_is_a_spare_and_is_the_first_to_get_one() {
    let mut fixture = auto(4);
    fixture.join(5, NodeRole::Server);
    let lost = |id| id == NodeId(3);
    assert_eq!(next(&fixture.state, &status(&[1, 2, 3], &[], &[])), Some(added(4)), "the raft id of node 5");
    let all = silent(status(&[1, 2, 3], &[4], &[4]), &[3]);
    assert_eq!(next(&fixture.state, &all), None);
    assert_eq!(next_step(&fixture.state, RaftId(1), &all, lost), Some(removed(3)));
}

#[test]
fn a_leaving_node_loses_its_vote_permanently() {
    let state = without(3);
    assert_eq!(next(&state, &status(&[1, 2, 3], &[], &[])), Some(removed(3)));
    assert_eq!(next(&state, &status(&[1, 2], &[3], &[3])), Some(removed(3)), "a learner, too");
    assert_eq!(next(&state, &status(&[1, 2], &[], &[])), None);
}

#[test]
fn a_leaving_node_votes_until_it_is_empty_or_replaced() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", vm("web", 3))]);
    fixture.settle();
    for web in ["web-0", "web-1", "web-2"] {
        fixture.report(web, InstancePhase::Running);
    }
    let command = Command::RemoveNode { node: NodeId(3), dead: false, abandon_volumes: false };
    assert_eq!(fixture.propose(command), Reply::Done);
    let all = status(&[1, 2, 3], &[], &[]);
    assert_eq!(next(&fixture.state, &all), None);
    fixture.settle();
    let there = fixture.state.placed_on(NodeId(3)).map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(there.len(), 1);
    assert_eq!(next(&fixture.state, &all), None);
    let mut other = fixture.clone();
    other.join(4, NodeRole::Auto);
    assert_eq!(next(&other.state, &all), Some(MembershipStep::AddServer(NodeId(4))));
    fixture.report(&there[0], InstancePhase::Stopped);
    assert_eq!(next(&fixture.state, &all), Some(removed(3)));
}

#[test]
fn a_voter_is_removed_only_if_the_remaining_reachable_voters_are_a_quorum() {
    let state = without(3);
    let all = status(&[1, 2, 3], &[], &[]);
    assert!(next(&state, &silent(all.clone(), &[3])).is_some(), "the quorum does not need the removed voter");
    assert_eq!(next(&state, &silent(all, &[2])), None);
}

#[test]
fn a_leaving_leader_transfers_leadership_to_a_remaining_voter() {
    let state = without(1);
    let all = status(&[1, 2, 3], &[], &[]);
    assert_eq!(next(&state, &silent(all.clone(), &[2])), Some(MembershipStep::TransferLeadership(RaftId(3))));
    assert_eq!(next(&state, &silent(all, &[2, 3])), None);
}

#[test]
fn a_requested_transfer_targets_only_a_reachable_voter() {
    let state = auto(4).state;
    let all = silent(status(&[1, 2, 3], &[], &[]), &[2]);
    let given = |node: u64| transfer_target(&state, Some(NodeId(node)), &all);
    assert_eq!(given(3), Ok(RaftId(3)));
    assert_eq!(transfer_target(&state, None, &all), Ok(RaftId(3)));
    for (node, why) in [
        (1, "node1 is already the leader"),
        (2, "node2 cannot become the leader: it is unreachable"),
        (4, "node4 cannot become the leader: it is not a voting server"),
        (9, "host ID 9"),
    ] {
        assert!(given(node).unwrap_err().contains(why), "{node}: {:?}", given(node));
    }
    assert!(
        transfer_target(&state, None, &silent(all, &[2, 3]))
            .unwrap_err()
            .contains("no other voting server is reachable")
    );
}

#[test]
fn a_node_is_forgotten_once_it_runs_nothing_and_is_no_server() {
    let state = without(3);
    let gone_of = |voters: &[u64], learners: &[u64]| {
        removable_nodes(&state, &status(voters, learners, &[]).membership).collect::<Vec<_>>()
    };
    assert_eq!(gone_of(&[1, 2], &[]), [NodeId(3)]);
    assert_eq!(gone_of(&[1, 2, 3], &[]), []);
    assert_eq!(gone_of(&[1, 2], &[3]), []);
}

#[test]
fn a_voter_is_removed_only_once_the_disks_of_the_others_are_known_to_work() {
    let state = without(2);
    for (disk, is_removed) in [(PeerDisk::Writing, true), (PeerDisk::Unconfirmed, false), (PeerDisk::Stalled, false)] {
        let mut status = status(&[1, 2, 3], &[], &[2, 3]);
        status.peers[1].disk = disk;
        let removal = MembershipStep::Change(MembershipChange::Remove(RaftId(2)));
        assert_eq!(next_step(&state, RaftId(1), &status, |_| false), is_removed.then_some(removal), "{disk:?}");
    }
}

#[test]
fn a_lagging_server_does_not_count_towards_the_quorum() {
    let state = Fixture::of_nodes(3).state;
    let healthy = Voters { nodes: [1, 2, 3].map(NodeId).into(), lagging: Vec::new() };
    let one_lags = Voters { lagging: vec![NodeId(3)], ..healthy.clone() };
    let needed = |voters: &Voters| [1, 2, 3].map(|node| voters.is_needed(&state, NodeId(node)));
    assert_eq!((needed(&healthy), needed(&one_lags)), ([false; 3], [true, true, false]));
}

#[test]
fn a_removal_that_would_lose_quorum_is_rejected_and_names_the_hosts() {
    let state = Fixture::of_nodes(3).state;
    let voters = BTreeSet::from([1, 2, 3].map(RaftId));
    let objection_with = |node, silent: u64| check_removal(&state, NodeId(node), &voters, |id| id != NodeId(silent));
    assert_eq!(objection_with(3, 3), None);
    assert_eq!(objection_with(3, 9), None);
    let why = objection_with(3, 2).unwrap();
    assert!(why.contains("without node3, only 1 of 2") && why.contains("bring node2 back"), "{why}");
    assert_eq!(check_removal(&state, NodeId(3), &BTreeSet::from([1, 2].map(RaftId)), |_| false), None, "no voter");
    let sole = BTreeSet::from([RaftId(1)]);
    assert_eq!(check_removal(&state, NodeId(1), &sole, |id| id == NodeId(2)), None, "another one can take its place");
    let alone = check_removal(&state, NodeId(1), &sole, |id| id == NodeId(1)).unwrap();
    assert!(alone.contains("the only server"), "{alone}");
}
