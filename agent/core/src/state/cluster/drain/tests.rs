use blixard_model::command::{Command, InstancePhase, TaskSpec, VolumeDirectory};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Generation, Resources, TaskId};
use blixard_model::unit::Volumes;

use super::*;
use crate::predict::forecast::DrainedVolumes;
use crate::schedule::{DrainWait, DrainWaits};
use crate::state::InitialNode;
use crate::state::tests::{BOOT, Fixture, NEXT_BOOT, assert_refused, id, vm};

fn set(fixture: &mut Fixture, node: u64, availability: Availability) -> Reply {
    fixture.propose(Command::SetAvailability { node: NodeId(node), availability, abandon_volumes: false })
}

/// Drains a node, and accepts the downtime of its plan.
fn drain(fixture: &mut Fixture, node: u64, availability: Availability) {
    let plan = fixture.drain_outcomes(node, DrainedVolumes::Stay).into_iter();
    let down = plan.filter(|(_, outcome)| outcome.is_down()).map(|(id, _)| id.vm).collect();
    assert_eq!(set(fixture, node, availability), Reply::Done);
    fixture.propose(Command::AcceptDowntime { node: Some(NodeId(node)), downtime: Downtime::Vms(down) });
}

/// Returns the replica for which the eviction of `id` waits.
fn eviction_blocker(fixture: &Fixture, id: &InstanceId) -> Option<InstanceId> {
    match DrainWaits::new(&fixture.state, fixture.later().into()).of(id)? {
        DrainWait::Budget(shortfall) => Some(shortfall.awaited),
        other => panic!("{id} waits for {other:?}"),
    }
}

fn move_to(fixture: &mut Fixture, instance: &str, to: u64, abandon_volumes: bool) -> Reply {
    fixture.propose(Command::Move { instance: id(instance), to: NodeId(to), abandon_volumes, force: false })
}

/// Returns a two-node cluster running `vms`.
fn running(vms: &[(&str, VmSpec)]) -> Fixture {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(vms);
    fixture.run();
    fixture
}

/// Returns the instances that are stopping.
fn stopping(fixture: &Fixture) -> Vec<String> {
    let all = fixture.state.instances().iter();
    let stopping = all.filter(|(_, instance)| instance.placement.as_ref().is_some_and(|placed| placed.stopping));
    stopping.map(|(id, _)| id.to_string()).collect()
}

#[test]
fn a_cordoned_node_keeps_its_instances_and_gets_no_new_ones() {
    let mut fixture = running(&[("web", vm("web", 2))]);
    assert_eq!(set(&mut fixture, 1, Availability::Cordoned), Reply::Done);
    fixture.declare(&[("web", VmSpec { vcpus: 2, ..vm("web", 2) }), ("db", vm("db", 2))]);
    (0..3).for_each(|_| fixture.run());
    let request = Resources { cpus: 1, memory_mib: 1, disk_mib: 0 };
    fixture.propose(Command::RunTask(TaskSpec::new(vec!["true".to_owned()], request)));
    fixture.run();
    assert_eq!(["web-0", "web-1", "db-0", "db-1"].map(|id| fixture.node_of(id)), [1, 2, 2, 2].map(Some));
    assert_eq!(fixture.state.workload_count(NodeId(1)), 1, "nor is a task");
    assert_eq!(fixture.placement("web-0").unwrap().request.cpus, 2, "the existing one is changed in place");
    assert_refused(&fixture.decide(Command::PlaceTask { task: TaskId(1), node: NodeId(1) }), &["cordoned", "uncordon"]);
    assert_eq!(set(&mut fixture, 1, Availability::Active), Reply::Done);
    fixture.run();
    assert_eq!(fixture.state.tasks()[&TaskId(1)].node, Some(NodeId(1)));
}

