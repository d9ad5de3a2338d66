//! Host-scoped RPCs, which concern one host's journal or an instance placed on it. Each request is routed to that host
//! and is handled or rejected there, so requests cannot loop.
//!
//! ```text
//!  worker ──▶ server, which resolves the target ──▶ target host
//! ```
//!
//! A host handles requests about itself directly, except that a server must admit `BringRunner`; see `prefetch`.
//! Each hop has a timeout, which covers only the start of the response,
//! because the response may be a stream. The transport's keepalive detects a dead host independently of it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_cluster::transport::{API, ApiResponse, ProxyError, ReplayBody, ReplayRequest, mark_for_host};
use blixard_core::state::State;
pub use blixard_host::guest::exec::GuestStream;
use blixard_host::nix::Archives;
use blixard_host::volumes::VolumeDir;
use blixard_model::limits;
use blixard_model::types::{InstanceId, Need, NodeId, NodeName, StorePath};
use blixard_model::unit::{HostUsage, Usage, VmUnit};
use blixard_proto::api as proto;
use blixard_proto::compat::mark_outdated_agent;
use blixard_proto::rpc::{Routing, Rpc};
use blixard_proto::state::VolumeOperation;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use http_body_util::BodyExt as _;
use prost::Message as _;
use tonic::Status;

use super::prefetch;
use crate::api::middleware::routing::{forward_to_server, method, routing_of};
use crate::api::view::surviving_copies::unconfirmed_home_error;
use crate::api::{ApiService, check_size, parse, to_status};
use crate::config::Backups;
use crate::usage::History;
use crate::volume_jobs::JobDir;

/// Timeout for a usage query. Displays poll all hosts, and omit a slow one instead of waiting for it.
const USAGE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a query of the usage history, which is read from disk.
const HISTORY_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for every other request. The host may have to wait for systemd or a guest before it responds.
const ACTION_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How much longer a worker waits than the server, so that the server's more specific error arrives first.
const SERVER_HOP_MARGIN: Duration = Duration::from_millis(500);

/// Operations on this host and its instances. Error messages include the remedy.
#[tonic::async_trait]
pub trait Instances: Send + Sync {
    /// Returns an instance's resource usage.
    async fn measure(&self, vm: VmUnit) -> Result<Usage, String>;
    /// Pauses or resumes an instance.
    async fn pause(&self, vm: VmUnit, paused: bool) -> Result<(), String>;
    /// Kills an instance that is being stopped.
    async fn power_off(&self, vm: VmUnit) -> Result<(), String>;
    /// Opens an instance's serial console.
    async fn console(&self, instance: InstanceId) -> Result<GuestStream, String>;
    /// Connects to the VNC server of an instance.
    async fn display(&self, vm: VmUnit) -> Result<GuestStream, String>;
    /// Connects to a TCP port of an instance's guest.
    async fn port(&self, vm: VmUnit, port: u16) -> Result<GuestStream, String>;
    /// Returns the private key for logging in to an instance's guest, if the guest allows cluster logins.
    ///
    /// # Errors
    /// Fails if the instance has no key.
    fn login(&self, instance: &InstanceId) -> Result<String, String>;
    /// Fetches a runner into this host's Nix store, where it is kept for a day.
    async fn fetch_runner(&self, runner: StorePath) -> Result<(), String>;
    /// Takes the base of the snapshot before an instance's change to `runner`, if that shortens its downtime.
    async fn take_snapshot_base(&self, instance: InstanceId, runner: StorePath);
    /// Returns the packages that differ between two runners.
    async fn compare_runners(&self, before: StorePath, after: StorePath) -> Result<Vec<String>, String>;
    /// Returns those of `needs` that this host is known not to meet.
    async fn unmet_needs(&self, needs: BTreeSet<Need>) -> BTreeSet<Need>;
    /// Makes a guest write its cached files, if it accepts logins of its host.
    async fn sync_guest(&self, instance: InstanceId) -> Result<(), String>;
    /// Returns this host's resource usage.
    async fn host_usage(&self) -> Result<HostUsage, String>;
    /// Collects the machine's diagnostics, including those of `bridges` that exist on this host.
    async fn examine(&self, bridges: Vec<String>) -> Result<proto::Examination, String>;
    /// Returns the instances with active units on this host.
    async fn active(&self) -> Result<Vec<InstanceId>, String>;
    /// Streams the archives of store paths in a runner's closure.
    ///
    /// # Errors
    /// Fails if the runner is not on this host.
    fn archives(&self, runner: &StorePath, paths: Vec<String>) -> Result<Archives, String>;
    /// Returns this host's volume jobs, and the backup targets that they can use.
    fn volume_jobs(&self) -> (JobDir, &Backups);
    /// Returns the directory of this host's volumes.
    fn volumes(&self) -> VolumeDir;
    /// Returns the locations of this host's task files.
    fn task_files(&self) -> crate::api::TaskFiles;
    /// Returns the resource usage that this host has recorded.
    fn usage_history(&self) -> History;
    /// Returns what the network service has done.
    fn network_status(&self) -> blixard_host::net::exchange::NetworkStatus;
}

