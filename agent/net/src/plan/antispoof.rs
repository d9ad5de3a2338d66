//! The rules of the table `netdev blixard`. docs/manual/lan-networks.md lists what they drop.
//!
//! A guest on a LAN may configure its own addresses, so its rules name what is forged. On a private network they name
//! what may pass.

pub mod attempts;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use blixard_host::net::exchange::Forgery;
use blixard_host::net::guests::{Port, Segment};
use blixard_host::net::link::{link_local_address, parse_mac};
use blixard_model::manifest::networks::DEFAULT_LAN;
use blixard_model::network::Directory;
use blixard_model::types::{AddressRange, AddressSet, Interval, NetworkName};

use self::attempts::set_name;
use super::private::links::host_mac;
use super::ruleset::{DROP_ENCAPSULATED, DROP_HIDDEN_HEADER, Ruleset, addresses, braced, each, intervals};
use crate::facts::NetworkFacts;

/// The kinds of NDP packets from whose source address neighbours learn.
const NDP: &str = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert, nd-router-solicit, nd-router-advert }";
/// The places in which a packet claims an address.
const CLAIMS: [Field; 3] = [
    Field { packets: "", address: "arp saddr ip", version: 4 },
    Field { packets: NDP, address: "ip6 saddr", version: 6 },
    Field { packets: "icmpv6 type nd-neighbor-advert", address: "icmpv6 taddr", version: 6 },
];
const SOURCE_4: Field = Field { packets: "", address: "ip saddr", version: 4 };
const SOURCE_6: Field = Field { packets: "", address: "ip6 saddr", version: 6 };
/// All places in which a packet names its sender.
const SENDERS: [Field; 4] = [CLAIMS[0], CLAIMS[2], SOURCE_4, SOURCE_6];
/// Spares most packets the other rules, which would pass them too.
const FAST_PATH: &str = "
    ether type != ip return
    iif . ip saddr != @own4 return
    meta l4proto tcp accept
    udp sport != 67 udp dport != 68 accept";
/// What could change a neighbour's settings without matching [`SERVERS`]: DHCP from unusual ports, and redirects.
const DROP_EVASIVE_SERVERS: &str = "
    udp sport { 67, 547 } drop
    udp dport { 68, 546 } drop
    icmp type { redirect, router-advertisement } drop
    icmpv6 type nd-redirect drop";
const SERVERS: [(Forgery, Field); 3] = [
    (Forgery::DhcpReply, Field { packets: "udp sport 67 udp dport 68", ..SOURCE_4 }),
    (Forgery::DhcpReply, Field { packets: "udp sport 547 udp dport 546", ..SOURCE_6 }),
    (Forgery::RouterAdvertisement, Field { packets: "icmpv6 type nd-router-advert", ..SOURCE_6 }),
];
/// Matches any packet with a link-layer header. The kernel loops the host's own multicast back into a tap without one.
const FROM_GUEST: &str = "@ll,0,8 >= 0";
/// The size of the IP and TCP headers.
const TCP_OVERHEAD: u16 = 40;

/// An address in some packets, in the syntax of nftables.
#[derive(Clone, Copy)]
struct Field {
    packets: &'static str,
    address: &'static str,
    version: u8,
}

/// What happens to a guest's forged packets. A claim of a host's address is dropped in any case.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SpoofingPolicy {
    Allow,
    Report,
    Drop,
}

impl SpoofingPolicy {
    pub fn of(directory: &Directory, port: &Port) -> Self {
        match &port.segment {
            Segment::Lan(_) if directory.routers.contains(&port.unit.instance.vm) => Self::Allow,
            Segment::Lan(_) if directory.firewalls.policies.contains_key(&port.unit.instance.vm) => Self::Drop,
            Segment::Lan(name) if !has_anti_spoofing(directory, port, name) => Self::Report,
            Segment::Lan(_) | Segment::Private(_) => Self::Drop,
        }
    }
}

/// The default LAN is also known by the name of its bridge, and a guest must not escape by using the other name.
fn has_anti_spoofing(directory: &Directory, port: &Port, lan: &str) -> bool {
    let is_enabled = |name: &str| directory.anti_spoofing.contains_key(name);
    match port.default_bridge.as_deref() {
        Some(bridge) if lan == bridge || lan == DEFAULT_LAN => is_enabled(bridge) || is_enabled(DEFAULT_LAN),
        _ => is_enabled(lan),
    }
}

pub fn ruleset(directory: &Directory, facts: &NetworkFacts, ports: &[Port]) -> Ruleset {
    let mut table = Ruleset::default();
    if ports.is_empty() {
        return table;
    }
    add_sets(&mut table, directory, facts, ports, 4);
    add_sets(&mut table, directory, facts, ports, 6);
    table.set("services", "ipv4_addr", directory.services.internal_addresses());
    add_shared_chains(&mut table);
    for port @ Port { tap, index, .. } in ports {
        let rules = match &port.segment {
            Segment::Lan(_) => of_lan(directory, port),
            Segment::Private(name) => of_private(directory, port, name).unwrap_or_else(|| "drop\n".to_owned()),
        };
        // A recreated tap has no rules, so the chain is named after its index: a new index changes the ruleset, which
        // is then installed again.
        table.base_chain(format!("tap{index}"), &format!("filter hook ingress device \"{tap}\" priority 0"), rules);
    }
    table
}

