//! Keeps the record of the job that this process runs.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use blixard_daemon::volume_jobs::{JobDir, JobId, JobLock, JobRecord, StopRequest};
use blixard_host::volumes::progress::{ProgressReport, VolumeProgress, VolumeStep};
use blixard_proto::api as proto;
use blixard_proto::state::{JobState, VolumeOperation};
use blixard_sys::{ErrorText, boot_time};

use crate::error::{JobError, RecordError};
use crate::job::JobOutcome;

pub struct Recorder {
    pub progress: Arc<VolumeProgress>,
    jobs: JobDir,
    id: JobId,
    lock: JobLock,
    record: Mutex<JobRecord>,
}

impl Recorder {
    pub(crate) fn new(jobs: JobDir, id: JobId, lock: JobLock, record: JobRecord) -> Result<Arc<Self>, RecordError> {
        lock.write(&record).map_err(RecordError)?;
        let progress = Arc::<VolumeProgress>::default();
        if record.job.progress.as_ref().is_some_and(|progress| progress.step == VolumeStep::Restarting.as_str()) {
            progress.begin(VolumeStep::Restarting, 0);
        }
        Ok(Arc::new(Self { progress, jobs, id, lock, record: Mutex::new(record) }))
    }

    /// Publishes the progress, and passes on a cancellation. It must be called regularly while the job runs.
    pub fn refresh(&self) {
        if self.stop_request().is_some() {
            self.progress.cancel();
        }
        // Only the display depends on this.
        _ = self.publish_progress();
    }

    fn stop_request(&self) -> Option<StopRequest> {
        let needs_renewal = self.record().job.operation().is_some_and(VolumeOperation::needs_renewal);
        let is_abandoned = needs_renewal && self.jobs.is_abandoned(&self.id, boot_time::now());
        let abandoned = || StopRequest::Abort("the copy was ended, because its command is gone".to_owned());
        self.jobs.stop_request(&self.id).or_else(|| is_abandoned.then(abandoned))
    }

    /// Records the job's outcome, and returns the finished job.
    ///
    /// # Errors
    /// The record cannot be written.
    pub fn finish(&self, result: Result<JobOutcome, JobError>) -> Result<proto::VolumeJob, RecordError> {
        let result = explain_cancellation(result, self.stop_request());
        let mut record = self.record();
        record_result(&mut record, result);
        record.needs_event |= record.job.state() == Some(JobState::Failed);
        self.lock.write(&record).map_err(RecordError)?;

        // The records of hourly points would displace those of all other jobs.
        if record.job.is_scheduled_point() && !record.needs_event {
            self.jobs.remove(&self.id).map_err(RecordError)?;
        }
        Ok(record.job.clone())
    }

    pub(crate) fn record(&self) -> MutexGuard<'_, JobRecord> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut JobRecord)) -> Result<(), JobError> {
        let mut record = self.record();
        change(&mut record);
        self.lock.write(&record).map_err(JobError::Record)
    }

    pub(crate) fn publish_progress(&self) -> Result<(), JobError> {
        self.update(|record| record.job.progress = Some(progress_of(self.progress.report())))
    }
}

/// Replaces the error of a job that has stopped on `request` with the result that the request gives it.
fn explain_cancellation(
    result: Result<JobOutcome, JobError>,
    request: Option<StopRequest>,
) -> Result<JobOutcome, JobError> {
    match (result, request) {
        (Err(error), Some(StopRequest::Done)) if error.is_cancellation() => {
            Ok(JobOutcome { message: "the copy was deleted".to_owned(), ..JobOutcome::default() })
        }
        (Err(error), Some(StopRequest::Abort(reason))) if error.is_cancellation() => Err(JobError::Aborted(reason)),
        (result, _) => result,
    }
}

/// Gives a job the final state and message for `result`.
fn record_result(record: &mut JobRecord, result: Result<JobOutcome, JobError>) {
    if let Err(JobError::HandedOver { job, .. }) = &result {
        record.job.successor = Some(job.clone());
    }
    match result {
        Ok(JobOutcome { message, warnings, backups }) => {
            let is_damaged = backups.iter().any(|backup| !backup.damage.is_empty()) && !record.job.is_listing();
            record.job.state = if is_damaged { JobState::Failed } else { JobState::Succeeded }.to_string();
            record.job = proto::VolumeJob { progress: None, message, warnings, backups, ..record.job.clone() };
        }
        Err(error) if error.is_cancellation() || has_given_way(record, &error) => {
            record.fail(JobState::Cancelled, ErrorText::of(&error));
        }
        Err(error) => record.fail(JobState::Failed, ErrorText::of(&error)),
    }
}

/// Returns whether `error` has ended a user's copy that was working, as it must when something else needs its resources.
fn has_given_way(record: &JobRecord, error: &JobError) -> bool {
    record.job.operation().is_some_and(VolumeOperation::is_interactive)
        && record.trial_status.as_ref().is_some_and(|status| status.is_running)
        && !matches!(error, JobError::Killed)
}

/// Converts the progress of an operation for the API.
pub fn progress_of(report: ProgressReport) -> proto::VolumeJobProgress {
    let ProgressReport { step, done_bytes, total_bytes, bytes_per_second, seconds_left, detail } = report;
    let step = step.as_str().to_owned();
    let seconds_left = seconds_left.unwrap_or_default();
    proto::VolumeJobProgress { step, done_bytes, total_bytes, bytes_per_second, seconds_left, detail }
}

#[cfg(test)]
mod tests;