/// Returns how long a server waits for the target host to start its response to `request`.
fn host_response_timeout(request: &ReplayRequest) -> Duration {
    match Rpc::from_name(method(request)) {
        Some(Rpc::Measure | Rpc::MeasureHost | Rpc::ReadHostFirewall) => USAGE_RESPONSE_TIMEOUT,
        Some(Rpc::ReadUsage) => HISTORY_RESPONSE_TIMEOUT,
        _ => ACTION_RESPONSE_TIMEOUT,
    }
}

/// Returns how long a worker waits for a server to start its response to `request`.
pub fn server_response_timeout(request: &ReplayRequest) -> Duration {
    host_response_timeout(request) + SERVER_HOP_MARGIN
}

/// Forwards a request to `to`, and fails if the response does not start within `limit`.
pub async fn forward_with_timeout(
    handle: &Handle,
    to: NodeId,
    request: ReplayRequest,
    limit: Duration,
) -> Result<ApiResponse, ProxyError> {
    let late = |_| Err(ProxyError::NoResponse { to, reason: format!("timed out after {} s", limit.as_secs_f32()) });
    tokio::time::timeout(limit, handle.proxy(to, request)).await.unwrap_or_else(late)
}

/// Makes a unary call to one particular server, whatever the routing of `rpc`.
pub(crate) async fn call_server<R: prost::Message + Default>(
    handle: &Handle,
    server: NodeId,
    rpc: Rpc,
    request: &impl prost::Message,
    limit: Duration,
) -> Result<R, String> {
    // A gRPC message starts with a flag for compression and its length.
    let length = u32::try_from(request.encoded_len()).unwrap_or(u32::MAX);
    let frame = [&[0][..], &length.to_be_bytes(), &request.encode_to_vec()].concat();
    let request = http::Request::post(format!("{API}{}", rpc.name()))
        .header(http::header::CONTENT_TYPE, "application/grpc")
        .body(ReplayBody::complete(frame.into()))
        .expect("the path is a valid URI");
    let call = async {
        let response = handle.proxy(server, request).await.map_err(|error| error.to_string())?;
        let refusal = Status::from_header_map(response.headers());
        let body = response.into_body().collect().await.map_err(|error| error.to_string())?.to_bytes();
        let message = body.get(5..).ok_or_else(|| refusal.map_or_default(|status| status.to_string()))?;
        R::decode(message).map_err(|error| error.to_string())
    };
    tokio::time::timeout(limit, call).await.map_err(|_| format!("timed out after {} s", limit.as_secs_f32()))?
}

/// The target of a host-scoped request.
enum Target {
    Host(NodeName),
    Instance(InstanceId),
}

impl Target {
    fn from_request(request: &ReplayRequest) -> Result<Self, Status> {
        let message = request.body().message();
        // These message types have only the first field, so they can decode the other requests too.
        let unreadable = |error: prost::DecodeError| Status::invalid_argument(error.to_string());
        if routing_of(request) == Routing::NamedHost {
            let host = proto::MeasureHostRequest::decode(message).map_err(unreadable)?.host;
            return parse(&host).map(Self::Host);
        }
        parse(&proto::MeasureRequest::decode(message).map_err(unreadable)?.instance).map(Self::Instance)
    }

    /// Returns the id and name of the target's host, according to `state`.
    fn host(&self, state: &State) -> Option<(NodeId, String)> {
        let node = match self {
            Self::Host(name) => state.node_named(name)?.0,
            Self::Instance(instance) => state.instances().get(instance)?.placement.as_ref()?.node,
        };
        Some((node, state.name_of(node)))
    }

    fn unknown(&self) -> Status {
        match self {
            Self::Host(name) => Status::not_found(format!(
                "host {name} is not in this cluster; hint: `blixard node ls` lists the hosts"
            )),
            Self::Instance(instance) => Status::failed_precondition(format!(
                "{instance} is not placed on any host; hint: run `blixard explain {instance}` to see why"
            )),
        }
    }

    /// Returns the start of an error message about the target's host.
    fn prefix(&self, host: &str) -> String {
        match self {
            Self::Host(_) => host.to_owned(),
            Self::Instance(instance) => format!("{instance} is on {host}, which"),
        }
    }
}

/// Returns the instance whose own volumes `request` would restore from a backup or a snapshot.
fn restored_instance(request: &ReplayRequest) -> Option<InstanceId> {
    use VolumeOperation::{PlanRestore, PlanRollback, Restore, Rollback};

    if Rpc::from_name(method(request)) != Some(Rpc::StartVolumeJob) {
        return None;
    }
    let spec = proto::StartVolumeJobRequest::decode(request.body().message()).ok()?.spec?;
    let restores = matches!(spec.operation()?, Restore | PlanRestore | Rollback | PlanRollback);
    if restores && spec.restore_as.is_empty() { spec.instance.parse().ok() } else { None }
}

