//! The gRPC API for the CLI and the web UI. Root and the `blixard` group use its Unix socket; users connect over the
//! network. All of their requests pass through `auth`.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use blixard_cluster::pki::Secrets;
use blixard_cluster::server::{Handle, ProposeError, RaftStatus};
use blixard_cluster::transport::{ApiRequest, ApiResponse, NOT_HERE, ReplayRequest, unmark_for_host};
use blixard_core::state::State;
use blixard_host::backup::targets::directory::chunks::ChunkReader;
use blixard_model::command::{Command, CommandResponse, Reply};
use blixard_model::limits::{self, Limit};
use blixard_model::refusal::RefusalReason;
use blixard_model::types::{Hash, InvalidValue, NodeId, NodeName};
use blixard_proto::api::api_client::ApiClient;
use blixard_proto::api::api_server::ApiServer;
use blixard_sys::ignore_missing;
use tokio::net::UnixListener;
use tokio::sync::{Notify, Semaphore, watch};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::Status;
use tonic::metadata::MetadataValue;
use tonic::service::Routes;

pub mod handlers;
mod long_poll;
pub mod middleware;
mod service;
pub mod view;

use blixard_proto::api as proto;
use handlers::host_loss::SurvivalCache;
use handlers::host_reports::ReceivedReports;
pub use handlers::instance::{GuestStream, Instances};
use handlers::local_facts;
pub use handlers::local_facts::{MemberStatus, PortStatus};
pub use handlers::manifest_plan::plan_from_backup;
pub use handlers::task_output::TaskFiles;
pub use middleware::auth::{AuthenticatedApi, CallerCredential};
pub use middleware::caller::ApiCaller;
pub(crate) use middleware::caller::account_name;
pub use middleware::routing::ApiRouter;
use middleware::{concurrency, routing};

use crate::notifications::Notifier;
use crate::reconciler::forced_stops::ForcedStops;

/// Why the API cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    #[error("cannot take over the API socket {path}\nhint: check whether another agent is running")]
    Remove { path: PathBuf, source: std::io::Error },
    #[error("cannot listen on the API socket {path}\nhint: check that its directory exists and is writable")]
    Listen { path: PathBuf, source: std::io::Error },
    #[error("cannot restrict the API socket {path} to root and its group")]
    Permit { path: PathBuf, source: std::io::Error },
    #[error("the API server stopped")]
    Serve(#[source] tonic::transport::Error),
}

/// Binds the API socket, replacing a stale socket left by a killed agent.
///
/// # Errors
/// Fails if the socket cannot be replaced, bound or given its permissions.
pub fn listen(path: &Path) -> Result<UnixListener, ApiError> {
    let own = || path.to_owned();
    ignore_missing(std::fs::remove_file(path)).map_err(|source| ApiError::Remove { path: own(), source })?;
    let listener = UnixListener::bind(path).map_err(|source| ApiError::Listen { path: own(), source })?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660))
        .map_err(|source| ApiError::Permit { path: own(), source })?;
    Ok(listener)
}

/// Serves `routes` until `stop` completes.
///
/// # Errors
/// Fails only if the listener fails.
pub async fn serve(
    listener: UnixListener,
    routes: Routes,
    stop: impl Future<Output = ()> + Send,
) -> Result<(), ApiError> {
    tonic::transport::Server::builder()
        .max_concurrent_streams(Some(128))
        .add_routes(routes)
        .serve_with_incoming_shutdown(UnixListenerStream::new(listener), stop)
        .await
        .map_err(ApiError::Serve)
}

/// The local API service, without routing or authentication. Clones share their state.
#[derive(Clone)]
pub struct ApiService {
    stage: watch::Receiver<AgentStage>,
    secrets: Option<Arc<Secrets>>,
    /// Unset until the agent has connected to systemd.
    instances: Arc<OnceLock<Arc<dyn Instances>>>,
    notifier: Arc<OnceLock<Arc<Notifier>>>,
    /// See [`Self::unregistered_boot`].
    boot: watch::Sender<Option<Hash>>,
    ports: watch::Sender<PortStatus>,
    suspension: watch::Sender<Option<proto::Suspension>>,
    forced_stops: ForcedStops,
    snapshot_chunks: Arc<ChunkReader>,
    /// Held from the check of an exit until its restart, which the log cannot make conditional.
    starting: Arc<tokio::sync::Mutex<()>>,
    host_reports: watch::Sender<ReceivedReports>,
    volume_jobs_changed: Arc<Notify>,
    volumes_listed: Arc<Notify>,
    /// The ids of this host's jobs that a status may show as unfinished.
    reported_jobs: watch::Sender<BTreeSet<String>>,
    /// Notified when the record of a volume job is written. Unset until a client waits for a job.
    job_records: Arc<OnceLock<watch::Receiver<()>>>,
    held_requests: long_poll::HeldRequests,
    limiter: concurrency::RequestLimiter,
    examining: Arc<Semaphore>,
    survival: SurvivalCache,
    runtime: tokio::runtime::Handle,
}

