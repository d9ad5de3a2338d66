//! The RPCs that start, list and cancel this host's volume jobs.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_host::backup::targets::restic::settings::ResticSettings;
use blixard_host::volumes::backup_history::TargetKind;
use blixard_model::command::AuditAction;
use blixard_model::limits;
use blixard_model::types::{InstanceId, NodeName};
use blixard_proto::api as proto;
use blixard_proto::state::{JobState, VolumeOperation};
use blixard_sys::error_chain;
use tokio::sync::watch;
use tonic::Status;

use crate::api::middleware::caller::ApiCaller;
use crate::api::middleware::scope::VmScope;
use crate::api::middleware::{audit, permissions};
use crate::api::{ApiService, check_size, parse};
use crate::config::Backups;
use crate::volume_jobs::{JobDir, JobId, JobRecord, StopRequest, changes};

/// Maximum number of unfinished jobs on a host.
const MAX_ACTIVE_JOBS: usize = 1000;
/// Maximum length of the name of a backup or snapshot.
const MAX_NAME_BYTES: usize = limits::BACKUP_NAME.max;
const MAX_PEERS: usize = limits::VOLUME_JOBS.max;
/// A hanging disk or server delays the host's report, but must not hide the outcome of a job.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(2);

impl ApiService {
    /// Queues a job, which the agent then starts. A repeated request returns the existing job.
    pub(crate) fn start_job(&self, request: proto::StartVolumeJobRequest) -> Result<proto::VolumeJob, Status> {
        let proto::StartVolumeJobRequest { host, id, spec, trial } = request;
        let id = parse_id(&id)?;
        let mut spec = spec.unwrap_or_default();
        let (jobs, backups) = self.instances()?.volume_jobs();
        let (operation, instance) = validate(&spec)?;
        if !operation.is_listing()
            && let Some(caller) = ApiCaller::current()
        {
            caller.require_role(Some(permissions::WORK_ON_VOLUMES), format!("a {operation} job"))?;
        }
        spec.target = if operation.uses_target() {
            choose_target(&host, &spec, backups)?.as_str().to_owned()
        } else {
            String::new()
        };

        // A repeated request gets its job again, unless that would reveal a job outside the caller's scope.
        if let Some(known) = jobs.read(&id) {
            if !VmScope::current().has_job(&known.job) {
                return Err(Status::already_exists("another job has this id"));
            }
            return Ok(known.job);
        }

        let active: Vec<_> =
            jobs.all().into_iter().map(|job| job.record.job).filter(|job| !job.is_finished()).collect();
        if let Some(same) = active.iter().find(|job| does_the_work_of(job, &spec)) {
            return Ok(same.clone());
        }
        if active.len() >= MAX_ACTIVE_JOBS {
            return Err(Status::resource_exhausted(format!(
                "{host} already has {MAX_ACTIVE_JOBS} volume jobs; hint: `blixard volume jobs` shows their progress"
            )));
        }

        let trial = if operation.is_trial() { Some(self.complete_trial(&spec.instance, trial)?) } else { None };
        let action = describe_request(operation, &spec, trial.as_ref());
        let record = JobRecord { trial, ..JobRecord::new(&host, &id, spec, JobState::Queued) };
        write_new_job(&jobs, &id, operation, &record)?;
        self.volume_jobs_changed.notify_one();

        if let Some(words) = action {
            self.record_action(job_action(&words, instance.as_ref()));
        }
        Ok(record.job)
    }

    /// Returns the job with the request's id, or all jobs if that is empty.
    pub(crate) async fn list_jobs(&self, request: &proto::VolumeJobRef) -> Result<Vec<proto::VolumeJob>, Status> {
        let (jobs, _) = self.instances()?.volume_jobs();
        if request.id.is_empty() {
            let scope = VmScope::current();
            let all = jobs.all().into_iter().map(|job| job.record.job);
            return Ok(all.filter(|job| !job.is_listing() && scope.has_job(job)).collect());
        }

        let id = parse_id(&request.id)?;
        let mut job = find(&jobs, &id)?;
        if request.wait_ms > 0 && !job.is_finished() {
            let records = self.job_records.get_or_init(|| changes::subscribe(&jobs)).clone();
            self.held_requests.hold(request.wait_ms, records, || Ok(find(&jobs, &id)?.is_finished())).await?;
            job = find(&jobs, &id)?;
        }
        self.withdraw_if_finished(&job).await;
        Ok(vec![job])
    }

