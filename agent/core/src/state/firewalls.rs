//! Resolves the names in firewall rules to the current addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use blixard_model::firewall::{FirewallDirectory, FirewallPolicy, FirewallReport, ResolvedRule};
use blixard_model::manifest::{Direction, Manifest, Rule, Service};
use blixard_model::types::{AddressSet, Hash, Interval, NodeId, Prefix, RulePeer, VmName};

use super::State;

/// Private, shared, loopback, link-local, multicast and reserved addresses (RFC 6890), and Teredo and 6to4, which embed any.
const NOT_PUBLIC: &str = "0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 192.0.0.0/24 \
                          192.168.0.0/16 198.18.0.0/15 224.0.0.0/3 2001::/32 2002::/16";
/// The longest IPv6 prefix that certainly contains all networks of a site (RFC 6177).
const SITE_LENGTH: u8 = 48;
/// A shorter prefix in `firewall.addresses`, such as `::/0`, describes no LAN.
const MIN_LAN_LENGTH: u8 = 16;

fn prefixes(text: &str) -> AddressSet {
    text.split(' ').map(|one| one.parse::<Prefix>().expect("the prefix is a constant")).collect()
}

pub struct RuleResolver<'a> {
    state: &'a State,
    pub manifest: &'a Manifest,
    pub hosts: AddressSet,
    internet: AddressSet,
}

impl State {
    fn uses_firewalls(&self) -> bool {
        self.manifest_outline().is_some_and(Manifest::uses_firewalls)
    }

    pub fn firewall_rules(&self, vm: &VmName, direction: Direction) -> Option<&[Rule]> {
        self.manifest_outline()?.firewall_rules(vm, direction)
    }

    pub fn has_firewall(&self, vm: &VmName) -> bool {
        Direction::ALL.into_iter().any(|direction| self.firewall_rules(vm, direction).is_some())
    }

    pub fn cannot_filter(&self, node: NodeId) -> bool {
        self.firewall_report(node).is_failing
    }

    fn firewall_report(&self, node: NodeId) -> FirewallReport {
        self.node_info(node).and_then(|info| info.firewalls.as_deref().copied()).unwrap_or_default()
    }

    /// Returns whether any stored manifest has firewalls. A VM that is being removed may have had the last one.
    pub fn may_have_firewalls(&self) -> bool {
        self.manifests
            .values()
            .rev()
            .map_while(|record| record.manifest.as_ref())
            .any(|stored| stored.inline.uses_firewalls())
    }

    /// An unreachable host may still forward connections, which is safe until the rules change.
    fn outdated_hosts(&self, current: Hash) -> AddressSet {
        let outdated: BTreeSet<_> = self
            .nodes
            .keys()
            .copied()
            .filter(|node| {
                let report = self.firewall_report(*node);
                report.checks != Some(current) && (report.is_failing || !self.is_alive(*node))
            })
            .collect();
        let own =
            self.reserved_addresses().hosts.into_iter().filter(|(_, node)| outdated.contains(node)).map(|(ip, _)| ip);
        let slots = outdated.iter().filter_map(|node| self.nodes[node].slot);
        let private =
            slots.flat_map(|slot| self.private_networks().values().map(move |network| network.subnet.host(slot)));
        own.chain(private.map(IpAddr::V4)).collect()
    }

    /// Returns `None` before the first manifest.
    pub fn resolver(&self) -> Option<RuleResolver<'_>> {
        let manifest = self.manifest_outline()?;
        let own = self.reserved_addresses().hosts.into_keys().map(Interval::from);
        let hosts = own.chain(manifest.private_networks.values().flat_map(|network| network.subnet.hosts())).collect();
        Some(RuleResolver { state: self, manifest, internet: internet(manifest, &hosts), hosts })
    }

    pub fn firewall_directory(&self, node: NodeId) -> FirewallDirectory {
        if let Some(received) = &self.received_directory {
            return received.firewalls.clone();
        }
        if !self.may_have_firewalls() {
            return FirewallDirectory::default();
        }
        let Some(resolver) = self.resolver() else { return FirewallDirectory::default() };
        let Manifest { firewalls, private_networks, services, .. } = resolver.manifest;

        let placed = self.instances.iter().filter(|(_, instance)| instance.placement.is_some()).map(|(id, _)| &id.vm);
        let removed: BTreeSet<_> = placed.filter(|vm| !self.vms.contains_key(*vm)).cloned().collect();

        // A host needs the policies of its own guests. It also checks the connections that it forwards to translated
        // addresses, so it needs the policies of those VMs wherever they run.
        let guests = &self.guests_on(node) - &removed;
        let mut with_policy: BTreeSet<_> = guests.iter().filter(|vm| self.has_firewall(vm)).collect();
        with_policy.extend(firewalls.keys().chain(services.keys()).filter(|vm| !resolver.translated(vm).is_empty()));

        let mut static_addresses = BTreeMap::new();
        for (vm, firewall) in firewalls {
            static_addresses.extend(firewall.static_addresses().map(|ip| (ip, vm.clone())));
        }

        let mut directory = FirewallDirectory {
            is_used: self.uses_firewalls(),
            outdated_hosts: AddressSet::default(),
            policies: with_policy.into_iter().map(|vm| (vm.clone(), resolver.policy(vm))).collect(),
            removed,
            static_addresses,
            private_subnets: private_networks.values().map(|network| network.subnet).collect(),
            hosts: resolver.hosts,
        };
        directory.outdated_hosts = self.outdated_hosts(directory.checks_version());
        directory
    }
}

