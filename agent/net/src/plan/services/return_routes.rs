//! Routes the replies of published ports like those of the host's own ports.
//!
//! A host with several uplinks chooses one by a reply's source address. The kernel routes a replica's reply before it
//! restores that address. So the reply gets a mark for the address, and each rule for the address a copy for that mark.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::Ipv4Addr;

use super::{Frontend, ServiceEntry};
use crate::facts::NetworkFacts;
use crate::facts::routing_rules::{RoutingRule, Selector};

/// The upper half of every mark. No routing rule for another mark is removed.
const MARK_PREFIX: u32 = 0x7425;

#[derive(Default)]
pub struct ReturnRoutes {
    /// The mark for each address of the host that has routing rules of its own.
    pub marks: BTreeMap<Ipv4Addr, u32>,
    /// Commands for `ip -batch`.
    pub commands: String,
}

impl ReturnRoutes {
    pub(super) fn new(frontends: &[Frontend], facts: &NetworkFacts) -> Self {
        let publishes = frontends.iter().any(|frontend| matches!(frontend.entry, ServiceEntry::Published(_)));
        let addresses = facts.links.addresses.iter().filter(|own| publishes && !facts.links.is_private(&own.link));
        let mut marks = BTreeMap::new();
        let mut wanted = Vec::new();
        let mut mark = MARK_PREFIX << 16;
        for ip in addresses.map(|own| own.ip) {
            let rules: Vec<_> = facts.routing_rules.iter().filter(|rule| selects(rule.selector, ip)).collect();
            if !rules.is_empty() && !marks.contains_key(&ip) {
                mark += 1;
                marks.insert(ip, mark);
                wanted.extend(rules.into_iter().map(|rule| arguments(rule, mark)));
            }
        }
        let present = facts.routing_rules.iter().filter_map(|rule| match rule.selector {
            Selector::Mark(mark) if mark >> 16 == MARK_PREFIX => Some(arguments(rule, mark)),
            _ => None,
        });
        Self { marks, commands: changes(present.collect(), wanted) }
    }
}

fn selects(selector: Selector, address: Ipv4Addr) -> bool {
    matches!(selector, Selector::Source(subnet) if subnet.contains(&address))
}

/// Returns the arguments of `ip rule` for a rule's copy. systemd-networkd removes foreign rules of any other protocol.
fn arguments(RoutingRule { priority, lookup, .. }: &RoutingRule, mark: u32) -> String {
    format!("priority {priority} fwmark {mark:#x} {lookup} protocol kernel")
}

fn changes(mut present: Vec<String>, wanted: Vec<String>) -> String {
    let mut commands = String::new();
    for rule in &present {
        if !wanted.contains(rule) {
            _ = writeln!(commands, "rule delete {rule}");
        }
    }
    for rule in wanted {
        if !present.contains(&rule) {
            _ = writeln!(commands, "rule add {rule}");
            present.push(rule);
        }
    }
    commands
}
