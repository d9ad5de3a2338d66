use blixard_model::command::{Command, InstancePhase, NodeInfo, TaskPhase, TaskReport, TaskSpec};
use blixard_model::types::{Availability, Exit, NodeRole, Priority, RaftId, Resources, RestartPolicy, TaskId};

use super::*;
use crate::state::InitialNode;
use crate::state::tests::{BOOT, Fixture, NEXT_BOOT, assert_refused, id, node_info, register, vm};

fn manual(name: &str) -> VmSpec {
    VmSpec { failover: Failover::Manual, ..vm(name, 1) }
}

/// Returns a three-server cluster running `vms`.
fn running(vms: &[(&str, VmSpec)]) -> Fixture {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(vms);
    fixture.run();
    fixture
}

fn mark_unreachable(fixture: &mut Fixture, node: u64) {
    fixture.decide(Command::SetNodeAlive { node: NodeId(node), alive: false });
}

fn fence(fixture: &mut Fixture, node: u64, epoch: u64) -> Reply {
    fixture.decide(Command::Fence { node: NodeId(node), epoch: NodeEpoch(epoch) })
}

fn confirm_dead(fixture: &mut Fixture, node: u64) -> Reply {
    fixture.propose(Command::ConfirmDead { node: NodeId(node), abandon_volumes: false })
}

fn failover_of(fixture: &Fixture, instance: &str) -> Failover {
    fixture.placement(instance).expect("the instance is placed").unit.failover
}

#[test]
fn only_automatic_instances_of_a_fenced_node_fail_over() {
    let mut fixture = running(&[("a", vm("a", 1)), ("b", manual("b")), ("c", vm("c", 1))]);
    assert_eq!(["a-0", "b-0", "c-0"].map(|id| fixture.node_of(id)), [1, 2, 3].map(Some));
    for (node, instance) in [(1, "a-0"), (2, "b-0")] {
        mark_unreachable(&mut fixture, node);
        fixture.settle();
        assert_eq!(fixture.node_of(instance), Some(node), "being unreachable proves nothing");
        assert_eq!(fence(&mut fixture, node, 1), Reply::Done);
        fixture.settle();
    }
    assert_eq!(["a-0", "b-0", "c-0"].map(|id| fixture.node_of(id)), [3, 2, 3].map(Some));
    assert_eq!(fixture.placement("a-0").unwrap().unit.generation.0, 3, "the VM failed over twice");
}

#[test]
fn the_highest_priority_instance_fails_over_first() {
    let of = |name, priority, vcpus| {
        (name, VmSpec { priority: Priority::try_from(priority).unwrap(), vcpus, ..vm(name, 1) })
    };
    // Each node has four CPUs: one node is full, and another has capacity for one more instance.
    let mut fixture = running(&[of("a", 1, 2), of("b", 2, 2), of("c", 3, 2), of("d", 4, 4)]);
    let ran_by = |node| -> Vec<&str> {
        ["a-0", "b-0", "c-0"].into_iter().filter(|id| fixture.node_of(id) == Some(node)).collect()
    };
    let lost = (1..=3).find(|node| ran_by(*node).len() == 2).expect("one node runs two instances");
    let ran = ran_by(lost);
    mark_unreachable(&mut fixture, lost);
    assert_eq!(fence(&mut fixture, lost, 1), Reply::Done);
    fixture.settle();
    let is_placed: Vec<bool> = ran.iter().map(|id| fixture.node_of(id).is_some()).collect();
    assert_eq!(is_placed, [false, true], "{ran:?}");
}

