//! The ports on which the host's own programs listen.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::{fs, io};

use blixard_core::manifest::Protocol;
use blixard_core::service::ServiceDirectory;

use super::links::Links;

/// Returns the ports that clients reach at the host's addresses, for the protocols that `services` publish there.
pub fn read(services: &ServiceDirectory, links: &Links) -> io::Result<BTreeSet<(Protocol, u16)>> {
    let mut listeners = BTreeSet::new();
    let ports = services.by_vm.values().flat_map(|service| &service.settings.publish);
    for protocol in ports.filter(|port| port.address.is_none()).map(|port| port.protocol).collect::<BTreeSet<_>>() {
        let ipv6 = fs::read_to_string(format!("/proc/net/{protocol}6")).unwrap_or_default();
        let sockets = fs::read_to_string(format!("/proc/net/{protocol}"))? + &ipv6;
        let reached = sockets.lines().filter_map(listener).filter(|(ip, _)| ip.is_unspecified() || links.owns(*ip));
        listeners.extend(reached.map(|(_, port)| (protocol, port)));
    }
    Ok(listeners)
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
}
