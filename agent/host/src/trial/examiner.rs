//! Checks the guest of a copy until there is a verdict, and collects the evidence of a failure.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use blixard_model::types::HealthCheck;
use blixard_model::unit::GuestAccess;
use blixard_model::untrusted::abbreviate;
use blixard_sys::duration::age;

use super::attach::Output;
use super::console::ConsoleReader;
use super::data_check::{self, DataState};
use super::protocol::{SandboxPlan, SandboxReport, Symptom, Test, TrialFailure};
use super::sandbox::JobConnection;
use super::verdict::{BootVerdict, CheckResult, Judge};
use crate::guest::units::{self, FaultyUnits, LOG_LINES, MAX_LOGGED_UNITS};
use crate::health::{CheckError, CheckFailure, run_check};
use crate::runner::data_directories::UnusedDirectory;

/// The pause between two checks is as long as the last one took, within these limits.
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// How often a guest whose check fails is asked for its faulty units.
const UNITS_INTERVAL: Duration = Duration::from_secs(5);
const MAX_LINE_BYTES: usize = 300;

pub struct Examiner<'a> {
    pub plan: &'a SandboxPlan,
    pub access: &'a GuestAccess,
    pub console: &'a Output,
    pub console_reader: &'a Mutex<ConsoleReader>,
    pub job: &'a JobConnection,
}

