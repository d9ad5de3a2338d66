//! The launcher (`blixard gate`), which the systemd units of instances and tasks run to start, stop and clean up.
//!
//! ```text
//!   ExecStart=  gate vm NAME     file? policy? ─▶ account, directory, taps ─▶ drop root ─▶ READY=1 ─▶ exec microvm-run
//!               gate auto NAME   … and does the fence allow it?
//!                                 │ no
//!                                 ▼ exit 79, which prevents a restart of the unit
//!                                                    ╰ gate relay: forwards READY=1 from a runner that sends it
//!   ExecStop=   gate stop NAME   requests a shutdown, waits, and kills after the stop timeout
//!               gate ask NAME    the same, before stopping a unit for which systemd would skip the shutdown
//!   ExecStopPost= gate clean NAME  removes the taps, and records the exit and its cause
//! ```
//!
//! `gate taps` and `gate consoles` are long-running services shared by all VMs: see [`bridge`] and [`service`].
//!
//! The launcher runs as root and independently of the agent, so it uses only files, system calls and standard programs:
//! no D-Bus and no async. Starting a VM is also single-threaded, because it changes the process's user.

pub mod account;
pub mod backoff;
mod devices;
mod error;
mod exit;
mod exit_cause;
mod pause;
pub mod ready;
pub mod requirements;
pub(crate) mod run;
pub mod runner;
mod stop;
mod task;
mod workdir;

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;
use std::{fs, io};

use account::Ids;
use backoff::Ends;
use blixard_core::fence::{self, FenceReply, FenceRequest};
use blixard_core::types::{Exit, Failover, Generation, InstanceId, InvalidValue, RestartPolicy, TaskId};
use blixard_core::unit::ExitRecord;
use error::{GateError, RefusedStart};
use run::Terminal;

use crate::console::service;
use crate::fence::{ask, processes_of};
use crate::guest::{credentials, login, saved_files, shares, vsock};
use crate::net::bridge;
use crate::net::tap::Taps;
use crate::run_dir;
use crate::run_dir::{FileError, Installed, RunDir};
use crate::volumes::VolumeDir;

/// `blixard gate`: for units only.
#[derive(Debug, clap::Args)]
pub struct GateArgs {
    /// The agent's `node.run_dir`
    #[arg(long, value_name = "DIR", default_value = run_dir::RUN_DIR)]
    run_dir: PathBuf,
    #[command(subcommand)]
    command: GateCommand,
}

/// The orders that a unit gives to the gate; each name is the unit's `%i`.
#[derive(Debug, clap::Subcommand)]
pub enum GateCommand {
    /// Start a VM that no fence stops (`ExecStart=`)
    Vm { name: String },
    /// Start a VM if the fence lets it (`ExecStart=`)
    Auto { name: String },
    /// Ask a VM's guest to stop, and wait for it (`ExecStop=`)
    Stop { name: String },
    /// Ask a VM's guest to stop, and wait for it, where the unit itself would die at once: an automatic one, or one that starts
    Ask { name: String },
    /// Tidy up after a VM, and record how it ended (`ExecStopPost=`)
    Clean { name: String },
    /// Tell systemd when a VM has booted, for its runner; beside it in its unit
    Relay {
        /// Report the VM as started after this time at the latest
        #[arg(long, value_name = "N")]
        wait_seconds: Option<u64>,
    },
    /// Keep the vsock socket of cloud-hypervisor accessible to the agent; beside it in its unit
    Vsock { work_dir: PathBuf },
    /// Pause a VM's guest
    Pause { name: String },
    /// Resume a VM's guest
    Resume { name: String },
    /// Keep the taps of all running VMs on their bridges, for as long as this runs
    Taps {
        /// Tell the machines in the networks of this host's bridges the names of VMs
        #[arg(long)]
        names: bool,
    },
    /// Serve the serial consoles of all VMs, for as long as this runs
    Consoles,
    /// Check which secrets the VM user can read, for the agent
    Access,
    /// Delete everything except the volumes of a VM that has left this host
    Purge {
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        name: String,
    },
    /// Start a task (`ExecStart=`)
    Task { name: String },
    /// Record how a task ended (`ExecStopPost=`)
    CleanTask { name: String },
}

