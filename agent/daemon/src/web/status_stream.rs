//! Live updates for the web UI: the full status once, then status diffs and every event.
//!
//! Events are sent immediately. The status is read after each event and otherwise every few seconds, because a lost
//! leader or an overdue backup emits no event. The delay scales with the cluster, so a client's cost is about constant.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::response::Response;
use blixard_cluster::server::now;
use blixard_proto::api::{self as proto, Freshness};
use blixard_proto::problem::ProblemGroup;
use futures_util::stream::{self, StreamExt as _};
use http::HeaderMap;
use serde::Serialize;
use tokio::sync::Notify;
use tonic::Status;

use super::events::{DescribedEvent, describe};
use super::json_lines::{self, line};
use super::{WebError, assets};
use crate::api::AuthenticatedApi;
use crate::api::middleware::permissions;

/// The number of recent events sent initially.
const INITIAL_EVENTS: u32 = 200;
/// Limits on the number of problems and the length of a reason. A VM's detail view shows more.
const MAX_PROBLEMS: usize = 200;
const MAX_REASON_CHARS: usize = 400;
/// The delay between status reads for each host and instance, and the bounds of the total delay.
const DELAY_PER_ROW: Duration = Duration::from_millis(1);
const DELAY_BOUNDS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(30));
/// The additional delay if no event arrives.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// The first line of the stream.
#[derive(Serialize)]
struct Greeting {
    visitor: Visitor,
    ui_version: &'static str,
}

#[derive(Serialize)]
struct Visitor {
    name: String,
    role: &'static str,
    /// The VMs to which the user is limited. Empty for no limit.
    vms: Vec<String>,
    /// The RPCs that the user may call.
    calls: Vec<&'static str>,
    changes_volumes: bool,
}

#[derive(Serialize)]
struct NewEvents {
    events: Vec<DescribedEvent>,
}

#[derive(Serialize)]
struct ServiceSummary<'a> {
    vm: &'a str,
    endpoints: Vec<String>,
    readiness: String,
}

/// A status update that includes only the hosts and instances that changed.
#[derive(Serialize)]
struct StatusUpdate<'a> {
    /// The agent's time, so that ages are correct even if the browser's clock is wrong.
    now: u64,
    /// The maximum time until the next status read. The web UI warns if no update arrives.
    next_ms: u128,
    cluster: &'a Option<proto::Cluster>,
    /// The first problems, errors before notices.
    problem_details: &'a [proto::Problem],
    /// The same problems, by cause.
    problem_groups: Vec<ProblemGroup>,
    /// The number of errors, including those that are not sent.
    problem_count: usize,
    rollouts: &'a [proto::Rollout],
    reboots: &'a Option<proto::Reboots>,
    volume_jobs: &'a [proto::VolumeJob],
    services: Vec<ServiceSummary<'a>>,
    /// A line for each of the first hosts whose loss is not survived, and for what is unknown.
    losses: Option<Vec<String>>,
    hosts: Difference<'a, proto::Node>,
    instances: Difference<'a, proto::Instance>,
}

#[derive(Serialize, PartialEq, Debug)]
struct Difference<'a, T> {
    changed: Vec<&'a T>,
    gone: Vec<&'a str>,
}

pub(super) async fn follow(
    Extension(api): Extension<AuthenticatedApi>,
    headers: HeaderMap,
) -> Result<Response, WebError> {
    let caller = api.caller(Freshness::Stale).await?;
    let visitor = Visitor {
        name: caller.person.clone(),
        role: caller.role.as_str(),
        vms: caller.scope.names(),
        calls: permissions::allowed_rpcs(caller.role, &caller.scope),
        changes_volumes: caller.role >= permissions::WORK_ON_VOLUMES,
    };
    let greeting = Greeting { visitor, ui_version: &assets::VERSION };

    let freshness = Freshness::Stale.into();
    let request =
        proto::EventsRequest { follow: true, newest: INITIAL_EVENTS, freshness, ..proto::EventsRequest::default() };
    // An event may have changed the status, so each one wakes the stream of statuses.
    let happened = Arc::new(Notify::new());
    let wake = happened.clone();
    let events = api.client().events(request).await?.into_inner().map(move |reply| {
        wake.notify_one();
        Ok(line(&NewEvents { events: describe(reply?.events) }))
    });
    let events = events.chain(stream::iter([Err(Status::unavailable("the agent has stopped or changed its role"))]));

    let statuses = stream::try_unfold(None, move |before| next(api.clone(), happened.clone(), before));
    Ok(json_lines::response(
        &headers,
        stream::iter([Ok(line(&greeting))]).chain(stream::select(statuses, events)).boxed(),
    ))
}