impl Examiner<'_> {
    /// Returns the report with the verdict.
    pub async fn verdict(&self) -> SandboxReport {
        let Some(check) = &self.plan.system.unit.ready else {
            // A control without a check gets this long to boot.
            tokio::time::sleep(self.plan.system.settle).await;
            return SandboxReport::Unchecked;
        };

        let readiness = tokio::select! {
            readiness = self.await_readiness(check) => readiness,
            reason = self.await_dead_end() => {
                let log = last_lines(&self.console.tail());
                let symptom = Symptom::Stuck;
                return SandboxReport::Unready(TrialFailure { detail: reason.clone(), reason, symptom, units: Vec::new(), log });
            }
        };
        if let Some(test) = &self.plan.test
            && let Some(report) = self.check_data(test, readiness.is_ok()).await
        {
            return report;
        }

        match readiness {
            Err(failure) => SandboxReport::Unready(self.with_evidence(failure).await),
            Ok(()) => match &self.plan.test {
                Some(test) => self.verdict_of_ready_guest(test).await,
                None => SandboxReport::Ready,
            },
        }
    }

    async fn verdict_of_ready_guest(&self, test: &Test) -> SandboxReport {
        let broken = FaultyUnits::read(self.access).await.unwrap_or_default().broken;

        // A migration that has failed has used the old files too, and a service also starts with an empty directory.
        if let Some(directory) = test.replaced_directories.first()
            && let Some(unit) = broken.difference(&test.excused_units).next()
        {
            let reason = format!("{unit} failed, so the data in {} may not have been migrated", directory.path);
            let failure =
                TrialFailure { reason, symptom: Symptom::Check(CheckFailure::Units), ..TrialFailure::default() };
            return SandboxReport::Unready(self.with_evidence(failure).await);
        }
        if broken.is_empty() { SandboxReport::Ready } else { SandboxReport::ReadyDespite(broken) }
    }

    async fn await_readiness(&self, check: &HealthCheck) -> Result<(), TrialFailure> {
        let system = &self.plan.system;
        let started = Instant::now();
        let mut judge = Judge::new(system.settle, system.unit.start_timeout(true).expect("there is a default"));
        let mut diagnosis = Diagnosis::new(self.plan.test.as_ref());
        let mut reported = String::new();

        loop {
            let began = Instant::now();
            let checked = run_check(check, &|| self.access.clone(), system.unit.checks.ready.timeout()).await;
            let pause = began.elapsed().clamp(MIN_PAUSE, MAX_PAUSE);
            let (result, reason) = match &checked {
                Ok(()) => {
                    (CheckResult::Passed, format!("the check passes, and must do so for {}", span(system.settle)))
                }
                Err(error) => diagnosis.explain(error, self.access).await,
            };

            match (judge.record(result, started.elapsed()), checked) {
                (None, _) => {}
                (Some(BootVerdict::Unready), Err(error)) => {
                    let is_timeout = result != CheckResult::Broken;
                    let reason =
                        if is_timeout { format!("after {}, {reason}", span(started.elapsed())) } else { reason };
                    return Err(TrialFailure {
                        reason,
                        symptom: Symptom::Check(error.kind()),
                        ..TrialFailure::default()
                    });
                }
                (Some(_), _) => return Ok(()),
            }

            if reason != reported {
                self.job.send(SandboxReport::Waiting(reason.clone())).await;
                reported = reason;
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Returns why the guest will never become ready, once its console shows that.
    async fn await_dead_end(&self) -> String {
        loop {
            tokio::time::sleep(MAX_PAUSE).await;
            let dead_end = self.console_reader.lock().unwrap_or_else(PoisonError::into_inner).dead_end(Instant::now());
            if let Some(reason) = dead_end {
                return reason.to_owned();
            }
        }
    }

    /// Returns the verdict if the guest has left data behind, or is ready and cannot show that it has not.
    async fn check_data(&self, test: &Test, is_ready: bool) -> Option<SandboxReport> {
        let mut doubt = None;
        for directory in &test.replaced_directories {
            let UnusedDirectory { unit, path: old, successors, .. } = directory;
            let new = successors.join(" and ");
            self.job.send(SandboxReport::Waiting(format!("checking that the data in {old} was migrated"))).await;

            match data_check::check(self.access, directory).await {
                Ok(DataState::Migrated) => {}
                // The service of an unready guest may not have come as far as its migration.
                Ok(DataState::Empty) if !is_ready => {}
                Ok(DataState::Fresh | DataState::Empty) => {
                    let reason = if successors.contains(old) {
                        format!("{unit} starts without its data, because another file system is mounted at {old}")
                    } else {
                        format!("{unit} starts on the new directory {new}, and nothing has migrated its data in {old}")
                    };
                    return Some(SandboxReport::Unready(TrialFailure {
                        reason,
                        symptom: Symptom::DataLeftBehind,
                        ..<_>::default()
                    }));
                }
                Ok(DataState::Earlier) if successors.contains(old) => {
                    doubt = Some(format!(
                        "{unit} starts on what another file system has at {old}\nhint: check that this is a current \
                         copy of its data"
                    ));
                }
                Ok(DataState::Earlier) => {
                    doubt = Some(format!(
                        "{unit} ignores its data in {old}, and starts on what {new} had before\nhint: check that \
                         this is current, and not left from an earlier attempt"
                    ));
                }
                Err(error) => doubt = Some(format!("cannot check that the data in {old} is migrated: {error}")),
            }
        }

        // An unready guest has a failure of its own to report.
        if is_ready { doubt.map(SandboxReport::Aborted) } else { None }
    }

    /// Adds the guest's faulty units and their logs. If it has none, or does not say, the log is the end of its console.
    async fn with_evidence(&self, failure: TrialFailure) -> TrialFailure {
        let FaultyUnits { broken, starting } = FaultyUnits::read(self.access).await.unwrap_or_default();
        let mut units = Vec::from_iter(if broken.is_empty() { starting } else { broken });
        if units.is_empty() {
            return TrialFailure { log: last_lines(&self.console.tail()), ..failure };
        }

        // Those that the control lacks come first, because only the first ones get their logs.
        units.sort_by_key(|unit| self.plan.test.as_ref().is_some_and(|test| test.excused_units.contains(unit)));
        let mut log = Vec::new();
        for (number, unit) in units.iter().enumerate() {
            log.push(format!("{}:", abbreviate(unit, MAX_LINE_BYTES)));
            if number < MAX_LOGGED_UNITS {
                let lines = last_lines(units::log_of(self.access, unit).await.as_bytes());
                log.extend(lines.iter().map(|line| format!("  {line}")));
            }
        }
        TrialFailure { units, log, ..failure }
    }
}

/// Explains the failed checks of a guest by the state of its units.
struct Diagnosis<'a> {
    /// `None` for a user's copy, whose guest is not asked.
    test: Option<&'a Test>,
    units: FaultyUnits,
    read_at: Instant,
    /// Since when a unit that is not excused has been broken.
    broken_since: Option<Instant>,
}

impl<'a> Diagnosis<'a> {
    fn new(test: Option<&'a Test>) -> Self {
        Self { test, units: FaultyUnits::default(), read_at: Instant::now(), broken_since: None }
    }

    /// Returns whether a failed check is definite, and its reason.
    async fn explain(&mut self, error: &CheckError, access: &GuestAccess) -> (CheckResult, String) {
        let mut reason = error.to_string();
        if error.is_broken() {
            return (CheckResult::Broken, abbreviate(&reason, MAX_LINE_BYTES));
        }
        let Some(test) = self.test else { return (CheckResult::Failed, abbreviate(&reason, MAX_LINE_BYTES)) };

        if self.read_at.elapsed() >= UNITS_INTERVAL {
            if let Some(units) = FaultyUnits::read(access).await {
                self.units = units;
            }
            self.read_at = Instant::now();
        }

        let broken: Vec<_> = self.units.broken.difference(&test.excused_units).map(String::as_str).collect();
        let starting: Vec<_> = self.units.starting.iter().map(String::as_str).collect();
        // The default check names the units itself.
        if error.kind() != CheckFailure::Units {
            if !broken.is_empty() {
                reason = format!("{} failed, and {reason}", broken.join(", "));
            } else if !starting.is_empty() {
                reason = format!("{reason}; the guest is waiting for {}", starting.join(", "));
            }
        }

        // Another check may pass without the broken unit, once the remaining ones have started.
        let may_pass = broken.is_empty() || error.kind() != CheckFailure::Units && !starting.is_empty();
        self.broken_since = if may_pass { None } else { self.broken_since.or_else(|| Some(Instant::now())) };
        let is_definite = self.broken_since.is_some_and(|since| since.elapsed() >= test.grace);
        let result = if is_definite { CheckResult::Broken } else { CheckResult::Failed };
        (result, abbreviate(&reason, MAX_LINE_BYTES))
    }
}

fn span(time: Duration) -> String {
    age(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

/// Returns the last lines that are not blank, shortened and without colours or control characters.
pub fn last_lines(output: &[u8]) -> Vec<String> {
    let text = anstream::adapter::strip_str(&String::from_utf8_lossy(output)).to_string();
    let lines: Vec<_> = text.lines().map(str::trim_end).filter(|line| !line.is_empty()).collect();
    lines[lines.len().saturating_sub(LOG_LINES)..].iter().map(|line| abbreviate(line, MAX_LINE_BYTES)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_printable() {
        assert_eq!(
            last_lines("[\x1b[0;1;31mFAILED\x1b[0m] a\rb\u{202e}\r\n\n".as_bytes()),
            [r"[FAILED] a\u000db\u202e"]
        );
    }
}
