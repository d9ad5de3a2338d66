//! The VMs on this host and their existing taps, each with what the cluster has assigned to it.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use blixard_model::firewall::FirewallDirectory;
use blixard_model::types::{InstanceId, NetworkName};
use blixard_model::unit::{VmUnit, ips_in};
use serde::{Deserialize, Serialize};

use super::exchange::Unenforceable;
use super::link;
use super::link::is_private;
use super::tap::{TapError, Taps};
use crate::files::names_in;
use crate::run_dir::{self, InstalledVm, RunDir};
use crate::runner::Runner;

#[derive(Default)]
pub struct InstalledGuests {
    pub installed: Vec<InstalledGuest>,
    pub ports: Vec<Port>,
}

pub struct InstalledGuest {
    pub unit: VmUnit,
    pub default_bridge: Option<String>,
    pub taps: Result<Taps, TapError>,
    /// Read only for a VM with a firewall.
    pub unenforceable: Option<Unenforceable>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Segment {
    /// A LAN, by its name in the manifest. A routed tap counts as one.
    Lan(String),
    Private(NetworkName),
}

#[derive(Clone, Debug)]
pub struct Port {
    pub unit: VmUnit,
    pub tap: String,
    pub index: u32,
    pub segment: Segment,
    /// The bridge that the LAN `default` stands for on this host.
    pub default_bridge: Option<String>,
    /// Known only for an interface with addresses from the cluster.
    pub mac: Option<String>,
    pub ips: Vec<IpAddr>,
    /// The TCP port that only this host may connect to.
    pub login_port: Option<u16>,
    /// Read only for a VM with a firewall.
    pub in_runner: RunnerAddresses,
}

/// What is needed to find a [`Port`] again without its VM's file.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownTap {
    unit: VmUnit,
    index: u32,
    default_bridge: Option<String>,
}

impl From<&Port> for KnownTap {
    fn from(port: &Port) -> Self {
        Self { unit: port.unit.clone(), index: port.index, default_bridge: port.default_bridge.clone() }
    }
}

/// The addresses that a runner gives its guest, on any interface.
#[derive(Clone, Debug, Default)]
pub struct RunnerAddresses {
    pub macs: BTreeSet<String>,
    pub ips: Vec<IpAddr>,
}

impl InstalledGuests {
    /// Reads the guests. A tap in `previous` keeps its VM, and so its rules, if that VM's file is deleted or damaged.
    ///
    /// # Errors
    /// The installed VMs or the links cannot be listed.
    pub fn read(run_dir: &RunDir, firewalls: &FirewallDirectory, previous: &[KnownTap]) -> io::Result<Self> {
        let mut guests = Self::default();
        for InstalledVm { unit, bridge, .. } in installed(run_dir)? {
            let taps = Taps::from_runner(&Runner::of(&unit.runner));
            guests.ports.extend(taps.iter().flat_map(|taps| ports(&unit, taps, bridge.as_deref(), firewalls)));
            let unenforceable = firewalls.policies.get(&unit.instance.vm).and_then(|_| unenforceable(&unit));
            guests.installed.push(InstalledGuest { unit, default_bridge: bridge, taps, unenforceable });
        }
        let found: BTreeSet<_> = guests.ports.iter().map(|port| port.index).collect();
        for KnownTap { unit, index, default_bridge } in previous.iter().filter(|tap| !found.contains(&tap.index)) {
            let current = ports(unit, &taps(unit), default_bridge.as_deref(), firewalls);
            guests.ports.extend(current.into_iter().find(|port| port.index == *index));
        }
        Ok(guests)
    }
}

/// Returns the VMs that are installed on this host.
///
/// # Errors
/// The run directory cannot be listed.
pub fn installed(run_dir: &RunDir) -> io::Result<Vec<InstalledVm>> {
    let ids: BTreeSet<InstanceId> = names_in(&run_dir.vms())?.iter().filter_map(|name| run_dir::owner(name)).collect();
    // An instance may have been removed in the meantime. The agent reports unreadable files.
    Ok(ids.iter().filter_map(|id| run_dir::read(&run_dir.vm(id)).ok()?).collect())
}

/// Returns the taps that a VM's runner declares, or none if it is unreadable.
pub fn taps(unit: &VmUnit) -> Taps {
    Taps::from_runner(&Runner::of(&unit.runner)).unwrap_or_default()
}

/// Returns the private network of a tap. A bridge that only has such a name belongs to a LAN.
pub fn private_network(taps: &Taps, tap: &str) -> Option<NetworkName> {
    let bridge = taps.bridge(tap, None)?;
    let network = NetworkName::of_bridge(bridge)?;
    if !is_private(bridge) && link::index(bridge).is_some() {
        return None;
    }
    Some(network)
}

/// Returns why rules on its taps cannot confine a guest.
pub fn unenforceable(unit: &VmUnit) -> Option<Unenforceable> {
    let runner = Runner::of(&unit.runner);
    let script = runner.script();
    if script.has_own_network() || runner.macvtap_lines().is_ok_and(|lines| !lines.trim().is_empty()) {
        return Some(Unenforceable::NotATap);
    }
    let taps = runner.tap_names().unwrap_or_default().split_whitespace().count();
    (taps > runner.addressed_interfaces().len() && script.mac_addresses().is_empty())
        .then_some(Unenforceable::UnknownMac)
}

fn ports(unit: &VmUnit, taps: &Taps, default_bridge: Option<&str>, firewalls: &FirewallDirectory) -> Vec<Port> {
    let runner = Runner::of(&unit.runner);
    let assigned = unit.addresses.iter().flat_map(|addresses| &addresses.own);
    let addressed: Vec<_> = runner.addressed_interfaces().into_iter().zip(assigned).collect();
    let login_port = runner.login_port();
    let mut ports = Vec::new();
    for tap in taps.names() {
        let Some(index) = link::index(tap) else { continue };
        let own = addressed.iter().find(|(interface, _)| interface.tap == *tap);
        let in_runner = firewalls.policies.get(&unit.instance.vm).map(|policy| RunnerAddresses {
            macs: if own.is_some() { BTreeSet::new() } else { runner.script().mac_addresses() },
            // Only the runner of a VM from the manifest may name them.
            ips: if policy.declared_addresses.is_empty() { Vec::new() } else { runner.static_addresses() },
        });
        ports.push(Port {
            unit: unit.clone(),
            tap: tap.clone(),
            index,
            segment: private_network(taps, tap)
                .map_or_else(|| Segment::Lan(taps.lan(tap).to_owned()), Segment::Private),
            default_bridge: default_bridge.map(str::to_owned),
            mac: own.map(|(interface, _)| interface.mac.clone()),
            ips: own.iter().flat_map(|(_, addresses)| ips_in(addresses)).collect(),
            login_port,
            in_runner: in_runner.unwrap_or_default(),
        });
    }
    ports
}
