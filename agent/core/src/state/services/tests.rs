use blixard_model::command::{
    Command, InstancePhase, LogEntry, ManifestOrigin, NodeInfo, Reply, ShutdownStep, VmReport,
};
use blixard_model::manifest::VmSpec;
use blixard_model::network::{TunnelEndpoint, TunnelRegistration};
use blixard_model::types::{Availability, Failover, LeaseTerms, Term, Timestamp, TunnelKey};
use serde_json::{Value, json};

use super::*;
use crate::lease::failover_wait;
use crate::predict::forecast::{Drain, Forecast, drain_plan};
use crate::schedule::floating::has_other_host;
use crate::schedule::maintenance::shutdown;
use crate::state::tests::{Fixture, assert_refused, id, manifest, node_info, register, vm};
use crate::state::{Assignment, InitialNode};

const FLOATING: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 80);
const INTERNAL: Ipv4Addr = Ipv4Addr::new(10, 80, 0, 190);

fn service() -> Value {
    json!({ "network": "back", "internal": true, "publish": [{ "address": FLOATING, "port": 80, "guestPort": 80 }] })
}

fn declaration(web: VmSpec, services: Value) -> Command {
    let mut manifest = manifest(&[]);
    for (name, spec) in [("web", web), ("api", vm("api", 1))] {
        manifest.vms.insert(name.parse().unwrap(), VmSpec { addresses: vec!["back".to_owned()], ..spec });
    }
    manifest.private_networks = serde_json::from_value(json!({ "back": { "subnet": "10.80.0.0/24" } })).unwrap();
    manifest.services = serde_json::from_value(services).unwrap();
    Command::OfferManifest { manifest, from: ManifestOrigin::User("admin".to_owned()) }
}

fn offer(fixture: &mut Fixture, web: VmSpec, services: Value) -> Reply {
    let reply = fixture.propose(declaration(web, services));
    fixture.settle();
    reply
}

fn report(fixture: &mut Fixture, node: u64, report: ServiceReport) {
    let services = Some(Box::new(ServiceReport { attached: [FLOATING].into(), ..report }));
    fixture.propose(register(node, NodeInfo { services, ..node_info() }));
    fixture.settle();
}

/// Returns three hosts, of which the first is the holder.
fn running(services: Value) -> Fixture {
    let mut fixture = Fixture::of_nodes(3);
    offer(&mut fixture, vm("web", 3), services);
    (1..=3).for_each(|node| report(&mut fixture, node, ServiceReport::default()));
    fixture.run();
    fixture
}

/// Returns what a node would know as a worker.
fn assigned(fixture: &Fixture, node: u64) -> State {
    Assignment::decode(&fixture.state.assignment(NodeId(node), fixture.index).encode(), 0).unwrap().state().unwrap()
}

fn directory(fixture: &Fixture) -> ServiceDirectory {
    assigned(fixture, 1).network_directory(NodeId(1)).services
}

fn ready(fixture: &Fixture) -> Vec<u16> {
    directory(fixture).by_vm[&id("web-0").vm].ready().map(|replica| replica.number).collect()
}

fn holder(fixture: &Fixture) -> Option<u64> {
    fixture.state.holders().get(&FLOATING).map(|holder| holder.node.0)
}

fn set_availability(fixture: &mut Fixture, availability: Availability) {
    fixture.propose(Command::SetAvailability { node: NodeId(1), availability, abandon_volumes: false });
    fixture.settle();
}

#[test]
fn a_replica_leaves_when_it_is_unready_or_its_host_is_unreachable() {
    let mut fixture = running(json!({ "web": service() }));
    assert_eq!(ready(&fixture), [0, 1, 2]);
    fixture.report("web-1", InstancePhase::Unready);
    fixture.decide(Command::SetNodeAlive { node: NodeId(fixture.node_of("web-2").unwrap()), alive: false });
    assert_eq!(ready(&fixture), [0]);
}

