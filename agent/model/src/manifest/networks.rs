//! The networks in which the cluster assigns addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use super::{Difference, InvalidField, Manifest, Protocol, Violation, changed};
use crate::format;
use crate::types::{AddressRange, Need, NetworkName, Subnet};

/// The address ranges of each LAN, keyed by bridge name: at most one IPv4 and one IPv6 range. The network of the
/// hosts' own bridges is named `default`.
pub type LanRanges = BTreeMap<String, Vec<AddressRange>>;
pub type PrivateNetworks = BTreeMap<NetworkName, PrivateNetwork>;
/// The LANs on which forged packets are dropped instead of reported, each with its gateways.
pub type AntiSpoofing = BTreeMap<String, Vec<IpAddr>>;

pub const DEFAULT_LAN: &str = "default";
pub const MIN_MTU: u16 = 576;
/// What a path with jumbo frames carries.
pub const MAX_MTU: u16 = 8870;

/// Maximum number of interfaces per VM that get addresses from the cluster.
pub(crate) const MAX_INTERFACES: usize = 16;

/// A network that exists only between the hosts. Its fields are documented in docs/reference/formats.md.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PrivateNetwork {
    pub subnet: Subnet,
    #[serde(default = "default_nat")]
    pub nat: bool,
    #[serde(default = "default_mtu")]
    pub mtu: u16,
    #[serde(default, with = "format::since_10", skip_serializing_if = "format::is_default_in_json")]
    pub host_ports: HostPorts,
}

/// The ports of the hosts that the guests of a private network may connect to.
pub type HostPorts = BTreeMap<Protocol, BTreeSet<NonZeroU16>>;

const fn default_nat() -> bool {
    true
}

/// What is left of 1500 bytes in a tunnel over IPv6.
const fn default_mtu() -> u16 {
    1370
}

impl fmt::Display for PrivateNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (MTU {}, {}", self.subnet, self.mtu, if self.nat { "NAT" } else { "no NAT" })?;
        for (protocol, ports) in &self.host_ports {
            ports.iter().try_for_each(|port| write!(f, ", host port {port}/{protocol}"))?;
        }
        f.write_str(")")
    }
}

impl Manifest {
    /// Returns the ranges from which instances get their addresses in a LAN or a private network.
    pub fn ranges(&self, network: &str) -> impl Iterator<Item = AddressRange> + use<'_> {
        let private = self.private_networks.get(network).map(|network| network.subnet.instances());
        self.networks.get(network).into_iter().flatten().copied().chain(private)
    }
}

pub fn differences(before: &Manifest, after: &Manifest) -> Vec<Difference> {
    let names: BTreeSet<_> = before.private_networks.keys().chain(after.private_networks.keys()).collect();
    let private = names.into_iter().filter_map(|name| {
        let both = changed(before.private_networks.get(name).cloned(), after.private_networks.get(name).cloned())?;
        Some(Difference::PrivateNetwork(name.clone(), both))
    });
    let [was_filtered, is_filtered] =
        [before, after].map(|manifest| manifest.anti_spoofing.keys().collect::<BTreeSet<_>>());
    let lans = was_filtered.symmetric_difference(&is_filtered);
    private.chain(lans.map(|name| Difference::AntiSpoofing((*name).clone(), is_filtered.contains(name)))).collect()
}

fn validate_private(manifest: &Manifest, name: &NetworkName, own: &PrivateNetwork) -> Result<(), InvalidField> {
    let wrong = |field: &str, reason| Err(InvalidField::new(format!("privateNetworks.{name}{field}"), reason));
    if name.as_str() == DEFAULT_LAN || manifest.networks.contains_key(name.as_str()) {
        return wrong("", Violation::NetworkNameTaken);
    }
    if !(MIN_MTU..=MAX_MTU).contains(&own.mtu) {
        return wrong(".mtu", Violation::Mtu(own.mtu));
    }
    let private = manifest.private_networks.keys().filter(|other| *other != name).map(NetworkName::as_str);
    for other in private.chain(manifest.networks.keys().map(String::as_str)) {
        if manifest
            .ranges(other)
            .any(|range| matches!(range.first, IpAddr::V4(ip) if own.subnet.overlaps(ip, range.prefix)))
        {
            return wrong(".subnet", Violation::OverlappingNetwork(other.to_owned()));
        }
    }
    Ok(())
}

