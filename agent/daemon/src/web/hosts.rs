//! Requests that the web UI makes to all hosts.

use std::time::Duration;

use blixard_proto::api::{self as proto, Freshness};
use futures_util::{StreamExt as _, stream};
use tonic::Status;

use crate::api::AuthenticatedApi;

/// Stays well below the number of calls that one user may have open.
const MAX_CONCURRENT_CALLS: usize = 8;
/// A host that is frozen, or whose disk hangs, must not delay what the others have to show.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The responses of all hosts.
pub struct Responses<T> {
    pub replies: Vec<(String, T)>,
    /// The hosts that are unreachable or have failed to respond, sorted.
    pub missing: Vec<String>,
}

pub async fn status(api: &AuthenticatedApi) -> Result<proto::StatusReply, Status> {
    Ok(api.client().status(proto::StatusRequest { freshness: Freshness::Stale.into() }).await?.into_inner())
}

/// Returns the reply of a host to a request that only reads, unless it is late.
pub async fn in_time<T>(reply: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("the host has not responded in {} s", READ_TIMEOUT.as_secs()));
    Ok(tokio::time::timeout(READ_TIMEOUT, reply).await.map_err(late)??.into_inner())
}

/// Calls `request` with the name of each reachable host.
///
/// # Errors
/// The list of hosts is unavailable, or the user may not make the request.
pub async fn call_all<T, F>(api: &AuthenticatedApi, request: impl Fn(String) -> F) -> Result<Responses<T>, Status>
where
    F: Future<Output = Result<tonic::Response<T>, Status>>,
{
    let (alive, away): (Vec<_>, Vec<_>) = status(api).await?.nodes.into_iter().partition(|node| node.alive);
    let mut responses = Responses { replies: Vec::new(), missing: away.into_iter().map(|node| node.name).collect() };
    let calls = alive.into_iter().map(|node| {
        let reply = request(node.name.clone());
        async { (node.name, in_time(reply).await) }
    });
    let mut results = stream::iter(calls.collect::<Vec<_>>()).buffer_unordered(MAX_CONCURRENT_CALLS);
    while let Some((host, result)) = results.next().await {
        match result {
            Ok(reply) => responses.replies.push((host, reply)),
            Err(refusal) if refusal.code() == tonic::Code::PermissionDenied => return Err(refusal),
            Err(_) => responses.missing.push(host),
        }
    }
    responses.missing.sort();
    Ok(responses)
}
