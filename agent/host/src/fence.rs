//! The fence of a host: a process that stops every automatic instance when the node's lease is over. It needs no help
//! from the agent, the network or PID 1. Its rules are in `core/src/fence`.
//!
//! ```text
//!   agent ── Arm, Renewed, Allow, Stopped ──▶ fence.sock ◀── Start ── gate, in each instance's unit
//!                                                 │
//!   CLOCK_BOOTTIME ──────────────────────────▶  Fence  ──▶ cgroup.kill of blixard-fenced.slice
//!                                                 └──────▶ signs of life: to the watchdog device, and to PID 1
//! ```
//!
//! One thread that nothing can block: it waits in one `poll`, reads only what is there, and drops what can't be written
//! at once. Its memory is locked, and it opens no file of any disk once it has begun.
//!
//! If a part of the host fails, another one stops the automatic instances, always within the time that the cluster
//! waits for (K, `killMs`):
//!
//! | failure | instances are stopped by |
//! | --- | --- |
//! | agent, network or quorum | the fence, when the lease ends |
//! | the fence dies | PID 1, as their units are bound to it; it starts the fence again at once, which kills what is left before it answers |
//! | the fence hangs | PID 1, by `WatchdogSec=` (a third of K), then as above |
//! | PID 1 hangs | the fence, which doesn't need it |
//! | both, or a process that doesn't die | the watchdog device, which resets the host (after two thirds of K) |
//!
//! The device goes on counting when the fence dies, and the next fence takes it over only once nothing runs. A device
//! that can't count by the terms of the lease keeps the fence from being armed. So does a virtual host, unless the
//! configuration allows it. The fence's status says so. No switch of the system restarts the fence, so it may be older
//! than the agent that asks it: its requests only grow.

mod priority;
mod process;
mod slice;
mod socket;
mod systemd;
mod watchdog;

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use blixard_core::fence::{FenceRefusal, Reply, Request, Unable};
use blixard_core::types::BootTime;
use blixard_sys::boot_time::now;
use process::Process;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use slice::Slice;
pub use slice::{control_groups, is_empty, processes_of};
pub use socket::{AskError, ask};
use socket::{Client, Heard, Listener, MAX_CLIENTS};
use systemd::Systemd;
use watchdog::{Device, NoWatchdog, Watchdog};

/// The parts of this host that a fence works with.
#[derive(Clone, Debug)]
pub struct Settings {
    pub socket: PathBuf,
    /// The root of the control groups; another one only in tests.
    pub control_groups: PathBuf,
    /// The device that resets the host if this process hangs. Without one, nothing is stopped if PID 1 hangs as well.
    pub watchdog: Option<PathBuf>,
    /// The hypervisor that this host runs on, if that may pause the host.
    pub hypervisor: Option<String>,
}

/// The reason why a fence ends without an order.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    #[error("cannot listen on {}: does the directory exist, and may this process write there?", path.display())]
    Listen { path: PathBuf, source: io::Error },
    #[error("cannot wait for requests")]
    Wait { source: io::Error },
}

/// The socket on which the fence of a host with this run directory answers.
pub fn socket_in(run_dir: &Path) -> PathBuf {
    run_dir.join("fence.sock")
}

/// Runs this host's fence until it is told to end, and no automatic VM runs any more.
///
/// # Errors
/// When the fence can't go on. The process that is started next kills everything first.
pub fn run(settings: Settings) -> Result<(), FenceError> {
    let Settings { socket, control_groups, watchdog, hypervisor } = settings;
    let mut systemd = Systemd::of_this_unit();
    if let Err(error) = priority::raise() {
        systemd.complain(format!("runs without real-time priority: {error}"));
    }
    let slice = Slice::below(control_groups);
    let unable = slice.unusable().or_else(|| hypervisor.map(|hypervisor| Unable::Virtual { hypervisor }));
    let watchdog: Box<dyn Watchdog> = match watchdog {
        Some(path) => Box::new(Device::at(path)),
        None => Box::new(NoWatchdog),
    };
    let listener = Listener::bind(&socket).map_err(|source| FenceError::Listen { path: socket, source })?;
    if let Err(error) = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE) {
        systemd.complain(format!("runs with memory that isn't locked: {error}"));
    }
    serve(Process::new(slice, watchdog, systemd, unable), &listener).map_err(|source| FenceError::Wait { source })
}

/// Answers and acts in turn, until the fence is told to end.
fn serve(mut process: Process, listener: &Listener) -> io::Result<()> {
    let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
    let (mut clients, mut told_to_end) = (Vec::<Client>::new(), Vec::new());
    while let Some(wake) = process.turn(now()) {
        let wake = clients.iter().map(|client| client.until).fold(wake, BootTime::min);
        wait(&timer, wake, listener, &clients)?;
        listener.accept(&mut clients, now());
        for client in std::mem::take(&mut clients) {
            match client.hear() {
                Heard::Request(request) => {
                    let reply = process.answer(now(), &request, client.pid);
                    if request == Request::End { told_to_end.push(client) } else { client.reply(&reply) }
                }
                Heard::Unknown => client.reply(&Reply::Refused(FenceRefusal::Unknown)),
                Heard::Nothing if now() < client.until => clients.push(client),
                Heard::Nothing | Heard::Gone => {}
            }
        }
    }
    for client in told_to_end {
        client.reply(&Reply::Done);
    }
    Ok(())
}

/// Waits until a client calls or asks, or that time has come.
fn wait(timer: &OwnedFd, wake: BootTime, listener: &Listener, clients: &[Client]) -> io::Result<()> {
    const NANOS: u64 = 1_000_000_000;
    let part = |nanos: u64| i64::try_from(nanos).unwrap_or(i64::MAX);
    // Zero would disarm the timer.
    let at = wake.0.max(1);
    let it_value = Timespec { tv_sec: part(at / NANOS), tv_nsec: part(at % NANOS) };
    let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
    timerfd_settime(timer, TimerfdTimerFlags::ABSTIME, &once)?;
    let mut heard: Vec<_> = clients.iter().map(|client| PollFd::new(client, PollFlags::IN)).collect();
    heard.push(PollFd::new(timer, PollFlags::IN));
    if clients.len() < MAX_CLIENTS {
        heard.push(PollFd::new(listener, PollFlags::IN));
    }
    match poll(&mut heard, None) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests;
