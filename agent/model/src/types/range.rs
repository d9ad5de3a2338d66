//! Address ranges that the cluster assigns to VMs.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{InvalidValue, excerpt, text_newtype};

/// An inclusive range of addresses with the network's prefix length: `10.0.0.100-10.0.0.199/24`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AddressRange {
    pub first: IpAddr,
    pub last: IpAddr,
    pub prefix: u8,
}

impl AddressRange {
    /// Returns the number of addresses, saturating at `u32::MAX`.
    fn size(&self) -> u32 {
        u32::try_from(number(self.last) - number(self.first)).unwrap_or(u32::MAX).saturating_add(1)
    }

    /// Returns the addresses in ascending order.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let first = self.first;
        (0..self.size()).map(move |place| match first {
            IpAddr::V4(first) => IpAddr::V4((u32::from(first) + place).into()),
            IpAddr::V6(first) => IpAddr::V6((u128::from(first) + u128::from(place)).into()),
        })
    }

    pub fn contains(&self, ip: &IpAddr) -> bool {
        self.first.is_ipv4() == ip.is_ipv4() && (self.first..=self.last).contains(ip)
    }

    /// Returns whether `ip` is the network's own address, which in IPv6 is the subnet-router anycast address.
    pub fn is_network(&self, ip: &IpAddr) -> bool {
        self.network_with_special_addresses().is_some_and(|network| network.network() == *ip)
    }

    /// Returns whether `ip` is the network's IPv4 broadcast address.
    pub fn is_broadcast(&self, ip: &IpAddr) -> bool {
        ip.is_ipv4() && self.network_with_special_addresses().is_some_and(|network| network.broadcast() == *ip)
    }

    /// Networks of one or two addresses have no special ones (RFC 3021, RFC 6164).
    fn network_with_special_addresses(&self) -> Option<IpNet> {
        IpNet::new(self.first, self.prefix).ok().filter(|network| network.max_prefix_len() - self.prefix > 1)
    }
}

fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u32::from(ip).into(),
        IpAddr::V6(ip) => ip.into(),
    }
}

impl FromStr for AddressRange {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let parsed = || {
            let (addresses, prefix) = text.split_once('/')?;
            let (first, last) = addresses.split_once('-')?;
            let range = Self { first: first.parse().ok()?, last: last.parse().ok()?, prefix: prefix.parse().ok()? };
            let network = IpNet::new(range.first, range.prefix).ok()?;
            (range.prefix > 0 && range.first <= range.last && network.contains(&range.last)).then_some(range)
        };
        parsed().ok_or_else(|| InvalidValue::Range { text: excerpt(text) })
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}/{}", self.first, self.last, self.prefix)
    }
}

text_newtype!(AddressRange);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_and_broadcast_addresses_follow_from_the_prefix() {
        for (range, special) in [
            ("10.0.0.0-10.0.0.3/30", &["10.0.0.0", "10.0.0.3"][..]),
            ("10.0.0.254-10.0.1.255/23", &["10.0.1.255"]),
            ("10.0.0.0-10.0.0.1/31", &[]),
            ("10.0.0.0-10.0.0.0/32", &[]),
            ("fd00::-fd00::ff/120", &["fd00::"]),
            ("fd00::-fd00::1/127", &[]),
        ] {
            let range: AddressRange = range.parse().unwrap();
            let found = range.addresses().filter(|ip| range.is_network(ip) || range.is_broadcast(ip));
            assert_eq!(found.map(|ip| ip.to_string()).collect::<Vec<_>>(), special, "{range}");
        }
    }

    #[test]
    fn a_range_has_addresses_of_one_network() {
        let range = |text: &str| text.parse::<AddressRange>().unwrap();
        let four = range("10.0.0.254-10.0.1.1/23");
        assert_eq!((four.size(), four.to_string().as_str()), (4, "10.0.0.254-10.0.1.1/23"));
        let all: Vec<_> = four.addresses().map(|ip| ip.to_string()).collect();
        assert_eq!(all, ["10.0.0.254", "10.0.0.255", "10.0.1.0", "10.0.1.1"]);
        let six = range("fd00::ffff-fd00::1:ffff/64");
        assert_eq!(six.addresses().nth(1), "fd00::1:0".parse().ok());
        assert_eq!(range("fd00::-fd00::ffff:ffff:ffff/64").size(), u32::MAX);
        assert_eq!(range("fd00::1-fd00::1/128").size(), 1);
        let has = |ip: &str| four.contains(&ip.parse().unwrap());
        assert_eq!(["10.0.0.253", "10.0.1.1", "10.0.1.2", "::1"].map(has), [false, true, false, false]);
        for text in [
            "",
            "10.0.0.1",
            "10.0.0.1/24",
            "10.0.0.1-10.0.0.9",
            "10.0.0.9-10.0.0.1/24",
            "10.0.0.1-10.0.1.1/24",
            "10.0.0.1-10.0.0.2/0",
            "10.0.0.1-10.0.0.2/33",
            "10.0.0.1-fd00::1/24",
        ] {
            let error = text.parse::<AddressRange>().unwrap_err().to_string();
            assert!(error.contains("10.0.0.100-10.0.0.199/24"), "{text}: {error}");
        }
    }
}
