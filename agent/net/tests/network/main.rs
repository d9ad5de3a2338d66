//! The plans of the network service for typical hosts. `tests/rules` sends packets through their rules.

mod hosts;
mod private;
mod public;
mod services;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use blixard_host::net::guests::Segment;
use blixard_host::net::user_networks::UserNetwork;
use blixard_net::plan::loopback;
use blixard_net::plan::ruleset::NftTable;
use hosts::{Host, parse};
use serde_json::json;

/// Returns the transaction of each table that has rules.
fn tables(host: &Host) -> Vec<String> {
    let taps = host.tap_plan();
    let mut rulesets = host.plan().rulesets;
    rulesets.extend([(NftTable::AntiSpoofing, taps.anti_spoofing), (NftTable::TapFirewalls, taps.firewalls)]);
    rulesets.insert(NftTable::LoginPorts, taps.login_ports);
    rulesets.retain(|_, ruleset| !ruleset.is_empty());
    rulesets.iter().map(|(table, ruleset)| ruleset.transaction(*table)).collect()
}

/// Compares the rules with a file, or rewrites that if `BLIXARD_WRITE` is set.
fn assert_rules(tables: &[String], file: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/network").join(file);
    for table in tables {
        let mut chains = BTreeSet::new();
        assert_eq!(table.lines().find(|line| line.starts_with("  chain ") && !chains.insert(*line)), None);
    }
    let rules = tables.join("\n");
    if std::env::var_os("BLIXARD_WRITE").is_some() {
        fs::write(&path, &rules).unwrap();
    }
    let is_current = fs::read_to_string(&path).unwrap() == rules;
    assert!(is_current, "the rules differ from {file}; set BLIXARD_WRITE=1, and review the change");
}

#[test]
fn the_rules_of_typical_hosts_are_the_reviewed_ones() {
    assert_rules(&tables(&hosts::lan()), "lan.nft");
    assert_rules(&tables(&hosts::private()), "private.nft");
    assert_rules(&tables(&hosts::public()), "public.nft");
    assert_rules(&tables(&hosts::firewalls()), "firewalls.nft");
    assert_rules(&[hosts::logins().tap_plan().login_ports.transaction(NftTable::LoginPorts)], "logins.nft");
}

#[test]
fn the_rules_for_user_networking_are_the_reviewed_ones() {
    let network = UserNetwork {
        cgroup: "/sys/fs/cgroup/blixard.slice/blixard-vms.slice/blixard-vm@app-0.service".into(),
        cgroup_id: 4711,
        forwards: parse(json!(["127.0.0.1:5432", "[::1]:5432"])),
    };
    let ephemeral = 32_768..=60_999;
    assert_rules(&[loopback::ruleset(&[network], &ephemeral).transaction(NftTable::Loopback)], "loopback.nft");
    assert!(loopback::ruleset(&[], &ephemeral).is_empty());
}

/// The kernel takes quadratic time to install sets.
#[test]
fn the_most_rules_that_a_vm_can_have_add_no_sets() {
    let rule = json!({
        "declared": {"peers": ["db"], "tcp": [1, 3], "udp": [1, 3], "icmp": true},
        "addresses": [["10.0.0.1", "10.0.0.1"], ["10.0.0.3", "10.0.0.3"], ["fd00::1", "fd00::1"], ["fd00::3", "fd00::3"]],
    });
    let [few, many] = [1, 256].map(|count| {
        let mut host = hosts::firewalls();
        for policy in host.directory.firewalls.policies.values_mut() {
            policy.rules = parse(json!({"Inbound": vec![&rule; count]}));
        }
        tables(&host).concat().lines().filter(|line| line.contains("{ ") && line.contains(',')).count()
    });
    assert_ne!(few, 0);
    assert_eq!(few, many);
}

#[test]
fn anti_spoofing_applies_under_either_name_of_the_default_bridge() {
    let drops = |declared: &str, attached: &str| {
        let mut host = hosts::lan();
        host.directory.anti_spoofing = parse(json!({declared: []}));
        host.ports.truncate(1);
        host.ports[0].segment = Segment::Lan(attached.to_owned());
        host.tap_plan().anti_spoofing.to_string().contains("jump drop-forged")
    };
    assert_eq!([drops("default", "br0"), drops("br0", "default"), drops("default", "br1")], [true, true, false]);
}

#[test]
fn a_host_without_guests_and_services_has_no_table() {
    let mut host = hosts::lan();
    host.ports.clear();
    assert_eq!(tables(&host), [""; 0]);
}
