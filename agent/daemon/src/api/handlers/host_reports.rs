//! The latest [report](crate::host_report) of each host, which every server keeps in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_cluster::server::Handle;
use blixard_core::schedule::JobProgress;
use blixard_model::limits;
use blixard_model::types::{InstanceId, NodeId, NodeName, Timestamp};
use blixard_proto::api as proto;
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::{InstanceState, VolumeOperation};
use tokio::sync::watch;
use tonic::Status;

use crate::api::view::standbys::Relays;
use crate::api::view::{provider_routes, suspension};
use crate::api::{ApiService, parse};

/// A report that is not repeated for this long is dropped, because its host is down or cannot reach this server.
pub(crate) const EXPIRY: Duration = Duration::from_secs(30);
/// Maximum number of jobs, of problems and of copies in one report.
pub const MAX_ENTRIES: usize = limits::VOLUME_JOBS.max;

pub type HostReports = BTreeMap<NodeName, ReceivedReport>;

#[derive(Clone)]
pub struct ReceivedReport {
    at: Instant,
    report: proto::VolumeReport,
}

impl ReceivedReport {
    fn is_current(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.at) < EXPIRY
    }
}

/// Returns the reports that have not expired, with their hosts.
fn current(reports: &HostReports) -> impl Iterator<Item = (&NodeName, &proto::VolumeReport)> {
    let now = Instant::now();
    reports
        .iter()
        .filter(move |(_, received)| received.is_current(now))
        .map(|(host, received)| (host, &received.report))
}

/// Returns the hosts whose reports have not expired.
pub(crate) fn reporters(reports: &HostReports) -> BTreeSet<NodeName> {
    current(reports).map(|(host, _)| host.clone()).collect()
}

/// Adds the reports that have not expired to a status.
pub(crate) fn show(reports: &HostReports, now: Instant, reply: &mut proto::StatusReply) {
    for ReceivedReport { report, .. } in reports.values().filter(|received| received.is_current(now)) {
        // The jobs of an unreachable host may have ended since.
        if !reply.nodes.iter().any(|host| host.name == report.host && !host.alive) {
            reply.volume_jobs.extend(report.jobs.iter().cloned());
        }
        let problems = report.problems.iter().cloned();
        reply.add_problems(problems.map(|problem| proto::Problem { reporter: report.host.clone(), ..problem }));
        if report.is_complete() {
            reply.reporting_hosts.push(report.host.clone());
        }
    }
}

/// Returns the servers in the hosts' configurations, each with the first host that lists it.
pub(crate) fn listed_servers(reports: &HostReports) -> BTreeMap<NodeName, NodeName> {
    let mut listed = BTreeMap::new();
    for (host, report) in current(reports) {
        for server in report.listed_servers.iter().filter_map(|name| name.parse().ok()) {
            listed.entry(server).or_insert_with(|| host.clone());
        }
    }
    listed
}

/// Marks the instances of a complete status that their hosts report as suspended.
pub(crate) fn show_suspensions(reports: &HostReports, reply: &mut proto::StatusReply) {
    for (_, report) in current(reports) {
        if let Some(suspended) = &report.suspension {
            suspension::show(&report.host, suspended, reply);
        }
    }
}

/// Adds what their hosts have observed of the guests to `instances`, and removes the notices that this outdates.
pub(crate) fn show_guests<'a>(
    reports: &HostReports,
    instances: impl Iterator<Item = &'a mut proto::Instance>,
    problems: &mut Vec<proto::Problem>,
) {
    let guests = reported_guests(reports);
    for shown in instances {
        let Some(guest) = guests.get(&(&*shown.node, &*shown.name)).copied() else { continue };
        shown.has_display = guest.has_display;
        if guest.continued_in == shown.generation && shown.state() == Some(InstanceState::Running) {
            shown.since = shown.since.min(guest.started_at);
        }

        if guest.awaits_mirror && matches!(shown.state(), Some(InstanceState::Starting | InstanceState::Running)) {
            shown.state = InstanceState::Starting.to_string();
            "paused until blixard-relay.service mirrors its volumes".clone_into(&mut shown.reason);
        }
        if guest.is_paused_for_backup && shown.state() == Some(InstanceState::Paused) {
            "paused while a backup or snapshot copies its volumes".clone_into(&mut shown.reason);
            // The notice of a paused guest advises a resume, which would be refused during the copy, so remove it.
            let subject = Some(Subject::Instance(&shown.name).into());
            problems.retain(|notice| notice.code != ProblemCode::LivenessPaused.as_str() || notice.subject != subject);
        }

        shown.guest_addresses =
            guest.addresses.iter().filter(|address| !shown.addresses.contains(address)).cloned().collect();
    }
}

