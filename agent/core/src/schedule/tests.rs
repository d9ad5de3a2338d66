mod concurrent_drains;
mod disks;
mod maintenance;
mod overcommit;
mod policies;
mod rule_drains;
mod rules;
mod runners;
mod shared_storage;
mod volume_drains;

use blixard_model::command::{InstancePhase, NodeInfo, TaskSpec};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Availability, Failover, Labels, Priority, Resources, TaskId};
use proptest::prelude::*;

use super::*;
use crate::schedule::placement::prefetch;
use crate::state::tests::{Fixture, id, node_info, register, vm};

fn update_node_info(fixture: &mut Fixture, node: u64, change: impl FnOnce(&mut NodeInfo)) {
    let mut offered = node_info();
    change(&mut offered);
    fixture.propose(register(node, offered));
}

fn unfit_reasons(fixture: &Fixture, instance: &str) -> Vec<String> {
    let spec = fixture.state.desired_spec(&id(instance)).expect("the instance is declared");
    let texts = Capacity::new(&fixture.state).explain(&fixture.state, &id(instance), &spec).into_iter().map(
        |(node, obstacle)| match obstacle {
            Some(obstacle) => format!("{node}: {obstacle}"),
            None => format!("{node}: eligible"),
        },
    );
    texts.collect()
}

#[test]
fn replicas_are_spread() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", vm("web", 6))]);
    fixture.settle();
    let mut nodes: Vec<_> = (0..6).filter_map(|replica| fixture.node_of(&format!("web-{replica}"))).collect();
    nodes.sort_unstable();
    assert_eq!(nodes, [1, 1, 2, 2, 3, 3]);
}

#[test]
fn placements_do_not_exceed_a_nodes_capacity() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 5))]);
    fixture.settle();
    assert_eq!((0..5).filter(|replica| fixture.node_of(&format!("web-{replica}")).is_some()).count(), 4);
    assert_eq!(unfit_reasons(&fixture, "web-4"), ["1: 0 of 4096 MiB memory free, needs 1024 MiB"]);
}

#[test]
fn a_pending_instance_is_placed_once_there_is_capacity() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 5))]);
    fixture.settle();
    update_node_info(&mut fixture, 1, |info| info.resources.memory_mib = 8192);
    fixture.settle();
    assert_eq!(fixture.node_of("web-4"), None);
    assert_eq!(unfit_reasons(&fixture, "web-4"), ["1: 0 of 4 CPUs free, needs 1"]);
    update_node_info(&mut fixture, 1, |info| info.resources = Resources { cpus: 5, memory_mib: 8192, disk_mib: 0 });
    fixture.settle();
    assert_eq!(fixture.node_of("web-4"), Some(1));
}

#[test]
fn the_highest_priority_is_placed_first_then_the_first_name() {
    let mut fixture = Fixture::of_nodes(1);
    let of = |name, priority| VmSpec { priority: Priority::try_from(priority).unwrap(), vcpus: 2, ..vm(name, 1) };
    fixture.declare(&[("a", of("a", 499)), ("b", of("b", 500)), ("c", of("c", 501)), ("d", of("d", 500))]);
    fixture.settle();
    let placed = |name: &str| fixture.node_of(&format!("{name}-0")).is_some();
    assert_eq!(["a", "b", "c", "d"].map(placed), [false, true, true, false]);
}

#[test]
fn changing_priority_or_failover_leaves_running_instances_unchanged() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("db", vm("db", 1))]);
    fixture.settle();
    let before = fixture.placement("db-0");
    assert!(before.is_some());
    let declared = VmSpec { priority: Priority::try_from(0).unwrap(), failover: Failover::Manual, ..vm("db", 1) };
    fixture.declare(&[("web", VmSpec { vcpus: 4, priority: Priority::MAX, ..vm("web", 1) }), ("db", declared)]);
    fixture.settle();
    assert_eq!((fixture.placement("db-0"), fixture.node_of("web-0")), (before, None));
}

