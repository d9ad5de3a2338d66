//! Gratuitous ARP for VMs, so that the network learns a VM's new host immediately, even if the guest has sent nothing.
//!
//! The host sends the announcement on the guest's behalf. Switches then forward the guest's frames to this host, and
//! neighbours update stale ARP entries. IPv6 needs no announcement, because guests transmit once their link is up.

#![allow(unsafe_code, reason = "rustix has no address of a packet socket")]

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::{fs, io};

use blixard_core::unit::{VmUnit, ips_in};
use rustix::io::Errno;
use rustix::net::addr::{SocketAddrArg, SocketAddrLen, SocketAddrOpaque};
use rustix::net::{AddressFamily, SendFlags, SocketType, sendto, socket};

use crate::guest::credentials;

const BROADCAST: [u8; 6] = [0xff; 6];
/// The `EtherType` and header of an ARP request for the MAC address (6 bytes) of an IPv4 address (4 bytes).
const REQUEST: [u8; 10] = [0x08, 0x06, 0, 1, 0x08, 0x00, 6, 4, 0, 1];
/// Minimum length of an Ethernet frame, without the checksum.
const SHORTEST: usize = 60;

/// An address of a VM that is connected to a bridge.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Neighbour {
    ip: Ipv4Addr,
    mac: [u8; 6],
    /// The interface indexes of the tap and its bridge. An index changes when the interface is recreated.
    tap: u32,
    bridge: u32,
}

/// Sends gratuitous ARP, and tracks which addresses this host has announced.
#[derive(Default)]
pub struct Announced(BTreeSet<Neighbour>);

impl Announced {
    /// Announces the addresses of VMs that are new on this host, or whose tap or bridge was recreated.
    ///
    /// # Errors
    /// The first address that cannot be announced.
    pub fn follow(&mut self, vms: &[VmUnit]) -> io::Result<()> {
        let here: BTreeSet<Neighbour> = vms.iter().flat_map(neighbours).collect();
        self.0.retain(|known| here.contains(known));
        for new in here {
            if self.0.contains(&new) {
                continue;
            }
            match announce(&new) {
                // Retried when the bridge comes up, which causes a link event.
                Err(Errno::NETDOWN) => {}
                announced => {
                    announced?;
                    self.0.insert(new);
                }
            }
        }
        Ok(())
    }
}

/// Returns the IPv4 addresses that the cluster has assigned to a VM.
fn neighbours(unit: &VmUnit) -> Vec<Neighbour> {
    let Some(addresses) = &unit.addresses else { return Vec::new() };
    let interfaces = credentials::interfaces(Path::new(unit.runner.as_str()));
    let of_interface = |((mac, tap), own): ((String, String), &String)| {
        let number = |of: &str| fs::read_to_string(format!("/sys/class/net/{tap}/{of}")).ok()?.trim().parse().ok();
        let (mac, tap, bridge) = (bytes(&mac)?, number("ifindex")?, number("master/ifindex")?);
        let ips = ips_in(own).filter_map(|ip| match ip {
            IpAddr::V4(ip) => Some(Neighbour { ip, mac, tap, bridge }),
            IpAddr::V6(_) => None,
        });
        Some(ips.collect::<Vec<_>>())
    };
    interfaces.into_iter().zip(&addresses.own).filter_map(of_interface).flatten().collect()
}

fn bytes(mac: &str) -> Option<[u8; 6]> {
    let bytes: Option<Vec<u8>> = mac.split(':').map(|byte| u8::from_str_radix(byte, 16).ok()).collect();
    bytes?.try_into().ok()
}

fn announce(neighbour: &Neighbour) -> Result<(), Errno> {
    let socket = socket(AddressFamily::PACKET, SocketType::RAW, None)?;
    sendto(&socket, &frame(neighbour), SendFlags::empty(), &Link::numbered(neighbour.bridge)).map(drop)
}

/// Builds a gratuitous ARP frame: a broadcast request from the VM for its own address.
fn frame(Neighbour { ip, mac, .. }: &Neighbour) -> Vec<u8> {
    let mut frame = [&BROADCAST[..], mac, &REQUEST, mac, &ip.octets(), &[0; 6], &ip.octets()].concat();
    frame.resize(SHORTEST, 0);
    frame
}

/// `struct sockaddr_ll` of `linux/if_packet.h`.
#[repr(C)]
struct Link {
    family: u16,
    protocol: u16,
    number: i32,
    hardware: u16,
    packet: u8,
    address_length: u8,
    address: [u8; 8],
}

impl Link {
    fn numbered(number: u32) -> Self {
        let number = number.cast_signed();
        let family = AddressFamily::PACKET.as_raw();
        Self { family, protocol: 0, number, hardware: 0, packet: 0, address_length: 6, address: [0xff; 8] }
    }
}

// SAFETY: the pointer refers to a complete `sockaddr_ll` and is valid for the duration of `call`.
unsafe impl SocketAddrArg for Link {
    unsafe fn with_sockaddr<R>(&self, call: impl FnOnce(*const SocketAddrOpaque, SocketAddrLen) -> R) -> R {
        let length = size_of::<Self>().try_into().expect("it has 20 bytes");
        call((&raw const *self).cast(), length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_frame_is_an_arp_request_for_the_vms_own_address() {
        let mac = bytes("02:00:00:00:00:1f").unwrap();
        let frame = frame(&Neighbour { ip: [10, 0, 0, 4].into(), mac, tap: 7, bridge: 3 });
        let asked =
            [&[0xff; 6][..], &mac, &[8, 6, 0, 1, 8, 0, 6, 4, 0, 1], &mac, &[10, 0, 0, 4], &[0; 6], &[10, 0, 0, 4]];
        assert_eq!((frame.len(), &frame[..42]), (60, &asked.concat()[..]));
        assert_eq!([bytes("02:00:00:00:00"), bytes("02:00:00:00:00:zz")], [None, None]);
    }
}
