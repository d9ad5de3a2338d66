//! The rules of the table `netdev blixard-firewall`, which filter what enters and leaves the guests' taps.
//!
//! A tap has a chain for each direction, which jumps to one that all taps of the VM share. An open TCP connection is
//! recognised by its flags and its peer, so it passes on any host and before any declared rule.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use blixard_core::firewall::Policy;
use blixard_core::manifest::Direction::{self, Inbound, Outbound};
use blixard_core::network::Directory;
use blixard_core::types::{AddressSet, Hash, Interval, Prefix, VmName};

use super::rules::{self, PeerField};
use crate::net::link;
use crate::net::nft::{self, braced};
use crate::net::port::{Port, Segment};

/// `probe` fails on a host without egress hooks, even if it has no guest.
///
/// `evasive` drops source routes, fragments that lack or overwrite the flags of TCP (RFC 1858), and fragments that need not
/// have their protocol's header (RFC 7112). Any other fragment is useless without the first, which the rules see.
///
/// QEMU announces a migrated guest with RARP (0x8035).
const SHARED: &str = "
    chain probe { type filter hook egress device lo priority 0; }
    chain untagged {
        ether type != { ip, ip6, arp, 0x8035 } drop
    }
    chain evasive {
        ip hdrlength != 5 ip protocol != igmp drop
        ip frag-off & 0x3fff != 0 goto evasive-fragments
        meta protocol ip6 goto evasive6
    }
    chain evasive-fragments {
        ip frag-off & 0x1fff == 1 drop
        ip frag-off & 0x1fff == 0 ip length < 36 drop
    }
    chain evasive6 {
        exthdr rt exists drop
        frag frag-off 1 drop
        frag nexthdr { 0, 43, 44, 51, 60 } drop
    }
    chain errors {
        icmp type { destination-unreachable, time-exceeded, parameter-problem } accept
        icmpv6 type { destination-unreachable, packet-too-big, time-exceeded, parameter-problem } accept
    }
    chain discovery {
        ip6 hoplimit 255 icmpv6 type { nd-router-solicit, nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert } accept
        ip6 hoplimit 1 icmpv6 type { mld-listener-query, mld-listener-report, mld-listener-done, mld2-listener-report } accept
    }
    chain continuations {
        ip frag-off & 0x1fff != 0 accept
        frag frag-off != 0 accept
        tcp flags & ack == ack accept
        meta l4proto udp return
        tcp flags & (syn | rst) == rst accept
        icmp type echo-reply accept
        icmpv6 type echo-reply accept
        jump errors
        jump discovery
    }
    chain link-outbound {
        meta protocol { arp, 0x8035 } accept
        ip daddr 224.0.0.0/4 ip protocol igmp accept
        ip6 daddr { fc00::/7, fe80::/10, ff00::/8 } jump discovery
        ip daddr 255.255.255.255 udp sport 68 udp dport 67 accept
        ip6 daddr ff02::1:2 udp sport 546 udp dport 547 accept
    }
    chain link-inbound {
        meta protocol arp accept
        ip daddr 224.0.0.0/4 ip protocol igmp accept
        jump discovery
        jump errors
        meta protocol ip udp sport 67 udp dport 68 accept
        ip6 saddr fe80::/10 udp sport 547 udp dport 546 accept
    }
";

const fn peer_fields(direction: Direction) -> [PeerField; 2] {
    let [four, six] = match direction {
        Inbound => ["ip saddr", "ip6 saddr"],
        Outbound => ["ip daddr", "ip6 daddr"],
    };
    [PeerField { family: "ip", expression: four }, PeerField { family: "ip6", expression: six }]
}