/// Reports a replica as unready, with a service that still answers.
fn degrade(fixture: &mut Fixture, instance: &str) {
    let placement = fixture.placement(instance).unwrap();
    let report = VmReport {
        instance: id(instance),
        generation: placement.unit.generation,
        phase: InstancePhase::Unready,
        restarts: 0,
        message: "exporter.service failed".to_owned(),
        ends: 0,
        last_exit: None,
        mobility: None,
        finding: Some(Box::new(CheckFinding::StillServes)),
    };
    fixture.propose(Command::Report { node: placement.node, vms: vec![report], tasks: Vec::new() });
}

#[test]
fn a_replica_that_still_answers_is_used_only_while_none_is_ready_and_until_it_leaves() {
    let mut fixture = running(json!({ "web": service() }));
    assert_eq!(assigned(&fixture, 1).service_ports(&id("web-0").vm), Some(vec![80]));
    assert_eq!(assigned(&fixture, 1).service_ports(&id("api-0").vm), None);
    fixture.report("web-1", InstancePhase::Unready);
    degrade(&mut fixture, "web-2");
    assert_eq!(ready(&fixture), [0]);
    degrade(&mut fixture, "web-0");
    assert_eq!(ready(&fixture), [0, 2]);
    offer(&mut fixture, vm("web", 2), json!({ "web": service() }));
    assert_eq!(ready(&fixture), [0]);
}

#[test]
fn a_replica_that_still_answers_is_not_used_with_a_release_that_has_not_passed() {
    let mut fixture = running(json!({ "web": service() }));
    for name in ["web-0", "web-1", "web-2"] {
        degrade(&mut fixture, name);
    }
    offer(&mut fixture, vm("next", 3), json!({ "web": service() }));
    degrade(&mut fixture, "web-0");
    assert_eq!(ready(&fixture), [1, 2]);

    fixture.settle();
    assert!(fixture.placement("web-0").unwrap().has_runner_of(&vm("web", 3)), "the update is rolled back");
    degrade(&mut fixture, "web-0");
    assert_eq!(ready(&fixture), [0, 1, 2]);
}

#[test]
fn the_last_replica_stays_while_it_is_paused_or_unreachable_until_it_stops_or_is_fenced() {
    for is_fenced in [false, true] {
        let mut fixture = running(json!({ "web": service() }));
        let host = fixture.node_of("web-2").unwrap();
        fixture.report("web-1", InstancePhase::Unready);
        fixture.report("web-2", InstancePhase::Paused);
        assert_eq!(ready(&fixture), [0]);
        fixture.report("web-0", InstancePhase::Unready);
        assert_eq!(ready(&fixture), [2]);
        fixture.report("web-2", InstancePhase::Running);
        fixture.set_alive(host, false);
        assert_eq!(ready(&fixture), [2]);
        let (name, settings) = fixture.state.services().first_key_value().unwrap();
        assert_eq!(fixture.state.backends(name, settings).ready().count(), 0, "status shows what is observed");
        if is_fenced {
            fixture.lose_node(host);
        } else {
            offer(&mut fixture, vm("web", 2), json!({ "web": service() }));
        }
        assert!(ready(&fixture).is_empty());
    }
}

#[test]
fn an_update_and_a_scale_down_wait_for_each_host_until_it_is_fenced() {
    for changed in [vm("next", 3), vm("web", 2)] {
        let mut fixture = running(json!({ "web": service() }));
        offer(&mut fixture, changed, json!({ "web": service() }));
        let departed = directory(&fixture).departures;
        let leaving = departed.first().unwrap().instance.clone();
        assert!(!ready(&fixture).contains(&leaving.replica));
        let host = fixture.state.placement(&leaving).unwrap().node;
        let late = host.0 % 3 + 1;
        for node in (1..=3).filter(|node| *node != late) {
            report(&mut fixture, node, ServiceReport { departed: departed.clone(), ..ServiceReport::default() });
        }
        assert!(!assigned(&fixture, host.0).stop_delays(host)[&leaving].is_confirmed);
        fixture.decide(Command::SetNodeAlive { node: NodeId(late), alive: false });
        assert_eq!(fixture.state.hosts_delaying(fixture.state.placement(&leaving).unwrap()), [NodeId(late)]);
        fixture.lose_node(late);
        assert!(assigned(&fixture, host.0).stop_delays(host)[&leaving].is_confirmed);
    }
}

