//! Sets up this host's part of the services. [`blixard_core::service`] has the invariants.
//!
//! ```text
//!   a guest's TCP to an internal address ── direct: unchanged, to a replica that has this address too ──▶ replica
//!   all else ───────────────────────────── nat: from this host's address to the replica's own ─────────▶ replica
//! ```

mod direct;
mod floating;
mod frontend;
mod host_facts;
mod nat;
mod responses;
mod stale_flows;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;

use blixard_core::network::Directory;
use blixard_core::service::{ServiceDirectory, ServiceReport};
use blixard_core::types::VmName;
pub use floating::LABEL as FLOATING_LABEL;
use frontend::Frontend;
use host_facts::HostFacts;
use responses::Responses;

use super::exchange::{ServiceFault, Status};
use super::nft::{self, OnChange, Table};
use crate::run_dir::RunDir;

/// A service's counter has this prefix, because the name of a VM may be a keyword of nftables.
const COUNTER_PREFIX: &str = "vm-";

pub struct Services {
    direct: Table,
    nat: Table,
    responses: Responses,
    floating: floating::Floating,
    /// The frontends and the floating addresses at the last removal of stale flows.
    frontends: Vec<Frontend>,
    held: BTreeSet<Ipv4Addr>,
    connections: BTreeMap<VmName, u64>,
}

impl Services {
    pub fn new(run_dir: &RunDir) -> Self {
        Self {
            direct: Table::new("netdev blixard-services", OnChange::Keep),
            nat: Table::new("ip blixard-services", OnChange::Keep),
            responses: Responses::new(),
            floating: floating::Floating::new(run_dir),
            frontends: Vec::new(),
            held: BTreeSet::new(),
            connections: BTreeMap::new(),
        }
    }

    pub fn verify(&mut self) {
        self.direct.verify();
        self.nat.verify();
        self.responses.table.verify();
    }

    /// Applies `directory`, and adds the result to `status`, which has that of the private networks.
    pub fn sync(&mut self, directory: &Directory, status: &mut Status) -> io::Result<()> {
        let host = HostFacts::read(&directory.services)?;
        let frontends = frontend::all(directory, &host);
        let rules = nat::table(directory, &frontends);
        let is_changed = !self.nat.has(&rules) || frontends != self.frontends;
        let installed = self.direct.sync(direct::table(directory)).and_then(|()| self.nat.sync(rules));
        // The rules come first, or a new holder would refuse connections. A release must work without them.
        let (mut report, held) = self.floating.sync(&directory.services);
        for (vm, service) in frontend::reachable(directory) {
            let attached: Vec<_> =
                service.settings.floating_addresses().into_iter().filter(|ip| host.link_of(*ip).is_some()).collect();
            let is_entry = !attached.is_empty() || service.settings.publish.iter().any(|port| port.address.is_none());
            let fault = host.forwarding_fault(service).filter(|_| is_entry);
            let has_network = service
                .settings
                .network
                .as_deref()
                .and_then(|name| status.networks.get(name))
                .is_none_or(Result::is_ok);
            if installed.is_ok() && has_network && fault.is_none() {
                report.attached.extend(attached);
            }
            let taken = service.settings.publish.iter().copied().find(|port| host.listens_on(*port));
            let unresponsive =
                frontends.iter().filter(|one| one.vm == *vm).find_map(|one| self.responses.unresponsive(one));
            let fault = fault.or(taken.map(ServiceFault::PortInUse)).or(unresponsive.map(ServiceFault::Unresponsive));
            status.service_faults.extend(fault.map(|fault| (vm.clone(), fault)));
            status.connections.extend(self.connections.get(vm).map(|count| (vm.clone(), *count)));
        }
        if installed.is_ok() {
            report.departed.clone_from(&directory.services.departures);
        }
        let is_idle = directory.services == ServiceDirectory::default() && report == ServiceReport::default();
        status.services = (!is_idle).then(|| report.clone());
        installed?;
        if is_changed || report.held != self.held {
            stale_flows::remove(&self.frontends, &frontends, directory)?;
            self.frontends = frontends;
            self.held = report.held;
        }
        held.and(self.responses.sync(&self.frontends))
    }

    /// Reads what the rules have counted.
    pub fn poll(&mut self) -> io::Result<()> {
        self.connections.clear();
        if !self.frontends.is_empty() {
            for (name, packets) in nft::counters("blixard-services")? {
                if let Some(vm) = name.strip_prefix(COUNTER_PREFIX).and_then(|vm| vm.parse().ok()) {
                    *self.connections.entry(vm).or_default() += packets;
                }
            }
        }
        self.responses.read()
    }
}
