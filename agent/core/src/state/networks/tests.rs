use blixard_model::command::{Command, InstancePhase, LogEntry, ManifestOrigin, NewNode, NodeInfo, Reply};
use blixard_model::manifest::{HostPorts, PrivateNetwork, VmSpec};
use blixard_model::network::TunnelEndpoint;
use blixard_model::replication::CopyReport;
use blixard_model::types::{Hash, NodeRole, Term, TunnelKey};

use super::*;
use crate::predict::plan::plan;
use crate::state::Assignment;
use crate::state::tests::{Fixture, assert_refused, db, id, manifest, new_node, node_info, register, vm};

fn registration(node: u64, key: u8, blocked: &[u64]) -> Command {
    let faults = blocked.iter().map(|peer| (NodeId(*peer), PathFault::Blocked)).collect();
    let tunnel = Some(Box::new(TunnelRegistration {
        endpoint: TunnelEndpoint { key: TunnelKey([key; 32]), port: 7425 },
        faults,
    }));
    register(node, NodeInfo { tunnel, capabilities: ["network:back".parse().unwrap()].into(), ..node_info() })
}

fn cluster(hosts: u64) -> Fixture {
    let mut fixture = Fixture::of_nodes(hosts);
    for node in 1..=hosts {
        fixture.propose(registration(node, 0, &[]));
    }
    fixture
}

fn declare(fixture: &mut Fixture, subnet: &str, spec: VmSpec) -> Reply {
    let reply = offer(fixture, subnet, "web", spec);
    fixture.settle();
    reply
}

fn offer(fixture: &mut Fixture, subnet: &str, name: &str, spec: VmSpec) -> Reply {
    let mut manifest = manifest(&[]);
    let spec = VmSpec { addresses: vec!["back".to_owned()], needs: vec!["network:back".parse().unwrap()], ..spec };
    manifest.vms.insert(name.parse().unwrap(), spec);
    let network =
        PrivateNetwork { subnet: subnet.parse().unwrap(), nat: true, mtu: 1370, host_ports: HostPorts::new() };
    manifest.private_networks.insert("back".parse().unwrap(), network);
    fixture.propose(Command::OfferManifest { manifest, from: ManifestOrigin::User("admin".to_owned()) })
}

fn directory_of_worker(fixture: &Fixture, node: u64) -> Directory {
    let sent = fixture.state.assignment(NodeId(node), fixture.index).encode();
    Assignment::decode(&sent, 0).unwrap().state().unwrap().network_directory(NodeId(node))
}

#[test]
fn a_worker_knows_every_host_and_where_each_instance_is() {
    let mut fixture = cluster(7);
    declare(&mut fixture, "10.80.0.0/24", vm("web", 1));
    let directory = directory_of_worker(&fixture, 7);
    assert_eq!((directory.peers.len(), directory.host_addresses.len()), (6, 7));
    let host = fixture.state.nodes[&NodeId(fixture.node_of("web-0").unwrap())].slot;
    assert_eq!(directory.networks["back"].instances[&id("web-0")], Location { ip: [10, 80, 0, 2].into(), host });
    assert_eq!(fixture.placement("web-0").unwrap().unit.addresses.unwrap().own, ["10.80.0.2/24"]);
}

#[test]
fn a_new_key_reaches_the_workers_and_keeps_the_slot() {
    let mut fixture = cluster(7);
    declare(&mut fixture, "10.80.0.0/24", vm("web", 1));
    let entry = LogEntry { at: fixture.later(), decided_in: None, request: None, command: registration(6, 9, &[]) };
    assert!(fixture.state.apply(fixture.index + 1, Term(1), &entry).nodes.contains(&NodeId(7)));
    let peer = &directory_of_worker(&fixture, 7).peers[&NodeId(6)];
    assert_eq!((peer.slot, peer.endpoint.key), (HostSlot(5), TunnelKey([9; 32])));
}

#[test]
fn a_removed_host_is_no_peer_and_frees_its_slot() {
    let mut fixture = cluster(7);
    declare(&mut fixture, "10.80.0.0/24", vm("web", 1));
    fixture.decide(Command::SetNodeAlive { node: NodeId(6), alive: false });
    fixture.propose(Command::RemoveNode { node: NodeId(6), dead: true, abandon_volumes: false });
    fixture.join(8, NodeRole::Worker);
    fixture.propose(registration(8, 0, &[]));
    let peers = directory_of_worker(&fixture, 7).peers;
    assert_eq!((peers.get(&NodeId(6)), peers[&NodeId(8)].slot), (None, HostSlot(5)));
}

