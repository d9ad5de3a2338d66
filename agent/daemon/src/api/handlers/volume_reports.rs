//! The volume jobs and volume problems that hosts report. Each server keeps the latest reports in memory.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use blixard_cluster::server::Handle;
use blixard_core::limits;
use blixard_core::types::{InstanceId, NodeName};
use blixard_proto::api as proto;
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::rpc::Rpc;
use futures_util::future::join_all;
use tokio::sync::watch;
use tonic::Status;

use super::instance::call_server;
use crate::api::view::standbys::Relays;
use crate::api::view::suspension;
use crate::api::{Api, Service, parse};

/// The interval at which a host repeats an unchanged report.
pub const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// A report that is not repeated for this long is dropped, because its host is down or its last report was lost.
const EXPIRY: Duration = Duration::from_secs(30);
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of jobs, of problems and of copies in one report.
pub const MAX_ENTRIES: usize = limits::VOLUME_JOBS.max;

/// The latest report of each host that has something to report, and when it arrived.
pub type VolumeReports = BTreeMap<NodeName, (Instant, proto::VolumeReport)>;

/// Adds the reports that have not expired to a status.
pub(crate) fn show(reports: &VolumeReports, now: Instant, reply: &mut proto::StatusReply) {
    for (_, report) in reports.values().filter(|(received, _)| now.saturating_duration_since(*received) < EXPIRY) {
        reply.volume_jobs.extend(report.jobs.iter().cloned());
        reply.add_problems(report.problems.iter().cloned());
    }
}

/// Marks the instances of a complete status that their hosts report as suspended.
pub(crate) fn show_suspensions(reports: &VolumeReports, reply: &mut proto::StatusReply) {
    for (_, report) in reports.values().filter(|(received, _)| received.elapsed() < EXPIRY) {
        if let Some(suspended) = &report.suspension {
            suspension::show(&report.host, suspended, reply);
        }
    }
}

/// Adds what their hosts have observed of the guests to the instances of a complete status.
pub(crate) fn show_guests(reports: &VolumeReports, reply: &mut proto::StatusReply) {
    let current = reports.values().filter(|(received, _)| received.elapsed() < EXPIRY);
    let guests: BTreeMap<_, _> = current
        .flat_map(|(_, report)| report.guests.iter().map(|guest| ((&*report.host, &*guest.instance), guest)))
        .collect();
    for shown in &mut reply.instances {
        let Some(guest) = guests.get(&(&*shown.node, &*shown.name)).copied() else { continue };
        shown.has_display = guest.has_display;
        if guest.continued_in == shown.generation && shown.state() == Some(blixard_proto::state::InstanceState::Running)
        {
            shown.since = shown.since.min(guest.started_at);
        }
        shown.guest_addresses =
            guest.addresses.iter().filter(|address| !shown.addresses.contains(address)).cloned().collect();
    }
}

/// Returns what the hosts' relays are doing, according to the reports that have not expired.
pub(crate) fn relays(reports: &VolumeReports) -> Relays {
    let current = reports.iter().filter(|(_, (received, _))| received.elapsed() < EXPIRY);
    let by_instance = |report: &proto::VolumeReport| {
        report.copies.iter().filter_map(|copy| Some((copy.instance.parse().ok()?, copy.clone()))).collect()
    };
    current.map(|(host, (_, report))| (host.clone(), by_instance(report))).collect()
}

/// Returns the runner that the guest of `instance` on `host` has booted from, if the host reports it.
pub(crate) fn booted_runner<'a>(reports: &'a VolumeReports, host: &NodeName, instance: &str) -> Option<&'a str> {
    let (_, report) = reports.get(host).filter(|(received, _)| received.elapsed() < EXPIRY)?;
    report.booted_runners.iter().find(|booted| booted.instance == instance).map(|booted| booted.runner.as_str())
}

/// Returns whether a host reports that the disk of an instance has failed.
pub(crate) fn has_failed_disk(reports: &VolumeReports, instance: &InstanceId) -> bool {
    let subject = Some(Subject::Instance(&instance.to_string()).into());
    let current = reports.values().filter(|(received, _)| received.elapsed() < EXPIRY);
    let mut problems = current.flat_map(|(_, report)| &report.problems);
    problems.any(|problem| problem.code == ProblemCode::DiskFailed.as_str() && problem.subject == subject)
}

/// Returns what the primary of an instance reports as wrong with its images.
pub(crate) fn damage_of(reports: &VolumeReports, instance: &InstanceId) -> Option<String> {
    let name = instance.to_string();
    let current = reports.values().filter(|(received, _)| received.elapsed() < EXPIRY);
    let mut relays = current.flat_map(|(_, report)| &report.copies);
    relays.find(|relay| relay.instance == name && !relay.damage.is_empty()).map(|relay| relay.damage.clone())
}