#[test]
fn fence_ends_only_the_named_epoch_and_only_once() {
    let mut fixture = running(&[("a", vm("a", 1))]);
    assert_refused(&fence(&mut fixture, 1, 0), &["node1", "epoch 0"]);
    assert_refused(&fence(&mut fixture, 1, 2), &["node1", "epoch 2"]);
    fixture.arm(1);
    fixture.run();
    assert_refused(&fence(&mut fixture, 1, 1), &["node1", "epoch 1"]);
    assert_eq!(fence(&mut fixture, 1, 2), Reply::Done);
    assert_refused(&fence(&mut fixture, 1, 2), &["not armed"]);
    let forwarded = fixture.propose(Command::Fence { node: NodeId(2), epoch: NodeEpoch(1) });
    assert_refused(&forwarded, &["decision"]);
}

#[test]
fn a_repeated_arm_is_idempotent() {
    let mut fixture = running(&[("a", vm("a", 1))]);
    let lease = fixture.state.nodes()[&NodeId(1)].lease;
    let again = |nonce| Command::Arm { node: NodeId(1), expected: NodeEpoch(0), nonce, machine: None };
    let before = fixture.state.nodes().clone();
    assert_eq!((fixture.propose(again(lease.arming().unwrap().nonce)), lease.epoch), (Reply::Done, NodeEpoch(1)));
    assert_eq!((fixture.state.nodes(), fixture.node_of("a-0").is_some()), (&before, true));
    assert_refused(&fixture.propose(again(Nonce([1; 16]))), &["stale"]);
}

#[test]
fn arming_again_releases_automatic_instances_and_keeps_manual_ones() {
    let mut fixture = running(&[("a", vm("a", 1)), ("b", manual("b"))]);
    let stale = Command::Arm { node: NodeId(1), expected: NodeEpoch(1), nonce: Nonce([1; 16]), machine: None };
    assert_eq!([1, 2].map(|node| fixture.arm(node)), [Reply::Done, Reply::Done]);
    assert_eq!((fixture.node_of("a-0"), fixture.node_of("b-0")), (None, Some(2)));
    fixture.run();
    let before = fixture.placement("a-0").unwrap();
    assert_eq!((before.unit.generation.0, before.epoch), (2, NodeEpoch(2)));
    assert_refused(&fixture.propose(stale), &["node1 is at epoch 2", "after 1"]);
    assert_eq!(fixture.placement("a-0"), Some(before), "a long-delayed one changes nothing");
}

#[test]
fn a_rebooted_host_loses_its_lease_but_keeps_its_placements() {
    let mut fixture = running(&[("a", vm("a", 1)), ("b", vm("b", 1)), ("c", vm("c", 1))]);
    fixture.start_agent(1, BOOT);
    assert!(fixture.state.nodes()[&NodeId(1)].lease.arming().is_some(), "the agent restarted, but the host did not");
    for node in [1, 2] {
        fixture.start_agent(node, NEXT_BOOT);
    }
    fixture.declare(&[
        ("a", VmSpec { vcpus: 2, ..vm("a", 1) }),
        ("b", vm("b", 1)),
        ("c", vm("c", 1)),
        ("d", vm("d", 2)),
    ]);
    fixture.settle();
    let nodes = ["a-0", "b-0", "d-0", "d-1"].map(|id| fixture.node_of(id));
    assert_eq!(nodes, [Some(1), Some(2), Some(3), Some(3)]);
    assert_eq!(fixture.placement("a-0").unwrap().unit.generation.0, 1, "nothing of it changes now");
    let place =
        Command::Place { instance: id("a-0"), node: NodeId(1), generation: blixard_model::types::Generation(2) };
    assert_refused(&fixture.decide(place), &["node1", "not armed"]);
    let go = Command::Move { instance: id("c-0"), to: NodeId(1), abandon_volumes: false, force: false };
    assert_refused(&fixture.propose(go.clone()), &["node1 has no lease", "c-0", "blixard status"]);
    assert_eq!(fixture.arm(1), Reply::Done);
    assert_eq!(fixture.propose(go), Reply::Done);
    assert_eq!(fence(&mut fixture, 2, 1), Reply::Done, "a node that does not arm is fenced like any other");
    assert_eq!(["a-0", "b-0"].map(|id| fixture.node_of(id)), [None; 2]);
    fixture.settle();
    assert_eq!(["a-0", "b-0"].map(|id| fixture.node_of(id)), [Some(1); 2]);
}

