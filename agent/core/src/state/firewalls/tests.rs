use blixard_model::command::{Command, InstancePhase, ManifestOrigin, NodeInfo};
use blixard_model::manifest::{ManifestError, VmSpec};
use serde_json::{Value, json};

use super::*;
use crate::predict::reach::{Path, paths};
use crate::state::Assignment;
use crate::state::tests::{Fixture, node_info, register, vm};

/// `app` and `db` are on a private network, `nas` has a cluster address on the LAN, and `dhcp` has none.
fn parse(mut fields: Value) -> Result<Manifest, ManifestError> {
    let replicas = fields.as_object_mut().unwrap().remove("replicas").map_or(1, |count| count.as_u64().unwrap());
    for (name, network) in [("app", Some("back")), ("db", Some("back")), ("nas", Some("default")), ("dhcp", None)] {
        let spec = vm(name, if name == "app" { replicas.try_into().unwrap() } else { 1 });
        fields["vms"][name] = json!(VmSpec { addresses: network.map(str::to_owned).into_iter().collect(), ..spec });
    }
    fields["version"] = 1.into();
    fields["networks"] = json!({ "default": ["192.0.2.100-192.0.2.199/24"] });
    fields["privateNetworks"]["back"]["subnet"] = "10.80.0.0/24".into();
    Manifest::parse(fields.to_string().as_bytes())
}

fn offer(fixture: &mut Fixture, manifest: Manifest) {
    fixture.propose(Command::OfferManifest { manifest, from: ManifestOrigin::User("admin".to_owned()) });
    fixture.settle();
}

fn cluster(fields: Value) -> Fixture {
    let mut fixture = Fixture::of_nodes(3);
    offer(&mut fixture, parse(fields).unwrap());
    fixture.run();
    fixture
}

fn inbound(vm: &str, rules: &Value) -> Value {
    json!({ "firewalls": { vm: { "inbound": rules } } })
}

fn name(text: &str) -> VmName {
    text.parse().unwrap()
}

/// Returns what a node would know as a worker.
fn directory(fixture: &Fixture, node: u64) -> FirewallDirectory {
    let assignment = Assignment::decode(&fixture.state.assignment(NodeId(node), fixture.index).encode(), 0).unwrap();
    assignment.state().unwrap().firewall_directory(NodeId(node))
}

/// Checks lines of the form `FROM TO TRAFFIC VERDICT`.
fn assert_verdicts(fixture: &Fixture, lines: &[&str]) {
    for line in lines {
        let words: Vec<_> = line.split(' ').collect();
        let all = paths(&fixture.state, words[0], words[1], words[2].parse().unwrap()).unwrap();
        assert_eq!(all.iter().map(Path::verdict).max().unwrap().to_string(), words[3], "{line}");
    }
}

#[test]
fn a_name_follows_its_replicas_and_a_rule_changes_no_placement() {
    let mut fixture = cluster(json!({}));
    let before = fixture.placement("db-0").unwrap();
    let mut fields = inbound("db", &json!([{ "peers": ["app"] }]));
    fields["replicas"] = 2.into();
    offer(&mut fixture, parse(fields).unwrap());
    let ips = ["app-0", "app-1"].into_iter().flat_map(|id| fixture.placement(id).unwrap().unit.ips());
    assert_eq!(
        directory(&fixture, before.node.0).policies[&name("db")].rules[&Direction::Inbound][0].addresses,
        ips.collect()
    );
    assert_eq!(fixture.placement("db-0"), Some(before));
}

#[test]
fn every_host_checks_the_addresses_for_which_a_tap_trusts_it() {
    let rules = json!({ "inbound": [{ "peers": ["@any"] }] });
    let fixture = cluster(json!({
        "firewalls": { "app": rules, "db": rules, "nas": rules, "dhcp": rules },
        "services": { "db": { "network": "back", "internal": true } },
    }));
    for node in 1..=3 {
        let mut policies = directory(&fixture, node).policies;
        policies.retain(|_, policy| !policy.translated.is_empty());
        assert_eq!(policies.into_keys().collect::<Vec<_>>(), ["db", "nas"].map(name));
    }
}

