//! Questions that only one host can answer: about its journal, or about an instance that is placed on it. Each goes to
//! that host, and is answered or refused there, so no question goes round in circles.
//!
//! ```text
//!  a worker ── at most 1.5 s ──▶ a server, which knows which host that is ── at most 1 s ──▶ that host
//! ```
//!
//! A host that is asked about itself answers at once. The times are until an answer begins, which may be a
//! stream.

use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_cluster::transport::{ApiResponse, HeldRequest, PassError, mark_for_host};
use blixard_core::state::State;
use blixard_core::types::{InstanceId, NodeId, NodeName, StorePath};
use blixard_core::unit::{HostUsage, Usage, VmUnit};
pub use blixard_host::guest::exec::Way;
use blixard_proto::api as proto;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use prost::Message as _;
use tonic::Status;

use super::routing::{is_one, pass_on};
use super::{Api, Service, parse, to_status};

/// Verbs that one host answers; the first field of each request names that host, or its instance.
pub const OF_ONE_HOST: &[&str] = &[
    "Attach",
    "BringRunner",
    "Examine",
    "LoginKey",
    "Logs",
    "Measure",
    "MeasureHost",
    "ReadStore",
    "SetInstancePaused",
];
const OF_NAMED_HOST: &[&str] = &["BringRunner", "Examine", "Logs", "MeasureHost", "ReadStore"];
/// The longest wait until a server begins its answer to one, and until the instance's host does.
pub const SERVER_PATIENCE: Duration = Duration::from_millis(1500);
const HOST_PATIENCE: Duration = Duration::from_secs(1);

/// An answer that takes a while.
pub type Soon<T> = BoxFuture<'static, Result<T, String>>;

/// An answer in parts, and behind them the reason why there are no more.
pub type Parts = BoxStream<'static, Result<Vec<u8>, String>>;

/// The instances that run on this host. Each error says what to do.
pub trait Instances: Send + Sync {
    /// Resources that one uses.
    fn measure(&self, vm: VmUnit) -> Soon<Usage>;
    /// Halts one, or has it go on.
    fn pause(&self, vm: VmUnit, paused: bool) -> Soon<()>;
    /// The serial console of one.
    fn console(&self, instance: InstanceId) -> Soon<Way>;
    /// A TCP port of the guest of one.
    fn port(&self, vm: VmUnit, port: u16) -> Soon<Way>;
    /// The private key that the guest of one takes, if it lets the cluster log in.
    ///
    /// # Errors
    /// There is none.
    fn login(&self, instance: &InstanceId) -> Result<String, String>;
    /// Brings a runner into this host's store, where it stays for a day.
    fn bring(&self, runner: StorePath) -> Soon<()>;
    /// Resources that this host uses.
    fn host(&self) -> Soon<HostUsage>;
    /// The part of an examination that is about the machine, with those of these bridges that it has.
    fn examine(&self, bridges: Vec<String>) -> Soon<proto::Examination>;
    /// The instances whose units run here.
    fn live(&self) -> Soon<Vec<InstanceId>>;
    /// The archives of some store paths that a runner needs, in parts.
    ///
    /// # Errors
    /// The runner isn't here.
    fn archives(&self, runner: &StorePath, paths: Vec<String>) -> Result<Parts, String>;
}

/// The answer of `to`, if it begins in time.
pub async fn ask(
    handle: &Handle,
    to: NodeId,
    question: HeldRequest,
    limit: Duration,
) -> Result<ApiResponse, PassError> {
    let late = |_| Err(PassError::NoAnswer { to, reason: format!("nothing came within {} s", limit.as_secs_f32()) });
    tokio::time::timeout(limit, handle.pass_on(to, question)).await.unwrap_or_else(late)
}

/// The subject of a question, by which its host is found.
enum Subject {
    Host(NodeName),
    Instance(InstanceId),
}

impl Subject {
    fn of(question: &HeldRequest) -> Result<Self, Status> {
        let message = question.body().message();
        // These requests have the first field alone, so others can be read as they are.
        let unreadable = |error: prost::DecodeError| Status::invalid_argument(error.to_string());
        if is_one(OF_NAMED_HOST, question) {
            let host = proto::MeasureHostRequest::decode(message).map_err(unreadable)?.host;
            return parse(&host).map(Self::Host);
        }
        parse(&proto::MeasureRequest::decode(message).map_err(unreadable)?.instance).map(Self::Instance)
    }

    /// The host that answers, as far as this state knows it.
    fn host(&self, state: &State) -> Option<(NodeId, String)> {
        let node = match self {
            Self::Host(name) => state.node_named(name)?.0,
            Self::Instance(instance) => state.instances().get(instance)?.placement.as_ref()?.node,
        };
        Some((node, state.name_of(node)))
    }

    fn unknown(&self) -> Status {
        match self {
            Self::Host(name) => Status::not_found(format!("{name} is no host of this cluster any more")),
            Self::Instance(instance) => Status::failed_precondition(format!(
                "{instance} is on no host: see why with `blixard explain {instance}`"
            )),
        }
    }

    /// The beginning of an error about its host.
    fn prefix(&self, host: &str) -> String {
        match self {
            Self::Host(_) => host.to_owned(),
            Self::Instance(instance) => format!("{instance} is on {host}, which"),
        }
    }
}

