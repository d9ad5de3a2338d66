//! Examples of the cluster's rules for copies. `tests/replication` checks their combinations.

use blixard_model::command::{Command, InstancePhase, NodeInfo};
use blixard_model::manifest::{Manifest, Violation, VolumePolicy};
use blixard_model::refusal::InstanceList;
use blixard_model::replication::ReplicationOrder;
use blixard_model::types::Hypervisor;

use super::*;
use crate::reconcile::replication_orders;
use crate::state::InitialNode;
use crate::state::tests::{Fixture, address, assert_refused, db, id, node_info, register, vm};

const DATE: Timestamp = Timestamp(5);

fn refused(why: CopyRefusal) -> Reply {
    Reply::Refusal(Box::new(refuse(&id("db-0"), why)))
}

fn decide(fixture: &mut Fixture, decision: StandbyDecision) -> Reply {
    fixture.decide(Command::DecideStandby { instance: id("db-0"), decision })
}

fn accept(fixture: &mut Fixture, complete_at: Timestamp) -> Reply {
    fixture.propose(Command::AcceptCopy { instance: id("db-0"), complete_at })
}

fn remove(fixture: &mut Fixture, node: u64, abandon_volumes: bool) -> Reply {
    let node = NodeId(node);
    fixture.propose(Command::RemoveNode { node, dead: !fixture.state.is_alive(node), abandon_volumes })
}

fn order(fixture: &Fixture, node: u64) -> Option<ReplicationOrder> {
    replication_orders(NodeId(node), &fixture.state).remove(&id("db-0"))
}

/// Returns a cluster in which the unreplicated `db-0` has been promoted from node 1 to node 2, and is not installed.
fn promoted() -> Fixture {
    let mut fixture = Fixture::with_db(3, &db(1));
    fixture.move_db(2);
    fixture.report_copy(1, CopyReport::InSync);
    fixture.settle();
    fixture.stop_and_seal();
    fixture
}

#[test]
fn a_report_of_an_earlier_attempt_or_from_the_wrong_host_is_ignored() {
    let mut fixture = Fixture::with_db(3, &db(2));
    let attempt = fixture.standby().attempt;
    fixture.report_copy(2, CopyReport::Invalidate);
    let before = fixture.standby();
    fixture.propose(Command::ReportCopy { node: NodeId(1), instance: id("db-0"), attempt, report: CopyReport::InSync });
    for (node, report) in [(2, CopyReport::InSync), (2, CopyReport::Sealed), (3, CopyReport::Invalidate)] {
        fixture.report_copy(node, report);
    }
    assert_eq!(fixture.standby(), before);
    fixture.report_copy(1, CopyReport::InSync);
    fixture.report_copy(1, CopyReport::Sealed);
    assert_eq!(fixture.standby().copy, CopyState::InSync);
}

#[test]
fn the_previous_volumes_are_removed_only_after_the_installation() {
    let mut fixture = promoted();
    assert!(matches!([1, 2].map(|node| order(&fixture, node)), [None, Some(ReplicationOrder::Install { .. })]));
    assert_eq!(fixture.move_db(3), refused(CopyRefusal::Installing));
    fixture.report_copy(2, CopyReport::Installed);
    assert_eq!(
        [1, 2].map(|node| order(&fixture, node)),
        [Some(ReplicationOrder::Remove { since: Generation(1) }), None]
    );
}

#[test]
fn a_promoted_copy_is_installed_although_the_vm_is_removed_or_loses_its_volumes() {
    for vms in [vec![], vec![("db", vm("db", 1))]] {
        let mut fixture = promoted();
        fixture.declare(&vms);
        fixture.settle();
        fixture.report("db-0", InstancePhase::Stopped);
        assert!(matches!(order(&fixture, 2), Some(ReplicationOrder::Install { .. })));
        assert_refused(&remove(&mut fixture, 2, false), &["the volumes of db-0", "blixard vm move"]);
        fixture.report_copy(2, CopyReport::Installed);
        assert_eq!(fixture.state.instances().len(), vms.len());
    }
}

#[test]
fn abandoning_a_copy_that_is_not_installed_sets_the_previous_volumes_aside() {
    let mut fixture = promoted();
    fixture.set_alive(2, false);
    assert_eq!(remove(&mut fixture, 2, true), Reply::Done);
    let marks: Vec<_> = fixture.state.directories().map(|(node, found)| (node, found.abandoned, found.fate)).collect();
    assert_eq!(marks, [(NodeId(1), true, Fate::Kept)]);
}

