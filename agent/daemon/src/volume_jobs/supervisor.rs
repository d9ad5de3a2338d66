//! Starts the units of this host's queued volume jobs, and of killed jobs to clean up after them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::server::{Handle, ProposeError};
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_host::run_dir::{FileError, RunDir};
use blixard_host::systemd::HostUnits;
use blixard_host::trial::TrialName;
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::backup_history::TargetKind;
use blixard_host::volumes::progress::Cancelled;
use blixard_model::types::{NodeName, StorePath};
use blixard_proto::api as proto;
use blixard_proto::state::{JobState, VolumeOperation};
use blixard_sys::{ErrorText, boot_time, error_chain};
use tokio::task::JoinSet;

use super::events::JobEvents;
use super::memory::{self, MemoryBudget};
use super::{JobDir, JobId, JobRecord, ObservedJob, StopRequest, queued_backups};
use crate::config::Config;

/// How often a job's unit is started, to run it or to clean up after it, before the job is given up.
const MAX_STARTS: u32 = 4;

pub struct Supervisor<U> {
    units: Arc<U>,
    jobs: JobDir,
    volumes: VolumeDir,
    events: JobEvents,
    /// The jobs whose units are being started, by one of `start_tasks` each.
    starting: BTreeSet<JobId>,
    start_tasks: JoinSet<(JobId, Result<(), ErrorText>)>,
    start_counts: BTreeMap<JobId, u32>,
}

impl<U: HostUnits> Supervisor<U> {
    pub fn new(units: Arc<U>, config: &Config) -> Self {
        let jobs = JobDir::new(&RunDir::new(&config.node.run_dir));
        Self {
            units,
            volumes: VolumeDir::new(&config.node.data_dir),
            events: JobEvents::new(jobs.clone(), &config.node.data_dir),
            jobs,
            starting: BTreeSet::new(),
            start_tasks: JoinSet::new(),
            start_counts: BTreeMap::new(),
        }
    }

    /// Records a killed job for each operation that a crash of this host has interrupted, so that it is cleaned up.
    /// After the `timeout`, that continues in the background.
    pub async fn adopt_leftovers(&self, host: &NodeName, timeout: Duration) {
        let jobs = self.jobs.clone();
        let volumes = self.volumes.clone();
        let host = host.clone();
        let adoption = tokio::task::spawn_blocking(move || record_leftovers(&jobs, &volumes, &host));
        if let Ok(Ok(Err(error))) = tokio::time::timeout(timeout, adoption).await {
            tracing::warn!(
                error = error_chain(&error),
                "cannot schedule the cleanup of an interrupted volume operation"
            );
        }
    }

    /// Removes old records, starts the jobs that are due, and records the finished ones in the cluster's events.
    /// Fails if the agent is shutting down.
    pub fn step(&mut self, handle: &Handle, observed: &[ObservedJob]) -> Result<(), ProposeError> {
        let departed = handle.read(|state, _| queued_backups::departed(state, handle.node(), observed))?;
        let spare_mib = handle.read(|state, _| memory::spare_mib(state, handle.node()))?;

        if let Err(error) = self.jobs.expire(observed, boot_time::now()) {
            tracing::warn!(error = error_chain(&error), "cannot remove the record of an old volume job");
        }
        let unfinished: Vec<_> = observed.iter().filter(|job| !job.record.job.is_finished()).collect();
        self.start_counts.retain(|id, _| unfinished.iter().any(|job| job.id == *id));

        let mut budget = self.evict_test_copies(spare_mib, &unfinished);
        for job in &unfinished {
            if job.has_process || self.starting.contains(&job.id) {
                continue;
            }
            if !is_queued(job) || self.admit(job, &unfinished, &departed, &mut budget) {
                self.start(job);
            }
        }

        self.events.step(handle, observed);
        Ok(())
    }

    /// Ends the test copies that do not fit into `spare_mib`, and returns what is left for new ones.
    fn evict_test_copies(&self, spare_mib: u64, unfinished: &[&ObservedJob]) -> MemoryBudget {
        let (budget, evicted) = MemoryBudget::charge(spare_mib, unfinished, |id| self.starting.contains(id));
        for id in evicted {
            let request = StopRequest::Abort("the copy was ended, because an instance needs its memory".to_owned());
            if let Err(error) = self.jobs.stop(id, &request) {
                tracing::warn!(error = error_chain(&error), "cannot end a test copy");
            }
        }
        budget
    }

    /// Returns whether a queued job may start now. One that was cancelled or exceeds the `budget` is given up. The
    /// `departed` jobs do not wait for their turn.
    fn admit(
        &self,
        job: &ObservedJob,
        unfinished: &[&ObservedJob],
        departed: &BTreeSet<JobId>,
        budget: &mut MemoryBudget,
    ) -> bool {
        if self.jobs.stop_request(&job.id).is_some() {
            self.give_up(&job.id, JobState::Cancelled, ErrorText::of(&Cancelled));
            return false;
        }
        if !departed.contains(&job.id) && waits_for_its_turn(job, unfinished) {
            return false;
        }
        if let Err(refusal) = budget.take(&job.record) {
            self.give_up(&job.id, JobState::Failed, ErrorText::parse(&refusal));
            return false;
        }
        true
    }