/// Waits until the next status is due, and returns its update line and the status itself.
async fn next(
    api: AuthenticatedApi,
    happened: Arc<Notify>,
    before: Option<proto::StatusReply>,
) -> Result<Option<(Vec<u8>, Option<proto::StatusReply>)>, Status> {
    if let Some(before) = &before {
        tokio::time::sleep(poll_delay(before)).await;
        let _ = tokio::time::timeout(IDLE_INTERVAL, happened.notified()).await;
    }

    let request = proto::StatusRequest { freshness: Freshness::Stale.into() };
    let before = before.unwrap_or_default();
    let mut status = api.client().status(request).await?.into_inner();

    let mut problems = status.problem_details.clone();
    problems.truncate(MAX_PROBLEMS);
    for problem in &mut problems {
        shorten(&mut problem.message);
    }
    for instance in &mut status.instances {
        shorten(&mut instance.reason);
        // Store hashes compress badly, and only the detail view shows them.
        instance.runner.clear();
    }

    let update = line(&StatusUpdate {
        now: now().0,
        next_ms: (poll_delay(&status) + IDLE_INTERVAL).as_millis(),
        cluster: &status.cluster,
        problem_details: &problems,
        problem_groups: status.group_problems(&problems),
        problem_count: status.problems.len(),
        rollouts: &status.rollouts,
        reboots: &status.reboots,
        volume_jobs: &status.volume_jobs[..status.volume_jobs.len().min(MAX_PROBLEMS)],
        services: status
            .services
            .iter()
            .map(|one| ServiceSummary { vm: &one.vm, endpoints: one.endpoints(), readiness: one.readiness() })
            .collect(),
        losses: status.survival.as_ref().map(|survival| {
            survival.worst_first().map(proto::Loss::line).chain(survival.unknown_lines()).take(MAX_PROBLEMS).collect()
        }),
        hosts: difference(&before.nodes, &status.nodes, |node| &node.name),
        instances: difference(&before.instances, &status.instances, |instance| &instance.name),
    });
    Ok(Some((update, Some(status))))
}

fn poll_delay(status: &proto::StatusReply) -> Duration {
    let rows = u32::try_from(status.nodes.len() + status.instances.len()).unwrap_or(u32::MAX);
    (DELAY_PER_ROW * rows).clamp(DELAY_BOUNDS.0, DELAY_BOUNDS.1)
}

fn shorten(text: &mut String) {
    if let Some((end, _)) = text.char_indices().nth(MAX_REASON_CHARS) {
        *text = format!("{}…", &text[..end]);
    }
}

fn difference<'a, T: PartialEq>(before: &'a [T], now: &'a [T], name: fn(&T) -> &str) -> Difference<'a, T> {
    let mut left: HashMap<_, _> = before.iter().map(|row| (name(row), row)).collect();
    let changed = now.iter().filter(|row| left.remove(name(row)) != Some(row)).collect();
    Difference { changed, gone: left.into_keys().collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rows_that_are_new_changed_or_gone_are_sent() {
        let before = [("a", 1), ("b", 1), ("c", 1)];
        let now = [("b", 2), ("c", 1), ("d", 1)];
        assert_eq!(
            difference(&before, &now, |row| row.0),
            Difference { changed: vec![&now[0], &now[2]], gone: vec!["a"] }
        );
    }
}
