//! Shows the point to which a restore or rollback returns, and asks before it does.

use std::process::ExitCode;

use blixard_daemon::volume_jobs::JobId;
use blixard_daemon::volume_jobs::plan::{add_step, planning};
use blixard_proto::api::{OperationPlan, VolumeJob};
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
            ensure_understood(request, point.as_ref())?;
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

/// Fails if the agent that has `planned` a copy has dropped its field `replace`. Such an agent would look for the
/// snapshot among those of the other VM.
fn ensure_understood(request: &Request, planned: Option<&VolumeJob>) -> Result<(), CliError> {
    if planned.and_then(|job| job.spec.as_ref()?.replace) == request.spec.replace {
        return Ok(());
    }
    Err(CliError::Rpc(tonic::Status::failed_precondition(format!(
        "the agent of {} is too old for --replace, and for --as with a snapshot; hint: upgrade all hosts",
        request.host
    ))))
}

#[cfg(test)]
mod tests {
    use blixard_proto::api::VolumeJobSpec;

    use super::*;

    #[test]
    fn a_copy_is_not_requested_from_an_agent_that_would_misread_it() {
        let old = VolumeJob { spec: Some(VolumeJobSpec::default()), ..VolumeJob::default() };
        for replace in [None, Some(false), Some(true)] {
            let spec = VolumeJobSpec { replace, ..VolumeJobSpec::default() };
            let new = VolumeJob { spec: Some(spec.clone()), ..VolumeJob::default() };
            let request = Request { host: "alpha".to_owned(), id: JobId::random(), spec };
            ensure_understood(&request, Some(&new)).unwrap();
            assert_eq!(ensure_understood(&request, Some(&old)).is_ok(), replace.is_none());
            assert_eq!(ensure_understood(&request, None).is_ok(), replace.is_none());
        }
    }
}