#[test]
fn a_stop_gets_no_more_time_once_every_host_has_finished_its_connections() {
    let mut fixture = running(json!({ "web": service() }));
    fixture.propose(Command::Restart { instance: id("web-1"), force: false });
    let host = fixture.placement("web-1").unwrap().node;
    let departure = directory(&fixture).departures.pop_first().unwrap();
    let mut leave_seconds = |node, departed: &[ServiceDeparture]| {
        report(&mut fixture, node, ServiceReport { departed: departed.iter().cloned().collect(), ..<_>::default() });
        assigned(&fixture, host.0).stop_delays(host)[&id("web-1")].leave_seconds
    };
    let finished = [departure.clone(), departure.finished()];
    assert_eq!([1, 2].map(|node| leave_seconds(node, &finished)), [2, 2]);
    assert_eq!(leave_seconds(3, &finished[..1]), 2, "a released agent sends no mark");
    assert_eq!(leave_seconds(3, &finished), 0);
}

#[test]
fn a_shutdown_of_the_cluster_shortens_the_wait_for_connections() {
    let mut web = service();
    web["leaveSeconds"] = json!(300);
    let mut fixture = running(json!({ "web": web }));
    fixture.propose(Command::Restart { instance: id("web-1"), force: false });
    let host = fixture.placement("web-1").unwrap().node;
    let leave_seconds = |fixture: &Fixture| assigned(fixture, host.0).stop_delays(host)[&id("web-1")].leave_seconds;
    assert_eq!(leave_seconds(&fixture), 300);
    fixture.propose(Command::BeginShutdown { timeout_seconds: 60 });
    assert_eq!(leave_seconds(&fixture), 2);
}

#[test]
fn a_host_that_delays_a_stop_is_notified_when_the_service_changes_or_is_removed() {
    let published = |seconds| json!({ "web": { "network": "back", "publish": [{ "port": 80, "guestPort": 80 }], "leaveSeconds": seconds } });
    for services in [published(2), json!({})] {
        let mut fixture = running(published(300));
        fixture.propose(Command::Restart { instance: id("web-1"), force: false });
        let host = fixture.placement("web-1").filter(|placement| placement.stopping).unwrap().node;
        let command = declaration(vm("web", 3), services);
        let entry = LogEntry { at: fixture.later(), decided_in: None, request: None, command };
        assert!(fixture.state.apply(fixture.index + 1, Term(1), &entry).nodes.contains(&host));
    }
}

#[test]
fn only_a_guest_that_boots_gets_the_address() {
    let mut fixture = running(json!({}));
    offer(&mut fixture, VmSpec { vcpus: 2, ..vm("web", 3) }, json!({ "web": service() }));
    let unit = fixture.placement("web-0").unwrap().unit;
    assert_eq!((unit.cpus, unit.service_ip(), ready(&fixture).len()), (2, None, 3));
    fixture.propose(Command::Restart { instance: id("web-0"), force: true });
    fixture.report("web-0", InstancePhase::Stopped);
    fixture.settle();
    let restarted = fixture.placement("web-0").unwrap().unit;
    assert_eq!((restarted.ips(), restarted.service_ip()), (unit.ips(), Some(INTERNAL)));
}

#[test]
fn an_address_that_a_guest_still_has_goes_to_no_other_service() {
    let mut fixture = running(json!({ "web": service() }));
    let internal = json!({ "network": "back", "internal": true });
    for services in [json!({}), json!({ "api": internal }), json!({ "api": internal, "web": internal })] {
        offer(&mut fixture, vm("web", 3), services);
    }
    assert_eq!(directory(&fixture).internal_addresses().collect::<Vec<_>>(), [[10, 80, 0, 189].into(), INTERNAL]);
}

