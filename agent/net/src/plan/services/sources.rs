//! The exceptions to the masquerading of private networks: clients that keep their address, and VMs that send from a
//! floating one.
//!
//! The first translation of a connection is final. So these rules precede all others, and a kept address is translated
//! to itself. Each is in the table that would otherwise cause the masquerade, so that neither is ever installed alone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use blixard_model::network::Directory;
use blixard_model::types::NetworkName;

use super::floating_link;
use crate::facts::NetworkFacts;
use crate::plan::ruleset::{Ruleset, braced, each};

const BEFORE_MASQUERADE: &str = "nat hook postrouting priority 99";

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Sources {
    /// The replicas that see the addresses of outside clients.
    kept: BTreeSet<Ipv4Addr>,
    /// By the private address of the VM.
    outbound: BTreeMap<Ipv4Addr, Outbound>,
    /// The destinations that see the host's address in any case: hosts, and VMs on a LAN whose firewall trusts their checks.
    within_cluster: BTreeSet<IpAddr>,
    /// The host's own address for each floating address that it holds. Its programs connect to such an address from that
    /// same address, which is neither a host's for a firewall nor a client's for a replica.
    pub(in crate::plan) host_addresses: BTreeMap<Ipv4Addr, Ipv4Addr>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Outbound {
    /// The floating address, while this host holds it.
    address: Option<Ipv4Addr>,
    /// The link of that address, and those of the default routes. Others, such as a VPN's, have no route back to it.
    /// `None` stands for all while there is no default route, because the next may appear on any.
    links: Option<BTreeSet<String>>,
}

impl Outbound {
    /// Returns how this host sends the packets of a VM whose outbound address is `ip`.
    fn new(ip: Ipv4Addr, directory: &Directory, facts: &NetworkFacts) -> Self {
        let is_held = directory.services.holdings.get(&ip).is_some_and(|holder| !holder.is_releasing);
        let link = floating_link(facts, ip);
        let address = if is_held && link.is_some() { Some(ip) } else { None };

        let has_default_route = facts.links.uplinks().next().is_some();
        if !has_default_route {
            return Self { address, links: None };
        }
        let links = link.into_iter().chain(facts.links.uplinks()).map(str::to_owned).collect();
        Self { address, links: Some(links) }
    }
}

impl Sources {
    pub(super) fn new(directory: &Directory, facts: &NetworkFacts) -> Self {
        let mut sources = Self::default();
        for service in directory.services.by_vm.values() {
            let replicas = service.replicas.iter().map(|replica| replica.ip);
            if service.settings.keep_client_address {
                sources.kept.extend(replicas.clone());
            }
            if let Some(ip) = service.settings.outbound_address {
                let outbound = Outbound::new(ip, directory, facts);
                sources.outbound.extend(replicas.map(|replica| (replica, outbound.clone())));
            }
        }

        for &ip in directory.services.holdings.keys() {
            let own = floating_link(facts, ip).and_then(|link| facts.links.addresses_of(link).next());
            sources.host_addresses.extend(own.map(|own| (ip, own.ip)));
        }

        if !sources.outbound.is_empty() {
            let checked = directory.firewalls.policies.values().flat_map(|policy| &policy.translated);
            sources.within_cluster =
                directory.host_addresses.keys().chain(checked).copied().filter(IpAddr::is_ipv4).collect();
        }
        sources
    }

    /// Returns the address of a client, with this host's own in place of a floating one.
    pub(super) fn as_host(&self, client: Ipv4Addr) -> Ipv4Addr {
        self.host_addresses.get(&client).copied().unwrap_or(client)
    }

    /// Returns the floating address from which this host sends a guest's packets to `destination`.
    pub(super) fn outbound_address(&self, guest: Ipv4Addr, destination: Ipv4Addr) -> Option<Ipv4Addr> {
        if self.within_cluster.contains(&destination.into()) {
            return None;
        }
        self.outbound.get(&guest)?.address
    }

    /// Adds the rules that keep the clients' addresses to the table that translates their destination.
    pub(super) fn add_inbound_rules(&self, table: &mut Ruleset, directory: &Directory) {
        let subnets = braced(directory.networks.values().map(|network| network.settings.subnet));
        let Some((subnets, kept)) = subnets.zip(braced(&self.kept)) else { return };
        let published = format!("ct status dnat ip daddr {kept} ct original ip daddr != {subnets}");
        let of_host = each(&self.host_addresses, |(ip, own)| format!("{published} ip saddr {ip} snat to {own}"));
        let of_clients = format!("{published} ip saddr != {subnets} snat to ip saddr");
        table.base_chain("kept", BEFORE_MASQUERADE, of_host + &of_clients);
        // A forged private source would be masqueraded, and so look like a neighbour.
        let from_outside = format!("iifname != \"{}*\"", NetworkName::BRIDGE_PREFIX);
        let forged = format!("{from_outside} ip saddr {subnets} {published} drop");
        table.base_chain("forged", "filter hook prerouting priority -98", forged);
    }

    /// Returns the rules that route a guest like its outbound address, if that has one of the `marks`.
    pub(super) fn mark_outbound(&self, marks: &BTreeMap<Ipv4Addr, u32>) -> String {
        let marked = self.outbound.iter().filter_map(|(guest, outbound)| Some((guest, marks.get(&outbound.address?)?)));
        each(marked, |(guest, mark)| {
            format!("ip saddr {guest} ct direction original {} meta mark set {mark:#x}", self.to_outside())
        })
    }

    fn to_outside(&self) -> String {
        braced(&self.within_cluster).map_or_default(|all| format!("ip daddr != {all}"))
    }

    /// Adds the rules of the outbound addresses to the table that masquerades guests.
    pub(in crate::plan) fn add_outbound_rules(&self, table: &mut Ruleset) {
        let outside = self.to_outside();
        let rules = each(&self.outbound, |(guest, Outbound { address, links })| {
            // TCP repeats a SYN that is dropped while the address is on its way.
            let action = address.map_or_else(|| "drop".to_owned(), |ip| format!("snat ip to {ip}"));
            let Some(links) = links else {
                return format!("ip saddr {guest} oifname != \"{}*\" {outside} {action}", NetworkName::BRIDGE_PREFIX);
            };
            each(links, |link| format!("ip saddr {guest} oifname \"{link}\" {outside} {action}"))
        });
        if !rules.is_empty() {
            table.base_chain("outbound", BEFORE_MASQUERADE, rules);
        }
    }
}