#[test]
fn automatic_instances_are_placed_only_on_armed_nodes() {
    let mut fixture = Fixture::of_nodes(3);
    for node in 1..=3 {
        fence(&mut fixture, node, 1);
    }
    fixture.declare(&[("a", vm("a", 1)), ("b", manual("b"))]);
    fixture.settle();
    assert_eq!((fixture.node_of("a-0"), fixture.node_of("b-0").is_some()), (None, true));
    let place =
        Command::Place { instance: id("a-0"), node: NodeId(1), generation: blixard_model::types::Generation(1) };
    assert_refused(&fixture.decide(place), &["node1", "not armed"]);
    fixture.arm(2);
    fixture.settle();
    assert_eq!(fixture.node_of("a-0"), Some(2));
}

#[test]
fn failover_is_manual_if_declared_with_volumes_with_few_servers_or_without_a_fence() {
    let mut fixture = running(&[("a", vm("a", 1)), ("b", manual("b")), ("c", VmSpec { disk_mib: 9, ..vm("c", 1) })]);
    let found = ["a-0", "b-0", "c-0"].map(|instance| failover_of(&fixture, instance));
    assert_eq!(found, [Failover::Automatic, Failover::Manual, Failover::Manual]);
    let because = |fixture: &Fixture, name: &str| {
        fixture.state.manual_failover_reason(&fixture.state.vm(&name.parse().unwrap()).unwrap().spec)
    };
    let found = ["a", "b", "c"].map(|name| because(&fixture, name));
    assert_eq!(found, [None, Some(ManualFailoverReason::Declared), Some(ManualFailoverReason::LocalState)]);
    fixture = Fixture::of_nodes(2);
    fixture.join(3, NodeRole::Worker);
    fixture.declare(&[("a", vm("a", 1))]);
    fixture.settle();
    assert_eq!(failover_of(&fixture, "a-0"), Failover::Manual);
    assert_eq!(because(&fixture, "a"), Some(ManualFailoverReason::FewServers { servers: 2 }));
    assert_eq!(fixture.join(4, NodeRole::Auto), Some(RaftId(3)));
    assert_eq!(because(&fixture, "a"), None);
    fixture.remove_server(RaftId(3));
    assert_eq!(because(&fixture, "a"), None, "this node or another must become a server");
    fixture.propose(Command::RemoveNode { node: NodeId(4), dead: false, abandon_volumes: false });
    assert_eq!(because(&fixture, "a"), Some(ManualFailoverReason::FewServers { servers: 2 }));
    let mut fixture = Fixture::of_nodes(3);
    for node in 1..=3 {
        assert_eq!(fixture.state.manual_failover_reason(&vm("a", 1)), None);
        fixture.propose(register(node, NodeInfo { no_fence: Some("it has none".to_owned()), ..node_info() }));
    }
    assert_eq!(fixture.state.manual_failover_reason(&vm("a", 1)), Some(ManualFailoverReason::NoFence));
}

#[test]
fn the_failover_mode_changes_only_with_a_fresh_placement() {
    let mut fixture = running(&[("a", manual("a"))]);
    let other = VmSpec { vcpus: 2, ..vm("a", 1) };
    fixture.declare(&[("a", vm("a", 1))]);
    fixture.settle();
    assert_eq!(fixture.placement("a-0").unwrap().unit.generation.0, 1, "no action is needed");
    fixture.declare(&[("a", other)]);
    fixture.run();
    assert_eq!(fixture.placement("a-0").unwrap().unit.generation.0, 2);
    assert_eq!(failover_of(&fixture, "a-0"), Failover::Manual, "the VM keeps running in place");
    mark_unreachable(&mut fixture, 1);
    fence(&mut fixture, 1, 1);
    fixture.settle();
    assert_eq!(fixture.node_of("a-0"), Some(1), "so its node has to be back");
    fixture.decide(Command::SetNodeAlive { node: NodeId(1), alive: true });
    fixture.arm(1);
    fixture.propose(Command::Move { instance: id("a-0"), to: NodeId(2), abandon_volumes: false, force: false });
    fixture.report("a-0", InstancePhase::Stopped);
    fixture.settle();
    assert_eq!((fixture.node_of("a-0"), failover_of(&fixture, "a-0")), (Some(2), Failover::Automatic));
}

