//! Starts a task, and cleans up after it.

use std::fs;
use std::io::Read as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_model::types::{Exit, ExitCause, Generation, RestartPolicy, TaskId};
use blixard_model::unit::ExitRecord;
use blixard_sys::ignore_missing;
use rustix::fs::{OFlags, Uid};

use super::error::{LauncherError, RefusedStart};
use super::recorder::{self, CommandOutputs};
use super::run::{self, Terminal};
use super::{data_dir_of, exit, exit_cause, file_error, record_exit, record_not_started, task_unit};
use crate::account::{self, AccountIds};
use crate::confinement::Confinement;
use crate::files::open_file;
use crate::net;
use crate::run_dir::{self, InstalledTask, RunDir};
use crate::runner::Runner;
use crate::task_output::service::Recording;
use crate::task_output::{self, retention};

/// The disk in the working directory on which `modules/guest/job.nix` records the job's result, and the disk's header.
const JOB_DISK: &str = "job-status.disk";
const JOB_HEADER: &str = "blixard-job";
const SECTOR: u64 = 512;

/// Replaces this process with the task's program.
///
/// # Errors
/// The start is refused, or fails. The function does not return otherwise.
pub fn start(run_dir: &RunDir, id: TaskId) -> Result<(), LauncherError> {
    let path = run_dir.task(id);
    let installed = run_dir::read::<InstalledTask>(&path).map_err(file_error(&id))?;
    let Some(installed) = installed else { return Err(RefusedStart::NotPlaced { name: id.to_string(), path }.into()) };
    if let Some(last) = run_dir::read::<ExitRecord>(&run_dir.task_exit(id)).map_err(file_error(&id))? {
        return Err(RefusedStart::AlreadyRan { task: id, last }.into());
    }
    let prepared = prepare(run_dir, &installed);
    let (terminal, outputs) = prepared.inspect_err(|_| record_not_started(&run_dir.task_exit(id), Generation(0)))?;
    Err(execute(&installed, terminal, outputs))
}

/// Performs the privileged setup and enters the task's view. Returns the console if the task is a microVM, and the outputs.
fn prepare(run_dir: &RunDir, installed: &InstalledTask) -> Result<(Option<Terminal>, CommandOutputs), LauncherError> {
    let id = installed.unit.task;
    let runner = runner_of(installed);
    let runner = runner.as_ref();
    let account_error = |source| LauncherError::Account { name: id.to_string(), source };
    let ids = AccountIds::lookup(&installed.account, runner.map(|_| account::KVM_GROUP)).map_err(account_error)?;
    ids.make_dir(&installed.work_dir)
        .map_err(|source| LauncherError::WorkDir { path: installed.work_dir.clone(), source })?;
    net::start::await_task_rules(run_dir, &installed.unit)
        .map_err(|error| LauncherError::Start { name: id.to_string(), source: error.into() })?;
    if let Some(runner) = runner {
        run::begin(&run_dir.task_run(id), Generation(0), runner, false).map_err(file_error(&id))?;
    }
    let terminal = runner.map(|runner| Terminal::open(run_dir, &task_unit(id), runner));
    let console = terminal.as_ref().and_then(Terminal::duplicate);
    let outputs = recorder::start(create_recording(run_dir, installed), console, Uid::from_raw(ids.uid))
        .map_err(|source| LauncherError::Recorder { task: id, source })?;

    ids.join_groups().map_err(account_error)?;
    let mut view = plan_view(installed, ids.uid);
    view.attach_to_host();
    ids.drop_privileges().map_err(account_error)?;
    view.enter().map_err(|error| LauncherError::Start { name: id.to_string(), source: error.into() })?;
    Ok((terminal, outputs))
}

/// Decides what the task will see.
fn plan_view(installed: &InstalledTask, uid: u32) -> Confinement {
    let InstalledTask { unit, work_dir, .. } = installed;
    let data_dir = data_dir_of(work_dir);
    let Some(runner) = runner_of(installed) else {
        return Confinement::of_command(uid, data_dir, work_dir, &unit.command);
    };

    let mut view = Confinement::of_runner(uid, data_dir, work_dir, &runner, &runner.host_paths());
    for argument in unit.command.iter().filter(|argument| argument.starts_with('/')) {
        view.show(argument);
    }
    view
}

/// Creates the task's recording, after deleting old ones. A task runs even if its output cannot be recorded.
fn create_recording(run_dir: &RunDir, installed: &InstalledTask) -> Option<Recording> {
    let id = installed.unit.task;
    let dir = installed.work_dir.parent()?;
    retention::prune(dir, run_dir)
        .and_then(|_| Recording::start(&run_dir.task_output(), &task_output::path(dir, id)))
        .inspect_err(|error| eprintln!("blixard launcher: cannot record the output of {id}: {error}"))
        .ok()
}

