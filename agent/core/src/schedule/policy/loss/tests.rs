use blixard_model::manifest::{UpdatePolicy, VmSpec};
use blixard_model::replication::CopyReport;
use blixard_model::types::{Availability, Priority};
use serde_json::json;

use super::*;
use crate::state::tests::{Fixture, db, id, node_info, register, ruled, vm};

fn outages(fixture: &Fixture, node: u64) -> Vec<String> {
    let loss = LossEstimator::new(&fixture.state, fixture.now().into()).estimate(NodeId(node));
    loss.outages.iter().map(|(id, outage)| outage.describe(&fixture.state, id)).collect()
}

fn start(scheduling: serde_json::Value, vms: &[(&str, VmSpec)]) -> Fixture {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare_with(scheduling, vms);
    fixture.converge();
    fixture
}

fn with_memory(name: &str, total_mib: u64) -> (&str, VmSpec) {
    (name, VmSpec { memory_mib: 512, memory_overhead_mib: Some(total_mib - 513), ..vm(name, 1) })
}

#[test]
fn an_instance_without_capacity_is_named_with_the_host_that_comes_closest() {
    let fixture = start(json!({}), &[with_memory("db", 3000), with_memory("mail", 2500), with_memory("web", 1500)]);
    assert_eq!(outages(&fixture, 1), ["db needs 3000 MiB, node3 has 2596 MiB free"]);
    assert_eq!(outages(&fixture, 2), [""; 0]);
}

fn withdraw_cpus(fixture: &mut Fixture, node: u64) {
    let mut info = node_info();
    info.resources.cpus = 0;
    fixture.propose(register(node, info));
}

#[test]
fn a_witness_is_never_offered_as_capacity() {
    let mut fixture = Fixture::of_nodes(3);
    withdraw_cpus(&mut fixture, 3);
    let agent = ruled(vm("agent", 3), json!({ "everywhere": true }));
    fixture.declare(&[("agent", agent.clone()), ("web", ruled(vm("web", 2), json!({ "antiAffinity": ["web"] })))]);
    fixture.converge();
    let [outage] = outages(&fixture, 1).try_into().unwrap();
    assert!(outage.contains("has no other eligible host (node2: "), "{outage}");
    let capacity = crate::schedule::Capacity::new(&fixture.state);
    assert_eq!(capacity.explain_fully(&fixture.state, &id("agent-2"), &agent)[2].1, [UnfitReason::Witness]);
    assert_eq!(capacity.spare_replicas(&fixture.state, &id("agent-0"), &agent).len(), 1);
}

#[test]
fn the_fence_of_a_witness_serves_no_vm() {
    let mut fixture = Fixture::of_nodes(3);
    withdraw_cpus(&mut fixture, 3);
    for node in [1, 2] {
        assert!(fixture.state.has_fence_for_vms());
        let mut info = node_info();
        info.no_fence = Some("it is a VM".to_owned());
        fixture.propose(register(node, info));
    }
    assert!(fixture.state.has_fence() && !fixture.state.has_fence_for_vms());
}

#[test]
fn a_standby_is_not_yet_a_witness() {
    let mut fixture = Fixture::with_db(3, &db(2));
    fixture.report_copy(1, CopyReport::InSync);
    withdraw_cpus(&mut fixture, 2);
    withdraw_cpus(&mut fixture, 3);
    assert_eq!([2, 3].map(|node| fixture.state.is_witness(NodeId(node))), [false, true]);
}

#[test]
fn rules_and_manual_failover_are_named() {
    let pinned = VmSpec { host: Some("node1".parse().unwrap()), ..vm("gate", 1) };
    let alone = ruled(vm("web", 3), json!({ "antiAffinity": ["web"] }));
    let agent = ruled(vm("agent", 4), json!({ "everywhere": true }));
    let fixture = start(json!({}), &[("agent", agent), ("db", db(1)), ("gate", pinned), ("web", alone)]);
    let stranded =
        |replica, neighbour| format!("web-{replica} has no other eligible host ({neighbour} (anti-affinity))");
    assert_eq!((fixture.nodes_of("db"), fixture.nodes_of("web")), (vec![2], vec![2, 3, 1]));
    assert_eq!(outages(&fixture, 1), ["gate is pinned to it", &stranded(2, "node3: runs web-1")]);
    assert_eq!(outages(&fixture, 2)[0], "db has its only volumes there");
}

#[test]
fn a_replicated_vm_survives_only_while_its_copy_is_in_sync() {
    let mut fixture = Fixture::with_db(3, &db(2));
    assert_eq!(outages(&fixture, 1), ["db has no other copy of its volumes that is in sync"]);
    fixture.report_copy(1, CopyReport::InSync);
    let loss = LossEstimator::new(&fixture.state, fixture.now().into()).estimate(NodeId(1));
    assert_eq!(loss, LossEstimate { moved: vec![(id("db-0"), NodeId(2))], outages: Vec::new() });
}

#[test]
fn the_victim_of_a_preemption_is_the_one_that_stays_down() {
    let urgent = VmSpec { priority: Priority::MAX, ..with_memory("db", 3000).1 };
    let mut fixture =
        start(json!({ "preemption": true }), &[("db", urgent), with_memory("mail", 3000), with_memory("web", 3000)]);
    assert_eq!(outages(&fixture, 1), ["mail is preempted by db-0"]);
    fixture.lose_node(1);
    fixture.converge();
    assert_eq!(["db", "mail", "web"].map(|vm| fixture.nodes_of(vm)[0]), [2, 0, 3]);
}

#[test]
fn a_runner_that_only_the_lost_host_still_runs_is_free_afterwards() {
    let spec = VmSpec { update_policy: Some(UpdatePolicy::OnRestart), ..vm("web", 2) };
    let mut fixture = Fixture::of_nodes(3);
    fixture.set_node(2, Availability::Cordoned);
    fixture.set_node(3, Availability::Cordoned);
    fixture.declare(&[("web", spec.clone())]);
    fixture.converge();
    fixture.set_node(2, Availability::Active);
    let swapped = spec.runners.iter().rev().cloned().collect();
    fixture.declare(&[("web", VmSpec { runners: swapped, ..spec })]);
    assert!(fixture.state.runner_user(&id("web-0"), &fixture.state.desired_spec(&id("web-0")).unwrap()).is_some());
    assert_eq!(outages(&fixture, 1), [""; 0]);
    fixture.lose_node(1);
    fixture.converge();
    assert_eq!(fixture.nodes_of("web"), [2, 2]);
}
