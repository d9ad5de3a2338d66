//! The limits on manifests and VMs, including those on products of two sizes.

use std::collections::BTreeMap;

use super::{
    ADDRESSED_INTERFACES, ALL_FIREWALL_ENTRIES, ALL_FIREWALL_RULES, DECLARED_HOSTS, Excess, FIREWALL_ENTRIES,
    FIREWALL_RULES, FIREWALLS, FLOATING_ADDRESSES, GATEWAYS, HEALTH_CHECK, INSTANCES, INTERFACES, MANIFEST_COPIES,
    NETWORK_NAME, NETWORKS, PRIVATE_NETWORKS, PUBLISHED_PORTS, RANGE_COPIES, RANGES, RELATED_INSTANCES, REPLICAS,
    RULE_ENTRIES, SERVICE_TARGETS, SERVICES, SYSTEM, USE, USES, VM_COPIES, VMS, check_labels,
};
use crate::manifest::{Direction, Manifest, VmSpec};
use crate::types::VmName;

/// The size that each label, need and check counts for, in addition to its text.
const ENTRY_BYTES: usize = 32;

/// Checks a manifest against the limits.
///
/// # Errors
/// Returns the first excess, with its JSON path.
pub fn check_manifest(manifest: &Manifest) -> Result<(), Excess> {
    let Manifest { vms, nodes, networks, .. } = manifest;
    VMS.check("vms", vms.len())?;
    DECLARED_HOSTS.check("nodes", nodes.len())?;

    NETWORKS.check("networks", networks.len())?;
    for (name, ranges) in networks {
        NETWORK_NAME.check("a key of networks", name.len())?;
        RANGES.check(format_args!("networks.{name}"), ranges.len())?;
    }

    PRIVATE_NETWORKS.check("privateNetworks", manifest.private_networks.len())?;
    for (name, network) in &manifest.private_networks {
        let ports = network.host_ports.values().flatten().count();
        PUBLISHED_PORTS.check(format_args!("privateNetworks.{name}.hostPorts"), ports)?;
    }

    NETWORKS.check("antiSpoofing", manifest.anti_spoofing.len())?;
    for (name, gateways) in &manifest.anti_spoofing {
        NETWORK_NAME.check("a key of antiSpoofing", name.len())?;
        GATEWAYS.check(format_args!("antiSpoofing.{name}"), gateways.len())?;
    }

    let mut instances = 0;
    let mut addressed = 0;
    let mut interfaces = 0;
    let mut copies = 0;
    for (name, spec) in vms {
        check_vm(name, spec)?;
        let replicas = spec.runners.len();
        instances += replicas;
        interfaces += replicas * spec.addresses.len();
        addressed += if spec.addresses.is_empty() { 0 } else { replicas };
        copies += replicas * copied_bytes(spec);
    }

    check_services(manifest)?;
    check_firewalls(manifest)?;
    check_related_instances(vms)?;

    INSTANCES.check("vms (replicas of all VMs)", instances)?;
    ADDRESSED_INTERFACES.check("vms (replicas times addresses)", interfaces)?;
    // A placement with addresses has a copy of all ranges, for its anti-spoofing rules.
    RANGE_COPIES
        .check("networks (ranges times replicas with addresses)", addressed * networks.values().flatten().count())?;
    MANIFEST_COPIES.check("vms (replicas times the size of requires, needs and checks)", copies)
}

fn check_services(Manifest { services, vms, .. }: &Manifest) -> Result<(), Excess> {
    SERVICES.check("services", services.len())?;
    PUBLISHED_PORTS.check("services (published ports)", services.values().map(|one| one.publish.len()).sum())?;
    let floating = services.values().map(|service| service.floating_addresses().len());
    FLOATING_ADDRESSES.check("services (floating addresses)", floating.sum())?;
    let mut targets = 0;
    for (name, service) in services {
        NETWORK_NAME.check(format_args!("services.{name}.network"), service.network.as_ref().map_or(0, String::len))?;
        let replicas = vms.get(name).map_or(0, |spec| spec.runners.len());
        targets += replicas * (service.publish.len() + usize::from(service.internal));
    }
    SERVICE_TARGETS.check("services (replicas times ports)", targets)
}

