//! The configuration, names and DHCP leases of dnsmasq.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use blixard_host::net::guests::{Port, Segment};
use blixard_host::net::link::parse_mac;
use blixard_model::manifest::PrivateNetwork;
use blixard_model::network::{Directory, Network};
use blixard_model::types::{InstanceId, NetworkName};

use crate::facts::NetworkFacts;
use crate::plan::ruleset::each;

/// The gateways' port 53 is redirected here, so that the host's own DNS server can listen on all addresses.
pub(crate) const PORT: u16 = 7428;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DnsPlan {
    /// The networks whose gateway exists. dnsmasq would serve none if it could not bind to one.
    pub zones: Vec<Zone>,
    pub names: String,
    pub leases: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Zone {
    pub name: NetworkName,
    pub settings: PrivateNetwork,
    /// A recreated bridge needs its sockets and settings again.
    bridge_index: u32,
    /// The bridge's first address, which identifies the DHCP server.
    server: Ipv4Addr,
}

/// A lease that dnsmasq must forget before it gives the address to another guest.
#[derive(PartialEq, Eq, Debug)]
pub struct EndedLease {
    pub mac: [u8; 6],
    pub ip: Ipv4Addr,
    pub server: Ipv4Addr,
}

/// Why dnsmasq could not serve these zones.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DnsFailure {
    pub zones: Vec<Zone>,
    pub error: String,
}

impl DnsPlan {
    pub(crate) fn new(directory: &Directory, facts: &NetworkFacts, ports: &[Port]) -> Self {
        let zones = directory.networks.iter().filter_map(|(name, network)| {
            let bridge = name.bridge();
            facts.links.addresses_of(&bridge).find(|own| own.ip == network.settings.subnet.gateway())?;
            let server = facts.links.addresses_of(&bridge).next()?.ip;
            let bridge_index = facts.links.index(&bridge)?;
            Some(Zone { name: name.clone(), settings: network.settings.clone(), bridge_index, server })
        });
        let names = directory.networks.iter().map(|(name, network)| names_of(directory, name, network)).collect();
        let private = ports.iter().filter(|port| matches!(port.segment, Segment::Private(_)));
        let addressed = private.filter_map(|port| port.mac.as_ref().zip(port.ips.first()));
        // Leases never expire, because a migrated guest would ask its former host to renew them.
        Self { zones: zones.collect(), names, leases: each(addressed, |(mac, ip)| format!("{mac},id:*,{ip},infinite")) }
    }

    /// Returns the options that depend on the networks. The unit has the others.
    pub fn config(&self) -> String {
        // The host's `resolv.conf` may list a gateway, which dnsmasq recognises as itself only on its own port.
        format!("port={PORT}\ndns-loop-detect\n{}", each(&self.zones, Zone::config))
    }

    /// Returns the error of a failure, unless the zones have changed since. The removal of a bridge fails the run that
    /// is in progress, which says nothing about the new networks.
    pub fn current_error(&self, failure: DnsFailure) -> Option<String> {
        (failure.zones == self.zones).then_some(failure.error)
    }

    /// Returns what an earlier value of `leases` has, and this one does not.
    pub fn ended_leases(&self, earlier: &str) -> Vec<EndedLease> {
        let current: BTreeSet<_> = self.leases.lines().collect();
        let ended = earlier.lines().filter(|line| !current.contains(line)).filter_map(|line| {
            let mut fields = line.split(',');
            let mac = parse_mac(fields.next()?)?;
            let ip: Ipv4Addr = fields.nth(1)?.parse().ok()?;
            let zone = self.zones.iter().find(|zone| zone.settings.subnet.contains(ip.into()))?;
            Some(EndedLease { mac, ip, server: zone.server })
        });
        ended.collect()
    }
}

/// Returns a network's lines of a hosts file. A VM's name stands for its service, or else for all of its replicas.
fn names_of(directory: &Directory, name: &NetworkName, network: &Network) -> String {
    let domain = name.domain();
    let services: BTreeMap<_, _> = directory.services.internal(name.as_str()).collect();
    let instances = each(&network.instances, |(id, location)| {
        let is_replica_name =
            id.vm.as_str().parse::<InstanceId>().is_ok_and(|other| network.instances.contains_key(&other));
        // A reverse lookup returns the first name.
        let line = format!("{} {id}.{domain}", location.ip);
        if is_replica_name || services.contains_key(&id.vm) { line } else { format!("{line} {}.{domain}", id.vm) }
    });
    instances + &each(&services, |(vm, ip)| format!("{ip} {vm}.{domain}"))
}

impl Zone {
    fn config(&self) -> String {
        let PrivateNetwork { subnet, nat, mtu, .. } = self.settings;
        format!(
            "# link {index}\n\
             interface={bridge}\n\
             local=/{domain}/\n\
             rev-server={subnet}\n\
             dhcp-range={gateway},static,{netmask},{broadcast},infinite\n\
             dhcp-option=tag:{bridge},option:router{router}\n\
             dhcp-option=tag:{bridge},option:dns-server,{gateway}\n\
             dhcp-option=tag:{bridge},option:domain-name,{domain}\n\
             dhcp-option=tag:{bridge},option:domain-search,{domain}\n\
             dhcp-option-force=tag:{bridge},option:mtu,{mtu}",
            index = self.bridge_index,
            bridge = self.name.bridge(),
            domain = self.name.domain(),
            gateway = subnet.gateway(),
            router = if nat { format!(",{}", subnet.gateway()) } else { String::new() },
            netmask = subnet.netmask(),
            broadcast = subnet.broadcast(),
        )
    }
}

impl EndedLease {
    /// Returns the DHCPRELEASE that the guest would have sent (RFC 2131, section 2).
    pub(crate) fn release(&self) -> Vec<u8> {
        const REQUEST_ON_ETHERNET: [u8; 3] = [1, 1, 6];
        const MAGIC_COOKIE: [u8; 4] = [99, 130, 83, 99];
        const TYPE_RELEASE: [u8; 3] = [53, 1, 7];
        const SERVER_IDENTIFIER: [u8; 2] = [54, 4];
        const END: [u8; 1] = [255];
        let mut header = [0; 236];
        header[..3].copy_from_slice(&REQUEST_ON_ETHERNET);
        header[12..16].copy_from_slice(&self.ip.octets());
        header[28..34].copy_from_slice(&self.mac);
        [&header[..], &MAGIC_COOKIE, &TYPE_RELEASE, &SERVER_IDENTIFIER, &self.server.octets(), &END].concat()
    }
}
