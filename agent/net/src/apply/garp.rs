//! Gratuitous ARP for VMs, so that the network learns a VM's new host immediately, even if the guest has sent nothing.
//!
//! The host sends the announcement on the guest's behalf. Switches then forward the guest's frames to this host, and
//! neighbours update stale ARP entries. IPv6 needs no announcement, because guests transmit once their link is up.

#![allow(unsafe_code, reason = "rustix has no address type for packet sockets")]

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use blixard_host::net::guests::Port;
use blixard_host::net::link::{self, parse_mac};
use rustix::io::Errno;
use rustix::net::addr::{SocketAddrArg, SocketAddrLen, SocketAddrOpaque};
use rustix::net::{AddressFamily, SendFlags, SocketType, sendto, socket};

use super::run;

/// `BR_STATE_FORWARDING`. A bridge accepts no entry for a tap that its hypervisor has not opened yet.
const FORWARDING: u8 = 3;
const BROADCAST: [u8; 6] = [0xff; 6];
/// The `EtherType` and header of an ARP request for the MAC address (6 bytes) of an IPv4 address (4 bytes).
const ARP_REQUEST_HEADER: [u8; 10] = [0x08, 0x06, 0, 1, 0x08, 0x00, 6, 4, 0, 1];
/// Minimum length of an Ethernet frame, without the checksum.
const MIN_FRAME_BYTES: usize = 60;

/// An address of a VM that is connected to a bridge.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct VmAddress {
    ip: Ipv4Addr,
    mac: [u8; 6],
    /// The interface indexes of the tap and its bridge. An index changes when the interface is recreated.
    tap_index: u32,
    bridge_index: u32,
}

/// Sends gratuitous ARP, and tracks which addresses this host has announced.
#[derive(Default)]
pub struct GarpAnnouncer(BTreeSet<VmAddress>);

impl GarpAnnouncer {
    /// Announces the addresses of VMs that are new on this host, or whose tap or bridge was recreated.
    ///
    /// # Errors
    /// The first address that cannot be announced.
    pub fn sync<'a>(&mut self, ports: impl Iterator<Item = &'a Port>) -> io::Result<()> {
        let current: Vec<_> = ports.filter_map(|port| Some((vm_address(port)?, port))).collect();
        self.0.retain(|known| current.iter().any(|(address, _)| address == known));
        for (address, port) in current {
            if !self.0.contains(&address) {
                send(&request(address.mac, address.ip, address.ip), address.bridge_index)?;
                // A bridge does not learn from the frames that its host sends.
                let mac = port.mac.as_deref().unwrap_or_default();
                let result = run(&format!("bridge fdb replace {mac} dev {} master dynamic", port.tap), "");
                // A new tap forwards for a moment before its hypervisor opens it.
                if vm_address(port).is_some() {
                    result?;
                    self.0.insert(address);
                }
            }
        }
        Ok(())
    }
}

/// Returns the IPv4 address that the cluster has assigned to an interface, once its bridge forwards to it.
fn vm_address(port: &Port) -> Option<VmAddress> {
    let address = VmAddress {
        ip: port.ips.iter().find_map(|ip| if let IpAddr::V4(ip) = ip { Some(*ip) } else { None })?,
        mac: parse_mac(port.mac.as_ref()?)?,
        tap_index: port.index,
        bridge_index: link::attribute(&port.tap, "master/ifindex")?,
    };
    (link::attribute(&port.tap, "brport/state") == Some(FORWARDING)).then_some(address)
}

/// Announces an address of this host itself.
pub fn announce_own(ip: Ipv4Addr, link: &str) -> io::Result<()> {
    request_on(link, ip, ip)
}

/// Asks who has `ip`. Without a sender's address, that changes no neighbour's cache.
pub fn probe(ip: Ipv4Addr, link: &str) -> io::Result<()> {
    request_on(link, Ipv4Addr::UNSPECIFIED, ip)
}

fn request_on(link: &str, sender: Ipv4Addr, target: Ipv4Addr) -> io::Result<()> {
    let mac = link::attribute::<String>(link, "address").and_then(|mac| parse_mac(&mac));
    let (mac, index) = mac.zip(link::index(link)).ok_or(Errno::NODEV)?;
    Ok(send(&request(mac, sender, target), index)?)
}

fn send(frame: &[u8], link_index: u32) -> Result<(), Errno> {
    let socket = socket(AddressFamily::PACKET, SocketType::RAW, None)?;
    sendto(&socket, frame, SendFlags::empty(), &SockaddrLl::from_ifindex(link_index)).map(drop)
}

/// Builds a broadcast ARP request. A gratuitous one is from the owner for its own address.
fn request(mac: [u8; 6], sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let mut frame =
        [&BROADCAST[..], &mac, &ARP_REQUEST_HEADER, &mac, &sender.octets(), &[0; 6], &target.octets()].concat();
    frame.resize(MIN_FRAME_BYTES, 0);
    frame
}

/// `struct sockaddr_ll` of `linux/if_packet.h`.
#[repr(C)]
struct SockaddrLl {
    family: u16,
    protocol: u16,
    ifindex: i32,
    hardware: u16,
    packet: u8,
    address_length: u8,
    address: [u8; 8],
}

impl SockaddrLl {
    fn from_ifindex(number: u32) -> Self {
        let number = number.cast_signed();
        let family = AddressFamily::PACKET.as_raw();
        Self { family, protocol: 0, ifindex: number, hardware: 0, packet: 0, address_length: 6, address: [0xff; 8] }
    }
}

// SAFETY: the pointer refers to a complete `sockaddr_ll` and is valid for the duration of `call`.
unsafe impl SocketAddrArg for SockaddrLl {
    unsafe fn with_sockaddr<R>(&self, call: impl FnOnce(*const SocketAddrOpaque, SocketAddrLen) -> R) -> R {
        let length = size_of::<Self>().try_into().expect("the address is 20 bytes long");
        call((&raw const *self).cast(), length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_frame_is_an_arp_request_for_the_vms_own_address() {
        let mac = parse_mac("02:00:00:00:00:1f").unwrap();
        let frame = request(mac, [10, 0, 0, 4].into(), [10, 0, 0, 4].into());
        let expected =
            [&[0xff; 6][..], &mac, &[8, 6, 0, 1, 8, 0, 6, 4, 0, 1], &mac, &[10, 0, 0, 4], &[0; 6], &[10, 0, 0, 4]];
        assert_eq!((frame.len(), &frame[..42]), (60, &expected.concat()[..]));
        assert_eq!([parse_mac("02:00:00:00:00"), parse_mac("02:00:00:00:00:zz")], [None, None]);
    }
}