/// Returns the problems of full, failed and hanging disks that `host` reports.
pub(crate) fn disk_problems(reports: &VolumeReports, host: &str) -> Vec<proto::Problem> {
    let codes = [ProblemCode::DiskFull, ProblemCode::DiskFailed, ProblemCode::DiskHanging].map(ProblemCode::as_str);
    let own = reports.values().filter(|(_, report)| report.host == host).flat_map(|(_, report)| &report.problems);
    own.filter(|problem| codes.contains(&problem.code.as_str())).cloned().collect()
}

/// Adds the date and the reason to each set-aside directory whose host has reported them.
pub(crate) fn describe_set_aside(reports: &VolumeReports, volumes: &mut [proto::Volumes]) {
    for (_, report) in reports.values().filter(|(received, _)| received.elapsed() < EXPIRY) {
        let by_name: BTreeMap<_, _> = report.set_aside.iter().map(|copy| (&copy.directory, copy)).collect();
        for shown in volumes.iter_mut().filter(|shown| shown.node == report.host) {
            shown.set_aside = by_name.get(&shown.directory).copied().cloned();
        }
    }
}

/// Returns whether a report has nothing to show.
pub fn is_empty(report: &proto::VolumeReport) -> bool {
    entry_counts(report).iter().all(|count| *count == 0)
}

fn entry_counts(report: &proto::VolumeReport) -> [usize; 7] {
    let suspended = report.suspension.as_ref().map_or(0, |suspension| suspension.instances.len().max(1));
    [
        suspended,
        report.jobs.len(),
        report.problems.len(),
        report.copies.len(),
        report.set_aside.len(),
        report.booted_runners.len(),
        report.guests.len(),
    ]
}

fn store(reports: &watch::Sender<VolumeReports>, host: NodeName, report: proto::VolumeReport) {
    reports.send_if_modified(|reports| {
        let count = reports.len();
        reports.retain(|_, (received, _)| received.elapsed() < EXPIRY);
        let has_expired = reports.len() < count;
        if is_empty(&report) {
            return reports.remove(&host).is_some() || has_expired;
        }
        let is_new = reports.get(&host).is_none_or(|(_, known)| *known != report);
        reports.insert(host, (Instant::now(), report));
        is_new || has_expired
    });
}

impl Api {
    pub(crate) fn receive_volume_report(&self, report: proto::VolumeReport) -> Result<(), Status> {
        let host: NodeName = parse(&report.host)?;
        if entry_counts(&report).iter().any(|count| *count > MAX_ENTRIES) {
            return Err(Status::invalid_argument(format!("a volume report has at most {MAX_ENTRIES} entries")));
        }
        if self.read(|state, _| state.node_named(&host).is_none())? {
            return Err(Status::not_found(format!("host {host} is not in this cluster")));
        }
        store(&self.volume_reports, host, report);
        Ok(())
    }
}

impl Service {
    /// Returns what the relay of `host` is doing. A host knows its own report even without a server.
    pub fn relay_statuses(&self, host: &NodeName) -> Vec<proto::RelayStatus> {
        self.volume_reports.borrow().get(host).map(|(_, report)| report.copies.clone()).unwrap_or_default()
    }

    /// Adds what the outage means for this worker's guests to the error of a status request that no server has answered.
    pub(crate) fn with_stalled_guests(&self, error: Status) -> Status {
        let reports = self.volume_reports.borrow();
        let own = reports.values().filter(|(received, _)| received.elapsed() < EXPIRY);
        let mut problems = own.flat_map(|(_, report)| &report.problems);
        let waiting = problems.find(|problem| problem.code == ProblemCode::WritesWaiting.as_str()).cloned();
        let suspended = self.suspension.borrow().as_ref().map(|suspended| suspension::problem("this host", suspended));
        let Some(problem) = suspended.or(waiting) else { return error };
        Status::with_metadata(
            error.code(),
            format!("{}; {}", error.message(), problem.line()),
            error.metadata().clone(),
        )
    }

    /// Sends this host's report to every server. A server that misses it gets the next one.
    pub async fn publish_volume_report(&self, handle: &Handle, report: &proto::VolumeReport) {
        if let Ok(host) = report.host.parse() {
            store(&self.volume_reports, host, report.clone());
        }
        let send = async |server| {
            let sent = call_server::<proto::ReportVolumeStatusReply>(
                handle,
                server,
                Rpc::ReportVolumeStatus,
                report,
                SEND_TIMEOUT,
            );
            if let Err(error) = sent.await {
                tracing::debug!(%error, "cannot send this host's volume report to a server");
            }
        };
        join_all(handle.servers().into_iter().map(send)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_shown_until_it_is_withdrawn_or_expires() {
        let reports = watch::Sender::<VolumeReports>::default();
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
}
