//! The fence: a process that suspends or kills every automatic-failover instance on this host when the node's lease
//! expires. It does not depend on the agent, the network or PID 1. Its rules are in `blixard_model::fence`.
//!
//! ```text
//!   agent ── Arm, Renewed, Allow, Stop ─────▶ fence.sock ◀── Start ── launcher, in each instance's unit
//!                                                 │
//!   CLOCK_BOOTTIME ──────────────────────────▶  Fence  ──▶ cgroup.freeze and cgroup.kill in blixard-fenced.slice
//!                                                 └──────▶ keep-alives: to the watchdog device and to PID 1
//! ```
//!
//! The fence is a single thread that never blocks outside one `poll`: it reads only available data and drops what it
//! cannot write immediately. Its memory is locked, and it opens no file on a disk after startup.
//!
//! If one component of the host fails, another stops the automatic instances, always within the time that the cluster
//! waits. K is `killMs`:
//!
//! | failure | instances are stopped by |
//! | --- | --- |
//! | agent, network or quorum | the fence, when the lease expires |
//! | the fence dies | PID 1, because their units are bound to it; the restarted fence first kills what remains |
//! | the fence hangs | PID 1, through `WatchdogSec=` (a third of K), then as above |
//! | PID 1 hangs | the fence, which does not depend on PID 1 |
//! | both, or an unkillable process | the watchdog device, which resets the host (its timeout is two thirds of K) |
//! | writes to shared storage stay unsynced | the watchdog device, as for an unkillable process |
//!
//! The watchdog device keeps running when the fence dies, and [`clear`] stops it only once no instance runs.
//! The fence cannot be armed if the device does not support the timeout that the lease terms require, or if the host is
//! virtual and the configuration does not allow that. The fence's status reports the reason. A NixOS switch never
//! restarts the fence, so it may be older than the agent: request types may only be added.

mod freezer;
mod priority;
mod process;
mod slice;
mod socket;
mod systemd;
pub(crate) mod unsynced;
mod watchdog;

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_model::fence::{FenceRefusal, FenceReply, FenceRequest, Unable};
use blixard_model::types::{BootTime, Failover};
use blixard_sys::boot_time::now;
pub use freezer::{can_freeze_kvm, is_suspended, wait_while_suspended};
use process::FenceProcess;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::getpid;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use slice::Slice;
pub use slice::{cgroup_root, is_empty, processes_of, unit_groups, vms_slice};
use socket::{FenceCaller, Listener, MAX_CLIENTS, SocketRead};
pub use socket::{FenceClientError, send_request};
use systemd::FenceNotifier;
use watchdog::{Device, NoWatchdog, Watchdog};

use crate::run_dir::RunDir;

/// The least idle time after a step. The fence has real-time priority, so slow steps in a row would otherwise take the
/// CPU from the processes that it is waiting for.
const MIN_PAUSE: Duration = Duration::from_millis(10);

/// The host resources that the fence uses.
#[derive(Clone, Debug)]
pub struct FenceSettings {
    pub socket: PathBuf,
    /// The cgroup root. Only tests override it.
    pub control_groups: PathBuf,
    /// The device that resets the host if this process hangs. Without it, nothing stops VMs if PID 1 also hangs.
    pub watchdog: Option<PathBuf>,
    /// The hypervisor under this host, if it may pause the host.
    pub hypervisor: Option<String>,
}

/// A fatal error of the fence.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    #[error("cannot listen on {}\nhint: check that the directory exists and is writable", path.display())]
    Listen { path: PathBuf, source: io::Error },
    #[error("cannot wait for requests")]
    Wait { source: io::Error },
}

/// Returns the path of the fence's socket in `run_dir`.
pub fn socket_path(run_dir: &Path) -> PathBuf {
    RunDir::new(run_dir).fence()
}

/// Runs this host's fence until shutdown is requested and no automatic VM is running.
///
/// # Errors
/// Fails if the fence cannot continue. The next fence process first kills all automatic instances.
pub fn run(settings: FenceSettings) -> Result<(), FenceError> {
    let path = settings.socket.clone();
    let listener = Listener::bind(&path).map_err(|source| FenceError::Listen { path, source })?;
    let mut systemd = FenceNotifier::from_env();
    if let Err(error) = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE) {
        systemd.warn(format!("running without locked memory: {error}"));
    }
    serve(prepare(settings, systemd), &listener).map_err(|source| FenceError::Wait { source })
}

