//! Liveness checks. A guest that has passed its check and then keeps failing it is restarted.
//!
//! A guest that has failed for long enough is always in the [`Verdicts`]: it is dead, or its restart is suppressed.

use std::collections::BTreeMap;
use std::fs;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use blixard_model::health::CheckTarget;
use blixard_model::types::{BootTime, InstanceId};
use blixard_model::unit::GuestAccess;
use blixard_sys::boot_time;
use tokio::sync::{Notify, watch};

use super::failures::{DEFAULT_WINDOW, Failures};
use super::{CheckError, FindGuest, Probe, guest_locator, run_check, save};
use crate::guest::exec::ExecError;
use crate::run_dir;

/// Until a guest first passes, the interval between its checks may be as short as this.
const MIN_STARTUP_INTERVAL: Duration = Duration::from_secs(1);
const MAX_STARTUP_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which the duration of an open check is saved for the next agent.
const SAVE_INTERVAL: Duration = Duration::from_millis(500);

/// Why a guest that fails its liveness check is not restarted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Suppressed {
    /// The check has not passed since the guest started or the check was changed, so the guest may be booting.
    NeverPassed,
    /// No other guest of this host passes its check, or none did until recently.
    NetworkFault,
    /// The host cannot run the check, so it knows nothing about the guest.
    CannotCheck,
    /// The guest agent responds, but does not allow commands.
    Forbidden,
    /// The guest was declared dead, and is still running.
    KillFailed,
}

/// The guests that have failed for long enough, each with its last error.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct Verdicts {
    /// The guests to restart now.
    pub dead: BTreeMap<InstanceId, String>,
    pub suppressed: BTreeMap<InstanceId, (Suppressed, String)>,
}

/// What is known about one run of a guest.
#[derive(Clone, Default)]
struct RunStatus {
    has_passed: bool,
    /// When this agent last saw the check pass.
    passed_at: BootTime,
    failures: Failures,
    /// The error of the last check, if this agent has run it.
    error: Option<String>,
    /// Why the last check could not run, if it says nothing about the guest.
    obstacle: Option<Suppressed>,
}

struct CheckedGuest {
    probe: Probe<RunStatus>,
    /// The numbers of failures at which the guest was declared dead for the first time and for the last time.
    killed_at: Option<(u32, u32)>,
}

/// What the checks of all guests show about the host's network.
struct NetworkEvidence {
    /// Whether only one guest has a check that has passed and can run. No other can then show that the network works.
    has_single_witness: bool,
    /// The last time at which any check passed.
    worked_at: BootTime,
    /// The last time at which all guests were failing.
    all_failing_at: BootTime,
}

/// The liveness checks of this host's guests.
pub struct LivenessChecks {
    find: FindGuest,
    guests: BTreeMap<InstanceId, CheckedGuest>,
    /// The last time at which all guests were failing.
    all_failing_at: BootTime,
    /// Makes the passing guests run their checks now, which shows whether the network works.
    recheck: Arc<Notify>,
    changes: watch::Sender<u64>,
}

impl LivenessChecks {
    pub(super) fn new(find: FindGuest, changes: watch::Sender<u64>) -> Self {
        Self { find, guests: BTreeMap::new(), all_failing_at: BootTime(0), recheck: Arc::default(), changes }
    }

    /// Sets the guests whose liveness is checked.
    pub fn set_targets(&mut self, wanted: BTreeMap<InstanceId, CheckTarget>) {
        self.guests.retain(|id, guest| {
            let before = &guest.probe.target;
            let target = wanted.get(id);
            if target.is_none_or(|target| target.check != before.check || target.run != before.run) {
                // Failures from before a pause or a restart, or of another check, do not count.
                let _ = fs::remove_file((self.find)(id).failing);
            }
            target == Some(before)
        });
        for (id, target) in wanted {
            self.guests.entry(id).or_insert_with_key(|id| {
                let find = guest_locator(&self.find, id);
                let (status_tx, status) = watch::channel(saved_status(&target, &find()));
                let recheck = Arc::clone(&self.recheck);
                let changes = self.changes.clone();
                let task = tokio::spawn(watch_liveness(target.clone(), find, status_tx, recheck, changes));
                CheckedGuest { probe: Probe { target, status, task: task.abort_handle() }, killed_at: None }
            });
        }
    }

    /// Returns the guests that have failed for long enough. A guest is returned as dead once for each failed check.
    pub fn verdicts(&mut self) -> Verdicts {
        self.verdicts_at(boot_time::now())
    }

    fn verdicts_at(&mut self, now: BootTime) -> Verdicts {
        let statuses: Vec<RunStatus> = self.guests.values().map(|guest| guest.probe.status.borrow().clone()).collect();
        let network = self.assess_network(&statuses, now);

        let mut verdicts = Verdicts::default();
        for ((id, guest), status) in self.guests.iter_mut().zip(&statuses) {
            let target = &guest.probe.target;
            let error = match &status.error {
                Some(error) if status.is_overdue(target) => error,
                _ => {
                    guest.killed_at = None;
                    continue;
                }
            };

            if let Some(why) = status.suppression(target, &network) {
                verdicts.suppressed.insert(id.clone(), (why, error.clone()));
                continue;
            }

            let failures = status.failures.count;
            let first_kill = guest.killed_at.map_or(failures, |(first, _)| first);
            if guest.killed_at != Some((first_kill, failures)) {
                guest.killed_at = Some((first_kill, failures));
                verdicts.dead.insert(id.clone(), error.clone());
            }

            // The check after a kill may have started before the kill took effect, so only a later one shows a failed
            // kill.
            if failures > first_kill.saturating_add(1) {
                verdicts.suppressed.insert(id.clone(), (Suppressed::KillFailed, error.clone()));
            }
        }
        verdicts
    }

