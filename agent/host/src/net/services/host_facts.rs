//! What decides whether this host can publish a port: its addresses, its listening sockets and its kernel's settings.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::{fs, io};

use blixard_core::manifest::{Protocol, PublishedPort};
use blixard_core::service::{Backends, ServiceDirectory};

use super::floating::LABEL;
use crate::net::bridge::is_bridge;
use crate::net::exchange::ServiceFault;
use crate::net::firewall::calls_netfilter;
use crate::net::{link, private, routes};

/// `ARPHRD_ETHER`. An address can only move where neighbours use ARP.
const ETHERNET: u16 = 1;

#[derive(Default)]
pub struct HostFacts {
    /// The host's own addresses at which a published port would be reached, each with its link and its prefix length.
    addresses: Vec<(String, Ipv4Addr, u8)>,
    listening: BTreeSet<(Protocol, u16)>,
}

impl HostFacts {
    pub fn of_addresses() -> io::Result<Self> {
        let mut addresses = link::addresses()?;
        addresses.retain(|(label, ip, _)| label != LABEL && !ip.is_loopback() && !private::is_own(label));
        for (label, ..) in &mut addresses {
            label.truncate(label.find(':').unwrap_or(label.len()));
        }
        Ok(Self { addresses, ..Self::default() })
    }

    pub fn read(services: &ServiceDirectory) -> io::Result<Self> {
        let mut facts = if services.by_vm.is_empty() { Self::default() } else { Self::of_addresses()? };
        let ports = services.by_vm.values().flat_map(|service| &service.settings.publish);
        for protocol in ports.filter(|port| port.address.is_none()).map(|port| port.protocol).collect::<BTreeSet<_>>() {
            let ipv6 = fs::read_to_string(format!("/proc/net/{protocol}6")).unwrap_or_default();
            let sockets = fs::read_to_string(format!("/proc/net/{protocol}"))? + &ipv6;
            for (ip, port) in sockets.lines().filter_map(listener) {
                if ip.is_unspecified() || facts.owns(ip) {
                    facts.listening.insert((protocol, port));
                }
            }
        }
        Ok(facts)
    }

    pub fn owns(&self, ip: Ipv4Addr) -> bool {
        self.addresses.iter().any(|(_, own, _)| *own == ip)
    }

    pub fn listens_on(&self, port: PublishedPort) -> bool {
        port.address.is_none() && self.listening.contains(&(port.protocol, port.port.get()))
    }

    /// Returns the links in whose subnet `ip` is an ordinary address.
    fn links_to(&self, ip: Ipv4Addr) -> impl Iterator<Item = &str> {
        let within = self.addresses.iter().filter(move |(_, own, prefix)| {
            let last = u32::MAX.checked_shr((*prefix).into()).unwrap_or(0);
            own.to_bits() ^ ip.to_bits() <= last && (1..last).contains(&(ip.to_bits() & last))
        });
        within.map(|(link, ..)| link.as_str())
    }

    /// Returns the link on which this host can have a floating address.
    pub fn link_of(&self, ip: Ipv4Addr) -> Option<&str> {
        if self.owns(ip) || routes::all().iter().any(|route| route.gateway == Some(ip)) {
            return None;
        }
        self.links_to(ip).find(|link| link::attribute(link, "type") == Some(ETHERNET) && link::is_connected(link))
    }

    pub fn forwarding_fault(&self, service: &Backends) -> Option<ServiceFault> {
        if fs::read_to_string("/proc/sys/net/ipv4/ip_forward").is_ok_and(|value| value.trim() == "0") {
            return Some(ServiceFault::ForwardingOff);
        }
        let mut bridges = self.links_to(service.replicas.first()?.ip).filter(|link| is_bridge(link));
        let filtered =
            bridges.find(|bridge| calls_netfilter("/sys/class".as_ref(), "/proc/sys/net".as_ref(), bridge, "iptables"));
        filtered.map(|bridge| ServiceFault::BridgeNetfilter(bridge.to_owned()))
    }
}

/// Parses a socket without a peer in `/proc/net/tcp` or its like, if IPv4 can reach it.
fn listener(line: &str) -> Option<(Ipv4Addr, u16)> {
    let mut fields = line.split_whitespace().skip(1);
    let (address, port) = fields.next()?.split_once(':')?;
    fields.next()?.strip_suffix(":0000")?;
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 16]>::try_from(bytes) {
        Ok(ipv6) => Ipv6Addr::from(ipv6).to_ipv4()?,
        Err(bytes) => <[u8; 4]>::try_from(bytes).ok()?.into(),
    };
    Some((ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sockets_without_a_peer_are_listeners() {
        let any6 = "0".repeat(32);
        let table = format!(
            "  sl  local_address rem_address   st
               0: 0101A8C0:1CFC 00000000:0000 0A
               1: 0101A8C0:1F90 0201A8C0:C001 01
               0: {any6}:0016 {any6}:0000 0A
               1: 000000FD000000000000000001000000:0050 {any6}:0000 0A"
        );
        let found: Vec<_> = table.lines().filter_map(listener).collect();
        assert_eq!(found, [([192, 168, 1, 1].into(), 7420), (Ipv4Addr::UNSPECIFIED, 22)]);
    }

    #[test]
    fn a_floating_address_is_an_ordinary_one_of_a_subnet() {
        let addresses =
            vec![("br0".to_owned(), [10, 0, 0, 1].into(), 24), ("eth1".to_owned(), [10, 0, 1, 5].into(), 32)];
        let host = HostFacts { addresses, ..HostFacts::default() };
        let links =
            [[10, 0, 0, 80], [10, 0, 0, 0], [10, 0, 0, 255], [10, 0, 1, 5]].map(|ip| host.links_to(ip.into()).next());
        assert_eq!(links, [Some("br0"), None, None, None]);
    }
}
