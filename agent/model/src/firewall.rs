//! The firewalls of VMs as hosts need them: with addresses in place of names.
//!
//! docs/internals/networking.md has the reasons. The invariants are:
//!
//! 1. A guest with a firewall has its rules from its first frame to its last, on every host.
//! 2. In a filtered direction, only a rule lets a connection begin, apart from the fixed exceptions in
//!    docs/manual/firewalls.md.
//! 3. Translation hides no client: a tap trusts another host's address only where that host checks what it sends.
//! 4. No TCP connection depends on the state of a host's rules.
//! 5. A host that cannot install rules keeps the previous ones, starts no such guest, and reports that.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::format::encode_row;
use crate::manifest::{Direction, Rule};
use crate::types::{AddressSet, Hash, VmName};

/// The part of a host's [`Directory`](crate::network::Directory) that is about firewalls.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FirewallDirectory {
    /// Whether the manifest has any firewall, so that the host must be able to install one.
    pub is_used: bool,
    /// The VMs with a firewall on this host, and all that have [`FirewallPolicy::translated`] addresses.
    pub policies: BTreeMap<VmName, FirewallPolicy>,
    /// The VMs that are no longer declared, but still placed on some host.
    pub removed: BTreeSet<VmName>,
    /// The owner of each address in `firewall.addresses`.
    pub static_addresses: BTreeMap<IpAddr, VmName>,
    pub hosts: AddressSet,
    /// The addresses of the hosts that lack the current checks of translated connections, and are not about to get them.
    pub outdated_hosts: AddressSet,
    pub private_subnets: AddressSet,
}

/// What a host registers while the manifest has firewalls.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FirewallReport {
    /// Whether the host fails to install rules.
    pub is_failing: bool,
    /// The [`FirewallDirectory::checks_version`] that it has installed.
    pub checks: Option<Hash>,
}

/// The firewall of one VM.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FirewallPolicy {
    /// The filtered directions.
    pub rules: BTreeMap<Direction, Vec<ResolvedRule>>,
    /// All of `firewall.addresses`.
    pub declared_addresses: AddressSet,
    /// The VM's addresses to which hosts forward connections from their own address. Every host checks those itself.
    pub translated: BTreeSet<IpAddr>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ResolvedRule {
    pub declared: Rule,
    pub addresses: AddressSet,
}

/// The packets of one rule, or of the final drop.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Counter {
    pub direction: Direction,
    /// The rule's number, or `drop`.
    pub rule: String,
    /// It changes with the rule and its number, but not with the addresses behind its names.
    pub id: String,
    pub packets: u64,
}

impl Counter {
    pub fn of_rule(direction: Direction, index: usize, rule: &Rule) -> Self {
        let hash = Hash::of(rule.describe(direction).as_bytes()).short();
        let rule = (index + 1).to_string();
        Self { direction, id: format!("{direction}.{rule}.{hash}"), rule, packets: 0 }
    }

    pub fn of_drop(direction: Direction) -> Self {
        Self { direction, rule: "drop".to_owned(), id: format!("{direction}.dropped"), packets: 0 }
    }
}

impl FirewallPolicy {
    pub fn version(&self) -> Hash {
        Hash::of(&encode_row(self))
    }

    /// Returns each counter at zero, with its rule.
    pub fn counters(&self) -> Vec<(Counter, Option<&Rule>)> {
        let mut all = Vec::new();
        for (&direction, rules) in &self.rules {
            let numbered = rules.iter().map(|rule| &rule.declared).enumerate();
            all.extend(numbered.map(|(index, rule)| (Counter::of_rule(direction, index, rule), Some(rule))));
            all.push((Counter::of_drop(direction), None));
        }
        all
    }
}

impl FirewallDirectory {
    /// Returns whether both have the same rules for `vm`, apart from the addresses behind names.
    pub fn agrees_on(&self, other: &Self, vm: &VmName) -> bool {
        self.policies.get(vm).map(FirewallPolicy::counters) == other.policies.get(vm).map(FirewallPolicy::counters)
    }

    /// Returns the version of the rules for translated connections, which is the same on all hosts.
    pub fn checks_version(&self) -> Hash {
        let checked =
            self.policies.iter().filter(|(vm, policy)| !policy.translated.is_empty() && !self.removed.contains(*vm));
        let checks: Vec<_> =
            checked.map(|(_, policy)| (&policy.translated, policy.rules.get(&Direction::Inbound))).collect();
        Hash::of(&encode_row(&checks))
    }

    /// Keeps the `previous` rules of removed VMs, and of guests that are `running` here although they are not `placed` here.
    pub fn keep_for_leaving(&mut self, previous: &Self, running: &BTreeSet<VmName>, placed: &BTreeSet<VmName>) {
        for (vm, policy) in &previous.policies {
            let is_running = running.contains(vm);
            if self.removed.contains(vm) || (is_running && !placed.contains(vm)) {
                // A host that has rebooted has no previous rules, so the tap stops trusting hosts.
                let translated = if is_running { BTreeSet::new() } else { policy.translated.clone() };
                self.policies.entry(vm.clone()).or_insert_with(|| FirewallPolicy { translated, ..policy.clone() });
            }
        }
    }
}
