//! Records the end of each volume job in the cluster's events.
//!
//! A reboot deletes the records of jobs. The events that are still owed are therefore listed in the data directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use blixard_cluster::server::Handle;
use blixard_host::run_dir;
use blixard_model::command::AuditAction;
use blixard_proto::api::VolumeJob;
use blixard_sys::{durable, error_chain};
use serde::{Deserialize, Serialize};
use tokio::task::{JoinSet, spawn_blocking};

use crate::api::middleware::audit;
use crate::volume_jobs::{JobDir, JobId, JobRecord, ObservedJob};

/// Maximum length of the text of an event.
const MAX_CHARS: usize = 1000;
const OWED_FILE: &str = "volume-job-events.json";

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Event {
    host: String,
    instance: String,
    text: String,
}

/// Events by the ids of their jobs.
type Events = BTreeMap<String, Event>;

/// Runs two background tasks, so that a hanging disk delays no event of this boot.
pub struct JobEvents {
    jobs: JobDir,
    path: PathBuf,
    recording: JoinSet<()>,
    storing: JoinSet<Option<Events>>,
    /// The events of earlier boots that are still owed, once the list has been read.
    inherited: Option<Events>,
}

impl JobEvents {
    pub fn new(jobs: JobDir, data_dir: &Path) -> Self {
        let path = data_dir.join(OWED_FILE);
        Self { jobs, path, recording: JoinSet::new(), storing: JoinSet::new(), inherited: None }
    }

    /// Starts each task unless it is still running.
    pub fn step(&mut self, handle: &Handle, observed: &[ObservedJob]) {
        let owing = observed.iter().filter(|job| owes_event(&job.record));
        let due: Vec<_> = owing.clone().filter(|job| job.record.job.is_finished()).map(|job| job.id.clone()).collect();
        self.recording.try_join_next();
        // The events that are recorded now stay off the list, because a reboot would repeat them.
        let is_stalled = !self.recording.is_empty() || !handle.read(|_, raft| raft.has_quorum()).unwrap_or(false);
        if self.recording.is_empty() && !due.is_empty() {
            self.recording.spawn(record(handle.clone(), self.jobs.clone(), due));
        }
        if let Some(Ok(inherited)) = self.storing.try_join_next() {
            self.inherited = inherited;
        }
        if self.storing.is_empty() {
            let owed = owing.filter(|job| is_stalled || !job.record.job.is_finished());
            let owed = owed.map(|job| (job.id.as_str().to_owned(), Event::of(&job.record.job))).collect();
            let inherited = self.inherited.take();
            self.storing.spawn(update_list(handle.clone(), self.jobs.clone(), self.path.clone(), inherited, owed));
        }
    }
}

fn owes_event(record: &JobRecord) -> bool {
    record.needs_event && !record.job.is_listing()
}

/// Records the events of these finished jobs in turn. After a failure, the remaining ones are still due.
async fn record(handle: Handle, jobs: JobDir, ids: Vec<JobId>) {
    for id in ids {
        let Ok(Some(lock)) = jobs.try_lock(&id) else { continue };
        let Some(record) = jobs.read(&id).filter(owes_event) else { continue };
        if audit::try_record(&handle, Event::of(&record.job).action()).await.is_err() {
            return;
        }
        if let Err(error) = lock.write(&JobRecord { needs_event: false, ..record }) {
            return tracing::warn!(error = error_chain(&error), "cannot update the record of a volume job");
        }
    }
}

/// Records the events of earlier boots, and returns those that remain. Stores them with those that this boot `owes`.
async fn update_list(
    handle: Handle,
    jobs: JobDir,
    path: PathBuf,
    inherited: Option<Events>,
    mut owes: Events,
) -> Option<Events> {
    let file = path.clone();
    let stored: Events = spawn_blocking(move || run_dir::read(&file).ok().flatten().unwrap_or_default()).await.ok()?;
    let mut inherited = inherited.unwrap_or_else(|| {
        let is_of_earlier_boot = |id| jobs.read(&id).is_none_or(|record| record.is_restored);
        stored.clone().into_iter().filter(|(id, _)| id.parse().is_ok_and(is_of_earlier_boot)).collect()
    });
    while let Some(event) = inherited.first_entry()
        && audit::try_record(&handle, event.get().action()).await.is_ok()
    {
        event.remove();
    }
    owes.extend(inherited.clone());
    if owes != stored
        && let Ok(Err(error)) = spawn_blocking(move || durable::replace(&path, &serde_json::to_vec(&owes)?)).await
    {
        // The next step tries again, and the status reports a failing disk.
        tracing::debug!(error = error_chain(&error), "cannot store the owed events of volume jobs");
    }
    Some(inherited)
}

impl Event {
    /// Returns the event of a job's end. For an unfinished job, that is the event to record after a reboot.
    ///
    /// `proto::Event::job_outcome` reads this text, also in the stored events of earlier releases.
    fn of(job: &VolumeJob) -> Self {
        let text = if job.is_finished() {
            let warnings = job.warnings.iter().map(|warning| format!("; warning: {warning}"));
            std::iter::once(format!("{} {}: {}", job.title(), job.state, job.message)).chain(warnings).collect()
        } else {
            format!("{} interrupted: its host has crashed or rebooted", job.title())
        };
        Self {
            host: job.host.clone(),
            instance: job.spec.as_ref().map_or_default(|spec| spec.instance.clone()),
            text: text.replace(char::is_control, " ").chars().take(MAX_CHARS).collect(),
        }
    }

    fn action(&self) -> AuditAction {
        AuditAction {
            user: format!("blixard@{}", self.host),
            description: self.text.clone(),
            instance: self.instance.parse().ok(),
            node: self.host.parse().ok(),
            vm: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_proto::api::{self as proto, VolumeJobSpec};
    use blixard_proto::state::{JobState, VolumeOperation};

    use super::*;

    #[test]
    fn only_the_event_of_a_failed_or_interrupted_job_reads_as_a_failure() {
        for (state, expected) in [
            (JobState::Failed, true),
            (JobState::Running, true),
            (JobState::Succeeded, false),
            (JobState::Cancelled, false),
        ] {
            let spec = VolumeJobSpec::new(VolumeOperation::Backup, &"db-0");
            let job = JobRecord::new("alpha", &JobId::random(), spec, state).job;
            let job = VolumeJob { message: "a retry failed: twice".to_owned(), ..job };
            let AuditAction { user, description, .. } = Event::of(&job).action();
            let reason = format!("{user}: {description}");
            let event = proto::Event { person: user, node: job.host, reason, ..<_>::default() };

            assert_eq!(event.is_failed_job(), expected, "{state}");
            assert!(!proto::Event { person: "root@alpha".to_owned(), ..event }.is_failed_job());
        }
    }
}
