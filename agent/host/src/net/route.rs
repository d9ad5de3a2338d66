//! Asks the kernel which link leads to an address. Unlike the tables in `/proc`, that follows the host's routing rules.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{DefaultMessage, parse_u32};
use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice, socket_with};

use super::netlink;

/// The size of `struct rtmsg`, which starts with the family and the prefix lengths of the destination and the source.
const ROUTE_BYTES: usize = 12;

/// Returns the name of the link through which this host sends from its address `local` to `peer`.
///
/// # Errors
/// There is no route, or this process may not use netlink.
pub fn outgoing_link(local: IpAddr, peer: IpAddr) -> io::Result<String> {
    // A socket that serves both families shows IPv4 addresses as IPv6 addresses.
    let local = local.to_canonical();
    let peer = peer.to_canonical();

    let (family, prefix) = if peer.is_ipv4() { (AddressFamily::INET, 32) } else { (AddressFamily::INET6, 128) };
    let mut request = vec![u8::try_from(family.as_raw()).expect("the number of a family is small"), prefix, prefix];
    request.resize(ROUTE_BYTES, 0);
    request.extend(address_attribute(libc::RTA_DST, peer));
    request.extend(address_attribute(libc::RTA_SRC, local));

    let route = netlink::get(None, DefaultMessage::new(libc::RTM_GETROUTE, request))?;
    let index = link_index(&route).ok_or_else(|| io::Error::other("the route has no link"))?;
    let socket = socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    Ok(netdevice::index_to_name(&socket, index)?)
}

/// Encodes a `struct rtattr`. An address needs no padding.
fn address_attribute(kind: u16, address: IpAddr) -> Vec<u8> {
    let octets = match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let length = u16::try_from(4 + octets.len()).expect("an address is short");
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &octets].concat()
}

fn link_index(route: &DefaultMessage) -> Option<u32> {
    let (_, mut attributes) = netlink::split::<ROUTE_BYTES>(route)?;
    let link = attributes.find(|attribute| attribute.kind() == libc::RTA_OIF)?;
    parse_u32(link.value()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loopback_link_leads_to_this_host_in_every_form_of_its_address() {
        let mut addresses = vec!["127.0.0.1", "::ffff:127.0.0.1"];
        if std::net::UdpSocket::bind("[::1]:0").is_ok() {
            addresses.push("::1");
        }
        for text in addresses {
            let address = text.parse().unwrap();
            assert_eq!(outgoing_link(address, address).unwrap(), "lo", "{text}");
        }
    }
}
