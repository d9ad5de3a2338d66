//! The links, names and leases of private networks.

use blixard_net::facts::links::NetworkLink;
use blixard_net::plan::private::dns::{DnsFailure, EndedLease};
use serde_json::json;

use crate::hosts;

#[test]
fn correct_links_are_not_changed() {
    let changes = hosts::private().plan().links;
    assert!(changes.is_empty(), "{changes:?}");
}

#[test]
fn a_missing_bridge_affects_only_its_own_network() {
    let mut host = hosts::private();
    host.remove_link("bx-back");
    host.facts.links.by_name.get_mut("bxv676096").unwrap().master = None;
    let plan = host.plan();
    let expected = "link add name bx-back group 7425 address 06:b1:78:00:00:00 type bridge forward_delay 0 mcast_snooping 0\n\
                    link set dev bx-back group 7425 mtu 1370 address 06:b1:78:00:00:00 up\n\
                    address add 10.81.0.254/24 dev bx-back\n\
                    address add 10.81.0.1/32 dev bx-back\n\
                    link set dev bxv676096 group 7425 mtu 1370 master bx-back up\n";
    assert_eq!(plan.links.networks.into_values().collect::<Vec<_>>(), [expected, ""]);
    assert_eq!(host.tap_plan().dns.zones.iter().map(|zone| zone.name.as_str()).collect::<Vec<_>>(), ["front"]);
}

#[test]
fn a_vms_name_stands_for_its_service_or_else_for_its_replicas() {
    let mut host = hosts::private();
    host.directory.networks.get_mut("front").unwrap().instances = hosts::parse(json!({
        "app-0": {"ip": "10.80.0.2"}, "web-0": {"ip": "10.80.0.3"}, "app-1": {"ip": "10.80.0.5"}, "app-1-0": {"ip": "10.80.0.6"},
    }));
    let expected = "10.80.0.2 app-0.front.internal app.front.internal\n\
                    10.80.0.5 app-1.front.internal app.front.internal\n\
                    10.80.0.6 app-1-0.front.internal\n\
                    10.80.0.3 web-0.front.internal\n\
                    10.80.0.190 web.front.internal\n";
    assert_eq!(host.tap_plan().dns.names, expected);
}

#[test]
fn only_a_new_network_is_refused_for_a_conflict_and_only_own_links_are_removed() {
    let mut host = hosts::private();
    host.add_link("bx-vpn", NetworkLink::default(), &["10.81.7.1/16"]);
    assert_eq!(host.plan().refused.len(), 0);
    host.remove_link("bx-back");
    let plan = host.plan();
    assert_eq!(plan.refused["back"], "its subnet 10.81.0.0/24 overlaps 10.81.7.1/16 on bx-vpn");
    assert_eq!(plan.links.removals, "link delete dev bxv676096\n");
}

#[test]
fn a_lease_ends_when_another_guest_gets_its_address() {
    let mut host = hosts::private();
    let earlier = host.tap_plan().dns.leases;
    host.ports[0].mac = Some("02:00:00:00:00:99".to_owned());
    let ended = EndedLease { mac: [2, 0, 0, 0, 0, 0x21], ip: [10, 80, 0, 2].into(), server: [10, 80, 0, 254].into() };
    assert_eq!(host.tap_plan().dns.ended_leases(&earlier), [ended]);
}

#[test]
fn a_failure_of_dnsmasq_outlasts_a_change_of_leases_but_not_of_networks() {
    let mut host = hosts::private();
    let failure = DnsFailure { zones: host.tap_plan().dns.zones, error: "no such address".to_owned() };
    host.ports[0].mac = Some("02:00:00:00:00:99".to_owned());
    assert_eq!(host.tap_plan().dns.current_error(failure.clone()).as_deref(), Some("no such address"));
    host.remove_link("bx-back");
    assert_eq!(host.tap_plan().dns.current_error(failure), None);
}