#[test]
fn conflicting_and_useless_services_are_refused() {
    let mut fixture = Fixture::of_nodes(1);
    let addresses = [[192, 0, 2, 1].into()].into();
    fixture.propose(register(1, NodeInfo { addresses, ..node_info() }));
    let at = |address: Option<&str>| json!({ "network": "back", "publish": [{ "address": address, "port": 81, "guestPort": 80 }] });
    for (services, expected) in [
        (json!({ "typo": service() }), "no VM has this name"),
        (json!({ "web": { "network": "back" } }), "has no effect"),
        (json!({ "web": { "internal": true } }), "has no IPv4 address"),
        (json!({ "web": { "network": "back", "internal": true, "leaveSeconds": 301 } }), "at most 300"),
        (json!({ "api": at(None), "web": at(None) }), "api already publishes this port"),
        (json!({ "api": at(Some("192.0.2.80")), "web": service() }), "api already has this floating address"),
        (json!({ "web": at(Some("10.80.0.7")) }), "choose a free address"),
        (json!({ "web": at(Some("0.0.0.0")) }), "choose a free address"),
        (json!({ "web": at(Some("192.0.2.1")) }), "belongs to a host"),
    ] {
        assert_refused(&offer(&mut fixture, vm("web", 1), services), &[expected]);
    }
}

#[test]
fn a_difference_names_only_what_changes_and_its_effect() {
    let mut manual = service();
    manual["failover"] = "manual".into();
    let [before, after] = [service(), manual].map(|web| serde_json::from_value(json!({ "web": web })).unwrap());
    assert_eq!(
        blixard_model::manifest::services::differences(&before, &after).next().unwrap().to_string(),
        "change service web: automatic failover → manual failover; its floating address may move, which ends open connections"
    );
}

#[test]
fn a_drain_moves_the_floating_address_only_after_its_release() {
    let mut fixture = running(json!({ "web": service() }));
    let start = Forecast::new(fixture.state.clone(), fixture.index, fixture.later());
    let predicted = drain_plan(&start, &Drain::of(NodeId(1))).unwrap().future;
    set_availability(&mut fixture, Availability::Draining);
    assert_eq!(assigned(&fixture, 1).workload_count(NodeId(1)), fixture.state.placed_on(NodeId(1)).count() + 1);
    set_availability(&mut fixture, Availability::Cordoned);
    let releasing = directory(&fixture).holdings[&FLOATING];
    assert!(releasing.is_releasing);
    let released = ServiceReport { released: [releasing.attempt].into(), ..ServiceReport::default() };
    report(&mut fixture, 3, released.clone());
    assert_eq!(holder(&fixture), Some(1));
    report(&mut fixture, 1, released);
    assert_eq!((holder(&fixture), predicted.state().holders()[&FLOATING].node), (Some(2), NodeId(2)));
}

#[test]
fn an_address_leaves_for_a_broken_tunnel_only_if_its_holder_reaches_no_replica() {
    let mut fixture = running(json!({ "web": service() }));
    let faults = [2, 3].map(|peer| (NodeId(peer), PathFault::Blocked)).into();
    let tunnel =
        Some(Box::new(TunnelRegistration { endpoint: TunnelEndpoint { key: TunnelKey([1; 32]), port: 7425 }, faults }));
    fixture.propose(register(1, NodeInfo { tunnel, ..fixture.state.node_info(NodeId(1)).unwrap().clone() }));
    fixture.settle();
    assert!(!fixture.state.holders()[&FLOATING].is_releasing);
    let local = fixture.state.placed_on(NodeId(1)).find(|id| id.vm.as_str() == "web").unwrap().to_string();
    fixture.report(&local, InstancePhase::Unready);
    fixture.settle();
    assert!(fixture.state.holders()[&FLOATING].is_releasing);
}

#[test]
fn a_cluster_shutdown_waits_for_the_release_for_half_of_its_timeout() {
    let mut fixture = running(json!({ "web": service() }));
    fixture.propose(Command::BeginShutdown { timeout_seconds: 1000 });
    let began = fixture.state.shutdown().unwrap().began;
    let next =
        |fixture: &Fixture, seconds: u64| shutdown::next(&fixture.state, Timestamp(began.0 + seconds * 1000).into());
    fixture.decide(next(&fixture, 1).unwrap());
    for instance in ["api-0", "web-0", "web-1", "web-2"] {
        fixture.report(instance, InstancePhase::Stopped);
    }
    fixture.decide(next(&fixture, 2).unwrap());
    assert!(fixture.state.holders()[&FLOATING].is_releasing);
    let power_off = Command::StepShutdown { began, step: ShutdownStep::PowerOff };
    assert_eq!([499, 500].map(|seconds| next(&fixture, seconds)), [None, Some(power_off)]);
}

