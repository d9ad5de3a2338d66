//! Pausing and resuming a VM, and setting its guest's clock afterwards.
//!
//! The launcher pauses the VM from a separate unit, because only the VM's user may use the hypervisor's control socket.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use blixard_core::types::InstanceId;
use blixard_core::unit::{GuestAccess, Observed, VmUnit};
use tokio::task::JoinHandle;

use super::{Systemd, UnitsError};
use crate::guest::exec::{self, Connection, ExecError};
use crate::guest::{agent_exec, network};
use crate::guest_monitor::GuestFaults;
use crate::hypervisor::guest_agent::{GuestAgent, GuestAgentError};
use crate::hypervisor::holds::{Hold, Holds};
use crate::nix::NixStore;
use crate::{fence, guest_monitor};

/// Timeout for a command that sets the guest's clock.
const CLOCK_COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a guest's clock is set while the duration of a login keeps changing.
const MAX_CLOCK_STEPS: usize = 3;
/// How often the host tries to reach a resumed guest over SSH. Each attempt waits up to 15 s for a connection.
const MAX_CLOCK_LOGINS: usize = 8;
/// How long a resume waits for the clock to be set. A slower guest gets it in the background.
const CLOCK_SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a resume waits for the guest monitor to see the guest running.
const SPACE_TIMEOUT: Duration = Duration::from_secs(6);

impl<N: NixStore> Systemd<N> {
    pub(super) async fn set_paused(&self, vm: &VmUnit, paused: bool) -> Result<(), UnitsError> {
        let instance = &vm.instance;
        let action = if paused { "pause" } else { "resume" };
        if fence::is_suspended(instance) {
            return Err(UnitsError::Suspended { instance: instance.clone() });
        }
        let unit = format!("blixard-{action}@{instance}.service");
        let holds = Holds::of(&self.run_dir, instance);
        let was_paused = holds.has(Hold::Operator);
        let result = self.services.bus.job("StartUnit", &(&*unit, "replace")).await;
        self.services.bus.touch();
        match result {
            Ok(result) if result == "done" => {}
            Ok(_) if holds.awaits_relay() => {
                return Err(UnitsError::HeldByRelay { action, instance: instance.clone() });
            }
            Ok(_) => return Err(UnitsError::Pause { action, instance: instance.clone(), unit }),
            Err(source) => return Err(UnitsError::Start { unit, source }),
        }
        if paused {
            return Ok(());
        }
        if holds.has(Hold::Backup) {
            return Err(UnitsError::HeldForBackup { instance: instance.clone() });
        }
        self.confirm_writes(vm).await?;
        if was_paused {
            let _ = tokio::time::timeout(CLOCK_SYNC_TIMEOUT, self.spawn_clock_sync(instance)).await;
        }
        Ok(())
    }

