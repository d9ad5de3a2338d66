//! Supervises this host's volume jobs, and gathers the part of the [host report](crate::host_report) that is about
//! volumes and guests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_core::types::{InstanceId, NodeName};
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_host::run_dir::{FileError, RunDir};
use blixard_host::systemd::Units;
use blixard_host::trial::TrialName;
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::backup_history::TargetKind;
use blixard_host::volumes::progress::Cancelled;
use blixard_proto::api as proto;
use blixard_proto::state::{JobState, VolumeOperation};
use blixard_sys::{ErrorText, boot_time, error_chain};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::api::Service;
use crate::api::handlers::host_reports::MAX_ENTRIES;
use crate::config::{Backups, Config};
use crate::disk_task::DiskTask;
use crate::volume_jobs::{JobDir, JobId, JobRecord, ObservedJob, StopRequest};

mod backups;
mod context;
pub(crate) mod copies;
mod declared;
mod disks;
mod guests;
mod images;
mod job_events;
mod queued_backups;
mod runs;
mod set_aside;
mod thaw;
mod trials;

use context::Context;
use disks::DiskFaults;
use guests::Guests;
use trials::Budget;

const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval while a job is running, and at which the relay's statuses are read.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a report waits for the disk of the volumes, after which it repeats the last findings there.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a job's unit is started, to run it or to clean up after it, before the job is given up.
const MAX_STARTS: u32 = 4;

/// Runs until the agent stops.
pub async fn run<U: Units>(
    handle: Handle,
    units: Arc<U>,
    config: Config,
    api: Service,
    output: watch::Sender<proto::VolumeReport>,
) {
    let run_dir = RunDir::new(&config.node.run_dir);
    let volumes = VolumeDir::new(&config.node.data_dir);
    let jobs = JobDir::new(&run_dir);
    let mut disk = DiskTask::new(DISK_TIMEOUT);
    let mut findings = Findings::default();
    let adopt = {
        let jobs = jobs.clone();
        let volumes = volumes.clone();
        let host = config.name().clone();
        move || adopt_leftovers(&jobs, &volumes, &host)
    };
    if let Ok(Ok(Err(error))) = tokio::time::timeout(DISK_TIMEOUT, tokio::task::spawn_blocking(adopt)).await {
        tracing::warn!(error = error_chain(&error), "cannot schedule the cleanup of an interrupted volume operation");
    }
    let mut supervisor = Supervisor { units, jobs: jobs.clone(), starting: BTreeSet::new(), starts: BTreeMap::new() };
    let mut starting = JoinSet::new();
    let mut guests = Guests::default();
    let mut job_events = job_events::JobEvents::new(jobs.clone(), &config.node.data_dir);
    loop {
        let faults = DiskFaults::read(&run_dir);
        let gathered = handle.read(|state, _| {
            (Context::gather(state, handle.node(), &volumes), faults.problems(state, handle.node(), &volumes))
        });
        // The read fails if the agent is shutting down.
        let Ok((context, disk_problems)) = gathered else { return };
        let booted_runners = booted_runners(&run_dir, &context.updated);
        let mut guest_reports = guests.update(&context.running, &volumes, &run_dir);
        let known_runs = runs::find(&handle, &run_dir);
        runs::report(&known_runs, &mut guest_reports);
        let all_jobs = jobs.clone();
        let targets = config.backups.clone();
        let inspect = move || {
            let observed = all_jobs.all();
            queued_backups::record(&all_jobs, &observed, &context.volumes);
            Findings::of(&context, &observed, &targets)
        };
        let latest = disk.run(|| tokio::task::spawn_blocking(inspect)).await;
        let is_complete = latest.is_some() && faults.is_readable();
        findings = latest.unwrap_or(findings);
        let observed = jobs.all();
        let mut report = report(config.name().as_str(), &run_dir, &observed, &findings);
        report.guests = guest_reports.into_iter().take(MAX_ENTRIES).collect();
        report.booted_runners = booted_runners;
        report.is_complete = Some(is_complete);
        report.problems.splice(..0, disk_problems);
        report.problems.extend(guests.problems(&run_dir, config.name().as_str()));
        let departed = handle.read(|state, _| queued_backups::departed(state, handle.node(), &observed));
        let Ok(spare_mib) = handle.read(|state, _| trials::spare_mib(state, handle.node())) else { return };
        supervisor.step(&observed, &departed.unwrap_or_default(), spare_mib, &mut starting);
        job_events.step(&handle, &observed);
        output.send_replace(report.clone());
        let is_busy = observed.iter().any(|job| !job.record.job.is_finished());
        tokio::select! {
            Some(Ok((id, started))) = starting.join_next() => supervisor.record_start(&id, started),
            () = api.volume_job_added() => {}
            () = runs::changed(&handle, &run_dir, &known_runs) => {}
            () = copies::changed(&run_dir, &report.copies, if is_busy { PROGRESS_INTERVAL } else { IDLE_INTERVAL }) => {}
        }
    }
}

