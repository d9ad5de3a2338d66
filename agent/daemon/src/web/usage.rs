//! The web UI's endpoints for current and recorded usage.

use std::collections::BTreeMap;

use axum::extract::{Path, Query};
use axum::response::Response;
use axum::{Extension, Json};
use blixard_model::types::{InstanceId, NodeName};
use blixard_proto::api::{self as proto, UsageRange, UsageSample};
use futures_util::{StreamExt as _, stream};
use http::HeaderMap;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::json_lines::{self, line};
use super::{WebError, hosts};
use crate::api::AuthenticatedApi;

/// The latest sample of each host and instance.
#[derive(Serialize)]
pub(super) struct CurrentUsage {
    hosts: BTreeMap<String, UsageSample>,
    instances: BTreeMap<String, UsageSample>,
    /// The hosts that have not responded.
    missing: Vec<String>,
}

/// In bytes.
#[derive(Serialize)]
pub(super) struct DiskSpace {
    total: u64,
    free: u64,
}

#[derive(Serialize)]
struct UsageHistory<'a> {
    samples: Vec<UsageSample>,
    /// The hosts that have not responded.
    missing: &'a [String],
}

#[derive(Deserialize)]
pub(super) struct Period {
    range: Range,
}

#[derive(Deserialize, Clone, Copy)]
#[serde(rename_all = "lowercase")]
enum Range {
    Hour,
    Day,
    Week,
}

impl From<Range> for UsageRange {
    fn from(range: Range) -> Self {
        match range {
            Range::Hour => Self::Hour,
            Range::Day => Self::Day,
            Range::Week => Self::Week,
        }
    }
}

async fn read(
    api: AuthenticatedApi,
    host: String,
    instance: String,
    range: UsageRange,
) -> Result<tonic::Response<proto::ReadUsageReply>, Status> {
    api.client().read_usage(proto::ReadUsageRequest { host, instance, range: range.into() }).await
}

/// Responds with the latest sample of each host and instance.
pub(super) async fn current(Extension(api): Extension<AuthenticatedApi>) -> Result<Json<CurrentUsage>, WebError> {
    let responses = hosts::call_all(&api, |host| read(api.clone(), host, String::new(), UsageRange::Now)).await?;
    let mut of_hosts = BTreeMap::new();
    let mut of_instances = BTreeMap::new();
    for (host, reply) in responses.replies {
        for proto::UsageSeries { instance, mut samples } in reply.series {
            match samples.pop() {
                Some(sample) if instance.is_empty() => of_hosts.insert(host.clone(), sample),
                Some(sample) => of_instances.insert(instance, sample),
                None => None,
            };
        }
    }
    Ok(Json(CurrentUsage { hosts: of_hosts, instances: of_instances, missing: responses.missing }))
}

/// Responds with the total and the free bytes of the file system that has each host's volumes, as in `blixard top`.
pub(super) async fn disk_space(
    Extension(api): Extension<AuthenticatedApi>,
) -> Result<Json<BTreeMap<String, DiskSpace>>, WebError> {
    let replies = hosts::call_all(&api, |host| measure(api.clone(), host)).await?.replies.into_iter();
    let spaces =
        replies.map(|(host, reply)| (host, DiskSpace { total: reply.disk_bytes, free: reply.free_disk_bytes }));
    Ok(Json(spaces.collect()))
}

async fn measure(api: AuthenticatedApi, host: String) -> Result<tonic::Response<proto::MeasureHostReply>, Status> {
    api.client().measure_host(proto::MeasureHostRequest { host }).await
}

pub(super) async fn of_host(
    Extension(api): Extension<AuthenticatedApi>,
    Path(name): Path<NodeName>,
    Query(Period { range }): Query<Period>,
    headers: HeaderMap,
) -> Result<Response, WebError> {
    let reply = read(api, name.to_string(), String::new(), range.into()).await?.into_inner();
    Ok(history(&headers, [reply], &[]))
}

/// Responds with what any host has recorded of an instance.
pub(super) async fn of_instance(
    Extension(api): Extension<AuthenticatedApi>,
    Path(id): Path<InstanceId>,
    Query(Period { range }): Query<Period>,
    headers: HeaderMap,
) -> Result<Response, WebError> {
    let responses = hosts::call_all(&api, |host| read(api.clone(), host, id.to_string(), range.into())).await?;
    Ok(history(&headers, responses.replies.into_iter().map(|(_, reply)| reply), &responses.missing))
}

/// Returns the samples of all replies in order, as one compressed line. Of two for one interval, the busier one counts.
fn history(
    headers: &HeaderMap,
    replies: impl IntoIterator<Item = proto::ReadUsageReply>,
    missing: &[String],
) -> Response {
    let series = replies.into_iter().flat_map(|reply| reply.series);
    let mut samples: Vec<UsageSample> = series.flat_map(|series| series.samples).collect();
    let load = |sample: &UsageSample| sample.cpus.unwrap_or_default();
    samples.sort_by(|one, other| one.at.cmp(&other.at).then(load(other).total_cmp(&load(one))));
    samples.dedup_by_key(|sample| sample.at);
    let body = line(&UsageHistory { samples, missing });
    json_lines::response(headers, stream::iter([Ok(body)]).boxed())
}
