//! Plans and starts the job of a test copy, and keeps it alive.

use std::path::Path;
use std::time::{Duration, Instant};

use blixard_daemon::volume_jobs::JobId;
use blixard_daemon::volume_jobs::host::substitute;
use blixard_proto::api as proto;
use blixard_proto::state::VolumeOperation;

use crate::client::connect;
use crate::commands::volume::request::{UNREACHABLE_TIMEOUT, VolumeJobRequest, failed, stale_status};
use crate::error::CliError;
use crate::error::code::ErrorCode;
use crate::options::WriteOptions;
use crate::output::volumes::active_job;

/// How long a command waits for its copy to be deleted. The job does that without the command too.
const END_TIMEOUT: Duration = Duration::from_secs(30);
const END_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A job that is yet to be started, with its parameters.
pub struct PlannedJob {
    pub request: VolumeJobRequest,
    pub trial: proto::TrialSpec,
    /// A host that has room for the copy, if that of the instance has none.
    pub spare_host: Option<String>,
}

/// Returns a job of `operation` for each plan that the cluster has for `request`.
pub async fn plan(
    request: proto::PlanTrialsRequest,
    operation: VolumeOperation,
    options: &WriteOptions,
) -> Result<Vec<PlannedJob>, CliError> {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let reply = client.plan_trials(request).await.map_err(CliError::Rpc)?;
    let mut jobs = Vec::new();
    for proto::TrialPlan { instance, host, spec, spare_host } in reply.into_inner().plans {
        let host = if host.is_empty() { substitute(&stale_status(options).await?) } else { host };
        let request =
            VolumeJobRequest { host, id: JobId::random(), spec: proto::VolumeJobSpec::new(operation, &instance) };
        let spare_host = Some(spare_host).filter(|host| !host.is_empty());
        jobs.push(PlannedJob { request, trial: spec.unwrap_or_default(), spare_host });
    }
    Ok(jobs)
}

/// Returns the job that boots an instance's current system with its present data.
pub async fn plan_one(instance: &str, options: &WriteOptions) -> Result<PlannedJob, CliError> {
    let request = proto::PlanTrialsRequest { instance: instance.to_owned(), manifest: Vec::new() };
    let job = plan(request, VolumeOperation::Try, options).await?.pop();
    job.ok_or_else(|| CliError::UnknownVm { name: instance.to_owned() })
}

/// The last known state of a job. One that cannot be started or found counts as failed.
pub struct TrialJob<'a> {
    socket: &'a Path,
    pub job: proto::VolumeJob,
    pub status: proto::TrialStatus,
    pub private_key: Option<String>,
    last_seen: Instant,
}

impl<'a> TrialJob<'a> {
    /// Fails only if the user may not start the job.
    pub async fn start(socket: &'a Path, request: VolumeJobRequest, trial: proto::TrialSpec) -> Result<Self, CliError> {
        let mut unstarted = Self::new(socket, request);
        let proto::VolumeJob { host, id, spec, .. } = unstarted.job.clone();
        let start = async {
            if trial.system.is_none() {
                return Err(CliError::Aborted("its network has no free address".to_owned()));
            }
            let request = proto::StartVolumeJobRequest { host, id, spec, trial: Some(trial) };
            connect(socket).await.map_err(CliError::Connect)?.start_volume_job(request).await.map_err(CliError::Rpc)
        };
        unstarted.job = match start.await {
            Ok(job) => job.into_inner(),
            Err(error) if error.is_denied() => return Err(error),
            Err(error) => failed(unstarted.job, &error),
        };
        Ok(unstarted)
    }

    /// Returns a job that was not started, because of `error`.
    pub fn refused(socket: &'a Path, request: VolumeJobRequest, error: &CliError) -> Self {
        let unstarted = Self::new(socket, request);
        Self { job: failed(unstarted.job, error), ..unstarted }
    }

    fn new(socket: &'a Path, VolumeJobRequest { host, id, spec }: VolumeJobRequest) -> Self {
        let job = proto::VolumeJob { host, id: id.as_str().to_owned(), spec: Some(spec), ..<_>::default() };
        Self { socket, job, status: proto::TrialStatus::default(), private_key: None, last_seen: Instant::now() }
    }

    pub fn reference(&self) -> proto::VolumeJobRef {
        proto::VolumeJobRef { host: self.job.host.clone(), id: self.job.id.clone(), wait_ms: 0 }
    }

    /// Describes what the job is doing.
    pub fn progress(&self) -> String {
        match self.status.reason.as_str() {
            "" => active_job(&self.job),
            reason => format!("{}: {reason}", self.job.title()),
        }
    }

    /// Updates the state, and keeps the copy alive.
    pub async fn renew(&mut self) {
        let proto::VolumeJobRef { host, id, .. } = self.reference();
        self.send(proto::RenewTrialRequest { host, id, end: false }).await;
    }

    /// Ends the job unless it has ended, and waits for that.
    pub async fn end(&mut self) {
        let proto::VolumeJobRef { host, id, .. } = self.reference();
        let request = proto::RenewTrialRequest { host, id, end: true };
        let began = Instant::now();
        while !self.job.is_finished() && began.elapsed() < END_TIMEOUT {
            self.send(request.clone()).await;
            tokio::time::sleep(END_POLL_INTERVAL).await;
        }
    }

    async fn send(&mut self, request: proto::RenewTrialRequest) {
        let reply = async {
            connect(self.socket).await.map_err(CliError::Connect)?.renew_trial(request).await.map_err(CliError::Rpc)
        };
        match reply.await {
            Ok(reply) => {
                let proto::RenewTrialReply { job, status, private_key } = reply.into_inner();
                self.job = job.unwrap_or_default();
                self.status = status.unwrap_or_default();
                self.private_key = Some(private_key).filter(|key| !key.is_empty());
                self.last_seen = Instant::now();
            }
            Err(error) => {
                // Otherwise the agent may be restarting.
                let is_final = error.is_denied() || error.code() == ErrorCode::NotFound;
                if is_final || self.last_seen.elapsed() > UNREACHABLE_TIMEOUT {
                    self.job = failed(self.job.clone(), &error);
                }
            }
        }
    }
}