impl ApiService {
    /// Handles a host-scoped request locally, or forwards it to its target host.
    pub async fn handle_host_scoped(&self, handle: &Handle, request: ReplayRequest) -> ApiResponse {
        self.route_host_scoped(handle, request).await.unwrap_or_else(Status::into_http)
    }

    async fn route_host_scoped(&self, handle: &Handle, mut request: ReplayRequest) -> Result<ApiResponse, Status> {
        let target = Target::from_request(&request)?;
        let known = handle.read(|state, raft_status| (raft_status.raft.is_some(), target.host(state)));
        let known = known.map_err(|error| to_status(&error))?;
        if Rpc::from_name(method(&request)) == Some(Rpc::BringRunner) {
            match known {
                (true, Some(_)) => prefetch::admit(handle, &request).await?,
                (true, None) => return Err(target.unknown()),
                (false, _) => return forward_to_server(handle, request).await,
            }
        }
        let (node, name) = match known {
            (_, Some((node, _))) if node == handle.node() => return Ok(self.handle_buffered(request).await),
            (true, Some(found)) => found,
            (true, None) => return Err(target.unknown()),
            // A worker knows only its own instances.
            (false, _) => return forward_to_server(handle, request).await,
        };
        if let Some(id) = restored_instance(&request)
            && let Some(error) = self.read(|state, _| unconfirmed_home_error(state, node, &id))?
        {
            return Err(Status::unavailable(error));
        }

        mark_for_host(&mut request);
        let prefix = target.prefix(&name);
        let timeout = host_response_timeout(&request);
        forward_with_timeout(handle, node, request, timeout).await.map_err(|error| match error {
            // Not `Unimplemented`: a host that forwarded the request would conclude that this host is outdated.
            ProxyError::Unimplemented { .. } => mark_outdated_agent(Status::failed_precondition(format!(
                "{prefix} runs an older Blixard that does not support this request; hint: upgrade {name}"
            ))),
            ProxyError::NotSent { reason, .. } | ProxyError::NoResponse { reason, .. } => Status::unavailable(format!(
                "{prefix} is unreachable: {reason}; hint: see `systemctl status blixard` on {name}"
            )),
        })
    }

    /// Returns the resource usage of a local instance.
    pub(crate) async fn usage(&self, instance: &str) -> Result<Usage, Status> {
        let unit = self.local_unit(instance)?;
        self.instances()?.measure(unit).await.map_err(Status::unavailable)
    }

    /// Streams the archives of store paths in a runner's closure.
    pub(crate) fn archives(
        &self,
        request: proto::ReadStoreRequest,
    ) -> Result<impl Stream<Item = Result<proto::ReadStoreReply, Status>> + use<>, Status> {
        check_size(limits::STORE_PATHS, "paths", request.paths.len())?;
        request.paths.iter().try_for_each(|path| check_size(limits::CONFIG_STRING, "paths", path.len()))?;
        let parts = self.instances()?.archives(&parse(&request.runner)?, request.paths).map_err(Status::not_found)?;
        Ok(parts.map(|part| part.map(|data| proto::ReadStoreReply { data }).map_err(Status::internal)))
    }

    /// Fetches a runner into this host's Nix store. The stream yields the result on completion.
    pub(crate) fn fetch_runner(
        &self,
        request: &proto::BringRunnerRequest,
    ) -> Result<impl Stream<Item = Result<proto::BringRunnerReply, Status>> + use<>, Status> {
        let instances = Arc::clone(self.instances()?);
        let runner: StorePath = parse(&request.runner)?;
        let updated = request.updates.as_deref().map(parse).transpose()?;
        let reply = async move {
            instances.fetch_runner(runner.clone()).await.map_err(Status::unavailable)?;
            if let Some(instance) = updated {
                instances.take_snapshot_base(instance, runner).await;
            }
            Ok(proto::BringRunnerReply {})
        };
        Ok(reply.into_stream())
    }

    /// Returns the unit of an instance that is placed on this host.
    pub(crate) fn local_unit(&self, instance: &str) -> Result<VmUnit, Status> {
        let instance: InstanceId = parse(instance)?;
        let unit = self.read(|state, raft_status| {
            let placement = state.instances().get(&instance).and_then(|known| known.placement.as_ref());
            let unit = placement.filter(|placement| placement.node == raft_status.node).map(|here| here.unit.clone());
            unit.ok_or_else(|| {
                format!("{instance} is no longer on {}; hint: try again", state.name_of(raft_status.node))
            })
        })?;
        unit.map_err(Status::failed_precondition)
    }

    pub(crate) fn instances(&self) -> Result<&Arc<dyn Instances>, Status> {
        let not_yet = || Status::unavailable("this host's agent has not connected to systemd yet; hint: try again");
        self.instances.get().ok_or_else(not_yet)
    }
}
