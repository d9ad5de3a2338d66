//! The web UI's detail endpoints for a single host or instance, for tasks, and for logs.

use anstream::adapter::strip_str;
use axum::extract::{Path, Query};
use axum::response::Response;
use axum::{Extension, Json};
use blixard_model::types::{InstanceId, NodeName};
use blixard_model::untrusted::escape_except;
use blixard_proto::api::{self as proto, EventsRequest, Freshness};
use futures_util::StreamExt as _;
use http::HeaderMap;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use super::events::{DescribedEvent, describe};
use super::json_lines::{self, line};
use super::{WebError, hosts};
use crate::api::AuthenticatedApi;
use crate::api::middleware::permissions;

/// Maximum events in a history.
const MAX_HISTORY_EVENTS: usize = 100;
/// Maximum number of tasks listed.
const MAX_TASKS: u32 = 500;

#[derive(Serialize)]
pub(super) struct HostDetails {
    history: Vec<DescribedEvent>,
    loss: Option<proto::Loss>,
}

#[derive(Serialize)]
pub(super) struct InstanceDetails {
    history: Vec<DescribedEvent>,
    explained: Option<proto::Explained>,
    uses: Option<proto::MeasureReply>,
    firewall: Option<proto::ReadFirewallReply>,
}

#[derive(Serialize)]
struct LogLines {
    lines: Vec<proto::LogLine>,
}

pub(super) async fn host(
    Extension(api): Extension<AuthenticatedApi>,
    Path(name): Path<NodeName>,
) -> Result<Json<HostDetails>, WebError> {
    let history = history(&api, EventsRequest { node: name.to_string(), ..EventsRequest::default() }, |_| true).await?;
    let loss = match api.client().foresee_loss(proto::ForeseeLossRequest { node: name.to_string() }).await {
        Ok(foreseen) => foreseen.into_inner().losses.pop(),
        // The user is limited to some VMs.
        Err(refusal) if refusal.code() == Code::PermissionDenied => None,
        Err(error) => return Err(error.into()),
    };
    Ok(Json(HostDetails { history, loss }))
}

pub(super) async fn instance(
    Extension(api): Extension<AuthenticatedApi>,
    Path(id): Path<InstanceId>,
) -> Result<Json<InstanceDetails>, WebError> {
    let name = id.to_string();
    // Include events about the whole VM, such as updates.
    let is_own = |event: &proto::Event| event.instance == name || !event.vm.is_empty();
    let history = history(&api, EventsRequest { vm: id.vm.to_string(), ..EventsRequest::default() }, is_own).await?;
    let explained = match explain(&api, &name).await {
        Ok(explained) => Some(explained),
        // A removed instance still has a history.
        Err(error) if error.code() == Code::NotFound => None,
        Err(error) => return Err(error.into()),
    };
    // An unreachable host reports no usage.
    let uses = hosts::in_time(api.client().measure(proto::MeasureRequest { instance: name })).await.ok();
    let request = proto::ReadFirewallRequest { vm: id.vm.to_string(), freshness: Freshness::Stale.into() };
    let firewall = api.client().read_firewall(request).await.ok().map(tonic::Response::into_inner);
    Ok(Json(InstanceDetails { history, explained, uses, firewall }))
}

pub(super) async fn explain(api: &AuthenticatedApi, instance: &str) -> Result<proto::Explained, Status> {
    let request = proto::ExplainRequest { vm: instance.to_owned(), freshness: Freshness::Stale.into() };
    let mut all = api.client().explain(request).await?.into_inner().instances.into_iter();
    let own = all.find(|explained| explained.instance.as_ref().is_some_and(|shown| shown.name == instance));
    own.ok_or_else(|| Status::not_found(format!("instance {instance} not found")))
}

async fn history(
    api: &AuthenticatedApi,
    about: EventsRequest,
    is_wanted: impl Fn(&proto::Event) -> bool,
) -> Result<Vec<DescribedEvent>, Status> {
    let mut replies =
        api.client().events(EventsRequest { freshness: Freshness::Stale.into(), ..about }).await?.into_inner();
    let mut events = Vec::new();
    while let Some(reply) = replies.message().await? {
        events.extend(reply.events.into_iter().filter(&is_wanted));
        events.drain(..events.len().saturating_sub(MAX_HISTORY_EVENTS));
    }
    Ok(describe(events))
}

pub(super) async fn tasks(Extension(api): Extension<AuthenticatedApi>) -> Result<Json<Vec<proto::Task>>, WebError> {
    let request = proto::ListTasksRequest { freshness: Freshness::Stale.into(), newest: MAX_TASKS, ..<_>::default() };
    Ok(Json(api.client().list_tasks(request).await?.into_inner().tasks))
}

#[derive(Deserialize)]
pub(super) struct JournalQuery {
    host: String,
    follow: bool,
    /// The number of earlier lines, unless this is a search. By default, as many as a viewer may read.
    newest: Option<u32>,
    /// Searches as many recent lines as a viewer may read, and keeps those with this text, in any case.
    #[serde(default)]
    search: String,
}

pub(super) async fn log(
    Extension(api): Extension<AuthenticatedApi>,
    Path(name): Path<String>,
    Query(journal): Query<JournalQuery>,
    headers: HeaderMap,
) -> Result<Response, WebError> {
    lines(&api, proto::LogsRequest { instances: vec![name], ..<_>::default() }, journal, &headers).await
}

pub(super) async fn task_log(
    Extension(api): Extension<AuthenticatedApi>,
    Path(name): Path<String>,
    Query(journal): Query<JournalQuery>,
    headers: HeaderMap,
) -> Result<Response, WebError> {
    lines(&api, proto::LogsRequest { tasks: vec![name], ..<_>::default() }, journal, &headers).await
}

/// Streams the log of the `sources` from one host's journal, with terminal escape sequences removed and
/// direction controls escaped.
async fn lines(
    api: &AuthenticatedApi,
    sources: proto::LogsRequest,
    JournalQuery { host, follow, newest, search }: JournalQuery,
    headers: &HeaderMap,
) -> Result<Response, WebError> {
    let (_, many_lines) = permissions::MANY_LINES;
    let newest = Some(if search.is_empty() { newest.unwrap_or(many_lines) } else { many_lines });
    let search = search.to_lowercase();
    let replies = api.client().logs(proto::LogsRequest { host, newest, follow, ..sources }).await?.into_inner();
    let replies = replies.map(move |reply| {
        let mut lines = reply?.lines;
        for line in &mut lines {
            line.text = escape_except(&strip_str(&line.text).to_string().replace('\r', ""), &['\t', '\n']);
        }
        lines.retain(|line| line.text.to_lowercase().contains(&search));
        Ok(line(&LogLines { lines }))
    });
    Ok(json_lines::response(headers, replies.boxed()))
}
