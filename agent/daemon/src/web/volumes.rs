//! The web UI's backups, snapshots and volume jobs. Each is a volume job of the user, as with the CLI.

use std::time::{Duration, Instant};

use axum::extract::{Path, Query};
use axum::{Extension, Json};
use blixard_host::volumes::backup_history::TargetKind;
use blixard_model::types::InstanceId;
use blixard_proto::api::{self as proto, OperationPlan};
use blixard_proto::client::is_unsupported_job;
use blixard_proto::long_poll::PollPacer;
use blixard_proto::state::{JobState, LeaseState, VolumeOperation};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::{WebError, hosts};
use crate::api::AuthenticatedApi;
use crate::history::{self, DeployedRelease};
use crate::volume_jobs::JobId;
use crate::volume_jobs::host::substitute;
use crate::volume_jobs::plan::{add_step, planning};

/// Timeout for a listing or a plan.
const LISTING_TIMEOUT: Duration = Duration::from_secs(60);

/// The backups in one target, or the snapshots if the target is empty.
#[derive(Serialize, Default)]
pub(super) struct RestorePointListing {
    target: &'static str,
    points: Vec<proto::VolumeBackup>,
    /// With the snapshots, the releases of the VM, oldest first.
    releases: Vec<ListedRelease>,
    warnings: Vec<String>,
    /// Why there is no list. Empty if there is one.
    error: String,
}

#[derive(Serialize)]
struct ListedRelease {
    origin: Option<proto::Release>,
    changes: Vec<String>,
}

#[derive(Serialize)]
pub(super) struct JobListing {
    jobs: Vec<proto::VolumeJob>,
    /// The hosts that have not responded.
    missing: Vec<String>,
}

/// The backup or snapshot that an action concerns.
#[derive(Deserialize)]
pub(super) struct Point {
    pub instance: InstanceId,
    /// The backup target. Empty for a snapshot, and for the default target of a new backup.
    #[serde(default)]
    pub target: String,
    /// Empty for a new one.
    #[serde(default)]
    pub name: String,
}

impl Point {
    pub fn job(&self, operation: VolumeOperation) -> proto::VolumeJobSpec {
        proto::VolumeJobSpec {
            target: self.target.clone(),
            name: self.name.clone(),
            ..proto::VolumeJobSpec::new(operation, &self.instance)
        }
    }

    /// Returns the job that restarts the instance from this point.
    pub fn restore(&self) -> proto::VolumeJobSpec {
        let operation = if self.target.is_empty() { VolumeOperation::Rollback } else { VolumeOperation::Restore };
        proto::VolumeJobSpec { restart: true, ..self.job(operation) }
    }
}

/// Returns the host for a job: that of the volumes, or another if that is dead, or is down and the job only reads.
async fn host_for(api: &AuthenticatedApi, spec: &proto::VolumeJobSpec) -> Result<String, Status> {
    let status = hosts::status(api).await?;
    let instance = status.instances.iter().find(|instance| instance.name == spec.instance);
    let instance = instance.ok_or_else(|| Status::not_found(format!("instance {} not found", spec.instance)))?;
    let only_reads = matches!(
        spec.operation(),
        Some(VolumeOperation::ListBackups | VolumeOperation::ListSnapshots | VolumeOperation::Verify)
    );
    let host = [&instance.volumes_host, &instance.node]
        .into_iter()
        .find_map(|name| status.nodes.iter().find(|node| node.name == *name));
    let usable = host.filter(|host| host.lease() != Some(LeaseState::Dead) && (host.alive || !only_reads));
    Ok(usable.map_or_else(|| substitute(&status), |host| host.name.clone()))
}

/// Queues a job, and returns it.
pub(super) async fn start(api: &AuthenticatedApi, spec: proto::VolumeJobSpec) -> Result<proto::VolumeJob, Status> {
    Ok(api.client().start_volume_job(request_for(api, spec).await?).await?.into_inner())
}

pub(super) async fn request_for(
    api: &AuthenticatedApi,
    spec: proto::VolumeJobSpec,
) -> Result<proto::StartVolumeJobRequest, Status> {
    let host = host_for(api, &spec).await?;
    Ok(proto::StartVolumeJobRequest { host, id: JobId::random().as_str().to_owned(), spec: Some(spec), trial: None })
}

