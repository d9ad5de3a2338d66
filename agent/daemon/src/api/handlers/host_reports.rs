//! The latest [report](crate::host_report) of each host, which every server keeps in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::schedule::JobProgress;
use blixard_host::volumes::progress::VolumeStep;
use blixard_model::limits;
use blixard_model::types::{NodeName, Timestamp};
use blixard_proto::api as proto;
use blixard_proto::problem::ProblemCode;
use blixard_proto::state::VolumeOperation;
use tokio::sync::watch;
use tonic::Status;

use crate::api::view::reports::{HostReport, HostReports};
use crate::api::view::suspension;
use crate::api::{ApiService, parse};

/// A report that is not repeated for this long is dropped, because its host is down or cannot reach this server.
pub(crate) const EXPIRY: Duration = Duration::from_secs(30);
/// Maximum number of jobs, of problems and of copies in one report.
pub const MAX_ENTRIES: usize = limits::VOLUME_JOBS.max;

pub type ReceivedReports = BTreeMap<NodeName, ReceivedReport>;

#[derive(Clone)]
pub struct ReceivedReport {
    at: Instant,
    /// The report as it was sent, with which the next one is compared.
    message: Arc<proto::VolumeReport>,
    decoded: Arc<HostReport>,
}

impl ReceivedReport {
    fn is_current(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.at) < EXPIRY
    }
}

/// Returns the reports that have not expired at `now`.
fn current(reports: &ReceivedReports, now: Instant) -> HostReports {
    let current = reports.iter().filter(|(_, received)| received.is_current(now));
    current.map(|(host, received)| (host.clone(), Arc::clone(&received.decoded))).collect()
}

fn entry_counts(report: &proto::VolumeReport) -> [usize; 9] {
    let suspended = report.suspension.as_ref().map_or(0, |suspension| suspension.instances.len().max(1));
    [
        suspended,
        report.jobs.len(),
        report.problems.len(),
        report.copies.len(),
        report.set_aside.len(),
        report.booted_runners.len(),
        report.guests.len(),
        report.listed_servers.len(),
        report.provider_routes.len(),
    ]
}

fn store(reports: &watch::Sender<ReceivedReports>, host: NodeName, message: proto::VolumeReport) {
    reports.send_if_modified(|reports| {
        let count = reports.len();
        let now = Instant::now();
        reports.retain(|_, received| received.is_current(now));
        if let Some(known) = reports.get_mut(&host).filter(|known| *known.message == message) {
            known.at = now;
            return reports.len() < count;
        }
        let decoded = Arc::new(HostReport::new(message.clone()));
        reports.insert(host, ReceivedReport { at: now, message: Arc::new(message), decoded });
        true
    });
}

/// Returns those of a host's `jobs` that have made progress since its `earlier` report. The progress of any
/// job of the instance counts, because the snapshot before a live update waits for a backup. So does the wait of a
/// snapshot's base for room, since the guest must not be stopped before there is some.
fn advancing_jobs<'a>(jobs: &'a [proto::VolumeJob], earlier: &[proto::VolumeJob]) -> Vec<&'a proto::VolumeJob> {
    let is_waiting_base = |job: &proto::VolumeJob| {
        job.operation() == Some(VolumeOperation::Snapshot)
            && !job.is_finished()
            && job.progress.as_ref().is_some_and(|progress| progress.step == VolumeStep::Waiting.as_str())
    };
    let advancing = jobs.iter().filter(|job| job.has_advanced(earlier) || is_waiting_base(job));
    let instances: BTreeSet<_> = advancing.map(proto::VolumeJob::instance).collect();
    jobs.iter().filter(|job| instances.contains(&job.instance())).collect()
}

impl ApiService {
    /// Passes the progress of volume jobs to the scheduler. `report` must not be stored yet.
    fn record_jobs(&self, host: &NodeName, report: &proto::VolumeReport) {
        let Ok(handle) = self.handle() else { return };
        let reports = self.host_reports.borrow();
        let Some(earlier) = reports.get(host) else { return };
        for job in advancing_jobs(&report.jobs, &earlier.message.jobs) {
            if let Some(instance) = job.instance().and_then(|name| name.parse().ok()) {
                let is_snapshot = job.operation() == Some(VolumeOperation::Snapshot);
                let started_at = Timestamp(job.started_at);
                handle.record_job_progress(&job.id, JobProgress { instance, is_snapshot, started_at, idle_ms: 0 });
            }
        }
    }

