//! Request routing. A server handles requests itself. A worker forwards them to a server, trying the leader first. It
//! uses a separate connection, because clients' watch streams can saturate one. Host-scoped requests go to their target
//! host; see `instance`.

use std::convert::Infallible;
use std::task::{Context, Poll};

use blixard_cluster::server::{Handle, PROPOSAL_TIMEOUT};
use blixard_cluster::transport::{ApiRequest, ApiResponse, NOT_HERE, ProxyError, ReplayBody, ReplayRequest};
use blixard_proto::api::api_server::ApiServer;
use futures_util::future::{BoxFuture, FutureExt as _};
use http_body_util::{BodyExt as _, Limited};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;
use tonic::server::NamedService;

use super::instance::{HOST_SCOPED_RPCS, SERVER_RESPONSE_TIMEOUT, forward_with_timeout};
use super::{Api, MAX_REQUEST_BYTES, Service, Stage};

/// RPCs that only propose a command. The node handle does that from any host, exactly once even if a connection
/// breaks.
const PROPOSAL_RPCS: &[&str] = &[
    "AddUser",
    "Apply",
    "CreateToken",
    "PutVm",
    "RemoveVm",
    "ResumeTakeover",
    "RevokeToken",
    "RollBackManifest",
    "RotateAuthority",
    "RunTask",
    "SetVmRunning",
    "CancelTask",
    "EndReboots",
    "RemoveTask",
    "SteerRollout",
];
/// RPCs that are read-only or idempotent, and therefore safe to retry.
const IDEMPOTENT_RPCS: &[&str] = &[
    "Backup",
    "BringRunner",
    "Events",
    "Examine",
    "Explain",
    "ForeseeLoss",
    "Identify",
    "ListManifests",
    "ListTasks",
    "ListTokens",
    "ListUsers",
    "ListVolumes",
    "LoginKey",
    "Logs",
    "Measure",
    "MeasureHost",
    "Plan",
    "ReadStore",
    "SetInstancePaused",
    "Status",
    "WatchStatus",
];

/// RPCs that stream in both directions.
const BIDIRECTIONAL_RPCS: &[&str] = &["Attach"];
/// RPCs that only the leader handles.
const LEADER_RPCS: &[&str] = &["TransferLeader"];

pub fn is_rpc_in<B>(rpcs: &[&str], request: &http::Request<B>) -> bool {
    request.uri().path().rsplit('/').next().is_some_and(|rpc| rpcs.contains(&rpc))
}

/// The API with request routing. Used after authentication, and directly for the agent's own requests.
#[derive(Clone)]
pub struct ApiRouter {
    stage: watch::Receiver<Stage>,
    local: Service,
}

impl ApiRouter {
    pub fn new(here: Service) -> Self {
        Self { stage: here.stage.clone(), local: here }
    }
}

impl NamedService for ApiRouter {
    const NAME: &'static str = ApiServer::<Api>::NAME;
}

impl tower::Service<ApiRequest> for ApiRouter {
    type Response = ApiResponse;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: ApiRequest) -> Self::Future {
        let router = self.clone();
        async move {
            Ok(async { router.route(buffer_request(request).await?).await }.await.unwrap_or_else(Status::into_http))
        }
        .boxed()
    }
}

impl ApiRouter {
    /// Routes a request. The request waits while the agent is starting or changing role.
    pub(super) async fn route(mut self, buffered: ReplayRequest) -> Result<ApiResponse, Status> {
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        loop {
            let stage = self.stage.borrow_and_update().clone();
            let request = buffered.clone();
            let response = match &stage {
                Stage::Member(handle) | Stage::Worker(handle) if is_rpc_in(HOST_SCOPED_RPCS, &request) => {
                    self.local.handle_host_scoped(handle, request).await
                }
                Stage::Worker(handle) if !is_rpc_in(PROPOSAL_RPCS, &request) => {
                    forward_to_server(handle, request).await?
                }
                Stage::Member(handle) if is_rpc_in(LEADER_RPCS, &request) && !handle.is_leader() => {
                    forward_to_server(handle, request).await?
                }
                _ => self.local.handle_buffered(request).await,
            };
            let may_change = !matches!(stage, Stage::Waiting(_) | Stage::Failed(_));
            if !may_change || !response.headers().contains_key(NOT_HERE) {
                return Ok(response);
            }
            match tokio::time::timeout_at(deadline, self.stage.changed()).await {
                Ok(Ok(())) => {}
                // The agent is shutting down, or the deadline has passed.
                Ok(Err(_)) | Err(_) => return Ok(response),
            }
        }
    }
}

/// Buffers a request so that it can be retried: the whole body, or the start of a bidirectional stream.
pub async fn buffer_request(request: ApiRequest) -> Result<ReplayRequest, Status> {
    let is_bidirectional = is_rpc_in(BIDIRECTIONAL_RPCS, &request);
    let (head, body) = request.into_parts();
    let request = if is_bidirectional {
        ReplayBody::buffer_first_message(body, MAX_REQUEST_BYTES).await?
    } else {
        let body = Limited::new(body, MAX_REQUEST_BYTES).collect().await;
        ReplayBody::complete(body.map_err(|error| Status::out_of_range(error.to_string()))?.to_bytes())
    };
    Ok(http::Request::from_parts(head, request))
}

/// Forwards a request to each server in turn and returns the first response.
pub async fn forward_to_server(handle: &Handle, request: ReplayRequest) -> Result<ApiResponse, Status> {
    let mut reasons = Vec::new();
    for server in handle.servers() {
        let response = if is_rpc_in(HOST_SCOPED_RPCS, &request) {
            forward_with_timeout(handle, server, request.clone(), SERVER_RESPONSE_TIMEOUT).await
        } else {
            handle.proxy(server, request.clone()).await
        };
        match response {
            Ok(response) => return Ok(response),
            Err(error @ (ProxyError::NotSent { .. } | ProxyError::Unimplemented { .. })) => {
                reasons.push(error.to_string());
            }
            // The RPC is safe to retry.
            Err(error @ ProxyError::NoResponse { .. }) if is_rpc_in(IDEMPOTENT_RPCS, &request) => {
                reasons.push(error.to_string());
            }
            Err(error @ ProxyError::NoResponse { .. }) => {
                let unknown = "the outcome is unknown, so check it before you try again";
                return Err(Status::deadline_exceeded(format!("{error}: {unknown}")));
            }
        }
    }
    let reasons = if reasons.is_empty() { "it knows no server".to_owned() } else { reasons.join("; ") };
    Err(Status::unavailable(format!("this host can't answer that itself, and no server has answered: {reasons}")))
}

/// Returns the status for a request that this host cannot handle but another host may.
pub fn not_here(reason: String) -> Status {
    let mut status = Status::unavailable(reason);
    status.metadata_mut().insert(NOT_HERE, tonic::metadata::MetadataValue::from_static("1"));
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rpc_is_classified_for_retries() {
        let rpcs = crate::api::permissions::tests::calls();
        // The remaining RPCs perform a lookup and then propose a command.
        let known = [PROPOSAL_RPCS, IDEMPOTENT_RPCS, BIDIRECTIONAL_RPCS, LEADER_RPCS].concat();
        let others: Vec<_> = rpcs.filter(|rpc| !known.contains(rpc)).collect();
        assert_eq!(
            others,
            [
                "AcceptManifest",
                "RestartInstance",
                "BeginReboots",
                "RemoveNode",
                "SetAvailability",
                "Move",
                "ConfirmDead",
                "RotateSecret",
                "RemoveUser"
            ]
        );
    }
}