#[test]
fn each_unfit_reason_names_what_is_available_and_what_is_needed() {
    let mut fixture = Fixture::of_nodes(7);
    update_node_info(&mut fixture, 1, |worker| worker.system = "aarch64-linux".to_owned());
    update_node_info(&mut fixture, 2, |info| info.kvm = false);
    update_node_info(&mut fixture, 3, |info| {
        info.kvm = true;
        info.hypervisors.clear();
    });
    for node in 4..=7 {
        update_node_info(&mut fixture, node, |info| {
            info.kvm = true;
            let zone = if node == 4 { "b" } else { "a" };
            if node != 5 {
                info.labels.insert("zone".to_owned(), zone.to_owned());
            }
            if node == 7 {
                info.resources.disk_mib = 9;
            }
        });
    }
    fixture.decide(Command::SetNodeAlive { node: NodeId(6), alive: false });
    let picky = VmSpec {
        kvm: true,
        disk_mib: 10,
        requires: Labels::from_iter([("zone".to_owned(), "a".to_owned())]),
        ..vm("web", 1)
    };
    fixture.declare(&[("web", picky)]);
    fixture.settle();
    assert_eq!(
        unfit_reasons(&fixture, "web-0"),
        [
            "1: is aarch64-linux, needs x86_64-linux",
            "2: has no /dev/kvm, which is required unless kvm = false",
            "3: does not support qemu",
            "4: label zone is \"b\", needs \"a\"",
            "5: has no label zone, needs \"a\"",
            "6: is unreachable",
            "7: 9 of 9 MiB disk free, needs 10 MiB",
        ]
    );
}

#[test]
fn instances_on_an_unreachable_node_stay_placed() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", vm("web", 2))]);
    fixture.settle();
    fixture.decide(Command::SetNodeAlive { node: NodeId(2), alive: false });
    fixture.declare(&[("web", VmSpec { vcpus: 2, ..vm("web", 2) })]);
    fixture.settle();
    assert_eq!((fixture.node_of("web-0"), fixture.node_of("web-1")), (Some(1), Some(2)));
}

#[test]
fn the_target_of_a_running_instance_is_known_before_it_stops() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    let stop = Command::Unplace { instance: id("web-0"), generation: Generation(1), to: None };
    let next =
        |fixture: &Fixture| prefetch::needed_for(&fixture.state, &stop).map(|needed| (needed.node, needed.runner));
    fixture.report("web-0", InstancePhase::Ended(blixard_model::types::Exit::NotStarted));
    assert_eq!(next(&fixture), None, "the instance is not running");
    fixture.report("web-0", InstancePhase::Running);
    fixture.propose(Command::SetAvailability {
        node: NodeId(1),
        availability: Availability::Draining,
        abandon_volumes: false,
    });
    let runner = fixture.state.desired_spec(&id("web-0")).unwrap().runners[0].clone();
    assert_eq!(next(&fixture), Some((NodeId(2), runner)));
    fixture.decide(Command::SetNodeAlive { node: NodeId(2), alive: false });
    assert_eq!(next(&fixture), None, "no other node is there");
}

#[test]
fn a_new_runner_restarts_and_new_limits_do_not() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", vm("web", 1)), ("db", vm("db", 1))]);
    fixture.settle();
    let placement = fixture.placement("web-0").unwrap();
    let changed = |spec: &VmSpec| Capacity::new(&fixture.state).change(&fixture.state, &id("web-0"), &placement, spec);
    assert_eq!(changed(&vm("web", 1)), None);
    assert_eq!(changed(&vm("other", 1)), Some(PlacementChange::Restart));
    assert_eq!(changed(&VmSpec { vcpus: 2, ..vm("web", 1) }), Some(PlacementChange::InPlace));
    assert!(matches!(
        changed(&VmSpec { vcpus: 5, ..vm("web", 1) }),
        Some(PlacementChange::Move(UnfitReason::Cpus { .. }))
    ));
    assert!(matches!(changed(&VmSpec { kvm: true, ..vm("web", 1) }), Some(PlacementChange::Move(UnfitReason::NoKvm))));
}

#[test]
fn a_changed_vm_leaves_the_others_alone() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", vm("web", 1)), ("db", vm("db", 1))]);
    fixture.settle();
    let before = fixture.placement("db-0");
    fixture.declare(&[("web", vm("other", 1)), ("db", vm("db", 1))]);
    fixture.settle();
    assert_eq!(fixture.placement("db-0"), before);
    assert_eq!(fixture.placement("web-0").unwrap().unit.generation, Generation(2));
}

#[test]
fn a_vm_that_outgrows_its_node_moves_after_it_has_stopped() {
    let mut fixture = Fixture::of_nodes(2);
    update_node_info(&mut fixture, 2, |info| info.resources.cpus = 8);
    update_node_info(&mut fixture, 1, |info| info.resources.memory_mib = 65536);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), Some(1));
    fixture.declare(&[("web", VmSpec { vcpus: 6, ..vm("web", 1) })]);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), Some(1));
    assert!(fixture.placement("web-0").unwrap().stopping);
    fixture.report("web-0", blixard_model::command::InstancePhase::Stopped);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), Some(2));
}

