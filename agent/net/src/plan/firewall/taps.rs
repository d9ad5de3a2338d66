//! The rules of the table `netdev blixard-firewall`, which filter what enters and leaves the guests' taps.
//!
//! A tap has a chain for each direction, which jumps to one that all taps of the VM share. An open TCP connection is
//! recognised by its flags and its peer, so it passes on any host and before any declared rule.

use std::collections::BTreeMap;

use blixard_host::net::guests::{Port, Segment};
use blixard_model::firewall::FirewallPolicy;
use blixard_model::manifest::Direction::{self, Inbound, Outbound};
use blixard_model::network::Directory;
use blixard_model::types::{AddressSet, Hash, Interval, VmName};

use super::rules::{self, PeerField};
use super::shared_chains;
use crate::facts::NetworkFacts;
use crate::plan::ruleset::{Ruleset, braced, each};

/// The UDP flows that a host tracks for each VM, direction and IP version.
const MAX_FLOWS: u32 = 262_144;
/// With the name of a VM, it names the counter of the requests beyond that, whose responses may be dropped.
pub const OVERFLOW_PREFIX: &str = "overflow-";

const fn peer_fields(direction: Direction) -> [PeerField; 2] {
    let [four, six] = match direction {
        Inbound => ["ip saddr", "ip6 saddr"],
        Outbound => ["ip daddr", "ip6 daddr"],
    };
    [PeerField { family: "ip", expression: four }, PeerField { family: "ip6", expression: six }]
}

pub fn ruleset(directory: &Directory, facts: &NetworkFacts, ports: &[Port]) -> Ruleset {
    let mut table = Ruleset::default();
    let firewalls = &directory.firewalls;
    let filtered: Vec<_> =
        ports.iter().filter_map(|port| Some((port, firewalls.policies.get(&port.unit.instance.vm)?))).collect();
    if filtered.is_empty() && !firewalls.is_used {
        return table;
    }

    let link_local = facts.link_local_addresses.iter().copied().map(Interval::from);
    let hosts = link_local.chain(firewalls.hosts.intervals()).collect();
    shared_chains::add(&mut table, directory, &hosts);

    let vms: BTreeMap<_, _> = filtered.iter().map(|(port, policy)| (&port.unit.instance.vm, *policy)).collect();
    for (vm, policy) in vms {
        rules::add_counters(&mut table, vm, policy);
        table.counter(format!("{OVERFLOW_PREFIX}{vm}"));
        for direction in Direction::ALL {
            add_vm_chains(&mut table, vm, policy, direction, &hosts);
        }
    }

    for (port, policy) in filtered {
        for (direction, hook) in [(Inbound, "egress"), (Outbound, "ingress")] {
            // The priority puts this chain after anti-spoofing. A recreated tap has no rules, so the chain is named
            // after its index: a new index changes the ruleset, which is then installed again.
            let hook = format!("filter hook {hook} device \"{}\" priority 10", port.tap);
            let rules = of_tap(directory, port, policy, direction);
            table.base_chain(format!("tap{}.{direction}", port.index), &hook, rules);
        }
    }
    table
}

/// Adds the sets and the chains of one direction. One that is not filtered needs them too, to record UDP flows.
///
/// A response neither opens nor renews a flow, or that would outlast its rule. Requests of a known flow skip the rules. The
/// name of their set changes with these, which empties it.
fn add_vm_chains(table: &mut Ruleset, vm: &VmName, policy: &FirewallPolicy, direction: Direction, hosts: &AddressSet) {
    let own = format!("vm-{vm}.{direction}");
    let (first, last) = if policy.rules.contains_key(&direction) {
        ("jump evasive", add_filter(table, vm, policy, direction, hosts))
    } else {
        ("meta l4proto != udp accept", format!("jump {own}.open\ngoto {own}.new"))
    };
    let version = Hash::of(format!("{} {last}", policy.version()).as_bytes()).short();

    let mut known = Vec::new();
    let mut open = vec!["jump continuations".to_owned()];
    let mut new = Vec::new();
    for (ip, address) in [("ip", "ipv4_addr"), ("ip6", "ipv6_addr")] {
        let flow = format!("{ip} saddr . udp sport . {ip} daddr . udp dport");
        let reversed = format!("{ip} daddr . udp dport . {ip} saddr . udp sport");
        let key = format!("{address} . inet_service . {address} . inet_service");

        let requests = format!("{own}.{ip}.{version}");
        let responses = format!("vm-{vm}.{direction}.{ip}");
        let opposite = format!("vm-{vm}.{}.{ip}", direction.opposite());
        table.dynamic_set(&requests, &key, "10s", MAX_FLOWS);
        table.dynamic_set(&responses, &key, "130s", MAX_FLOWS);

        known.push(format!("{flow} @{requests} accept"));
        open.push(format!("{flow} @{responses} accept"));
        new.push(format!("update @{opposite} {{ {reversed} }} add @{requests} {{ {flow} }}"));
        if policy.rules.contains_key(&direction.opposite()) {
            new.push(format!("{reversed} != @{opposite} counter name \"{OVERFLOW_PREFIX}{vm}\""));
        }
    }

    table.chain(format!("{own}.open"), open.join("\n"));
    table.chain(format!("{own}.new"), new.join("\n") + "\naccept");
    table.chain(own, [first, &known.join("\n"), &last].join("\n"));
}

