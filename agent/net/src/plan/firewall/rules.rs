//! The declared rules and their counters in the syntax of nftables, for both tables.
//!
//! A rule uses no set, because the kernel takes quadratic time to install many. Only first packets pass through rules.

use blixard_model::firewall::{Counter, FirewallPolicy};
use blixard_model::manifest::{Direction, Protocol, Rule};
use blixard_model::types::{AddressSet, IntervalSet, VmName};

use crate::plan::ruleset::{self, Ruleset, each};

/// The prefix is needed, because the name of a VM may be a keyword of nftables.
pub fn counter_name(vm: &VmName, counter: &Counter) -> String {
    format!("vm-{vm}.{}", counter.id)
}

pub fn add_counters(table: &mut Ruleset, vm: &VmName, policy: &FirewallPolicy) {
    for (counter, _) in policy.counters() {
        table.counter(counter_name(vm, &counter));
    }
}

pub fn final_drop(vm: &VmName, direction: Direction) -> String {
    format!("counter name \"{}\" drop", counter_name(vm, &Counter::of_drop(direction)))
}

/// Where a packet of one IP version has the peer's address.
pub struct PeerField {
    pub family: &'static str,
    pub expression: &'static str,
}

impl PeerField {
    /// Returns `None` if none of the `addresses` has this version.
    pub fn is_in(&self, addresses: &AddressSet) -> Option<String> {
        Some(format!("{} {}", self.expression, ruleset::addresses(addresses, self.family)?))
    }
}

/// Returns a condition for each protocol and range of ports that any of the `rules` allows.
pub fn protocols(rules: &[&Rule]) -> Vec<String> {
    if rules.iter().any(|rule| rule.has_all_protocols()) {
        return vec![String::new()];
    }
    let mut conditions = Vec::new();
    for protocol in Protocol::ALL {
        let each: Vec<_> = rules.iter().map(|rule| rule.ports(protocol)).collect();
        let all: IntervalSet<u16> = each.iter().flat_map(IntervalSet::intervals).collect();
        conditions.extend(all.intervals().map(|ports| format!("{protocol} dport {ports}")));
    }
    if rules.iter().any(|rule| rule.has_icmp()) {
        conditions.extend(["icmp type echo-request", "icmpv6 type echo-request"].map(str::to_owned));
    }
    conditions
}

pub fn chain_name(vm: &VmName, direction: Direction) -> String {
    format!("vm-{vm}.{direction}.rules")
}

/// Adds a chain for each declared rule, which counts the packets of its peers and gives them the `verdict`. Returns the
/// rules for [`chain_name`], which match the ports and jump to these chains.
pub fn add_peer_chains(
    table: &mut Ruleset,
    vm: &VmName,
    policy: &FirewallPolicy,
    direction: Direction,
    fields: &[PeerField],
    verdict: &str,
) -> String {
    let name = chain_name(vm, direction);
    let mut by_port = String::new();
    for (index, rule) in policy.rules.get(&direction).into_iter().flatten().enumerate() {
        let counter = counter_name(vm, &Counter::of_rule(direction, index, &rule.declared));
        let by_peer = each(fields, |PeerField { family, expression }| {
            let peers = ruleset::intervals(&rule.addresses, family);
            each(peers, |peers| format!("{expression} {peers} counter name \"{counter}\" {verdict}"))
        });
        table.chain(format!("{name}{index}"), by_peer);
        by_port += &each(protocols(&[&rule.declared]), |protocol| format!("{protocol} jump {name}{index}"));
    }
    by_port
}
