//! Installs the firewalls of VMs. [`blixard_core::firewall`] has the invariants.
//!
//! ```text
//!   client ──────────────────────────────────────────────────────────▶ taps: the VM's rules ──▶ guest
//!   client ──▶ translated: the VM's rules ── from a host's address ──▶ taps: trusts hosts ────▶ guest
//! ```

mod rules;
mod taps;
mod translated;

use std::collections::BTreeMap;
use std::io;

use blixard_core::firewall::{Counter, FirewallDirectory, Policy};
use blixard_core::network::Directory;
use blixard_core::types::{Hash, InstanceId, VmName};
use blixard_core::unit::VmUnit;
use serde::{Deserialize, Serialize};

use super::nft::{self, OnChange, Table};
use super::port::Port;
use crate::runner::Runner;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FirewallStatus {
    /// Why the rules of the directory are not installed.
    pub error: Option<String>,
    pub gaps: BTreeMap<InstanceId, Unenforceable>,
    pub counters: BTreeMap<VmName, Vec<Counter>>,
    /// [`Policy::version`] of each VM.
    pub versions: BTreeMap<VmName, Hash>,
    /// [`FirewallDirectory::checks_version`], if the manifest has firewalls.
    pub checks: Option<Hash>,
}

impl FirewallStatus {
    pub fn installed_checks(&self) -> Option<Hash> {
        self.checks.filter(|_| self.error.is_none())
    }
}

/// Why rules on its taps cannot confine a guest.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Unenforceable {
    #[error("its runner has user networking, a macvtap, or another interface that is not a tap of the host")]
    NotATap,
    #[error("its runner does not state the guest's MAC address")]
    UnknownMac,
}

impl Unenforceable {
    pub const HINT: &str = "give the VM only taps with MAC addresses, or declare it with firewall.exempt and no rules";

    pub fn of(unit: &VmUnit) -> Option<Self> {
        let runner = Runner::of(&unit.runner);
        let script = runner.script();
        if script.has_own_network() || runner.macvtap_lines().is_ok_and(|lines| !lines.trim().is_empty()) {
            return Some(Self::NotATap);
        }
        let taps = runner.tap_names().unwrap_or_default().split_whitespace().count();
        (taps > runner.addressed_interfaces().len() && script.mac_addresses().is_empty()).then_some(Self::UnknownMac)
    }
}

pub(super) struct Firewalls {
    taps: Table,
    translated: Table,
    /// The policies of the previous pass.
    previous: BTreeMap<VmName, Policy>,
    /// By the name of the counter.
    packets: BTreeMap<String, u64>,
}

impl Firewalls {
    pub const fn new() -> Self {
        Self {
            taps: Table::new("netdev blixard-firewall", OnChange::Keep),
            translated: Table::new("ip blixard-firewall", OnChange::Keep),
            previous: BTreeMap::new(),
            packets: BTreeMap::new(),
        }
    }

    pub fn verify(&mut self) {
        self.taps.verify();
        self.translated.verify();
    }

    /// Installs the checks of translated connections before the services change. Those of removed services stay for now.
    pub fn prepare(&mut self, directory: &FirewallDirectory) -> io::Result<()> {
        let mut both = directory.clone();
        for (vm, before) in std::mem::replace(&mut self.previous, directory.policies.clone()) {
            if both.policies.get(&vm).is_none_or(|policy| policy.translated.is_empty()) {
                both.policies.insert(vm, before);
            }
        }
        self.translated.sync(translated::table(&both))
    }

    /// Installs the rules of `ports`, and removes all others.
    pub fn sync(&mut self, directory: &Directory, ports: &[Port<'_>]) -> io::Result<()> {
        let at_taps = self.taps.sync(taps::table(directory, ports));
        at_taps.and(self.translated.sync(translated::table(&directory.firewalls)))
    }

    /// Reads the counters.
    pub fn poll(&mut self) -> io::Result<()> {
        let counters = if self.previous.is_empty() { Vec::new() } else { nft::counters("blixard-firewall")? };
        self.packets.clear();
        for (name, packets) in counters {
            *self.packets.entry(name).or_default() += packets;
        }
        Ok(())
    }

    pub fn status(&self, directory: &FirewallDirectory, units: &[VmUnit]) -> FirewallStatus {
        let counters = directory.policies.iter().map(|(vm, policy)| {
            let own = policy.counters().into_iter().map(|(counter, _)| Counter {
                packets: self.packets.get(&rules::counter_name(vm, &counter)).copied().unwrap_or(0),
                ..counter
            });
            (vm.clone(), own.collect())
        });
        let filtered = units.iter().filter(|unit| directory.policies.contains_key(&unit.instance.vm));
        let gaps = filtered.filter_map(|unit| Some((unit.instance.clone(), Unenforceable::of(unit)?)));
        FirewallStatus {
            error: None,
            gaps: gaps.collect(),
            counters: counters.collect(),
            versions: directory.policies.iter().map(|(vm, policy)| (vm.clone(), policy.version())).collect(),
            checks: directory.is_used.then(|| directory.checks_version()),
        }
    }
}
