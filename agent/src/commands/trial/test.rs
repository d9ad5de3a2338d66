//! `blixard plan --rehearse` and `blixard volume verify --boot`: tests that boot copies, one at a time on each host.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::pin::pin;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use blixard_model::types::{InstanceId, VmName};
use blixard_model::untrusted::escape;
use blixard_proto::api as proto;
use blixard_proto::state::{JobState, VolumeOperation};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::job::{self, TrialJob};
use super::narrator::Narrator;
use crate::commands::volume::meter::interrupted;
use crate::commands::volume::request::VolumeJobRequest;
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;
use crate::output::json::some;
use crate::output::volumes::progress;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Unlike 1, neither status can mean that the command itself has failed.
const EXIT_NOT_RUN: u8 = 3;
const EXIT_FAILED: u8 = 4;

/// From best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Verdict {
    Passed,
    NotRun,
    Failed,
}

struct Finished {
    job: proto::VolumeJob,
    status: proto::TrialStatus,
}

impl Finished {
    fn verdict(&self) -> Verdict {
        match self.job.state() {
            Some(JobState::Succeeded) => Verdict::Passed,
            _ if self.status.has_failed_test => Verdict::Failed,
            _ => Verdict::NotRun,
        }
    }

    fn result(&self) -> &'static str {
        match self.verdict() {
            Verdict::Passed => "passed",
            Verdict::Failed => "failed",
            Verdict::NotRun if self.job.operation() == Some(VolumeOperation::Rehearse) => "not rehearsed",
            Verdict::NotRun => "not tested",
        }
    }

    fn text(&self) -> String {
        let proto::VolumeJob { message, hint, warnings, .. } = &self.job;
        let headline = format!("{}: {}: {message}", self.job.instance().unwrap_or_default(), self.result());
        let log = self.status.log.iter().map(|line| format!("  {line}"));
        let hint = some(hint).map(|hint| format!("  hint: {hint}"));
        let warnings = warnings.iter().map(|warning| format!("  warning: {warning}"));
        std::iter::once(headline).chain(log).chain(warnings).chain(hint).map(|line| escape(&line) + "\n").collect()
    }

    fn json(&self) -> Value {
        json!({
            "instance": self.job.instance(),
            "node": self.job.host,
            "result": self.result().replace(' ', "-"),
            "message": self.job.message,
            "hint": some(&self.job.hint),
            "log": self.status.log,
        })
    }
}

pub struct Results(Vec<Finished>);

impl Results {
    pub fn json(&self) -> Value {
        self.0.iter().map(Finished::json).collect()
    }

    pub fn exit_status(&self) -> ExitCode {
        match self.0.iter().map(Finished::verdict).max() {
            None | Some(Verdict::Passed) => ExitCode::SUCCESS,
            Some(Verdict::NotRun) => ExitCode::from(EXIT_NOT_RUN),
            Some(Verdict::Failed) => ExitCode::from(EXIT_FAILED),
        }
    }
}

/// Rehearses the VMs that `manifest` changes, and prints each result. Unless `only` is empty, it names them.
pub async fn rehearse(manifest: Vec<u8>, only: &[VmName], options: &WriteOptions) -> Result<Results, CliError> {
    let request = proto::PlanTrialsRequest { instance: String::new(), manifest };
    let mut jobs = job::plan(request, VolumeOperation::Rehearse, options).await?;
    if !only.is_empty() {
        jobs.retain(|job| job.request.spec.instance.parse::<InstanceId>().is_ok_and(|id| only.contains(&id.vm)));
    }

    let names: Vec<_> = jobs.iter().map(|job| job.request.spec.instance.as_str()).collect();
    options.output.print_progress(&match names[..] {
        [] => "\nNothing to rehearse: no existing VM gets another system or readiness check.\n".to_owned(),
        _ => format!("\nRehearsing {}\n", names.join(", ")),
    })?;
    run(jobs.into_iter().map(|job| (job.request, Ok(job.trial))).collect(), options).await
}