impl ApiService {
    /// Must be called within a tokio runtime, which is used for slow work.
    pub fn new(stage: watch::Receiver<AgentStage>, secrets: Option<Secrets>) -> Self {
        Self {
            stage,
            secrets: secrets.map(Arc::new),
            instances: Arc::default(),
            notifier: Arc::default(),
            boot: watch::Sender::default(),
            starting: Arc::default(),
            snapshot_chunks: Arc::default(),
            ports: watch::Sender::default(),
            suspension: watch::Sender::default(),
            forced_stops: ForcedStops::default(),
            host_reports: watch::Sender::default(),
            volume_jobs_changed: Arc::default(),
            volumes_listed: Arc::default(),
            reported_jobs: watch::Sender::default(),
            job_records: Arc::default(),
            held_requests: long_poll::HeldRequests::default(),
            limiter: concurrency::RequestLimiter::default(),
            examining: Arc::new(Semaphore::new(local_facts::MAX_EXAMINATIONS)),
            survival: SurvivalCache::default(),
            runtime: tokio::runtime::Handle::current(),
        }
    }

    /// Records the id of the host's current boot.
    pub(crate) fn set_boot(&self, boot: Hash) {
        self.boot.send_replace(Some(boot));
    }

    /// Returns the host's current boot until the cluster has recorded it.
    ///
    /// It is forgotten then, because a clone of this host may later register a boot that has ended none of its guests.
    pub(crate) fn unregistered_boot(&self, handle: &Handle) -> Option<Hash> {
        let registered = handle.read(|state, _| state.nodes().get(&handle.node())?.boot).ok()?;
        self.boot.send_if_modified(|boot| boot.take_if(|boot| registered == Some(*boot)).is_some());
        *self.boot.borrow()
    }

    /// Returns a client for the agent's own requests, which need no role.
    pub fn client(&self) -> ApiClient<ApiRouter> {
        ApiClient::new(ApiRouter::new(self.clone())).max_decoding_message_size(proto::MAX_REPLY_BYTES)
    }

    /// Enables requests about notifications.
    pub(crate) fn set_notifier(&self, notifier: Arc<Notifier>) {
        // A second value would have the same configuration.
        let _ = self.notifier.set(notifier);
    }

    /// Returns the forced stops that this API has accepted, for the reconciler.
    pub fn forced_stops(&self) -> &ForcedStops {
        &self.forced_stops
    }

    /// Returns what is notified whenever a client lists the volumes, for the reconciler.
    pub fn volumes_listed(&self) -> Arc<Notify> {
        Arc::clone(&self.volumes_listed)
    }

    /// Enables requests about this host's instances.
    pub fn set_instances(&self, instances: Arc<dyn Instances>) {
        // A second value would refer to the same units.
        let _ = self.instances.set(instances);
    }

    /// Handles a request from another host. Rejects it if this host is a worker and would have to forward it.
    pub async fn handle_peer_request(&self, mut request: ApiRequest) -> ApiResponse {
        let is_host_scoped = routing::routing_of(&request).is_host_scoped();
        if is_host_scoped && unmark_for_host(&mut request) {
            return self.handle_locally(request).await;
        }
        let stage = self.stage.borrow().clone();
        match stage {
            AgentStage::Worker(_) => routing::not_here("this host is not a server".to_owned()).into_http(),
            AgentStage::Member(handle) if is_host_scoped => {
                match routing::buffer_request(request, limits::REQUEST).await {
                    Ok(request) => self.handle_host_scoped(&handle, request).await,
                    Err(status) => status.into_http(),
                }
            }
            AgentStage::Starting
            | AgentStage::Waiting(_)
            | AgentStage::Member(_)
            | AgentStage::ChangingRole
            | AgentStage::Failed(_) => self.handle_locally(request).await,
        }
    }

    async fn handle_buffered(&self, request: ReplayRequest) -> ApiResponse {
        let (head, body) = request.into_parts();
        let (body, answered) = body.attempt();
        let response = self.handle_locally(http::Request::from_parts(head, body)).await;
        if !response.headers().contains_key(NOT_HERE) {
            answered.commit();
        }
        response
    }

    async fn handle_locally(&self, request: ApiRequest) -> ApiResponse {
        let caller = ApiCaller::read(request.headers());
        let mut service = ApiServer::new(self.clone()).max_decoding_message_size(routing::size_limit(&request).max);
        match ApiCaller::serve(caller, tower::Service::call(&mut service, request)).await {
            Ok(response) => response,
        }
    }

    fn handle(&self) -> Result<Handle, Status> {
        self.stage.borrow().handle()
    }

