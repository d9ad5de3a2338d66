//! The taps service, which keeps the taps of running VMs attached to this host's bridges.
//!
//! A bridge is recreated when its unit restarts, for example during a NixOS switch, which leaves its taps detached.
//! This service receives link events from the kernel and reattaches the taps. It has its own unit, so it depends
//! neither on the agent nor on the bridge's creator. It also sets up private networks and services, publishes mDNS
//! names, sends gratuitous ARP, keeps the taps' MTUs equal to their bridges', and installs the anti-spoofing rules and
//! the VMs' firewalls, restoring them after a reload of the host's firewall.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::Instant;

use blixard_core::network::Directory;
use blixard_core::types::InstanceId;
use blixard_core::unit::VmUnit;
use blixard_sys::{boot_time, error_chain};
use sd_notify::NotifyState;

use super::antispoof::Filter;
use super::exchange::{self, ServiceFault, Status};
use super::garp::GarpAnnouncer;
use super::mdns::MdnsResponder;
use super::port::{self, Port};
use super::private::PrivateNetworks;
use super::services::Services;
use super::tap::Taps;
use super::vm_firewall::Firewalls;
use crate::fence::is_suspended;
use crate::files::names_in;
use crate::migration::held_for;
use crate::net::{firewall, host_addresses};
use crate::run_dir::{self, FileError, InstalledVm, RunDir};
use crate::runner::Runner;

mod events;
mod mtu;

use events::Events;
use mtu::{AttachedTaps, MtuSync};

/// nftables quotes every rule that it rejects.
const MAX_ERROR_CHARS: usize = 500;

/// The instances that are disconnected from the network, each with a short reason.
pub type TapFaults = BTreeMap<InstanceId, String>;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Publish VM names over mDNS on this host's bridges
    #[arg(long)]
    names: bool,
    /// Take part in private networks, with the tunnel on this UDP port
    #[arg(long, value_name = "PORT")]
    tunnel_port: Option<u16>,
}