/// Returns the public addresses outside the cluster and its LANs. A LAN may have any global IPv6 prefix, so IPv6 is
/// included only if one is known.
fn internet(manifest: &Manifest, hosts: &AddressSet) -> AddressSet {
    let lans = manifest.networks.values().flatten().map(|range| Prefix::around(range.first, range.prefix));
    let declared = manifest.firewalls.values().flat_map(|firewall| firewall.addresses.iter().copied());
    let declared = declared.filter(|prefix| prefix.length() >= MIN_LAN_LENGTH);
    let floating = manifest.services.values().flat_map(Service::floating_addresses).map(|ip| IpAddr::V4(ip).into());
    let own: AddressSet = lans.chain(declared).map(Interval::from).chain(floating).chain(hosts.intervals()).collect();
    let global = prefixes("2000::/3");
    let sites: AddressSet =
        own.intervals().filter(|one| global.contains(one.0)).map(|one| Prefix::around(one.0, SITE_LENGTH)).collect();
    let all = prefixes(if sites.is_empty() { "0.0.0.0/0" } else { "0.0.0.0/0 2000::/3" });
    all.without(&prefixes(NOT_PUBLIC)).without(&own).without(&sites)
}

impl RuleResolver<'_> {
    pub fn policy(&self, vm: &VmName) -> FirewallPolicy {
        let rules = Direction::ALL.into_iter().filter_map(|direction| {
            let declared = self.manifest.firewall_rules(vm, direction)?;
            Some((direction, declared.iter().map(|rule| self.resolve(rule, direction)).collect()))
        });
        let declared = self.manifest.firewalls.get(vm).into_iter().flat_map(|own| own.addresses.iter().copied());
        FirewallPolicy {
            rules: rules.collect(),
            declared_addresses: declared.collect(),
            translated: self.translated(vm),
        }
    }

    fn resolve(&self, rule: &Rule, direction: Direction) -> ResolvedRule {
        let mut all = Vec::new();
        for peer in &rule.peers {
            match peer {
                RulePeer::Any => all.extend(prefixes("0.0.0.0/0 ::/0").intervals()),
                RulePeer::Internet => all.extend(self.internet.intervals()),
                RulePeer::Hosts => all.extend(self.hosts.intervals()),
                RulePeer::Prefix(prefix) => all.push((*prefix).into()),
                RulePeer::Vm(name) => {
                    all.extend(self.addresses_of(name).map(Interval::from));
                    if direction == Direction::Outbound
                        && let Some(service) = self.manifest.services.get(name)
                    {
                        all.extend(service.floating_addresses().into_iter().map(IpAddr::V4).map(Interval::from));
                    }
                    if let Some(internal) = self.state.service_address(name) {
                        all.push(IpAddr::V4(internal).into());
                    }
                }
            }
        }

        let addresses = AddressSet::from_iter(all).without(&rule.except.iter().copied().collect());
        ResolvedRule { declared: rule.clone(), addresses }
    }

    /// A stopped instance keeps its addresses, so a failover or a restart changes no rule.
    fn addresses_of(&self, vm: &VmName) -> impl Iterator<Item = IpAddr> {
        let assigned = self.state.instances_of(vm).flat_map(|(_, instance)| instance.addresses());
        assigned
            .flat_map(|assigned| assigned.ips.iter().copied())
            .chain(self.manifest.static_addresses(vm))
            .filter(|ip| !self.hosts.contains(*ip))
    }

    /// Returns the addresses of a VM with inbound rules that a service or the NAT of a private network leads to.
    fn translated(&self, vm: &VmName) -> BTreeSet<IpAddr> {
        let Manifest { firewalls, private_networks, services, .. } = self.manifest;
        let mut found = BTreeSet::new();
        if self.manifest.firewall_rules(vm, Direction::Inbound).is_none() {
            return found;
        }
        if let Some(service) = services.get(vm) {
            let replicas = self.state.backends(vm, service).replicas;
            found.extend(replicas.iter().map(|replica| IpAddr::V4(replica.ip)));
            found.extend(self.addresses_of(vm).filter(IpAddr::is_ipv4));
        } else if firewalls.contains_key(vm) && private_networks.values().any(|network| network.nat) {
            let is_on_lan = |ip: &IpAddr| !private_networks.values().any(|network| network.subnet.contains(*ip));
            found.extend(self.addresses_of(vm).filter(IpAddr::is_ipv4).filter(is_on_lan));
        }
        found
    }
}

#[cfg(test)]
mod tests;
