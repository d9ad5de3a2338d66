//! Kept client addresses, outbound addresses, providers' addresses and port ranges.

use std::net::Ipv4Addr;
use std::time::Duration;

use blixard_host::net::exchange::ServiceFault;
use blixard_host::net::link::FLOATING_LABEL;
use blixard_model::manifest::Protocol;
use blixard_model::service::Backends;
use blixard_net::facts::links::NetworkLink;
use blixard_net::facts::routing_rules::{RoutingRule, Selector};
use blixard_net::plan::ruleset::NftTable;
use blixard_net::plan::services::leaving::LeavePhase;
use blixard_net::plan::services::stale_flows::{Flows, Translations};
use serde_json::json;

use crate::hosts::{self, Host, PROVIDER_ADDRESS, parse};

const CLIENT: &str = "198.51.100.7";

fn service<'a>(host: &'a mut Host, vm: &str) -> &'a mut Backends {
    host.directory.services.by_vm.get_mut(&parse(json!(vm))).unwrap()
}

/// Returns what the first rule that starts with `matching` does.
fn action(host: &Host, matching: &str) -> String {
    let rulesets = host.plan().rulesets;
    let rules = [NftTable::TranslatedServices, NftTable::Gateways].map(|table| rulesets[&table].to_string()).concat();
    rules.lines().find_map(|rule| rule.trim().strip_prefix(matching)).expect(&rules).trim().to_owned()
}

fn udp(client: &str, destination: &str, target: &str, source: &str) -> Flows {
    Flows {
        protocol: Protocol::Udp,
        client: client.parse().unwrap(),
        destination: destination.parse().unwrap(),
        target: target.parse().unwrap(),
        source: source.parse().unwrap(),
    }
}

#[test]
fn a_host_without_a_ready_replica_forwards_no_outside_client() {
    let mut host = hosts::public();
    let ports = ["ip daddr 192.168.1.80 tcp dport 80", "udp dport 10000-19999"];
    service(&mut host, "web").replicas[0].is_ready = false;
    assert_eq!(ports.map(|port| action(&host, port)), ["drop", "goto refuse"], "the address is about to move");
    service(&mut host, "web").replicas[1].is_ready = false;
    assert_eq!(ports.map(|port| action(&host, port)), ["goto refuse"; 2]);
}

#[test]
fn a_host_whose_replica_is_silent_gives_up_the_address_instead_of_translating() {
    let mut host = hosts::public();
    let attachable = |host: &Host| host.plan().services.by_vm[&parse(json!("web"))].attachable.len();
    host.silent.to_probes = parse(json!(["10.80.0.3:80"]));
    assert!(action(&host, "ip daddr 192.168.1.80 tcp dport 80").ends_with("{ 0 : 10.80.0.3 } : 80"));
    assert_eq!(attachable(&host), 0);
    host.silent.to_probes = parse(json!(["10.80.0.3:80", "10.80.0.4:80"]));
    assert_eq!(attachable(&host), 1, "no other host would do better");
    host.silent.to_probes.clear();
    host.silent.to_clients = parse(json!(["10.80.0.3:80"]));
    assert_eq!(attachable(&host), 1, "the guest may have banned its only client");
}

#[test]
fn a_flow_from_outside_is_stale_unless_it_has_its_own_address_and_a_local_replica() {
    let translations = Translations::of(&hosts::public().plan());
    for (client, replica, source, is_stale) in [
        (CLIENT, "10.80.0.3", CLIENT, false),
        (CLIENT, "10.80.0.3", "10.80.0.254", true),
        (CLIENT, "10.80.0.4", CLIENT, true),
        ("10.80.0.2", "10.80.0.4", "10.80.0.254", false),
    ] {
        let flows = udp(client, "192.168.1.1:12345", &format!("{replica}:12345"), source);
        assert_eq!(translations.is_stale(flows, &translations), is_stale, "{flows:?}");
    }
}

#[test]
fn a_vm_sends_nothing_until_its_host_holds_its_outbound_address() {
    let mut host = hosts::public();
    let outbound = r#"ip saddr 10.80.0.2 oifname "br0" ip daddr != { 192.168.1.1, 192.168.1.2 }"#;
    assert_eq!(action(&host, outbound), format!("snat ip to {PROVIDER_ADDRESS}"));
    host.directory.services.holdings.values_mut().for_each(|holder| holder.is_releasing = true);
    assert_eq!(action(&host, outbound), "drop");
    host.directory.services.holdings.clear();
    assert_eq!(action(&host, outbound), "drop");
}

/// Returns a host that must release the address of `web`, whose local replica is leaving.
fn handing_over() -> Host {
    let mut host = hosts::public();
    host.add_link(FLOATING_LABEL, NetworkLink::default(), &["192.168.1.80/32"]);
    service(&mut host, "web").replicas[0].is_ready = false;
    let services = &mut host.directory.services;
    services.holdings = parse(json!({"192.168.1.80": {"node": 1, "attempt": 8, "lease": null, "is_releasing": true}}));
    services.departures = parse(json!([{"instance": "web-0", "generation": 1, "is_stop": true}]));
    host
}

#[test]
fn a_handover_accepts_new_clients_only_while_it_is_serving() {
    let mut host = handing_over();
    assert_eq!(action(&host, "ip daddr { 192.168.1.80 } meta l4proto tcp"), "drop");
    host.progress.phases.insert(parse(json!(8)), LeavePhase::Serving);
    assert!(action(&host, "ip daddr 192.168.1.80 tcp dport 80").ends_with("{ 0 : 10.80.0.3 } : 80"));
}