#[test]
fn a_previous_primary_becomes_the_standby_before_the_installation_only_if_the_new_one_is_lost() {
    let mut fixture = Fixture::with_replica(3);
    fixture.move_db(2);
    fixture.settle();
    fixture.stop_and_seal();
    assert_eq!(order(&fixture, 1), None);
    fixture.lose_node(2);
    assert!(matches!(order(&fixture, 1), Some(ReplicationOrder::Standby(order)) if order.copy == CopyState::InSync));
}

#[test]
fn removing_a_vm_before_its_previous_primary_has_become_the_standby_leaves_no_superseded_volumes() {
    for (is_reachable, expected) in [(true, (false, Fate::Removable)), (false, (true, Fate::Kept))] {
        let mut fixture = Fixture::with_db(3, &db(2));
        fixture.report_copy(1, CopyReport::InSync);
        fixture.move_db(2);
        fixture.settle();
        fixture.stop_and_seal();
        fixture.declare(&[]);
        fixture.settle();
        fixture.report("db-0", InstancePhase::Stopped);
        fixture.set_alive(2, is_reachable);
        fixture.report_copy(2, CopyReport::Installed);
        assert!(fixture.state.instances().is_empty());
        let left = &fixture.state.directories_on(NodeId(1))[0];
        assert_eq!((left.abandoned, left.fate), expected);
    }
}

#[test]
fn the_volumes_of_a_removed_vm_that_is_still_stopping_block_the_removal_of_their_host() {
    for replicas in [1, 2] {
        let mut fixture = Fixture::with_db(3, &db(replicas));
        if replicas == 2 {
            fixture.report_copy(1, CopyReport::InSync);
        }
        fixture.set_alive(1, false);
        fixture.declare(&[]);
        fixture.settle();
        assert_refused(&remove(&mut fixture, 1, false), &["the volumes of db-0"]);
        assert_eq!(remove(&mut fixture, 1, true), Reply::Done);
        fixture.declare(&[("db", db(1))]);
        fixture.settle();
        assert_eq!(fixture.state.volumes_on(&id("db-0")), Some(NodeId(2)));
    }
}

#[test]
fn a_move_needs_reported_volumes_and_a_reachable_source() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("db", db(1))]);
    fixture.run();
    assert_eq!(fixture.move_db(2), refused(CopyRefusal::NoVolumes));
    fixture.start_db(&db(1));
    fixture.set_alive(1, false);
    let primary = fixture.state.node_ref(NodeId(1));
    assert_eq!(fixture.move_db(2), refused(CopyRefusal::PrimaryUnreachable(primary)));
}

#[test]
fn a_cancelled_move_keeps_its_copy_while_the_primary_is_unreachable() {
    let mut fixture = Fixture::with_db(3, &db(1));
    fixture.move_db(2);
    fixture.report_copy(1, CopyReport::InSync);
    fixture.set_alive(1, false);
    assert_eq!(fixture.move_db(1), Reply::Done);
    fixture.settle();
    assert_eq!((fixture.standby().copy, fixture.standby().handover), (CopyState::InSync, None));
    fixture.set_alive(1, true);
    fixture.settle();
    assert_eq!(fixture.state.standby(&id("db-0")), None);
}

#[test]
fn decisions_for_an_earlier_state_are_refused() {
    let mut fixture = Fixture::with_replica(3);
    let attempt = fixture.standby().attempt;
    let stale = refused(CopyRefusal::Stale);
    assert_eq!(decide(&mut fixture, StandbyDecision::Assign(NodeId(2))), stale);
    fixture.lose_node(1);
    assert_eq!(decide(&mut fixture, StandbyDecision::Assign(NodeId(3))), stale, "the copy is the only one");
    assert_eq!(decide(&mut fixture, StandbyDecision::Promote(attempt)), stale, "the copy is not sealed");
    fixture.report_copy(2, CopyReport::Sealed);
    assert_eq!(decide(&mut fixture, StandbyDecision::Promote(Attempt(1))), stale);
    remove(&mut fixture, 2, true);
    assert_refused(&decide(&mut fixture, StandbyDecision::Promote(attempt)), &["node2"]);
}

#[test]
fn only_the_complete_copy_of_the_given_date_is_accepted() {
    let mut fixture = Fixture::with_replica(3);
    assert_eq!(accept(&mut fixture, DATE), refused(CopyRefusal::MayBeRunning));
    fixture.lose_node(1);
    assert_eq!(accept(&mut fixture, DATE), refused(CopyRefusal::Current));
    fixture.report_copy(2, CopyReport::Invalidate);
    assert_eq!(accept(&mut fixture, DATE), refused(CopyRefusal::NoCompleteCopy));
    fixture.report_copy(2, CopyReport::Holds(Some(DATE)));
    assert_eq!(accept(&mut fixture, Timestamp(4)), refused(CopyRefusal::OtherDate));
    assert_eq!(accept(&mut fixture, DATE), Reply::Done);
    assert_eq!(accept(&mut fixture, DATE), refused(CopyRefusal::Installing));
    fixture.report_copy(2, CopyReport::Sealed);
    fixture.settle();
    assert_eq!(fixture.node_of("db-0"), Some(2));
    assert!(fixture.state.directories_on(NodeId(1))[0].abandoned, "the newer volumes are set aside");
}

