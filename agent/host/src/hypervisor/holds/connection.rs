//! The launcher's connection to a hypervisor of any kind.
//!
//! A pause through the hypervisor notifies the guest kernel (`KVM_KVMCLOCK_CTRL`), which then reports no soft lockups.
//! SIGSTOP does not, so it is used only if there is no control socket.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{io, thread};

use blixard_model::types::InstanceId;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use super::{ConnectedHypervisor, Execution, HoldRequest};
use crate::account::{AccountIds, KVM_GROUP};
use crate::fence::processes_of;
use crate::hypervisor::ControlSocket;
use crate::hypervisor::control::PAUSE_TIMEOUT;
use crate::hypervisor::qmp::Monitor;
use crate::run_dir::{InstalledVm, RunDir};

/// Timeout for another launcher's connection to end. It outlasts one whose requests are all as slow as they may be.
const LOCK_TIMEOUT: Duration = PAUSE_TIMEOUT.saturating_mul(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub struct HoldConnection {
    channel: Channel,
    /// The runner chooses the path of the socket, so only the VM's user may access it.
    user: AccountIds,
    /// Only QEMU makes a connection exclusive by itself.
    _lock: File,
}

enum Channel {
    Qmp(Monitor),
    Socket(ControlSocket),
    Signals(Vec<Pid>),
}

impl HoldConnection {
    /// Waits for any other launcher's connection to end, and connects. Requires root.
    pub fn open(run_dir: &RunDir, id: &InstanceId) -> io::Result<Self> {
        let installed = match run_dir.vm(id).read().map_err(io::Error::other)? {
            Some(installed) if !processes_of(id).is_empty() => installed,
            _ => return Err(io::Error::other("the VM is not running")),
        };

        let lock = lock_within(&run_dir.vm_control_lock(id), LOCK_TIMEOUT)?;
        let user = AccountIds::lookup(&installed.account, Some(KVM_GROUP)).map_err(io::Error::other)?;
        let channel = user.run_as(|| Channel::open(&installed)).map_err(io::Error::other)??;
        Ok(Self { channel, user, _lock: lock })
    }
}

impl Channel {
    fn open(installed: &InstalledVm) -> io::Result<Self> {
        let processes = processes_of(&installed.unit.instance);
        let Some(socket) = ControlSocket::of(installed) else { return Ok(Self::Signals(processes)) };
        // The VM may have been paused with SIGSTOP, before its control socket existed.
        _ = signal(&processes, Signal::CONT);
        Ok(if socket.is_qmp() { Self::Qmp(socket.monitor(PAUSE_TIMEOUT)?) } else { Self::Socket(socket) })
    }
}

impl ConnectedHypervisor for HoldConnection {
    fn execution(&mut self) -> io::Result<Execution> {
        if let Channel::Qmp(monitor) = &mut self.channel { monitor.execution() } else { Ok(Execution::Running) }
    }

    fn send(&mut self, request: HoldRequest) -> io::Result<()> {
        let is_pause = request == HoldRequest::Pause;
        let sent = self.user.run_as(|| match &mut self.channel {
            Channel::Qmp(monitor) => ConnectedHypervisor::send(monitor, request),
            Channel::Socket(socket) => socket.set_paused(is_pause),
            Channel::Signals(processes) => signal(processes, if is_pause { Signal::STOP } else { Signal::CONT }),
        });
        sent.map_err(io::Error::other)?
    }
}

fn lock_within(path: &Path, timeout: Duration) -> io::Result<File> {
    let file = File::create(path)?;
    let deadline = Instant::now() + timeout;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => thread::sleep(LOCK_POLL_INTERVAL),
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "another pause or resume of the VM hangs"));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

/// Sends a signal to each process, ignoring those that have already exited.
fn signal(processes: &[Pid], signal: Signal) -> io::Result<()> {
    let sent = processes.iter().map(|process| kill_process(*process, signal));
    let errors: Vec<_> = sent.filter_map(Result::err).filter(|error| *error != Errno::SRCH).collect();
    errors.first().map_or(Ok(()), |error| Err((*error).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_for_another_launcher_times_out() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let other = lock_within(file.path(), Duration::ZERO).unwrap();
        assert_eq!(lock_within(file.path(), LOCK_POLL_INTERVAL).unwrap_err().kind(), io::ErrorKind::TimedOut);
        other.unlock().unwrap();
        lock_within(file.path(), Duration::ZERO).unwrap();
    }
}
