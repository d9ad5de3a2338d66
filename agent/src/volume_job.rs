//! Runs one volume job in this process: in the job's unit, or in a command that was given a directory.
//!
//! Either way the job has a record, so `blixard status` shows it, and the agent cleans up if this process is killed.

mod backups;
mod cluster;
mod damage;
mod error;
mod operations;
mod recorder;
mod repository;
mod restart;
mod restore;
mod set_aside;
mod snapshots;
mod standby;
mod waiting;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::types::{InstanceId, NodeName, Timestamp};
use blixard_daemon::config::Config;
use blixard_daemon::volume_jobs::{JobDir, JobId, JobRecord};
use blixard_host::account::{AccountError, AccountIds, KVM_GROUP};
use blixard_host::backup::error::OperationError;
use blixard_host::backup::guest::{Guest, RunState};
use blixard_host::backup::operation::Operation;
use blixard_host::fence::wait_while_suspended;
use blixard_host::run_dir::{self, RunDir};
use blixard_host::volumes::claim::Claim;
use blixard_host::volumes::progress::{Progress, ProgressReport, Step};
use blixard_host::volumes::{VolumeDir, VolumesError};
use blixard_proto::api as proto;
use blixard_proto::state::{JobState, VolumeOperation, VolumeState};
use blixard_sys::{error_chain, wall_clock};

use crate::commands::volume::invalidate_copy;
use crate::error::CliError;
use cluster::Cluster;
use error::JobError;
pub use operations::is_configured;
use recorder::Recorder;
use repository::RepositoryJob;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long an operation waits for another to end before it is refused. This covers the cleanup of a killed job.
const BRIEF_WAIT: Duration = Duration::from_secs(3);

/// The parts of a request that only a local command can give.
#[derive(Clone, Debug, Default)]
pub struct LocalOptions {
    /// The backup directory, in place of a configured target.
    pub directory: Option<PathBuf>,
    pub next_within: Option<Duration>,
    /// Whether a snapshot is the one that precedes an update.
    pub before_update: bool,
}

/// The result of a job that succeeded, or of a verification that found damage.
#[derive(Debug, Default)]
struct Outcome {
    message: String,
    warnings: Vec<String>,
    backups: Vec<proto::VolumeBackup>,
}

struct Job {
    config: Config,
    cluster: Cluster,
    volumes: VolumeDir,
    run_dir: RunDir,
    spec: proto::VolumeJobSpec,
    local: LocalOptions,
    /// The instance whose volumes the job uses or creates.
    instance: InstanceId,
    progress: Arc<Progress>,
    recorder: Arc<Recorder>,
}

/// Runs a new job, and returns it when it has finished.
pub async fn run_new(
    config: &Config,
    socket: &Path,
    spec: proto::VolumeJobSpec,
    local: LocalOptions,
) -> Result<proto::VolumeJob, CliError> {
    let id = JobId::random();
    let jobs = JobDir::new(&RunDir::new(&config.node.run_dir));
    let lock = jobs.lock(&id).map_err(CliError::JobRecord)?;
    let record = JobRecord::new(config.name().as_str(), &id, spec, JobState::Running);
    let recorder = Recorder::new(jobs, id, lock, record)?;
    let job = Job::new(config, socket, &recorder, local)?;
    recorder.supervise(move || job.announcing_damage(|| job.perform())).await
}

/// Runs a job that the agent has queued, or cleans up after one that was killed. Calls `on_start` once it runs.
pub async fn run_recorded(
    config: &Config,
    socket: &Path,
    id: JobId,
    on_start: impl FnOnce(),
) -> Result<Option<proto::VolumeJob>, CliError> {
    let jobs = JobDir::new(&RunDir::new(&config.node.run_dir));
    let lock = jobs.lock(&id).map_err(CliError::JobRecord)?;
    on_start();
    let Some(mut record) = jobs.read(&id).filter(|record| !record.job.is_finished()) else { return Ok(None) };
    let was_killed = record.job.state() != Some(JobState::Queued);
    record.job.state = JobState::Running.to_string();
    let spec = record.job.spec.clone().unwrap_or_default();
    let recorder = Recorder::new(jobs, id, lock, record)?;
    if spec.operation().is_some_and(VolumeOperation::is_of_repository) {
        let config = config.clone();
        let cluster = Cluster::new(socket);
        let progress = Arc::clone(&recorder.progress);
        let work = move || {
            let job = RepositoryJob { config: &config, cluster: &cluster, progress: &progress };
            if was_killed { Err(JobError::Killed) } else { job.perform(&spec) }
        };
        return recorder.supervise(work).await.map(Some);
    }
    let job = Job::new(config, socket, &recorder, LocalOptions::default())?;
    let work = move || if was_killed { job.recover() } else { job.announcing_damage(|| job.perform()) };
    recorder.supervise(work).await.map(Some)
}

