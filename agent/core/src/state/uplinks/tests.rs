use blixard_model::command::{Command, InstancePhase, LogEntry, ManifestOrigin, NodeInfo};
use blixard_model::manifest::VmSpec;
use blixard_model::types::Term;
use serde_json::json;

use super::*;
use crate::schedule::DisruptionBudgets;
use crate::state::tests::{Fixture, id, manifest, node_info, register, vm};

fn registration(node: u64, unplugged: Option<&str>) -> Command {
    let capabilities = ["bridge:br1", "link:eno1", "file:/a", "file:/z"].map(|need| need.parse().unwrap()).into();
    let mut info = NodeInfo { capabilities, ..node_info() };
    if let Some(lan) = unplugged {
        info.set_unplugged(lan);
    }
    register(node, info)
}

/// Returns a cluster with a replica on each host, whose service is on the default LAN.
fn with_service(hosts: u8) -> Fixture {
    let mut fixture = Fixture::of_nodes(hosts.into());
    let mut manifest = manifest(&[]);
    manifest.vms.insert(id("web-0").vm, VmSpec { addresses: vec![DEFAULT_LAN.to_owned()], ..vm("web", hosts.into()) });
    manifest.networks = serde_json::from_value(json!({ "default": ["192.0.2.10-192.0.2.20/24"] })).unwrap();
    let service = json!({ "network": "default", "publish": [{ "port": 80, "guestPort": 80 }] });
    manifest.services = serde_json::from_value(json!({ "web": service })).unwrap();
    fixture.propose(Command::OfferManifest { manifest, from: ManifestOrigin::User("admin".to_owned()) });
    fixture.settle();
    fixture.run();
    fixture
}

/// Returns the hosts of the replicas to which `node` forwards.
fn targets(fixture: &Fixture, node: u64) -> Vec<u64> {
    let (_, backends) = fixture.state.network_directory(NodeId(node)).services.by_vm.pop_first().unwrap();
    let mut hosts: Vec<_> =
        backends.ready().filter_map(|one| fixture.node_of(&format!("web-{}", one.number))).collect();
    hosts.sort_unstable();
    hosts
}

#[test]
fn new_instances_avoid_a_host_that_has_lost_their_lan_unless_all_have() {
    for (need, lan, unplugged_hosts, is_avoided) in [
        ("bridge:br1", "br1", 1, true),
        ("link:eno1", "eno1", 1, true),
        ("file:/a", DEFAULT_LAN, 1, true),
        ("bridge:br1", DEFAULT_LAN, 1, false),
        ("file:/a", "br1", 1, false),
        ("bridge:br1", "br1", 3, false),
    ] {
        let mut fixture = Fixture::of_nodes(3);
        for node in 1..=3 {
            fixture.propose(registration(node, (node <= unplugged_hosts).then_some(lan)));
        }
        fixture.declare(&[("web", VmSpec { needs: vec![need.parse().unwrap()], ..vm("web", 3) })]);
        fixture.settle();
        assert_eq!(fixture.state.placed_on(NodeId(1)).next().is_none(), is_avoided, "{need} without {lan}");
    }
}

#[test]
fn a_pulled_cable_stops_no_instance_and_keeps_none_from_its_only_host() {
    let pinned = VmSpec { host: Some("node1".parse().unwrap()), ..vm("web", 1) };
    for (spec, returns) in [(pinned, true), (VmSpec { disk_mib: 1, ..vm("web", 1) }, true), (vm("web", 1), false)] {
        let mut fixture = Fixture::of_nodes(3);
        fixture.declare(&[("web", spec)]);
        fixture.run();
        let before = fixture.placement("web-0").unwrap();
        fixture.propose(registration(before.node.0, Some(DEFAULT_LAN)));
        fixture.settle();
        assert_eq!(fixture.placement("web-0").unwrap(), before);
        fixture.propose(Command::Restart { instance: id("web-0"), force: false });
        fixture.report("web-0", InstancePhase::Stopped);
        fixture.settle();
        assert_eq!(fixture.node_of("web-0").unwrap() == before.node.0, returns);
    }
}

#[test]
fn hosts_forward_across_a_pulled_cable_only_as_a_last_resort() {
    let mut fixture = with_service(3);
    fixture.propose(registration(2, Some("br1")));
    fixture.propose(registration(3, Some(DEFAULT_LAN)));
    assert_eq!([1, 3].map(|node| targets(&fixture, node)), [vec![1, 2], vec![3]]);
    let local = fixture.state.placed_on(NodeId(3)).next().unwrap().to_string();
    fixture.report(&local, InstancePhase::Unready);
    assert_eq!(targets(&fixture, 3), [1, 2]);
}

#[test]
fn workers_learn_of_a_pulled_cable() {
    let mut fixture = with_service(7);
    let command = registration(6, Some(DEFAULT_LAN));
    let entry = LogEntry { at: fixture.later(), decided_in: None, request: None, command };
    assert!(fixture.state.apply(fixture.index + 1, Term(1), &entry).nodes.contains(&NodeId(7)));
}

#[test]
fn the_budget_protects_the_only_replica_that_clients_reach() {
    let mut fixture = with_service(2);
    fixture.pass_time(60);
    for (unplugged, expected) in [("web-0", [true, false]), ("web-1", [true, true])] {
        fixture.propose(registration(fixture.node_of(unplugged).unwrap(), Some(DEFAULT_LAN)));
        let mut budget = DisruptionBudgets::new(&fixture.state, fixture.now().into());
        assert_eq!(["web-0", "web-1"].map(|replica| budget.check(&id(replica)).is_ok()), expected);
    }
}
