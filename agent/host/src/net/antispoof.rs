//! Anti-spoofing rules, which prevent a VM on this host from claiming an address that the cluster assigns to another.
//!
//! Each tap has an nftables chain that drops ARP and NDP packets claiming an address in the cluster's ranges other than
//! the VM's own. An interface with a cluster-assigned address may also send only from its own MAC address.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv6Addr};
use std::process::Command;
use std::{fs, io};

use blixard_core::types::AddressRange;
use blixard_core::unit::VmUnit;
use blixard_sys::program::run_tool;

use super::bridge;
use crate::runner::Runner;

/// The table's name, as arguments of `nft list`.
const TABLE: [&str; 3] = ["table", "netdev", "blixard"];

/// A tap, and the addresses that its VM may use.
#[derive(Clone, PartialEq, Eq, Debug)]
struct TapPolicy {
    tap: String,
    /// The tap's interface index. A recreated tap has a new index and no rules.
    ifindex: String,
    /// The only source MAC address that the VM may use, if the cluster knows it.
    mac: Option<String>,
    own: Vec<IpAddr>,
    /// The ranges from which the cluster assigns addresses to VMs.
    ranges: Vec<AddressRange>,
}

/// The rules that are installed on this host.
#[derive(Default)]
pub struct AntispoofRules {
    policies: Vec<TapPolicy>,
    /// The table as nftables listed it after the rules were written.
    listing: String,
}

impl AntispoofRules {
    /// Installs rules for the taps of `vms`, and removes all others.
    ///
    /// # Errors
    /// nftables is missing, or rejects the rules.
    pub fn sync(&mut self, vms: &[VmUnit]) -> io::Result<()> {
        let wanted: Vec<TapPolicy> = vms.iter().flat_map(tap_policies).collect();
        if wanted != self.policies {
            // After a failure, the next link event triggers a retry.
            self.policies.clear();
            run_tool(Command::new("nft").args(["-f", "-"]), &rules(&wanted))?;
            *self = Self { listing: list(&TABLE)?, policies: wanted };
        }
        Ok(())
    }

    /// Returns whether another program has changed or removed the rules since they were written.
    pub fn is_modified(&self) -> bool {
        !self.policies.is_empty() && !list(&TABLE).is_ok_and(|listing| self.is_intact(&listing))
    }

    fn is_intact(&self, listing: &str) -> bool {
        // The first listing is not proof by itself, because the table may have been flushed just before it was taken.
        let count = |text: &str| text.lines().filter(|line| line.ends_with(" drop")).count();
        listing == self.listing && count(listing) == count(&rules(&self.policies))
    }
}

/// Returns the names of a VM's taps that need rules.
pub fn tap_names(unit: &VmUnit) -> Vec<String> {
    tap_policies(unit).into_iter().map(|policy| policy.tap).collect()
}

/// Returns the output of `nft list`, without the elements of named sets.
///
/// # Errors
/// nftables is missing, or the object does not exist.
pub fn list(object: &[&str]) -> io::Result<String> {
    run_tool(Command::new("nft").args(["--terse", "list"]).args(object), "")
}

/// Returns a policy for each existing tap of a VM, or none if the cluster does not manage addresses.
fn tap_policies(unit: &VmUnit) -> Vec<TapPolicy> {
    let Some(addresses) = &unit.addresses else { return Vec::new() };
    let interfaces = Runner::of(&unit.runner).addressed_interfaces();
    let policy = |tap: String| {
        let number = fs::read_to_string(format!("/sys/class/net/{tap}/ifindex")).ok()?;
        let mac = interfaces.iter().find(|interface| interface.tap == tap).map(|interface| interface.mac.clone());
        Some(TapPolicy { tap, ifindex: number, mac, own: unit.ips(), ranges: addresses.guarded.clone() })
    };
    bridge::taps(unit).into_iter().filter_map(policy).collect()
}

fn rules(taps: &[TapPolicy]) -> String {
    // Replace the table in one transaction, so that no packet passes between the old and the new rules.
    let mut text = "add table netdev blixard\ndelete table netdev blixard\ntable netdev blixard {\n".to_owned();
    for (k, TapPolicy { tap, mac, own, ranges, .. }) in taps.iter().enumerate() {
        let _ = writeln!(text, "chain tap{k} {{ type filter hook ingress device \"{tap}\" priority 0;");
        if let Some(mac) = mac {
            let _ = writeln!(text, "ether saddr != {mac} drop");
        }
        text.extend(ranges.iter().map(|range| range_rules(range, own)));
        text.push_str("}\n");
    }
    text.push_str("}\n");
    text
}

