//! Runs one volume job in this process: in the job's unit, or in a command that was given a directory.
//!
//! Either way the job has a record, so `blixard status` shows it, and the agent cleans up if this process is killed. The
//! caller owns the terminal and the signals.

mod cluster;
mod error;
mod job;
mod recorder;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blixard_daemon::config::Config;
use blixard_daemon::volume_jobs::{JobDir, JobId, JobRecord};
use blixard_host::backup::restore_points::PointOccasion;
use blixard_host::relay;
use blixard_host::run_dir::RunDir;
use blixard_model::types::InstanceId;
use blixard_proto::api as proto;
use blixard_proto::state::{JobState, VolumeOperation};
use cluster::BlockingClient;
pub use cluster::{AgentSocket, obstacle_to_new_volumes};
pub use error::{DivergeError, JobError, JobStartError, RecordError};
pub use job::{JobOutcome, is_configured};
use job::{RepositoryJob, VolumeJobRun};
pub use recorder::{Recorder, progress_of};

/// The parts of a request that only a local command can give.
#[derive(Clone, Debug, Default)]
pub struct LocalOptions {
    /// The backup directory, in place of a configured target.
    pub directory: Option<PathBuf>,
    pub next_within: Option<Duration>,
    /// The role of a snapshot that precedes an update.
    pub update: Option<UpdateSnapshot>,
    /// Present if the snapshot is a restore point.
    pub point: Option<PointOccasion>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UpdateSnapshot {
    /// It is taken before a guest stops, and only shortens the final one.
    Base,
    /// It has the data that a rollback restores.
    Final,
}

/// A job that has its record, and has not begun. Its constructors must be called in a Tokio runtime.
pub struct PreparedJob {
    pub recorder: Arc<Recorder>,
    /// Blocks, so it must run on another thread. Its result goes to [`Recorder::finish`].
    pub work: Box<dyn FnOnce() -> Result<JobOutcome, JobError> + Send>,
}

impl PreparedJob {
    /// Records a new job.
    ///
    /// # Errors
    /// The record cannot be written, or `spec` names no instance.
    pub fn new(
        config: &Config,
        socket: &AgentSocket,
        spec: proto::VolumeJobSpec,
        local: LocalOptions,
    ) -> Result<Self, JobStartError> {
        let id = JobId::random();
        let jobs = JobDir::new(&RunDir::new(&config.node.run_dir));
        let lock = jobs.lock(&id).map_err(RecordError)?;
        let record = JobRecord::new(config.name().as_str(), &id, spec, JobState::Running);
        // A restore point records an event only if it fails.
        let record = JobRecord { needs_event: local.point.is_none(), ..record };
        let recorder = Recorder::new(jobs, id, lock, record)?;
        let job = VolumeJobRun::new(config, socket, &recorder, local)?;
        Ok(Self { recorder, work: Box::new(move || job.run()) })
    }

    /// Takes over a job that the agent has queued, or the cleanup of one that was killed. Calls `on_start` once this
    /// process has the job's lock. Returns `None` if the job has already finished.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn recorded(
        config: &Config,
        socket: &AgentSocket,
        id: JobId,
        on_start: impl FnOnce(),
    ) -> Result<Option<Self>, JobStartError> {
        let jobs = JobDir::new(&RunDir::new(&config.node.run_dir));
        let lock = jobs.lock(&id).map_err(RecordError)?;
        on_start();

        let Some(mut record) = jobs.read(&id).filter(|record| !record.job.is_finished()) else { return Ok(None) };
        let was_killed = record.job.state() != Some(JobState::Queued);
        record.job.state = JobState::Running.to_string();
        let spec = record.job.spec.clone().unwrap_or_default();
        let recorder = Recorder::new(jobs, id, lock, record)?;

        if spec.operation().is_some_and(VolumeOperation::is_of_repository) {
            return Ok(Some(Self::of_repository(config, socket, recorder, spec, was_killed)));
        }

        let job = VolumeJobRun::new(config, socket, &recorder, LocalOptions::default())?;
        let work = move || if was_killed { job.recover() } else { job.run() };
        Ok(Some(Self { recorder, work: Box::new(work) }))
    }

    /// Returns a job that concerns a whole repository. One that was killed has no cleanup, and only reports that.
    fn of_repository(
        config: &Config,
        socket: &AgentSocket,
        recorder: Arc<Recorder>,
        spec: proto::VolumeJobSpec,
        was_killed: bool,
    ) -> Self {
        let config = config.clone();
        let cluster = BlockingClient::new(socket);
        let progress = Arc::clone(&recorder.progress);
        let work = move || {
            let job = RepositoryJob { config: &config, cluster: &cluster, progress: &progress };
            if was_killed { Err(JobError::Killed) } else { job.perform(&spec) }
        };
        Self { recorder, work: Box::new(work) }
    }
}

/// Has the cluster record any copy of an instance's volumes as out of sync, after they have changed without a start.
///
/// # Errors
/// The relay has not confirmed that.
pub fn invalidate_copy(config: &Config, instance: &InstanceId) -> Result<(), DivergeError> {
    relay::diverge(&RunDir::new(&config.node.run_dir), instance)
        .map_err(|source| DivergeError { instance: instance.clone(), source })
}
