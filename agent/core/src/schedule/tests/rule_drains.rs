//! Tests of placement rules while hosts are drained and return.

use blixard_model::manifest::VmSpec;
use blixard_model::migration::Mobility;
use blixard_model::types::Availability;
use serde_json::json;

use crate::predict::forecast::{DrainOutcome, DrainedVolumes};
use crate::schedule::*;
use crate::state::tests::{Fixture, id, ruled, vm};

fn start(mut fixture: Fixture, vms: &[(&str, VmSpec)]) -> Fixture {
    fixture.declare(vms);
    fixture.converge();
    fixture
}

fn set_and_converge(fixture: &mut Fixture, node: u64, availability: Availability) {
    fixture.set_node(node, availability);
    fixture.converge();
}

fn with_priority(name: &str, vcpus: u32, priority: &str) -> VmSpec {
    VmSpec { vcpus, priority: priority.parse().unwrap(), ..vm(name, 1) }
}

#[test]
fn an_affinity_group_leaves_its_preferred_host_for_maintenance_and_returns_together() {
    let cache = ruled(vm("cache", 1), json!({ "preferredHosts": ["node2"], "failback": true }));
    let app = ruled(vm("app", 1), json!({ "affinity": ["cache"] }));
    let mut fixture = start(Fixture::of_nodes(3), &[("app", app), ("cache", cache)]);
    let nodes = |fixture: &Fixture| ["app-0", "cache-0"].map(|name| fixture.node_of(name).unwrap());
    assert_eq!(nodes(&fixture), [2, 2]);
    set_and_converge(&mut fixture, 2, Availability::Draining);
    assert_eq!(nodes(&fixture), [1, 1]);
    set_and_converge(&mut fixture, 2, Availability::Active);
    assert_eq!(nodes(&fixture), [2, 2]);
    assert_eq!(["app-0", "cache-0"].map(|name| fixture.state.instances()[&id(name)].generation), [Generation(3); 2]);
}

#[test]
fn anti_affine_vms_with_the_same_preferred_hosts_do_not_displace_each_other() {
    let rules = |other| json!({ "antiAffinity": [other], "preferredHosts": ["node1", "node2"], "failback": true });
    let vms = [("a", ruled(vm("a", 1), rules("b"))), ("b", ruled(vm("b", 1), rules("a")))];
    let mut fixture = start(Fixture::of_nodes(3), &vms);
    let nodes = |fixture: &Fixture| ["a-0", "b-0"].map(|name| fixture.node_of(name).unwrap());
    assert_eq!(nodes(&fixture), [1, 2]);
    set_and_converge(&mut fixture, 1, Availability::Draining);
    assert_eq!(nodes(&fixture), [3, 2]);
    set_and_converge(&mut fixture, 1, Availability::Active);
    assert_eq!(nodes(&fixture), [1, 2]);
    assert_eq!(fixture.state.instances()[&id("b-0")].generation, Generation(1));
}

#[test]
fn both_vms_of_an_affinity_migrate_live_in_a_drain() {
    let mut fixture = Fixture::with_mobile_db(3, &vm("db", 1));
    fixture = start(fixture, &[("app", ruled(vm("app", 1), json!({ "affinity": ["db"] }))), ("db", vm("db", 1))]);
    fixture.report_mobility("app-0", Mobility::NamedCpu);
    fixture.set_node(1, Availability::Draining);
    fixture.settle();
    let target = fixture.migration().to;
    fixture.advance_migration(None);
    fixture.settle();
    assert_eq!(fixture.state.migration(&id("app-0")).map(|migration| migration.to), Some(target));
    assert!(!fixture.placement("app-0").unwrap().stopping);
}

#[test]
fn a_drain_keeps_replicas_spread_over_a_label() {
    let mut fixture = Fixture::of_nodes(5);
    fixture.label("rack", &["a", "b", "b", "b", "a"]);
    let filler = VmSpec { host: Some("node5".parse().unwrap()), vcpus: 2, ..vm("filler", 1) };
    fixture = start(fixture, &[("filler", filler), ("web", ruled(vm("web", 2), json!({ "spread": "rack" })))]);
    assert_eq!(fixture.nodes_of("web"), [1, 2]);
    set_and_converge(&mut fixture, 1, Availability::Draining);
    assert_eq!(fixture.nodes_of("web"), [5, 2], "although the hosts of rack b are emptier");
}

#[test]
fn a_drain_gives_scarce_capacity_to_the_higher_priority() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.set_node(2, Availability::Cordoned);
    let filler = VmSpec { host: Some("node2".parse().unwrap()), vcpus: 2, ..vm("filler", 1) };
    let vms = [("batch", with_priority("batch", 2, "100")), ("db", with_priority("db", 2, "900")), ("filler", filler)];
    fixture = start(fixture, &vms);
    set_and_converge(&mut fixture, 2, Availability::Active);
    let plan = fixture.drain_outcomes(1, DrainedVolumes::Stay);
    assert_eq!(plan[1], (id("db-0"), DrainOutcome::Moves(NodeId(2))));
    set_and_converge(&mut fixture, 1, Availability::Draining);
    assert_eq!(["batch-0", "db-0"].map(|name| fixture.node_of(name)), [Some(1), Some(2)]);
}

#[test]
fn an_everywhere_vm_of_higher_priority_gets_a_new_host_before_waiting_vms() {
    let agent = VmSpec { priority: "900".parse().unwrap(), ..ruled(vm("monitor", 3), json!({ "everywhere": true })) };
    let mut fixture = start(Fixture::of_nodes(1), &[("big", with_priority("big", 4, "500")), ("monitor", agent)]);
    fixture.join(2, blixard_model::types::NodeRole::Worker);
    fixture.converge();
    assert_eq!((fixture.nodes_of("monitor"), fixture.node_of("big-0")), (vec![1, 2, 0], None));
}

#[test]
fn the_reserve_admits_no_vm_ahead_of_the_moving_one_that_it_follows() {
    let mut fixture = start(Fixture::of_nodes(4), &[("cache", vm("cache", 1))]);
    fixture.set_node(1, Availability::Draining);
    fixture.decide(Command::Unplace { instance: id("cache-0"), generation: Generation(1), to: None });
    let vms = [("app", ruled(vm("app", 1), json!({ "affinity": ["cache"] }))), ("cache", vm("cache", 1))];
    fixture.declare_with(json!({ "reserveFailoverCapacity": true }), &vms);
    assert_eq!(fixture.decisions(), []);
    fixture.converge();
    assert_eq!(["app-0", "cache-0"].map(|name| fixture.node_of(name)), [Some(2); 2]);
}