#[test]
fn a_vm_with_a_volume_stays_where_its_volume_is() {
    let mut fixture = Fixture::of_nodes(2);
    update_node_info(&mut fixture, 2, |info| info.resources.cpus = 8);
    update_node_info(&mut fixture, 1, |info| info.resources.memory_mib = 65536);
    let with_volume = VmSpec { disk_mib: 10, ..vm("web", 1) };
    fixture.declare(&[("web", with_volume.clone())]);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), Some(1));
    let grown = VmSpec { vcpus: 6, ..with_volume };
    let before = fixture.placement("web-0").unwrap();
    assert!(matches!(
        Capacity::new(&fixture.state).change(&fixture.state, &id("web-0"), &before, &grown),
        Some(PlacementChange::Blocked(UnfitReason::Cpus { .. }))
    ));
    fixture.declare(&[("web", grown)]);
    fixture.settle();
    assert_eq!(fixture.placement("web-0"), Some(before));
}

#[test]
fn a_vm_with_a_volume_that_was_stopped_starts_where_its_volume_is_or_waits() {
    let mut fixture = Fixture::of_nodes(2);
    let name = || "web".parse().unwrap();
    let spec = VmSpec { vcpus: 3, disk_mib: 10, ..vm("web", 1) };
    let run = |running| Command::SetVmRunning { name: name(), running };
    fixture.propose(Command::PutVm { name: name(), spec: spec.clone(), running: true, must: None });
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), Some(1));
    fixture.propose(run(false));
    fixture.report("web-0", blixard_model::command::InstancePhase::Stopped);
    fixture.declare(&[("db", VmSpec { vcpus: 2, ..vm("db", 1) })]);
    fixture.settle();
    assert_eq!(fixture.node_of("db-0"), Some(1));
    fixture.propose(run(true));
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), None);
    assert_eq!(
        unfit_reasons(&fixture, "web-0"),
        ["1: 2 of 4 CPUs free, needs 3", "2: the instance's volumes are on node1"]
    );
    let elsewhere = Command::Place { instance: id("web-0"), node: NodeId(2), generation: Generation(2) };
    assert!(fixture.decide(elsewhere).refusal().is_some_and(|why| why.to_string().contains("volumes")));
    fixture.declare(&[]);
    fixture.report("db-0", blixard_model::command::InstancePhase::Stopped);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), Some(1));
}

#[test]
fn a_pinned_instance_runs_only_on_its_node() {
    let mut fixture = Fixture::of_nodes(3);
    let on = |node| VmSpec { host: Some(format!("node{node}").parse().unwrap()), ..vm("web", 1) };
    fixture.declare(&[("web", on(3))]);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), Some(3));
    assert_eq!(
        fixture.placement("web-0").unwrap().unit.failover,
        Failover::Manual,
        "the VM must not fail over to another node"
    );
    fixture.declare(&[("web", on(2))]);
    fixture.settle();
    assert!(fixture.placement("web-0").unwrap().stopping);
    fixture.report("web-0", blixard_model::command::InstancePhase::Stopped);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), Some(2));
    fixture.declare(&[("web", on(4))]);
    fixture.settle();
    assert!(!fixture.placement("web-0").unwrap().stopping, "there is no such node yet, so the instance keeps running");
    assert_eq!(unfit_reasons(&fixture, "web-0")[0], "1: the VM is pinned to node4");
}

#[test]
fn two_growing_instances_do_not_get_the_same_capacity() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 2))]);
    fixture.settle();
    fixture.declare(&[("web", VmSpec { vcpus: 3, ..vm("web", 2) })]);
    fixture.run();
    fixture.settle();
    let of = |instance| fixture.placement(instance).map(|placement| (placement.stopping, placement.request.cpus));
    assert_eq!(
        ["web-0", "web-1"].map(of),
        [Some((false, 3)), Some((false, 1))],
        "the other one keeps running unchanged"
    );
}

#[test]
fn a_change_without_growth_applies_even_on_a_node_that_has_shrunk() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 2))]);
    fixture.settle();
    update_node_info(&mut fixture, 1, |info| info.resources.cpus = 1);
    fixture.declare(&[("web", vm("other", 2))]);
    fixture.run();
    fixture.settle();
    let runner = fixture.placement("web-1").unwrap().unit.runner;
    assert_eq!(Some(&runner), vm("other", 2).runners.last());
}

