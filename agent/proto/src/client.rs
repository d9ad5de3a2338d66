//! What the clients of the API share: the connection to an agent's socket, and the meaning of a failed call.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint, Error};
use tonic::{Code, Request, Status};

use crate::api::api_client::ApiClient;
use crate::api::{ERROR_CODE, MAX_REPLY_BYTES};

/// Adds a client's own headers to each request.
pub type Interceptor = fn(Request<()>) -> Result<Request<()>, Status>;
pub type ApiConnection = InterceptedService<Channel, Interceptor>;
pub type Client = ApiClient<ApiConnection>;

/// An error while connecting to an agent's socket.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    #[error(
        "cannot connect to the agent at {path}\n\
         hint: see `journalctl -u blixard`, start the agent with `systemctl start blixard`, or specify its socket with --socket"
    )]
    Absent { path: PathBuf, source: std::io::Error },
    #[error("cannot access the agent's socket {path}\nhint: run as root, or as a member of the group blixard")]
    Denied { path: PathBuf, source: std::io::Error },
    #[error("cannot communicate with the agent at {path}")]
    Transport { path: PathBuf, source: tonic::transport::Error },
}

pub fn new_client(connection: ApiConnection) -> Client {
    ApiClient::new(connection).max_decoding_message_size(MAX_REPLY_BYTES)
}

/// Like [`connect_unix`], with an error for users.
///
/// # Errors
/// The agent cannot be reached. The message suggests a fix.
pub async fn connect_local(path: &Path) -> Result<Channel, SocketError> {
    let own = || path.to_owned();
    // Connect once directly, because tonic hides the OS error.
    UnixStream::connect(path).await.map_err(|source| match source.kind() {
        ErrorKind::PermissionDenied => SocketError::Denied { path: own(), source },
        _ => SocketError::Absent { path: own(), source },
    })?;
    connect_unix(path).await.map_err(|source| SocketError::Transport { path: own(), source })
}

/// Returns a channel to the Unix socket at `path`. The channel reconnects after the agent restarts.
///
/// # Errors
/// The first connection failed.
pub async fn connect_unix(path: &Path) -> Result<Channel, Error> {
    let path = path.to_owned();
    let connector = tower::service_fn(move |_| {
        let path = path.clone();
        async move { Ok::<_, std::io::Error>(TokioIo::new(UnixStream::connect(path).await?)) }
    });
    // The URI is a placeholder: the connector uses `path`.
    Endpoint::from_static("http://agent").connect_with_connector(connector).await
}

/// Returns whether the connection broke. A status sent by the agent has no local error source.
pub fn is_transport_error(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}

/// Returns whether the agent is unreachable or not a cluster member.
pub fn is_unreachable(status: &Status) -> bool {
    is_transport_error(status) || status.code() == Code::Unavailable
}

/// Returns the code that the agent sent with a refusal.
pub fn refusal_code(status: &Status) -> Option<&str> {
    status.metadata().get(ERROR_CODE)?.to_str().ok().filter(|code| !code.is_empty())
}

/// Returns whether a host has refused a volume job because it does not have the job's target.
pub fn is_unsupported_job(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition
}

/// Returns the message of a failed call, for users.
pub fn rpc_message(status: &Status) -> &str {
    if is_transport_error(status) {
        return "the connection to the agent was lost, so the outcome is unknown\nhint: check `blixard status` before you retry";
    }
    if status.code() == Code::Unimplemented && status.message().is_empty() {
        return "the agent is too old to support this command\nhint: upgrade the agent";
    }
    status.message()
}