#[test]
fn a_drain_moves_all_instances_and_none_returns() {
    let mut fixture = running(&[("a", vm("a", 1)), ("b", vm("b", 1)), ("c", vm("c", 1)), ("d", vm("d", 1))]);
    let left: Vec<_> = fixture.state.placed_on(NodeId(1)).map(ToString::to_string).collect();
    assert_eq!(left.len(), 2);
    set(&mut fixture, 1, Availability::Draining);
    fixture.run();
    assert_eq!(stopping(&fixture), left);
    fixture.obey();
    fixture.run();
    assert_eq!((fixture.state.workload_count(NodeId(1)), fixture.state.workload_count(NodeId(2))), (0, 4));
    set(&mut fixture, 1, Availability::Active);
    fixture.run();
    assert_eq!(fixture.state.workload_count(NodeId(2)), 4, "nothing moves without a reason");
}

#[test]
fn a_rebooting_node_is_drained_until_its_host_has_booted() {
    let mut fixture = running(&[("web", vm("web", 2))]);
    set(&mut fixture, 1, Availability::Rebooting);
    fixture.run();
    assert_eq!(stopping(&fixture), ["web-0"]);
    fixture.report("web-0", InstancePhase::Stopped);
    fixture.start_agent(1, BOOT);
    fixture.run();
    assert_eq!(fixture.node_of("web-0"), Some(2), "the agent restarted, but the host did not");
    assert_refused(&move_to(&mut fixture, "web-0", 1, false), &["node1 is rebooting", "wait until node1 has rebooted"]);
    fixture.start_agent(1, NEXT_BOOT);
    assert_eq!(move_to(&mut fixture, "web-0", 1, false), Reply::Done);
    set(&mut fixture, 1, Availability::Rebooting);
    set(&mut fixture, 1, Availability::Active);
    assert!(!fixture.state.is_evacuating(NodeId(1)), "an operator has overridden it");
}

#[test]
fn a_reboot_does_not_undo_a_cordon_or_drain() {
    for closed in [Availability::Cordoned, Availability::Draining] {
        let mut fixture = running(&[("web", vm("web", 2))]);
        set(&mut fixture, 1, closed);
        set(&mut fixture, 1, Availability::Rebooting);
        fixture.run();
        assert_eq!(stopping(&fixture), ["web-0"], "{closed}");
        fixture.start_agent(1, NEXT_BOOT);
        assert_eq!(fixture.state.nodes()[&NodeId(1)].availability, Availability::Draining, "{closed}");
    }
}

#[test]
fn a_drain_makes_one_replica_of_a_vm_unavailable_at_a_time() {
    let mut fixture = running(&[("web", vm("web", 4))]);
    set(&mut fixture, 1, Availability::Draining);
    fixture.run();
    let [first] = stopping(&fixture).try_into().unwrap();
    fixture.report(&first, InstancePhase::Stopped);
    fixture.settle();
    assert_eq!(fixture.node_of(&first), Some(2));
    assert!(stopping(&fixture).is_empty(), "the first is only starting");
    let [other] = fixture.state.placed_on(NodeId(1)).cloned().collect::<Vec<_>>().try_into().unwrap();
    assert_eq!(eviction_blocker(&fixture, &other), Some(id(&first)));
    fixture.report(&first, InstancePhase::Running);
    let mut lost = fixture.clone();
    lost.decide(Command::SetNodeAlive { node: NodeId(2), alive: false });
    lost.settle();
    assert!(stopping(&lost).is_empty(), "the state of the instances on the other node is unknown");
    fixture.run();
    assert_eq!(stopping(&fixture), [other.to_string()]);
}

#[test]
fn two_concurrent_drains_move_one_replica_of_a_vm_at_a_time() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", vm("web", 3))]);
    fixture.run();
    for node in [1, 2] {
        set(&mut fixture, node, Availability::Draining);
    }
    fixture.run();
    assert_eq!(stopping(&fixture).len(), 1);
}

#[test]
fn a_drain_stops_as_many_replicas_as_min_available_allows() {
    for (min_available, at_once) in [(None, 1), (Some(3), 1), (Some(2), 2), (Some(1), 3), (Some(0), 3)] {
        let mut fixture = Fixture::of_nodes(4);
        fixture.declare(&[("web", VmSpec { min_available, ..vm("web", 4) })]);
        fixture.run();
        (1..=3).for_each(|node| assert_eq!(set(&mut fixture, node, Availability::Draining), Reply::Done));
        fixture.run();
        assert_eq!(stopping(&fixture).len(), at_once, "{min_available:?}");
        let stay = (0..4).map(|replica| id(&format!("web-{replica}"))).filter(|id| {
            let placement = fixture.placement(&id.to_string()).unwrap();
            !placement.stopping && placement.node != NodeId(4)
        });
        assert!(stay.clone().all(|id| eviction_blocker(&fixture, &id).is_some()), "{min_available:?}");
        assert_eq!(stay.count(), 3 - at_once);
    }
}

