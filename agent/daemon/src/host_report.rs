//! Sends the host report to all servers: everything that only this host can observe.
//!
//! The report is soft state. It needs neither a quorum nor a write to the log, so it also works while a disk is full.
//! A report without problems is sent too, because it is the evidence that earlier ones are resolved.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_cluster::server::{Handle, now};
use blixard_host::systemd::HostUnits;
use blixard_model::types::{NodeId, NodeName};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::rpc::Rpc;
use futures_util::future::select_all;
use tokio::sync::watch;
use tokio::task::{self, JoinSet};

use crate::api::ApiService;
use crate::api::handlers::host_reports::MAX_ENTRIES;
use crate::api::handlers::instance::call_server;
use crate::config::Config;
use crate::reconciler::pulse::Pulse;
use crate::volume_jobs::supervisor::Supervisor;

mod certificates;
mod clock;
pub mod in_memory;
mod latency;
mod restore_points;
mod space;
pub mod volumes;
mod watchdog;

use clock::{ClockCheck, Offset};

/// The interval at which an unchanged report is repeated.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// How long the next report waits for the responses to this one. Later responses count with the next report's.
const RESPONSE_WAIT: Duration = Duration::from_secs(2);
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
const FIRST_READING_TIMEOUT: Duration = Duration::from_secs(15);
/// A report is incomplete for this long after the agent's start, because probes, fetches and health checks take time to
/// find a problem again.
const WARM_UP: Duration = Duration::from_secs(60);

/// Sends the report, of which other tasks keep the parts up to date.
pub struct Reporter {
    handle: Handle,
    config: Config,
    api: ApiService,
    volumes: watch::Receiver<proto::VolumeReport>,
    suspension: watch::Receiver<Option<proto::Suspension>>,
    routes: watch::Receiver<Vec<proto::ProviderRoute>>,
    problems: Vec<watch::Receiver<Vec<Problem>>>,
    clock: ClockCheck,
    started: Instant,
}

/// Starts the tasks that observe this host. The report also includes the `problems` of other tasks.
pub fn observe<U: HostUnits>(
    handle: &Handle,
    units: &Arc<U>,
    config: &Config,
    api: &ApiService,
    routes: watch::Receiver<Vec<proto::ProviderRoute>>,
    mut problems: Vec<watch::Receiver<Vec<Problem>>>,
    tasks: &mut JoinSet<()>,
) -> Reporter {
    let unread = proto::VolumeReport { host: config.name().to_string(), is_complete: Some(false), ..<_>::default() };
    let (of_volumes, volumes) = watch::channel(unread);
    let of_space = watch::Sender::default();
    let of_watchdog = watch::Sender::default();
    let of_points = watch::Sender::default();
    problems.extend([of_space.subscribe(), of_watchdog.subscribe(), of_points.subscribe()]);

    let supervisor = Supervisor::new(Arc::clone(units), config);
    tasks.spawn(volumes::run(handle.clone(), config.clone(), api.clone(), supervisor, of_volumes));
    tasks.spawn(space::monitor(handle.clone(), Arc::clone(units), config.clone(), of_space));
    tasks.spawn(restore_points::monitor(handle.clone(), Arc::clone(units), config.clone(), of_points));
    tasks.spawn(watchdog::monitor(handle.clone(), config.clone(), of_watchdog));

    Reporter {
        handle: handle.clone(),
        config: config.clone(),
        api: api.clone(),
        volumes,
        suspension: api.suspension().subscribe(),
        routes,
        problems,
        clock: ClockCheck::default(),
        started: Instant::now(),
    }
}