/// Returns the task's command if it is the runner of a microVM.
fn runner_of(installed: &InstalledTask) -> Option<Runner> {
    installed.unit.command.first().map(Runner::new).filter(Runner::is_runnable)
}

/// Execs the command. Returns only on failure.
fn execute(installed: &InstalledTask, terminal: Option<Terminal>, outputs: CommandOutputs) -> LauncherError {
    let program = installed.unit.command.first().map_or("", String::as_str);
    let program = runner_of(installed).map_or_else(|| PathBuf::from(program), |runner| runner.run_program());
    let mut command = Command::new(&program);
    command.args(installed.unit.command.iter().skip(1)).current_dir(&installed.work_dir);
    command.env("HOME", &installed.work_dir).env_remove("NOTIFY_SOCKET").env_remove("JOURNAL_STREAM");
    if let Some(terminal) = terminal {
        terminal.attach(&mut command, &installed.unit.task);
    }
    command.stdout(outputs.stdout).stderr(outputs.stderr);
    LauncherError::Execute { program, source: command.exec() }
}

/// Records the exit of a task.
///
/// # Errors
/// The task's files are inaccessible.
pub fn clean(run_dir: &RunDir, id: TaskId) -> Result<(), LauncherError> {
    let Some(installed) = run_dir::read::<InstalledTask>(&run_dir.task(id)).map_err(file_error(&id))? else {
        return Ok(());
    };
    let exit = exit_cause::take(run_dir, &task_unit(id), &run_dir.task_run(id));
    let job = runner_of(&installed).and_then(|_| job_exit(&installed.work_dir));
    record_exit(&run_dir.task_exit(id), Generation(0), RestartPolicy::Never, result(exit, job))
        .and(run_dir.task_run(id).remove())
        .map_err(file_error(&id))?;
    ignore_missing(fs::remove_dir_all(&installed.work_dir))
        .map_err(|source| LauncherError::WorkDir { path: installed.work_dir, source })
}

/// Returns a task's result, given its process's `exit` and the `job` result that its guest recorded.
fn result(exit: Exit, job: Option<Exit>) -> Exit {
    match job {
        // A panic or a kill explains why the job is incomplete.
        Some(Exit::Cause(ExitCause::JobIncomplete)) | None if !exit.is_success() => exit,
        Some(job) => job,
        None => Exit::Exited(0),
    }
}

/// Returns the job result that the guest recorded, or `None` if there is no job disk. The disk holds the header,
/// followed by the job unit's `$EXIT_CODE` and `$EXIT_STATUS`.
fn job_exit(work_dir: &Path) -> Option<Exit> {
    // The directory belongs to the task's user, who could put a symlink or a FIFO there.
    let disk = open_file(&work_dir.join(JOB_DISK), OFlags::RDONLY).ok()?;
    let mut sector = Vec::new();
    disk.take(SECTOR).read_to_end(&mut sector).ok()?;
    let text = String::from_utf8_lossy(&sector);
    let mut words = text.strip_prefix(JOB_HEADER)?.split_whitespace();
    Some(match exit::parse_exit(words.next(), words.next()) {
        Exit::NotStarted => Exit::Cause(ExitCause::JobIncomplete),
        exit => exit,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_microvm_task_reports_its_job_result() {
        let [shutdown, panic, incomplete] =
            [ExitCause::Shutdown, ExitCause::KernelPanic, ExitCause::JobIncomplete].map(Exit::Cause);
        for (disk, exit, expected) in [
            (None, shutdown, Exit::Exited(0)),
            (None, panic, panic),
            (Some("blixard-job exited 3   \n\0\0"), shutdown, Exit::Exited(3)),
            (Some("blixard-job exited 0\n"), panic, Exit::Exited(0)),
            (Some("blixard-job killed SEGV\n"), Exit::Exited(0), Exit::Killed(11)),
            (Some("blixard-job started\n"), shutdown, incomplete),
            (Some("blixard-job exited lots\n"), shutdown, incomplete),
            (Some("blixard-job pending\n"), panic, panic),
            (Some("another file"), Exit::Exited(2), Exit::Exited(2)),
        ] {
            let dir = tempfile::tempdir().unwrap();
            if let Some(disk) = disk {
                fs::write(dir.path().join(JOB_DISK), disk).unwrap();
            }
            assert_eq!(result(exit, job_exit(dir.path())), expected, "{disk:?}");
        }
    }

    #[test]
    fn a_symlinked_job_disk_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("other"), "blixard-job exited 3\n").unwrap();
        std::os::unix::fs::symlink("other", dir.path().join(JOB_DISK)).unwrap();
        assert_eq!(job_exit(dir.path()), None);
    }
}
