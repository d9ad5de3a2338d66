//! The launcher (`blixard gate`), which the systemd units of instances and tasks run to start, stop and clean up.
//!
//! ```text
//!   ExecStart=  gate vm NAME     file? policy? ─▶ directory, taps ─▶ drop root ─▶ enter view ─▶ READY=1 ─▶ exec microvm-run
//!               gate auto NAME   … and does the fence allow it?
//!                                 │ no
//!                                 ▼ exit 79, which prevents a restart of the unit
//!                                                    ╰ gate relay: forwards READY=1 from a runner that sends it
//!   ExecStop=   gate stop NAME   requests a shutdown, waits, and kills after the stop timeout
//!               gate ask NAME    the same, before stopping a unit for which systemd would skip the shutdown
//!   ExecStopPost= gate clean NAME  removes the taps, and records the exit and its cause
//! ```
//!
//! On some kernels, `ExecStopPost=` dies at once in a cgroup that the fence has killed. So a start replaces any leftover
//! device, and a stop runs `gate remove-devices` in a unit of its own unless the cleanup has completed.
//!
//! The launcher runs as root and independently of the agent, so it uses only files, system calls and standard programs:
//! no D-Bus and no async. Starting a VM is also single-threaded, because it changes the process's user.

pub mod backoff;
mod devices;
mod error;
mod exit;
mod exit_cause;
mod migration;
mod pause;
mod prepare;
pub mod ready;
mod recorder;
pub mod revocation;
pub(crate) mod run;
pub mod runner_check;
mod shared_storage;
pub(crate) mod stop;
mod task;
mod workdir;

use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use backoff::RestartBackoff;
use blixard_model::fence::{self, FenceReply, FenceRequest};
use blixard_model::types::{Exit, Failover, Generation, InstanceId, InvalidValue, RestartPolicy, TaskId};
use blixard_model::unit::{ExitRecord, IncomingGuest, VmUnit};
use error::RefusedStart;
use migration::Reception;
use ready::StartNotifier;
use run::Terminal;

use crate::account::{self, AccountIds};
use crate::fence::{processes_of, send_request};
use crate::net::tap::Taps;
use crate::process;
use crate::run_dir::{self, FileError, FileLifetime, InstalledVm, RunDir};
use crate::runner::Runner;
use crate::runner::script::qemu::StartMode;

pub use error::LauncherError;
pub use exit::NOT_STARTED;
pub use pause::{pause, resume};
pub use task::{clean as clean_task, start as start_task};
pub use workdir::purge;

/// Returns the systemd unit template for VMs with this failover mode.
const fn unit_template(failover: Failover) -> &'static str {
    match failover {
        Failover::Automatic => "blixard-auto",
        Failover::Manual => "blixard-vm",
    }
}

/// Returns the name of a task's unit.
pub fn task_unit(id: TaskId) -> String {
    format!("blixard-task@{id}.service")
}

/// Returns the name of an instance's unit.
pub fn vm_unit(id: &InstanceId, failover: Failover) -> String {
    format!("{}@{id}.service", unit_template(failover))
}

/// Parses the `%i` of a VM's unit.
///
/// # Errors
/// It is not the name of an instance.
pub fn parse_instance(name: &str) -> Result<InstanceId, LauncherError> {
    name.parse().map_err(|source| invalid_name(name, source))
}

/// Parses the `%i` of a task's unit.
///
/// # Errors
/// It is not the canonical name of a task: `7` and `task-7` would otherwise be two units for one task.
pub fn parse_task(name: &str) -> Result<TaskId, LauncherError> {
    let id: TaskId = name.parse().map_err(|source| invalid_name(name, source))?;
    if id.to_string() != name {
        return Err(invalid_name(name, InvalidValue::Task { text: name.to_owned() }));
    }
    Ok(id)
}

fn invalid_name(name: &str, source: InvalidValue) -> LauncherError {
    RefusedStart::Name { name: name.chars().take(100).collect(), source }.into()
}

fn file_error(name: &impl ToString) -> impl Fn(FileError) -> LauncherError {
    let name = name.to_string();
    move |source| LauncherError::Files { name: name.clone(), source }
}