pub fn table(directory: &Directory, ports: &[Port<'_>]) -> String {
    let firewalls = &directory.firewalls;
    let filtered: Vec<_> =
        ports.iter().filter_map(|port| Some((port, firewalls.policies.get(&port.unit.instance.vm)?))).collect();
    if filtered.is_empty() && !firewalls.is_used {
        return String::new();
    }
    // Health checks may use link-local addresses.
    let hosts = link::link_local_addresses_of_bridges()
        .into_iter()
        .map(Interval::from)
        .chain(firewalls.hosts.intervals())
        .collect();
    let mut text = SHARED.to_owned() + &host_chains(directory, &hosts);
    let vms: BTreeMap<_, _> = filtered.iter().map(|(port, policy)| (&port.unit.instance.vm, *policy)).collect();
    for (vm, policy) in vms {
        text += &rules::declare_counters(vm, policy);
        let both = Direction::ALL.into_iter().map(|direction| vm_chains(vm, policy, direction, &hosts));
        let (sets, chains): (String, String) = both.unzip();
        text.extend([sets, chains]);
    }
    for (port, policy) in filtered {
        text.extend(Direction::ALL.map(|direction| tap_chain(directory, port, policy, direction)));
    }
    text
}

/// A private address on a LAN is forged. Hosts publish the names of VMs by mDNS.
fn host_chains(directory: &Directory, hosts: &AddressSet) -> String {
    let firewalls = &directory.firewalls;
    let mut text = String::new();
    for (chain, sources) in
        [("from-lan", &firewalls.private_subnets), ("from-outdated-host", &firewalls.outdated_hosts)]
    {
        let rule = nft::addresses(sources, "ip").map(|sources| format!("ip saddr {sources} drop"));
        _ = writeln!(text, "chain {chain} {{\n{}\n}}", rule.unwrap_or_default());
    }
    // A router would forward neighbour discovery for any other destination.
    let declared = firewalls.policies.values().flat_map(|policy| policy.declared_addresses.intervals());
    let known =
        hosts.intervals().chain(declared).map(|one| one.0).chain(directory.lan_ranges.iter().map(|range| range.first));
    if let Some(lans) = nft::addresses(&known.map(|ip| Prefix::around(ip, 64)).collect(), "ip6") {
        _ = writeln!(text, "chain link-outbound {{\nip6 daddr {lans} jump discovery\n}}");
    }
    if let Some(hosts) = nft::addresses(hosts, "ip") {
        _ = writeln!(text, "chain link-inbound {{\nip daddr 224.0.0.251 udp dport 5353 ip saddr {hosts} accept\n}}");
    }
    text
}

/// Returns the sets and the chains of one direction. One that is not filtered needs them too, to record UDP flows.
///
/// A response neither opens nor renews a flow, or that would outlast its rule. Requests of a known flow skip the rules. The
/// name of their set changes with these, which empties it.
fn vm_chains(vm: &VmName, policy: &Policy, direction: Direction, hosts: &AddressSet) -> (String, String) {
    let own = format!("vm-{vm}.{direction}");
    let (first, rest) = if policy.rules.contains_key(&direction) {
        ("jump evasive", filter(vm, policy, direction, hosts))
    } else {
        ("meta l4proto != udp accept", format!("chain {own} {{\njump {own}.open\ngoto {own}.new\n}}\n"))
    };
    let version = Hash::of(rest.as_bytes()).short();
    let mut sets = String::new();
    let mut chains = format!("chain {own}.open {{\njump continuations\n}}\nchain {own} {{\n{first}\n}}\n");
    for (ip, address) in [("ip", "ipv4_addr"), ("ip6", "ipv6_addr")] {
        let flow = format!("{ip} saddr . udp sport . {ip} daddr . udp dport");
        let reversed = format!("{ip} daddr . udp dport . {ip} saddr . udp sport");
        let kind =
            format!("type {address} . inet_service . {address} . inet_service; flags dynamic, timeout; size 262144");
        let requests = format!("{own}.{ip}.{version}");
        let [responses, opposite] = [direction, direction.opposite()].map(|one| format!("vm-{vm}.{one}.{ip}"));
        _ = writeln!(sets, "set {requests} {{ {kind}; timeout 10s; }}\nset {responses} {{ {kind}; timeout 130s; }}");
        _ = writeln!(
            chains,
            "chain {own}.new {{\nupdate @{opposite} {{ {reversed} }} add @{requests} {{ {flow} }}\n}}
            chain {own}.open {{\n{flow} @{responses} accept\n}}
            chain {own} {{\n{flow} @{requests} accept\n}}"
        );
    }
    (sets, format!("{chains}chain {own}.new {{\naccept\n}}\n{rest}"))
}

/// Returns the chains of a filtered direction, without the final drop.
fn filter(vm: &VmName, policy: &Policy, direction: Direction, hosts: &AddressSet) -> String {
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
    let mut text = rules::chains(vm, policy, direction, &fields, &new);
    if direction == Inbound {
        // A packet that this host only forwards has no socket.
        lines.extend(fields.iter().filter_map(|field| Some(format!("meta skuid 0 {} {new}", field.is_in(hosts)?))));
        if let Some((guest, from_host)) = braced(&policy.translated).zip(fields[0].is_in(hosts)) {
            let declared: Vec<_> = policy.rules[&direction].iter().map(|rule| &rule.declared).collect();
            let trusted: Vec<_> =
                rules::protocols(&declared).iter().map(|protocol| format!("{protocol} {new}\n")).collect();
            _ = writeln!(text, "chain vm-{vm}.translated {{\njump from-outdated-host\n{}}}", trusted.concat());
            lines.push(format!("ip daddr {guest} {from_host} jump vm-{vm}.translated"));
        }
    }
    format!("{text}chain vm-{vm}.{direction} {{\n{}\ngoto {}\n}}\n", lines.join("\n"), rules::chain_name(vm, direction))
}

/// The chain follows that of anti-spoofing. A recreated tap has no rules, and its new index changes the text.
fn tap_chain(directory: &Directory, port: &Port<'_>, policy: &Policy, direction: Direction) -> String {
    let Port { tap, index, .. } = port;
    let vm = &port.unit.instance.vm;
    let is_filtered = policy.rules.contains_key(&direction);
    let is_router = directory.routers.contains(vm);
    let mut lines = Vec::new();
    match (&port.segment, direction) {
        (Segment::Lan(_), Inbound) => {
            lines.extend((is_filtered && !is_router).then(|| "jump untagged".to_owned()));
            lines.extend(is_filtered.then(|| "jump from-lan".to_owned()));
            lines.extend(
                (!is_router && !may_autoconfigure(port, policy))
                    .then(|| "icmpv6 type nd-router-advert drop".to_owned()),
            );
        }
        (Segment::Private(name), Outbound) => {
            if let Some(gateway) = directory.networks.get(name).map(|network| network.settings.subnet.gateway()) {
                let services = ["udp dport 53", "tcp dport 53", "udp dport 67"];
                lines.extend(
                    services.map(|service| format!("ip daddr {gateway} {service} goto vm-{vm}.{direction}.new")),
                );
            }
        }
        (Segment::Lan(_), Outbound) | (Segment::Private(_), Inbound) => {}
    }
    lines.push(format!("jump vm-{vm}.{direction}"));
    if is_filtered {
        lines.extend([format!("jump link-{direction}"), rules::final_drop(vm, direction)]);
    }
    let hook = if direction == Inbound { "egress" } else { "ingress" };
    format!(
        "chain tap{index}.{direction} {{ type filter hook {hook} device \"{tap}\" priority 10;\n{}\n}}\n",
        lines.join("\n")
    )
}

/// Returns whether anti-spoofing could accept an IPv6 address that the guest chooses. If not, it must not get one, because
/// it would prefer that address and wait for timeouts.
fn may_autoconfigure(port: &Port<'_>, policy: &Policy) -> bool {
    let declared = &policy.declared_addresses;
    (port.ips.is_empty() && declared.is_empty()) || declared.intervals().any(|interval| interval.0.is_ipv6())
}
