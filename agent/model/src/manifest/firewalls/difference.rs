//! What a change of a firewall opens and closes.

use std::collections::BTreeSet;

use super::{Direction, Firewall, Rule, joined};
use crate::manifest::{Difference, Manifest, Protocol, changed};
use crate::types::{AddressSet, Ports, RulePeer, VmName};

pub fn differences(before: &Manifest, after: &Manifest) -> Vec<Difference> {
    let [was, is] = [before, after].map(|manifest| [manifest.default_deny.inbound, manifest.default_deny.outbound]);
    let defaults =
        (0..2).filter(|at| was[*at] != is[*at]).map(|at| Difference::DefaultDeny(Direction::ALL[at], is[at]));
    let names: BTreeSet<_> = before.firewalls.keys().chain(after.firewalls.keys()).collect();
    let own = names.into_iter().filter(|vm| after.vms.contains_key(*vm)).filter_map(|vm| {
        Some(Difference::Firewall(vm.clone(), Box::new(changed(effective(before, vm), effective(after, vm))?)))
    });
    defaults.chain(own).collect()
}

fn effective(manifest: &Manifest, vm: &VmName) -> Firewall {
    let [inbound, outbound] = Direction::ALL.map(|direction| manifest.firewall_rules(vm, direction).map(<[_]>::to_vec));
    let addresses = manifest.firewalls.get(vm).map_or_default(|own| own.addresses.clone());
    Firewall { inbound, outbound, addresses, exempt: false }
}

impl Firewall {
    pub(in crate::manifest) fn describe_change(&self, after: &Self) -> String {
        let mut parts = Vec::new();
        for direction in Direction::ALL {
            let list = |effect: &str, rules: &[Rule]| -> Vec<_> {
                rules.iter().map(|rule| format!("{effect} {}", rule.describe(direction))).collect()
            };
            match (self.rules(direction), after.rules(direction)) {
                (None, None) => {}
                (Some(_), None) => parts.push(format!("opens all {direction} traffic")),
                (None, Some([])) => parts.push(format!("closes all {direction} traffic")),
                (None, Some(new)) => {
                    parts.extend(list("allows", new));
                    parts.push(format!("closes all other {direction} traffic"));
                }
                (Some(old), Some(new)) => {
                    let closed = only_in(old, new);
                    // A narrower rule may take the place of what is closed.
                    let kept: Vec<_> = new.iter().filter(|rule| overlaps(rule, &closed)).cloned().collect();
                    parts.extend(
                        [list("opens", &only_in(new, old)), list("closes", &closed), list("allows", &kept)].concat(),
                    );
                }
            }
        }
        if self.addresses != after.addresses {
            parts.push(format!("addresses: {} → {}", joined(&self.addresses, ", "), joined(&after.addresses, ", ")));
        }
        if parts.is_empty() { "opens and closes nothing".to_owned() } else { parts.join("; ") }
    }
}

/// Returns what `rules` allow and `others` do not. The addresses behind names are not compared with prefixes.
fn only_in(rules: &[Rule], others: &[Rule]) -> Vec<Rule> {
    let mut found: Vec<Rule> = Vec::new();
    for rule in rules.iter().filter(|rule| !others.contains(rule)) {
        for peer in &rule.peers {
            let covering: Vec<_> = others.iter().filter(|other| covers(other, rule, peer)).collect();
            let Some(rest) = remainder(rule, &covering) else { continue };
            match found.last_mut().filter(|last| Rule { peers: Vec::new(), ..Rule::clone(last) } == rest) {
                Some(last) => last.peers.push(peer.clone()),
                None => found.push(Rule { peers: vec![peer.clone()], ..rest }),
            }
        }
    }
    found
}

fn overlaps(rule: &Rule, others: &[Rule]) -> bool {
    let own = std::slice::from_ref(rule);
    only_in(own, others) != only_in(own, &[])
}

/// Returns whether `other` applies to all that `peer` stands for in `rule`.
fn covers(other: &Rule, rule: &Rule, peer: &RulePeer) -> bool {
    let has_peer = other.peers.iter().any(|wider| match (wider, peer) {
        (RulePeer::Any, _) => true,
        (RulePeer::Prefix(wider), RulePeer::Prefix(own)) => AddressSet::from_iter([*wider]).contains(*own),
        _ => wider == peer,
    });
    has_peer && other.except.iter().all(|prefix| rule.except.contains(prefix))
}

/// Returns the protocols and ports of `rule` that none of the `others` has, as a rule without peers.
fn remainder(rule: &Rule, others: &[&Rule]) -> Option<Rule> {
    let everything = Rule { except: rule.except.clone(), ..Rule::default() };
    if others.iter().any(|other| other.has_all_protocols()) {
        return None;
    } else if rule.has_all_protocols() {
        return Some(everything);
    }
    let [tcp, udp] = Protocol::ALL.map(|protocol| {
        let left = others.iter().fold(rule.ports(protocol), |left, other| left.without(&other.ports(protocol)));
        (!left.is_empty()).then(|| left.intervals().map(Ports).collect())
    });
    let icmp = (rule.has_icmp() && !others.iter().any(|other| other.has_icmp())).then_some(true);
    Some(Rule { tcp, udp, icmp, ..everything }).filter(|rest| !rest.has_all_protocols())
}