#[test]
fn confirming_an_unreachable_node_dead_releases_all_its_workloads() {
    let with_volume = VmSpec { disk_mib: 9, ..vm("c", 1) };
    let mut fixture = running(&[("a", manual("a")), ("b", vm("b", 1)), ("c", with_volume)]);
    let request = Resources { cpus: 1, memory_mib: 1, disk_mib: 0 };
    fixture.propose(Command::RunTask(TaskSpec::new(vec!["true".to_owned()], request)));
    fixture.settle();
    let started = TaskReport { task: TaskId(1), phase: TaskPhase::Running, message: String::new() };
    let host = fixture.state.tasks()[&TaskId(1)].node.unwrap();
    fixture.propose(Command::Report { node: host, vms: vec![], tasks: vec![started] });
    let lost = fixture.node_of("a-0").unwrap();
    assert_refused(&confirm_dead(&mut fixture, lost), &["node1 is reachable"]);
    assert_refused(&confirm_dead(&mut fixture, 9), &["not a member"]);
    for node in [lost, fixture.node_of("c-0").unwrap()] {
        mark_unreachable(&mut fixture, node);
        assert_eq!(confirm_dead(&mut fixture, node), Reply::Done);
        assert_eq!(fixture.state.nodes()[&NodeId(node)].lease.phase, EpochPhase::ConfirmedDead);
    }
    fixture.settle();
    assert_eq!(["a-0", "b-0", "c-0"].map(|id| fixture.node_of(id)), [Some(2), Some(2), None], "volumes stay");
    assert!(fixture.state.tasks()[&TaskId(1)].is_finished());
    fixture.propose(Command::ConfirmDead { node: NodeId(3), abandon_volumes: true });
    fixture.settle();
    assert_eq!(fixture.node_of("c-0"), Some(2));
}

#[test]
fn an_absent_node_must_be_removed_instead_of_confirmed_dead() {
    let mut fixture = running(&[("a", vm("a", 1))]);
    fixture.begin_epoch(InitialNode::Survivor(NodeId(2))).unwrap();
    assert_refused(&confirm_dead(&mut fixture, 1), &["node1", "node remove node1 --dead"]);
    let phases = fixture.state.nodes().values().map(|node| node.lease.phase);
    assert!(phases.into_iter().all(|phase| phase == EpochPhase::Unarmed));
}

#[test]
fn a_finished_instance_does_not_run_again_when_its_node_is_lost() {
    let once = VmSpec { restart: RestartPolicy::Never, ..vm("a", 1) };
    let mut fixture = running(&[("a", once)]);
    fixture.report("a-0", InstancePhase::Ended(Exit::Exited(0)));
    mark_unreachable(&mut fixture, 1);
    fence(&mut fixture, 1, 1);
    fixture.settle();
    assert_eq!(fixture.node_of("a-0"), Some(1));
    fixture.arm(1);
    fixture.settle();
    assert_eq!(fixture.placement("a-0").unwrap().unit.generation.0, 1);
}

