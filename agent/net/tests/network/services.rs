//! Which replicas get connections, and which addresses and ports a host serves.

use std::net::Ipv4Addr;

use blixard_host::net::exchange::ServiceFault;
use blixard_model::manifest::{Protocol, PublishedPort};
use blixard_model::service::Backends;
use blixard_net::facts::routing_rules::{RoutingRule, Selector};
use blixard_net::plan::ruleset::NftTable;
use blixard_net::plan::services::LocalService;
use blixard_net::plan::services::stale_flows::{Flows, Translations};
use serde_json::json;

use crate::hosts::{self, Host, parse};

fn declared(host: &mut Host) -> &mut Backends {
    host.directory.services.by_vm.values_mut().next().unwrap()
}

fn planned(host: &Host) -> LocalService {
    host.plan().services.by_vm.into_values().next().unwrap()
}

/// Returns the last byte of each target: for the internal address, and for the ports 80, 8443 and 8053/udp.
fn targets(host: &Host) -> Vec<Vec<u8>> {
    let frontends = host.plan().services.frontends;
    frontends.iter().map(|frontend| frontend.targets.iter().map(|ip| ip.octets()[3]).collect()).collect()
}

#[test]
fn a_replica_is_skipped_on_its_silent_tcp_port_while_another_responds() {
    let mut host = hosts::private();
    host.facts.listeners.clear();
    host.silent.to_probes = parse(json!(["10.80.0.4:80", "10.80.0.4:53"]));
    host.silent.to_clients = parse(json!(["10.80.0.3:443"]));
    assert_eq!(targets(&host), [&[3, 4][..], &[3], &[4], &[3, 4]]);
    assert_eq!(planned(&host).fault, Some(ServiceFault::Unresponsive("10.80.0.4:80".parse().unwrap())));
    assert_eq!(host.plan().services.probed.len(), 4, "skipped replicas are tried again");
    host.silent.to_probes = parse(json!(["10.80.0.3:80", "10.80.0.4:80", "10.80.0.4:443"]));
    assert_eq!(targets(&host), [&[3, 4][..], &[3, 4], &[3], &[3, 4]]);
}

#[test]
fn a_port_is_probed_only_if_it_is_open_and_has_an_alternative() {
    let mut host = hosts::private();
    declared(&mut host).settings.publish[0].guest_port = parse(json!(1));
    host.directory.firewalls.policies =
        parse(json!({"web": {"rules": {"Inbound": hosts::port_1()}, "declared_addresses": [], "translated": []}}));
    assert_eq!(host.plan().services.probed, parse(json!(["10.80.0.3:1", "10.80.0.4:1"])));
    declared(&mut host).replicas[0].is_ready = false;
    assert_eq!(host.plan().services.probed.len(), 0);
}

#[test]
fn only_the_first_ports_of_a_range_are_probed() {
    let mut host = hosts::private();
    declared(&mut host).settings.publish =
        parse((2..=201).map(|port| json!({"port": port, "guestPort": port / 2})).collect());
    let services = host.plan().services;
    assert_eq!((services.probed.len(), services.watched.len()), (32, 200));
}

#[test]
fn an_outbound_flow_is_stale_only_without_its_masquerade() {
    let translations = Translations::of(&hosts::private().plan());
    for (source, to, is_stale) in [
        ([10, 80, 0, 2], "198.51.100.1:123", true),
        ([192, 168, 1, 1], "198.51.100.1:123", false),
        ([10, 80, 0, 2], "10.80.0.1:67", false),
        ([10, 80, 0, 2], "224.0.0.251:5353", false),
    ] {
        let target = to.parse().unwrap();
        let flows = Flows {
            protocol: Protocol::Udp,
            client: [10, 80, 0, 2].into(),
            destination: target,
            target,
            source: source.into(),
        };
        assert_eq!(translations.is_stale(flows, &Translations::default()), is_stale, "{flows:?}");
    }
}

