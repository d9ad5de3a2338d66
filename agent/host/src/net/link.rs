//! Reads the attributes of network interfaces from sysfs.

use std::str::FromStr;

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