#[test]
fn a_subnet_with_the_address_of_a_host_is_refused_unless_the_host_came_later() {
    let mut fixture = cluster(2);
    assert_refused(&declare(&mut fixture, "10.0.0.0/24", vm("web", 1)), &["back.subnet", "host node1"]);
    declare(&mut fixture, "10.80.0.0/24", vm("web", 1));
    fixture.propose(Command::Admit(NewNode { address: "10.80.0.9:7420".parse().unwrap(), ..new_node(3) }));
    assert!(declare(&mut fixture, "10.80.0.0/24", vm("web", 2)).refusal().is_none());
    assert_eq!((fixture.state.nodes.len(), directory_of_worker(&fixture, 2).networks.len()), (3, 1));
}

#[test]
fn a_forecast_assumes_that_hosts_set_up_a_network_which_returns() {
    let mut fixture = cluster(1);
    declare(&mut fixture, "10.80.0.0/24", vm("web", 1));
    fixture.run();
    let with_network = fixture.state.load_current_manifest().unwrap();
    fixture.declare(&[("web", vm("new", 1))]);
    assert_eq!(fixture.forecast().apply(with_network).unwrap(), ["network:back".parse().unwrap()].into());
}

#[test]
fn new_instances_go_to_hosts_that_all_reach_each_other() {
    for (blocked, expected) in [([&[2, 3][..], &[]], &[2, 3][..]), ([&[2], &[]], &[1, 3]), ([&[2, 3], &[3]], &[1])] {
        let mut fixture = cluster(3);
        for (node, blocked) in (1..).zip(blocked) {
            fixture.propose(registration(node, 0, blocked));
        }
        declare(&mut fixture, "10.80.0.0/24", vm("web", 3));
        let used: Vec<_> = (1..=3).filter(|node| fixture.state.placed_on(NodeId(*node)).next().is_some()).collect();
        assert_eq!(used, expected, "{blocked:?}");
    }
}

#[test]
fn a_narrow_path_counts_only_against_the_networks_that_exceed_it() {
    let mut fixture = cluster(2);
    let mut manifest = manifest(&[]);
    for (name, subnet, mtu) in [("back", "10.80.0.0/24", 1370), ("small", "10.81.0.0/24", 1290)] {
        let network = PrivateNetwork { subnet: subnet.parse().unwrap(), nat: true, mtu, host_ports: HostPorts::new() };
        manifest.private_networks.insert(name.parse().unwrap(), network);
    }
    fixture.propose(Command::OfferManifest { manifest, from: ManifestOrigin::User("admin".to_owned()) });
    let mut info = fixture.state.node_info(NodeId(2)).unwrap().clone();
    info.tunnel.as_mut().unwrap().faults.insert(NodeId(1), PathFault::Narrow(1290));
    fixture.propose(register(2, info));
    for (need, peer) in [("network:back", Some(NodeId(1))), ("network:small", None)] {
        assert_eq!(fixture.state.cut_off_from(NodeId(2), &[need.parse().unwrap()]), peer, "{need}");
    }
}

#[test]
fn a_broken_tunnel_stops_no_instance_and_keeps_none_from_its_volumes() {
    let mut fixture = cluster(3);
    declare(&mut fixture, "10.80.0.0/24", VmSpec { disk_mib: 1, ..vm("web", 1) });
    fixture.run();
    let before = fixture.placement("web-0").unwrap();
    let others: Vec<_> = (1..=3).filter(|node| *node != before.node.0).collect();
    fixture.propose(registration(before.node.0, 0, &others));
    fixture.settle();
    assert!(fixture.state.cut_off_from(before.node, &before.constraints.needs).is_some());
    assert_eq!(fixture.placement("web-0").unwrap(), before);
    fixture.propose(Command::Restart { instance: id("web-0"), force: false });
    fixture.report("web-0", InstancePhase::Stopped);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), Some(before.node.0));
}

#[test]
fn an_instance_fails_over_to_a_standby_that_is_cut_off() {
    let mut fixture = cluster(4);
    fixture.start_db(&db(2));
    fixture.report_copy(1, CopyReport::InSync);
    offer(&mut fixture, "10.80.0.0/24", "db", db(2));
    fixture.converge();
    fixture.propose(registration(2, 0, &[1, 3, 4]));
    fixture.lose_node(1);
    fixture.settle();
    assert!(fixture.state.cut_off_from(NodeId(2), &["network:back".parse().unwrap()]).is_some());
    fixture.report_copy(2, CopyReport::Sealed);
    fixture.settle();
    assert_eq!(fixture.node_of("db-0"), Some(2));
}

