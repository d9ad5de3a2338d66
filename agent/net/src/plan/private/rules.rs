//! The rules of the table `inet blixard`: what the guests of private networks reach through their gateway.
//!
//! An `accept` here does not override the host's own firewall, which `modules/host/tunnel.nix` opens.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use blixard_model::manifest::HostPorts;
use blixard_model::network::{Directory, VXLAN_PORT};
use blixard_model::types::{AddressRange, HostSlot, Subnet};

use super::dns::PORT as DNS_PORT;
use crate::facts::links::TUNNEL;
use crate::plan::ruleset::{Ruleset, braced, each};
use crate::plan::services::sources::Sources;

/// One network, as the rules name it.
struct Network {
    /// In quotes.
    bridge: String,
    subnet: Subnet,
    gateway: Ipv4Addr,
    /// This host's own address.
    own: Ipv4Addr,
    /// The verdict for connections to the outside.
    outside: &'static str,
    /// The ports of hosts that guests may reach, as an expression for each protocol.
    host_ports: Vec<String>,
}

pub fn ruleset(directory: &Directory, sources: &Sources) -> Ruleset {
    let mut rules = Ruleset::default();
    let Some(slot) = directory.slot else { return rules };
    if directory.networks.is_empty() {
        return rules;
    }

    let networks = networks_of(directory, slot);
    add_sets(&mut rules, directory, &networks);

    rules.base_chain("prerouting", "filter hook prerouting priority raw", prerouting(&networks));
    rules.base_chain("output", "filter hook output priority raw", output());

    // DNS is redirected before Docker can give it to a container that publishes port 53.
    let of_guests = each(&networks, |network| format!("iifname {} {}", network.bridge, redirect_dns(network)));
    rules.base_chain("dns-of-guests", "nat hook prerouting priority -110", of_guests);
    rules.base_chain("dns-of-host", "nat hook output priority -110", each(&networks, redirect_dns));

    rules.base_chain("input", "filter hook input priority filter", input(&networks));
    rules.base_chain("forward", "filter hook forward priority filter", forward(&networks));

    rules.base_chain("postrouting", "nat hook postrouting priority srcnat", each(&networks, masquerade));
    sources.add_outbound_rules(&mut rules);
    rules
}

/// Returns the private networks, as the rules of the host in `slot` name them.
fn networks_of(directory: &Directory, slot: HostSlot) -> Vec<Network> {
    let networks = directory.networks.iter().map(|(name, network)| Network {
        bridge: format!("\"{}\"", name.bridge()),
        subnet: network.settings.subnet,
        gateway: network.settings.subnet.gateway(),
        own: network.settings.subnet.host(slot),
        outside: if network.settings.nat { "accept" } else { "reject" },
        host_ports: host_ports(&network.settings.host_ports, directory),
    });
    networks.collect()
}

/// Adds the sets of addresses that the chains refer to.
fn add_sets(rules: &mut Ruleset, directory: &Directory, networks: &[Network]) {
    let peers = directory.peers.values().filter_map(|peer| peer.address.ip());
    let hosts: BTreeSet<_> = directory.protected_addresses().chain(peers).filter(IpAddr::is_ipv4).collect();
    let replicas = directory.services.by_vm.values().flat_map(|service| &service.replicas);
    let replicas: BTreeSet<_> = replicas.map(|replica| replica.ip).collect();

    rules.set("hosts", "ipv4_addr", hosts);
    rules.set("subnets", "ipv4_addr; flags interval", networks.iter().map(|network| network.subnet));
    rules.set("replicas", "ipv4_addr", replicas);
    rules.set("services", "ipv4_addr", directory.services.internal_addresses());
}

/// A container engine may have translated the destination, and an untracked packet does not match. A floating address
/// has only its published ports.
fn host_ports(ports: &HostPorts, directory: &Directory) -> Vec<String> {
    let floating = braced(directory.services.floating_addresses().collect::<BTreeSet<_>>());
    let not_floating = floating.map_or_default(|all| format!("ct original ip daddr != {all} "));
    let by_protocol = ports.iter().filter_map(|(protocol, ports)| {
        Some(format!("{not_floating}meta l4proto {protocol} ct original proto-dst {}", braced(ports)?))
    });
    by_protocol.collect()
}

/// With `br_netfilter`, bridged frames pass the chains too. They are not tracked, because that state would stay behind
/// in a migration.
fn prerouting(networks: &[Network]) -> String {
    let bridged = each(networks, |Network { bridge, subnet, gateway, own, .. }| {
        format!("iifname {bridge} ip daddr {subnet} ip daddr != {{ {gateway}, {own} }} notrack")
    });
    format!(
        "iifname {TUNNEL} notrack
        ip daddr @services meta l4proto != tcp accept
        {bridged}"
    )
}

/// VXLAN would follow the default route while the tunnel is down.
fn output() -> String {
    format!(
        "oifname {TUNNEL} notrack accept
        ip daddr {} oif != lo drop",
        HostSlot::TUNNEL_SUBNET
    )
}

fn redirect_dns(Network { gateway, .. }: &Network) -> String {
    format!("ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport 53 dnat ip to {gateway}:{DNS_PORT}")
}

/// VXLAN listens on all interfaces.
fn input(networks: &[Network]) -> String {
    let of_networks = each(networks, |Network { bridge, subnet, gateway, host_ports, .. }| {
        let host_ports = each(host_ports, |ports| format!("iifname {bridge} {ports} accept"));
        format!(
            "iifname {bridge} ct state established, related accept
            {host_ports}
            iifname {bridge} ip protocol udp udp dport 67 accept
            iifname {bridge} ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport {DNS_PORT} accept
            iifname {bridge} ip daddr {subnet} icmp type echo-request accept
            iifname {bridge} drop
            ip daddr {subnet} drop"
        )
    });
    format!(
        "iifname {TUNNEL} udp sport < 1024 accept
        udp dport {VXLAN_PORT} drop
        iifname {{ lo, {TUNNEL} }} accept
        ip daddr {} drop
        {of_networks}",
        HostSlot::TUNNEL_SUBNET
    )
}

/// Providers serve a host's credentials at a link-local address.
fn forward(networks: &[Network]) -> String {
    let of_networks = each(networks, |Network { bridge, outside, host_ports, .. }| {
        let to_hosts = format!("iifname {bridge} ct original ip daddr @hosts");
        let host_ports = each(host_ports, |ports| format!("{to_hosts} {ports} accept"));
        format!(
            "iifname {bridge} oifname {bridge} accept
            iifname {bridge} ip daddr @subnets drop
            iifname {bridge} ct direction reply accept
            {host_ports}
            iifname {bridge} ct original ip daddr @hosts drop
            iifname {bridge} ct original ip daddr @subnets drop
            iifname {bridge} ip daddr 169.254.0.0/16 drop
            iifname {bridge} ct state invalid, untracked drop
            iifname {bridge} {outside}
            oifname {bridge} ip saddr @subnets drop
            oifname {bridge} ct state established, related accept
            oifname {bridge} ct status dnat accept
            oifname {bridge} drop"
        )
    });
    format!(
        "iifname {TUNNEL} drop
        oifname {TUNNEL} drop
        ct status dnat ct reply ip saddr @replicas accept
        {of_networks}"
    )
}

/// A forwarded port is masqueraded too, because a guest on another host would reply through its own gateway.
fn masquerade(Network { bridge, subnet, .. }: &Network) -> String {
    let AddressRange { first, last, .. } = subnet.instances();
    format!(
        "ip saddr {first}-{last} oifname != {bridge} masquerade
        oifname {bridge} ct status dnat masquerade"
    )
}
