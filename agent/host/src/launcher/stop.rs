//! Stops a guest: requests a shutdown, waits for it, and kills the hypervisor after the stop timeout.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use blixard_model::types::{ExitCause, InstanceId};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use sd_notify::NotifyState;

use super::{LauncherError, file_error};
use crate::account::{self, AccountIds};
use crate::backup::capture::power_off_pause::PowerOffPause;
use crate::fence::processes_of;
use crate::hypervisor::ControlSocket;
use crate::hypervisor::holds::{HoldConnection, Holds};
use crate::hypervisor::shutdown::{self, ShutdownError};
use crate::process::{is_root, wait};
use crate::run_dir::{self, FileError, InstalledVm, RunDir};
use crate::runner::Runner;

/// Time between SIGTERM and SIGKILL, in which the hypervisor can close its disks.
const TERM_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stop waits for the relay to resume a guest that a migration has paused, or that has started paused.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How much longer than the stop timeout systemd waits for the launcher.
const STOP_TIMEOUT_MARGIN: Duration = Duration::from_secs(90);

/// Returns the main process of the unit being stopped, from `$MAINPID` (`systemd.exec(5)`).
pub fn main_process() -> Option<Pid> {
    std::env::var("MAINPID").ok().and_then(|pid| pid.parse().ok()).and_then(Pid::from_raw)
}

/// Shuts the guest down, and records for `ExecStopPost=` whether the shutdown was clean.
///
/// Returns immediately if no shutdown request can be sent; systemd then kills the hypervisor.
pub fn stop_vm(run_dir: &RunDir, id: &InstanceId, main: Option<Pid>) -> Result<(), LauncherError> {
    let installed = run_dir.vm(id).read().map_err(file_error(&id))?;
    let Some(pid) = main else { return Ok(()) };
    let Some(installed) = installed else { return Ok(()) };
    // The unit's own steps run as root, before or after the hypervisor. A failed request would replace the cause of its exit.
    if is_root(pid) && installed.account.user != "root" {
        return Ok(());
    }
    let main = match pidfd_open(pid, PidfdFlags::empty()) {
        Ok(fd) => fd,
        Err(rustix::io::Errno::SRCH) => return Ok(()),
        Err(error) => return Err(wait_error(pid)(error.into())),
    };

    if !await_release(run_dir, id, &main).map_err(wait_error(pid))? {
        return Ok(());
    }

    let timeout = installed.unit.stop_timeout();
    let extension = format!("EXTEND_TIMEOUT_USEC={}", (timeout + STOP_TIMEOUT_MARGIN).as_micros());
    // If this fails, the unit's own timeout applies.
    let _ = sd_notify::notify(&[NotifyState::Custom(&extension)]);

    // A full run directory must not prevent a clean shutdown.
    let record = StopRecord::create(&run_dir.vm_run(id).stop());
    let record = record.inspect_err(|error| eprintln!("blixard launcher: {}", blixard_sys::error_chain(error))).ok();

    let deadline = Instant::now() + timeout;
    let resumed =
        HoldConnection::open(run_dir, id).and_then(|mut guest| Holds::of(run_dir, id).override_for_stop(&mut guest));
    if let Err(error) = resumed {
        eprintln!("blixard launcher: cannot ensure that {id} is resumed before shutdown: {error}");
    }

    let final_changes = File::options().write(true).open(run_dir.vm_final_changes(id)).ok();
    let outcome = shut_down(&installed, pid, &main, final_changes.as_ref(), deadline);
    let cause = *outcome.as_ref().unwrap_or(&ExitCause::NoShutdownRequest);
    if cause != ExitCause::Shutdown {
        eprintln!("blixard launcher: {id}: {cause}");
        if let Some(Err(error)) = record.map(|record| record.set(cause)) {
            eprintln!("blixard launcher: cannot record why {id} stopped: {error}");
        }
    }

    if cause == ExitCause::StopTimeout {
        kill(&main).map_err(wait_error(pid))?;
    }
    outcome.map(drop)
}

/// Waits until the guest may be resumed. Returns false if the guest must stay paused, or has exited.
fn await_release(run_dir: &RunDir, id: &InstanceId, main: &OwnedFd) -> io::Result<bool> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while Holds::of(run_dir, id).awaits_relay() {
        if Instant::now() >= deadline || wait(&[main], Instant::now() + RELEASE_POLL_INTERVAL)? == [true] {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The file that records the stop cause. It is kept open because the launcher drops root before the cause is known.
struct StopRecord(File);

impl StopRecord {
    /// Initially records a clean shutdown, because the guest may exit before the launcher can update the file.
    fn create(path: &Path) -> Result<Self, FileError> {
        run_dir::write(path, &ExitCause::Shutdown)?;
        let opened = File::options().write(true).open(path);
        opened.map(Self).map_err(|source| FileError::Write { path: path.to_owned(), source })
    }

    /// Replaces the cause in one write; the padding covers the old text.
    fn set(&self, cause: ExitCause) -> io::Result<()> {
        self.0.write_all_at(format!("{:32}", serde_json::to_string(&cause)?).as_bytes(), 0)
    }
}

fn wait_error(pid: Pid) -> impl Fn(io::Error) -> LauncherError {
    move |source| LauncherError::Wait { pid: pid.as_raw_nonzero().get(), source }
}

/// Drops privileges to the VM user, and shuts the guest down. The file `final_changes` exists only for a QEMU guest.
fn shut_down(
    installed: &InstalledVm,
    pid: Pid,
    main: &OwnedFd,
    final_changes: Option<&File>,
    deadline: Instant,
) -> Result<ExitCause, LauncherError> {
    AccountIds::lookup(&installed.account, Some(account::KVM_GROUP))
        .and_then(|ids| ids.drop_privileges())
        .map_err(|source| LauncherError::Account { name: installed.unit.instance.to_string(), source })?;

    let hypervisor = shutdown::RunningHypervisor {
        runner: &Runner::of(&installed.unit.runner),
        work_dir: &installed.work_dir,
        pid,
        main,
        processes: &|| processes_of(&installed.unit.instance),
    };
    let pause =
        final_changes.and_then(|file| PowerOffPause::request(ControlSocket::of(installed)?, &installed.work_dir, file));
    let outcome = match pause {
        Some(pause) => pause.during(|| hypervisor.shut_down(deadline)),
        None => hypervisor.shut_down(deadline),
    };
    outcome.map_err(|error| match error {
        ShutdownError::Execute { program, source } => LauncherError::Execute { program, source },
        ShutdownError::Wait(source) => wait_error(pid)(source),
    })
}

/// Sends SIGTERM and then SIGKILL. A process that survives both is left to systemd.
fn kill(main: &OwnedFd) -> io::Result<()> {
    for signal in [Signal::TERM, Signal::KILL] {
        match pidfd_send_signal(main, signal) {
            Err(rustix::io::Errno::SRCH) => break,
            sent => sent?,
        }
        if wait(&[main], Instant::now() + TERM_TIMEOUT)? == [true] {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_hypervisor_is_gone_after_its_kill() {
        let mut child = Command::new("tail").args(["-f", "/dev/null"]).spawn().unwrap();
        kill(&pidfd_open(Pid::from_child(&child), PidfdFlags::empty()).unwrap()).unwrap();
        assert!(child.try_wait().unwrap().is_some());
    }
}