fn check_firewalls(Manifest { firewalls, vms, .. }: &Manifest) -> Result<(), Excess> {
    FIREWALLS.check("firewalls", firewalls.len())?;
    let mut all_rules = 0;
    let mut all_entries = 0;
    for (name, firewall) in firewalls {
        let mut entries = firewall.addresses.len();
        for direction in Direction::ALL {
            let rules = firewall.rules(direction).unwrap_or_default();
            FIREWALL_RULES.check(format_args!("firewalls.{name}.{direction}"), rules.len())?;
            all_rules += rules.len();
            for rule in rules {
                entries += rule.peers.len() + rule.except.len() + rule.tcp.iter().chain(&rule.udp).flatten().count();
                all_entries += rule.names().filter_map(|vm| vms.get(vm)?.runners.len().checked_sub(1)).sum::<usize>();
            }
        }
        FIREWALL_ENTRIES.check(format_args!("firewalls.{name}"), entries)?;
        all_entries += entries;
    }
    ALL_FIREWALL_RULES.check("firewalls (rules)", all_rules)?;
    ALL_FIREWALL_ENTRIES.check("firewalls (peers, prefixes and ports)", all_entries)
}

/// Limits the instances that the scheduler examines for one placement.
fn check_related_instances(vms: &BTreeMap<VmName, VmSpec>) -> Result<(), Excess> {
    let mut related: BTreeMap<&VmName, usize> = BTreeMap::new();
    for (name, spec) in vms {
        let lists = spec.placement.iter().flat_map(|rules| rules.lists());
        // A start order concerns only the VM that waits.
        for (field, other) in lists.flat_map(|(field, named)| named.iter().map(move |other| (field, other))) {
            *related.entry(name).or_default() += vms.get(other).map_or(0, |other| other.runners.len());
            *related.entry(other).or_default() +=
                if field == "after" || other == name { 0 } else { spec.runners.len() };
        }
    }
    related.iter().try_for_each(|(name, count)| RELATED_INSTANCES.check(format_args!("vms.{name}.placement"), *count))
}

/// Checks one VM against the limits.
///
/// # Errors
/// Returns the first excess, with its JSON path.
pub fn check_vm(name: &VmName, spec: &VmSpec) -> Result<(), Excess> {
    REPLICAS.check(format_args!("vms.{name}.runners"), spec.runners.len())?;
    SYSTEM.check(format_args!("vms.{name}.system"), spec.system.len())?;
    check_labels(format_args!("vms.{name}.requires"), &spec.requires)?;

    USES.check(format_args!("vms.{name}.uses"), spec.uses.len())?;
    for (index, used) in spec.uses.iter().enumerate() {
        USE.check(format_args!("vms.{name}.uses[{index}]"), used.len())?;
    }
    USES.check(format_args!("vms.{name}.needs"), spec.needs.len())?;

    INTERFACES.check(format_args!("vms.{name}.addresses"), spec.addresses.len())?;
    for (index, network) in spec.addresses.iter().enumerate() {
        NETWORK_NAME.check(format_args!("vms.{name}.addresses[{index}]"), network.len())?;
    }

    for (field, check) in [("ready", &spec.ready), ("live", &spec.live)] {
        let bytes = check.as_ref().map_or(0, |check| check.to_string().len());
        HEALTH_CHECK.check(format_args!("vms.{name}.{field}"), bytes)?;
    }

    if let Some(rules) = &spec.placement {
        let lengths = rules.lists().map(|(field, vms)| (field, vms.len()));
        for (field, length) in lengths.into_iter().chain([("preferredHosts", rules.preferred_hosts.len())]) {
            RULE_ENTRIES.check(format_args!("vms.{name}.placement.{field}"), length)?;
        }
        check_labels(format_args!("vms.{name}.placement.preferredLabels"), &rules.preferred_labels)?;
    }

    let copies = spec.runners.len() * copied_bytes(spec);
    VM_COPIES.check(format_args!("vms.{name} (replicas times the size of requires, needs and checks)"), copies)
}

/// Returns the size of the settings that are copied into the placement of each replica.
fn copied_bytes(spec: &VmSpec) -> usize {
    let labels = spec.requires.iter().map(|(key, value)| key.len() + value.len());
    let needs = spec.needs.iter().map(|need| need.to_string().len());
    let checks = spec.ready.iter().chain(&spec.live).map(|check| check.to_string().len());
    labels.chain(needs).chain(checks).map(|bytes| bytes + ENTRY_BYTES).sum()
}