/// Returns the systemd unit template for VMs with this failover mode.
const fn template(failover: Failover) -> &'static str {
    match failover {
        Failover::Automatic => "blixard-auto",
        Failover::Manual => "blixard-vm",
    }
}

fn unit_name(id: &InstanceId, failover: Failover) -> String {
    format!("{}@{id}.service", template(failover))
}

/// Runs a launcher command.
///
/// A start returns only if it is refused (79: the unit must not restart) or fails (78, or 126 and 127 as in a shell if
/// the program cannot be executed). After a failure, systemd retries according to the unit's `Restart=`.
pub fn run(args: &GateArgs) -> ExitCode {
    let run_dir = RunDir::new(&args.run_dir);
    let result = match &args.command {
        GateCommand::Vm { name } => instance(name).and_then(|id| start_vm(&run_dir, &id, Failover::Manual)),
        GateCommand::Auto { name } => instance(name).and_then(|id| start_vm(&run_dir, &id, Failover::Automatic)),
        GateCommand::Stop { name } => instance(name).and_then(|id| stop::stop_vm(&run_dir, &id, stop::main_process())),
        GateCommand::Ask { name } => {
            instance(name).and_then(|id| stop::stop_vm(&run_dir, &id, stop::oldest(&processes_of(&id))))
        }
        GateCommand::Clean { name } => instance(name).and_then(|id| clean_vm(&run_dir, &id)),
        GateCommand::Relay { wait_seconds } => {
            ready::relay(wait_seconds.map(Duration::from_secs)).map_err(GateError::Relay)
        }
        GateCommand::Vsock { work_dir } => vsock::keep_open(work_dir).map_err(GateError::Vsock),
        GateCommand::Pause { name } => instance(name).and_then(|id| pause::set_paused(&run_dir, &id, true)),
        GateCommand::Resume { name } => instance(name).and_then(|id| pause::set_paused(&run_dir, &id, false)),
        GateCommand::Taps { names } => bridge::keep(&run_dir, *names).map_err(GateError::Ports),
        GateCommand::Consoles => service::run(&run_dir).map_err(GateError::Consoles),
        GateCommand::Task { name } => task(name).and_then(|id| task::start(&run_dir, id)),
        GateCommand::CleanTask { name } => task(name).and_then(|id| task::clean(&run_dir, id)),
        GateCommand::Access => requirements::access::serve().map_err(GateError::Access),
        GateCommand::Purge { data_dir, name } => {
            instance(name).and_then(|id| workdir::purge(&run_dir, data_dir, &id).map_err(GateError::Purge))
        }
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    eprintln!("blixard gate: {}", blixard_sys::error_chain(&error));
    ExitCode::from(match error {
        // The agent sees that the unit has stopped, reports it, and starts it once the volumes are present.
        GateError::Refused(_) | GateError::Volumes(_) => exit::REFUSED,
        // systemd would retry forever. The agent sees that the unit has stopped, and fetches the runner first.
        GateError::NoRunner { source, .. } if source.kind() == io::ErrorKind::NotFound => exit::REFUSED,
        // The launcher has dropped root and cannot write an exit record, so it uses the shell's exit statuses.
        GateError::Execute { source, .. } if source.kind() == io::ErrorKind::NotFound => exit::NOT_FOUND,
        GateError::Execute { .. } => exit::NOT_EXECUTABLE,
        _ => exit::NOT_STARTED,
    })
}

fn instance(name: &str) -> Result<InstanceId, GateError> {
    name.parse().map_err(|source| RefusedStart::Name { name: name.chars().take(100).collect(), source }.into())
}

/// Parses a task name, which must be canonical: `7` and `task-7` would otherwise be two units for one task.
fn task(name: &str) -> Result<TaskId, GateError> {
    let refused = |source| RefusedStart::Name { name: name.chars().take(100).collect(), source };
    let id: TaskId = name.parse().map_err(refused)?;
    if id.to_string() != name {
        return Err(refused(InvalidValue::Task { text: name.to_owned() }).into());
    }
    Ok(id)
}

fn files_of(name: &impl ToString) -> impl Fn(FileError) -> GateError {
    let name = name.to_string();
    move |source| GateError::Files { name: name.clone(), source }
}

fn start_vm(run_dir: &RunDir, id: &InstanceId, failover: Failover) -> Result<(), GateError> {
    let path = run_dir.vm(id);
    let installed = run_dir::read::<Installed>(&path).map_err(files_of(&id))?;
    let Some(installed) = installed else { return Err(RefusedStart::NotPlaced { name: id.to_string(), path }.into()) };
    let unit = &installed.unit;
    if unit.failover != failover {
        return Err(RefusedStart::OtherUnit { name: id.to_string(), failover: unit.failover }.into());
    }
    let last = run_dir::read::<ExitRecord>(&run_dir.vm_exit(id)).map_err(files_of(&id))?;
    if let Some(last) = last.filter(|last| exit::is_over(Some(last), unit.generation, unit.restart)) {
        // Report readiness first: an exit that the restart policy accepts is not a failure, so the unit must become
        // inactive, not failed.
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
        return Err(RefusedStart::Over { name: id.to_string(), last, policy: unit.restart }.into());
    }
    let waits = run_dir::read::<Ends>(&run_dir.vm_ends(id)).map_err(files_of(&id))?;
    if let Some(ends) = waits.filter(|ends| !ends.left(backoff::now()).is_zero()) {
        let seconds = ends.left(backoff::now()).as_secs();
        return Err(RefusedStart::Waits { name: id.to_string(), ends: ends.in_a_row, seconds }.into());
    }
    run_dir::remove(&run_dir.vm_paused(id)).map_err(files_of(&id))?;
    if last.is_some_and(|last| last.exit == Exit::NotStarted) {
        // Otherwise the runner's next exit could be mistaken for a launcher failure.
        run_dir::remove(&run_dir.vm_exit(id)).map_err(files_of(&id))?;
    }
    let prepared = match failover {
        Failover::Automatic => ask_fence(run_dir, id, unit.generation).map_err(GateError::from),
        Failover::Manual => Ok(()),
    };
    let runner = Path::new(unit.runner.as_str());
    let has_run = last.is_some_and(|last| last.exit != Exit::NotStarted);
    let prepared = prepared
        .and_then(|()| run::begin(&run_dir.vm_run(id), unit.generation, runner, has_run).map_err(files_of(&id)))
        .map(|()| Terminal::open(run_dir, &unit_name(id, failover), runner))
        .and_then(|terminal| prepare_vm(run_dir, &installed).map(|()| terminal));
    let terminal = prepared.inspect_err(|_| record_not_started(&run_dir.vm_exit(id), unit.generation))?;
    Err(execute_vm(&installed, terminal))
}

/// Requests permission to start. The fence approves every start, because it must stop the VM when the lease expires.
fn ask_fence(run_dir: &RunDir, id: &InstanceId, generation: Generation) -> Result<(), RefusedStart> {
    let name = || id.to_string();
    match ask(&run_dir.fence(), &FenceRequest::Start { instance: id.clone(), generation }) {
        Ok(FenceReply::Done) => Ok(()),
        Ok(FenceReply::Refused(source)) => Err(RefusedStart::Fenced { name: name(), source }),
        Ok(FenceReply::Status(_) | FenceReply::Level(_)) => {
            Err(RefusedStart::Fenced { name: name(), source: fence::FenceRefusal::Unknown })
        }
        Err(source) => Err(RefusedStart::NoFence { name: name(), source }),
    }
}

/// Records a failed start. Requires root; if the write fails, only the unit's exit status shows the failure.
fn record_not_started(path: &Path, generation: Generation) {
    let _ = run_dir::write(path, &ExitRecord { generation, exit: Exit::NotStarted });
}

/// Performs the privileged setup, drops root, and then provides the guest's credentials, saved files and login key.
fn prepare_vm(run_dir: &RunDir, installed: &Installed) -> Result<(), GateError> {
    let name = || installed.unit.instance.to_string();
    let ids = Ids::of(&installed.account, Some(account::KVM))
        .map_err(|source| GateError::Account { name: name(), source })?;
    // The directory is accessible to its group, and root has no additional rights there.
    ids.join().map_err(|source| GateError::Account { name: name(), source })?;
    workdir::reclaim(&installed.work_dir, &ids)
        .map_err(|source| GateError::WorkDir { path: installed.work_dir.clone(), source })?;
    if let Some(volumes) = installed.work_dir.ancestors().nth(2).map(VolumeDir::of) {
        volumes.look(&installed.unit.instance, &installed.unit.runner).map_err(GateError::Volumes)?;
    }
    make_work_dir(&installed.work_dir, &ids)?;
    run_dir::write(&run_dir.vm_booted(&installed.unit.instance), &installed.unit.runner).map_err(files_of(&name()))?;
    for of_last_run in [RunDir::vm_switch, RunDir::vm_alive] {
        run_dir::remove(&of_last_run(run_dir, &installed.unit.instance)).map_err(files_of(&name()))?;
    }
    let program = runner_file(installed, "microvm-run");
    // Check the runner before creating any device, and while a failure can still be recorded.
    let login = login::make(run_dir, &installed.unit.instance, &program);
    fs::metadata(&program).map_err(|source| GateError::NoRunner { program, source })?;
    let taps = Taps::of(Path::new(installed.unit.runner.as_str()));
    taps.and_then(|taps| taps.make(ids.uid, installed.bridge.as_deref()))
        .map_err(|source| GateError::Taps { name: name(), source })?;
    devices::set_up(run_dir, installed, &ids).map_err(|source| GateError::Devices { name: name(), source })?;
    let saved_files = saved_files::read(&run_dir.vm_files(&installed.unit.instance), 0);
    ids.assume().map_err(|source| GateError::Account { name: name(), source })?;
    let runner = Path::new(installed.unit.runner.as_str());
    shares::look(runner, &installed.work_dir).map_err(|source| GateError::Shares { name: name(), source })?;
    vsock::let_root_in(runner, &installed.work_dir);
    let credentials =
        credentials::read(runner, &installed.unit).and_then(|disk| credentials::hand_over(&installed.work_dir, disk));
    credentials.map_err(|source| GateError::Credentials { name: name(), source })?;
    saved_files::hand_over(runner, &installed.work_dir, installed.unit.generation, saved_files)
        .map_err(files_of(&name()))?;
    // The guest can run without a login key.
    if let Err(error) = login::hand_over(&installed.work_dir, login) {
        eprintln!("blixard gate: {} gets no key for `blixard ssh`: {error}", name());
    }
    Ok(())
}

/// Execs the runner. Returns only on failure.
fn execute_vm(installed: &Installed, terminal: Terminal) -> GateError {
    let mut command = Command::new(runner_file(installed, "microvm-run"));
    command.current_dir(&installed.work_dir);
    terminal.attach(&mut command, &installed.unit.instance);
    let notified = if installed.unit.notifies {
        ready::relay_for(&mut command, &installed.unit)
    } else {
        command.env_remove("NOTIFY_SOCKET");
        sd_notify::notify(&[sd_notify::NotifyState::Ready])
    };
    if let Err(source) = notified {
        return GateError::Notify { name: installed.unit.instance.to_string(), source };
    }
    GateError::Execute { program: command.get_program().into(), source: command.exec() }
}

fn clean_vm(run_dir: &RunDir, id: &InstanceId) -> Result<(), GateError> {
    let Some(installed) = run_dir::read::<Installed>(&run_dir.vm(id)).map_err(files_of(&id))? else { return Ok(()) };
    let taps = Ids::of(&installed.account, Some(account::KVM))
        .map_err(|source| GateError::Account { name: id.to_string(), source })
        .and_then(|ids| {
            let taps = Taps::of(Path::new(installed.unit.runner.as_str())).and_then(|taps| taps.remove(ids.uid));
            taps.map_err(|source| GateError::Taps { name: id.to_string(), source })
        });
    let devices = devices::tear_down(run_dir, &installed);
    let taps = taps.and(devices.map_err(|source| GateError::Devices { name: id.to_string(), source }));
    let unit = &installed.unit;
    let exit = exit_cause::take(run_dir, &unit_name(id, unit.failover), &run_dir.vm_run(id));
    if unit.failover == Failover::Automatic && exit::is_from_outside(exit) {
        return taps;
    }
    let ends = run_dir::read::<Ends>(&run_dir.vm_ends(id)).map_err(files_of(&id))?;
    let (now, is_refusal) = (backoff::now(), exit == Exit::Exited(exit::REFUSED.into()));
    if is_refusal && ends.is_some_and(|ends| !ends.left(now).is_zero()) {
        // The launcher refused the start because of the backoff.
        return taps;
    }
    // A refused start, for example before the fence is armed, does not count as an exit.
    let counted = (!is_refusal).then(|| Ends::and_now(ends, now, exit.is_success()));
    let noted = counted.map_or(Ok(()), |ends| run_dir::write(&run_dir.vm_ends(id), &ends));
    let recorded = record_exit(&run_dir.vm_exit(id), unit.generation, unit.restart, exit);
    noted.and(recorded).map_err(files_of(&id)).and(taps)
}

fn var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn record_exit(path: &Path, generation: Generation, restart: RestartPolicy, exit: Exit) -> Result<(), FileError> {
    let last = run_dir::read::<ExitRecord>(path)?;
    match exit::record(last.as_ref(), generation, restart, exit) {
        Some(record) => run_dir::write(path, &record),
        None => Ok(()),
    }
}

fn make_work_dir(path: &Path, ids: &Ids) -> Result<(), GateError> {
    ids.make_dir(path).map_err(|source| GateError::WorkDir { path: path.to_owned(), source })
}

fn runner_file(installed: &Installed, name: &str) -> PathBuf {
    Path::new(installed.unit.runner.as_str()).join("bin").join(name)
}

/// Returns the name of the hypervisor that a runner of microvm.nix starts.
pub(crate) fn hypervisor_of(runner: &Path) -> Option<String> {
    fs::read_to_string(runner.join("share/microvm/hypervisor")).ok().map(|name| name.trim().to_owned())
}

#[cfg(test)]
pub mod tests {
    use blixard_core::unit::VmUnit;

    use super::*;

    #[test]
    fn invalid_instance_names_and_non_canonical_task_names_are_refused() {
        for name in ["", "../x", "web", "web-00"] {
            assert!(matches!(instance(name), Err(GateError::Refused(_))), "{name}");
        }
        for name in ["", "7", "../x", "task-07"] {
            assert!(matches!(task(name), Err(GateError::Refused(_))), "{name}");
        }
        assert_eq!(task("task-7").unwrap(), TaskId(7));
    }

    #[test]
    fn an_instance_without_a_file_is_refused_and_creates_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(dir.path());
        let web = "web-0".parse().unwrap();
        for failover in [Failover::Manual, Failover::Automatic] {
            let error = start_vm(&run_dir, &web, failover).unwrap_err();
            assert!(matches!(error, GateError::Refused(RefusedStart::NotPlaced { .. })), "{error}");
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
        let installed = Installed { unit, account, bridge: None, work_dir: dir.join("web-0") };
        run_dir::write(&run_dir.vm(&installed.unit.instance), &installed).unwrap();
        run_dir
    }

    #[test]
    fn the_wrong_unit_template_is_refused_and_the_error_names_the_right_one() {
        let dir = tempfile::tempdir().unwrap();
        let web = "web-0".parse().unwrap();
        for (placed, asked, unit) in [
            (Failover::Automatic, Failover::Manual, "blixard-auto@web-0"),
            (Failover::Manual, Failover::Automatic, "blixard-vm@web-0"),
        ] {
            let run_dir = installed(dir.path(), placed);
            let error = start_vm(&run_dir, &web, asked).unwrap_err();
            assert!(matches!(error, GateError::Refused(RefusedStart::OtherUnit { .. })), "{error}");
            assert!(error.to_string().contains(unit), "{error}");
        }
    }

    #[test]
    fn an_automatic_vm_without_a_fence_is_refused_and_recorded_as_not_started() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = installed(dir.path(), Failover::Automatic);
        let error = start_vm(&run_dir, &"web-0".parse().unwrap(), Failover::Automatic).unwrap_err();
        assert!(matches!(error, GateError::Refused(RefusedStart::NoFence { .. })), "{error}");
        assert!(blixard_sys::error_chain(&error).contains("blixard-fence.service"), "{error}");
        assert!(!dir.path().join("web-0").exists());
        let record = run_dir::read::<ExitRecord>(&run_dir.vm_exit(&"web-0".parse().unwrap())).unwrap();
        assert_eq!(record.map(|record| record.exit), Some(Exit::NotStarted));
    }
}