impl Service {
    /// The answer to such a question, from the host that it is about.
    pub async fn answer_of_one_host(&self, handle: &Handle, question: HeldRequest) -> ApiResponse {
        self.find_answer(handle, question).await.unwrap_or_else(Status::into_http)
    }

    async fn find_answer(&self, handle: &Handle, mut question: HeldRequest) -> Result<ApiResponse, Status> {
        let subject = Subject::of(&question)?;
        let known = handle.read(|state, standing| (standing.raft.is_some(), subject.host(state)));
        let (node, name) = match known.map_err(|error| to_status(&error))? {
            (_, Some((node, _))) if node == handle.node() => return Ok(self.answer(question).await),
            (true, Some(found)) => found,
            (true, None) => return Err(subject.unknown()),
            // A host that is no server knows of its own instances alone.
            (false, _) => return pass_on(handle, question).await,
        };
        mark_for_host(&mut question);
        let prefix = subject.prefix(&name);
        ask(handle, node, question, HOST_PATIENCE).await.map_err(|error| match error {
            // The status isn't "unimplemented": a host that passes this on would take this one for the older one.
            PassError::Older { .. } => Status::failed_precondition(format!(
                "{prefix} runs an older Blixard that doesn't know this question: upgrade {name}"
            )),
            PassError::NotAsked { reason, .. } | PassError::NoAnswer { reason, .. } => Status::unavailable(format!(
                "{prefix} can't be asked: {reason}; see `systemctl status blixard` on {name}"
            )),
        })
    }
}

impl Api {
    /// Resources that an instance of this host uses.
    pub(super) async fn usage(&self, instance: &str) -> Result<Usage, Status> {
        let unit = self.unit_here(instance)?;
        self.instances()?.measure(unit).await.map_err(Status::unavailable)
    }

    /// Resources that this host and its instances use.
    pub(super) async fn uses(&self) -> Result<proto::MeasureHostReply, Status> {
        let units = self.read(|state, standing| {
            let here = state.placed_on(standing.node).filter_map(|id| state.instances().get(id)?.placement.as_ref());
            here.filter(|placement| !placement.stopping).map(|placement| placement.unit.clone()).collect::<Vec<_>>()
        })?;
        let instances = self.instances()?;
        let names: Vec<_> = units.iter().map(|unit| unit.instance.to_string()).collect();
        let usages = futures_util::future::join_all(units.into_iter().map(|unit| instances.measure(unit))).await;
        let uses =
            names.into_iter().zip(usages).map(|(instance, usage)| {
                // One that has gone meanwhile uses nothing.
                let Usage {
                    memory_bytes,
                    processor_ns,
                    disk_bytes,
                    received_bytes,
                    sent_bytes,
                    read_bytes,
                    written_bytes,
                } = usage.unwrap_or_default();
                proto::InstanceUse {
                    instance,
                    memory_bytes,
                    processor_ns,
                    received_bytes,
                    sent_bytes,
                    disk_bytes,
                    read_bytes,
                    written_bytes,
                }
            });
        let host = instances.host().await.map_err(Status::unavailable)?;
        Ok(proto::MeasureHostReply {
            at_ns: host.at_ns,
            cpus: host.cpus,
            busy_ns: host.busy_ns,
            memory_bytes: host.memory_bytes,
            free_memory_bytes: host.free_memory_bytes,
            disk_bytes: host.disk_bytes,
            free_disk_bytes: host.free_disk_bytes,
            received_bytes: host.received_bytes,
            sent_bytes: host.sent_bytes,
            instances: uses.collect(),
        })
    }

    /// The archives of store paths that a runner needs.
    pub(super) fn archives(
        &self,
        request: proto::ReadStoreRequest,
    ) -> Result<impl Stream<Item = Result<proto::ReadStoreReply, Status>> + use<>, Status> {
        let parts = self.instances()?.archives(&parse(&request.runner)?, request.paths).map_err(Status::not_found)?;
        Ok(parts.map(|part| part.map(|data| proto::ReadStoreReply { data }).map_err(Status::internal)))
    }

    /// The outcome of bringing a runner into this host's store, once there is one.
    pub(super) fn bring(
        &self,
        request: &proto::BringRunnerRequest,
    ) -> Result<impl Stream<Item = Result<proto::BringRunnerReply, Status>> + use<>, Status> {
        let brought = self.instances()?.bring(parse(&request.runner)?);
        let reply = brought.map(|brought| brought.map(|()| proto::BringRunnerReply {}).map_err(Status::unavailable));
        Ok(reply.into_stream())
    }

    /// The unit of an instance that is placed on this host.
    pub(super) fn unit_here(&self, instance: &str) -> Result<VmUnit, Status> {
        let instance: InstanceId = parse(instance)?;
        let unit = self.read(|state, standing| {
            let placement = state.instances().get(&instance).and_then(|known| known.placement.as_ref());
            let unit = placement.filter(|placement| placement.node == standing.node).map(|here| here.unit.clone());
            unit.ok_or_else(|| format!("{instance} is not on {} any more: ask again", state.name_of(standing.node)))
        })?;
        unit.map_err(Status::failed_precondition)
    }

    pub(super) fn instances(&self) -> Result<&dyn Instances, Status> {
        let not_yet = || Status::unavailable("this host's agent has not reached systemd yet: ask again");
        self.instances.get().map(AsRef::as_ref).ok_or_else(not_yet)
    }
}
