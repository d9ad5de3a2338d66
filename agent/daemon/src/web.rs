//! The HTTP routes for users: the web UI, its backend endpoints, and the gRPC API.
//!
//! The web UI is an ordinary API client. Each of its requests becomes RPCs on behalf of the user, so it has no view or
//! permissions of its own. Passwords are sent in a header, never in a cookie, which prevents cross-site requests.

use axum::extract::{DefaultBodyLimit, Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use blixard_cluster::pki::user::password_hash;
use blixard_cluster::transport::API;
use blixard_core::state::CredentialHash;
use blixard_model::types::NodeName;
use blixard_proto::api::{Freshness, SUDO_USER};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use tonic::transport::server::UdsConnectInfo;
use tonic::{Code, Status};

use crate::api::middleware::concurrency::WebStreamLimiter;
use crate::api::{ApiService, AuthenticatedApi, CallerCredential};
use crate::http_listener::Authenticated;

mod actions;
mod assets;
mod console;
mod details;
mod document;
mod events;
mod hosts;
mod json_lines;
mod novnc;
mod rollback;
mod status_stream;
mod usage;
mod volumes;

/// Maximum size of a web UI request. The largest is text pasted into a console.
const MAX_REQUEST_BYTES: usize = 64 << 10;

/// The path of the cluster's CA certificates. They are public, because every TLS handshake presents them.
pub const CA_PATH: &str = "/ca.pem";

/// Returns the routes, which serve both the local socket and the user port.
pub fn routes(api: ApiService, host: NodeName) -> Router {
    let own = api.clone();
    let authorities = async move || match own.identity() {
        Some(identity) => Ok(identity.authorities_pem()),
        None => Err(WebError(Status::unavailable("this host is not a member of a cluster yet"))),
    };
    let admit = middleware::from_fn_with_state((api, host), authenticate);
    let streams = Router::new()
        .route("/page/live", get(status_stream::follow))
        .route("/page/instances/{name}/log", get(details::log))
        .route("/page/instances/{name}/console", get(console::open_serial))
        .route("/page/instances/{name}/display", get(console::open_graphical))
        .route("/page/tasks/{name}/log", get(details::task_log))
        .route_layer(middleware::from_fn_with_state(WebStreamLimiter::default(), limit_streams));
    let page = Router::new()
        .merge(streams)
        .route("/page/hosts/{name}", get(details::host))
        .route("/page/instances/{name}", get(details::instance))
        .route("/page/instances/{name}/usage", get(usage::of_instance))
        .route("/page/instances/{name}/restore-points", get(volumes::restore_points))
        .route("/page/hosts/{name}/usage", get(usage::of_host))
        .route("/page/usage", get(usage::current))
        .route("/page/disk-space", get(usage::disk_space))
        .route("/page/tasks", get(details::tasks))
        .route("/page/volume-jobs", get(volumes::jobs))
        .route("/page/consoles/{id}", post(console::send_input))
        .route("/page/actions", post(actions::act))
        .route("/page/plans", post(actions::plan))
        .with_state(console::Consoles::default())
        .route_layer(admit.clone())
        .route("/", get(document::serve))
        .route(CA_PATH, get(authorities))
        .layer(DefaultBodyLimit::max(MAX_REQUEST_BYTES))
        .layer(middleware::map_response(add_security_headers));
    let call = async |Extension(caller_api): Extension<AuthenticatedApi>, call: Request| {
        caller_api.handle(call.map(tonic::body::Body::new)).await
    };
    page.route(&format!("{API}{{call}}"), post(call).route_layer(admit)).with_state(())
}

/// Returns the bearer token, a password or key, from the request headers.
pub fn bearer(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")
}

/// Attaches the caller's [`AuthenticatedApi`] to a request. Rejects unauthenticated clients before reading the body.
async fn authenticate(State((api, host)): State<(ApiService, NodeName)>, mut request: Request, next: Next) -> Response {
    let extensions = request.extensions();
    let account = extensions.get::<UdsConnectInfo>().and_then(|socket| socket.peer_cred);
    let password = || CredentialHash::Password(password_hash(bearer(request.headers()).unwrap_or_default()));
    let sudo_user = request.headers().get(SUDO_USER).and_then(|name| name.to_str().ok()).map(str::to_owned);
    let credential = match account {
        Some(account) => CallerCredential::Local { uid: account.uid(), host, sudo_user },
        None => CallerCredential::User(extensions.get().copied().unwrap_or_else(password)),
    };
    let caller_api = AuthenticatedApi::new(api, credential);
    if account.is_none()
        && let Err(refusal) = caller_api.caller(Freshness::Stale).await
    {
        return if request.uri().path().starts_with(API) {
            refusal.into_http()
        } else {
            WebError(refusal).into_response()
        };
    }
    request.extensions_mut().insert(caller_api);
    (Extension(Authenticated), next.run(request).await).into_response()
}

/// Refuses a stream that would leave the user no calls for other requests.
async fn limit_streams(
    State(limiter): State<WebStreamLimiter>,
    Extension(api): Extension<AuthenticatedApi>,
    request: Request,
    next: Next,
) -> Result<Response<tonic::body::Body>, WebError> {
    let permit = limiter.acquire(&api.caller(Freshness::Stale).await?.person)?;
    Ok(next.run(request).await.map(|body| permit.attach_to(tonic::body::Body::new(body))))
}

async fn add_security_headers(mut response: Response) -> Response {
    let headers = [(header::X_CONTENT_TYPE_OPTIONS, "nosniff"), (header::REFERRER_POLICY, "no-referrer")];
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response.headers_mut().entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

/// An API error as the web UI receives it: an HTTP status and a plain-text message.
struct WebError(Status);

impl From<Status> for WebError {
    fn from(status: Status) -> Self {
        Self(status)
    }
}

impl IntoResponse for WebError {
    fn into_response(self) -> Response {
        let status = match self.0.code() {
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::InvalidArgument => StatusCode::BAD_REQUEST,
            Code::FailedPrecondition => StatusCode::CONFLICT,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        (status, self.0.message().to_owned()).into_response()
    }
}
