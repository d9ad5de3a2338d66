//! Sets the clocks of guests that have resumed.
//!
//! Whoever ends a pause writes a marker. It stays until the attempts have ended, so a restarted agent repeats them.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use blixard_model::types::InstanceId;
use blixard_model::unit::{GuestAccess, Observed};
use tokio::task::JoinHandle;

use crate::guest::exec::{self, ExecConnection, ExecError};
use crate::guest::{agent_exec, network};
use crate::hypervisor::guest_agent::{GuestAgent, GuestAgentError};
use crate::run_dir::RunDir;

/// Timeout for a command that sets the guest's clock.
const CLOCK_COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a guest's clock is set while the duration of a login keeps changing.
const MAX_CLOCK_STEPS: usize = 3;
/// How often the host tries to reach a resumed guest. On a busy host, all guests resume at once after an outage.
const MAX_ATTEMPTS: u32 = 20;
/// Each delay between attempts is longer than the previous one by this much.
const DELAY_STEP: Duration = Duration::from_secs(1);

/// For each instance, when the marker was written that this agent has last acted on.
#[derive(Debug, Default)]
pub(super) struct ClockSyncs(Mutex<BTreeMap<InstanceId, Option<SystemTime>>>);

impl ClockSyncs {
    /// Sets the clocks of the guests that have a new marker and are not paused.
    pub(super) fn spawn_due(&self, run_dir: &RunDir, observed: &Observed) {
        self.begun().retain(|instance, _| observed.vms.contains_key(instance));
        for instance in observed.vms.keys().filter(|instance| !observed.paused.contains(*instance)) {
            let marked_at = written_at(&run_dir.vm_clock_behind(instance));
            let is_new = marked_at.is_some() && self.begun().get(instance) != Some(&marked_at);
            if is_new {
                drop(self.spawn(run_dir, instance));
            }
        }
    }

    pub(super) fn spawn(&self, run_dir: &RunDir, instance: &InstanceId) -> JoinHandle<()> {
        let marker = run_dir.vm_clock_behind(instance).into_path();
        let marked_at = written_at(&marker);
        self.begun().insert(instance.clone(), marked_at);
        let run_dir = run_dir.clone();
        let instance = instance.clone();
        tokio::spawn(async move {
            let result = until_answered(&marker, marked_at, DELAY_STEP, || set_clock(&run_dir, &instance)).await;
            if let Err(error) = result {
                tracing::warn!(%instance, %error, "cannot set the clock of a resumed guest");
            }
        })
    }

    fn begun(&self) -> MutexGuard<'_, BTreeMap<InstanceId, Option<SystemTime>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn written_at(marker: &Path) -> Option<SystemTime> {
    marker.metadata().and_then(|file| file.modified()).ok()
}

/// Repeats an attempt that the guest did not answer, and then removes the marker. Ends early if the marker changes,
/// because the guest has exited or a later pause has its own attempts.
async fn until_answered<F>(
    marker: &Path,
    marked_at: Option<SystemTime>,
    delay_step: Duration,
    attempt: impl Fn() -> F,
) -> Result<(), ExecError>
where
    F: Future<Output = Result<(), ExecError>>,
{
    let mut result = attempt().await;
    for failures in 1..MAX_ATTEMPTS {
        if !result.as_ref().is_err_and(is_temporary) {
            break;
        }
        tokio::time::sleep(delay_step * failures).await;
        if written_at(marker) != marked_at {
            return Ok(());
        }
        result = attempt().await;
    }
    if written_at(marker) == marked_at {
        _ = std::fs::remove_file(marker);
    }
    result
}

fn is_temporary(error: &ExecError) -> bool {
    matches!(
        error,
        ExecError::NoAddress
            | ExecError::Unreachable(_)
            | ExecError::TimedOut(_)
            | ExecError::Disconnected
            | ExecError::GuestAgent(GuestAgentError::Unreachable(_) | GuestAgentError::Frozen(_))
    )
}

/// Sets the guest's wall clock to the host's. A hypervisor's pause may stop it, and nothing in the guest notices.
async fn set_clock(run_dir: &RunDir, instance: &InstanceId) -> Result<(), ExecError> {
    let access = network::guest_access(run_dir, instance);
    match &access.guest_agent {
        Some(directory) => agent_exec::call(directory, GuestAgent::set_clock).await.map_err(ExecError::GuestAgent),
        None if access.login.exists() => set_clock_by_login(&access).await,
        None => Ok(()),
    }
}

async fn set_clock_by_login(access: &GuestAccess) -> Result<(), ExecError> {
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
    exec::run(access, command, CLOCK_COMMAND_TIMEOUT, ExecConnection::Dedicated).await.map(|()| began.elapsed())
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
    async fn outcome(failures: u32, error: fn() -> ExecError) -> (bool, u32) {
        let file = tempfile::NamedTempFile::new().unwrap();
        let marker = file.path();
        let attempts = Cell::new(0);
        let attempt = || {
            assert!(marker.exists(), "a restarted agent must find the marker");
            std::future::ready(if attempts.replace(attempts.get() + 1) < failures { Err(error()) } else { Ok(()) })
        };
        let result = until_answered(marker, written_at(marker), Duration::ZERO, attempt).await;
        assert!(!marker.exists());
        (result.is_ok(), attempts.get())
    }

    #[tokio::test]
    async fn the_clock_of_a_slow_guest_is_set_once_it_answers() {
        assert_eq!(outcome(2, || ExecError::TimedOut(CLOCK_COMMAND_TIMEOUT)).await, (true, 3));
        let silent = || ExecError::GuestAgent(GuestAgentError::Unreachable(std::io::ErrorKind::TimedOut.into()));
        assert_eq!(outcome(u32::MAX, silent).await, (false, MAX_ATTEMPTS));
        assert_eq!(outcome(1, || ExecError::NoKey).await, (false, 1));
    }

    #[tokio::test]
    async fn the_marker_of_a_later_pause_is_kept() {
        let marker = tempfile::NamedTempFile::new().unwrap();
        until_answered(marker.path(), Some(UNIX_EPOCH), Duration::ZERO, || std::future::ready(Ok(()))).await.unwrap();
        assert!(marker.path().exists());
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
