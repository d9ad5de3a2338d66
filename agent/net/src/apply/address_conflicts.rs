//! Finds other machines that use one of this host's floating addresses, with the ARP probes of RFC 5227.
//!
//! The host keeps such an address: any other holder would have the same conflict.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use blixard_host::files::names_in;
use blixard_host::net::link;
use blixard_host::net::tap::SYS_CLASS_NET;
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, eth, recv, socket_with};

use super::background::BackgroundStep;
use super::garp;
use super::steps::Steps;

const INTERVAL: Duration = Duration::from_secs(30);
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The `EtherType` and header of an ARP reply with the MAC address of an IPv4 address.
const ARP_REPLY_HEADER: [u8; 10] = [0x08, 0x06, 0, 1, 0x08, 0x00, 6, 4, 0, 2];

pub struct AddressConflicts;

impl BackgroundStep for AddressConflicts {
    const NAME: &str = "arp-probes";
    /// The link of each address.
    type Input = BTreeMap<Ipv4Addr, String>;
    /// The MAC address of the other machine.
    type Output = BTreeMap<Ipv4Addr, String>;

    fn run(&mut self, addresses: &Self::Input, steps: &mut Steps) -> Self::Output {
        steps.record("check that no other machine has a floating address", probe(addresses)).unwrap_or_default()
    }

    fn interval(&self) -> Duration {
        INTERVAL
    }
}

fn probe(addresses: &BTreeMap<Ipv4Addr, String>) -> io::Result<BTreeMap<Ipv4Addr, String>> {
    let mut conflicts = BTreeMap::new();
    if addresses.is_empty() {
        return Ok(conflicts);
    }
    // Another link of this host on the same LAN replies too.
    let links = names_in(SYS_CLASS_NET.as_ref())?;
    let own: Vec<String> = links.iter().filter_map(|name| link::attribute(name, "address")).collect();
    let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, SocketFlags::CLOEXEC, Some(eth::ARP))?;
    set_socket_timeout(&socket, Timeout::Recv, Some(REPLY_TIMEOUT))?;
    for (ip, link) in addresses {
        garp::probe(*ip, link)?;
    }
    let began = Instant::now();
    while began.elapsed() < REPLY_TIMEOUT {
        let mut frame = [0; 64];
        match recv(&socket, &mut frame[..], RecvFlags::empty()) {
            Ok((length, _)) => conflicts
                .extend(sender(&frame[..length]).filter(|(ip, mac)| addresses.contains_key(ip) && !own.contains(mac))),
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(conflicts)
}

/// Returns the addresses of the sender of an ARP reply.
fn sender(frame: &[u8]) -> Option<(Ipv4Addr, String)> {
    let (mac, rest) = frame.get(12..)?.strip_prefix(&ARP_REPLY_HEADER)?.split_first_chunk::<6>()?;
    Some(((*rest.first_chunk::<4>()?).into(), mac.map(|byte| format!("{byte:02x}")).join(":")))
}