/// Boots the backups that these jobs would verify.
pub async fn boot_backups(requests: Vec<VolumeJobRequest>, options: &WriteOptions) -> CliResult {
    let mut jobs = Vec::new();
    for mut request in requests {
        request.spec.operation = VolumeOperation::BootBackup.to_string();
        let trial = job::plan_one(&request.spec.instance, options).await.map(|job| job.trial);
        jobs.push((request, trial));
    }
    let results = run(jobs, options).await?;
    let passed = results.0.iter().filter(|finished| finished.verdict() == Verdict::Passed).count();
    let summary = format!("{passed} of {} backups have passed", results.0.len());
    let _ = options.output.print_result(&summary, || json!({ "tests": results.json() }))?;
    Ok(results.exit_status())
}

async fn run(
    jobs: Vec<(VolumeJobRequest, Result<proto::TrialSpec, CliError>)>,
    options: &WriteOptions,
) -> Result<Results, CliError> {
    let mut by_host = BTreeMap::<_, Vec<_>>::new();
    for job in jobs {
        by_host.entry(job.0.host.clone()).or_default().push(job);
    }
    let is_interrupted = Cell::new(false);
    let run_in_turn = async |jobs: Vec<(VolumeJobRequest, Result<_, CliError>)>| {
        let mut results = Vec::new();
        for (request, trial) in jobs.into_iter().take_while(|_| !is_interrupted.get()) {
            let mut copy = match trial {
                Ok(trial) => TrialJob::start(options.path(), request, trial).await?,
                Err(error) if error.is_denied() => return Err(error),
                Err(error) => TrialJob::refused(options.path(), request, &error),
            };
            follow(&mut copy, &is_interrupted).await;
            copy.end().await;

            let finished = Finished { job: copy.job, status: copy.status };
            options.output.print_progress(&finished.text())?;
            results.push(finished);
        }
        Ok::<_, CliError>(results)
    };
    let mut all = pin!(try_join_all(by_host.into_values().map(run_in_turn)));
    tokio::select! {
        results = &mut all => Ok(Results(results?.into_iter().flatten().collect())),
        () = interrupted() => {
            is_interrupted.set(true);
            all.await.and(Err(CliError::Aborted("the tests were interrupted".to_owned())))
        }
    }
}

/// Keeps a job alive and reports its progress on standard error, until it has finished or the command is interrupted.
async fn follow(copy: &mut TrialJob<'_>, is_interrupted: &Cell<bool>) {
    let mut narrator = Narrator::new(Instant::now());
    while !copy.job.is_finished() && !is_interrupted.get() {
        let job = &copy.job;
        let activity = job.progress.as_ref().map_or_else(|| job.state.clone(), progress);
        if let Some(line) = narrator.line(&copy.status, &activity, Instant::now()) {
            let line = format!("{} on {}: {line}", job.instance().unwrap_or_default(), job.host);
            // The terminal may have been closed.
            _ = writeln!(io::stderr(), "{}", escape(&line));
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        copy.renew().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_job_that_has_succeeded_has_passed_and_the_worst_result_is_the_exit_status() {
        let finished = |state: &str, has_failed_test| Finished {
            job: proto::VolumeJob { state: state.to_owned(), ..<_>::default() },
            status: proto::TrialStatus { has_failed_test, readiness: "ready".to_owned(), ..<_>::default() },
        };
        for state in ["failed", "cancelled", "of a later release", ""] {
            let results = Results(vec![finished("succeeded", false), finished(state, false)]);
            assert_eq!(results.exit_status(), ExitCode::from(EXIT_NOT_RUN), "{state}");
        }
        let results = Results(vec![finished("failed", true), finished("failed", false)]);
        assert_eq!(results.exit_status(), ExitCode::from(EXIT_FAILED));
        assert_eq!(Results(vec![finished("succeeded", false)]).exit_status(), ExitCode::SUCCESS);
    }
}