#[test]
fn an_epoch_with_a_shorter_lease_waits_for_the_old_lifetime() {
    let mut fixture = running(json!({ "web": service() }));
    fixture.arm(1);
    let waits = [1, 2].map(|node| failover_wait(&fixture.state, NodeId(node), LeaseTerms::FAST));
    assert_eq!(waits, [LeaseTerms::DEFAULT.wait(), LeaseTerms::FAST.wait()]);
}

#[test]
fn after_a_recovery_an_address_is_assigned_once_no_host_has_it() {
    let mut manual = service();
    manual["failover"] = "manual".into();
    let mut fixture = running(json!({ "web": manual }));
    fixture.begin_epoch(InitialNode::Survivor(NodeId(2))).unwrap();
    report(&mut fixture, 2, ServiceReport { held: [FLOATING].into(), ..ServiceReport::default() });
    for node in [1, 3].map(NodeId) {
        fixture.propose(Command::RemoveNode { node, dead: true, abandon_volumes: false });
    }
    fixture.settle();
    assert_eq!(holder(&fixture), None);
    report(&mut fixture, 2, ServiceReport::default());
    assert_eq!(holder(&fixture), Some(2));
}

/// Returns a service on the floating address that has `settings` too.
fn on_floating(port: u16, settings: &Value) -> Value {
    let mut service =
        json!({ "network": "back", "publish": [{ "address": FLOATING, "port": port, "guestPort": port }] });
    service.as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
    service
}

/// Settles, with a holder that reports its release at once. Returns the holder then.
fn settled_holder(fixture: &mut Fixture) -> Option<u64> {
    fixture.settle();
    if let Some(old) = fixture.state.holders().get(&FLOATING).copied().filter(|holder| holder.is_releasing) {
        report(fixture, old.node.0, ServiceReport { released: [old.attempt].into(), ..ServiceReport::default() });
    }
    holder(fixture)
}

#[test]
fn an_address_that_keeps_clients_stays_with_a_ready_replica_or_else_with_any() {
    let mut fixture = running(json!({ "web": on_floating(80, &json!({ "keepClientAddress": true })) }));
    let mut replicas = vec!["web-0", "web-1", "web-2"];
    loop {
        let host = settled_holder(&mut fixture);
        let local =
            replicas.iter().position(|replica| fixture.node_of(replica) == host).expect("it has a ready replica");
        fixture.report(replicas.remove(local), InstancePhase::Unready);
        if replicas.is_empty() {
            return assert_eq!(settled_holder(&mut fixture), host);
        }
    }
}

#[test]
fn an_outbound_address_follows_the_placement_through_a_drain_and_a_failover() {
    let mut fixture = running(json!({ "api": on_floating(25, &json!({ "outboundAddress": FLOATING })) }));
    let first = fixture.node_of("api-0").unwrap();
    assert_eq!(settled_holder(&mut fixture), Some(first));
    let availability = Availability::Draining;
    fixture.propose(Command::SetAvailability { node: NodeId(first), availability, abandon_volumes: false });
    assert_eq!(settled_holder(&mut fixture), Some(first), "the guest may still be sending");
    fixture.report("api-0", InstancePhase::Stopped);
    let second = settled_holder(&mut fixture);
    assert!(second != Some(first) && second == fixture.node_of("api-0"), "{second:?}");
    assert!(has_other_host(&fixture.state, FLOATING, NodeId(second.unwrap())));
    fixture.lose_node(second.unwrap());
    let third = settled_holder(&mut fixture);
    assert!(third.is_some() && third != second && third == fixture.node_of("api-0"), "{third:?}");
}

