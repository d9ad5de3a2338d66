//! Shows the point to which a restore or rollback returns, and asks before it does.

use std::process::ExitCode;

use blixard_daemon::volume_jobs::JobId;
use blixard_daemon::volume_jobs::plan::{add_step, planning};
use blixard_proto::api::OperationPlan;
use blixard_proto::state::JobState;

use super::request::{Place, Request, Wait, print_outcome};
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::{WaitByDefault, WriteOptions};

impl Place {
    /// Runs jobs that replace volumes, with the points that the plan has shown. `what` is the operation in words, such
    /// as "restore db".
    pub async fn replace(
        &self,
        mut requests: Vec<Request>,
        what: &str,
        confirm: ConfirmOptions,
        wait: WaitByDefault,
        options: &WriteOptions,
    ) -> CliResult {
        let mut plan = OperationPlan::default();
        for request in &mut requests {
            let planning = Request { host: request.host.clone(), id: JobId::random(), spec: planning(&request.spec) };
            let point = match self.run(vec![planning], Wait::UntilFinished, options, |_| Ok(())).await {
                Ok(mut jobs) => jobs.pop(),
                Err(error) if error.is_unknown_job() && confirm.dry_run => return Err(CliError::NoPlan),
                Err(error) if error.is_unknown_job() => None,
                Err(error) => return Err(error),
            };
            if let Some(job) = point.as_ref().filter(|job| job.state() != Some(JobState::Succeeded)) {
                return print_outcome(job, options.output).map(|_| ExitCode::FAILURE);
            }
            add_step(&mut plan, &request.host, &request.spec, point.as_ref());
            if let Some(backup) = point.and_then(|mut job| job.backups.pop()) {
                request.spec.name = backup.name;
            }
        }
        if !confirm.confirm_plan(what, &plan, options.output).await? {
            return Ok(ExitCode::SUCCESS);
        }
        self.run_all(requests, wait.into(), options).await
    }
}