/// Replaces this process with the VM's runner. `failover` is the mode of the unit that has called.
///
/// # Errors
/// The start is refused, or fails. The function does not return otherwise.
pub fn start_vm(run_dir: &RunDir, id: &InstanceId, failover: Failover) -> Result<(), LauncherError> {
    let file = run_dir.vm(id);
    let Some(installed) = file.read().map_err(file_error(&id))? else {
        return Err(RefusedStart::NotPlaced { name: id.to_string(), path: file.into_path() }.into());
    };
    let unit = &installed.unit;
    if unit.failover != failover {
        return Err(RefusedStart::WrongUnit { name: id.to_string(), failover: unit.failover }.into());
    }

    let incoming = migration::admit(run_dir, unit)?;
    let last_exit = run_dir.vm_exit(id).read().map_err(file_error(&id))?;
    check_restart_policy(id, unit, last_exit)?;
    check_backoff(run_dir, id)?;

    run_dir.expire(id, FileLifetime::Hypervisor).map_err(file_error(&id))?;
    if last_exit.is_some_and(|last| last.exit == Exit::NotStarted) {
        // Otherwise the runner's next exit could be mistaken for a launcher failure.
        run_dir::remove(&run_dir.vm_exit(id)).map_err(file_error(&id))?;
    }

    let has_run = last_exit.is_some_and(|last| last.exit != Exit::NotStarted);
    match begin_run(run_dir, id, &installed, incoming, has_run) {
        Ok((terminal, start, notifier)) => Err(execute_vm(&installed, terminal, start, notifier)),
        Err(error) => {
            record_not_started(&run_dir.vm_exit(id), unit.generation);
            Err(error)
        }
    }
}

/// Refuses the start if the restart policy accepts the last exit as final.
fn check_restart_policy(id: &InstanceId, unit: &VmUnit, last_exit: Option<ExitRecord>) -> Result<(), RefusedStart> {
    if let Some(last) = last_exit
        && exit::is_finished(Some(&last), unit.generation, unit.restart)
    {
        // Report readiness first: an exit that the restart policy accepts is not a failure, so the unit must become
        // inactive, not failed.
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
        return Err(RefusedStart::Finished { name: id.to_string(), last, policy: unit.restart });
    }
    Ok(())
}

/// Refuses the start while the backoff of a crash loop lasts.
fn check_backoff(run_dir: &RunDir, id: &InstanceId) -> Result<(), LauncherError> {
    let Some(state) = run_dir.vm_backoff(id).read().map_err(file_error(&id))? else { return Ok(()) };
    let remaining = state.remaining(backoff::now());
    if remaining.is_zero() {
        return Ok(());
    }
    Err(RefusedStart::BackingOff { name: id.to_string(), ends: state.in_a_row, seconds: remaining.as_secs() }.into())
}

/// Gets the fence's permission, records the new run, and prepares all that the runner needs.
fn begin_run(
    run_dir: &RunDir,
    id: &InstanceId,
    installed: &InstalledVm,
    incoming: Option<IncomingGuest>,
    has_run: bool,
) -> Result<(Terminal, Start, StartNotifier), LauncherError> {
    let unit = &installed.unit;
    if unit.failover == Failover::Automatic {
        request_fence_permission(run_dir, id, unit.generation)?;
    }

    let runner = Runner::of(&unit.runner);
    revocation::begin(run_dir, id).map_err(file_error(&id))?;
    run::begin(&run_dir.vm_run(id), unit.generation, &runner, has_run).map_err(file_error(&id))?;
    let terminal = Terminal::open(run_dir, &vm_unit(id, unit.failover), &runner);
    let (start, notifier) = prepare::prepare_vm(run_dir, installed, incoming)?;
    Ok((terminal, start, notifier))
}

/// Where the hypervisor's guest comes from.
enum Start {
    Boot(StartMode),
    Reception(Reception),
}

/// Requests permission to start. The fence approves every start, because it must stop the VM when the lease expires.
fn request_fence_permission(run_dir: &RunDir, id: &InstanceId, generation: Generation) -> Result<(), RefusedStart> {
    let name = || id.to_string();
    match send_request(&run_dir.fence(), &FenceRequest::Start { instance: id.clone(), generation }) {
        Ok(FenceReply::Done) => Ok(()),
        Ok(FenceReply::Refused(source)) => Err(RefusedStart::Fenced { name: name(), source }),
        Ok(FenceReply::Status(_) | FenceReply::Level(_) | FenceReply::LastSuspension(_)) => {
            Err(RefusedStart::Fenced { name: name(), source: fence::FenceRefusal::Unknown })
        }
        Err(source) => Err(RefusedStart::FenceUnreachable { name: name(), source }),
    }
}

/// Records a failed start. Requires root; if the write fails, only the unit's exit status shows the failure.
fn record_not_started(path: &Path, generation: Generation) {
    let _ = run_dir::write(path, &ExitRecord { generation, exit: Exit::NotStarted });
}