#[test]
fn only_a_replica_that_leaves_in_order_keeps_its_udp_flows() {
    let mut host = hosts::private();
    let flows =
        [(Protocol::Udp, "192.168.1.1:8053", "10.80.0.3:53"), (Protocol::Tcp, "192.168.1.80:80", "10.80.0.3:80")].map(
            |(protocol, to, target)| Flows {
                protocol,
                client: [192, 168, 1, 9].into(),
                destination: to.parse().unwrap(),
                target: target.parse().unwrap(),
                source: [10, 80, 0, 254].into(),
            },
        );
    let are_stale =
        |host: &Host| flows.map(|flows| Translations::of(&host.plan()).is_stale(flows, &Translations::default()));
    assert_eq!(are_stale(&host), [false, false]);
    for source in [[192, 168, 1, 9], [10, 80, 0, 2]] {
        let unmasqueraded = Flows { source: source.into(), ..flows[0] };
        assert!(Translations::of(&host.plan()).is_stale(unmasqueraded, &Translations::default()));
    }
    declared(&mut host).replicas[0].is_ready = false;
    assert_eq!(are_stale(&host), [true, true]);
    host.directory.services.departures = parse(json!([{"instance": "web-0", "generation": 1, "is_stop": true}]));
    assert_eq!(are_stale(&host), [false, true]);
}

#[test]
fn a_listener_takes_a_published_port_only_on_its_own_address() {
    let mut host = hosts::private();
    let port = declared(&mut host).settings.publish[1];
    let on_second = PublishedPort { address: Some([192, 168, 5, 1].into()), ..port };
    assert_eq!((targets(&host).len(), planned(&host).fault), (4, Some(ServiceFault::PortInUse(on_second))));
    host.facts.listeners.insert((Protocol::Tcp, 8443), [Ipv4Addr::UNSPECIFIED].into());
    assert_eq!((targets(&host).len(), planned(&host).fault), (3, Some(ServiceFault::PortInUse(port))));
}

#[test]
fn the_routing_rules_of_an_address_have_copies_only_while_a_port_is_published() {
    let mut host = hosts::private();
    let commands = |host: &Host| host.plan().services.return_routes.commands;
    let copy = "priority 100 fwmark 0x74250001 table 5 protocol kernel\n";
    assert_eq!(commands(&host), format!("rule add {copy}"));
    let original = host.facts.routing_rules[0].clone();
    for mark in [0x7425_0001, 51_820] {
        host.facts.routing_rules.push(RoutingRule { selector: Selector::Mark(mark), ..original.clone() });
    }
    assert_eq!(commands(&host), "");
    declared(&mut host).settings.publish.clear();
    assert_eq!(commands(&host), format!("rule delete {copy}"));
}

#[test]
fn only_replicas_behind_br_netfilter_get_hairpin_mode() {
    let mut host = hosts::private();
    assert_eq!(host.tap_plan().hairpin_taps, [""; 0]);
    host.facts.links.by_name.get_mut("bx-front").unwrap().calls_netfilter = true;
    assert_eq!(host.tap_plan().hairpin_taps, ["vm-web"]);
}

#[test]
fn a_floating_address_is_an_ordinary_and_unused_one_of_a_subnet() {
    let mut host = hosts::private();
    let attachable = [80, 0, 255, 1, 253].map(|last| {
        declared(&mut host).settings.publish[0].address = Some([192, 168, 1, last].into());
        planned(&host).attachable.len()
    });
    assert_eq!(attachable, [1, 0, 0, 0, 0]);
}

#[test]
fn a_host_without_the_checks_of_firewalls_translates_only_to_vms_without_one() {
    let translates = [hosts::firewalls(), hosts::private()].map(|host| {
        let mut plan = host.plan();
        plan.refuse_unchecked();
        plan.rulesets[&NftTable::TranslatedServices].to_string().contains("dnat to")
    });
    assert_eq!(translates, [false, true]);
}

#[test]
fn a_host_with_current_checks_distrusts_only_other_hosts() {
    let mut host = hosts::firewalls();
    host.directory.firewalls.outdated_hosts = parse(json!([["192.168.1.1", "192.168.1.2"]]));
    let mut plan = host.plan();
    plan.trust_own_checks(&host.facts);
    assert_eq!(json!(plan.directory.firewalls.outdated_hosts), json!([["192.168.1.2", "192.168.1.2"]]));
}