/// Converts the progress of an operation for the API.
pub fn progress_of(report: ProgressReport) -> proto::VolumeJobProgress {
    let ProgressReport { step, done_bytes, total_bytes, bytes_per_second, seconds_left, detail } = report;
    let step = step.as_str().to_owned();
    let seconds_left = seconds_left.unwrap_or_default();
    proto::VolumeJobProgress { step, done_bytes, total_bytes, bytes_per_second, seconds_left, detail }
}

impl Job {
    fn new(config: &Config, socket: &Path, recorder: &Arc<Recorder>, local: LocalOptions) -> Result<Self, CliError> {
        let spec = recorder.record().job.spec.clone().unwrap_or_default();
        let name = if spec.restore_as.is_empty() { spec.instance.clone() } else { format!("{}-0", spec.restore_as) };
        Ok(Self {
            cluster: Cluster::new(socket),
            volumes: VolumeDir::new(&config.node.data_dir),
            run_dir: RunDir::new(&config.node.run_dir),
            config: config.clone(),
            instance: name.parse().map_err(|_| CliError::UnknownVm { name })?,
            spec,
            local,
            progress: Arc::clone(&recorder.progress),
            recorder: Arc::clone(recorder),
        })
    }

    /// Returns an operation that uses no backup target.
    fn operation(&self) -> Operation<'_> {
        Operation {
            volumes: &self.volumes,
            node: self.config.name(),
            instance: &self.instance,
            guest: self,
            progress: &self.progress,
            now: Timestamp(wall_clock::now()),
            cluster: None,
            target: None,
            is_target_damaged: false,
        }
    }

    /// Waits until no other operation uses the volumes, for at most `limit`.
    fn wait_for_claim(&self, limit: Duration) -> Result<Claim, JobError> {
        let began = Instant::now();
        loop {
            match self.volumes.claim(&self.instance) {
                Err(VolumesError::Busy { .. }) if began.elapsed() < limit => self.pause_briefly()?,
                claimed => return Ok(claimed?),
            }
        }
    }

    /// Claims the volumes, and discards any replacement for them that a killed job has left.
    fn claim(&self, limit: Duration) -> Result<Claim, JobError> {
        let claim = self.wait_for_claim(limit)?;
        self.discard_replacement().map(|()| claim)
    }

    fn discard_replacement(&self) -> Result<(), JobError> {
        run_dir::remove(&self.run_dir.volume_replacement(&self.instance)).map_err(JobError::Record)?;
        Ok(self.volumes.discard_staged(&self.instance)?)
    }

    /// Waits until the next poll, unless the job is cancelled.
    fn pause_briefly(&self) -> Result<(), JobError> {
        self.progress.check().map_err(OperationError::from)?;
        std::thread::sleep(POLL_INTERVAL);
        Ok(())
    }

    /// Undoes what a killed job has done, or completes it if it had asked the cluster for a restart.
    fn recover(&self) -> Result<Outcome, JobError> {
        if !self.spec.operation().is_some_and(operations::needs_claim) {
            return Err(JobError::Killed);
        }
        let has_paused = self.recorder.record().has_paused_guest;
        if has_paused && self.state() != RunState::Stopped {
            self.set_paused(false).map_err(|reason| OperationError::Guest { action: "resume", reason })?;
        }
        self.recorder.update(|record| record.has_paused_guest = false)?;
        let _claim = self.wait_for_claim(Duration::MAX)?;
        if self.progress.report().step == Step::Restarting {
            return self.resume_restart();
        }
        self.discard_replacement()?;
        self.operation().clean_up()?;
        // The job may have been killed just after it had replaced the volumes.
        if matches!(
            self.spec.operation(),
            Some(VolumeOperation::Restore | VolumeOperation::Rollback | VolumeOperation::RestoreCopy)
        ) {
            invalidate_copy(&self.config, &self.instance)?;
        }
        self.release_restored_copy()?;
        Err(JobError::Killed)
    }
}

impl Guest for Job {
    fn state(&self) -> RunState {
        RunState::of(&self.run_dir, &self.instance)
    }

    fn account(&self) -> Result<AccountIds, AccountError> {
        AccountIds::lookup(&self.config.vm_account(), Some(KVM_GROUP))
    }

    fn is_home(&self) -> bool {
        let is_own = |found: &proto::Volumes| {
            found.node == self.config.name().as_str() && found.state() != Some(VolumeState::Unused)
        };
        self.cluster.volumes(&self.instance).is_ok_and(|all| all.iter().any(is_own))
    }

    fn is_member(&self, host: &NodeName) -> bool {
        self.cluster.overview().is_ok_and(|overview| overview.hosts.iter().any(|member| member.name == host.as_str()))
    }

    fn set_paused(&self, paused: bool) -> Result<(), String> {
        let change = || {
            self.recorder.update(|record| record.has_paused_guest = true)?;
            wait_while_suspended(&self.instance);
            self.cluster.set_paused(&self.instance, paused)?;
            self.recorder.update(|record| record.has_paused_guest = paused)
        };
        change().map_err(|error| error_chain(&error))
    }
}