/// Execs the runner. Returns only on failure.
fn execute_vm(installed: &InstalledVm, terminal: Terminal, start: Start, notifier: StartNotifier) -> LauncherError {
    let runner = Runner::of(&installed.unit.runner);
    let program = runner.run_program();
    let mut command = match start {
        Start::Boot(mode) => match runner.qemu_script().and_then(|script| script.booting(mode)) {
            Some(command) => command,
            None if mode == StartMode::Running => Command::new(program),
            None => return LauncherError::Execute { program, source: io::Error::other("it cannot be read") },
        },
        Start::Reception(reception) => match reception.command(&installed.work_dir) {
            Ok(command) => command,
            Err(source) => return LauncherError::Reception { name: installed.unit.instance.to_string(), source },
        },
    };
    command.current_dir(&installed.work_dir);
    terminal.attach(&mut command, &installed.unit.instance);

    if let Err(source) = notifier.hand_over(&mut command) {
        return LauncherError::Notify { name: installed.unit.instance.to_string(), source };
    }
    LauncherError::Execute { program: command.get_program().into(), source: command.exec() }
}

/// Shuts down the guest of the unit that is being stopped.
///
/// # Errors
/// The VM's file is unreadable, or waiting for the hypervisor fails.
pub fn stop_vm(run_dir: &RunDir, id: &InstanceId) -> Result<(), LauncherError> {
    stop::stop_vm(run_dir, id, stop::main_process())
}

/// Like [`stop_vm`], from another unit, to which systemd does not name the VM's main process.
///
/// # Errors
/// As for [`stop_vm`].
pub fn stop_vm_from_outside(run_dir: &RunDir, id: &InstanceId) -> Result<(), LauncherError> {
    stop::stop_vm(run_dir, id, process::oldest(&processes_of(id)))
}

/// Removes the devices of a stopped VM whose cleanup has not completed.
///
/// # Errors
/// A device remains, or the VM's files are inaccessible.
pub fn remove_leftover_devices(run_dir: &RunDir, id: &InstanceId) -> Result<(), LauncherError> {
    match run_dir.vm(id).read().map_err(file_error(&id))? {
        Some(installed) => remove_devices(run_dir, &installed),
        None => Ok(()),
    }
}

/// Removes the taps, macvtaps and shares of a VM that has exited. Continues with the others after a failure.
fn remove_devices(run_dir: &RunDir, installed: &InstalledVm) -> Result<(), LauncherError> {
    let id = &installed.unit.instance;
    let taps = remove_taps(installed);
    let devices = devices::tear_down(run_dir, installed);
    taps?;
    devices.map_err(|source| LauncherError::Devices { name: id.to_string(), source })?;

    run_dir.vm_cleaned(id).write(&()).map_err(file_error(&id))
}

fn remove_taps(installed: &InstalledVm) -> Result<(), LauncherError> {
    let id = &installed.unit.instance;
    let ids = AccountIds::lookup(&installed.account, Some(account::KVM_GROUP))
        .map_err(|source| LauncherError::Account { name: id.to_string(), source })?;
    Taps::from_runner(&Runner::of(&installed.unit.runner))
        .and_then(|taps| taps.remove(ids.uid))
        .map_err(|source| LauncherError::Taps { name: id.to_string(), source })
}

/// Removes the devices of a VM that has exited, and records the exit.
///
/// # Errors
/// A device remains, or the VM's files are inaccessible. The exit is recorded even if a device remains.
pub fn clean_vm(run_dir: &RunDir, id: &InstanceId) -> Result<(), LauncherError> {
    let Some(installed) = run_dir.vm(id).read().map_err(file_error(&id))? else {
        return Ok(());
    };
    let removed = remove_devices(run_dir, &installed);
    record_vm_exit(run_dir, id, &installed.unit).map_err(file_error(&id))?;
    removed
}

/// The file in the run directory that exists while `blixard-disable.service` shuts the guests down.
const DISABLING: &str = "disabling";

