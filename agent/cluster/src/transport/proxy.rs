//! Proxies local API requests to another host: to a server, which serves them like those of its own clients, or to the
//! host of an instance.

use blixard_model::types::NodeId;
use blixard_sys::error_chain;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt as _;

use super::connect;
use super::replay_body::ReplayBody;

/// Common prefix of the two path prefixes below.
pub(super) const API_PATHS: &str = "/blixard.api.v1.";
/// Path prefix of the API's RPCs.
pub const API: &str = "/blixard.api.v1.Api/";
/// Path prefix of the same RPCs when the receiving host must serve them itself and not proxy them.
const HOST: &str = "/blixard.api.v1.Host/";
/// Response header that says that this server did not process the request, so the caller should try another.
pub const NOT_HERE: &str = "blixard-not-here";
/// The gRPC status code for an unknown method.
const UNIMPLEMENTED: &str = "12";

/// A request to a host's API.
pub type ApiRequest = http::Request<Body>;
pub type ApiResponse = http::Response<Body>;
/// A request that can be retried on several servers.
pub type ReplayRequest = http::Request<ReplayBody>;

/// An error while proxying a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProxyError {
    #[error("cannot send the request to host {to}: {reason}")]
    NotSent { to: NodeId, reason: String },
    #[error("host {to} did not respond to the request: {reason}")]
    NoResponse { to: NodeId, reason: String },
    #[error("host {to} runs an older Blixard, which does not support this request; upgrade that host")]
    Unimplemented { to: NodeId },
}

/// Marks a request so that the receiving host serves it and does not proxy it.
pub fn mark_for_host(request: &mut ReplayRequest) {
    replace(request, API, HOST);
}

/// Removes the mark set by [`mark_for_host`]. Returns whether the request was marked.
pub fn unmark_for_host(request: &mut ApiRequest) -> bool {
    replace(request, HOST, API)
}

fn replace<B>(request: &mut http::Request<B>, from: &str, to: &str) -> bool {
    let Some(method) = request.uri().path().strip_prefix(from) else { return false };
    *request.uri_mut() = format!("{to}{method}").parse().expect("replacing the prefix keeps the path valid");
    true
}

/// Sends the request to `to` and returns the response, which may be a stream.
pub(super) async fn proxy_request(
    channel: Option<Channel>,
    to: NodeId,
    request: ReplayRequest,
) -> Result<ApiResponse, ProxyError> {
    let not_sent = |reason: String| ProxyError::NotSent { to, reason };
    let channel = channel.ok_or_else(|| not_sent("the host is not in the server directory".to_owned()))?;
    let (head, body) = request.into_parts();
    let (body, commit) = body.attempt();
    match channel.oneshot(http::Request::from_parts(head, body)).await {
        Ok(response) if response.headers().contains_key(NOT_HERE) => {
            let status = tonic::Status::from_header_map(response.headers());
            Err(not_sent(status.map_or_else(String::new, |status| status.message().to_owned())))
        }
        Ok(response)
            if response.headers().get(tonic::Status::GRPC_STATUS).is_some_and(|code| code == UNIMPLEMENTED) =>
        {
            Err(ProxyError::Unimplemented { to })
        }
        Ok(response) => {
            commit.commit();
            Ok(response)
        }
        Err(error) if connect::had_connection(&error) => {
            Err(ProxyError::NoResponse { to, reason: error_chain(&error) })
        }
        Err(error) => Err(not_sent(error_chain(&error))),
    }
}