    /// Starts the unit of a job in the background. The unit runs a queued job, and cleans up after any other.
    fn start(&mut self, job: &ObservedJob) {
        let count = self.start_counts.entry(job.id.clone()).or_default();
        *count += 1;
        if *count > MAX_STARTS {
            self.give_up(&job.id, JobState::Failed, ErrorText::parse("the job was killed, and so was its cleanup"));
            return;
        }

        // A cleanup must not depend on a target, which may be the reason for it.
        let mut target = None;
        let mut runners = Vec::new();
        if is_queued(job) {
            target = job.record.job.spec.as_ref().and_then(|spec| TargetKind::from_name(&spec.target));
            runners = memory::runners(&job.record);
        }

        let id = job.id.clone();
        let units = Arc::clone(&self.units);
        self.starting.insert(id.clone());
        self.start_tasks.spawn(async move {
            let started = start_unit(&*units, &id, target, &runners).await;
            (id, started)
        });
    }

    /// Waits until the start of a unit has finished, and gives up its job if that has failed. This is cancel safe.
    pub async fn record_next_start(&mut self) {
        let Some(Ok((id, started))) = self.start_tasks.join_next().await else { return std::future::pending().await };
        self.starting.remove(&id);
        if let Err(error) = started {
            self.give_up(&id, JobState::Failed, error);
        }
    }

    /// Records the failure of a job that no process runs.
    fn give_up(&self, id: &JobId, state: JobState, error: ErrorText) {
        let Ok(Some(lock)) = self.jobs.try_lock(id) else { return };
        let Some(mut record) = self.jobs.read(id).filter(|record| !record.job.is_finished()) else { return };
        record.fail(state, error);
        if let Err(error) = lock.write(&record) {
            tracing::warn!(error = error_chain(&error), "cannot record the failure of a volume job");
        }
    }
}

async fn start_unit(
    units: &impl HostUnits,
    id: &JobId,
    target: Option<TargetKind>,
    runners: &[StorePath],
) -> Result<(), ErrorText> {
    for runner in runners {
        units.prefetch(runner).await.map_err(|error| ErrorText::of(&error))?;
    }
    units.start_volume_job(id.as_str(), target).await.map_err(|error| ErrorText::of(&error))
}

fn is_queued(job: &ObservedJob) -> bool {
    job.record.job.state() == Some(JobState::Queued)
}

/// Returns whether an earlier job is in the same queue.
fn waits_for_its_turn(job: &ObservedJob, unfinished: &[&ObservedJob]) -> bool {
    let Some(queue) = queue_of(job) else { return false };
    unfinished.iter().find(|other| queue_of(other) == Some(queue)).is_some_and(|first| first.id != job.id)
}

/// Returns the queue of a job. The jobs of one queue run in turn, so that they do not saturate the host's disk or compete
/// for a lock. All other jobs start at once, because someone is waiting for them.
fn queue_of(job: &ObservedJob) -> Option<(VolumeOperation, &str)> {
    let spec = job.record.job.spec.as_ref().filter(|spec| !spec.target.is_empty())?;
    let operation = spec.operation()?;
    if operation == VolumeOperation::Restore || operation.is_listing() || operation.is_interactive() {
        return None;
    }
    Some((operation, &spec.target))
}

/// Writes the record of a running job for each unfinished restore, snapshot or test copy that no job owns. No process
/// locks that record, so the job counts as killed.
fn record_leftovers(jobs: &JobDir, volumes: &VolumeDir, host: &NodeName) -> Result<(), FileError> {
    let unfinished = jobs.all().into_iter().map(|job| job.record.job).filter(|job| !job.is_finished());
    let busy_instances: BTreeSet<_> = unfinished.filter_map(|job| Some(job.spec?.instance)).collect();
    let interrupted = [
        (VolumeOperation::Restore, volumes.instances_with_staged()),
        (VolumeOperation::Snapshot, DirectoryStore::unfinished_snapshots(volumes)),
    ];
    for (operation, instances) in interrupted {
        for instance in instances {
            if busy_instances.contains(&instance.to_string()) || volumes.lock_instance(&instance).is_err() {
                continue;
            }
            let id = JobId::random();
            let spec = proto::VolumeJobSpec::new(operation, &instance);
            jobs.lock(&id)?.write(&JobRecord::new(host.as_str(), &id, spec, JobState::Running))?;
        }
    }

    for TrialName { instance, job } in TrialName::all_in(volumes) {
        if let Ok(id) = job.parse()
            && jobs.read(&id).is_none()
        {
            let spec = proto::VolumeJobSpec::new(VolumeOperation::Try, &instance);
            jobs.lock(&id)?.write(&JobRecord::new(host.as_str(), &id, spec, JobState::Running))?;
        }
    }
    Ok(())
}