    /// Fails if a resumed guest still cannot write: QEMU accepts the resume, and pauses the guest again.
    async fn confirm_writes(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        let mut changes = self.services.bus.changes();
        let deadline = tokio::time::Instant::now() + SPACE_TIMEOUT;
        let obstacle = || {
            let instance = vm.instance.clone();
            match GuestFaults::read(&self.run_dir, &instance) {
                GuestFaults { full: Some(full), .. } => Some(UnitsError::DiskFull { instance, image: full.image }),
                GuestFaults { error: Some(error), .. } if error.is_paused => {
                    Some(UnitsError::DiskError { instance, image: error.image })
                }
                _ => None,
            }
        };
        if obstacle().is_some() {
            // An operator may have stopped the service.
            let _ = guest_monitor::request(&self.run_dir, vm);
        }
        while let Some(error) = obstacle() {
            if !matches!(tokio::time::timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Sets the clocks of the guests that have resumed without a request, possibly while the agent was down.
    pub(super) fn set_clocks_behind(&self, observed: &Observed) {
        for instance in observed.vms.keys().filter(|instance| !observed.paused.contains(*instance)) {
            if std::fs::remove_file(self.run_dir.vm_clock_behind(instance)).is_ok() {
                drop(self.spawn_clock_sync(instance));
            }
        }
    }

    fn spawn_clock_sync(&self, instance: &InstanceId) -> JoinHandle<()> {
        let access = network::guest_access(&self.run_dir, instance);
        let instance = instance.clone();
        tokio::spawn(async move {
            let result = match &access.guest_agent {
                Some(directory) => set_clock_by_agent(directory).await,
                None if access.login.exists() => until_answered(|| set_clock(&access)).await,
                None => Ok(()),
            };
            if let Err(error) = result {
                tracing::warn!(%instance, %error, "cannot set the clock of a resumed guest");
            }
        })
    }
}

/// A guest that has just resumed may miss the first attempt. One that misses all of them runs no guest agent.
async fn set_clock_by_agent(directory: &Path) -> Result<(), ExecError> {
    for _ in 0..MAX_CLOCK_STEPS {
        match agent_exec::call(directory, GuestAgent::set_clock).await {
            Err(GuestAgentError::Unreachable(_) | GuestAgentError::Frozen(_)) => {}
            result => return result.map_err(ExecError::GuestAgent),
        }
    }
    Ok(())
}

/// Repeats an attempt that the guest did not answer in time. On a busy host, all guests resume at once after an outage.
async fn until_answered<F>(attempt: impl Fn() -> F) -> Result<(), ExecError>
where
    F: Future<Output = Result<(), ExecError>>,
{
    for _ in 1..MAX_CLOCK_LOGINS {
        match attempt().await {
            Err(ExecError::Unreachable(_) | ExecError::TimedOut(_) | ExecError::Disconnected) => {}
            result => return result,
        }
    }
    attempt().await
}

/// Sets the guest's wall clock to the host's. A hypervisor's pause may stop it, and nothing in the guest notices.
async fn set_clock(access: &GuestAccess) -> Result<(), ExecError> {
    // Each login measures how late the next one's command will run. A guest that has just resumed is slow at first.
    let mut delay = time_command(access, "true").await?;
    for _ in 0..MAX_CLOCK_STEPS {
        let then = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() + delay;
        let step = step_command((then + Duration::from_millis(500)).as_secs());
        let expected = std::mem::replace(&mut delay, time_command(access, &step).await?);
        if delay.abs_diff(expected) < Duration::from_millis(500) {
            break;
        }
    }
    Ok(())
}

async fn time_command(access: &GuestAccess, command: &str) -> Result<Duration, ExecError> {
    let began = Instant::now();
    exec::run(access, command, CLOCK_COMMAND_TIMEOUT, Connection::Dedicated).await.map(|()| began.elapsed())
}

/// Returns a command that steps the clock to `seconds`, unless it is as close as this method can get.
fn step_command(seconds: u64) -> String {
    format!("off=$(($(date +%s) - {seconds})); [ ${{off#-}} -le 1 ] || date -u -s @{seconds}")
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Returns whether the clock of a guest that fails at first was set, and the number of attempts.
    async fn outcome(failures: usize, error: fn() -> ExecError) -> (bool, usize) {
        let attempts = Cell::new(0);
        let attempt = || async { if attempts.replace(attempts.get() + 1) < failures { Err(error()) } else { Ok(()) } };
        (until_answered(attempt).await.is_ok(), attempts.get())
    }

    #[tokio::test]
    async fn the_clock_of_a_slow_guest_is_set_once_it_answers() {
        let slow = || ExecError::TimedOut(CLOCK_COMMAND_TIMEOUT);
        assert_eq!(outcome(2, slow).await, (true, 3));
        assert_eq!(outcome(usize::MAX, slow).await, (false, MAX_CLOCK_LOGINS));
        assert_eq!(outcome(1, || ExecError::NoKey).await, (false, 1));
    }

    #[test]
    fn only_a_clock_that_is_wrong_is_stepped() {
        let stepped = |guest_seconds: u64| {
            let date = format!(r#"date() {{ if [ "$1" = +%s ]; then echo {guest_seconds}; else echo "$3"; fi; }}"#);
            let ran =
                std::process::Command::new("sh").arg("-c").arg(format!("{date}; {}", step_command(1000))).output();
            String::from_utf8(ran.unwrap().stdout).unwrap()
        };
        assert_eq!([400, 999, 1001, 1002].map(stepped), ["@1000\n", "", "", "@1000\n"]);
    }
}