    /// Returns what the guests' checks show about the host's network, and records the time if all of them fail.
    fn assess_network(&mut self, statuses: &[RunStatus], now: BootTime) -> NetworkEvidence {
        // A check that has never passed, or that cannot run, says nothing about the network.
        let witnesses: Vec<_> =
            statuses.iter().filter(|status| status.has_passed && status.obstacle.is_none()).collect();
        if witnesses.len() > 1 && witnesses.iter().all(|status| status.is_failing()) {
            self.all_failing_at = now;
        }

        NetworkEvidence {
            has_single_witness: witnesses.len() == 1,
            worked_at: witnesses.iter().map(|status| status.passed_at).max().unwrap_or_default(),
            all_failing_at: self.all_failing_at,
        }
    }
}

impl RunStatus {
    fn is_overdue(&self, target: &CheckTarget) -> bool {
        if self.has_passed {
            self.failures.is_overdue(target.timing, BootTime(0))
        } else {
            self.failures.count > 0 && self.failures.since.until(self.failures.last) >= DEFAULT_WINDOW
        }
    }

    /// Returns whether a check that has passed before is failing now.
    fn is_failing(&self) -> bool {
        self.has_passed && self.failures.count > 0
    }

    /// Returns why an overdue guest must not be restarted, if there is a reason.
    fn suppression(&self, target: &CheckTarget, network: &NetworkEvidence) -> Option<Suppressed> {
        if self.obstacle.is_some() {
            return self.obstacle;
        }
        if !self.has_passed {
            return Some(Suppressed::NeverPassed);
        }

        // After the network recovers, each guest gets its full time again.
        if !self.failures.is_overdue(target.timing, network.all_failing_at) {
            return Some(Suppressed::NetworkFault);
        }
        // No other guest has passed a check since this one began to fail, so the network may be at fault.
        if !network.has_single_witness && network.worked_at < self.failures.since {
            return Some(Suppressed::NetworkFault);
        }
        None
    }

    /// Records that the check that started at `began` has failed.
    fn record_failure(&mut self, error: &CheckError, began: BootTime) {
        let obstacle = match error {
            CheckError::NotRun(_, ExecError::NoSsh(_)) => Some(Suppressed::CannotCheck),
            CheckError::Forbidden(..) => Some(Suppressed::Forbidden),
            _ => None,
        };

        // Failures of the host do not count against the guest once the host can check again.
        if obstacle != self.obstacle {
            self.failures = Failures::default();
        }

        self.obstacle = obstacle;
        self.failures = self.failures.after_failure(began);
        self.error = Some(error.to_string());
    }
}

/// Returns what earlier agents knew about this run of the guest. The launcher removes both files at each start.
fn saved_status(target: &CheckTarget, access: &GuestAccess) -> RunStatus {
    let has_passed = fs::read_to_string(&access.alive).is_ok_and(|passed| passed == target.check.to_string());
    let saved = run_dir::read::<(String, u32, Failures)>(&access.failing).ok().flatten();
    let own = saved.filter(|(check, run, _)| *check == target.check.to_string() && *run == target.run);
    RunStatus { has_passed, failures: own.map_or_default(|(.., failures)| failures), ..RunStatus::default() }
}

/// Checks a guest until the task is aborted.
async fn watch_liveness(
    target: CheckTarget,
    find: impl Fn() -> GuestAccess,
    status_tx: watch::Sender<RunStatus>,
    recheck: Arc<Notify>,
    changes: watch::Sender<u64>,
) {
    // A busy service may leave a forwarded connection unconfirmed, which must not get its guest killed.
    let find = move || GuestAccess { forwarded_ports: Vec::new(), ..find() };
    let files = find();
    let text = target.check.to_string();
    let timing = target.timing;
    let save_failures = |failures: Failures| save(&files.failing, &(&text, target.run, failures));

    let mut status = status_tx.borrow().clone();
    let mut is_first = true;
    loop {
        let began = boot_time::now();
        let before = status.clone();
        let timeout = before.failures.timeout(timing, began, is_first);
        is_first = false;

        // The agent may exit during the check, so keep saving how long it has waited.
        let mut running = pin!(run_check(&target.check, &find, timeout));
        let result = loop {
            match tokio::time::timeout(SAVE_INTERVAL, &mut running).await {
                Ok(result) => break result,
                Err(_) => save_failures(before.failures.if_interrupted(began, boot_time::now())),
            }
        };

        let now = boot_time::now();
        if let Err(error) = result {
            status.record_failure(&error, began);
            save_failures(status.failures);
            // The network may be at fault, which the checks of the other guests show.
            if status.has_passed && status.failures.count == 1 {
                recheck.notify_waiters();
            }
        } else {
            let _ = fs::remove_file(&files.failing);
            if !status.has_passed {
                // If this fails, the next agent waits for a first success again, and reports that.
                let _ = fs::write(&files.alive, &text);
            }
            let failures = Failures::after_success(began.until(now));
            status = RunStatus { has_passed: true, passed_at: now, failures, ..RunStatus::default() };
        }

        status_tx.send_replace(status.clone());
        if status.is_overdue(&target) || before.is_overdue(&target) || status.is_failing() != before.is_failing() {
            changes.send_modify(|count| *count += 1);
        }

        let pause = if status.has_passed || status.is_overdue(&target) {
            timing.interval()
        } else {
            // A slow guest gets a longer pause.
            began.until(now).clamp(MIN_STARTUP_INTERVAL, MAX_STARTUP_INTERVAL)
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = recheck.notified(), if status.error.is_none() => {}
        }
    }
}

#[cfg(test)]
mod tests;