#[test]
fn a_task_is_placed_on_a_node_with_capacity() {
    let mut fixture = Fixture::of_nodes(2);
    update_node_info(&mut fixture, 2, |info| info.resources.cpus = 8);
    let request = Resources { cpus: 6, memory_mib: 64, disk_mib: 0 };
    fixture.propose(Command::RunTask(TaskSpec::new(vec!["true".to_owned()], request)));
    fixture.settle();
    assert_eq!(fixture.state.tasks()[&TaskId(1)].node, Some(NodeId(2)));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    #[test]
    fn no_instance_is_pending_while_a_node_fits(vcpus in prop::collection::vec(1..6_u32, 1..8), nodes in 1..5_u64) {
        let mut fixture = Fixture::of_nodes(nodes);
        let names: Vec<String> = (0..vcpus.len()).map(|n| format!("vm{n}")).collect();
        let specs: Vec<_> = names.iter().zip(&vcpus).map(|(name, vcpus)| {
            (name.as_str(), VmSpec { vcpus: *vcpus, ..vm(name, 1) })
        }).collect();
        fixture.declare(&specs);
        prop_assert_eq!(schedule(&fixture.state, fixture.later()), schedule(&fixture.state.clone(), fixture.later()));
        fixture.settle();
        for (name, spec) in &specs {
            let instance = format!("{name}-0");
            let waits = fixture.node_of(&instance).is_none();
            let possible = Capacity::new(&fixture.state).explain(&fixture.state, &id(&instance), spec).iter().any(|(_, obstacle)| obstacle.is_none());
            prop_assert!(!(waits && possible), "{} waits though a node would do", name);
        }
    }
}

#[test]
fn a_sliced_pass_gives_the_same_result_as_a_full_pass() {
    let declared = |fixture: &mut Fixture| {
        let of = |name: &'static str, priority| {
            (name, VmSpec { priority: Priority::try_from(priority).unwrap(), ..vm(name, 3) })
        };
        fixture.declare(&[of("a", 100), of("b", 900), ("large", VmSpec { vcpus: 9, ..vm("large", 2) }), of("c", 500)]);
    };
    let mut whole = Fixture::of_nodes(3);
    let mut sliced = Fixture::of_nodes(3);
    [&mut whole, &mut sliced].into_iter().for_each(declared);
    whole.settle();
    let mut pass = Pass::at(Timestamp(0));
    while !pass.is_finished() {
        for decision in pass.decide(&sliced.state, 1) {
            assert_eq!(sliced.decide(decision), blixard_model::command::Reply::Done);
        }
    }
    assert_eq!(sliced.state.instances(), whole.state.instances());
}

#[test]
fn a_crash_looping_instance_is_tried_on_one_other_node() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", vm("web", 1)), ("db", VmSpec { disk_mib: 10, ..vm("db", 1) })]);
    fixture.settle();
    let ends = |fixture: &mut Fixture, instance: &str, ends| {
        fixture.report_exits(instance, ends);
        fixture.settle();
        fixture.placement(instance).unwrap().stopping
    };
    let first = fixture.node_of("web-0");
    assert!(!ends(&mut fixture, "web-0", 6));
    assert!(ends(&mut fixture, "web-0", 7));
    fixture.report("web-0", blixard_model::command::InstancePhase::Stopped);
    fixture.settle();
    let second = fixture.node_of("web-0");
    assert!(second.is_some() && second != first);
    assert!(!ends(&mut fixture, "web-0", 20), "the VM fails on every node, so it is not moved");
    assert!(!ends(&mut fixture, "db-0", 20), "its volumes are here");
}

#[test]
fn no_instance_is_stopped_for_capacity_that_a_moving_instance_needs() {
    let mut fixture = Fixture::of_nodes(3);
    let large = |name: &str| VmSpec { vcpus: 3, ..vm(name, 1) };
    fixture.declare(&[("a", large("a")), ("b", large("b"))]);
    fixture.run();
    let taken = ["a-0", "b-0"].map(|id| fixture.node_of(id).unwrap());
    let free = (1..=3).find(|node| !taken.contains(node)).unwrap();
    let zone = ("zone".to_owned(), "c".to_owned());
    update_node_info(&mut fixture, free, |info| _ = info.labels.insert(zone.0.clone(), zone.1.clone()));
    let there = |name: &str| VmSpec { requires: [zone.clone()].into_iter().collect(), ..large(name) };
    fixture.declare(&[("a", there("a")), ("b", there("b"))]);
    fixture.settle();
    assert_eq!(["a-0", "b-0"].map(|id| fixture.placement(id).unwrap().stopping), [true, false]);
}
