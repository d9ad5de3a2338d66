//! Gathers the part of the host report that is about volumes and guests.

use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_host::run_dir::RunDir;
use blixard_host::systemd::HostUnits;
use blixard_host::volumes::VolumeDir;
use blixard_model::types::InstanceId;
use blixard_proto::api as proto;
use tokio::sync::watch;

use crate::api::ApiService;
use crate::api::handlers::host_reports::MAX_ENTRIES;
use crate::config::{Backups, Config};
use crate::disk_task::DiskTask;
use crate::volume_jobs::supervisor::Supervisor;
use crate::volume_jobs::{JobDir, ObservedJob, failed_backups, queued_backups};

mod backups;
mod context;
pub(crate) mod copies;
mod declared;
mod disks;
mod exposures;
mod guests;
mod images;
mod missing;
mod runs;
mod set_aside;
mod thaw;

use context::Context;
use disks::DiskFaults;
use guests::GuestObservers;

const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval while a job is running, and at which the relay's statuses are read.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a report waits for the disk of the volumes, after which it repeats the last findings there.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps `output` up to date until the agent stops. The `supervisor` takes a step in each pass, so that it acts on the
/// job records that the report shows.
pub async fn run<U: HostUnits>(
    handle: Handle,
    config: Config,
    api: ApiService,
    mut supervisor: Supervisor<U>,
    output: watch::Sender<proto::VolumeReport>,
) {
    supervisor.adopt_leftovers(config.name(), DISK_TIMEOUT).await;

    let mut gatherer = Gatherer::new(handle, config);
    while let Some(pass) = gatherer.gather().await {
        if supervisor.step(&gatherer.handle, &pass.jobs).is_err() {
            return;
        }
        output.send_replace(pass.report.clone());

        let is_busy = pass.jobs.iter().any(|job| !job.record.job.is_finished());
        let interval = if is_busy { PROGRESS_INTERVAL } else { IDLE_INTERVAL };
        tokio::select! {
            () = supervisor.record_next_start() => {}
            () = api.volume_jobs_changed() => {}
            () = runs::changed(&gatherer.handle, &gatherer.run_dir, &pass.runs) => {}
            () = copies::changed(&gatherer.run_dir, &pass.report.copies, interval) => {}
        }
    }
}

struct Gatherer {
    handle: Handle,
    config: Config,
    run_dir: RunDir,
    volumes: VolumeDir,
    jobs: JobDir,
    guests: GuestObservers,
    disk: DiskTask<Findings>,
    /// The result of the last inspection of the disk that has finished.
    findings: Findings,
}

/// A report, with the job records and the runs of guests on which it is based.
struct Pass {
    report: proto::VolumeReport,
    jobs: Vec<ObservedJob>,
    runs: Vec<proto::GuestReport>,
}

impl Gatherer {
    fn new(handle: Handle, config: Config) -> Self {
        let run_dir = RunDir::new(&config.node.run_dir);
        Self {
            handle,
            volumes: VolumeDir::new(&config.node.data_dir),
            jobs: JobDir::new(&run_dir),
            guests: GuestObservers::default(),
            disk: DiskTask::new(DISK_TIMEOUT),
            findings: Findings::default(),
            run_dir,
            config,
        }
    }

    /// Returns `None` if the agent is shutting down.
    async fn gather(&mut self) -> Option<Pass> {
        let node = self.handle.node();
        let faults = DiskFaults::read(&self.run_dir);
        let from_state = self.handle.read(|state, _| {
            (Context::gather(state, node, &self.volumes), faults.problems(state, node, &self.volumes))
        });
        let (context, mut problems) = from_state.ok()?;

        let booted_runners = booted_runners(&self.run_dir, &context.updated);
        let mut guests = self.guests.update(&context.running, &self.volumes, &self.run_dir);
        let runs = runs::find(&self.handle, &self.run_dir);
        runs::report(&runs, &mut guests);
        exposures::report(&self.run_dir, &context.running, &mut guests);

        let is_complete = self.inspect_disk(context).await && faults.is_readable();

        // The inspection may have taken seconds, so the records are read again.
        let jobs = self.jobs.all();
        let copies = copies::statuses(&self.run_dir);
        let host = self.config.name().as_str();
        problems.extend(copies::problems(host, &copies));
        problems.extend(self.findings.problems.iter().cloned());
        problems.extend(self.guests.problems(&self.run_dir, host));

        let report = proto::VolumeReport {
            host: host.to_owned(),
            jobs: shown_jobs(&jobs),
            problems,
            copies,
            set_aside: self.findings.set_aside.clone(),
            guests: guests.into_iter().take(MAX_ENTRIES).collect(),
            booted_runners,
            is_complete: Some(is_complete),
            ..<_>::default()
        };
        Some(Pass { report, jobs, runs })
    }

    /// Updates the findings. Returns false if the disk has not responded in time, and so the last ones remain.
    async fn inspect_disk(&mut self, context: Context) -> bool {
        let jobs = self.jobs.clone();
        let targets = self.config.backups.clone();
        let data_dir = self.config.node.data_dir.clone();
        let inspect = move || {
            let observed = failed_backups::preserve(&jobs, &context.volumes, &data_dir);
            queued_backups::record(&jobs, &observed, &context.volumes);
            Findings::of(&context, &observed, &targets)
        };

        let Some(findings) = self.disk.run(|| tokio::task::spawn_blocking(inspect)).await else { return false };
        self.findings = findings;
        true
    }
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
        problems.extend(missing::problems(context));
        Self { problems, set_aside: set_aside::copies(&directories) }
    }
}

/// Returns the jobs that `blixard status` shows.
fn shown_jobs(jobs: &[ObservedJob]) -> Vec<proto::VolumeJob> {
    let all = jobs.iter().map(|job| &job.record.job);
    // A scheduled restore point gives way to everything, so nothing may wait for it.
    all.filter(|job| !job.is_finished() && !job.is_listing() && !job.is_scheduled_point())
        .take(MAX_ENTRIES)
        .cloned()
        .collect()
}

fn booted_runners(run_dir: &RunDir, instances: &[InstanceId]) -> Vec<proto::BootedRunner> {
    let read = |id: &InstanceId| {
        let runner = run_dir.vm_booted(id).read().ok()??;
        Some(proto::BootedRunner { instance: id.to_string(), runner: runner.as_str().to_owned() })
    };
    instances.iter().filter_map(read).take(MAX_ENTRIES).collect()
}
