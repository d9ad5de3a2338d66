//! Requests the shutdown of a guest by every method that its hypervisor supports, and waits for it.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use blixard_model::types::ExitCause;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, kill_process_group, pidfd_open, set_child_subreaper, waitpgid,
};

use super::ControlSocket;
use super::guest_agent::GuestAgent;
use crate::confinement::{Signals, run_beside};
use crate::process::wait;
use crate::runner::Runner;

/// Interval between shutdown requests. They are repeated because a guest that is still booting misses them.
const REQUEST_INTERVAL: Duration = Duration::from_secs(10);
/// How long a hypervisor may take to exit after it has closed its sockets and its view, which fails every request.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for each response of the guest agent.
const GUEST_AGENT_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug, thiserror::Error)]
pub enum ShutdownError {
    #[error("cannot execute {:?}", program.display())]
    Execute { program: PathBuf, source: io::Error },
    #[error("cannot wait for the hypervisor")]
    Wait(#[from] io::Error),
}

/// A running hypervisor.
pub struct RunningHypervisor<'a> {
    pub runner: &'a Runner,
    pub work_dir: &'a Path,
    /// The process of the runner, and a descriptor for it.
    pub pid: Pid,
    pub main: &'a OwnedFd,
    /// Lists the processes that may serve the control socket.
    pub processes: &'a dyn Fn() -> Vec<Pid>,
}

impl RunningHypervisor<'_> {
    /// Returns how the shutdown has ended. The hypervisor has exited only if that is [`ExitCause::Shutdown`]. The calling
    /// thread must be the VM user's.
    pub fn shut_down(&self, deadline: Instant) -> Result<ExitCause, ShutdownError> {
        // Adopt the processes that microvm-shutdown orphans, so that they can be reaped.
        set_child_subreaper(Some(rustix::process::getpid())).map_err(io::Error::from)?;

        let program = self.runner.shutdown_program();
        let mut by_agent = self.runner.has_guest_agent().then(|| AgentShutdown::new(self.work_dir));
        let request = || {
            if let Some(by_agent) = &mut by_agent {
                by_agent.request();
            }
            // Use QMP first: QEMU serves one client at a time, and the script may stay connected.
            let is_delivered = self.request_by_monitor();
            let script = spawn_script(&program, self.work_dir, self.pid)?;
            Ok(ShutdownRequest { is_delivered, script })
        };
        wait_for_main(self.main, deadline, request)
    }

    /// Returns whether the hypervisor is QEMU, and has accepted the request.
    fn request_by_monitor(&self) -> bool {
        if !self.runner.uses_hypervisor("qemu") {
            return false;
        }
        let Some(control) = ControlSocket::find(&(self.processes)(), "qemu", self.work_dir) else { return false };
        let is_delivered = control.power_down().is_ok();

        // The power button needs logind, which runs neither in the initrd nor in emergency mode. systemd itself handles the
        // keys, but another system may reset without a sync. A machine without a keyboard refuses them.
        if is_delivered && self.runner.boots_nixos() {
            _ = control.press_ctrl_alt_del();
        }
        is_delivered
    }
}

/// Starts the runner's `microvm-shutdown` in the hypervisor's view and its own process group. Returns `None` if the runner
/// has no such script, or that view is gone.
fn spawn_script(program: &Path, work_dir: &Path, main: Pid) -> Result<Option<Child>, ShutdownError> {
    if !program.exists() {
        return Ok(None);
    }

    let mut command = Command::new(program);
    command.current_dir(work_dir).env("MAINPID", main.as_raw_nonzero().to_string());
    command.env_remove("NOTIFY_SOCKET").process_group(0);
    match run_beside(main, Signals::Open, || command.spawn()) {
        Ok(spawned) => {
            spawned.map(Some).map_err(|source| ShutdownError::Execute { program: program.to_owned(), source })
        }
        Err(error) => {
            eprintln!("blixard: cannot run microvm-shutdown in the view of its hypervisor: {error}");
            Ok(None)
        }
    }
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
    mut request: impl FnMut() -> Result<ShutdownRequest, ShutdownError>,
) -> Result<ExitCause, ShutdownError> {
    let mut is_requested = false;
    loop {
        let ShutdownRequest { is_delivered, script } = request()?;
        let until = deadline.min(Instant::now() + REQUEST_INTERVAL);
        let has_script_worked = script.map(|script| run_script(script, main, until)).transpose()?;
        is_requested |= is_delivered || has_script_worked == Some(true);
        if wait(&[main], if is_requested { until } else { Instant::now() + EXIT_TIMEOUT })? == [true] {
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
            eprintln!("blixard: microvm-shutdown failed: {status}");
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

    fn script_request(program: &str, argument: &str) -> Result<ShutdownRequest, ShutdownError> {
        let child = Command::new(program).arg(argument).process_group(0).spawn();
        let script = child.map_err(|source| ShutdownError::Execute { program: program.into(), source })?;
        Ok(ShutdownRequest { is_delivered: false, script: Some(script) })
    }

    fn distant_deadline() -> Instant {
        Instant::now() + Duration::from_secs(300)
    }

    #[test]
    fn a_stop_returns_when_the_main_process_exits() {
        let (mut child, main) = spawn_idle_process();
        let pid = child.id().to_string();
        assert_eq!(
            wait_for_main(&main, distant_deadline(), || script_request("kill", &pid)).unwrap(),
            ExitCause::Shutdown
        );
        assert!(child.try_wait().unwrap().is_some());
    }

    #[test]
    fn the_wait_for_a_guest_that_ignores_the_request_ends_at_the_deadline() {
        let (mut child, main) = spawn_idle_process();
        let deadline = Instant::now() + Duration::from_millis(50);
        let outcome = wait_for_main(&main, deadline, || Ok(ShutdownRequest { is_delivered: true, script: None }));
        assert_eq!(outcome.unwrap(), ExitCause::StopTimeout);
        assert!(Instant::now() >= deadline && child.try_wait().unwrap().is_none());
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn a_request_that_fails_because_the_hypervisor_is_exiting_is_not_the_cause() {
        let (mut child, main) = spawn_idle_process();
        let outcome = wait_for_main(&main, distant_deadline(), || {
            child.kill().unwrap();
            Ok(ShutdownRequest { is_delivered: false, script: None })
        });
        assert_eq!(outcome.unwrap(), ExitCause::Shutdown);
        child.wait().unwrap();
    }

    #[test]
    fn an_undeliverable_shutdown_request_leaves_the_kill_to_systemd() {
        let (mut child, main) = spawn_idle_process();
        let outcome = wait_for_main(&main, distant_deadline(), || script_request("false", ""));
        assert_eq!(outcome.unwrap(), ExitCause::NoShutdownRequest);
        let outcome =
            wait_for_main(&main, distant_deadline(), || Ok(ShutdownRequest { is_delivered: false, script: None }));
        assert_eq!(outcome.unwrap(), ExitCause::NoShutdownRequest);
        assert!(child.try_wait().unwrap().is_none());
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
