//! Questions to the local API that are passed on to another host: to a server, which answers as it answers its own
//! clients, or to the host of an instance.

use blixard_core::types::NodeId;
use blixard_sys::error_chain;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt as _;

use super::connect;
use super::replay_body::Held;

/// The common beginning of both kinds of paths below.
pub(super) const API_PATHS: &str = "/blixard.api.v1.";
/// Paths of the local API's calls.
pub const API: &str = "/blixard.api.v1.Api/";
/// Paths of the same calls for a host that has to answer itself and must not pass them on. Agents that don't know these
/// paths say so.
const HOST: &str = "/blixard.api.v1.Host/";
/// A header of an answer that sends the caller to another server: this one has not looked at the question.
pub const NOT_HERE: &str = "blixard-not-here";
/// The status of an answer to a call that isn't known.
const UNIMPLEMENTED: &str = "12";

/// A question to a host's API, and its answer.
pub type ApiRequest = http::Request<Body>;
pub type ApiResponse = http::Response<Body>;
/// A question that can be asked of one server after the other.
pub type HeldRequest = http::Request<Held>;

/// The reason why a server has not answered a question that was passed on to it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PassError {
    #[error("node {to} can't be asked: {reason}")]
    NotAsked { to: NodeId, reason: String },
    #[error("node {to} was asked, and has not answered: {reason}")]
    NoAnswer { to: NodeId, reason: String },
    #[error("node {to} runs an older Blixard, which doesn't know this question: upgrade it")]
    Older { to: NodeId },
}

/// Marks a question, so that the host that gets it answers itself and doesn't pass it on.
pub fn mark_for_host(question: &mut HeldRequest) {
    replace(question, API, HOST);
}

/// Removes that mark. Returns whether there was one.
pub fn unmark_for_host(question: &mut ApiRequest) -> bool {
    replace(question, HOST, API)
}

fn replace<B>(question: &mut http::Request<B>, from: &str, to: &str) -> bool {
    let Some(verb) = question.uri().path().strip_prefix(from) else { return false };
    *question.uri_mut() = format!("{to}{verb}").parse().expect("a path with another beginning is one, too");
    true
}

/// The answer of `to`, which may be a stream.
pub(super) async fn pass_on(
    channel: Option<Channel>,
    to: NodeId,
    question: HeldRequest,
) -> Result<ApiResponse, PassError> {
    let not_asked = |reason: String| PassError::NotAsked { to, reason };
    let channel = channel.ok_or_else(|| not_asked("it is not in the directory of servers".to_owned()))?;
    let (head, body) = question.into_parts();
    let (body, answered) = body.ask();
    match channel.oneshot(http::Request::from_parts(head, body)).await {
        Ok(answer) if answer.headers().contains_key(NOT_HERE) => {
            let status = tonic::Status::from_header_map(answer.headers());
            Err(not_asked(status.map_or_else(String::new, |status| status.message().to_owned())))
        }
        Ok(answer) if answer.headers().get(tonic::Status::GRPC_STATUS).is_some_and(|code| code == UNIMPLEMENTED) => {
            Err(PassError::Older { to })
        }
        Ok(answer) => {
            answered.yes();
            Ok(answer)
        }
        Err(error) if connect::had_connection(&error) => Err(PassError::NoAnswer { to, reason: error_chain(&error) }),
        Err(error) => Err(not_asked(error_chain(&error))),
    }
}
