//! Stops a guest: requests a shutdown, waits for it, and kills the hypervisor after the stop timeout.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use blixard_model::types::{ExitCause, InstanceId};
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, kill_process_group, pidfd_open, pidfd_send_signal, set_child_subreaper,
    waitpgid,
};
use sd_notify::NotifyState;

use super::{LauncherError, file_error};
use crate::account::{self, AccountIds};
use crate::hypervisor::ControlSocket;
use crate::hypervisor::guest_agent::GuestAgent;
use crate::hypervisor::holds::{Connection, Holds};
use crate::process::wait;
use crate::run_dir::{self, FileError, InstalledVm, RunDir};
use crate::runner::Runner;

/// Interval between shutdown requests. They are repeated because a guest that is still booting misses them.
const REQUEST_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for each response of the guest agent.
const GUEST_AGENT_TIMEOUT: Duration = Duration::from_secs(8);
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
        Connection::open(run_dir, id).and_then(|mut guest| Holds::of(run_dir, id).override_for_stop(&mut guest));
    if let Err(error) = resumed {
        eprintln!("blixard launcher: cannot ensure that {id} is resumed before shutdown: {error}");
    }

    let outcome = shut_down(&installed, pid, &main, deadline);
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

/// Drops privileges to the VM user, and requests a shutdown by every method that the hypervisor supports.
fn shut_down(installed: &InstalledVm, pid: Pid, main: &OwnedFd, deadline: Instant) -> Result<ExitCause, LauncherError> {
    AccountIds::lookup(&installed.account, Some(account::KVM_GROUP))
        .and_then(|ids| ids.drop_privileges())
        .map_err(|source| LauncherError::Account { name: installed.unit.instance.to_string(), source })?;

    // Adopt the processes that microvm-shutdown orphans, so that they can be reaped.
    set_child_subreaper(Some(rustix::process::getpid())).map_err(|error| wait_error(pid)(error.into()))?;

    let runner = Runner::of(&installed.unit.runner);
    let is_qemu = runner.uses_hypervisor("qemu");
    let program = runner.shutdown_program();
    let mut by_agent = runner.has_guest_agent().then(|| AgentShutdown::new(&installed.work_dir));

    let request = || {
        if let Some(by_agent) = &mut by_agent {
            by_agent.request();
        }
        // Use QMP first: QEMU serves one client at a time, and the script may stay connected.
        let is_delivered = is_qemu && ControlSocket::of(installed).is_some_and(|control| control.power_down().is_ok());
        let script = spawn_script(&program, &installed.work_dir, pid)?;
        Ok(ShutdownRequest { is_delivered, script })
    };
    wait_for_main(main, deadline, request, wait_error(pid))
}

/// Starts the runner's `microvm-shutdown` in its own process group. Returns `None` if the runner has no such script.
fn spawn_script(program: &Path, work_dir: &Path, main: Pid) -> Result<Option<Child>, LauncherError> {
    if !program.exists() {
        return Ok(None);
    }

    let mut command = Command::new(program);
    command.current_dir(work_dir).env("MAINPID", main.as_raw_nonzero().to_string());
    command.env_remove("NOTIFY_SOCKET").process_group(0);
    command.spawn().map(Some).map_err(|source| LauncherError::Execute { program: program.to_owned(), source })
}

/// A shutdown through qemu-guest-agent, which also works if the guest is frozen or ignores its power button.
struct AgentShutdown {
    work_dir: PathBuf,
    /// Returns whether the agent has got the request. It has a thread, so that a guest without an agent stops no later.
    attempt: Option<JoinHandle<bool>>,
    is_delivered: bool,
}

impl AgentShutdown {
    fn new(work_dir: &Path) -> Self {
        Self { work_dir: work_dir.to_owned(), attempt: None, is_delivered: false }
    }

    /// Starts an attempt, unless one is in progress or has succeeded.
    fn request(&mut self) {
        if let Some(finished) = self.attempt.take_if(|attempt| attempt.is_finished()) {
            self.is_delivered = finished.join().unwrap_or(false);
        }
        if self.attempt.is_none() && !self.is_delivered {
            let work_dir = self.work_dir.clone();
            let attempt = move || {
                GuestAgent::connect(&work_dir, GUEST_AGENT_TIMEOUT).and_then(|mut agent| agent.shut_down()).is_ok()
            };
            self.attempt = thread::Builder::new().spawn(attempt).ok();
        }
    }
}

/// One attempt to request a shutdown.
struct ShutdownRequest {
    /// Whether the hypervisor accepted a request on its control socket.
    is_delivered: bool,
    /// The runner's `microvm-shutdown`, in its own process group.
    script: Option<Child>,
}