#[test]
fn a_drained_instance_with_volumes_waits_for_its_node_unless_they_are_abandoned() {
    let with_volume = || VmSpec { disk_mib: 10, ..vm("db", 1) };
    let mut fixture = running(&[("db", with_volume())]);
    let home = fixture.node_of("db-0").unwrap();
    drain(&mut fixture, home, Availability::Draining);
    fixture.run();
    fixture.report("db-0", InstancePhase::Stopped);
    fixture.run();
    assert_eq!((fixture.node_of("db-0"), fixture.state.volumes_on(&id("db-0"))), (None, Some(NodeId(home))));
    set(&mut fixture, home, Availability::Active);
    fixture.run();
    assert_eq!(fixture.node_of("db-0"), Some(home));
    let node = NodeId(home);
    let availability = Availability::Draining;
    fixture.propose(Command::SetAvailability { node, availability, abandon_volumes: true });
    fixture.run();
    fixture.report("db-0", InstancePhase::Stopped);
    fixture.run();
    assert_eq!(fixture.node_of("db-0"), Some(3 - home));
}

#[test]
fn an_instance_that_waits_for_its_volumes_moves_only_to_a_copy_and_then_waits_for_that() {
    let mut fixture = running(&[("db", VmSpec { disk_mib: 10, ..vm("db", 1) })]);
    let home = fixture.node_of("db-0").unwrap();
    let to = NodeId(3 - home);
    let instance = id("db-0");
    drain(&mut fixture, home, Availability::Draining);
    fixture.run();
    fixture.report("db-0", InstancePhase::Stopped);
    let mut move_to_copy = |since, abandon_volumes| {
        let copy = VolumeDirectory { name: "db-0".to_owned(), since: Generation(since), ..VolumeDirectory::default() };
        fixture.propose(Command::ReportVolumes { node: to, directories: vec![copy] });
        fixture.propose(Command::Move { instance: instance.clone(), to, abandon_volumes, force: false }) == Reply::Done
    };
    assert!(!move_to_copy(1, true), "the volumes of an earlier placement are not a restored copy");
    assert!(!move_to_copy(0, false) && move_to_copy(0, true));
    assert!(fixture.state.directories_on(NodeId(home))[0].abandoned);
    set(&mut fixture, home, Availability::Active);
    set(&mut fixture, to.0, Availability::Cordoned);
    fixture.run();
    assert_eq!(fixture.node_of("db-0"), None, "it must not start empty on another host");
    set(&mut fixture, to.0, Availability::Active);
    fixture.run();
    assert_eq!(fixture.node_of("db-0"), Some(to.0));
    assert_eq!(fixture.state.volumes_of(&instance), Some(Volumes { since: Generation(0), exist: true }));
}

#[test]
fn a_drain_stops_replicas_with_volumes_that_cannot_run_elsewhere() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("db", VmSpec { disk_mib: 10, ..vm("db", 2) })]);
    fixture.run();
    drain(&mut fixture, 1, Availability::Draining);
    fixture.run();
    assert_eq!(stopping(&fixture), ["db-0", "db-1"]);
    fixture.obey();
    set(&mut fixture, 1, Availability::Active);
    fixture.run();
    assert_eq!(fixture.state.workload_count(NodeId(1)), 2);
}

#[test]
fn a_drain_stops_pinned_replicas_that_cannot_run_elsewhere() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", VmSpec { host: Some("node1".parse().unwrap()), ..vm("web", 2) })]);
    fixture.run();
    drain(&mut fixture, 1, Availability::Draining);
    fixture.run();
    assert_eq!(stopping(&fixture), ["web-0", "web-1"]);
    fixture.obey();
    fixture.run();
    assert_eq!(fixture.state.workload_count(NodeId(2)), 0);
}

