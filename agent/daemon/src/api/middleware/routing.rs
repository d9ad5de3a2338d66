//! Request routing. A server handles requests itself. A worker forwards them to a server, trying the leader first. It
//! uses a separate connection, because clients' watch streams can saturate one. Host-scoped requests go to their target
//! host; see `instance`.

use std::convert::Infallible;
use std::task::{Context, Poll};

use blixard_cluster::server::{Handle, PROPOSAL_TIMEOUT};
use blixard_cluster::transport::{ApiRequest, ApiResponse, NOT_HERE, ProxyError, ReplayBody, ReplayRequest};
use blixard_model::limits::{self, Excess, Limit};
use blixard_proto::api::api_server::ApiServer;
use blixard_proto::compat::mark_outdated_agent;
use blixard_proto::rpc::{ForwardRetry, Routing, Rpc, RpcPolicy};
use futures_util::future::{BoxFuture, FutureExt as _};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use tokio::time::Instant;
use tonic::Status;
use tonic::server::NamedService;

use crate::api::handlers::instance::{forward_with_timeout, server_response_timeout};
use crate::api::{AgentStage, ApiService};

/// Returns the last segment of the path, which is the RPC's name whether or not the request is marked for a host.
pub fn method<B>(request: &http::Request<B>) -> &str {
    request.uri().path().rsplit('/').next().unwrap_or_default()
}

/// Returns which host handles `request`.
pub fn routing_of<B>(request: &http::Request<B>) -> Routing {
    RpcPolicy::of(method(request)).routing
}

/// Returns the maximum size of `request`.
pub fn size_limit<B>(request: &http::Request<B>) -> Limit {
    match Rpc::from_name(method(request)) {
        Some(Rpc::Apply | Rpc::Plan | Rpc::PlanOperation | Rpc::PlanTrials | Rpc::WhatIf) => limits::MANIFEST_REQUEST,
        _ => limits::REQUEST,
    }
}

/// The API with request routing. Used after authentication, and directly for the agent's own requests.
#[derive(Clone)]
pub struct ApiRouter {
    local: ApiService,
}

impl ApiRouter {
    pub fn new(local: ApiService) -> Self {
        Self { local }
    }
}

impl NamedService for ApiRouter {
    const NAME: &'static str = ApiServer::<ApiService>::NAME;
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
            let limit = size_limit(&request);
            Ok(async { router.route(buffer_request(request, limit).await?).await }
                .await
                .unwrap_or_else(Status::into_http))
        }
        .boxed()
    }
}

impl ApiRouter {
    /// Routes a request. The request waits while the agent is starting or changing role.
    pub(crate) async fn route(mut self, buffered: ReplayRequest) -> Result<ApiResponse, Status> {
        // A worker forwards this request, but it is the worker's own volumes that the client may have changed.
        if method(&buffered) == Rpc::ListVolumes.name() {
            self.local.volumes_listed().notify_one();
        }

        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        loop {
            let stage = self.local.stage.borrow_and_update().clone();
            let request = buffered.clone();
            let response = match (&stage, routing_of(&request)) {
                (
                    AgentStage::Member(handle) | AgentStage::Worker(handle),
                    Routing::NamedHost | Routing::InstanceHost,
                ) => self.local.handle_host_scoped(handle, request).await,
                (AgentStage::Worker(handle), _) if method(&request) == Rpc::Status.name() => {
                    forward_to_server(handle, request).await.map_err(|error| self.local.with_stalled_guests(error))?
                }
                (AgentStage::Worker(handle), Routing::Server | Routing::Leader) => {
                    forward_to_server(handle, request).await?
                }
                (AgentStage::Member(handle), Routing::Leader) if !handle.is_leader() => {
                    forward_to_server(handle, request).await?
                }
                (AgentStage::Member(handle), _) if method(&request) == Rpc::Backup.name() => {
                    self.route_backup(handle, request).await
                }
                (AgentStage::Member(_), Routing::AnyHost | Routing::Server | Routing::Leader)
                | (AgentStage::Worker(_), Routing::AnyHost)
                | (
                    AgentStage::Starting | AgentStage::Waiting(_) | AgentStage::ChangingRole | AgentStage::Failed(_),
                    _,
                ) => self.local.handle_buffered(request).await,
            };
            let may_change = !matches!(stage, AgentStage::Waiting(_) | AgentStage::Failed(_));
            if !may_change || !response.headers().contains_key(NOT_HERE) {
                return Ok(response);
            }
            match tokio::time::timeout_at(deadline, self.local.stage.changed()).await {
                Ok(Ok(())) => {}
                // The agent is shutting down, or the deadline has passed.
                Ok(Err(_)) | Err(_) => return Ok(response),
            }
        }
    }