/// Records a killed job for each operation that a crash of this host has interrupted, so that it is cleaned up.
fn adopt_leftovers(jobs: &JobDir, volumes: &VolumeDir, host: &NodeName) -> Result<(), FileError> {
    let known: Vec<_> = jobs
        .all()
        .into_iter()
        .filter(|job| !job.record.job.is_finished())
        .filter_map(|job| job.record.job.spec)
        .collect();
    let is_unknown = |instance: &InstanceId| known.iter().all(|spec| spec.instance != instance.to_string());
    let staged = volumes.instances_with_staged().into_iter().map(|instance| (VolumeOperation::Restore, instance));
    let snapshots =
        DirectoryStore::unfinished_snapshots(volumes).into_iter().map(|instance| (VolumeOperation::Snapshot, instance));
    for (operation, instance) in
        staged.chain(snapshots).filter(|(_, instance)| is_unknown(instance) && volumes.claim(instance).is_ok())
    {
        let id = JobId::random();
        let spec = proto::VolumeJobSpec::new(operation, &instance);
        jobs.lock(&id)?.write(&JobRecord::new(host.as_str(), &id, spec, JobState::Running))?;
    }
    for TrialName { instance, job } in TrialName::all_in(volumes) {
        let Some(id) = job.parse().ok().filter(|id| jobs.read(id).is_none()) else { continue };
        let spec = proto::VolumeJobSpec::new(VolumeOperation::Try, &instance);
        jobs.lock(&id)?.write(&JobRecord::new(host.as_str(), &id, spec, JobState::Running))?;
    }
    Ok(())
}

/// The part of a report that is read from the disk of the volumes.
#[derive(Default)]
struct Findings {
    problems: Vec<proto::Problem>,
    set_aside: Vec<proto::SetAsideCopy>,
}

impl Findings {
    fn of(context: &Context, jobs: &[ObservedJob], targets: &Backups) -> Self {
        let directories = context.volumes.set_aside_directories();
        let mut problems = set_aside::problems(&context.host, &directories);
        problems.extend(backups::problems(context, jobs, targets));
        problems.extend(declared::problems(context));
        Self { problems, set_aside: set_aside::copies(&directories) }
    }
}

fn report(host: &str, run_dir: &RunDir, jobs: &[ObservedJob], findings: &Findings) -> proto::VolumeReport {
    let copies = copies::statuses(run_dir);
    let mut problems = copies::problems(host, &copies);
    problems.extend(findings.problems.iter().cloned());
    let is_shown = |job: &&proto::VolumeJob| !job.is_finished() && !job.is_listing();
    let jobs = jobs.iter().map(|job| &job.record.job).filter(is_shown).take(MAX_ENTRIES).cloned().collect();
    proto::VolumeReport {
        host: host.to_owned(),
        jobs,
        problems,
        copies,
        set_aside: findings.set_aside.clone(),
        ..<_>::default()
    }
}

fn booted_runners(run_dir: &RunDir, instances: &[InstanceId]) -> Vec<proto::BootedRunner> {
    let read = |id: &InstanceId| {
        let runner = run_dir.vm_booted(id).read().ok()??;
        Some(proto::BootedRunner { instance: id.to_string(), runner: runner.as_str().to_owned() })
    };
    instances.iter().filter_map(read).take(MAX_ENTRIES).collect()
}