#[test]
fn a_removed_vm_keeps_its_rules_on_every_host_until_it_has_stopped_and_a_removed_firewall_does_not() {
    for is_vm_removed in [true, false] {
        let mut fixture = cluster(inbound("nas", &json!([])));
        let previous = directory(&fixture, 1);
        let hosts_with_rules = |fixture: &Fixture| {
            (1..=3)
                .filter(|node| {
                    let mut current = directory(fixture, *node);
                    let guests = fixture.state.guests_on(NodeId(*node));
                    current.keep_for_leaving(&previous, &guests, &guests);
                    !current.policies.is_empty()
                })
                .count()
        };
        let mut manifest = parse(json!({})).unwrap();
        manifest.vms.retain(|vm, _| !is_vm_removed || *vm != name("nas"));
        offer(&mut fixture, manifest);
        assert_eq!(hosts_with_rules(&fixture), if is_vm_removed { 3 } else { 0 });
        fixture.report("nas-0", InstancePhase::Stopped);
        assert_eq!(hosts_with_rules(&fixture), 0);
    }
}

fn report(fixture: &mut Fixture, node: u64, report: FirewallReport) {
    fixture.propose(register(node, NodeInfo { firewalls: Some(Box::new(report)), ..node_info() }));
}

#[test]
fn an_unreachable_host_is_trusted_until_the_rules_change() {
    let mut fixture = cluster(inbound("nas", &json!([{ "peers": ["@any"] }])));
    let checks = Some(directory(&fixture, 3).checks_version());
    report(&mut fixture, 3, FirewallReport { is_failing: false, checks });
    fixture.decide(Command::SetNodeAlive { node: NodeId(3), alive: false });
    assert!(directory(&fixture, 1).outdated_hosts.is_empty());
    offer(&mut fixture, parse(inbound("nas", &json!([{ "peers": ["app"] }]))).unwrap());
    assert_eq!(directory(&fixture, 1).outdated_hosts, prefixes("10.0.0.3"));
}

#[test]
fn a_host_that_cannot_filter_gets_only_vms_without_a_firewall() {
    let mut fixture = Fixture::of_nodes(1);
    report(&mut fixture, 1, FirewallReport { is_failing: true, checks: None });
    let fields = json!({ "defaultDeny": { "outbound": true }, "firewalls": { "nas": { "exempt": true } } });
    offer(&mut fixture, parse(fields).unwrap());
    assert_eq!(["app-0", "nas-0"].map(|id| fixture.node_of(id)), [None, Some(1)]);
    fixture.propose(register(1, node_info()));
    fixture.settle();
    assert_eq!(fixture.node_of("app-0"), Some(1));
}

#[test]
fn the_internet_excludes_the_hosts_and_their_lans_in_both_ip_versions() {
    let mut fixture = cluster(json!({ "firewalls": { "dhcp": { "outbound": [{ "peers": ["@internet"] }] } } }));
    assert_verdicts(&fixture, &["dhcp 203.0.113.1 80 allowed", "dhcp 2001:db8:2::1 80 denied"]);
    let addresses = ["203.0.113.1", "2001:db8:1:1::1"].map(|ip| ip.parse().unwrap()).into();
    fixture.propose(register(2, NodeInfo { addresses, ..node_info() }));
    assert_verdicts(&fixture, &["dhcp 203.0.113.2 80 allowed", "dhcp 2001:db8:2::1 80 allowed"]);
    for ip in ["203.0.113.1", "192.0.2.1", "192.168.7.1", "169.254.169.254", "2001:db8:1:2::9", "fd00::1", "fe80::1"] {
        assert_verdicts(&fixture, &[&format!("dhcp {ip} 80 denied")]);
    }
}

