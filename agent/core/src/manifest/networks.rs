//! The networks in which the cluster assigns addresses.

use std::collections::BTreeMap;

use super::{InvalidField, Violation, VmSpec};
use crate::types::{AddressRange, VmName};

/// The address ranges of each network, keyed by bridge name: at most one IPv4 and one IPv6 range. The network of the
/// hosts' own bridges is named `default`.
pub type Networks = BTreeMap<String, Vec<AddressRange>>;

/// Maximum number of interfaces per VM that get addresses from the cluster.
pub(crate) const MAX_INTERFACES: usize = 16;

pub(super) fn validate(networks: &Networks, vms: &BTreeMap<VmName, VmSpec>) -> Result<(), InvalidField> {
    for (name, ranges) in networks {
        let ipv4_count = ranges.iter().filter(|range| range.first.is_ipv4()).count();
        if ranges.is_empty() || ipv4_count > 1 || ranges.len() - ipv4_count > 1 {
            return Err(InvalidField::new(format!("networks.{name}"), Violation::AddressRanges));
        }
    }
    for (vm, spec) in vms {
        let unknown = spec.addresses.iter().find(|name| !networks.contains_key(*name));
        let path = format!("vms.{vm}.addresses");
        if let Some(name) = unknown {
            return Err(InvalidField::new(path, Violation::UnknownNetwork(name.clone())));
        }
        if spec.addresses.len() > MAX_INTERFACES {
            return Err(InvalidField::new(path, Violation::TooManyInterfaces));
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