impl Reporter {
    /// Sends the report whenever it changes or is due. This waits for no disk, so it can report a stalled reconciler.
    pub async fn send(mut self, pulse: Pulse) {
        // The first reading of the volumes is missing only if their disk hangs.
        let _ = tokio::time::timeout(FIRST_READING_TIMEOUT, self.volumes.changed()).await;

        let mut sent = proto::VolumeReport::default();
        let mut calls = JoinSet::new();
        let mut refresh_at = Instant::now();
        loop {
            let report = self.assemble(&pulse);
            if report != sent || Instant::now() >= refresh_at {
                self.publish(&report, &mut calls).await;
                sent = report;
                refresh_at = Instant::now() + REFRESH_INTERVAL;
            }

            let problems = select_all(self.problems.iter_mut().map(|problems| Box::pin(problems.changed())));
            tokio::select! {
                changed = self.volumes.changed() => if changed.is_err() { return },
                Ok(()) = self.suspension.changed() => {}
                Ok(()) = self.routes.changed() => {}
                (Ok(()), ..) = problems => {}
                () = tokio::time::sleep_until(refresh_at.into()) => {}
            }
        }
    }

    fn assemble(&mut self, pulse: &Pulse) -> proto::VolumeReport {
        let Self { handle, config, api, .. } = self;
        let host = config.name();
        let mut report = self.volumes.borrow_and_update().clone();
        report.suspension.clone_from(&self.suspension.borrow_and_update());
        report.provider_routes.clone_from(&self.routes.borrow_and_update());
        report.boot = api.unregistered_boot(handle).map_or_default(|boot| boot.to_string());
        report.listed_servers = config.servers().iter().map(|server| server.name.to_string()).collect();

        report.problems.extend(self.problems.iter_mut().flat_map(|problems| problems.borrow_and_update().clone()));
        report.problems.extend(handle.certificate().and_then(|status| certificates::of_host(host, status)));
        let web_expiry = api.ports().borrow().certificate_expires;
        report.problems.extend(web_expiry.and_then(|expires| certificates::of_web_ui(host, expires, now())));
        report.problems.extend(self.clock.problem(host));
        report.problems.extend(latency::slow_disk(host, &handle.latency().borrow().syncs));
        report.problems.extend(latency::slow_links(host, &handle.latency().borrow().round_trips));

        // During a stall, the other parts of the report may be outdated.
        let stall = pulse.problem(host, Instant::now());
        if stall.is_some() || self.started.elapsed() < WARM_UP {
            report.is_complete = Some(false);
        }
        report.problems.extend(stall);
        limit_problems(&mut report);
        report
    }

    /// Sends `report` to all servers, and records what their responses show.
    async fn publish(&mut self, report: &proto::VolumeReport, calls: &mut JoinSet<Option<Response>>) {
        let jobs: BTreeSet<_> = report.jobs.iter().map(|job| job.id.clone()).collect();
        self.api.reported_jobs().send_modify(|reported| reported.extend(jobs.iter().cloned()));

        self.api.store_own_report(self.config.name(), report.clone());
        let mut awaited = HashSet::new();
        for server in self.handle.servers() {
            let call = calls.spawn(send(self.handle.clone(), server, report.clone()));
            // A server that is down would delay every report to the others.
            if self.handle.read(|state, _| state.is_alive(server)).unwrap_or(true) {
                awaited.insert(call.id());
            }
        }

        let responses = collect_responses(calls, awaited).await;
        self.api.reported_jobs().send_replace(jobs);
        self.clock.update(&responses.iter().filter_map(|response| response.offset).collect::<Vec<_>>());
        let round_trips = responses.into_iter().map(|response| (response.server, response.round_trip));
        self.handle.latency().send_modify(|latency| latency.round_trips.update(round_trips, Instant::now()));
    }
}

/// Drops the problems beyond the limit from the most frequent codes, so that one flood hides no other kind.
fn limit_problems(report: &mut proto::VolumeReport) {
    if report.problems.len() <= MAX_ENTRIES {
        return;
    }
    let mut counts = BTreeMap::<String, usize>::new();
    for problem in &report.problems {
        *counts.entry(problem.code.clone()).or_default() += 1;
    }
    report.problems.sort_by_key(|problem| counts[&problem.code]);
    report.problems.truncate(MAX_ENTRIES);
    report.is_complete = Some(false);
}

/// What a server's response to a report shows about its link and its clock.
struct Response {
    server: NodeName,
    /// `None` if the call has failed although the leader reaches the server.
    round_trip: Option<Duration>,
    offset: Option<Offset>,
}

