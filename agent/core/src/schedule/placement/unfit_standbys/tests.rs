use blixard_model::command::NodeInfo;
use blixard_model::manifest::VmSpec;
use blixard_model::replication::{CopyReport, CopyState};

use super::*;
use crate::driver::Membership;
use crate::membership::removable_nodes;
use crate::predict::forecast::{DrainOutcome, DrainedVolumes};
use crate::schedule::policy::loss::LossEstimator;
use crate::schedule::{DrainWait, DrainWaits, Pass};
use crate::state::tests::{DB, Fixture, db, id, node_info, register};

/// Returns whether a leader that has watched the cluster for this long replaces a standby.
fn is_replaced_after(fixture: &Fixture, seconds: u64) -> bool {
    let mut pass = Pass::at(fixture.later());
    assert_eq!(pass.decide(&fixture.state, usize::MAX), []);
    let is_repeated = pass.has_postponed_move();
    pass.restart(Timestamp(fixture.later().0 + seconds * 1000).into());
    is_repeated && matches!(pass.decide(&fixture.state, usize::MAX)[..], [Command::DecideStandby { .. }])
}

#[test]
fn a_standby_that_cannot_run_its_instance_is_replaced_after_its_timeout_unless_it_reboots() {
    let mut fixture = Fixture::with_replica(3);
    fixture.set_node(2, Availability::Cordoned);
    assert_eq!([299, 300].map(|seconds| is_replaced_after(&fixture, seconds)), [false, true]);
    fixture.set_node(2, Availability::Active);
    fixture.set_node(2, Availability::Rebooting);
    assert!(!is_replaced_after(&fixture, 3600));
    fixture.set_node(2, Availability::Active);
    fixture.propose(register(2, NodeInfo { is_disk_full: true, ..node_info() }));
    assert!(is_replaced_after(&fixture, 300));
    fixture.set_alive(1, false);
    assert!(!is_replaced_after(&fixture, 300), "it has the only reachable copy");
}

#[test]
fn a_drain_goes_past_a_drained_standby_which_keeps_its_copy_meanwhile() {
    let mut fixture = Fixture::with_replica(3);
    fixture.set_node(2, Availability::Draining);
    assert_eq!(fixture.drain_outcomes(1, DrainedVolumes::Stay)[0].1, DrainOutcome::MovesWithVolumes(NodeId(3)));
    fixture.set_node(1, Availability::Draining);
    assert_eq!(DrainWaits::new(&fixture.state, fixture.later().into()).of(&id(DB)), Some(DrainWait::Copy));
    fixture.settle();
    assert_eq!(
        fixture.state.previous_standby(&id("db-0")).map(|old| (old.node, old.copy)),
        Some((NodeId(2), CopyState::InSync))
    );
    fixture.report_copy(1, CopyReport::InSync);
    fixture.settle();
    fixture.stop_and_seal();
    assert_eq!(fixture.node_of("db-0"), Some(3));
}

#[test]
fn a_standby_that_becomes_a_witness_is_replaced_at_once_if_there_is_a_spare_host() {
    for (nodes, expected) in [(2, 2), (3, 3)] {
        let mut fixture = Fixture::with_replica(nodes);
        let mut info = node_info();
        info.resources.cpus = 0;
        fixture.propose(register(2, info));
        fixture.settle();
        assert_eq!(fixture.state.standby(&id(DB)).map(|standby| standby.node), Some(NodeId(expected)));
    }
}

fn removing_standby(nodes: u64) -> Fixture {
    let mut fixture = Fixture::with_replica(nodes);
    fixture.propose(Command::RemoveNode { node: NodeId(2), dead: false, abandon_volumes: false });
    fixture
}

fn is_removable(fixture: &Fixture) -> bool {
    removable_nodes(&fixture.state, &Membership::default()).next().is_some()
}

#[test]
fn a_standby_is_removed_once_its_copy_has_moved_or_at_once_without_a_spare_host() {
    assert!(is_removable(&removing_standby(2)));
    let ends: [fn(&mut Fixture); 2] =
        [|fixture| fixture.report_copy(1, CopyReport::InSync), |fixture| fixture.set_node(3, Availability::Cordoned)];
    for end in ends {
        let mut fixture = removing_standby(3);
        assert!(!is_removable(&fixture));
        fixture.settle();
        assert_eq!((fixture.standby().node, is_removable(&fixture)), (NodeId(3), false));
        end(&mut fixture);
        assert!(is_removable(&fixture));
    }
}

#[test]
fn the_loss_of_the_primary_cancels_the_removal_of_its_standby() {
    let mut fixture = removing_standby(3);
    fixture.settle();
    let estimate = LossEstimator::new(&fixture.state, fixture.now().into()).estimate(NodeId(1));
    assert_eq!(estimate.moved, [(id(DB), NodeId(2))]);
    fixture.lose_node(1);
    fixture.settle();
    assert!(!is_removable(&fixture));
    fixture.report_copy(2, CopyReport::Sealed);
    fixture.settle();
    assert_eq!(fixture.node_of(DB), Some(2));
}

const DEVICE: &str = "usb:10c4:ea60";

fn plug_in(fixture: &mut Fixture, node: u64) {
    fixture.propose(register(node, NodeInfo { capabilities: [DEVICE.parse().unwrap()].into(), ..node_info() }));
}

/// Returns a cluster in which only the primary has the VM's USB device.
fn with_one_device() -> Fixture {
    let mut fixture = Fixture::of_nodes(3);
    plug_in(&mut fixture, 1);
    fixture.start_db(&VmSpec { needs: vec![DEVICE.parse().unwrap()], ..db(2) });
    fixture.report_copy(1, CopyReport::InSync);
    fixture
}

#[test]
fn a_standby_without_the_device_runs_the_instance_once_it_is_plugged_in() {
    let mut fixture = with_one_device();
    fixture.lose_node(1);
    fixture.settle();
    fixture.report_copy(2, CopyReport::Sealed);
    fixture.settle();
    assert_eq!(fixture.node_of(DB), None);
    plug_in(&mut fixture, 2);
    fixture.settle();
    assert_eq!(fixture.node_of(DB), Some(2));
}

#[test]
fn a_standby_without_the_device_is_replaced_only_by_a_host_with_one_or_for_its_removal() {
    let mut fixture = with_one_device();
    assert!(!is_replaced_after(&fixture, 3600));
    plug_in(&mut fixture, 3);
    assert!(is_replaced_after(&fixture, 300));

    let mut fixture = with_one_device();
    fixture.propose(Command::RemoveNode { node: NodeId(2), dead: false, abandon_volumes: false });
    assert!(!is_removable(&fixture));
}
