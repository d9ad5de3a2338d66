//! Shows the point to which a restore or rollback returns, and asks before it does.

use std::process::ExitCode;

use blixard_daemon::volume_jobs::JobId;
use blixard_proto::api::{self as proto, OperationPlan, PlanStep};
use blixard_proto::state::{JobState, VolumeOperation, copy_date};

use super::request::{Place, Request, Wait, print_outcome};
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;

/// Jobs that replace volumes, and how to run them.
pub struct Replacement<'a> {
    pub place: &'a Place,
    pub requests: Vec<Request>,
    /// The operation in words, such as "restore db".
    pub what: String,
    pub confirm: ConfirmOptions,
    pub no_wait: bool,
}

impl Replacement<'_> {
    /// Runs the jobs with the points that the plan has shown.
    pub async fn run(mut self, options: &WriteOptions) -> CliResult {
        let mut plan = OperationPlan::default();
        for request in &mut self.requests {
            let point = match self.place.run(vec![planning(request)], Wait::UntilFinished, options, |_| Ok(())).await {
                Ok(mut jobs) => jobs.pop(),
                Err(error) if error.is_unknown_job() && self.confirm.dry_run => return Err(CliError::NoPlan),
                Err(error) if error.is_unknown_job() => None,
                Err(error) => return Err(error),
            };
            if let Some(job) = point.as_ref().filter(|job| job.state() != Some(JobState::Succeeded)) {
                return print_outcome(job, options.output).map(|_| ExitCode::FAILURE);
            }
            add_step(&mut plan, request, point.as_ref());
            if let Some(backup) = point.and_then(|mut job| job.backups.pop()) {
                request.spec.name = backup.name;
            }
        }
        if plan.destructive {
            plan.notes
                .push("The VM loses all later writes. Its current volumes are set aside, and stay on disk.".into());
        }
        if !self.confirm.confirm_plan(&self.what, &plan, options.output).await? {
            return Ok(ExitCode::SUCCESS);
        }
        self.place.run_all(self.requests, Wait::from_flag(self.no_wait), options).await
    }
}

/// Returns the job that finds out what `request` would use.
fn planning(request: &Request) -> Request {
    let operation = match request.spec.operation() {
        Some(VolumeOperation::Rollback) => VolumeOperation::PlanRollback,
        Some(VolumeOperation::UndoUpdate) => VolumeOperation::PlanUndoUpdate,
        _ => VolumeOperation::PlanRestore,
    };
    let spec = proto::VolumeJobSpec { operation: operation.to_string(), ..request.spec.clone() };
    Request { host: request.host.clone(), id: JobId::random(), spec }
}

/// Adds what `request` does according to the job that has `planned` it. A host with an earlier release cannot plan.
fn add_step(plan: &mut OperationPlan, request: &Request, planned: Option<&proto::VolumeJob>) {
    let spec = &request.spec;
    let noun = if spec.operation() == Some(VolumeOperation::Restore) { "backup" } else { "snapshot" };
    let point = planned.map(|job| job.backups.last());
    let mut why = match point {
        Some(Some(backup)) if backup.created_at == 0 => format!("from {noun} {}", backup.name),
        Some(Some(backup)) => {
            format!("from {noun} {}, made on {} at {}", backup.name, backup.host, copy_date(backup.created_at))
        }
        Some(None) => "keeps its volumes, which the update has not used".to_owned(),
        None if spec.name.is_empty() => {
            format!("from the {noun} that its host chooses; its agent is too old to say which")
        }
        None => format!("from {noun} {}", spec.name),
    };
    if !spec.restore_as.is_empty() {
        why = format!("{why}, as {}-0", spec.restore_as);
    } else if spec.restart {
        why.push_str(", with a restart");
    } else if spec.operation() == Some(VolumeOperation::UndoUpdate) {
        why.push_str("; returns to its previous configuration, with a restart");
    }
    if let Some(backup) = point.flatten() {
        let name = &backup.name;
        let doubts = [
            (!backup.other_cluster.is_empty()).then(|| format!("{name} is from cluster {:.8}", backup.other_cluster)),
            (!backup.damage.is_empty()).then(|| format!("{name} is damaged: {}", backup.damage)),
            backup.unverified.then(|| format!("{name} has not been read since damage was found in its repository")),
        ];
        plan.warnings.extend(doubts.into_iter().flatten());
    }
    plan.warnings.extend(planned.iter().flat_map(|job| job.warnings.clone()));
    plan.destructive |= spec.restore_as.is_empty() && point != Some(None);
    let action = PlanStep::RESTORE.to_owned();
    plan.steps.push(PlanStep { instance: spec.instance.clone(), action, host: request.host.clone(), why });
}