/// Finishes the work of a fence that has died: kills the automatic instances, and stops the watchdog device once they
/// are gone and their writes are synced.
///
/// systemd runs this at once. It starts the next fence only after it has cleaned up every VM, which can take longer
/// than the device's timeout.
pub fn clear(settings: FenceSettings) {
    if settings.watchdog.is_none() {
        return;
    }
    let mut process = prepare(settings, FenceNotifier::journal_only());
    process.handle(now(), &FenceRequest::End, getpid());
    while let Some(wake) = step(&mut process) {
        std::thread::sleep(now().until(wake));
    }
}

fn prepare(settings: FenceSettings, mut systemd: FenceNotifier) -> FenceProcess {
    let FenceSettings { socket, control_groups, watchdog, hypervisor } = settings;
    if let Err(error) = priority::raise() {
        systemd.warn(format!("running without real-time priority: {error}"));
    }
    let slice = Slice::new(control_groups);
    let unable = slice.unusable().or_else(|| hypervisor.map(|hypervisor| Unable::Virtual { hypervisor }));
    let run_dir = RunDir::new(socket.parent().unwrap_or(&socket));
    let watchdog: Box<dyn Watchdog> = match watchdog {
        Some(path) => Box::new(Device::new(path, &run_dir)),
        None => Box::new(NoWatchdog),
    };
    let unsynced = unsynced::directory(&run_dir, Failover::Automatic);
    FenceProcess::new(slice, unsynced, watchdog, systemd, unable)
}

/// Performs a step. Returns the time of the next one, or `None` if the fence should exit.
fn step(process: &mut FenceProcess) -> Option<BootTime> {
    let wake = process.step(now())?;
    Some(wake.max(now().after(MIN_PAUSE)))
}

/// Runs the event loop until shutdown is requested.
fn serve(mut process: FenceProcess, listener: &Listener) -> io::Result<()> {
    let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
    let mut clients = Vec::<FenceCaller>::new();
    let mut shutdown_clients = Vec::new();
    while let Some(wake) = step(&mut process) {
        let wake = clients.iter().map(|client| client.deadline).fold(wake, BootTime::min);
        wait(&timer, wake, listener, &clients)?;
        listener.accept(&mut clients, now());
        for client in std::mem::take(&mut clients) {
            match client.receive() {
                SocketRead::Request(request) => {
                    let reply = process.handle(now(), &request, client.pid);
                    if request == FenceRequest::End { shutdown_clients.push(client) } else { client.reply(&reply) }
                }
                SocketRead::Unknown => client.reply(&FenceReply::Refused(FenceRefusal::Unknown)),
                SocketRead::Pending if now() < client.deadline => clients.push(client),
                SocketRead::Pending | SocketRead::Closed => {}
            }
        }
    }
    for client in shutdown_clients {
        client.reply(&FenceReply::Done);
    }
    Ok(())
}

/// Blocks until a client connects or sends a request, or until `wake`.
fn wait(timer: &OwnedFd, wake: BootTime, listener: &Listener, clients: &[FenceCaller]) -> io::Result<()> {
    const NANOS: u64 = 1_000_000_000;
    let part = |nanos: u64| i64::try_from(nanos).unwrap_or(i64::MAX);
    // Zero would disarm the timer.
    let at = wake.0.max(1);
    let it_value = Timespec { tv_sec: part(at / NANOS), tv_nsec: part(at % NANOS) };
    let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
    timerfd_settime(timer, TimerfdTimerFlags::ABSTIME, &once)?;
    let mut poll_fds: Vec<_> = clients.iter().map(|client| PollFd::new(client, PollFlags::IN)).collect();
    poll_fds.push(PollFd::new(timer, PollFlags::IN));
    if clients.len() < MAX_CLIENTS {
        poll_fds.push(PollFd::new(listener, PollFlags::IN));
    }
    match poll(&mut poll_fds, None) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests;