/// Records how the VM's run has ended, and counts the exit for the backoff of a crash loop.
fn record_vm_exit(run_dir: &RunDir, id: &InstanceId, unit: &VmUnit) -> Result<(), FileError> {
    let exit = exit_cause::take(run_dir, &vm_unit(id, unit.failover), &run_dir.vm_run(id));
    let exit = exit_cause::unless_powered_off(run_dir, id, exit);

    // The guest has not ended by itself, so it must run again, whatever its restart policy.
    if run_dir.path().join(DISABLING).exists() || run_dir.vm_stops_with_host(id).exists() {
        return Ok(());
    }

    if unit.failover == Failover::Automatic && exit::is_external_kill(exit) {
        // The record names the cause of the restart. It must neither prevent nor delay that.
        if unit.restart.restarts_after(&exit) {
            record_exit(&run_dir.vm_exit(id), unit.generation, unit.restart, exit)?;
        }
        return Ok(());
    }

    let state = run_dir.vm_backoff(id).read()?;
    let now = backoff::now();
    let is_refusal = exit == Exit::Exited(exit::REFUSED.into());
    if is_refusal && state.is_some_and(|state| !state.remaining(now).is_zero()) {
        // The launcher refused the start because of the backoff.
        return Ok(());
    }

    // A refused start, for example before the fence is armed, does not count as an exit.
    let counted = if is_refusal {
        Ok(())
    } else {
        run_dir.vm_backoff(id).write(&RestartBackoff::after_exit(state, now, exit.is_success()))
    };
    let recorded = record_exit(&run_dir.vm_exit(id), unit.generation, unit.restart, exit);
    counted.and(recorded)
}

/// Returns the data directory that has the working directory of an instance or a task.
fn data_dir_of(work_dir: &Path) -> &Path {
    work_dir.ancestors().nth(2).expect("it is in a data directory")
}

fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn record_exit(path: &Path, generation: Generation, restart: RestartPolicy, exit: Exit) -> Result<(), FileError> {
    let last = run_dir::read::<ExitRecord>(path)?;
    match exit::record(last.as_ref(), generation, restart, exit) {
        Some(record) => run_dir::write(path, &record),
        None => Ok(()),
    }
}

#[cfg(test)]
pub mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn invalid_instance_names_and_non_canonical_task_names_are_refused() {
        for name in ["", "../x", "web", "web-00"] {
            assert!(matches!(parse_instance(name), Err(LauncherError::Refused(_))), "{name}");
        }
        for name in ["", "7", "../x", "task-07"] {
            assert!(matches!(parse_task(name), Err(LauncherError::Refused(_))), "{name}");
        }
        assert_eq!(parse_task("task-7").unwrap(), TaskId(7));
    }

    #[test]
    fn an_instance_without_a_file_is_refused_and_creates_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(dir.path());
        let web = "web-0".parse().unwrap();
        for failover in [Failover::Manual, Failover::Automatic] {
            let error = start_vm(&run_dir, &web, failover).unwrap_err();
            assert!(matches!(error, LauncherError::Refused(RefusedStart::NotPlaced { .. })), "{error}");
        }
        clean_vm(&run_dir, &web).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    pub fn unit(instance: &str) -> VmUnit {
        VmUnit::new(instance.parse().unwrap(), format!("/nix/store/{}-{instance}", "a".repeat(32)).parse().unwrap())
    }

    fn installed(dir: &Path, failover: Failover) -> RunDir {
        let run_dir = RunDir::new(dir);
        let unit = VmUnit { generation: Generation(3), failover, ..unit("web-0") };
        let account = run_dir::Account { user: "nobody".into(), group: "nogroup".into() };
        let installed = InstalledVm { unit, account, bridge: None, work_dir: dir.join("web-0") };
        run_dir.vm(&installed.unit.instance).write(&installed).unwrap();
        run_dir
    }

    #[test]
    fn the_wrong_unit_template_is_refused_and_the_error_names_the_right_one() {
        let dir = tempfile::tempdir().unwrap();
        let web = "web-0".parse().unwrap();
        for (placed, requested, unit) in [
            (Failover::Automatic, Failover::Manual, "blixard-auto@web-0"),
            (Failover::Manual, Failover::Automatic, "blixard-vm@web-0"),
        ] {
            let run_dir = installed(dir.path(), placed);
            let error = start_vm(&run_dir, &web, requested).unwrap_err();
            assert!(matches!(error, LauncherError::Refused(RefusedStart::WrongUnit { .. })), "{error}");
            assert!(error.to_string().contains(unit), "{error}");
        }
    }

    #[test]
    fn an_automatic_vm_without_a_fence_is_refused_and_recorded_as_not_started() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = installed(dir.path(), Failover::Automatic);
        let error = start_vm(&run_dir, &"web-0".parse().unwrap(), Failover::Automatic).unwrap_err();
        assert!(matches!(error, LauncherError::Refused(RefusedStart::FenceUnreachable { .. })), "{error}");
        assert!(blixard_sys::error_chain(&error).contains("blixard-fence.service"), "{error}");
        assert!(!dir.path().join("web-0").exists());
        let record = run_dir::read::<ExitRecord>(&run_dir.vm_exit(&"web-0".parse().unwrap())).unwrap();
        assert_eq!(record.map(|record| record.exit), Some(Exit::NotStarted));
    }
}
