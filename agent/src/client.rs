//! Connects to the local agent, or to a remote one as a cluster user.

pub mod follow;
pub mod handover;
pub mod lookup;
pub mod remote;
pub mod stall;
pub mod wait;
use std::path::Path;
use std::sync::OnceLock;

use blixard_daemon::telemetry::traces;
use blixard_model::command::TraceParent;
use blixard_proto::api::SUDO_USER;
pub use blixard_proto::client::{ApiConnection, Client};
use blixard_proto::client::{Interceptor, SocketError, connect_local, new_client};
use remote::{Remote, RemoteError};
use tonic::Request;
use tonic::service::interceptor::InterceptedService;

/// The default path of the local agent's socket.
pub const SOCKET: &str = "/run/blixard/api.sock";

/// Adds the headers of this process to each request.
pub const HEADERS: Interceptor = |request| Ok(add_headers(request));

/// An error while connecting to an agent.
#[derive(Debug, thiserror::Error)]
pub enum AgentConnectError {
    #[error(transparent)]
    Local(#[from] SocketError),
    #[error("--socket cannot be combined with --host, --identity or BLIXARD_HOST\nhint: omit one of them")]
    TwoAgents,
    #[error(transparent)]
    Remote(RemoteError),
}

/// The global options, which apply to all calls of this process.
#[derive(Default)]
pub struct GlobalOptions {
    pub remote: Option<Remote>,
    pub trace: Option<TraceParent>,
}

static ROUTE: OnceLock<GlobalOptions> = OnceLock::new();

impl GlobalOptions {
    /// Sets the route for all calls. Has no effect once a route is in use.
    pub fn install(self) {
        ROUTE.get_or_init(|| self);
    }

    pub fn current() -> &'static Self {
        ROUTE.get_or_init(Self::default)
    }

    /// Returns the remote that a command with this `--socket` uses. Another socket overrides an implicit remote.
    pub fn remote_for(socket: &Path) -> Option<&'static Remote> {
        Self::current().remote.as_ref().filter(|remote| remote.is_explicit() || socket == Path::new(SOCKET))
    }

    /// Returns the agent's address or socket path, for messages.
    pub fn describe(socket: &Path) -> String {
        let address = Self::remote_for(socket).and_then(Remote::address);
        address.map_or_else(|| socket.display().to_string(), |address| address.to_string())
    }
}

/// Returns a client for the agent at `socket`, or for the remote host if the route has one.
///
/// # Errors
/// Fails if the agent cannot be reached. The message suggests a fix.
pub async fn connect(socket: &Path) -> Result<Client, AgentConnectError> {
    Ok(new_client(connection(socket).await?))
}

/// Like [`connect`], but for arbitrary HTTP requests. The connection is re-established after an agent restart.
pub async fn connection(socket: &Path) -> Result<ApiConnection, AgentConnectError> {
    let channel = match GlobalOptions::remote_for(socket) {
        Some(_) if socket != Path::new(SOCKET) => return Err(AgentConnectError::TwoAgents),
        Some(remote) => remote.channel().await.map_err(AgentConnectError::Remote)?,
        None => connect_local(socket).await?,
    };
    Ok(InterceptedService::new(channel, HEADERS))
}

/// Adds the trace context and the user who invoked sudo to a request.
fn add_headers(mut request: Request<()>) -> Request<()> {
    let headers = [
        (traces::HEADER, GlobalOptions::current().trace.map(traces::header)),
        (SUDO_USER, std::env::var("SUDO_USER").ok()),
    ];
    for (name, value) in headers {
        if let Some(value) = value.and_then(|value| value.parse().ok()) {
            request.metadata_mut().insert(name, value);
        }
    }
    request
}
