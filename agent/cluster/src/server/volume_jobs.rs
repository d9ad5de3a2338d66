//! Remembers when each volume job last made progress, for the scheduler.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use blixard_core::schedule::JobProgress;

use super::{Handle, now};

/// It exceeds the longest timeout that an update or a migration can have.
const RETENTION: Duration = Duration::from_hours(24);

/// The jobs by their ids, each with the time of its last progress.
pub(super) type VolumeJobs = BTreeMap<String, (JobProgress, Instant)>;

impl Handle {
    /// Records that a volume job has just made progress.
    pub fn record_job_progress(&self, id: &str, mut job: JobProgress) {
        self.volume_jobs.send_modify(|all| {
            if let Some((_, progressed_at)) = all.get_mut(id) {
                *progressed_at = Instant::now();
                return;
            }
            all.retain(|_, (_, progressed_at)| progressed_at.elapsed() < RETENTION);
            // The clock of the job's host may be ahead.
            job.started_at = job.started_at.min(now());
            all.insert(id.to_owned(), (job, Instant::now()));
        });
    }

    pub(super) fn job_progress(&self) -> Vec<JobProgress> {
        let all = self.volume_jobs.borrow();
        all.values()
            .map(|(job, progressed_at)| {
                let idle_ms = u64::try_from(progressed_at.elapsed().as_millis()).unwrap_or(u64::MAX);
                JobProgress { idle_ms, ..job.clone() }
            })
            .collect()
    }
}