    pub(crate) fn receive_host_report(&self, report: proto::VolumeReport) -> Result<(), Status> {
        let host: NodeName = parse(&report.host)?;
        if entry_counts(&report).iter().any(|count| *count > MAX_ENTRIES) {
            return Err(Status::invalid_argument(format!("a host report has at most {MAX_ENTRIES} entries")));
        }
        if self.read(|state, _| state.node_named(&host).is_none())? {
            return Err(Status::not_found(format!("host {host} is not in this cluster")));
        }
        self.record_jobs(&host, &report);
        self.record_routes(&host, &report);
        store(&self.host_reports, host, report);
        Ok(())
    }

    /// Returns the hosts' current reports. A host knows its own even without a server.
    pub(crate) fn reports(&self) -> HostReports {
        current(&self.host_reports.borrow(), Instant::now())
    }

    /// Returns what the relay of `host` is doing.
    pub fn relay_statuses(&self, host: &NodeName) -> Vec<proto::RelayStatus> {
        self.reports().of_host(host).map_or_default(|report| report.relays.values().cloned().collect())
    }

    /// Adds what the outage means for this worker's guests to the error of a status request that no server has answered.
    pub(crate) fn with_stalled_guests(&self, error: Status) -> Status {
        let reports = self.reports();
        let waiting =
            reports.all().find_map(|(_, report)| report.problems_with(&[ProblemCode::WritesWaiting]).next().cloned());
        let suspended = self.suspension.borrow().as_ref().map(|suspended| suspension::problem("this host", suspended));
        let Some(problem) = suspended.or(waiting) else { return error };
        Status::with_metadata(
            error.code(),
            format!("{}; {}", error.message(), problem.line()),
            error.metadata().clone(),
        )
    }

    pub(crate) fn store_own_report(&self, host: &NodeName, report: proto::VolumeReport) {
        self.record_jobs(host, &report);
        self.record_routes(host, &report);
        store(&self.host_reports, host.clone(), report);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_advances_with_any_job_of_its_instance() {
        let job = |id: &str, operation, instance: &str, done_bytes| proto::VolumeJob {
            id: id.to_owned(),
            spec: Some(proto::VolumeJobSpec::new(operation, &instance)),
            progress: Some(proto::VolumeJobProgress { done_bytes, ..<_>::default() }),
            ..<_>::default()
        };
        let jobs = |done_bytes: [u64; 3]| {
            [
                job("a", VolumeOperation::Snapshot, "db-0", done_bytes[0]),
                job("b", VolumeOperation::Backup, "db-0", done_bytes[1]),
                job("c", VolumeOperation::Backup, "web-0", done_bytes[2]),
            ]
        };
        for (done_bytes, expected) in [([0, 0, 0], 0), ([1, 0, 0], 2), ([0, 1, 0], 2), ([0, 0, 1], 1)] {
            assert_eq!(advancing_jobs(&jobs(done_bytes), &jobs([0; 3])).len(), expected, "{done_bytes:?}");
        }
        assert_eq!(advancing_jobs(&jobs([1; 3]), &[]).len(), 0, "a new attempt is not progress");

        let mut waiting = jobs([0; 3]);
        for job in &mut waiting {
            job.state = blixard_proto::state::JobState::Running.to_string();
            job.progress.as_mut().unwrap().step = VolumeStep::Waiting.as_str().to_owned();
        }
        assert_eq!(advancing_jobs(&waiting, &waiting).len(), 2, "only a snapshot's wait counts");
    }

    #[test]
    fn a_report_is_current_until_it_is_replaced_or_expires() {
        let reports = watch::Sender::default();
        let host = "beta".parse::<NodeName>().unwrap();
        let jobs =
            |age| current(&reports.borrow(), Instant::now() + age).of_host(&host).map(|report| report.jobs.len());
        let busy = proto::VolumeReport { jobs: vec![proto::VolumeJob::default()], ..<_>::default() };
        store(&reports, host.clone(), busy.clone());
        assert_eq!([Duration::ZERO, EXPIRY].map(jobs), [Some(1), None]);

        let watcher = reports.subscribe();
        store(&reports, host.clone(), busy);
        assert!(!watcher.has_changed().unwrap(), "a repeated report wakes no status watcher");
        store(&reports, host.clone(), proto::VolumeReport::default());
        assert!(watcher.has_changed().unwrap() && jobs(Duration::ZERO) == Some(0));
    }
}
