//! The address at which other hosts reach a node.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{InvalidValue, MAX_LABEL, NodeName, excerpt, label, text_newtype};

/// Where a node's peers reach it: a host name or IP address, and a TCP port.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address(String);

impl FromStr for Address {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        match text.rsplit_once(':') {
            Some((host, port)) if is_host(host) && is_port(port) => Ok(Self(text.to_owned())),
            _ => Err(InvalidValue::Address { text: excerpt(text) }),
        }
    }
}
impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
impl Address {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the IP address, unless the host is given by name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.0.parse::<SocketAddr>().ok().map(|address| address.ip().to_canonical())
    }

    pub fn port(&self) -> Option<u16> {
        self.0.rsplit_once(':')?.1.parse().ok()
    }

    /// Returns why no other host could reach this address on any network. Previously accepted addresses may fail this
    /// check, so apply it only to new ones.
    pub fn fault(&self) -> Option<&'static str> {
        let (host, _) = self.0.rsplit_once(':').expect("a parsed address has a port");
        match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(ip) => fault_of_ip(ip.parse().ok()?),
            // No top-level domain is numeric, so a host that ends in a number was meant as an IPv4 address.
            None if host.rsplit('.').next().is_some_and(|last| last.parse::<u32>().is_ok()) => {
                host.parse().map_or(Some("invalid IPv4 address: expected four numbers from 0 to 255"), fault_of_ip)
            }
            None => {
                let is_label = |part: &str| label("host", &part.to_ascii_lowercase(), MAX_LABEL).is_ok();
                let is_name = host.trim_suffix('.').split('.').all(is_label);
                (!is_name).then_some(
                    "invalid host name: each label must have 1 to 63 letters, digits or '-', with no '-' at the start \
                     or end",
                )
            }
        }
    }
}

/// Returns whether `host` is an IPv6 address in brackets, or has the length and characters of a name or IPv4 address.
fn is_host(host: &str) -> bool {
    if let Some(ip) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return ip.parse::<Ipv6Addr>().is_ok();
    }
    (1..=253).contains(&host.len()) && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
}

/// Returns whether `port` is a number from 1 to 65535 without a sign.
fn is_port(port: &str) -> bool {
    port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|number| number > 0)
}

fn fault_of_ip(ip: IpAddr) -> Option<&'static str> {
    let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    match ip {
        _ if ip.is_unspecified() => Some("this is a wildcard address; use an address that other hosts can reach"),
        _ if ip.is_multicast() || ip == IpAddr::V4(Ipv4Addr::BROADCAST) => {
            Some("this is a multicast or broadcast address")
        }
        _ if is_link_local => Some("this is a link-local address; use a global or unique local address"),
        _ => None,
    }
}
text_newtype!(Address);

/// One entry of `cluster.servers`, written `alpha@192.168.1.1:7420`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ServerEntry {
    pub name: NodeName,
    pub address: Address,
}

impl FromStr for ServerEntry {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let (name, address) = text.split_once('@').ok_or_else(|| InvalidValue::Server { text: excerpt(text) })?;
        Ok(Self { name: name.parse()?, address: address.parse()? })
    }
}
impl fmt::Display for ServerEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}@{}", self.name, self.address))
    }
}
text_newtype!(ServerEntry);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_addresses_are_diagnosed() {
        let fault = |address: &str| address.parse::<Address>().unwrap().fault();
        for fine in ["10.0.0.1:1", "127.0.0.1:1", "[fd00::1]:1", "[::1]:1", "alpha:1", "Alpha.LAN.:1", "1a.b-c.d2:1"] {
            assert_eq!(fault(fine), None, "{fine}");
        }
        for (address, why) in [
            ("0.0.0.0:1", "wildcard"),
            ("[::]:1", "wildcard"),
            ("255.255.255.255:1", "multicast or broadcast"),
            ("224.0.0.1:1", "multicast or broadcast"),
            ("[ff02::1]:1", "multicast or broadcast"),
            ("[fe80::1]:1", "link-local"),
            ("10.0.0.300:1", "invalid IPv4"),
            ("10.0.1:1", "invalid IPv4"),
            ("a..b:1", "invalid host name"),
            ("-:1", "invalid host name"),
            (".:1", "invalid host name"),
        ] {
            assert!(fault(address).is_some_and(|fault| fault.contains(why)), "{address}: {:?}", fault(address));
        }
    }
}
