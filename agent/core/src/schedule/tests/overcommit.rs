//! Placement on hosts that offer more vCPUs than they have CPUs.

use blixard_model::command::{Command, InstancePhase, NodeInfo, Reply, TaskSpec};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Generation, NodeId, Resources};

use crate::schedule::{Capacity, PlacementChange, UnfitReason};
use crate::state::tests::{Fixture, node_info, register, vm};

/// Returns a cluster of hosts with these numbers of CPUs, each overcommitted four times.
fn cluster(cpus: &[u32]) -> Fixture {
    let mut fixture = Fixture::of_nodes(cpus.len() as u64);
    for (node, cpus) in (1..).zip(cpus) {
        let resources = Resources { cpus: cpus * 4, memory_mib: 1 << 20, disk_mib: 0 };
        fixture.propose(register(node, NodeInfo { resources, max_vcpus: Some(*cpus), ..node_info() }));
    }
    fixture
}

fn sized(name: &str, replicas: usize, vcpus: u32) -> (&str, VmSpec) {
    (name, VmSpec { vcpus, ..vm(name, replicas) })
}

fn reasons(fixture: &Fixture, id: &str) -> Vec<String> {
    let state = &fixture.state;
    let id = id.parse().unwrap();
    let verdicts = Capacity::new(state).explain(state, &id, &state.desired_spec(&id).unwrap());
    verdicts.into_iter().filter_map(|(_, obstacle)| Some(obstacle?.to_string())).collect()
}

fn is_refused_for_vcpus(reply: &Reply) -> bool {
    reply.refusal().is_some_and(|why| why.to_string().contains("3 vCPUs") && why.to_string().contains("only 2 CPUs"))
}

#[test]
fn three_hosts_of_8_cpus_run_76_vcpus_and_stop_at_96() {
    let mut fixture = cluster(&[8, 8, 8]);
    let used = |fixture: &Fixture| (1..=3).map(|node| fixture.state.used(NodeId(node)).cpus).sum::<u32>();
    for (replicas, vcpus) in [(19, 76), (25, 96)] {
        fixture.declare(&[sized("web", replicas, 4)]);
        fixture.settle();
        assert_eq!(used(&fixture), vcpus);
    }
    let waiting = fixture.state.instances().iter().find(|(_, instance)| instance.placement.is_none()).unwrap().0;
    assert_eq!(reasons(&fixture, &waiting.to_string()), ["0 of 32 vCPUs free (8 CPUs, overcommitted), needs 4"; 3]);
}

#[test]
fn nothing_is_placed_with_more_vcpus_than_the_host_has_cpus() {
    let mut fixture = cluster(&[2]);
    fixture.declare(&[sized("large", 1, 3), sized("small", 1, 2)]);
    let request = Resources { cpus: 3, memory_mib: 1, disk_mib: 0 };
    fixture.propose(Command::RunTask(TaskSpec::new(vec!["true".to_owned()], request)));
    fixture.settle();
    assert_eq!((fixture.node_of("small-0"), fixture.state.used(NodeId(1)).cpus), (Some(1), 2));
    assert_eq!(reasons(&fixture, "large-0"), ["has only 2 CPUs, needs 3 for one instance"]);
    let place = Command::Place { instance: "large-0".parse().unwrap(), node: NodeId(1), generation: Generation(1) };
    assert!(is_refused_for_vcpus(&fixture.decide(place)));
}

#[test]
fn a_vm_neither_grows_nor_moves_beyond_the_cpus_of_a_host() {
    let mut fixture = cluster(&[2, 3]);
    fixture.declare(&[sized("web", 1, 2)]);
    fixture.settle();
    fixture.report("web-0", InstancePhase::Running);
    let id = "web-0".parse().unwrap();
    let (_, grown) = sized("web", 1, 3);
    let change =
        Capacity::new(&fixture.state).change(&fixture.state, &id, &fixture.placement("web-0").unwrap(), &grown);
    assert_eq!(change, Some(PlacementChange::Move(UnfitReason::TooManyVcpus { needs: 3, cpus: 2 })));
    fixture.declare(&[("web", grown)]);
    fixture.settle();
    fixture.report("web-0", InstancePhase::Stopped);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), Some(2));
    fixture.report("web-0", InstancePhase::Running);
    assert!(is_refused_for_vcpus(&fixture.propose(Command::Move {
        instance: id,
        to: NodeId(1),
        abandon_volumes: false,
        force: false
    })));
}