#[test]
fn a_finished_instance_on_a_dead_node_is_updated_without_a_stop_confirmation() {
    let once = |name| VmSpec { restart: RestartPolicy::Never, ..manual(name) };
    let mut fixture = running(&[("a", once("a")), ("b", once("b"))]);
    fixture.report("a-0", InstancePhase::Ended(Exit::Exited(0)));
    let node = fixture.node_of("a-0").unwrap();
    mark_unreachable(&mut fixture, node);
    assert_eq!(confirm_dead(&mut fixture, node), Reply::Done);
    fixture.settle();
    assert_eq!(fixture.node_of("a-0"), Some(node), "the VM is not restarted");
    fixture.declare(&[("a", once("other")), ("b", once("b"))]);
    fixture.settle();
    assert!(fixture.node_of("a-0").is_some_and(|other| other != node));
    // The node returns, but has no fence to arm.
    fixture.decide(Command::SetNodeAlive { node: NodeId(node), alive: true });
    fixture.declare(&[("a", once("other")), ("b", once("b")), ("c", once("c"))]);
    fixture.run();
    assert_eq!(fixture.node_of("c-0"), Some(node));
    fixture.declare(&[]);
    assert!(fixture.placement("c-0").unwrap().stopping, "only the node itself stops its instances");
}

/// An action to try on an instance, and the node on which the instance is expected afterwards.
type Case<'a> = (&'a dyn Fn(&mut Fixture) -> Reply, Option<u64>);

#[test]
fn a_finished_instance_of_an_ended_epoch_is_stopped_moved_and_updated_without_a_stop_confirmation() {
    let once = |name| VmSpec { restart: RestartPolicy::Never, ..vm(name, 1) };
    let node = NodeId(1);
    let instance = id("a-0");
    let dead = false;
    let abandon_volumes = false;
    let drain = Command::SetAvailability { node, availability: Availability::Draining, abandon_volumes };
    let leave = Command::RemoveNode { node, dead, abandon_volumes };
    let go = Command::Move { instance, to: NodeId(3), abandon_volumes, force: false };
    let say = |command: Command| move |fixture: &mut Fixture| fixture.propose(command.clone());
    for is_armed in [true, false] {
        let done: [Case<'_>; 5] = [
            (&|fixture| fixture.declare(&[]), None),
            (&|fixture| fixture.declare(&[("a", once("other"))]), Some(if is_armed { 1 } else { 2 })),
            (&say(go.clone()), Some(3)),
            (&say(drain.clone()), None),
            (&say(leave.clone()), None),
        ];
        for (done, is_at) in done {
            let mut fixture = running(&[("a", once("a"))]);
            fixture.report("a-0", InstancePhase::Ended(Exit::Exited(0)));
            fence(&mut fixture, 1, 1);
            if is_armed {
                fixture.arm(1);
            }
            fixture.settle();
            assert_eq!(fixture.placement("a-0").unwrap().unit.generation.0, 1, "the VM is not restarted");
            let reply = done(&mut fixture);
            assert!(reply.refusal().is_none(), "{reply:?}");
            fixture.settle();
            assert_eq!(fixture.node_of("a-0"), is_at);
            assert_eq!(fixture.state.workload_count(NodeId(1)), usize::from(is_at == Some(1)));
        }
    }
}

#[test]
fn frozen_failover_releases_nothing_until_it_is_resumed_or_the_nodes_return() {
    let mut fixture = running(&[("a", vm("a", 1))]);
    assert_refused(&fixture.propose(Command::ResumeFailover), &["not frozen"]);
    fixture.decide(Command::SetFailoverFrozen { is_frozen: true });
    let frozen = fixture.state.failover_state();
    assert!(matches!(frozen, FailoverState::Frozen { .. }));
    assert_refused(&fence(&mut fixture, 1, 1), &["frozen", "blixard cluster resume"]);
    assert_eq!(fixture.propose(Command::ResumeFailover), Reply::Done);
    fixture.decide(Command::SetFailoverFrozen { is_frozen: true });
    assert_eq!(fixture.state.failover_state(), FailoverState::Resumed, "an operator made that decision");
    assert_eq!(fence(&mut fixture, 1, 1), Reply::Done);
    fixture.decide(Command::SetFailoverFrozen { is_frozen: false });
    assert_eq!(fixture.state.failover_state(), FailoverState::Enabled);
}