#[test]
fn the_path_to_a_host_that_is_unreachable_or_lacks_the_networks_has_no_fault() {
    let mut fixture = cluster(4);
    let tunnel = fixture.state.tunnel(NodeId(4)).cloned().map(Box::new);
    fixture.propose(register(4, NodeInfo { tunnel, ..node_info() }));
    declare(&mut fixture, "10.80.0.0/24", vm("web", 1));
    fixture.propose(registration(2, 0, &[1, 3, 4]));
    fixture.decide(Command::SetNodeAlive { node: NodeId(3), alive: false });
    assert_eq!(fixture.state.path_faults(), [([NodeId(1), NodeId(2)], PathFault::Blocked)].into());
}

#[test]
fn an_instance_does_not_leave_for_the_first_host_that_has_set_up_its_new_network() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.run();
    fixture.propose(registration(2, 0, &[]));
    offer(&mut fixture, "10.80.0.0/24", "web", vm("new", 1));
    fixture.converge();
    fixture.propose(registration(1, 0, &[]));
    fixture.converge();
    assert_eq!((fixture.node_of("web-0"), fixture.state.is_outdated(&id("web-0"))), (Some(1), false));
}

#[test]
fn an_instance_leaves_for_a_new_bridge_only_after_its_host_has_had_time_to_report() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.converge();
    let need: Need = "bridge:br-dmz".parse().unwrap();
    fixture.propose(register(2, NodeInfo { capabilities: [need.clone()].into(), ..node_info() }));
    fixture.declare(&[("web", VmSpec { needs: vec![need], ..vm("new", 1) })]);
    (0..3).for_each(|_| fixture.run_after(0));
    assert!(!fixture.placement("web-0").unwrap().stopping);
    fixture.converge();
    assert_eq!(fixture.node_of("web-0"), Some(2));
}

#[test]
fn placements_wait_for_a_host_that_is_slow_to_set_up_a_new_network() {
    let mut fixture = cluster(2);
    let mut slow = registration(2, 0, &[]);
    if let Command::RegisterNode { info, .. } = &mut slow {
        info.capabilities.clear();
    }
    fixture.propose(slow);
    fixture.index += 600;
    offer(&mut fixture, "10.80.0.0/24", "web", vm("web", 2));
    let decisions =
        |ms| crate::schedule::schedule(&fixture.state, blixard_model::types::Timestamp(fixture.now().0 + ms)).len();
    assert_eq!([3000, 5000, 60_000].map(decisions), [0, 1, 2]);
}

#[test]
fn replicas_spread_although_a_deployment_gives_hosts_their_tunnels_one_by_one() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.pass_time(600);
    offer(&mut fixture, "10.80.0.0/24", "web", vm("web", 3));
    for node in 1..=3 {
        fixture.propose(registration(node, 0, &[]));
        fixture.pass_time(10);
        fixture.run_after(0);
        assert_eq!(fixture.state.placed_on(NodeId(node)).count(), 1);
    }
}

#[test]
fn more_replicas_do_not_wait_for_a_host_that_has_long_lacked_a_tunnel() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.propose(registration(1, 0, &[]));
    declare(&mut fixture, "10.80.0.0/24", vm("web", 1));
    fixture.pass_time(600);
    offer(&mut fixture, "10.80.0.0/24", "web", vm("web", 2));
    fixture.run_after(2);
    assert_eq!(fixture.node_of("web-1"), Some(1));
}

#[test]
fn placements_wait_briefly_for_the_networks_of_a_host_that_has_booted() {
    let mut fixture = cluster(2);
    offer(&mut fixture, "10.80.0.0/24", "web", vm("web", 1));
    let mut booted = registration(2, 9, &[]);
    if let Command::RegisterNode { boot, info, .. } = &mut booted {
        *boot = Hash::of(b"another boot");
        info.capabilities.clear();
    }
    fixture.propose(booted);
    fixture.run_after(2);
    assert_eq!(fixture.node_of("web-0"), None);
    fixture.run_after(6);
    assert_eq!(fixture.node_of("web-0"), Some(1));
}

#[test]
fn a_new_runner_gets_an_address_in_the_new_subnet() {
    let mut fixture = cluster(1);
    declare(&mut fixture, "10.80.0.0/24", vm("web", 1));
    fixture.run();
    declare(&mut fixture, "10.81.0.0/24", vm("new", 1));
    fixture.run();
    assert_eq!(fixture.placement("web-0").unwrap().unit.addresses.unwrap().own, ["10.81.0.2/24"]);
}

#[test]
fn declaring_a_router_does_not_restart_it() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.run();
    let before = fixture.placement("web-0");
    let router = [("web", VmSpec { router: true, ..vm("web", 1) })];
    assert_eq!(plan(&fixture.state, &manifest(&router)).unwrap()[0].why, "router false → true");
    fixture.declare(&router);
    fixture.run();
    assert_eq!((fixture.placement("web-0"), directory_of_worker(&fixture, 1).routers.len()), (before, 1));
}