#[test]
fn a_connection_needs_both_firewalls_and_a_path() {
    let fixture = cluster(json!({
        "firewalls": {
            "app": { "outbound": [{ "peers": ["db", "nas"], "tcp": [22, 5432] }] },
            "db": { "inbound": [{ "peers": ["app", "192.0.2.0/24"], "except": ["192.0.2.9"], "tcp": ["5432-5433"] }] },
            "dhcp": { "inbound": [{ "peers": ["@hosts"], "udp": [53] }], "addresses": ["192.0.2.32/30"] },
        },
        "services": { "db": { "network": "back", "publish": [{ "address": "192.0.2.80", "port": 1, "guestPort": 5432 }] } },
    }));
    assert_verdicts(
        &fixture,
        &[
            "app db 5432 allowed",
            "app db 5433 denied",
            "app db 22 denied",
            "app db udp/5432 denied",
            "app db icmp denied",
            "app nas 22 allowed",
            "app 10.80.0.1 udp/53 allowed",
            "db 10.0.0.1 7420 denied",
            "db dhcp udp/53 allowed",
            "nas db 5432 allowed",
            "nas db 5433 denied",
            "nas 192.0.2.80 2 denied",
            "192.0.2.9 192.0.2.80 1 denied",
            "dhcp db 5432 unknown",
            "nas 192.0.2.33 80 unknown",
        ],
    );
}

#[test]
fn a_path_follows_ranges_host_ports_and_the_hosts_that_keep_the_clients_address() {
    let fixture = cluster(json!({
        "privateNetworks": { "back": { "hostPorts": { "tcp": [443] } } },
        "services": { "db": {
            "network": "back", "keepClientAddress": true, "publish": [{ "port": 20, "lastPort": 29, "guestPort": 20 }],
        } },
    }));
    let own = fixture.node_of("db-0").unwrap();
    let [with, without] = [own, own % 3 + 1].map(|node| fixture.state.nodes()[&NodeId(node)].address.ip().unwrap());
    let lines = [
        "198.51.100.7 db tcp/29 allowed".to_owned(),
        format!("198.51.100.7 {with} tcp/29 allowed"),
        format!("198.51.100.7 {without} tcp/29 denied"),
        format!("app {without} tcp/29 allowed"),
        format!("app {without} tcp/30 denied"),
        format!("app {without} tcp/443 allowed"),
        format!("app {without} udp/443 denied"),
    ];
    assert_verdicts(&fixture, &lines.each_ref().map(String::as_str));
}

#[test]
fn rules_that_cannot_be_enforced_are_refused() {
    let rule = |vm, peer: &str, port: Value| inbound(vm, &json!([{ "peers": [peer], "tcp": [port] }]));
    for (fields, expected) in [
        (rule("typo", "app", 1.into()), "firewalls.typo: no VM is named typo"),
        (rule("db", "typo", 1.into()), "firewalls.db.inbound[0]: no VM is named typo"),
        (rule("db", "dhcp", 1.into()), "the address of dhcp is not known"),
        (rule("dhcp", "app", 1.into()), "the address of dhcp is not known"),
        (rule("db", "192.0.2.7/24", 1.into()), "without host bits"),
        (rule("db", "@lan", 1.into()), "@internet"),
        (rule("db", "app", 65536.into()), "not a port"),
        (rule("db", "app", "9-8".into()), "not a port"),
        (json!({ "firewalls": { "dhcp": { "addresses": ["192.0.2.150"] } } }), "may be assigned"),
        (inbound("db", &json!(vec![json!({ "peers": [] }); 257])), "256"),
    ] {
        let error = parse(fields).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_difference_says_what_opens_and_closes() {
    let tcp = |peers: &[&str], ports: &str| json!([{ "peers": peers, "tcp": [ports] }]);
    for (before, after, expected) in [
        (Value::Null, tcp(&["app"], "80"), "allows tcp/80 from app; closes all other inbound traffic"),
        (json!([]), Value::Null, "opens all inbound traffic"),
        (tcp(&["app"], "80-90"), tcp(&["app"], "85-91"), "opens tcp/91 from app; closes tcp/80-84 from app"),
        (tcp(&["app"], "80"), tcp(&["@any"], "80"), "opens tcp/80 from @any"),
        (tcp(&["@any"], "80"), tcp(&["app"], "80"), "closes tcp/80 from @any; allows tcp/80 from app"),
        (tcp(&["app", "nas"], "80"), tcp(&["nas", "app"], "80"), "opens and closes nothing"),
        (json!([{ "peers": ["app"] }]), json!([{ "peers": ["app"], "tcp": [] }]), "closes everything from app"),
    ] {
        let lines = cluster(inbound("db", &before)).state.settings_diff(&parse(inbound("db", &after)).unwrap());
        assert_eq!(lines[0].to_string(), format!("change the firewall of db: {expected}"));
    }
}