/// Returns the queue of a job. The jobs of one queue run in turn, so that they do not saturate the host's disk or compete
/// for a lock. All other jobs start at once, because someone is waiting for them.
fn lane(job: &ObservedJob) -> Option<(VolumeOperation, &str)> {
    let spec = job.record.job.spec.as_ref().filter(|spec| !spec.target.is_empty())?;
    let operation = spec.operation()?;
    if operation == VolumeOperation::Restore || operation.is_listing() || operation.is_interactive() {
        return None;
    }
    Some((operation, &spec.target))
}

/// Starts the units of queued jobs, and of killed jobs to clean up after them.
struct Supervisor<U> {
    units: Arc<U>,
    jobs: JobDir,
    starting: BTreeSet<JobId>,
    starts: BTreeMap<JobId, u32>,
}

impl<U: Units> Supervisor<U> {
    /// The `departed` jobs do not wait for their turn. Test copies must fit into `spare_mib`.
    fn step(
        &mut self,
        observed: &[ObservedJob],
        departed: &BTreeSet<JobId>,
        spare_mib: u64,
        starting: &mut JoinSet<(JobId, Result<(), ErrorText>)>,
    ) {
        if let Err(error) = self.jobs.expire(observed, boot_time::now()) {
            tracing::warn!(error = error_chain(&error), "cannot remove the record of an old volume job");
        }
        let unfinished: Vec<_> = observed.iter().filter(|job| !job.record.job.is_finished()).collect();
        self.starts.retain(|id, _| unfinished.iter().any(|job| job.id == *id));
        let (mut budget, evicted) = Budget::charge(spare_mib, &unfinished, |id| self.starting.contains(id));
        for id in evicted {
            let request = StopRequest::Abort("the copy was ended, because an instance needs its memory".to_owned());
            if let Err(error) = self.jobs.stop(id, &request) {
                tracing::warn!(error = error_chain(&error), "cannot end a test copy");
            }
        }
        let is_queued = |job: &ObservedJob| job.record.job.state() == Some(JobState::Queued);
        for job @ ObservedJob { id, record, .. } in unfinished.iter().filter(|job| !job.has_process) {
            if self.starting.contains(id) {
                continue;
            }
            if is_queued(job) && self.jobs.stop_request(id).is_some() {
                self.give_up(id, JobState::Cancelled, ErrorText::of(&Cancelled));
                continue;
            }
            let first_in_lane = unfinished.iter().find(|other| lane(other).is_some() && lane(other) == lane(job));
            if is_queued(job) && !departed.contains(id) && first_in_lane.is_some_and(|first| first.id != *id) {
                continue;
            }
            if is_queued(job)
                && let Err(refusal) = budget.take(record)
            {
                self.give_up(id, JobState::Failed, ErrorText::parse(&refusal));
                continue;
            }
            let starts = self.starts.entry(id.clone()).or_default();
            *starts += 1;
            if *starts > MAX_STARTS {
                self.give_up(id, JobState::Failed, ErrorText::parse("the job was killed, and so was its cleanup"));
                continue;
            }
            // A cleanup must not depend on a target, which may be the reason for it.
            let spec = record.job.spec.as_ref().filter(|_| is_queued(job));
            let target = spec.and_then(|spec| TargetKind::from_name(&spec.target));
            let runners = if is_queued(job) { trials::runners(record) } else { Vec::new() };
            let id = id.clone();
            let units = Arc::clone(&self.units);
            self.starting.insert(id.clone());
            starting.spawn(async move {
                for runner in &runners {
                    if let Err(error) = units.prefetch(runner).await {
                        return (id, Err(ErrorText::of(&error)));
                    }
                }
                let started = units.start_volume_job(id.as_str(), target).await;
                (id, started.map_err(|error| ErrorText::of(&error)))
            });
        }
    }

    fn record_start(&mut self, id: &JobId, started: Result<(), ErrorText>) {
        self.starting.remove(id);
        if let Err(error) = started {
            self.give_up(id, JobState::Failed, error);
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
