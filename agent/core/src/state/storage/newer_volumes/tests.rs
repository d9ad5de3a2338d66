use blixard_model::command::{Command, InstancePhase, Reply};
use blixard_model::types::{ClusterEpoch, Level};

use super::*;
use crate::reconcile::should_report_return;
use crate::state::InitialNode;
use crate::state::tests::{BOOT, Fixture, db, id, new_node};

fn directory(since: u64) -> VolumeDirectory {
    VolumeDirectory { name: "db-0".to_owned(), since: Generation(since), ..VolumeDirectory::default() }
}

/// Returns a cluster that `survivor` has recovered from a time when db-0 ran on node 1, with volumes of generation 1.
fn recovered(survivor: u64) -> Fixture {
    let mut fixture = Fixture::with_db(3, &db(1));
    assert_eq!(fixture.state.volumes_of(&id("db-0")).unwrap().since, Generation(1));
    fixture.begin_epoch(InitialNode::Survivor(NodeId(survivor))).unwrap();
    fixture
}

fn rejoin(fixture: &mut Fixture, node: u64, found: &[VolumeDirectory]) {
    let reply = fixture.propose(Command::Rejoin { host: new_node(node), was_in: ClusterEpoch::FIRST });
    assert!(matches!(reply, Reply::Admitted { .. }), "{reply:?}");
    fixture.start_agent(node, BOOT);
    fixture.propose(Command::ReportVolumes { node: NodeId(node), directories: found.to_vec() });
    assert_eq!(fixture.propose(Command::ReturnNode { node: NodeId(node) }), Reply::Done);
}

/// Lets the scheduler run db-0, and returns its node and the generation of its volumes.
fn outcome(mut fixture: Fixture) -> (Option<u64>, u64) {
    if fixture.is_db_stopping() {
        fixture.report("db-0", InstancePhase::Stopped);
    }
    fixture.settle();
    let volumes = fixture.state.volumes_of(&id("db-0")).unwrap();
    assert!(volumes.exist);
    (fixture.node_of("db-0"), volumes.since.0)
}

#[test]
fn the_newest_volumes_win_in_whichever_order_the_hosts_return() {
    for order in [[1, 2], [2, 1]] {
        let mut fixture = recovered(3);
        for node in order {
            rejoin(&mut fixture, node, &[directory(if node == 2 { 5 } else { 1 })]);
        }
        assert!(fixture.state.directories_on(NodeId(1))[0].abandoned, "the older volumes are set aside");
        assert_eq!(outcome(fixture), (Some(2), 5), "{order:?}");
    }
}

#[test]
fn volumes_that_have_moved_away_and_back_are_used_where_they_are() {
    let mut fixture = recovered(3);
    rejoin(&mut fixture, 2, &[directory(4)]);
    rejoin(&mut fixture, 1, &[directory(7)]);
    assert_eq!(outcome(fixture), (Some(1), 7));
}

#[test]
fn the_newer_volumes_of_the_first_host_count_too() {
    let mut fixture = recovered(2);
    fixture.state.adopt_initial_volumes(NodeId(2), &[directory(5)], Timestamp(1));
    fixture.rows = fixture.state.all_rows().into_iter().map(|row| ((row.table, row.key), row.value.unwrap())).collect();
    rejoin(&mut fixture, 1, &[directory(1)]);
    rejoin(&mut fixture, 3, &[]);
    assert_eq!(outcome(fixture), (Some(2), 5));
}

#[test]
fn a_later_generation_proves_nothing_once_all_hosts_have_returned() {
    let mut fixture = Fixture::with_db(3, &db(1));
    fixture.propose(Command::ReportVolumes { node: NodeId(2), directories: vec![directory(5)] });
    assert_eq!(outcome(fixture), (Some(1), 1));
}

#[test]
fn a_host_returns_only_after_it_has_reported_its_volumes() {
    let mut fixture = recovered(3);
    let node = NodeId(2);
    fixture.propose(Command::Rejoin { host: new_node(2), was_in: ClusterEpoch::FIRST });
    let found = [directory(5)];
    assert!(!should_report_return(node, &fixture.state, &[], &found));
    fixture.propose(Command::ReportVolumes { node, directories: found.to_vec() });
    assert!(should_report_return(node, &fixture.state, &[], &found));
}

#[test]
fn newer_volumes_that_were_reported_at_level_7_are_used_once_their_host_returns() {
    let mut fixture = recovered(3);
    fixture.state.cluster.as_mut().unwrap().level = Level(7);
    fixture.rows = fixture.state.all_rows().into_iter().map(|row| ((row.table, row.key), row.value.unwrap())).collect();
    fixture.propose(Command::Rejoin { host: new_node(2), was_in: ClusterEpoch::FIRST });
    fixture.propose(Command::ReportVolumes { node: NodeId(2), directories: vec![directory(5)] });
    assert_eq!(fixture.state.volumes_on(&id("db-0")), Some(NodeId(1)), "level 7 applies the report as released");

    fixture.decide(Command::RaiseLevel { level: Level::PREVIOUS_RELEASE });
    fixture.start_agent(2, BOOT);
    assert_eq!(fixture.propose(Command::ReturnNode { node: NodeId(2) }), Reply::Done);
    rejoin(&mut fixture, 1, &[directory(1)]);
    assert_eq!(outcome(fixture), (Some(2), 5));
}

#[test]
fn a_lost_primary_can_be_confirmed_dead_so_that_its_standby_s_copy_can_be_accepted() {
    let mut fixture = Fixture::with_replica(3);
    fixture.begin_epoch(InitialNode::Survivor(NodeId(3))).unwrap();
    rejoin(&mut fixture, 2, &[]);
    let complete_at = Timestamp(5);
    fixture.report_copy(2, blixard_model::replication::CopyReport::Holds(Some(complete_at)));
    let confirm = Command::ConfirmDead { node: NodeId(1), abandon_volumes: false };
    assert_eq!(fixture.propose(confirm), Reply::Done);
    assert_eq!(fixture.propose(Command::AcceptCopy { instance: id("db-0"), complete_at }), Reply::Done);
    assert_eq!([1, 2, 3].map(|node| fixture.state.must_rejoin(NodeId(node))), [true, false, false]);
    rejoin(&mut fixture, 1, &[directory(1)]);
    assert!(!fixture.state.must_rejoin(NodeId(1)));
}
