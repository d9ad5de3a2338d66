//! The guest monitor (`blixard-disk-watch.service`), which detects full, failed and hanging disks, and resumes the guests
//! that QEMU paused for them. It also counts and limits the disk IO of QEMU guests, wakes any that has suspended itself,
//! thaws any that a killed backup has left frozen, and looks after the hardware of those from disk images.
//!
//! ```text
//!   launcher ── disk-watch.sock ──▶ gate disk-watch ──▶ INSTANCE.disk-full, INSTANCE.disk-error ──▶ agent
//!   agent ───────────╯                     │        ╰─▶ file-systems.json ────────────────────────────╯
//!                                          ├── one thread for each guest ◀── QMP ──▶ QEMU
//!                                          ╰── one thread for each probe of a file system
//! ```
//!
//! The service is independent of the agent, which the same full disk may have stopped. It exits when no guest needs
//! it and the agent requests no probes, and systemd starts it again at the next request.

mod disks;
mod faults;
pub mod file_systems;
mod guest;
pub mod guest_io;
mod hardware;
pub mod image;
mod qemu;
mod steps;
mod thaw;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use blixard_model::types::InstanceId;
use blixard_model::unit::VmUnit;
use blixard_model::untrusted::abbreviate;
pub use faults::{DiskError, DiskFull, GuestFaults};
use file_systems::Prober;
use guest_io::IoRecord;
use sd_notify::NotifyState;

use crate::hypervisor::holds::{Hold, Holds};
use crate::run_dir::RunDir;
use crate::runner::Runner;

/// Interval between checks for finished threads.
const REAP_INTERVAL: Duration = Duration::from_secs(1);
/// systemd restarts the service if it hangs for this long, because nothing else would limit or resume a guest.
const WATCHDOG_TIMEOUT_US: u32 = 30_000_000;
/// Maximum size of a request, which is the name of an instance or an absolute path.
const MAX_REQUEST_BYTES: usize = 4096;
const MAX_ERROR_BYTES: usize = 300;

/// Returns the guests whose disks have returned IO errors.
pub fn errors(run_dir: &RunDir) -> BTreeMap<InstanceId, DiskError> {
    let error = |instance: InstanceId| GuestFaults::read(run_dir, &instance).error.map(|error| (instance, error));
    run_dir.instances_with(RunDir::vm_disk_error).into_iter().filter_map(error).collect()
}

/// Returns the guests whose disk limits QEMU has refused, with the cause.
pub fn limit_errors(run_dir: &RunDir) -> BTreeMap<InstanceId, String> {
    let error = |instance: InstanceId| Some((instance.clone(), IoRecord::read(run_dir, &instance)?.limit_error?));
    run_dir.instances_with(RunDir::vm_disk_io).into_iter().filter_map(error).collect()
}

/// Returns the guests that wait for space, except those that would stay paused anyway.
pub fn waiting(run_dir: &RunDir) -> BTreeMap<InstanceId, DiskFull> {
    let recorded = run_dir
        .instances_with(RunDir::vm_disk_full)
        .into_iter()
        .filter(|instance| !Holds::of(run_dir, instance).has(Hold::Operator));
    recorded.filter_map(|instance| GuestFaults::read(run_dir, &instance).full.map(|full| (instance, full))).collect()
}

/// Requests that the current run of a VM is watched, if its hypervisor is QEMU. Never blocks.
pub(crate) fn request(run_dir: &RunDir, vm: &VmUnit) -> io::Result<()> {
    if is_qemu(vm) { send(run_dir, vm.instance.to_string().as_bytes()) } else { Ok(()) }
}

/// Requests a probe of the file systems with the volumes in `root`, which is a resolved path. Never blocks.
///
/// # Errors
/// The service's socket does not exist.
pub fn request_probes(run_dir: &RunDir, root: &Path) -> io::Result<()> {
    send(run_dir, root.as_os_str().as_bytes())
}

fn send(run_dir: &RunDir, request: &[u8]) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    match socket.send_to(request, run_dir.guest_monitor()) {
        // The queue is full, so the service has yet to start. It then finds all running VMs.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
        sent => sent.map(drop),
    }
}

fn is_qemu(vm: &VmUnit) -> bool {
    Runner::of(&vm.runner).uses_hypervisor("qemu")
}

/// An error may quote QEMU, whose text is untrusted.
fn printable_error(text: &str) -> String {
    abbreviate(text, MAX_ERROR_BYTES)
}

/// The agent watches unit states, and rereads the run directory when this unit's state changes.
fn notify_agent() {
    let _ = sd_notify::notify(&[NotifyState::Reloading]).and_then(|()| sd_notify::notify(&[NotifyState::Ready]));
}

/// Runs the service until it has no work. Requests arrive on standard input.
///
/// # Errors
/// The requests or the run directory cannot be read.
pub fn run(run_dir: &RunDir) -> io::Result<()> {
    let requests = UnixDatagram::from(io::stdin().as_fd().try_clone_to_owned()?);
    requests.set_read_timeout(Some(REAP_INTERVAL))?;
    sd_notify::notify(&[NotifyState::Ready, NotifyState::WatchdogUsec(WATCHDOG_TIMEOUT_US)])?;

    let mut pending: BTreeSet<InstanceId> = run_dir.instances_with(RunDir::vm).into_iter().collect();
    let mut threads = BTreeMap::<InstanceId, JoinHandle<()>>::new();
    let mut prober = Prober::new(run_dir);
    loop {
        let _ = sd_notify::notify(&[NotifyState::Watchdog]);
        threads.retain(|_, thread| !thread.is_finished());

        // The request for a new run stays pending until the thread of the previous run has finished.
        let (busy, due) = pending.into_iter().partition::<BTreeSet<_>, _>(|instance| threads.contains_key(instance));
        pending = busy;
        for instance in due {
            let installed = run_dir.vm(&instance).read().ok().flatten();
            let Some(installed) = installed.filter(|installed| is_qemu(&installed.unit)) else { continue };
            let run_dir = run_dir.clone();
            threads.insert(instance, thread::Builder::new().spawn(move || guest::watch(&run_dir, &installed))?);
        }

        let mut request = [0; MAX_REQUEST_BYTES];
        let received = requests.recv(&mut request);
        let now = Instant::now();
        prober.collect(now);
        let is_idle = threads.is_empty() && prober.is_idle(now);

        match received {
            Ok(length) if request[0] == b'/' => prober.begin(Path::new(OsStr::from_bytes(&request[..length])), now),
            Ok(length) => pending.extend(String::from_utf8_lossy(&request[..length]).parse::<InstanceId>().ok()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && is_idle => return Ok(()),
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paused_guest_waits_for_space_only_once_it_is_being_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(dir.path());
        let db = "db-0".parse::<InstanceId>().unwrap();
        let files =
            [run_dir.vm_disk_full(&db).into_path(), run_dir.vm_paused(&db).into_path(), run_dir.vm_run(&db).stop()];
        let is_waiting = files.map(|file| {
            crate::run_dir::write(&file, &DiskFull { image: "/a".into(), required_bytes: 1 }).unwrap();
            waiting(&run_dir).contains_key(&db)
        });
        assert_eq!(is_waiting, [true, false, true]);
    }
}