#[test]
fn no_replica_waits_for_another_when_all_nodes_are_drained() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 2))]);
    fixture.run();
    drain(&mut fixture, 1, Availability::Rebooting);
    fixture.run();
    assert_eq!(stopping(&fixture), ["web-0", "web-1"]);
    fixture.obey();
    fixture.start_agent(1, NEXT_BOOT);
    fixture.run();
    assert_eq!(fixture.state.workload_count(NodeId(1)), 2);
}

#[test]
fn no_instance_is_moved_while_members_are_absent() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.run();
    let home = fixture.node_of("web-0").unwrap();
    fixture.begin_epoch(InitialNode::Survivor(NodeId(home))).unwrap();
    assert_refused(&move_to(&mut fixture, "web-0", 2, false), &["the VMs on host node2 are unknown"]);
    assert_eq!(set(&mut fixture, home, Availability::Draining), Reply::Done);
    fixture.settle();
    assert_eq!(stopping(&fixture), [""; 0]);
}

#[test]
fn a_moved_instance_stops_before_it_starts_on_the_target() {
    let mut fixture = running(&[("web", vm("web", 2))]);
    assert_eq!(move_to(&mut fixture, "web-0", 2, false), Reply::Done);
    fixture.run();
    assert_eq!((stopping(&fixture), fixture.node_of("web-0")), (vec!["web-0".to_owned()], Some(1)));
    fixture.report("web-0", InstancePhase::Stopped);
    fixture.run();
    assert_eq!(fixture.node_of("web-0"), Some(2), "though it would be spread");
    assert_eq!(fixture.state.instances()[&id("web-0")].target_node(), None, "a move does not pin the instance");
}

#[test]
fn an_invalid_move_is_refused_and_changes_nothing() {
    let mut fixture = running(&[("db", VmSpec { disk_mib: 10, ..vm("db", 1) }), ("web", vm("web", 1))]);
    assert_eq!(["db-0", "web-0"].map(|id| fixture.node_of(id)), [1, 2].map(Some));
    assert_refused(&move_to(&mut fixture, "db-0", 1, false), &["db-0 is already on host node1"]);
    assert_refused(&move_to(&mut fixture, "db-0", 2, false), &["volumes of db-0", "--abandon-volumes"]);
    assert_refused(&move_to(&mut fixture, "web-0", 9, false), &["not a member"]);
    assert_refused(&move_to(&mut fixture, "web-9", 1, false), &["web-9 is stopped or not declared"]);
    set(&mut fixture, 1, Availability::Cordoned);
    assert_refused(&move_to(&mut fixture, "web-0", 1, false), &["node1 is cordoned", "blixard node uncordon node1"]);
    set(&mut fixture, 1, Availability::Active);
    fixture.decide(Command::SetNodeAlive { node: NodeId(1), alive: false });
    assert_refused(&move_to(&mut fixture, "web-0", 1, false), &["is unreachable"]);
    fixture.decide(Command::SetNodeAlive { node: NodeId(1), alive: true });
    let other = 2;
    assert_eq!(move_to(&mut fixture, "db-0", other, true), Reply::Done);
    fixture.report("db-0", InstancePhase::Stopped);
    fixture.run();
    assert_eq!(fixture.node_of("db-0"), Some(other));
}

#[test]
fn a_moved_instance_is_placed_elsewhere_if_its_target_becomes_unsuitable() {
    let mut fixture = running(&[("web", vm("web", 1))]);
    move_to(&mut fixture, "web-0", 2, false);
    set(&mut fixture, 2, Availability::Cordoned);
    fixture.report("web-0", InstancePhase::Stopped);
    fixture.run();
    assert_eq!(fixture.node_of("web-0"), Some(1));
}

#[test]
fn the_availability_of_a_leaving_node_cannot_be_changed() {
    let mut fixture = running(&[("web", vm("web", 2))]);
    fixture.propose(Command::RemoveNode { node: NodeId(1), dead: false, abandon_volumes: false });
    assert_refused(&set(&mut fixture, 1, Availability::Active), &["node1 is being removed"]);
    assert_refused(&set(&mut fixture, 9, Availability::Cordoned), &["not a member"]);
}