const fn family(version: u8) -> &'static str {
    if version == 4 { "ip" } else { "ip6" }
}

fn version_of(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 4 } else { 6 }
}

/// Adds the sets of one IP version: the addresses that the rules compare with, and the forgeries that they record.
fn add_sets(table: &mut Ruleset, directory: &Directory, facts: &NetworkFacts, ports: &[Port], version: u8) {
    let kind = format!("ipv{version}_addr");
    let on_tap = format!("iface_index . {kind}");

    let hosts: BTreeSet<_> = directory.protected_addresses().filter(|ip| version_of(*ip) == version).collect();
    table.set(format!("hosts{version}"), &kind, &hosts);

    let reserved = reserved_addresses(directory, facts, ports, &hosts);
    table.set(format!("reserved{version}"), &format!("{kind}; flags interval"), intervals(&reserved, family(version)));

    let mut own = BTreeSet::new();
    for port in ports {
        for ip in own_addresses(directory, port, &hosts) {
            if version_of(ip) == version {
                own.insert(format!("{} . {ip}", port.index));
            }
        }
    }
    table.set(format!("own{version}"), &on_tap, own);

    for name in Forgery::ALL.map(set_name) {
        table.dynamic_set(format!("{name}{version}"), &on_tap, "15s", 1024);
    }
}

/// Returns the addresses that a guest may use only if they are its own.
fn reserved_addresses(
    directory: &Directory,
    facts: &NetworkFacts,
    ports: &[Port],
    hosts: &BTreeSet<IpAddr>,
) -> AddressSet {
    // The manifest names a LAN's gateway only if anti-spoofing is enabled. This host's own gateways are added, so that
    // a VM that acts as one is reported before the operator enables it.
    let default_routes = facts.links.routes.iter().filter(|route| route.is_default());
    let own_gateways = default_routes.filter_map(|route| route.gateway).map(IpAddr::V4);
    let gateways = directory.anti_spoofing.values().flatten().copied().chain(own_gateways);

    let declared = directory.firewalls.static_addresses.keys();
    let single = hosts.iter().chain(declared).copied().chain(gateways).map(Interval::from);
    let ranges = directory.lan_ranges.iter().chain(ports.iter().flat_map(guarded));
    ranges.map(|range| Interval(range.first, range.last)).chain(single).collect()
}

/// Returns the addresses that belong to the guest on `port`: those that the cluster has assigned, and its static ones.
fn own_addresses(directory: &Directory, port: &Port, hosts: &BTreeSet<IpAddr>) -> Vec<IpAddr> {
    let vm = &port.unit.instance.vm;

    // Linux uses an address on any of its interfaces, so only a VM with a firewall is limited to those of this tap.
    let mut own = port.unit.ips();
    if directory.firewalls.policies.contains_key(vm) {
        own.retain(|ip| port.ips.contains(ip));
    }

    for (ip, owner) in &directory.firewalls.static_addresses {
        if owner == vm && !hosts.contains(ip) {
            own.push(*ip);
        }
    }
    own
}

/// Returns the rules that record the packets whose `field` meets `condition`, and may drop them. A full set ends its rule,
/// so the drop has its own.
fn catch(
    forgery: Forgery,
    Field { packets, address, version }: Field,
    condition: &str,
    policy: SpoofingPolicy,
) -> String {
    let matching = format!("{packets} {condition}");
    let matching = matching.trim();
    let record = format!("{matching} {FROM_GUEST} update @{}{version} {{ iif . {address} }}\n", set_name(forgery));
    if policy == SpoofingPolicy::Drop { format!("{record}{matching} drop\n") } else { record }
}

fn add_shared_chains(table: &mut Ruleset) {
    let claims = each(CLAIMS, |field| {
        catch(Forgery::HostAddress, field, &format!("{} @hosts{}", field.address, field.version), SpoofingPolicy::Drop)
    });
    table.chain("host-claims", claims);
    for (name, policy) in [("report-forged", SpoofingPolicy::Report), ("drop-forged", SpoofingPolicy::Drop)] {
        let foreign =
            each(CLAIMS.into_iter().chain([SOURCE_4, SOURCE_6]), |field @ Field { address, version, .. }| {
                let condition = format!("{address} @reserved{version} iif . {address} != @own{version}");
                catch(Forgery::ForeignAddress, field, &condition, policy)
            });
        table.chain(name, foreign + &each(SERVERS, |(forgery, field)| catch(forgery, field, "", policy)));
    }
    for (number, field) in SENDERS.into_iter().enumerate() {
        table.chain(format!("foreign{number}"), catch(Forgery::ForeignAddress, field, "", SpoofingPolicy::Drop));
    }
    table.chain("fast-path", FAST_PATH);
    table.chain("drop-evasive", [DROP_ENCAPSULATED, DROP_EVASIVE_SERVERS, DROP_HIDDEN_HEADER].join("\n"));
}