/// Adds the chains of the declared rules, and returns the rules that lead there. The tap's chain has the final drop.
fn add_filter(
    table: &mut Ruleset,
    vm: &VmName,
    policy: &FirewallPolicy,
    direction: Direction,
    hosts: &AddressSet,
) -> String {
    let fields = peer_fields(direction);
    let open = format!("jump vm-{vm}.{direction}.open");
    let new = format!("goto vm-{vm}.{direction}.new");

    let mut lines = Vec::new();
    if policy.rules.contains_key(&direction.opposite()) {
        let peers = policy
            .rules
            .values()
            .flatten()
            .flat_map(|rule| rule.addresses.intervals())
            .chain(hosts.intervals())
            .collect();
        lines.extend(fields.iter().filter_map(|field| Some(format!("{} {open}", field.is_in(&peers)?))));
    } else {
        lines.push(open);
    }

    let by_port = rules::add_peer_chains(table, vm, policy, direction, &fields, &new);
    table.chain(rules::chain_name(vm, direction), by_port);

    if direction == Inbound {
        // A packet that this host only forwards has no socket.
        lines.extend(fields.iter().filter_map(|field| Some(format!("meta skuid 0 {} {new}", field.is_in(hosts)?))));
        if let Some((guest, from_host)) = braced(&policy.translated).zip(fields[0].is_in(hosts)) {
            let declared: Vec<_> = policy.rules[&direction].iter().map(|rule| &rule.declared).collect();
            let trusted = each(rules::protocols(&declared), |protocol| format!("{protocol} {new}"));
            table.chain(format!("vm-{vm}.translated"), format!("jump from-outdated-host\n{trusted}"));
            lines.push(format!("ip daddr {guest} {from_host} jump vm-{vm}.translated"));
        }
    }

    lines.push(format!("goto {}", rules::chain_name(vm, direction)));
    lines.join("\n")
}

fn of_tap(directory: &Directory, port: &Port, policy: &FirewallPolicy, direction: Direction) -> String {
    let vm = &port.unit.instance.vm;
    let is_filtered = policy.rules.contains_key(&direction);
    let is_router = directory.routers.contains(vm);

    let mut lines = Vec::new();
    match (&port.segment, direction) {
        (Segment::Lan(_), Inbound) => {
            if is_filtered && !is_router {
                lines.push("jump untagged".to_owned());
            }
            if is_filtered {
                lines.push("jump from-lan".to_owned());
            }
            if !is_router && !may_autoconfigure(port, policy) {
                lines.push("icmpv6 type nd-router-advert drop".to_owned());
            }
        }
        (Segment::Private(name), Outbound) => {
            if let Some(network) = directory.networks.get(name) {
                let gateway = network.settings.subnet.gateway();
                for service in ["udp dport 53", "tcp dport 53", "udp dport 67"] {
                    lines.push(format!("ip daddr {gateway} {service} goto vm-{vm}.{direction}.new"));
                }
            }
        }
        (Segment::Lan(_), Outbound) | (Segment::Private(_), Inbound) => {}
    }

    lines.push(format!("jump vm-{vm}.{direction}"));
    if is_filtered {
        lines.extend([format!("jump link-{direction}"), rules::final_drop(vm, direction)]);
    }
    lines.join("\n")
}

/// Returns whether anti-spoofing could accept an IPv6 address that the guest chooses. If not, it must not get one, because
/// it would prefer that address and wait for timeouts.
fn may_autoconfigure(port: &Port, policy: &FirewallPolicy) -> bool {
    let declared = &policy.declared_addresses;
    (port.ips.is_empty() && declared.is_empty()) || declared.intervals().any(|interval| interval.0.is_ipv6())
}
