//! The chains of `netdev blixard-firewall` that all VMs share: the fixed exceptions, and what no rule can allow.

use blixard_model::network::Directory;
use blixard_model::types::{AddressSet, Prefix};

use crate::plan::ruleset::{DROP_ENCAPSULATED, DROP_HIDDEN_HEADER, Ruleset, addresses, each};

/// Drops source routes, and fragments that lack or overwrite the flags of TCP (RFC 1858). Any other fragment is useless
/// without the first, which the rules see.
const EVASIVE: &str = "
    ip hdrlength != 5 ip protocol != igmp drop
    ip frag-off & 0x3fff != 0 goto evasive-fragments
    meta protocol ip6 goto evasive6";
const EVASIVE_FRAGMENTS: &str = "
    ip frag-off & 0x1fff == 1 drop
    ip frag-off & 0x1fff == 0 ip length < 36 drop";
const ERRORS: &str = "
    icmp type { destination-unreachable, time-exceeded, parameter-problem } accept
    icmpv6 type { destination-unreachable, packet-too-big, time-exceeded, parameter-problem } accept";
const DISCOVERY: &str = "
    ip6 hoplimit 255 icmpv6 type { nd-router-solicit, nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert } accept
    ip6 hoplimit 1 icmpv6 type { mld-listener-query, mld-listener-report, mld-listener-done, mld2-listener-report } accept";
const CONTINUATIONS: &str = "
    ip frag-off & 0x1fff != 0 accept
    frag frag-off != 0 accept
    tcp flags & ack == ack accept
    meta l4proto udp return
    tcp flags & (syn | rst) == rst accept
    icmp type echo-reply accept
    icmpv6 type echo-reply accept
    jump errors
    jump discovery";
const LINK_OUTBOUND: &str = "
    meta protocol { arp, 0x8035 } accept
    ip daddr 224.0.0.0/4 ip protocol igmp accept
    ip6 daddr { fc00::/7, fe80::/10, ff00::/8 } jump discovery
    ip daddr 255.255.255.255 udp sport 68 udp dport 67 accept
    ip6 daddr ff02::1:2 udp sport 546 udp dport 547 accept";
const LINK_INBOUND: &str = "
    meta protocol arp accept
    ip daddr 224.0.0.0/4 ip protocol igmp accept
    jump discovery
    jump errors
    meta protocol ip udp sport 67 udp dport 68 accept
    ip6 saddr fe80::/10 udp sport 547 udp dport 546 accept";

pub fn add(table: &mut Ruleset, directory: &Directory, hosts: &AddressSet) {
    let firewalls = &directory.firewalls;
    // It fails on a host without egress hooks, even if that has no guest.
    table.base_chain("probe", "filter hook egress device lo priority 0", "");
    table.chain("untagged", DROP_ENCAPSULATED);
    table.chain("evasive", EVASIVE);
    table.chain("evasive-fragments", EVASIVE_FRAGMENTS);
    table.chain("evasive6", ["exthdr rt exists drop", "frag frag-off 1 drop", DROP_HIDDEN_HEADER].join("\n"));
    table.chain("errors", ERRORS);
    table.chain("discovery", DISCOVERY);
    table.chain("continuations", CONTINUATIONS);
    // A router would forward neighbour discovery for any other destination.
    let on_lans = each(ipv6_lans(directory, hosts), |lans| format!("ip6 daddr {lans} jump discovery"));
    table.chain("link-outbound", format!("{LINK_OUTBOUND}\n{on_lans}"));
    // Hosts publish the names of VMs by mDNS.
    let mdns = each(addresses(hosts, "ip"), |all| format!("ip daddr 224.0.0.251 udp dport 5353 ip saddr {all} accept"));
    table.chain("link-inbound", format!("{LINK_INBOUND}\n{mdns}"));
    // A private address on a LAN is forged.
    table.chain("from-lan", drop_from(&firewalls.private_subnets));
    table.chain("from-outdated-host", drop_from(&firewalls.outdated_hosts));
}

fn drop_from(sources: &AddressSet) -> String {
    each(addresses(sources, "ip"), |sources| format!("ip saddr {sources} drop"))
}

/// Returns the IPv6 subnets in which a host or a VM has an address.
fn ipv6_lans(directory: &Directory, hosts: &AddressSet) -> Option<String> {
    let declared = directory.firewalls.policies.values().flat_map(|policy| policy.declared_addresses.intervals());
    let known =
        hosts.intervals().chain(declared).map(|one| one.0).chain(directory.lan_ranges.iter().map(|range| range.first));
    addresses(&known.map(|ip| Prefix::around(ip, 64)).collect(), "ip6")
}