/// Sends a report to a server. If that fails, the server gets the next report.
async fn send(handle: Handle, server: NodeId, report: proto::VolumeReport) -> Option<Response> {
    let sent_at = now().0;
    let started = Instant::now();
    let reply = call_server(&handle, server, Rpc::ReportVolumeStatus, &report, SEND_TIMEOUT).await;
    let round_trip = started.elapsed();
    let name = handle.read(|state, _| Some(state.nodes().get(&server)?.name.clone())).ok()??;
    match reply {
        Ok(proto::ReportVolumeStatusReply { received_at }) => {
            let offset = received_at.map(|received_at| Offset::new(sent_at, received_at, now().0));
            Some(Response { server: name, round_trip: Some(round_trip), offset })
        }
        Err(error) => {
            tracing::debug!(%error, "cannot send this host's report to a server");
            is_following(&handle, server).then_some(Response { server: name, round_trip: None, offset: None })
        }
    }
}

/// Returns whether `server` is known to follow the leader. Only a server that has a leader itself knows that.
fn is_following(handle: &Handle, server: NodeId) -> bool {
    let is_alive = handle.read(|state, own| own.raft.is_some() && own.leader.is_some() && state.is_alive(server));
    is_alive.unwrap_or(false) && !handle.lagging().contains(&server)
}

/// Waits for the `awaited` calls, for at most [`RESPONSE_WAIT`], and returns the last response of each server. The other
/// calls continue.
async fn collect_responses(calls: &mut JoinSet<Option<Response>>, mut awaited: HashSet<task::Id>) -> Vec<Response> {
    let deadline = tokio::time::Instant::now() + RESPONSE_WAIT;
    let mut responses = BTreeMap::new();
    loop {
        let finished = if awaited.is_empty() {
            calls.try_join_next_with_id()
        } else {
            tokio::time::timeout_at(deadline, calls.join_next_with_id()).await.ok().flatten()
        };
        let Some(Ok((call, response))) = finished else { break };
        awaited.remove(&call);
        responses.extend(response.map(|response| (response.server.clone(), response)));
    }
    responses.into_values().collect()
}

#[cfg(test)]
mod tests {
    use blixard_proto::problem::{ProblemCode, Subject};

    use super::*;

    #[tokio::test]
    async fn a_late_response_delays_no_report_and_counts_with_the_next() {
        let response = || Response { server: "beta".parse().unwrap(), round_trip: Some(RESPONSE_WAIT), offset: None };
        let (respond, responded) = tokio::sync::oneshot::channel();
        let mut calls = JoinSet::new();
        let late = calls.spawn(async move { responded.await.ok().map(|()| response()) });
        assert_eq!(collect_responses(&mut calls, [late.id()].into()).await.len(), 0);
        respond.send(()).unwrap();
        let next = calls.spawn(async { None });
        assert_eq!(collect_responses(&mut calls, [next.id()].into()).await.len(), 1);
    }

    #[tokio::test]
    async fn no_report_waits_for_a_server_that_is_down() {
        let mut calls = JoinSet::new();
        calls.spawn(std::future::pending());
        let began = Instant::now();
        let to_live_server = calls.spawn(async { None });
        collect_responses(&mut calls, [to_live_server.id()].into()).await;
        assert!(began.elapsed() < RESPONSE_WAIT);
    }

    #[test]
    fn a_flood_of_one_problem_hides_no_other_and_resolves_nothing() {
        let [flood, other] = [ProblemCode::BackupFailed, ProblemCode::DiskSpaceLow]
            .map(|code| Problem::new(code, Subject::Host("alpha"), "", ""));
        let problems = [vec![flood; 10 * MAX_ENTRIES], vec![other.clone()]].concat();
        let mut report = proto::VolumeReport { problems, is_complete: Some(true), ..<_>::default() };
        limit_problems(&mut report);
        assert_eq!((report.problems.len(), report.is_complete), (MAX_ENTRIES, Some(false)));
        assert!(report.problems.contains(&other));
    }
}