/// Repeats the request until the main process exits, the first attempt fails, or the deadline passes.
///
/// A runner's script may itself wait for the guest. If it takes too long, its process group is killed before the next
/// attempt.
fn wait_for_main(
    main: &OwnedFd,
    deadline: Instant,
    mut request: impl FnMut() -> Result<ShutdownRequest, LauncherError>,
    failed: impl Fn(io::Error) -> LauncherError,
) -> Result<ExitCause, LauncherError> {
    let mut is_requested = false;
    loop {
        let ShutdownRequest { is_delivered, script } = request()?;
        let until = deadline.min(Instant::now() + REQUEST_INTERVAL);
        let has_script_worked = script.map(|script| run_script(script, main, until)).transpose().map_err(&failed)?;
        is_requested |= is_delivered || has_script_worked == Some(true);
        if wait(&[main], if is_requested { until } else { Instant::now() }).map_err(&failed)? == [true] {
            return Ok(ExitCause::Shutdown);
        }
        if !is_requested {
            return Ok(ExitCause::NoShutdownRequest);
        }
        if Instant::now() >= deadline {
            return Ok(ExitCause::StopTimeout);
        }
    }
}

/// Waits for `microvm-shutdown`, at most until the main process exits or `until`. Returns false if the script failed.
fn run_script(mut script: Child, main: &OwnedFd, until: Instant) -> io::Result<bool> {
    let pid = Pid::from_child(&script);
    let [is_gone, has_exited] = wait(&[main, &pidfd_open(pid, PidfdFlags::empty())?], until)?;
    if has_exited && !is_gone {
        let status = script.wait()?;
        if !status.success() {
            eprintln!("blixard launcher: microvm-shutdown failed: {status}");
        }
        return Ok(status.success());
    }
    // This fails harmlessly if every process in the group has already exited.
    let _ = kill_process_group(pid, Signal::KILL);
    script.wait()?;
    // A process that outlived the launcher would keep the unit's cgroup alive, and systemd waiting.
    while waitpgid(pid, WaitOptions::empty()).is_ok() {}
    Ok(true)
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
    use super::*;
    use crate::hypervisor::guest_agent::tests::FakeGuest;

    #[test]
    fn a_guest_agent_gets_one_shutdown_request_once_it_has_thawed_its_guest() {
        let guest = FakeGuest::start();
        guest.state().is_frozen = true;
        guest.respond("guest-fsfreeze-thaw", "an invalid response");
        let mut shutdown = AgentShutdown::new(guest.directory());
        let counts = [(); 3].map(|()| {
            shutdown.request();
            while shutdown.attempt.as_ref().is_some_and(|attempt| !attempt.is_finished()) {
                thread::yield_now();
            }
            guest.state().commands.iter().filter(|command| *command == "guest-shutdown").count()
        });
        assert_eq!(counts, [0, 1, 1]);
    }

    /// Spawns a process that runs until it is killed.
    fn spawn_idle_process() -> (Child, OwnedFd) {
        let child = Command::new("tail").args(["-f", "/dev/null"]).spawn().unwrap();
        let fd = pidfd_open(Pid::from_child(&child), PidfdFlags::empty()).unwrap();
        (child, fd)
    }

    fn script_request(program: &str, argument: &str) -> Result<ShutdownRequest, LauncherError> {
        let child = Command::new(program).arg(argument).process_group(0).spawn();
        let script = child.map_err(|source| LauncherError::Execute { program: program.into(), source })?;
        Ok(ShutdownRequest { is_delivered: false, script: Some(script) })
    }

    fn distant_deadline() -> Instant {
        Instant::now() + Duration::from_secs(300)
    }

    fn failed(source: io::Error) -> LauncherError {
        LauncherError::Wait { pid: 0, source }
    }

    #[test]
    fn a_stop_returns_when_the_main_process_exits() {
        let (mut child, main) = spawn_idle_process();
        let pid = child.id().to_string();
        assert_eq!(
            wait_for_main(&main, distant_deadline(), || script_request("kill", &pid), failed).unwrap(),
            ExitCause::Shutdown
        );
        assert!(child.try_wait().unwrap().is_some());
    }

    #[test]
    fn a_guest_that_ignores_the_request_is_killed_after_the_timeout() {
        let (mut child, main) = spawn_idle_process();
        let deadline = Instant::now() + Duration::from_millis(50);
        let outcome =
            wait_for_main(&main, deadline, || Ok(ShutdownRequest { is_delivered: true, script: None }), failed);
        assert_eq!(outcome.unwrap(), ExitCause::StopTimeout);
        assert!(Instant::now() >= deadline && child.try_wait().unwrap().is_none());
        kill(&main).unwrap();
        assert!(child.try_wait().unwrap().is_some());
    }

    #[test]
    fn an_undeliverable_shutdown_request_leaves_the_kill_to_systemd() {
        let (mut child, main) = spawn_idle_process();
        let outcome = wait_for_main(&main, distant_deadline(), || script_request("false", ""), failed);
        assert_eq!(outcome.unwrap(), ExitCause::NoShutdownRequest);
        let outcome = wait_for_main(
            &main,
            distant_deadline(),
            || Ok(ShutdownRequest { is_delivered: false, script: None }),
            failed,
        );
        assert_eq!(outcome.unwrap(), ExitCause::NoShutdownRequest);
        assert!(child.try_wait().unwrap().is_none());
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
