//! Authenticates and authorises API requests.
//!
//! The user is looked up for each request, and periodically while a stream is open. Viewer RPCs use one server's local
//! state, because the web UI is needed most without a quorum. For all other RPCs a quorum confirms the user.

use std::convert::Infallible;
use std::task::{Context, Poll};
use std::time::Duration;

use blixard_cluster::transport::{API, ApiRequest, ApiResponse};
use blixard_core::state::CredentialHash;
use blixard_model::limits;
use blixard_model::types::{NodeName, UserRole};
use blixard_proto::api::api_client::ApiClient;
use blixard_proto::api::{Freshness, IdentifyRequest, MAX_REPLY_BYTES};
use blixard_proto::rpc::{Rpc, RpcPolicy};
use futures_util::future::{BoxFuture, FutureExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Bytes, Frame};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::{Code, Status};

use super::caller::ApiCaller;
use super::concurrency::RequestLimiter;
use super::routing::{buffer_request, size_limit};
use super::scope::VmScope;
use crate::api::{ApiRouter, ApiService, parse};
use crate::telemetry::traces::{self, Span};

/// Interval between user lookups on an open stream. Bounds how long a stream outlives its user.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long user lookups may fail before the request or stream is rejected.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for receiving a user's complete request.
const REQUEST_BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// The credential that identifies a caller.
#[derive(Clone, Debug)]
pub enum CallerCredential {
    /// A local account with access to the API socket, which grants all permissions.
    Local {
        uid: u32,
        host: NodeName,
        sudo_user: Option<String>,
    },
    User(CredentialHash),
}

/// The API as seen by one caller, with authentication and authorisation.
#[derive(Clone)]
pub struct AuthenticatedApi {
    router: ApiRouter,
    limiter: RequestLimiter,
    credential: CallerCredential,
}

impl AuthenticatedApi {
    pub fn new(api: ApiService, credential: CallerCredential) -> Self {
        Self { limiter: api.limiter.clone(), router: ApiRouter::new(api), credential }
    }

    pub fn client(&self) -> ApiClient<Self> {
        ApiClient::new(self.clone()).max_decoding_message_size(MAX_REPLY_BYTES)
    }

    /// Returns the caller that the credential identifies.
    ///
    /// # Errors
    /// `Unauthenticated` if there is no such user; another code if no server can perform the lookup.
    pub async fn caller(&self, freshness: Freshness) -> Result<ApiCaller, Status> {
        let (hash, is_password) = match &self.credential {
            CallerCredential::Local { uid, host, sudo_user } => {
                return Ok(ApiCaller::from_account(*uid, host, sudo_user.as_deref()));
            }
            CallerCredential::User(CredentialHash::Certificate(hash)) => (hash, false),
            CallerCredential::User(CredentialHash::Password(hash)) => (hash, true),
        };
        let request =
            IdentifyRequest { freshness: freshness.into(), hash: hash.to_string(), is_password, enforces_limits: true };
        let user = timeout(IDENTIFY_TIMEOUT, ApiClient::new(self.router.clone()).identify(request)).await;
        let user = user
            .map_err(|_| {
                Status::unavailable(
                    "cannot authenticate the user: timed out waiting for a server; hint: try another host",
                )
            })??
            .into_inner();
        let scope = VmScope::parse(user.vms.iter().map(String::as_str))?;
        Ok(ApiCaller { role: parse(&user.role)?, person: user.name, scope, trace: None })
    }

    /// Authorises and handles a request, or returns the rejection.
    pub async fn handle(self, request: ApiRequest) -> ApiResponse {
        self.authorise(request).await.unwrap_or_else(Status::into_http)
    }

