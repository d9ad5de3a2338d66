//! The cluster, for as long as a page is open: the whole status once, then its differences, and each event.
//!
//! An event is sent at once. The status is read after an event, and otherwise every few seconds, since a lost leader or
//! a late backup makes no event. The pauses grow with the cluster, so an open page costs about the same at any size.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::response::Response;
use blixard_cluster::server::now;
use blixard_proto::api::{self as proto, Freshness};
use futures_util::stream::{self, StreamExt as _};
use http::HeaderMap;
use serde::Serialize;
use serde_json::json;
use tokio::sync::Notify;
use tonic::Status;

use super::Refusal;
use super::json_lines::{self, line};
use crate::api::{Door, permissions};

/// The events that a page begins with.
const EVENTS: u32 = 200;
/// Most problems, and the longest reason. A VM's details say more.
const MAX_PROBLEMS: usize = 200;
const MAX_REASON_CHARS: usize = 400;
/// The least pause between two readings of the status, for each host and VM in it; and its bounds.
const PAUSE_PER_ROW: Duration = Duration::from_millis(1);
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(30));
/// The further pause where no event comes.
const QUIET: Duration = Duration::from_secs(2);

/// A status, of whose hosts and VMs only those are sent that have changed.
#[derive(Serialize)]
struct News<'a> {
    /// The agent's clock, by which ages are right in a browser whose own clock isn't.
    now: u64,
    /// The next status is read within this time; a page that gets none says so.
    next_ms: u128,
    cluster: &'a Option<proto::Cluster>,
    problems: &'a [String],
    problem_count: usize,
    rollouts: &'a [proto::Rollout],
    reboots: &'a Option<proto::Reboots>,
    hosts: Difference<'a, proto::Node>,
    instances: Difference<'a, proto::Instance>,
}

#[derive(Serialize, PartialEq, Debug)]
struct Difference<'a, T> {
    changed: Vec<&'a T>,
    gone: Vec<&'a str>,
}

pub(super) async fn follow(Extension(door): Extension<Door>, headers: HeaderMap) -> Result<Response, Refusal> {
    let caller = door.caller(Freshness::Stale).await?;
    let visitor = json!({ "visitor": { "name": caller.person, "role": caller.role, "calls": permissions::calls_of(caller.role) } });
    let freshness = Freshness::Stale.into();
    let request = proto::EventsRequest { follow: true, newest: EVENTS, freshness, ..proto::EventsRequest::default() };
    let happened = Arc::new(Notify::new());
    let wake = happened.clone();
    let events = door.client().events(request).await?.into_inner().map(move |reply| {
        wake.notify_one();
        Ok(line(&json!({ "events": reply?.events })))
    });
    let events =
        events.chain(stream::iter([Err(Status::unavailable("the agent has stopped, or has another role now"))]));
    let statuses = stream::try_unfold(None, move |before| next(door.clone(), happened.clone(), before));
    Ok(json_lines::answer(&headers, stream::iter([Ok(line(&visitor))]).chain(stream::select(statuses, events)).boxed()))
}

/// The line about the next status, once that is due, and the status itself.
async fn next(
    door: Door,
    happened: Arc<Notify>,
    before: Option<proto::StatusReply>,
) -> Result<Option<(Vec<u8>, Option<proto::StatusReply>)>, Status> {
    if let Some(before) = &before {
        tokio::time::sleep(pause(before)).await;
        let _ = tokio::time::timeout(QUIET, happened.notified()).await;
    }
    let request = proto::StatusRequest { freshness: Freshness::Stale.into() };
    let (before, mut status) = (before.unwrap_or_default(), door.client().status(request).await?.into_inner());
    status.problems.iter_mut().for_each(shorten);
    for instance in &mut status.instances {
        shorten(&mut instance.reason);
        // Hashes don't compress, and only the details show one.
        instance.runner.clear();
    }
    let news = line(&News {
        now: now().0,
        next_ms: (pause(&status) + QUIET).as_millis(),
        cluster: &status.cluster,
        problems: &status.problems[..status.problems.len().min(MAX_PROBLEMS)],
        problem_count: status.problems.len(),
        rollouts: &status.rollouts,
        reboots: &status.reboots,
        hosts: difference(&before.nodes, &status.nodes, |node| &node.name),
        instances: difference(&before.instances, &status.instances, |instance| &instance.name),
    });
    Ok(Some((news, Some(status))))
}

fn pause(status: &proto::StatusReply) -> Duration {
    let rows = u32::try_from(status.nodes.len() + status.instances.len()).unwrap_or(u32::MAX);
    (PAUSE_PER_ROW * rows).clamp(PAUSE.0, PAUSE.1)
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
        let (before, now) = ([("a", 1), ("b", 1), ("c", 1)], [("b", 2), ("c", 1), ("d", 1)]);
        assert_eq!(
            difference(&before, &now, |row| row.0),
            Difference { changed: vec![&now[0], &now[2]], gone: vec!["a"] }
        );
    }
}
