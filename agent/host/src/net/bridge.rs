//! The taps service, which keeps the taps of running VMs attached to this host's bridges.
//!
//! A bridge is recreated when its unit restarts, for example during a NixOS switch, which leaves its taps detached.
//! This service receives link events from the kernel and reattaches the taps. It has its own unit, so it depends
//! neither on the agent nor on the bridge's creator. It also publishes mDNS names, sends gratuitous ARP, keeps the
//! taps' MTUs equal to their bridges', and installs the anti-spoofing rules, restoring them after a firewall reload.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use blixard_core::types::InstanceId;
use blixard_core::unit::VmUnit;
use sd_notify::NotifyState;

use super::antispoof::AntispoofRules;
use super::garp::GarpAnnouncer;
use super::mdns::MdnsResponder;
use super::tap::Taps;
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

/// The instances that are disconnected from the network, each with a short reason.
pub type TapFaults = BTreeMap<InstanceId, String>;

/// A fatal error of the taps service.
#[derive(Debug, thiserror::Error)]
pub enum TapServiceError {
    #[error("cannot watch this host's network links")]
    Events(#[source] io::Error),
    #[error("cannot list the instances in {path}")]
    List { path: String, source: io::Error },
    #[error("cannot report disconnected VMs to the agent")]
    WriteFaults(#[source] FileError),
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
pub fn run(run_dir: &RunDir, enable_mdns: bool) -> Result<(), TapServiceError> {
    let events = Events::subscribe(run_dir).map_err(TapServiceError::Events)?;
    if let Err(error) = firewall::serve(run_dir) {
        eprintln!("blixard gate: cannot serve the firewall rules for `blixard doctor`: {error}");
    }
    let mut mdns = if enable_mdns { Some(MdnsResponder::new().map_err(TapServiceError::Mdns)?) } else { None };
    let mut reported = None;
    let mut antispoof = AntispoofRules::default();
    let mut announcer = GarpAnnouncer::default();
    let mut mtus = MtuSync::default();
    loop {
        let (faults, mut units, attached) = attach_all(run_dir)?;
        if let Err(error) = mtus.sync(&attached) {
            eprintln!(
                "blixard gate: cannot synchronize MTUs, so large packets may be lost: {}",
                blixard_sys::error_chain(&error)
            );
        }
        if let Err(error) = host_addresses::publish(run_dir) {
            eprintln!("blixard gate: cannot publish the host's addresses: {}", blixard_sys::error_chain(&error));
        }
        if let Err(error) = antispoof.sync(&units) {
            eprintln!(
                "blixard gate: cannot apply the anti-spoofing rules, so VMs can use each other's addresses: {error}"
            );
        }
        // A guest that is on hold or suspended may be running on another host. After a resume, the agent sets the
        // guest's clock and removes a file in the run directory, which wakes this loop.
        units.retain(|unit| held_for(run_dir, &unit.instance).is_none() && !is_suspended(&unit.instance));
        if let Err(error) = announcer.sync(&units) {
            eprintln!(
                "blixard gate: cannot announce VM addresses, so peers may use stale entries for a few minutes: {error}"
            );
        }
        if let Some(Err(error)) = mdns.as_mut().map(|mdns| mdns.sync(&units)) {
            eprintln!("blixard gate: cannot publish VM names over mDNS, so some may not resolve: {error}");
        }
        if reported.as_ref() != Some(&faults) {
            run_dir::write(&run_dir.taps(), &faults).map_err(TapServiceError::WriteFaults)?;
            // The agent watches unit states, and rereads the file when this unit's state changes.
            let states = if reported.is_some() { &[NotifyState::Reloading][..] } else { &[] };
            sd_notify::notify(states)
                .and_then(|()| sd_notify::notify(&[NotifyState::Ready]))
                .map_err(TapServiceError::Notify)?;
            for (instance, why) in &faults {
                eprintln!("blixard gate: {instance} is disconnected from the network: {why}");
            }
            reported = Some(faults);
        }
        if events.wait().map_err(TapServiceError::Events)? && antispoof.is_modified() {
            eprintln!("blixard gate: the anti-spoofing rules were changed or removed; restoring them");
            antispoof = AntispoofRules::default();
        }
    }
}

/// Returns the names of a VM's taps.
pub fn taps(unit: &VmUnit) -> Vec<String> {
    Taps::from_runner(&Runner::of(&unit.runner)).map(|taps| taps.names().to_vec()).unwrap_or_default()
}

/// Returns the VMs that are installed on this host.
pub(crate) fn installed(run_dir: &RunDir) -> Result<Vec<InstalledVm>, TapServiceError> {
    let path = run_dir.vms();
    let failed = |source| TapServiceError::List { path: path.display().to_string(), source };
    let names = names_in(&path).map_err(failed)?;
    let ids: BTreeSet<InstanceId> = names.iter().filter_map(|name| run_dir::owner(name)).collect();
    // An instance may have been removed in the meantime. The agent reports unreadable files.
    Ok(ids.iter().filter_map(|id| run_dir::read(&run_dir.vm(id)).ok()?).collect())
}

/// Reattaches the detached taps of running VMs. Returns the faults, and the units and attached taps of all VMs.
fn attach_all(run_dir: &RunDir) -> Result<(TapFaults, Vec<VmUnit>, AttachedTaps), TapServiceError> {
    let mut faults = TapFaults::new();
    let mut units = Vec::new();
    let mut attached = AttachedTaps::new();
    for InstalledVm { unit, bridge, .. } in installed(run_dir)? {
        let result = Taps::from_runner(&Runner::of(&unit.runner)).and_then(|taps| {
            let result = taps.reattach(bridge.as_deref());
            for (tap, bridge) in taps.attached(bridge.as_deref()) {
                attached.entry(bridge.to_owned()).or_default().insert(tap.to_owned());
            }
            result
        });
        if let Err(error) = result {
            faults.insert(unit.instance.clone(), blixard_sys::error_chain(&error));
        }
        units.push(unit);
    }
    Ok((faults, units, attached))
}