pub(super) fn validate(manifest: &Manifest) -> Result<(), InvalidField> {
    let Manifest { networks, private_networks, vms, .. } = manifest;
    private_networks.iter().try_for_each(|(name, network)| validate_private(manifest, name, network))?;
    for (name, ranges) in networks {
        let ipv4_count = ranges.iter().filter(|range| range.first.is_ipv4()).count();
        if ranges.is_empty() || ipv4_count > 1 || ranges.len() - ipv4_count > 1 {
            return Err(InvalidField::new(format!("networks.{name}"), Violation::AddressRanges));
        }
    }
    for (vm, spec) in vms {
        let unknown = spec.addresses.iter().find(|name| manifest.ranges(name).next().is_none());
        let path = format!("vms.{vm}.addresses");
        if let Some(name) = unknown {
            return Err(InvalidField::new(path, Violation::UnknownNetwork(name.clone())));
        }
        if spec.addresses.len() > MAX_INTERFACES {
            return Err(InvalidField::new(path, Violation::TooManyInterfaces));
        }
        for need in &spec.needs {
            if let Need::Network(name) = need
                && !private_networks.contains_key(name)
            {
                return Err(InvalidField::new(format!("vms.{vm}.needs"), Violation::UnknownNetwork(name.to_string())));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::Manifest;

    fn refusal(networks: &str, addresses: &str) -> String {
        let runner = format!("/nix/store/{}-web", "0".repeat(32));
        let json = format!(
            r#"{{ "version": 1, "networks": {networks}, "vms": {{ "web": {{ "runners": ["{runner}"],
                "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 64, "addresses": {addresses} }} }} }}"#
        );
        Manifest::parse(json.as_bytes()).map_or_else(|error| error.to_string(), |_| String::new())
    }

    #[test]
    fn a_private_network_has_a_name_and_a_subnet_of_its_own() {
        for (private, expected) in [
            (r#""b": { "subnet": "10.80.1.0/24", "mtu": 1200 }"#, ""),
            (r#""b": { "subnet": "10.80.0.0/16" }"#, r#"a.subnet: overlaps network "b""#),
            (r#""b": { "subnet": "10.0.7.0/24" }"#, r#"b.subnet: overlaps network "lan""#),
            (r#""b": { "subnet": "10.80.1.0/24", "mtu": 100 }"#, "b.mtu: must be from 576"),
            (r#""lan": { "subnet": "10.80.1.0/24" }"#, "a LAN has this name"),
            (r#""default": { "subnet": "10.80.1.0/24" }"#, "a LAN has this name"),
            (r#""thirteen-char": { "subnet": "10.80.1.0/24" }"#, "1 to 12 characters"),
        ] {
            let lan = r#"{ "lan": ["10.0.0.1-10.0.0.9/16"] }"#;
            let networks = format!(r#"{lan}, "privateNetworks": {{ "a": {{ "subnet": "10.80.0.0/24" }}, {private} }}"#);
            let refusal = refusal(&networks, r#"["a"]"#);
            assert!(refusal.contains(expected) && refusal.is_empty() == expected.is_empty(), "{private}: {refusal}");
        }
        assert!(refusal("{}", r#"[], "needs": ["network:a"]"#).contains("vms.web.needs"));
    }

    #[test]
    fn a_vm_gets_addresses_only_in_a_network_with_a_range() {
        let [own, both] = [r#"["10.0.0.1-10.0.0.9/24"]"#, r#"["10.0.0.1-10.0.0.9/24", "fd00::1-fd00::9/64"]"#];
        assert_eq!(refusal(&format!(r#"{{ "default": {own}, "br-dmz": {both} }}"#), r#"["default", "br-dmz"]"#), "");
        assert!(refusal(&format!(r#"{{ "default": {own} }}"#), r#"["br-dmz"]"#).contains("vms.web.addresses"));
        for ranges in ["[]", r#"["10.0.0.1-10.0.0.9/24", "10.0.1.1-10.0.1.9/24"]"#] {
            let refusal = refusal(&format!(r#"{{ "default": {ranges} }}"#), "[]");
            assert!(refusal.contains("networks.default") && refusal.contains("one of each"), "{refusal}");
        }
        assert!(refusal(r#"{ "default": ["10.0.0.1/24"] }"#, "[]").contains("is not a range of addresses"));
    }
}