/// A fatal error of the taps service.
#[derive(Debug, thiserror::Error)]
pub enum TapServiceError {
    #[error("cannot watch this host's network links")]
    Events(#[source] io::Error),
    #[error("cannot list the instances in {path}")]
    List { path: String, source: io::Error },
    #[error("cannot report disconnected VMs to the agent")]
    WriteFaults(#[source] FileError),
    #[error("cannot read the networks that the agent has published")]
    Directory(#[source] FileError),
    #[error("cannot create the key of this host's tunnel")]
    Key(#[source] io::Error),
    #[error("cannot notify systemd that the tap service is ready")]
    Notify(#[source] io::Error),
    #[error("cannot start the mDNS responder for VM names")]
    Mdns(#[source] mdns_sd::Error),
}

/// Returns whether this host has a bridge with this name.
pub fn is_bridge(name: &str) -> bool {
    Path::new("/sys/class/net").join(name).join("bridge").exists()
}

/// Runs the taps service until the process is stopped.
///
/// # Errors
/// Netlink, the run directory or systemd is unavailable, or mDNS cannot start. systemd then restarts the unit.
pub fn run(run_dir: &RunDir, options: &Options) -> Result<(), TapServiceError> {
    let mut events = Events::subscribe().map_err(TapServiceError::Events)?;
    if let Err(error) = firewall::serve(run_dir) {
        eprintln!("blixard gate: cannot serve the firewall rules for `blixard doctor`: {error}");
    }
    let mut service = Service {
        run_dir,
        directory: None,
        verified_at: Instant::now(),
        filter: Filter::new(Status::read(run_dir).attempts),
        private: PrivateNetworks::new(run_dir, options.tunnel_port).map_err(TapServiceError::Key)?,
        services: Services::new(run_dir),
        firewalls: Firewalls::new(),
        owners: BTreeMap::new(),
        mtus: MtuSync::default(),
        announcer: GarpAnnouncer::default(),
        mdns: options.names.then(MdnsResponder::new).transpose().map_err(TapServiceError::Mdns)?,
        reported: None,
        errors: Errors::default(),
    };
    loop {
        events.watch_files(run_dir).map_err(TapServiceError::Events)?;
        service.sync()?;
        if events.wait(exchange::POLL_INTERVAL).map_err(TapServiceError::Events)? {
            service.filter.table.verify();
            service.private.table.verify();
            service.services.verify();
            service.firewalls.verify();
        }
    }
}

struct Service<'a> {
    run_dir: &'a RunDir,
    /// It stays in force if its file is deleted. Until there is one, installed firewalls stay too.
    directory: Option<Directory>,
    verified_at: Instant,
    filter: Filter,
    private: PrivateNetworks,
    services: Services,
    firewalls: Firewalls,
    /// The VM of each tap in the last pass, by interface index.
    owners: BTreeMap<u32, VmUnit>,
    mtus: MtuSync,
    announcer: GarpAnnouncer,
    mdns: Option<MdnsResponder>,
    reported: Option<TapFaults>,
    errors: Errors,
}

/// The last result of each step. A step that keeps failing is repeated in every pass, but logged only once.
#[derive(Default)]
struct Errors(BTreeMap<&'static str, Result<(), String>>);

impl Errors {
    fn record(
        &mut self,
        step: &'static str,
        result: Result<(), impl std::error::Error + 'static>,
    ) -> Result<(), String> {
        let result = result.map_err(|error| error_chain(&error).chars().take(MAX_ERROR_CHARS).collect());
        if self.0.insert(step, result.clone()).as_ref() != Some(&result)
            && let Err(error) = &result
        {
            eprintln!("blixard gate: cannot {step}: {error}");
        }
        result
    }
}

impl Service<'_> {
    fn sync(&mut self) -> Result<(), TapServiceError> {
        let run_dir = self.run_dir;
        let updated_at = boot_time::now();
        if let Some(current) = exchange::directory(run_dir).map_err(TapServiceError::Directory)? {
            self.directory = Some(current);
        }
        // What concerns other hosts' instances comes first, because the rest takes longer with each VM.
        let mut directory = self.directory.clone().unwrap_or_default();
        let status = Status { updated_at, ..self.apply_directory(&mut directory) };
        let vms = installed(run_dir)?;
        let units: Vec<_> = vms.iter().map(|vm| vm.unit.clone()).collect();
        let mut ports: Vec<_> = units.iter().flat_map(port::of).collect();
        // A guest keeps its rules if its file is deleted or damaged.
        let mut before = std::mem::take(&mut self.owners);
        before.retain(|index, _| ports.iter().all(|port| port.index != *index));
        ports.extend(
            before.iter().filter_map(|(index, unit)| port::of(unit).into_iter().find(|port| port.index == *index)),
        );
        self.owners = ports.iter().map(|port| (port.index, port.unit.clone())).collect();
        let firewalls = self.firewalls.status(&directory.firewalls, &units);
        self.apply_ports(&directory, &ports, Status { firewalls, ..status });
        let (faults, attached) = attach_all(&vms);
        _ = self.errors.record("synchronize MTUs, so large packets may be lost", self.mtus.sync(&attached));
        _ = self.errors.record("publish the host's addresses", host_addresses::publish(run_dir));
        // A guest that is on hold or suspended may be running on another host. After a resume, the agent sets the
        // guest's clock and removes a file in the run directory, which wakes the service.
        let runs_here = |unit: &VmUnit| held_for(run_dir, &unit.instance).is_none() && !is_suspended(&unit.instance);
        ports.retain(|port| runs_here(port.unit) && !before.contains_key(&port.index));
        _ = self.errors.record("announce VM addresses, so peers may use stale entries", self.announcer.sync(&ports));
        if let Some(mdns) = &mut self.mdns {
            let units: Vec<_> = units.into_iter().filter(runs_here).collect();
            _ = self.errors.record("publish VM names over mDNS, so some may not resolve", mdns.sync(&units));
        }
        self.report(faults)
    }

    /// Sets up the private networks and the services, and removes the networks that this host refuses from `directory`.
    fn apply_directory(&mut self, directory: &mut Directory) -> Status {
        let refused = self.private.refuse(directory);
        if self.verified_at.elapsed() >= exchange::POLL_INTERVAL {
            self.verified_at = Instant::now();
            self.private.dns.verify(directory);
            _ = self.errors.record("count the connections of services", self.services.poll());
            _ = self.errors.record("read the counters of the firewalls", self.firewalls.poll());
        }
        if self.errors.record("check translated connections", self.firewalls.prepare(&directory.firewalls)).is_err() {
            // The taps would trust what this host forwards.
            directory.services.by_vm.retain(|vm, _| !directory.firewalls.policies.contains_key(vm));
        }
        let created = self.errors.record("set up the private networks", self.private.sync(directory));
        let networks = directory.networks.keys().map(|name| (name.clone(), created.clone()));
        let mut status = Status {
            endpoint: self.private.endpoint(),
            networks: networks.chain(refused.into_iter().map(|(name, why)| (name, Err(why)))).collect(),
            ..Status::default()
        };
        if let Err(error) = self.errors.record("set up the services", self.services.sync(directory, &mut status)) {
            let all = directory.services.by_vm.keys();
            status.service_faults = all.map(|vm| (vm.clone(), ServiceFault::Failed(error.clone()))).collect();
        }
        status
    }

    /// Installs the rules and the DHCP leases of the taps, and publishes the completed `status`.
    fn apply_ports(&mut self, directory: &Directory, ports: &[Port<'_>], mut status: Status) {
        let filtered = self.errors.record("apply the anti-spoofing rules", self.filter.sync(directory, ports));
        let installed = if self.directory.is_some() { self.firewalls.sync(directory, ports) } else { Ok(()) };
        status.firewalls.error = self.errors.record("install the firewalls", installed).and(filtered.clone()).err();
        // nftables rejects the rules of a tap that has just been removed. That removal causes another pass.
        if status.firewalls.error.is_some()
            && ports.iter().any(|port| super::link::index(&port.tap) != Some(port.index))
        {
            return;
        }
        if !directory.networks.is_empty() {
            let leased = self.errors.record("write the DHCP leases", self.private.dns.sync_leases(ports));
            for result in status.networks.values_mut().filter(|result| result.is_ok()) {
                *result = filtered.clone().and(leased.clone());
            }
        }
        status.filtered_taps = ports.iter().filter(|_| filtered.is_ok()).map(|port| port.index).collect();
        status.filter_error = filtered.err().filter(|_| !ports.is_empty());
        status.attempts.clone_from(&self.filter.attempts);
        _ = self
            .errors
            .record("publish the state of the networks", run_dir::write(&self.run_dir.network_status(), &status));
    }

    fn report(&mut self, faults: TapFaults) -> Result<(), TapServiceError> {
        if self.reported.as_ref() != Some(&faults) {
            run_dir::write(&self.run_dir.taps(), &faults).map_err(TapServiceError::WriteFaults)?;
            // The agent watches unit states, and rereads the file when this unit's state changes.
            let states = if self.reported.is_some() { &[NotifyState::Reloading][..] } else { &[] };
            sd_notify::notify(states)
                .and_then(|()| sd_notify::notify(&[NotifyState::Ready]))
                .map_err(TapServiceError::Notify)?;
            for (instance, why) in &faults {
                eprintln!("blixard gate: {instance} is disconnected from the network: {why}");
            }
            self.reported = Some(faults);
        }
        Ok(())
    }
}

/// Returns the names of a VM's taps.
pub fn taps(unit: &VmUnit) -> Vec<String> {
    Taps::from_runner(&Runner::of(&unit.runner)).map(|taps| taps.names().to_vec()).unwrap_or_default()
}

/// Returns the VMs that are installed on this host.
///
/// # Errors
/// The run directory cannot be listed.
pub fn installed(run_dir: &RunDir) -> Result<Vec<InstalledVm>, TapServiceError> {
    let path = run_dir.vms();
    let failed = |source| TapServiceError::List { path: path.display().to_string(), source };
    let names = names_in(&path).map_err(failed)?;
    let ids: BTreeSet<InstanceId> = names.iter().filter_map(|name| run_dir::owner(name)).collect();
    // An instance may have been removed in the meantime. The agent reports unreadable files.
    Ok(ids.iter().filter_map(|id| run_dir::read(&run_dir.vm(id)).ok()?).collect())
}

/// Reattaches the detached taps of running VMs. Returns the faults, and the attached taps of all VMs.
fn attach_all(vms: &[InstalledVm]) -> (TapFaults, AttachedTaps) {
    let mut faults = TapFaults::new();
    let mut attached = AttachedTaps::new();
    for InstalledVm { unit, bridge, .. } in vms {
        let result = Taps::from_runner(&Runner::of(&unit.runner)).and_then(|taps| {
            let result = taps.reattach(bridge.as_deref());
            for (tap, bridge) in taps.attached(bridge.as_deref()) {
                attached.entry(bridge.to_owned()).or_default().insert(tap.to_owned());
            }
            result
        });
        if let Err(error) = result {
            faults.insert(unit.instance.clone(), error_chain(&error));
        }
    }
    (faults, attached)
}
