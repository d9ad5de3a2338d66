//! Pausing and resuming a guest.
//!
//! A pause through the hypervisor notifies the guest kernel (`KVM_KVMCLOCK_CTRL`), which then reports no soft lockups.
//! SIGSTOP does not, so it is used only if there is no control socket.

use std::io;
use std::time::{Duration, Instant};

use blixard_core::types::InstanceId;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use super::{LauncherError, file_error};
use crate::account::{self, AccountIds};
use crate::fence::processes_of;
use crate::hypervisor::ControlSocket;
use crate::migration::held_for;
use crate::run_dir::{self, InstalledVm, RunDir};
use crate::runner::Runner;

/// How long a request waits for the relay to resume a guest that has started paused.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(10);
const MIRROR_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Pauses or resumes the guest of a running VM, as the VM's user.
pub fn set_paused(run_dir: &RunDir, id: &InstanceId, paused: bool) -> Result<(), LauncherError> {
    let failed = |source| LauncherError::Pause { name: id.to_string(), paused, source };
    let installed = run_dir::read::<InstalledVm>(&run_dir.vm(id)).map_err(file_error(&id))?;
    let processes = processes_of(id);
    let Some(installed) = installed.filter(|_| !processes.is_empty()) else {
        return Err(failed(io::Error::other("the VM is not running")));
    };
    if held_for(run_dir, id).is_some() {
        return Err(failed(io::Error::other("the VM is migrating")));
    }
    let deadline = Instant::now() + MIRROR_TIMEOUT;
    while run_dir.vm_awaits_mirror(id).exists() {
        if Instant::now() >= deadline {
            return Err(failed(io::Error::other("the guest has not started yet; see `blixard status`")));
        }
        std::thread::sleep(MIRROR_POLL_INTERVAL);
    }
    let ids = AccountIds::lookup(&installed.account, Some(account::KVM_GROUP));
    ids.and_then(|ids| ids.drop_privileges())
        .map_err(|source| LauncherError::Account { name: id.to_string(), source })?;
    match control(&installed, &processes) {
        // The VM may have been paused with SIGSTOP, by an older release or before its control socket existed.
        Some(control) => signal(&processes, Signal::CONT).and_then(|()| control.set_paused(paused)),
        None => signal(&processes, if paused { Signal::STOP } else { Signal::CONT }),
    }
    .map_err(failed)
}

/// Returns the control socket of the VM whose unit has these processes.
pub fn control(installed: &InstalledVm, processes: &[Pid]) -> Option<ControlSocket> {
    ControlSocket::find(processes, &Runner::of(&installed.unit.runner).hypervisor()?, &installed.work_dir)
}

/// Sends a signal to each process, ignoring those that have already exited.
pub fn signal(processes: &[Pid], signal: Signal) -> io::Result<()> {
    let sent = processes.iter().map(|process| kill_process(*process, signal));
    let errors: Vec<_> = sent.filter_map(Result::err).filter(|error| *error != Errno::SRCH).collect();
    errors.first().map_or(Ok(()), |error| Err((*error).into()))
}