#[test]
fn neither_host_of_a_failover_is_removed_by_mistake() {
    let mut fixture = Fixture::with_replica(3);
    fixture.lose_node(1);
    let primary = fixture.state.node_ref(NodeId(1));
    assert_eq!(remove(&mut fixture, 1, true), refused(CopyRefusal::NotPromoted(primary)));
    let node = "node2".parse().unwrap();
    let instances = InstanceList::new([&id("db-0")]);
    let refusal = Refusal::RemovalLosesVolumes { node, instances };
    assert_eq!(remove(&mut fixture, 2, false), Reply::Refusal(Box::new(refusal)));
}

#[test]
fn a_standby_that_is_removed_is_replaced() {
    let mut fixture = Fixture::with_replica(3);
    assert_eq!(remove(&mut fixture, 2, false), Reply::Done);
    assert_eq!(fixture.decide(Command::ForgetNode { node: NodeId(2) }), Reply::Done);
    assert_eq!(order(&fixture, 1), None);
    fixture.settle();
    assert_eq!((fixture.standby().node, fixture.standby().copy), (NodeId(3), CopyState::OutOfSync));
}

#[test]
fn syncing_every_write_begins_with_a_new_attempt_once_the_primary_is_reachable() {
    let mut fixture = Fixture::with_replica(3);
    let before = fixture.standby();
    fixture.set_alive(1, false);
    fixture.declare(&[("db", VmSpec { volumes: VolumePolicy { sync_every_write: true, ..db(2).volumes }, ..db(2) })]);
    fixture.settle();
    assert_eq!(fixture.standby(), before);
    fixture.set_alive(1, true);
    fixture.settle();
    assert_eq!((fixture.standby().mode, fixture.standby().copy), (CopyMode::SyncedReplica, CopyState::OutOfSync));
    assert_ne!(fixture.standby().attempt, before.attempt);
}

#[test]
fn a_recovered_cluster_trusts_no_copy_and_repeats_no_attempt() {
    let mut fixture = Fixture::with_replica(3);
    let mut lost = fixture.clone();
    lost.report_copy(1, CopyReport::Invalidate);
    fixture.begin_epoch(InitialNode::Survivor(NodeId(1))).unwrap();
    assert_eq!(fixture.standby().copy, CopyState::OutOfSync);
    fixture.report_copy(1, CopyReport::Invalidate);
    assert_eq!(fixture.index, lost.index);
    assert_ne!(fixture.standby().attempt, lost.standby().attempt);
}

#[test]
fn a_worker_derives_the_same_orders_from_its_assignment() {
    let mut replica = Fixture::with_db(7, &db(2));
    replica.propose(register(7, NodeInfo { relay: Some(address(7)), ..node_info() }));
    replica.move_db(7);
    let mut installed = promoted();
    installed.report_copy(2, CopyReport::Installed);
    for (fixture, busy) in [(replica, 2), (promoted(), 1), (installed, 1)] {
        let nodes = || fixture.state.nodes().keys().copied();
        for node in nodes() {
            let own = fixture.state.assignment(node, fixture.index).state().unwrap();
            assert_eq!(replication_orders(node, &own), replication_orders(node, &fixture.state), "{node}");
        }
        assert_eq!(nodes().filter_map(|node| order(&fixture, node.0)).count(), busy);
    }
}

#[test]
fn a_vm_that_cannot_be_replicated_is_invalid() {
    let firecracker = Hypervisor::Firecracker;
    for (spec, violation) in [
        (db(0), Violation::VolumeReplicas(0)),
        (db(3), Violation::VolumeReplicas(3)),
        (VmSpec { hypervisor: firecracker, ..db(2) }, Violation::ReplicationNeedsQemu(firecracker)),
        (VmSpec { disk_mib: 0, ..db(2) }, Violation::NothingToReplicate),
        (VmSpec { host: Some("node1".parse().unwrap()), ..db(2) }, Violation::PinnedReplication),
    ] {
        let invalid = Manifest::new([(id("db-0").vm, spec)].into()).unwrap_err();
        assert_eq!((invalid.path.as_str(), invalid.reason), ("vms.db.volumes.replicas", violation));
    }
}
