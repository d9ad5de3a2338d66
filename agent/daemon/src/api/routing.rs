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

use super::instance::{OF_ONE_HOST, SERVER_PATIENCE, ask};
use super::{Api, MAX_REQUEST_BYTES, Service, Stage};

/// RPCs that only propose a command. The node handle does that from any host, exactly once even if a connection
/// breaks.
const PROPOSALS: &[&str] = &[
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
const READS: &[&str] = &[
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
const TWO_WAY: &[&str] = &["Attach"];
/// RPCs that only the leader handles.
const OF_LEADERS: &[&str] = &["TransferLeader"];

pub fn is_one<B>(verbs: &[&str], question: &http::Request<B>) -> bool {
    question.uri().path().rsplit('/').next().is_some_and(|verb| verbs.contains(&verb))
}

/// The API with request routing. Used after authentication, and directly for the agent's own requests.
#[derive(Clone)]
pub struct Front {
    stage: watch::Receiver<Stage>,
    here: Service,
}

impl Front {
    pub fn new(here: Service) -> Self {
        Self { stage: here.stage.clone(), here }
    }
}

impl NamedService for Front {
    const NAME: &'static str = ApiServer::<Api>::NAME;
}

impl tower::Service<ApiRequest> for Front {
    type Response = ApiResponse;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, question: ApiRequest) -> Self::Future {
        let front = self.clone();
        async move { Ok(async { front.answer(read(question).await?).await }.await.unwrap_or_else(Status::into_http)) }
            .boxed()
    }
}

impl Front {
    /// Routes a request. The request waits while the agent is starting or changing role.
    pub(super) async fn answer(mut self, asked: ReplayRequest) -> Result<ApiResponse, Status> {
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        loop {
            let stage = self.stage.borrow_and_update().clone();
            let question = asked.clone();
            let answered = match &stage {
                Stage::Member(handle) | Stage::Worker(handle) if is_one(OF_ONE_HOST, &question) => {
                    self.here.answer_of_one_host(handle, question).await
                }
                Stage::Worker(handle) if !is_one(PROPOSALS, &question) => pass_on(handle, question).await?,
                Stage::Member(handle) if is_one(OF_LEADERS, &question) && !handle.is_leader() => {
                    pass_on(handle, question).await?
                }
                _ => self.here.answer(question).await,
            };
            let may_change = !matches!(stage, Stage::Waiting(_) | Stage::Broken(_));
            if !may_change || !answered.headers().contains_key(NOT_HERE) {
                return Ok(answered);
            }
            match tokio::time::timeout_at(deadline, self.stage.changed()).await {
                Ok(Ok(())) => {}
                // The agent is shutting down, or the deadline has passed.
                Ok(Err(_)) | Err(_) => return Ok(answered),
            }
        }
    }
}

/// Buffers a request so that it can be retried: the whole body, or the start of a bidirectional stream.
pub async fn read(question: ApiRequest) -> Result<ReplayRequest, Status> {
    let goes_on = is_one(TWO_WAY, &question);
    let (head, body) = question.into_parts();
    let question = if goes_on {
        ReplayBody::buffer_first_message(body, MAX_REQUEST_BYTES).await?
    } else {
        let body = Limited::new(body, MAX_REQUEST_BYTES).collect().await;
        ReplayBody::complete(body.map_err(|error| Status::out_of_range(error.to_string()))?.to_bytes())
    };
    Ok(http::Request::from_parts(head, question))
}

/// Forwards a request to each server in turn and returns the first response.
pub async fn pass_on(handle: &Handle, question: ReplayRequest) -> Result<ApiResponse, Status> {
    let mut reasons = Vec::new();
    for server in handle.servers() {
        let answer = if is_one(OF_ONE_HOST, &question) {
            ask(handle, server, question.clone(), SERVER_PATIENCE).await
        } else {
            handle.proxy(server, question.clone()).await
        };
        match answer {
            Ok(answer) => return Ok(answer),
            Err(error @ (ProxyError::NotSent { .. } | ProxyError::Unimplemented { .. })) => {
                reasons.push(error.to_string())
            }
            // The RPC is safe to retry.
            Err(error @ ProxyError::NoResponse { .. }) if is_one(READS, &question) => reasons.push(error.to_string()),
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
        let verbs = crate::api::permissions::tests::calls();
        // The remaining RPCs perform a lookup and then propose a command.
        let known = [PROPOSALS, READS, TWO_WAY, OF_LEADERS].concat();
        let others: Vec<_> = verbs.filter(|verb| !known.contains(verb)).collect();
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