#[test]
fn only_a_shared_address_gets_a_holder_that_cannot_serve_the_vm_that_it_follows() {
    let leading = on_floating(25, &json!({ "keepClientAddress": true, "sharesAddresses": true }));
    let other = on_floating(80, &json!({ "sharesAddresses": true }));
    for (services, has_holder) in [(json!({ "api": leading }), false), (json!({ "api": leading, "web": other }), true)]
    {
        let mut fixture = Fixture::of_nodes(3);
        offer(&mut fixture, vm("web", 3), services);
        fixture.run();
        let host = fixture.node_of("api-0").unwrap();
        report(&mut fixture, host % 3 + 1, ServiceReport::default());
        assert_eq!(holder(&fixture).is_some(), has_holder);
        report(&mut fixture, host, ServiceReport::default());
        assert_eq!(settled_holder(&mut fixture), Some(host));
    }
}

#[test]
fn an_address_that_serves_only_one_manual_instance_needs_no_lease() {
    let leading = on_floating(25, &json!({ "keepClientAddress": true, "sharesAddresses": true }));
    let other = on_floating(80, &json!({ "sharesAddresses": true }));
    for (replicas, services, is_manual) in [
        (1, json!({ "web": leading }), true),
        (2, json!({ "web": leading }), false),
        (1, json!({ "web": other }), false),
        (1, json!({ "web": leading, "api": other }), false),
    ] {
        let mut fixture = Fixture::of_nodes(3);
        offer(&mut fixture, VmSpec { failover: Failover::Manual, ..vm("web", replicas) }, services);
        assert_eq!(fixture.state.manual_floating_reason(FLOATING).is_some(), is_manual);
    }
}

#[test]
fn public_services_that_cannot_work_are_refused() {
    let mut fixture = Fixture::of_nodes(1);
    let shared = json!({ "sharesAddresses": true });
    let keeping = json!({ "sharesAddresses": true, "keepClientAddress": true });
    let sending = json!({ "sharesAddresses": true, "outboundAddress": FLOATING });
    let manual = json!({ "sharesAddresses": true, "failover": "manual" });
    let pair = |api: &Value, web: &Value| json!({ "api": on_floating(25, api), "web": on_floating(80, web) });
    let range = |port, last, guest| json!({ "network": "back", "publish": [{ "port": port, "lastPort": last, "guestPort": guest }] });
    for (services, expected) in [
        (pair(&shared, &json!({})), "api already has this floating address"),
        (pair(&sending, &keeping), "must be on a host of api"),
        (pair(&shared, &manual), "another failover policy"),
        (
            json!({ "api": on_floating(25, &shared), "web": on_floating(25, &shared) }),
            "api already publishes this port",
        ),
        (json!({ "web": on_floating(80, &sending) }), "one replica"),
        (json!({ "api": on_floating(80, &json!({ "outboundAddress": "192.0.2.81" })) }), "publishes on this address"),
        (json!({ "web": range(20, 20, 20) }), "must end after"),
        (json!({ "web": range(20, 29, 30) }), "guestPort must equal port"),
        (json!({ "api": range(20, 29, 20), "web": range(29, 39, 29) }), "api already publishes this port"),
        (json!({ "api": range(22, 23, 22), "web": range(20, 29, 20) }), "api already publishes this port"),
    ] {
        assert_refused(&offer(&mut fixture, vm("web", 2), services), &[expected]);
    }
    for services in [pair(&sending, &shared), json!({ "api": range(30, 39, 30), "web": range(20, 29, 20) })] {
        assert_eq!(offer(&mut fixture, vm("web", 2), services).refusal(), None);
    }
}

#[test]
fn guests_get_no_port_of_the_cluster_or_of_a_service_as_a_host_port() {
    let fixture = running(json!({ "web": { "network": "back", "publish": [{ "port": 80, "guestPort": 80 }] } }));
    let agent = fixture.state.nodes()[&NodeId(1)].address.port();
    let network = json!({ "subnet": "10.80.0.0/24", "hostPorts": { "tcp": [80, 443, agent], "udp": [80] } });
    let open = fixture.state.open_host_ports(&serde_json::from_value(network).unwrap());
    assert_eq!(json!(open), json!({ "tcp": [443], "udp": [80] }));
}
