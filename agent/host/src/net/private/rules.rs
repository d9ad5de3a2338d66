//! The rules of the table `inet blixard`: what the guests of private networks reach through their gateway.
//!
//! An `accept` here does not override the host's own firewall, which `modules/host/tunnel.nix` opens.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::IpAddr;

use blixard_core::network::{Directory, Network, VXLAN_PORT};
use blixard_core::types::{AddressRange, HostSlot, NetworkName};

use super::dns;
use super::links::TUNNEL;
use crate::net::nft;

pub fn table(directory: &Directory) -> String {
    let Some(slot) = directory.slot.filter(|_| !directory.networks.is_empty()) else { return String::new() };
    let peers = directory.peers.values().filter_map(|peer| peer.address.ip());
    let hosts: BTreeSet<_> = directory.protected_addresses().chain(peers).filter(IpAddr::is_ipv4).collect();
    let subnets = directory.networks.values().map(|network| network.settings.subnet);
    let mut text = nft::set("hosts", "ipv4_addr", hosts) + &nft::set("subnets", "ipv4_addr; flags interval", subnets);
    let replicas = directory.services.by_vm.values().flat_map(|service| &service.replicas);
    text += &nft::set("replicas", "ipv4_addr", replicas.map(|replica| replica.ip).collect::<BTreeSet<_>>());
    text += &nft::set("services", "ipv4_addr", directory.services.internal_addresses());
    // VXLAN listens on all interfaces, and would follow the default route while the tunnel is down. DNS is
    // redirected before Docker can give it to a container that publishes port 53.
    _ = writeln!(
        text,
        "chain prerouting {{
            type filter hook prerouting priority raw;
            iifname {TUNNEL} notrack
            ip daddr @services meta l4proto != tcp accept
        }}
        chain output {{
            type filter hook output priority raw;
            oifname {TUNNEL} notrack accept
            ip daddr {tunnel_subnet} oif != lo drop
        }}
        chain dns-of-guests {{
            type nat hook prerouting priority -110;
        }}
        chain dns-of-host {{
            type nat hook output priority -110;
        }}
        chain input {{
            type filter hook input priority filter;
            iifname {TUNNEL} udp sport < 1024 accept
            udp dport {VXLAN_PORT} drop
            iifname {{ lo, {TUNNEL} }} accept
            ip daddr {tunnel_subnet} drop
        }}
        chain forward {{
            type filter hook forward priority filter;
            iifname {TUNNEL} drop
            oifname {TUNNEL} drop
            ct status dnat ct reply ip saddr @replicas accept
        }}
        chain postrouting {{
            type nat hook postrouting priority srcnat;
        }}",
        tunnel_subnet = HostSlot::TUNNEL_SUBNET,
    );
    text.extend(directory.networks.iter().map(|(name, network)| of_network(name, network, slot)));
    text
}

/// Appends to the chains. With `br_netfilter`, bridged frames pass them too. These are not tracked, because that
/// state would stay behind in a migration. Providers serve a host's credentials at a link-local address. A forwarded
/// port is masqueraded, because a guest on another host would reply through its own gateway.
fn of_network(name: &NetworkName, Network { settings, .. }: &Network, slot: HostSlot) -> String {
    let bridge = format!("\"{}\"", name.bridge());
    let subnet = settings.subnet;
    let AddressRange { first, last, .. } = subnet.instances();
    format!(
        "chain prerouting {{
            iifname {bridge} ip daddr {subnet} ip daddr != {{ {gateway}, {own} }} notrack
        }}
        chain dns-of-guests {{
            iifname {bridge} ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport 53 dnat ip to {gateway}:{dns_port}
        }}
        chain dns-of-host {{
            ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport 53 dnat ip to {gateway}:{dns_port}
        }}
        chain input {{
            iifname {bridge} ct state established, related accept
            iifname {bridge} ip protocol udp udp dport 67 accept
            iifname {bridge} ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport {dns_port} accept
            iifname {bridge} ip daddr {subnet} icmp type echo-request accept
            iifname {bridge} drop
            ip daddr {subnet} drop
        }}
        chain forward {{
            iifname {bridge} oifname {bridge} accept
            iifname {bridge} ip daddr @subnets drop
            iifname {bridge} ct direction reply accept
            iifname {bridge} ct original ip daddr @hosts drop
            iifname {bridge} ct original ip daddr @subnets drop
            iifname {bridge} ip daddr 169.254.0.0/16 drop
            iifname {bridge} ct state invalid, untracked drop
            iifname {bridge} {outside}
            oifname {bridge} ip saddr @subnets drop
            oifname {bridge} ct state established, related accept
            oifname {bridge} ct status dnat accept
            oifname {bridge} drop
        }}
        chain postrouting {{
            ip saddr {first}-{last} oifname != {bridge} masquerade
            oifname {bridge} ct status dnat masquerade
        }}\n",
        gateway = subnet.gateway(),
        dns_port = dns::PORT,
        own = subnet.host(slot),
        outside = if settings.nat { "accept" } else { "reject" },
    )
}
