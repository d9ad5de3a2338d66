//! Reads the attributes of network interfaces from the kernel.

use std::io;
use std::net::Ipv4Addr;
use std::str::FromStr;

use if_addrs::IfAddr;

use super::tap::{IFF_UP, SYS_CLASS_NET, parse_hex};

/// Returns `None` if the link or the attribute does not exist.
pub fn attribute<T: FromStr>(link: &str, name: &str) -> Option<T> {
    std::fs::read_to_string(format!("{SYS_CLASS_NET}/{link}/{name}")).ok()?.trim().parse().ok()
}

/// Returns the interface index, which changes when a link is recreated.
pub fn index(link: &str) -> Option<u32> {
    attribute(link, "ifindex")
}

pub fn is_up(link: &str) -> bool {
    attribute::<String>(link, "flags").is_some_and(|flags| parse_hex(&flags) & IFF_UP != 0)
}

/// Returns whether a link has a carrier. A bridge must have it from a port that is not a tap.
pub fn is_connected(link: &str) -> bool {
    let is_uplink = |port: &str| attribute::<String>(port, "tun_flags").is_none() && is_connected(port);
    let ports = std::fs::read_dir(format!("{SYS_CLASS_NET}/{link}/brif")).ok();
    attribute(link, "carrier") == Some(1)
        && ports.is_none_or(|ports| ports.flatten().any(|port| is_uplink(&port.file_name().to_string_lossy())))
}

/// Returns each IPv4 address of this host, with its label, which is its link by default, and its prefix length.
pub fn addresses() -> io::Result<Vec<(String, Ipv4Addr, u8)>> {
    let all = if_addrs::get_if_addrs()?.into_iter();
    Ok(all
        .filter_map(
            |link| if let IfAddr::V4(own) = link.addr { Some((link.name, own.ip, own.prefixlen)) } else { None },
        )
        .collect())
}
