//! What firewall rules consist of: prefixes, peers and ports.
//!
//! `ipnet` computes with a prefix, but does not parse it. It rejects a single address and a length such as `/024`, which stored
//! rules may have.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize};

use super::{Interval, InvalidValue, VmName, excerpt, text_newtype};

/// `192.0.2.0/24`, `2001:db8::/32`, or a single address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Prefix {
    addresses: Interval<IpAddr>,
    length: u8,
}

impl Prefix {
    /// Returns the prefix of this length that contains `ip`. If `ip` has fewer bits, it contains nothing else.
    pub fn around(ip: IpAddr, length: u8) -> Self {
        let network = IpNet::new(ip, length).unwrap_or(ip.into());
        Self { addresses: Interval(network.network(), network.broadcast()), length }
    }

    pub const fn length(self) -> u8 {
        self.length
    }

    /// Returns the address, if this is only one.
    pub fn single(self) -> Option<IpAddr> {
        (self.addresses.0 == self.addresses.1).then_some(self.addresses.0)
    }
}

impl From<Prefix> for Interval<IpAddr> {
    fn from(prefix: Prefix) -> Self {
        prefix.addresses
    }
}

impl FromStr for Prefix {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let parsed = || {
            let mut parts = text.splitn(2, '/');
            let ip: IpAddr = parts.next()?.parse().ok()?;
            let bits = if ip.is_ipv4() { 32 } else { 128 };
            let length = parts.next().map_or(Ok(bits), str::parse).ok().filter(|length| *length <= bits)?;
            // 192.0.2.7/24 could mean the machine or its network.
            Some(Self::around(ip, length)).filter(|prefix| prefix.addresses.0 == ip)
        };
        parsed().ok_or_else(|| InvalidValue::Prefix { text: excerpt(text) })
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.single() {
            Some(ip) => ip.fmt(f),
            None => write!(f, "{}/{}", self.addresses.0, self.length),
        }
    }
}

text_newtype!(Prefix);

/// The other end of the connections that a rule allows.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum RulePeer {
    Any,
    Internet,
    Hosts,
    Prefix(Prefix),
    Vm(VmName),
}

impl FromStr for RulePeer {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        match text {
            "@any" => Ok(Self::Any),
            "@internet" => Ok(Self::Internet),
            "@hosts" => Ok(Self::Hosts),
            _ if text.contains(['.', ':', '/']) => text.parse().map(Self::Prefix),
            _ => text.parse().map(Self::Vm).map_err(|_| InvalidValue::RulePeer { text: excerpt(text) }),
        }
    }
}

impl fmt::Display for RulePeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("@any"),
            Self::Internet => f.write_str("@internet"),
            Self::Hosts => f.write_str("@hosts"),
            Self::Prefix(prefix) => prefix.fmt(f),
            Self::Vm(name) => name.fmt(f),
        }
    }
}

text_newtype!(RulePeer);

/// `80` or `8000-8099`. JSON may have a single port as a number.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "String")]
pub struct Ports(pub Interval<u16>);

impl FromStr for Ports {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (first.parse(), last.parse()) {
            (Ok(first @ 1..), Ok(last)) if first <= last => Ok(Self(Interval(first, last))),
            _ => Err(InvalidValue::Ports { text: excerpt(text) }),
        }
    }
}

impl<'de> Deserialize<'de> for Ports {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let text = if from.is_human_readable() {
            let value = serde_json::Value::deserialize(from)?;
            value.as_str().map_or_else(|| value.to_string(), str::to_owned)
        } else {
            String::deserialize(from)?
        };
        text.parse().map_err(serde::de::Error::custom)
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

text_newtype!(Ports);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_is_parsed_is_parsed_again_from_its_stored_text() {
        let pieces = ["10.0.0.0", "::", "fd00", "/", "0", "8", "32", "128", "-", "+", "65535", "@", "any", " ", "é"];
        for seed in 0..20_000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let text: String = (0..random.usize(..5)).filter_map(|_| random.choice(pieces)).collect();
            if let Ok(peer) = text.parse::<RulePeer>() {
                assert_eq!(peer.to_string().parse(), Ok(peer), "{text}");
            }
            if let Ok(ports) = text.parse::<Ports>() {
                assert_eq!(ports.to_string().parse(), Ok(ports), "{text}");
            }
        }
    }
}