    pub(crate) fn cancel_job(&self, id: &str) -> Result<(), Status> {
        let id = parse_id(id)?;
        let (jobs, _) = self.instances()?.volume_jobs();
        let job = find(&jobs, &id)?;
        if job.is_finished() {
            return Err(Status::failed_precondition(format!("job {} has already finished: {}", job.id, job.state)));
        }
        jobs.stop(&id, &StopRequest::Cancel).map_err(|error| Status::internal(error_chain(&error)))?;
        let instance = job.spec.and_then(|spec| spec.instance.parse().ok());
        self.record_action(job_action("cancel a volume job of", instance.as_ref()));
        Ok(())
    }

    /// Returns once a job has been queued, or a client has found one finished.
    pub async fn volume_jobs_changed(&self) {
        self.volume_jobs_changed.notified().await;
    }

    pub(crate) fn reported_jobs(&self) -> &watch::Sender<BTreeSet<String>> {
        &self.reported_jobs
    }

    /// If `job` has finished, waits until the servers have a report without it. Otherwise a client that is told of its
    /// end could still find it in progress in the next status.
    pub(super) async fn withdraw_if_finished(&self, job: &proto::VolumeJob) {
        if job.is_finished() && self.reported_jobs.borrow().contains(&job.id) {
            self.volume_jobs_changed.notify_one();
            let mut reported = self.reported_jobs.subscribe();
            _ = tokio::time::timeout(WITHDRAWAL_TIMEOUT, reported.wait_for(|ids| !ids.contains(&job.id))).await;
        }
    }
}

/// Writes the first record of a job, and releases the job's lock again.
fn write_new_job(jobs: &JobDir, id: &JobId, operation: VolumeOperation, record: &JobRecord) -> Result<(), Status> {
    let failed = |error| Status::internal(error_chain(&error));
    if operation.needs_renewal() {
        jobs.renew(id).map_err(failed)?;
    }
    let Some(lock) = jobs.try_lock(id).map_err(failed)? else {
        return Err(Status::aborted("the job is already being queued"));
    };
    lock.write(record).map_err(failed)
}

pub(super) fn parse_id(id: &str) -> Result<JobId, Status> {
    id.parse().map_err(|error| Status::invalid_argument(error_chain(&error)))
}

pub(super) fn find(jobs: &JobDir, id: &JobId) -> Result<proto::VolumeJob, Status> {
    let gone = || Status::not_found(format!("job {} is unknown; its host may have rebooted", id.as_str()));
    jobs.read(id).map(|record| record.job).filter(|job| VmScope::current().has_job(job)).ok_or_else(gone)
}

fn validate(spec: &proto::VolumeJobSpec) -> Result<(VolumeOperation, Option<InstanceId>), Status> {
    let operation = spec.operation().ok_or_else(|| Status::invalid_argument("unknown volume operation"))?;
    if spec.name.len() > MAX_NAME_BYTES || spec.peers.len() > MAX_PEERS {
        let limits = format!("a name has at most {MAX_NAME_BYTES} bytes, and a job at most {MAX_PEERS} peers");
        return Err(Status::invalid_argument(limits));
    }
    check_size(limits::NAME, "target", spec.target.len())?;
    if operation.is_trial() && !spec.restore_as.is_empty() {
        return Err(Status::invalid_argument("a test copy cannot have another name"));
    }
    if !spec.restore_as.is_empty() {
        VmScope::current().require_vm(&spec.restore_as)?;
    }
    for peer in &spec.peers {
        parse::<NodeName>(&peer.host).and(parse_id(&peer.id))?;
    }
    let has_instance = !(operation.is_of_repository() && spec.instance.is_empty());
    Ok((operation, has_instance.then(|| parse(&spec.instance)).transpose()?))
}