    async fn authorise(self, request: ApiRequest) -> Result<ApiResponse, Status> {
        let mut caller = self.caller(Freshness::Stale).await?;
        let least = RpcPolicy::of(rpc_name(&request)).role;
        let is_read_only = least == Some(UserRole::Viewer);
        // Viewers cannot submit manifests, so they must not make the agent buffer one.
        let limit = if caller.role == UserRole::Viewer { limits::REQUEST } else { size_limit(&request) };
        let (mut request, permit) = if let CallerCredential::User(_) = self.credential {
            caller.require_role(least, "this operation")?;
            let rpc = Rpc::from_name(rpc_name(&request)).expect("no role may call an unknown RPC");
            let permit = self.limiter.acquire(&caller.person).await?;
            let buffered =
                timeout(REQUEST_BODY_TIMEOUT, buffer_request(request.map(|body| self.until_revoked(body, Err)), limit))
                    .await;
            let buffered = buffered
                .map_err(|_| Status::deadline_exceeded("timed out receiving the request; nothing was changed"))??;
            caller.scope.check(rpc, buffered.body().message())?;
            // Check after reading the body: a request could otherwise be completed after its user's removal.
            if !is_read_only {
                self.caller(Freshness::Linearizable).await?;
            }
            (buffered, Some(permit))
        } else {
            (buffer_request(request, limit).await?, None)
        };
        let parent = request.headers().get(traces::HEADER).and_then(|value| traces::read_header(value.to_str().ok()?));
        // The web UI polls constantly, so viewer RPCs do not start traces.
        let span = (parent.is_some() || !is_read_only).then(|| Span::begin(rpc_name(&request), parent)).flatten();
        let span = span.map(|span| span.with("user.name", &caller.person));
        caller.trace = span.as_ref().map_or(parent, Span::as_parent);
        caller.write(request.headers_mut());

        let response = self.router.clone().route(request).await.unwrap_or_else(Status::into_http);
        match (Status::from_header_map(response.headers()), span, permit) {
            (Some(refusal), Some(span), _) => span.fail(refusal.message()),
            (None, _, Some(permit)) => {
                return Ok(
                    response.map(|body| self.until_revoked(permit.attach_to(body), |refusal| trailers(&refusal)))
                );
            }
            _ => {}
        }
        Ok(response)
    }

    /// Wraps `body` so that it finishes with the frame from `end` once the user is removed or expires.
    ///
    /// A separate task reads and drops the body, so that a client that stops reading holds no resources.
    fn until_revoked(&self, mut body: Body, end: fn(Status) -> FrameResult) -> Body {
        let api = self.clone();
        let (frames, read) = mpsc::channel(1);
        tokio::spawn(async move {
            let to = frames.clone();
            let passing = async move {
                while let Some(frame) = body.frame().await
                    && to.send(frame).await.is_ok()
                {}
            };
            let refusal = tokio::select! {
                () = passing => return,
                () = frames.closed() => return,
                refusal = api.revoked() => refusal,
            };
            // The receiver may already be gone.
            let _ = frames.send(end(refusal)).await;
        });
        Body::new(StreamBody::new(ReceiverStream::new(read)))
    }

    /// Returns once the user no longer exists, or no server has confirmed the user for [`IDENTIFY_TIMEOUT`].
    async fn revoked(self) -> Status {
        let mut known_at = Instant::now();
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            match self.caller(Freshness::Stale).await {
                Ok(_) => known_at = Instant::now(),
                Err(refusal) if refusal.code() == Code::Unauthenticated || known_at.elapsed() > IDENTIFY_TIMEOUT => {
                    return refusal;
                }
                Err(_) => {}
            }
        }
    }
}

type FrameResult = Result<Frame<Bytes>, Status>;

fn rpc_name<B>(request: &http::Request<B>) -> &str {
    request.uri().path().strip_prefix(API).unwrap_or_default()
}

/// Returns the trailers that abort a response that has already started.
fn trailers(refusal: &Status) -> FrameResult {
    let mut trailers = http::HeaderMap::new();
    refusal.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
}

impl tower::Service<ApiRequest> for AuthenticatedApi {
    type Response = ApiResponse;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: ApiRequest) -> Self::Future {
        self.clone().handle(request).map(Ok).boxed()
    }
}