    fn read<T>(&self, read: impl FnOnce(&State, &RaftStatus) -> T) -> Result<T, Status> {
        self.handle()?.read(read).map_err(|error| to_status(&error))
    }

    /// Waits until local reads satisfy `freshness`.
    async fn await_fresh(&self, freshness: proto::Freshness) -> Result<(), Status> {
        match freshness {
            proto::Freshness::Linearizable => self.handle()?.barrier().await.map_err(|error| to_status(&error)),
            proto::Freshness::Stale => Ok(()),
        }
    }

    async fn find_node(&self, name: &str) -> Result<NodeId, Status> {
        let name: NodeName = parse(name)?;
        self.await_fresh(proto::Freshness::Linearizable).await?;
        self.read(|state, _| node_named(state, &name))?
    }

    async fn change(&self, command: Command) -> Result<u64, Status> {
        let CommandResponse { index, reply } = self.propose(command).await?;
        match reply {
            Reply::Done => Ok(index),
            reply => Err(Status::internal(format!("unexpected response: {reply:?}"))),
        }
    }
}

/// Returns the response for a request that was interrupted by agent shutdown.
pub fn shutdown_response() -> ApiResponse {
    Status::cancelled("the agent is stopping").into_http()
}

/// The agent's lifecycle stage, with the node handle that the API uses.
#[derive(Clone)]
pub enum AgentStage {
    /// The agent has not yet determined whether this host is a member.
    Starting,
    /// This host is not a member yet. The text describes what it is waiting for.
    Waiting(String),
    Member(Handle),
    /// This host is a worker and forwards requests to a server.
    Worker(Handle),
    /// This host is changing between the server and worker roles.
    ChangingRole,
    /// The agent has failed. The text gives the cause.
    Failed(String),
}

impl AgentStage {
    fn handle(&self) -> Result<Handle, Status> {
        let reason = match self {
            // A worker receives only requests that it can handle; see `routing`.
            Self::Member(handle) | Self::Worker(handle) => return Ok(handle.clone()),
            Self::Starting => "this host is not a member yet: the agent is starting".to_owned(),
            Self::Waiting(reason) => format!("this host is not a member yet: {reason}"),
            Self::ChangingRole => "this host is changing its role between server and worker".to_owned(),
            Self::Failed(reason) => format!("this host's agent has stopped: {reason}"),
        };
        Err(routing::not_here(reason))
    }
}

/// Runs `work` on a thread that may block.
async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Status::internal(format!("the request failed: {error}")))?
}

fn node_named(state: &State, name: &NodeName) -> Result<NodeId, Status> {
    let node = state.node_named(name).map(|(node, _)| node);
    node.ok_or_else(|| {
        Status::not_found(format!("host {name} not found; hint: run `blixard node ls` to list the hosts"))
    })
}

/// Parses a name or id from a request.
fn parse<T: FromStr<Err = InvalidValue>>(text: &str) -> Result<T, Status> {
    text.parse().map_err(|error: InvalidValue| Status::invalid_argument(error.to_string()))
}

/// Checks the size of a request's field. Fields that are parsed, or become part of a command, need no such check.
fn check_size(limit: Limit, field: &str, size: usize) -> Result<(), Status> {
    limit.check(field, size).map_err(|excess| Status::invalid_argument(excess.to_string()))
}

/// Converts a refusal to a status, with the refusal's code in the metadata if it has one.
fn refusal_status(reason: RefusalReason<'_>) -> Status {
    let mut status = Status::failed_precondition(reason.to_string());
    if let Some(code) = reason.code() {
        status.metadata_mut().insert(blixard_proto::api::ERROR_CODE, MetadataValue::from_static(code));
    }
    status
}

/// Like [`refusal_status`], with a safer hint if `state` allows one.
fn refusal_status_in(state: &State, reason: RefusalReason<'_>) -> Status {
    let hint = view::surviving_copies::removal_hint(state, &reason);
    let status = refusal_status(reason);
    let Some(hint) = hint else { return status };
    let message = blixard_sys::ErrorText::parse(status.message()).message;
    Status::with_metadata(status.code(), format!("{message}\nhint: {hint}"), status.metadata().clone())
}

/// Maps a proposal error to its gRPC status. This is the only such mapping.
fn to_status(error: &ProposeError) -> Status {
    let text = blixard_sys::error_chain(error);
    match error {
        ProposeError::NoLeader { .. } => Status::unavailable(text),
        ProposeError::Stopped | ProposeError::NoServer => routing::not_here(text),
        ProposeError::OutcomeUnknown { .. } | ProposeError::NotConfirmed { .. } | ProposeError::DiskStalled { .. } => {
            Status::deadline_exceeded(text)
        }
        ProposeError::TooLarge { .. } => Status::invalid_argument(text),
        ProposeError::Limit(_) | ProposeError::OutdatedLevel(_) => Status::failed_precondition(text),
        ProposeError::Busy => Status::resource_exhausted(text),
    }
}
