//! The name and the subnet of a private network, and the key of a host's tunnel.
//!
//! `ipnet` computes with a subnet, but does not parse it: stored text may have a prefix such as `/024`, which it rejects.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use data_encoding::BASE64;
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use super::{AddressRange, Interval, InvalidValue, excerpt, label, text_newtype};

/// The name of a private network: a DNS label that also fits into the name of its bridge.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NetworkName(String);

impl NetworkName {
    pub const BRIDGE_PREFIX: &str = "bx-";
    pub const MAX_CHARS: usize = 12;

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn bridge(&self) -> String {
        format!("{}{self}", Self::BRIDGE_PREFIX)
    }

    /// Returns the network that a bridge of this name would belong to.
    pub fn of_bridge(bridge: &str) -> Option<Self> {
        bridge.strip_prefix(Self::BRIDGE_PREFIX)?.parse().ok()
    }

    /// Returns the DNS domain of the network's instances.
    pub fn domain(&self) -> String {
        format!("{self}.internal")
    }
}

impl FromStr for NetworkName {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        label("network name", text, Self::MAX_CHARS).map(Self)
    }
}

impl fmt::Display for NetworkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl std::borrow::Borrow<str> for NetworkName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

text_newtype!(NetworkName);

/// The number from which a host's addresses in the tunnel and in every private network follow. A removed host frees it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct HostSlot(pub u8);

impl HostSlot {
    pub const COUNT: u8 = 64;
    /// The subnet of [`Self::tunnel_ip`]. It is link-local, so no routed network has it.
    pub const TUNNEL_SUBNET: &str = "169.254.74.0/24";

    pub const fn tunnel_ip(self) -> Ipv4Addr {
        Ipv4Addr::new(169, 254, 74, self.0.saturating_add(1))
    }
}

/// The IPv4 subnet of a private network. It starts with the gateway and the instances, and ends with the hosts.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Subnet(Ipv4Net);

impl Subnet {
    pub const fn prefix(self) -> u8 {
        self.0.prefix_len()
    }

    pub fn netmask(self) -> Ipv4Addr {
        self.0.netmask()
    }

    pub const fn gateway(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.0.addr().to_bits() + 1)
    }

    pub fn broadcast(self) -> Ipv4Addr {
        self.0.broadcast()
    }

    pub fn host(self, slot: HostSlot) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.broadcast().to_bits() - 1 - u32::from(slot.0))
    }

    /// Returns the addresses of the gateway and of all possible hosts.
    pub fn hosts(self) -> [Interval<IpAddr>; 2] {
        let [lowest, highest] = [HostSlot::COUNT - 1, 0].map(|slot| self.host(HostSlot(slot)).into());
        [IpAddr::V4(self.gateway()).into(), Interval(lowest, highest)]
    }

    pub fn instances(self) -> AddressRange {
        let first = Ipv4Addr::from_bits(self.gateway().to_bits() + 1).into();
        AddressRange { first, last: self.host(HostSlot(HostSlot::COUNT)).into(), prefix: self.prefix() }
    }

    /// Returns the VXLAN network identifier. Subnets that do not overlap have different ones.
    pub const fn vni(self) -> u32 {
        self.0.addr().to_bits() >> 8
    }

    pub fn contains(self, ip: IpAddr) -> bool {
        matches!(ip, IpAddr::V4(ip) if self.0.contains(&ip))
    }

    /// Returns whether this has an address in common with the subnet of `ip`.
    pub fn overlaps(self, ip: Ipv4Addr, prefix: u8) -> bool {
        Ipv4Net::new_assert(ip, self.prefix().min(prefix)).contains(&self.0)
    }
}

impl From<Subnet> for Interval<IpAddr> {
    fn from(subnet: Subnet) -> Self {
        Self(subnet.0.network().into(), subnet.broadcast().into())
    }
}

impl FromStr for Subnet {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let parsed = || {
            let (base, prefix) = text.split_once('/')?;
            let base = base.parse().ok().filter(Ipv4Addr::is_private)?;
            let prefix = prefix.parse().ok().filter(|prefix| (16..=24).contains(prefix))?;
            Ipv4Net::new(base, prefix).ok().filter(|subnet| subnet.network() == base).map(Self)
        };
        parsed().ok_or_else(|| InvalidValue::Subnet { text: excerpt(text) })
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

text_newtype!(Subnet);

/// The public key of a host's tunnel, in the format of `wg pubkey`.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TunnelKey(pub [u8; 32]);

impl FromStr for TunnelKey {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let bytes = BASE64.decode(text.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok());
        bytes.map(Self).ok_or_else(|| InvalidValue::TunnelKey { text: excerpt(text) })
    }
}

impl fmt::Display for TunnelKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64.encode(&self.0))
    }
}

text_newtype!(TunnelKey);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gateway_the_instances_and_the_hosts_share_no_address() {
        for (subnet, expected) in [
            ("10.80.0.0/24", "10.80.0.1 10.80.0.2-10.80.0.190/24 10.80.0.191 10.80.0.254"),
            ("172.20.0.0/16", "172.20.0.1 172.20.0.2-172.20.255.190/16 172.20.255.191 172.20.255.254"),
        ] {
            let subnet: Subnet = subnet.parse().unwrap();
            let [lowest, highest] = [HostSlot::COUNT - 1, 0].map(|slot| subnet.host(HostSlot(slot)));
            assert_eq!(format!("{} {} {lowest} {highest}", subnet.gateway(), subnet.instances()), expected);
        }
    }

    #[test]
    fn a_subnet_overlaps_those_inside_it_and_around_it() {
        let subnet: Subnet = "10.80.2.0/023".parse().unwrap();
        assert_eq!(subnet.to_string(), "10.80.2.0/23");
        for (ip, prefix, overlaps) in [
            ([10, 80, 3, 255], 32, true),
            ([10, 80, 4, 0], 32, false),
            ([10, 80, 1, 7], 23, false),
            ([10, 80, 1, 7], 22, true),
            ([192, 0, 2, 1], 0, true),
        ] {
            assert_eq!(subnet.overlaps(ip.into(), prefix), overlaps, "{ip:?}/{prefix}");
        }
    }

    #[test]
    fn a_subnet_is_private_aligned_and_of_a_usable_size() {
        for text in
            ["", "10.80.0.0", "10.80.0.1/24", "10.80.0.0/25", "10.0.0.0/8", "10.0.0.0/0", "8.8.8.0/24", "fd00::/16"]
        {
            assert!(text.parse::<Subnet>().is_err(), "{text}");
        }
    }
}