/// Adds what the confinement of their hypervisors leaves open to `instances`.
pub(crate) fn explain_exposures(reports: &HostReports, instances: &mut [proto::Explained]) {
    let guests = reported_guests(reports);
    for explained in instances {
        if let Some(shown) = &explained.instance
            && let Some(guest) = guests.get(&(&*shown.node, &*shown.name))
        {
            explained.exposures.clone_from(&guest.exposures);
        }
    }
}

/// Returns the reports about guests by host and instance.
fn reported_guests(reports: &HostReports) -> BTreeMap<(&str, &str), &proto::GuestReport> {
    current(reports)
        .flat_map(|(_, report)| report.guests.iter().map(|guest| ((&*report.host, &*guest.instance), guest)))
        .collect()
}

/// Returns what the hosts' relays are doing, according to the reports that have not expired.
pub(crate) fn relays(reports: &HostReports) -> Relays {
    let by_instance = |report: &proto::VolumeReport| {
        report.copies.iter().filter_map(|copy| Some((copy.instance.parse().ok()?, copy.clone()))).collect()
    };
    current(reports).map(|(host, report)| (host.clone(), by_instance(report))).collect()
}

/// Returns the providers' routes in the reports that have not expired.
pub(crate) fn provider_routes(reports: &HostReports) -> provider_routes::Reported {
    current(reports).map(|(host, report)| (host.to_string(), report.provider_routes.clone())).collect()
}

/// Returns the runner that the guest of `instance` on `host` has booted from, if the host reports it.
pub(crate) fn booted_runner<'a>(reports: &'a HostReports, host: &NodeName, instance: &str) -> Option<&'a str> {
    let report = &reports.get(host).filter(|received| received.is_current(Instant::now()))?.report;
    report.booted_runners.iter().find(|booted| booted.instance == instance).map(|booted| booted.runner.as_str())
}

/// Returns whether a host reports that the disk of an instance has failed.
pub(crate) fn has_failed_disk(reports: &HostReports, instance: &InstanceId) -> bool {
    let subject = Some(Subject::Instance(&instance.to_string()).into());
    let mut problems = current(reports).flat_map(|(_, report)| &report.problems);
    problems.any(|problem| problem.code == ProblemCode::DiskFailed.as_str() && problem.subject == subject)
}

/// Returns what the primary of an instance reports as wrong with its images.
pub(crate) fn damage_of(reports: &HostReports, instance: &InstanceId) -> Option<String> {
    let name = instance.to_string();
    let mut relays = current(reports).flat_map(|(_, report)| &report.copies);
    relays.find(|relay| relay.instance == name && !relay.damage.is_empty()).map(|relay| relay.damage.clone())
}

/// Returns the problems of full, failed and hanging disks that `host` reports.
pub(crate) fn disk_problems(reports: &HostReports, host: &str) -> Vec<proto::Problem> {
    let codes = [ProblemCode::DiskFull, ProblemCode::DiskFailed, ProblemCode::DiskHanging].map(ProblemCode::as_str);
    let own = current(reports).filter(|(_, report)| report.host == host).flat_map(|(_, report)| &report.problems);
    own.filter(|problem| codes.contains(&problem.code.as_str())).cloned().collect()
}

/// Returns whether `host` reports that the disk under its Raft log is slow.
pub(crate) fn has_slow_disk(reports: &HostReports, host: &str) -> bool {
    let mut own = current(reports).filter(|(_, report)| report.host == host).flat_map(|(_, report)| &report.problems);
    own.any(|problem| problem.code == ProblemCode::DiskSlow.as_str())
}

/// Adds the date and the reason to each set-aside directory whose host has reported them.
pub(crate) fn describe_set_aside(reports: &HostReports, volumes: &mut [proto::Volumes]) {
    for (_, report) in current(reports) {
        let by_name: BTreeMap<_, _> = report.set_aside.iter().map(|copy| (&copy.directory, copy)).collect();
        for shown in volumes.iter_mut().filter(|shown| shown.node == report.host) {
            shown.set_aside = by_name.get(&shown.directory).copied().cloned();
        }
    }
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

fn store(reports: &watch::Sender<HostReports>, host: NodeName, report: proto::VolumeReport) {
    reports.send_if_modified(|reports| {
        let count = reports.len();
        let now = Instant::now();
        reports.retain(|_, received| received.is_current(now));
        let has_expired = reports.len() < count;
        let is_new = reports.get(&host).is_none_or(|known| known.report != report);
        reports.insert(host, ReceivedReport { at: now, report });
        is_new || has_expired
    });
}

/// Returns those of a host's `jobs` that have made progress since its `earlier` report. The progress of any
/// job of the instance counts, because the snapshot before a live update waits for a backup.
fn advancing_jobs<'a>(jobs: &'a [proto::VolumeJob], earlier: &[proto::VolumeJob]) -> Vec<&'a proto::VolumeJob> {
    let instances: BTreeSet<_> =
        jobs.iter().filter(|job| job.has_advanced(earlier)).map(proto::VolumeJob::instance).collect();
    jobs.iter().filter(|job| instances.contains(&job.instance())).collect()
}

