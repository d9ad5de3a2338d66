//! Keeps the record of the job that this process runs.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use blixard_daemon::volume_jobs::{JobDir, JobId, JobLock, JobRecord};
use blixard_host::volumes::progress::{Progress, Step};
use blixard_proto::api as proto;
use blixard_proto::state::JobState;
use blixard_sys::ErrorText;

use super::{JobError, Outcome, progress_of};
use crate::commands::volume::meter;
use crate::error::CliError;

pub struct Recorder {
    pub progress: Arc<Progress>,
    jobs: JobDir,
    id: JobId,
    lock: JobLock,
    record: Mutex<JobRecord>,
}

impl Recorder {
    pub fn new(jobs: JobDir, id: JobId, lock: JobLock, record: JobRecord) -> Result<Arc<Self>, CliError> {
        lock.write(&record).map_err(CliError::JobRecord)?;
        let progress = Arc::<Progress>::default();
        if record.job.progress.as_ref().is_some_and(|progress| progress.step == Step::Restarting.as_str()) {
            progress.begin(Step::Restarting, 0);
        }
        Ok(Arc::new(Self { progress, jobs, id, lock, record: Mutex::new(record) }))
    }

    /// Runs `work` on another thread, publishes its progress, and records its outcome.
    pub async fn supervise(
        &self,
        work: impl FnOnce() -> Result<Outcome, JobError> + Send + 'static,
    ) -> Result<proto::VolumeJob, CliError> {
        let publish = || {
            if self.jobs.is_cancelled(&self.id) {
                self.progress.cancel();
            }
            // Only the display depends on this.
            _ = self.publish_progress();
        };
        let result = meter::supervise(&self.progress, work, publish).await;
        let mut record = self.record();
        match result {
            Ok(Outcome { message, warnings, backups }) => {
                let is_damaged = backups.iter().any(|backup| !backup.damage.is_empty()) && !record.job.is_listing();
                record.job.state = if is_damaged { JobState::Failed } else { JobState::Succeeded }.to_string();
                record.job = proto::VolumeJob { progress: None, message, warnings, backups, ..record.job.clone() };
            }
            Err(error) if error.is_cancellation() => record.fail(JobState::Cancelled, ErrorText::of(&error)),
            Err(error) => record.fail(JobState::Failed, ErrorText::of(&error)),
        }
        // A record that still says "running" makes the agent start a cleanup, which resumes the guest.
        if !record.has_paused_guest {
            self.lock.write(&record).map_err(CliError::JobRecord)?;
        }
        Ok(record.job.clone())
    }

    pub fn record(&self) -> MutexGuard<'_, JobRecord> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn update(&self, change: impl FnOnce(&mut JobRecord)) -> Result<(), JobError> {
        let mut record = self.record();
        change(&mut record);
        self.lock.write(&record).map_err(JobError::Record)
    }

    pub fn publish_progress(&self) -> Result<(), JobError> {
        self.update(|record| record.job.progress = Some(progress_of(self.progress.report())))
    }
}
