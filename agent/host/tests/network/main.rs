//! The plans of the network service for typical hosts. `tests/rules` sends packets through their rules.

mod hosts;
mod private;
mod services;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use blixard_host::net::plan::ruleset::Table;
use hosts::Host;

/// Returns the transaction of each table that has rules.
fn tables(host: &Host) -> Vec<String> {
    let taps = host.tap_plan();
    let mut rulesets = host.plan().rulesets;
    rulesets.extend([(Table::AntiSpoofing, taps.anti_spoofing), (Table::TapFirewalls, taps.firewalls)]);
    rulesets.retain(|_, ruleset| !ruleset.is_empty());
    rulesets.iter().map(|(table, ruleset)| ruleset.transaction(*table)).collect()
}

/// Compares the rules with a file, or rewrites that if `BLIXARD_WRITE` is set.
fn assert_rules(host: &Host, file: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/network").join(file);
    let tables = tables(host);
    for table in &tables {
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
    assert_rules(&hosts::lan(), "lan.nft");
    assert_rules(&hosts::private(), "private.nft");
    assert_rules(&hosts::firewalls(), "firewalls.nft");
}

#[test]
fn a_host_without_guests_and_services_has_no_table() {
    let mut host = hosts::lan();
    host.ports.clear();
    assert_eq!(tables(&host), [""; 0]);
}