/// Returns whether an unfinished job makes a new one with this `spec` needless.
fn does_the_work_of(job: &proto::VolumeJob, spec: &proto::VolumeJobSpec) -> bool {
    match spec.operation() {
        Some(VolumeOperation::Forget) => job.spec.as_ref() == Some(spec),
        operation => operation.is_some_and(VolumeOperation::is_of_repository) && job.operation() == operation,
    }
}

fn job_action(words: &str, instance: Option<&InstanceId>) -> AuditAction {
    match instance {
        Some(instance) => audit::instance_action(words, instance),
        None => audit::cluster_action(format!("{words} the restic repository")),
    }
}

/// Returns the configured target that `spec` names, or by default the first.
fn choose_target(host: &str, spec: &proto::VolumeJobSpec, backups: &Backups) -> Result<TargetKind, Status> {
    let is_of_repository = spec.operation().is_some_and(VolumeOperation::is_of_repository);
    let shared_name = backups.restic.as_ref().and_then(ResticSettings::shared_name);
    if is_of_repository && !spec.name.is_empty() && shared_name.as_ref() != Some(&spec.name) {
        return Err(Status::failed_precondition(format!("{host} does not use that restic repository")));
    }
    let name = if is_of_repository { TargetKind::Restic.as_str() } else { &spec.target };
    let chosen = backups.schedule().targets.into_iter().find(|target| name.is_empty() || target.as_str() == name);
    chosen.ok_or_else(|| {
        let (which, option) = match TargetKind::from_name(name) {
            Some(TargetKind::Restic) => ("restic repository", "restic"),
            Some(TargetKind::Directory) => ("backup directory", "directory"),
            None => ("backup target", "directory"),
        };
        Status::failed_precondition(format!(
            "{host} has no {which}; hint: set services.blixard.backups.{option} there, or run the command on {host} \
             with --to DIR or --from DIR"
        ))
    })
}

/// Returns the words that precede the instance in the audit event of a job, if it has one.
fn describe_request(
    operation: VolumeOperation,
    spec: &proto::VolumeJobSpec,
    trial: Option<&proto::TrialSpec>,
) -> Option<String> {
    let words = audit_text(operation)?;
    Some(match trial.and_then(|trial| trial.system.as_ref()) {
        Some(system) => format!("boot {} {words}", system.runner),
        None if spec.restore_as.is_empty() => words.to_owned(),
        None => format!("give {} a copy of the volumes of", spec.recipient()),
    })
}

fn audit_text(operation: VolumeOperation) -> Option<&'static str> {
    Some(match operation {
        VolumeOperation::Backup => "back up the volumes of",
        VolumeOperation::Restore => "restore the volumes of",
        VolumeOperation::Snapshot => "snapshot the volumes of",
        VolumeOperation::DeleteSnapshot => "delete a snapshot of",
        VolumeOperation::DeleteCopy => "delete a set-aside copy of",
        VolumeOperation::RestoreCopy => "restore a set-aside copy of",
        VolumeOperation::Rollback | VolumeOperation::UndoUpdate => "roll back the volumes of",
        VolumeOperation::Reseed => "reseed a volume of",
        VolumeOperation::Forget => "remove the old backups of",
        VolumeOperation::Initialize => "initialize",
        VolumeOperation::Prune => "prune",
        VolumeOperation::Try | VolumeOperation::Rehearse => "as a test copy of",
        VolumeOperation::TrySnapshot => "as a test copy of a snapshot of",
        VolumeOperation::TryBackup | VolumeOperation::BootBackup => "as a test copy of a backup of",
        VolumeOperation::Verify
        | VolumeOperation::RecordDamage
        | VolumeOperation::PlanRestore
        | VolumeOperation::PlanRollback
        | VolumeOperation::PlanUndoUpdate
        | VolumeOperation::PlanReseed
        | VolumeOperation::PlanRestoreCopy
        | VolumeOperation::VerifyStandby
        | VolumeOperation::ListBackups
        | VolumeOperation::ListSnapshots => return None,
    })
}