/// Returns the rules that drop claims to any address in `range` except those in `own`.
fn range_rules(range: &AddressRange, own: &[IpAddr]) -> String {
    match (range.first, range.last) {
        (IpAddr::V4(first), IpAddr::V4(last)) => {
            let own: Vec<_> = own.iter().filter(|ip| ip.is_ipv4()).map(ToString::to_string).collect();
            format!("arp saddr ip {first}-{last} {}drop\n", exclusion("arp saddr ip", &own))
        }
        (IpAddr::V6(first), IpAddr::V6(last)) => {
            let own = || own.iter().filter_map(|ip| if let IpAddr::V6(ip) = ip { Some(*ip) } else { None });
            let is_source = exclusion("ip6 saddr", &own().map(|ip| ip.to_string()).collect::<Vec<_>>());
            // nftables has no named field for the target address of a neighbour advertisement.
            let is_target = exclusion("@th,64,128", &own().map(hex_literal).collect::<Vec<_>>());
            format!(
                "icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} ip6 saddr {first}-{last} {is_source}drop\n\
                 icmpv6 type nd-neighbor-advert @th,64,128 {}-{} {is_target}drop\n",
                hex_literal(first),
                hex_literal(last)
            )
        }
        _ => String::new(),
    }
}

fn hex_literal(ip: Ipv6Addr) -> String {
    format!("{:#034x}", u128::from(ip))
}

fn exclusion(field: &str, own: &[String]) -> String {
    if own.is_empty() { String::new() } else { format!("{field} != {{ {} }} ", own.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_that_was_flushed_before_its_first_listing_is_not_intact() {
        let listing = |rules: &str| {
            let hook = "type filter hook ingress device \"vm-web\" priority filter; policy accept;";
            format!("table netdev blixard {{\n\tchain tap0 {{\n\t\t{hook}\n{rules}\t}}\n}}\n")
        };
        let whole = listing("\t\tether saddr != 02:00:00:00:00:10 drop\n");
        let flushed = listing("");
        let mac = Some("02:00:00:00:00:10".to_owned());
        let tap = TapPolicy { tap: "vm-web".to_owned(), ifindex: "7".to_owned(), mac, own: vec![], ranges: vec![] };
        let installed = |listing: &str| AntispoofRules { policies: vec![tap.clone()], listing: listing.to_owned() };
        assert!(installed(&whole).is_intact(&whole));
        assert!(!installed(&whole).is_intact(&flushed));
        assert!(!installed(&flushed).is_intact(&flushed));
    }

    #[test]
    fn a_vm_may_claim_its_own_address_and_those_outside_of_the_ranges() {
        let tap = TapPolicy {
            tap: "vm-web-0".to_owned(),
            ifindex: "7".to_owned(),
            mac: Some("02:00:00:00:00:10".to_owned()),
            own: vec!["10.0.0.4".parse().unwrap(), "fd00::4".parse().unwrap()],
            ranges: ["10.0.0.1-10.0.0.9/24", "fd00::1-fd00::ff/64"].map(|range| range.parse().unwrap()).into(),
        };
        let rules = rules(&[tap.clone(), TapPolicy { tap: "vm-web-0b".to_owned(), mac: None, ..tap }]);
        for rule in [
            "chain tap0 { type filter hook ingress device \"vm-web-0\" priority 0;\nether saddr != 02:00:00:00:00:10 drop\n",
            "chain tap1 { type filter hook ingress device \"vm-web-0b\" priority 0;\narp saddr",
            "arp saddr ip 10.0.0.1-10.0.0.9 arp saddr ip != { 10.0.0.4 } drop\n",
            "ip6 saddr fd00::1-fd00::ff ip6 saddr != { fd00::4 } drop\n",
            "@th,64,128 0xfd000000000000000000000000000001-0xfd0000000000000000000000000000ff \
             @th,64,128 != { 0xfd000000000000000000000000000004 } drop\n",
        ] {
            assert!(rules.contains(rule), "{rule}\n is missing in\n{rules}");
        }
        assert_eq!(exclusion("arp saddr ip", &[]), "");
    }
}
