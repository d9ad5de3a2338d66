//! The taps of running VMs, which are kept as ports of this host's bridges.
//!
//! A bridge is deleted and made anew when its unit restarts, as at an update of NixOS. The taps outlive that, and are
//! ports of nothing then. This process hears of each change of the host's links from the kernel, and attaches them
//! again. A unit of its own runs it, so it needs neither the agent nor whoever made the bridge. It also tells others the
//! names of the VMs, announces their addresses, and guards them.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use blixard_core::types::InstanceId;
use blixard_core::unit::VmUnit;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::inotify;
use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, RecvFlags, SocketType};
use sd_notify::NotifyState;

use super::announce::Announced;
use super::files::{self, FileError, Installed, RunDir};
use super::guard::Guard;
use super::names::Names;
use super::tap::Taps;

pub mod host_addresses;
mod mtu;

use mtu::{Attached, Mtus};

/// `RTMGRP_LINK`, `RTMGRP_IPV4_IFADDR` and `RTMGRP_IPV6_IFADDR` of `linux/rtnetlink.h`.
const LINKS: u32 = 0x1 | 0x10 | 0x100;

/// The faults of taps: a few words for each instance that is off the network.
pub type Faults = BTreeMap<InstanceId, String>;

/// Why the taps can't be kept.
#[derive(Debug, thiserror::Error)]
pub enum PortsError {
    #[error("cannot hear of changes of this host's links")]
    Hear(#[source] io::Error),
    #[error("cannot list the instances in {path}")]
    List { path: String, source: io::Error },
    #[error("cannot tell the agent which VMs are off the network")]
    Tell(#[source] FileError),
    #[error("cannot tell systemd that the taps are kept")]
    Notify(#[source] io::Error),
    #[error("cannot begin to tell others the names of VMs")]
    Names(#[source] mdns_sd::Error),
}

/// Keeps the taps where they belong, for as long as it isn't ended.
///
/// # Errors
/// Links, files or systemd are out of reach; the unit then starts again.
pub fn keep(run_dir: &RunDir, tells_names: bool) -> Result<(), PortsError> {
    let links = hear().map_err(PortsError::Hear)?;
    let files = watch(run_dir).map_err(PortsError::Hear)?;
    let mut names = if tells_names { Some(Names::new().map_err(PortsError::Names)?) } else { None };
    let (mut known, mut guard, mut announced) = (None, Guard::default(), Announced::default());
    let mut mtus = Mtus::default();
    loop {
        let (faults, units, attached) = attach_all(run_dir)?;
        if let Err(error) = mtus.sync(&attached) {
            eprintln!("blixard gate: large packets may be lost: {}", crate::error_chain(&error));
        }
        if let Err(error) = host_addresses::publish(run_dir) {
            eprintln!("blixard gate: cannot publish the host's addresses: {}", crate::error_chain(&error));
        }
        if let Err(error) = guard.follow(&units) {
            eprintln!("blixard gate: VMs here can take each other's addresses: {error}");
        }
        if let Err(error) = announced.follow(&units) {
            eprintln!("blixard gate: others may look for VMs where they were before, for some minutes: {error}");
        }
        if let Some(Err(error)) = names.as_mut().map(|names| names.follow(&units)) {
            eprintln!("blixard gate: others may not find all VMs by their names: {error}");
        }
        if known.as_ref() != Some(&faults) {
            files::write(&run_dir.taps(), &faults).map_err(PortsError::Tell)?;
            // The agent follows the states of units, and looks when this one's has changed.
            let news = if known.is_some() { &[NotifyState::Reloading][..] } else { &[] };
            sd_notify::notify(news)
                .and_then(|()| sd_notify::notify(&[NotifyState::Ready]))
                .map_err(PortsError::Notify)?;
            for (instance, why) in &faults {
                eprintln!("blixard gate: {instance} is off the network: {why}");
            }
            known = Some(faults);
        }
        wait(&links, &files).map_err(PortsError::Hear)?;
    }
}

/// The names of a VM's taps.
pub fn taps(unit: &VmUnit) -> Vec<String> {
    Taps::of(Path::new(unit.runner.as_str())).map(|taps| taps.names().to_vec()).unwrap_or_default()
}

fn hear() -> io::Result<OwnedFd> {
    let socket = rustix::net::socket(AddressFamily::NETLINK, SocketType::RAW, None)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, LINKS))?;
    Ok(socket)
}

/// Hears of VMs whose files are removed: their taps were gone before.
fn watch(run_dir: &RunDir) -> io::Result<OwnedFd> {
    fs::create_dir_all(run_dir.vms())?;
    let files = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC)?;
    inotify::add_watch(&files, run_dir.vms(), inotify::WatchFlags::DELETE)?;
    Ok(files)
}

/// Returns once a link has changed or a file was removed, and no other is at the moment.
fn wait(links: &OwnedFd, files: &OwnedFd) -> io::Result<()> {
    let mut both = [PollFd::new(links, PollFlags::IN), PollFd::new(files, PollFlags::IN)];
    while let Err(error) = poll(&mut both, None) {
        if error != Errno::INTR {
            return Err(error.into());
        }
    }
    let mut removed = [0; 4096];
    while rustix::io::read(files, &mut removed).is_ok_and(|bytes| bytes > 0) {}
    let mut message = [0; 16];
    loop {
        match rustix::net::recv(links, &mut message, RecvFlags::TRUNC | RecvFlags::DONTWAIT) {
            // So much has changed that the kernel has kept no account of it.
            Ok(_) | Err(Errno::NOBUFS | Errno::INTR) => {}
            Err(Errno::AGAIN) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Attaches the taps of all running VMs that are ports of nothing. Returns the units and attached taps of all VMs, too.
fn attach_all(run_dir: &RunDir) -> Result<(Faults, Vec<VmUnit>, Attached), PortsError> {
    let path = run_dir.vms();
    let failed = |source| PortsError::List { path: path.display().to_string(), source };
    let entries = match fs::read_dir(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Default::default()),
        entries => entries.map_err(failed)?,
    };
    let (mut faults, mut units, mut attached) = (Faults::new(), Vec::new(), Attached::new());
    for entry in entries {
        let name = entry.map_err(failed)?.file_name();
        let Some(id) = name.to_str().and_then(files::owner::<InstanceId>) else { continue };
        // An instance may have gone meanwhile; one whose file can't be read is the agent's to report.
        let Ok(Some(Installed { unit, bridge, .. })) = files::read(&run_dir.vm(&id)) else { continue };
        let result = Taps::of(Path::new(unit.runner.as_str())).and_then(|taps| {
            let result = taps.attach_idle(bridge.as_deref());
            for (tap, bridge) in taps.attached(bridge.as_deref()) {
                attached.entry(bridge.to_owned()).or_default().insert(tap.to_owned());
            }
            result
        });
        if let Err(error) = result {
            faults.insert(id, crate::error_chain(&error));
        }
        units.push(unit);
    }
    Ok((faults, units, attached))
}
