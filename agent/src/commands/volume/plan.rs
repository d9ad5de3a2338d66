//! Shows the point to which a restore or rollback returns, and asks before it does.

use std::process::ExitCode;

use blixard_daemon::volume_jobs::JobId;
use blixard_daemon::volume_jobs::plan::{add_step, planning};
use blixard_proto::api::OperationPlan;
use blixard_proto::state::JobState;

use super::request::{Place, VolumeJobRequest, Wait, print_outcome};
use crate::confirm::ConfirmOptions;
use crate::error::CliResult;
use crate::options::{WaitByDefault, WriteOptions};

impl Place {
    /// Runs jobs that replace volumes, with the points that the plan has shown. `what` is the operation in words, such
    /// as "restore db".
    pub async fn replace(
        &self,
        requests: Vec<VolumeJobRequest>,
        what: &str,
        confirm: ConfirmOptions,
        wait: WaitByDefault,
        options: &WriteOptions,
    ) -> CliResult {
        self.replace_as_part_of(OperationPlan::default(), requests, what, confirm, wait, options).await
    }

    /// Like [`Self::replace`], for an operation that also does what `plan` says.
    pub async fn replace_as_part_of(
        &self,
        mut plan: OperationPlan,
        mut requests: Vec<VolumeJobRequest>,
        what: &str,
        confirm: ConfirmOptions,
        wait: WaitByDefault,
        options: &WriteOptions,
    ) -> CliResult {
        for request in &mut requests {
            let planning =
                VolumeJobRequest { host: request.host.clone(), id: JobId::random(), spec: planning(&request.spec) };
            let mut jobs = self.run(vec![planning], Wait::UntilFinished, options, |_| Ok(())).await?;
            let mut planned = jobs.pop().expect("each request has a job");
            if planned.state() != Some(JobState::Succeeded) {
                return print_outcome(&planned, options.output).map(|_| ExitCode::FAILURE);
            }
            add_step(&mut plan, &request.host, &request.spec, &planned);
            if let Some(backup) = planned.backups.pop() {
                // If that one is removed meanwhile, the job must fail instead of taking another.
                request.spec.name = backup.name;
                request.spec.until = 0;
            }
        }
        if !confirm.confirm_plan(what, &plan, options.output).await? {
            return Ok(ExitCode::SUCCESS);
        }
        self.run_all(requests, wait.into(), options).await
    }
}