/// Waits for a job that only reads, and returns it if it has succeeded.
pub(super) async fn finish(api: &AuthenticatedApi, mut job: proto::VolumeJob) -> Result<proto::VolumeJob, Status> {
    let polling = async {
        let mut pacer = PollPacer::default();
        while !job.is_finished() {
            tokio::time::sleep(pacer.next_delay(Instant::now())).await;
            job = api.client().list_volume_jobs(job.long_poll()).await?.into_inner().jobs.pop().unwrap_or_default();
        }
        Ok::<_, Status>(())
    };
    let late = |_| Status::deadline_exceeded(format!("the host has not responded in {} s", LISTING_TIMEOUT.as_secs()));
    tokio::time::timeout(LISTING_TIMEOUT, polling).await.map_err(late)??;
    if job.state() == Some(JobState::Succeeded) {
        return Ok(job);
    }

    // A warning may say where the backups are that the job has not found.
    let mut parts = vec![job.message];
    parts.extend(job.warnings);
    parts.extend((!job.hint.is_empty()).then(|| format!("hint: {}", job.hint)));
    Err(Status::failed_precondition(parts.join("; ")))
}

pub(super) async fn plan(api: &AuthenticatedApi, spec: &proto::VolumeJobSpec) -> Result<OperationPlan, Status> {
    let mut plan = OperationPlan::default();
    extend_plan(api, &mut plan, spec).await.map(|()| plan)
}

pub(super) async fn extend_plan(
    api: &AuthenticatedApi,
    plan: &mut OperationPlan,
    spec: &proto::VolumeJobSpec,
) -> Result<(), Status> {
    let planned = finish(api, start(api, planning(spec)).await?).await?;
    add_step(plan, &planned.host, spec, &planned);
    Ok(())
}

/// Returns the releases of the VM whose snapshots `job` has listed.
async fn list_releases(api: &AuthenticatedApi, vm: &str, job: &proto::VolumeJob) -> Vec<ListedRelease> {
    let client = api.client();
    let releases = history::releases(&client, vm, &job.backups).await;
    let deployed = history::with_changes(&client, &job.host, releases).await.into_iter();
    deployed.map(|DeployedRelease { release, changes }| ListedRelease { origin: release.origin, changes }).collect()
}

#[derive(Deserialize)]
pub(super) struct TargetFilter {
    /// Empty for the snapshots.
    target: Option<String>,
}

/// Responds with the snapshots of an instance, and with its backups in each target that its host has, or with one of
/// these lists.
pub(super) async fn restore_points(
    Extension(api): Extension<AuthenticatedApi>,
    Path(instance): Path<InstanceId>,
    Query(filter): Query<TargetFilter>,
) -> Result<Json<Vec<RestorePointListing>>, WebError> {
    let list = async |target: &'static str| {
        let operation = if target.is_empty() { VolumeOperation::ListSnapshots } else { VolumeOperation::ListBackups };
        let spec =
            proto::VolumeJobSpec { target: target.to_owned(), ..proto::VolumeJobSpec::new(operation, &instance) };
        let listed = match start(&api, spec).await {
            Ok(job) => finish(&api, job).await,
            Err(refusal) if !target.is_empty() && is_unsupported_job(&refusal) => return Ok(None),
            Err(refusal) => return Err(refusal),
        };
        Ok(Some(match listed {
            Ok(job) => {
                let releases =
                    if target.is_empty() { list_releases(&api, instance.vm.as_str(), &job).await } else { Vec::new() };
                RestorePointListing {
                    target,
                    points: job.backups,
                    releases,
                    warnings: job.warnings,
                    error: String::new(),
                }
            }
            Err(error) => RestorePointListing { target, error: error.message().to_owned(), ..<_>::default() },
        }))
    };
    let targets = std::iter::once("").chain(TargetKind::ALL.map(TargetKind::as_str));
    let targets = targets.filter(|target| filter.target.as_deref().is_none_or(|wanted| wanted == *target));
    let listings = join_all(targets.map(list).collect::<Vec<_>>()).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    Ok(Json(listings.into_iter().flatten().collect()))
}

/// Responds with the running and recent jobs of all hosts, oldest first.
pub(super) async fn jobs(Extension(api): Extension<AuthenticatedApi>) -> Result<Json<JobListing>, WebError> {
    let list = |host| {
        let mut client = api.client();
        async move { client.list_volume_jobs(proto::VolumeJobRef { host, id: String::new(), wait_ms: 0 }).await }
    };
    let responses = hosts::call_all(&api, list).await?;
    let mut jobs: Vec<_> = responses.replies.into_iter().flat_map(|(_, reply)| reply.jobs).collect();
    jobs.sort_by_key(|job| job.started_at);
    Ok(Json(JobListing { jobs, missing: responses.missing }))
}