#[test]
fn a_handover_needs_its_address_and_a_replica_with_open_connections() {
    let [waiting, mut released, mut idle] = [handing_over(), handing_over(), handing_over()];
    released.remove_link(FLOATING_LABEL);
    idle.progress.finished.clone_from(&idle.directory.services.departures);
    assert_eq!([waiting, released, idle].map(|host| host.plan().services.leaving.handovers.len()), [1, 0, 0]);
}

#[test]
fn a_handover_also_waits_briefly_for_a_vm_that_shares_the_address() {
    let mut host = handing_over();
    service(&mut host, "app").settings = parse(json!({
        "network": "front", "leaveSeconds": 300, "publish": [{"address": "192.168.1.80", "port": 25, "guestPort": 25}],
    }));
    let (_, handover) = host.plan().services.leaving.handovers.pop_first().unwrap();
    assert_eq!(handover.replicas.values().map(Duration::as_secs).collect::<Vec<_>>(), [10, 2]);
    assert_eq!(handover.followed, parse(json!(["10.80.0.3"])));
}

#[test]
fn a_firewall_treats_the_holders_floating_address_like_its_own() {
    for (allowed, passes) in [("192.168.1.1", true), ("192.168.1.80", false)] {
        let mut host = hosts::public();
        let rule = json!({"declared": {"peers": ["@hosts"], "tcp": [80]}, "addresses": [[allowed, allowed]]});
        let policy = json!({"rules": {"Inbound": [rule]}, "declared_addresses": [], "translated": ["10.80.0.3"]});
        host.directory.firewalls.policies = parse(json!({"web": policy}));
        let rules = host.plan().rulesets[&NftTable::TranslatedFirewalls].to_string();
        assert_eq!(rules.contains("192.168.1.80"), passes, "{rules}");
    }
}

#[test]
fn a_returning_default_route_cannot_bypass_the_outbound_address() {
    let mut host = hosts::public();
    host.facts.links.routes.retain(|route| route.gateway.is_none());
    assert!(action(&host, r#"ip saddr 10.80.0.2 oifname != "bx-*""#).ends_with("drop"));
}

#[test]
fn a_vm_is_routed_by_the_rules_of_its_outbound_address() {
    let mut host = hosts::public();
    host.add_link(FLOATING_LABEL, NetworkLink::default(), &[&format!("{PROVIDER_ADDRESS}/32")]);
    let selector = Selector::Source(format!("{PROVIDER_ADDRESS}/32").parse().unwrap());
    host.facts.routing_rules = vec![RoutingRule { priority: 100, selector, lookup: "table 6".to_owned() }];
    assert!(action(&host, "ip saddr 10.80.0.2 ct direction original").ends_with("meta mark set 0x74250001"));
}

#[test]
fn outbound_flows_follow_a_change_of_the_option() {
    let mut host = hosts::public();
    let with = Translations::of(&host.plan());
    service(&mut host, "app").settings.outbound_address = None;
    let without = Translations::of(&host.plan());
    let flows =
        ["192.168.1.1", PROVIDER_ADDRESS].map(|source| udp("10.80.0.2", "192.0.2.1:123", "192.0.2.1:123", source));
    assert_eq!(flows.map(|flows| with.is_stale(flows, &without)), [true, false]);
    assert_eq!(flows.map(|flows| without.is_stale(flows, &with)), [false, true]);
}

#[test]
fn an_address_outside_the_subnets_needs_a_provider_and_a_default_route() {
    let attachable = |host: &Host| host.plan().services.by_vm[&parse(json!("app"))].attachable.len();
    let [mut undeclared, mut unrouted] = [hosts::public(), hosts::public()];
    assert_eq!(attachable(&undeclared), 1);
    undeclared.facts.provider_addresses.clear();
    unrouted.facts.links.routes.retain(|route| route.gateway.is_none());
    assert_eq!([attachable(&undeclared), attachable(&unrouted)], [0, 0]);
}

#[test]
fn a_missing_credential_keeps_an_address_from_all_but_its_holder() {
    let mut host = hosts::public();
    host.facts.missing_credentials = parse(json!({PROVIDER_ADDRESS: "/token", "203.0.113.99": "/unused"}));
    let attachable = |host: &Host| host.plan().services.by_vm[&parse(json!("app"))].attachable.len();
    assert_eq!(attachable(&host), 1);
    host.directory.services.holdings.clear();
    assert_eq!(attachable(&host), 0);
    assert_eq!(json!(host.plan().services.missing_credentials), json!({PROVIDER_ADDRESS: "/token"}));
}

#[test]
fn a_listener_within_a_range_is_reported_and_no_port_of_it_is_probed() {
    let mut host = hosts::public();
    service(&mut host, "web").settings.publish[1].protocol = Protocol::Tcp;
    host.facts.listeners.insert((Protocol::Tcp, 19_999), [Ipv4Addr::UNSPECIFIED].into());
    let services = host.plan().services;
    let fault = &services.by_vm[&parse(json!("web"))].fault;
    assert!(matches!(fault, Some(ServiceFault::PortInUse(taken)) if taken.port.get() == 19_999), "{fault:?}");
    assert_eq!(services.probed, parse(json!(["10.80.0.3:80", "10.80.0.4:80"])));
}
