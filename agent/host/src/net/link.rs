//! Reads the attributes of network interfaces from the kernel, and converts their addresses.
//!
//! The attributes come from sysfs, which has one value per file, and not from a netlink library. The agent reads them too, and
//! its sandbox forbids netlink.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::str::FromStr;
use std::{fs, io};

use if_addrs::IfAddr;

use super::tap::{IFF_UP, SYS_CLASS_NET, parse_hex};

/// The link group that marks the links of private networks. No link of another group is removed.
pub const GROUP: u32 = 7425;

/// The label that marks floating addresses. No other address of a host's link is removed.
pub const FLOATING_LABEL: &str = "blixard-float";

/// Returns `None` if the link or the attribute does not exist.
pub fn attribute<T: FromStr>(link: &str, name: &str) -> Option<T> {
    fs::read_to_string(format!("{SYS_CLASS_NET}/{link}/{name}")).ok()?.trim().parse().ok()
}

/// Returns the interface index, which changes when a link is recreated.
pub fn index(link: &str) -> Option<u32> {
    attribute(link, "ifindex")
}

/// Returns whether this host has a bridge with this name.
pub fn is_bridge(name: &str) -> bool {
    std::path::Path::new(SYS_CLASS_NET).join(name).join("bridge").exists()
}

pub fn is_up(link: &str) -> bool {
    attribute::<String>(link, "flags").is_some_and(|flags| parse_hex(&flags) & IFF_UP != 0)
}

/// Returns whether a link has a carrier. A bridge must have it from a port that is not a tap.
pub fn is_connected(link: &str) -> bool {
    let is_uplink = |port: &str| attribute::<String>(port, "tun_flags").is_none() && is_connected(port);
    let ports = fs::read_dir(format!("{SYS_CLASS_NET}/{link}/brif")).ok();
    attribute(link, "carrier") == Some(1)
        && ports.is_none_or(|ports| ports.flatten().any(|port| is_uplink(&port.file_name().to_string_lossy())))
}

/// Returns each IPv4 address of this host, with its label, which is its link by default, and its prefix length.
///
/// # Errors
/// The addresses cannot be listed.
pub fn addresses() -> io::Result<Vec<(String, Ipv4Addr, u8)>> {
    let all = if_addrs::get_if_addrs()?.into_iter();
    Ok(all
        .filter_map(
            |link| if let IfAddr::V4(own) = link.addr { Some((link.name, own.ip, own.prefixlen)) } else { None },
        )
        .collect())
}

/// Returns the EUI-64 link-local address for a MAC address (RFC 4291, appendix A).
pub fn link_local_address(mac: [u8; 6]) -> Ipv6Addr {
    let mut octets = [0xfe, 0x80, 0, 0, 0, 0, 0, 0, mac[0] ^ 2, mac[1], mac[2], 0xff, 0xfe, 0, 0, 0];
    octets[13..].copy_from_slice(&mac[3..]);
    octets.into()
}

pub fn parse_mac(mac: &str) -> Option<[u8; 6]> {
    let bytes: Option<Vec<u8>> = mac.split(':').map(|byte| u8::from_str_radix(byte, 16).ok()).collect();
    bytes?.try_into().ok()
}

/// Returns whether a link belongs to a private network.
pub fn is_private(link: &str) -> bool {
    attribute(link, "netdev_group") == Some(GROUP)
}

/// Returns whether `br_netfilter` passes a bridge's packets to `iptables` or `ip6tables`, and so to nftables as well.
pub fn calls_netfilter(classes: &Path, sysctls: &Path, bridge: &str, tables: &str) -> bool {
    // The sysctl exists only while the module is loaded. Either switch enables the calls.
    let Ok(global) = fs::read_to_string(sysctls.join(format!("bridge/bridge-nf-call-{tables}"))) else { return false };
    let own = fs::read_to_string(classes.join(format!("net/{bridge}/bridge/nf_call_{tables}"))).unwrap_or_default();
    global.trim() != "0" || own.trim() == "1"
}