/// Returns the ranges at the time of the VM's placement. A later range must not disconnect a running guest.
fn guarded(port: &Port) -> &[AddressRange] {
    port.unit.addresses.as_ref().map_or(&[], |addresses| &addresses.guarded)
}

fn of_lan(directory: &Directory, port: &Port) -> String {
    let firewall = directory.firewalls.policies.get(&port.unit.instance.vm);
    let macs = port.mac.clone().map_or_else(|| port.in_runner.macs.clone(), |mac| [mac].into());
    let mut text = braced(&macs).map_or_default(|own| format!("ether saddr {own} jump fast-path\n"));
    text += "jump host-claims\n";
    text.extend(port.mac.iter().map(|mac| format!("ether saddr != {mac} drop\n")));
    for AddressRange { first, last, .. } in guarded(port) {
        for Field { packets, address, version } in
            CLAIMS.into_iter().filter(|field| field.version == version_of(*first))
        {
            _ = writeln!(text, "{packets} {address} {first}-{last} iif . {address} != @own{version} drop");
        }
    }
    match (SpoofingPolicy::of(directory, port), firewall) {
        (SpoofingPolicy::Allow, _) => text,
        (SpoofingPolicy::Report, _) => text + "jump report-forged\n",
        (SpoofingPolicy::Drop, None) => text + "jump drop-forged\n",
        (SpoofingPolicy::Drop, Some(firewall)) => text + &with_firewall(port, &macs, &firewall.declared_addresses),
    }
}

/// Limits a guest on a LAN to its own MAC addresses, and to its own IP addresses if any is known.
fn with_firewall(port: &Port, macs: &BTreeSet<String>, declared: &AddressSet) -> String {
    let mut text = "jump drop-forged\njump drop-evasive\n".to_owned();
    text.extend(braced(macs).map(|own| format!("ether saddr != {own} drop\narp saddr ether != {own} drop\n")));
    if port.ips.is_empty() && declared.is_empty() {
        return text;
    }
    let link_local = macs.iter().filter_map(|mac| Some(link_local_address(parse_mac(mac)?).into()));
    let unspecified = [IpAddr::V4(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()];
    // A guest keeps its static addresses until its restart.
    let booted = port.in_runner.ips.iter().copied();
    let known = link_local.chain(unspecified).chain(port.ips.iter().copied()).chain(booted).map(Interval::from);
    let own = known.chain(declared.intervals()).collect();
    for (number, field) in SENDERS.into_iter().enumerate() {
        let own = addresses(&own, family(field.version)).unwrap_or_default();
        _ = writeln!(text, "{} {} != {own} goto foreign{number}", field.packets, field.address);
    }
    text
}

/// Returns `None` if the guest has no address in the network.
///
/// Whatever is for the gateway or a service is sent to this host's MAC address, so a migrated guest needs no new ARP
/// entry. QEMU announces such a guest with RARP (0x8035).
fn of_private(directory: &Directory, port: &Port, name: &NetworkName) -> Option<String> {
    let settings = &directory.networks.get(name)?.settings;
    let mac = port.mac.as_ref()?;
    let ip = port.ips.iter().find(|ip| settings.subnet.instances().contains(ip))?;
    let to_host = format!("ether daddr set {} accept", host_mac(directory.slot?));
    // All replicas have the address of their service, so none may announce it or test whether it is unique.
    let shared = port.unit.service_ip().filter(|shared| settings.subnet.contains((*shared).into()));
    let hide_shared =
        shared.map(|shared| format!("arp daddr ip {shared} drop\narp saddr ip {shared} arp saddr ip set {ip}\n"));
    Some(format!(
        "ether saddr != {mac} drop
         ether type 0x8035 accept
         ether type != {{ ip, arp }} drop
         arp saddr ether != {mac} drop
         {hide_shared}{foreign_claims}\
         arp daddr ip @services {to_host}
         arp daddr ip {gateway} {to_host}
         ip saddr 0.0.0.0 udp dport 67 {to_host}
         ip saddr != {ip}{nor_shared} drop
         udp dport 67 {to_host}
         udp dport 68 drop
         tcp flags & syn == syn tcp option maxseg size set {segment_size}
         ip daddr @services {to_host}
         ip daddr != {first}-{broadcast} ip daddr != 224.0.0.0/3 {to_host}\n",
        foreign_claims = catch(
            Forgery::ForeignAddress,
            CLAIMS[0],
            &format!("arp saddr ip != 0.0.0.0 arp saddr ip != {ip}"),
            SpoofingPolicy::Drop
        ),
        hide_shared = hide_shared.unwrap_or_default(),
        nor_shared = shared.map_or_default(|shared| format!(" ip saddr != {shared}")),
        gateway = settings.subnet.gateway(),
        segment_size = settings.mtu - TCP_OVERHEAD,
        first = settings.subnet.instances().first,
        broadcast = settings.subnet.broadcast(),
    ))
}