impl ApiService {
    /// Passes the progress of volume jobs to the scheduler. `report` must not be stored yet.
    fn record_jobs(&self, host: &NodeName, report: &proto::VolumeReport) {
        let Ok(handle) = self.handle() else { return };
        let reports = self.host_reports.borrow();
        let Some(earlier) = reports.get(host) else { return };
        for job in advancing_jobs(&report.jobs, &earlier.report.jobs) {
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
        store(&self.host_reports, host, report);
        Ok(())
    }

    /// Returns whether a provider may still route a floating address to `node`, which is being emptied.
    pub(crate) fn awaits_route(&self, handle: &Handle, node: NodeId) -> bool {
        let reported = provider_routes(&self.host_reports.borrow());
        handle.read(|state, _| !provider_routes::awaited_by(state, &reported, node).is_empty()).unwrap_or(true)
    }

    /// Returns what the relay of `host` is doing. A host knows its own report even without a server.
    pub fn relay_statuses(&self, host: &NodeName) -> Vec<proto::RelayStatus> {
        self.host_reports.borrow().get(host).map_or_default(|received| received.report.copies.clone())
    }

    /// Adds what the outage means for this worker's guests to the error of a status request that no server has answered.
    pub(crate) fn with_stalled_guests(&self, error: Status) -> Status {
        let reports = self.host_reports.borrow();
        let mut problems = current(&reports).flat_map(|(_, report)| &report.problems);
        let waiting = problems.find(|problem| problem.code == ProblemCode::WritesWaiting.as_str()).cloned();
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
    }

    #[test]
    fn only_a_complete_and_current_report_is_evidence() {
        for (is_complete, expected) in [(Some(true), [1, 0]), (Some(false), [0, 0])] {
            let reports = watch::Sender::default();
            store(&reports, "beta".parse().unwrap(), proto::VolumeReport { is_complete, ..<_>::default() });
            let reporting = [Duration::ZERO, EXPIRY].map(|age| {
                let mut reply = proto::StatusReply::default();
                show(&reports.borrow(), Instant::now() + age, &mut reply);
                reply.reporting_hosts.len()
            });
            assert_eq!(reporting, expected, "{is_complete:?}");
        }
    }

    #[test]
    fn a_guest_that_waits_for_its_mirrors_is_not_running() {
        let reports = watch::Sender::default();
        let guests = vec![proto::GuestReport { awaits_mirror: true, ..<_>::default() }];
        store(&reports, "beta".parse().unwrap(), proto::VolumeReport { guests, ..<_>::default() });
        let mut shown = [proto::Instance { state: InstanceState::Running.to_string(), ..<_>::default() }];
        show_guests(&reports.borrow(), shown.iter_mut(), &mut Vec::new());
        assert!(shown[0].state() == Some(InstanceState::Starting) && shown[0].reason.contains("mirrors"), "{shown:?}");
    }

    #[test]
    fn a_report_is_shown_until_it_is_withdrawn_or_expires() {
        let reports = watch::Sender::<HostReports>::default();
        let host = "beta".parse::<NodeName>().unwrap();
        let shown = |after: Duration| {
            let mut reply = proto::StatusReply::default();
            show(&reports.borrow(), Instant::now() + after, &mut reply);
            reply.volume_jobs.len()
        };
        let busy = proto::VolumeReport { jobs: vec![proto::VolumeJob::default()], ..<_>::default() };
        store(&reports, host.clone(), busy.clone());
        assert_eq!([Duration::ZERO, EXPIRY].map(shown), [1, 0]);
        let watcher = reports.subscribe();
        store(&reports, host.clone(), busy);
        assert!(!watcher.has_changed().unwrap(), "a repeated report wakes no status watcher");
        store(&reports, host, proto::VolumeReport::default());
        assert!(watcher.has_changed().unwrap() && shown(Duration::ZERO) == 0);
    }

    #[test]
    fn the_jobs_of_an_unreachable_host_are_not_shown() {
        let reports = watch::Sender::<HostReports>::default();
        let jobs = vec![proto::VolumeJob::default()];
        store(
            &reports,
            "beta".parse::<NodeName>().unwrap(),
            proto::VolumeReport { host: "beta".into(), jobs, ..<_>::default() },
        );
        for alive in [true, false] {
            let nodes = vec![proto::Node { name: "beta".into(), alive, ..<_>::default() }];
            let mut reply = proto::StatusReply { nodes, ..<_>::default() };
            show(&reports.borrow(), Instant::now(), &mut reply);
            assert_eq!(reply.volume_jobs.len(), usize::from(alive));
        }
    }
}