    /// Lets a server with the cluster secret make a backup, or else makes it here without the saved files.
    async fn route_backup(&self, handle: &Handle, request: ReplayRequest) -> ApiResponse {
        let servers = handle.read(|state, _| self.local.better_backup_servers(state, handle.node()));
        for server in servers.unwrap_or_default() {
            if let Ok(response) = handle.proxy(server, request.clone()).await {
                return response;
            }
        }
        self.local.handle_buffered(request).await
    }
}

/// Buffers a request so that it can be retried: the whole body, or the start of a bidirectional stream.
pub async fn buffer_request(request: ApiRequest, limit: Limit) -> Result<ReplayRequest, Status> {
    let is_bidirectional = Rpc::from_name(method(&request)).is_some_and(Rpc::streams_requests);
    let (head, body) = request.into_parts();
    let request = if is_bidirectional {
        ReplayBody::buffer_first_message(body, limit.max).await?
    } else {
        let body = Limited::new(body, limit.max).collect().await;
        ReplayBody::complete(body.map_err(|error| unread(&*error, limit))?.to_bytes())
    };
    Ok(http::Request::from_parts(head, request))
}

fn unread(error: &(dyn std::error::Error + 'static), limit: Limit) -> Status {
    let excess = Excess { field: "the request".to_owned(), found: None, limit };
    Status::out_of_range(if error.is::<LengthLimitError>() { excess.to_string() } else { error.to_string() })
}

/// Forwards a request to each server in turn and returns the first response.
pub async fn forward_to_server(handle: &Handle, request: ReplayRequest) -> Result<ApiResponse, Status> {
    let policy = RpcPolicy::of(method(&request));
    let mut errors = Vec::new();
    for server in handle.servers() {
        let response = if policy.routing.is_host_scoped() {
            forward_with_timeout(handle, server, request.clone(), server_response_timeout(&request)).await
        } else {
            handle.proxy(server, request.clone()).await
        };
        match response {
            Ok(response) => return Ok(response),
            Err(error @ (ProxyError::NotSent { .. } | ProxyError::Unimplemented { .. })) => errors.push(error),
            Err(error @ ProxyError::NoResponse { .. }) if policy.retry == ForwardRetry::Safe => errors.push(error),
            Err(error @ ProxyError::NoResponse { .. }) => {
                let unknown = "the outcome is unknown; hint: check whether the change was applied before you try again";
                return Err(Status::deadline_exceeded(format!("{error}: {unknown}")));
            }
        }
    }
    let reasons: Vec<_> = errors.iter().map(ToString::to_string).collect();
    let reasons = if reasons.is_empty() { "no servers are known".to_owned() } else { reasons.join("; ") };
    let status = Status::unavailable(format!("this request requires a server, and no server responded: {reasons}"));
    let is_outdated = errors.iter().any(|error| matches!(error, ProxyError::Unimplemented { .. }));
    Err(if is_outdated { mark_outdated_agent(status) } else { status })
}

/// Returns the status for a request that this host cannot handle but another host may.
pub fn not_here(reason: String) -> Status {
    let mut status = Status::unavailable(reason);
    status.metadata_mut().insert(NOT_HERE, tonic::metadata::MetadataValue::from_static("1"));
    status
}
