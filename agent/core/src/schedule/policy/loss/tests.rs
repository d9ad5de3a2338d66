use serde_json::json;

use super::*;
use crate::manifest::{UpdatePolicy, VmSpec};
use crate::replication::CopyReport;
use crate::state::tests::{Fixture, db, id, ruled, vm};
use crate::types::{Availability, Priority};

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
