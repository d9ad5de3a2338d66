//! Facts that only the local agent knows, for metrics and `blixard doctor`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::latency::Latency;
use blixard_cluster::pki::NodeIdentity;
use blixard_cluster::server::{Handle, RaftStatus, now};
use blixard_cluster::transport::{API, ProxyError, ReplayBody};
use blixard_core::lease::margin::Margin;
use blixard_core::state::State;
use blixard_model::types::{InstanceId, Need, NodeId, Timestamp};
use blixard_proto::api as proto;
use blixard_proto::problem::ProblemCode;
use blixard_sys::boot_time;
use futures_util::future::join_all;
use futures_util::{FutureExt as _, Stream};
use tokio::sync::watch;
use tonic::Status;

use super::instance::forward_with_timeout;
use crate::api::{ApiService, to_status};

/// Timeout for a reachability probe of a server.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

const DISK_FAULTS: [ProblemCode; 3] = [ProblemCode::DiskFull, ProblemCode::DiskFailed, ProblemCode::DiskHanging];

/// Maximum concurrent examinations. Each writes to the WAL's disk and continues after its caller disconnects.
pub(crate) const MAX_EXAMINATIONS: usize = 4;

/// The status of the user and metrics ports. Their faults never stop the agent, because its lease would expire.
#[derive(Clone, Debug, Default)]
pub struct PortStatus {
    /// The fault of each failing setting.
    pub faults: BTreeMap<&'static str, String>,
    /// The expiry of the configured browser certificate.
    pub certificate_expires: Option<Timestamp>,
    /// This host's identity with the certificate for stock gRPC clients, once it has one.
    pub api_identity: Option<Arc<NodeIdentity>>,
}

/// This host's status as a cluster member.
pub struct MemberStatus {
    pub latency: Latency,
    pub raft_status: RaftStatus,
    pub is_leader: bool,
    pub certificate_expires: Option<Timestamp>,
    pub lease: Option<Margin>,
}

impl ApiService {
    /// # Errors
    /// Fails with the reason if this host is not currently a member.
    pub fn member_status(&self) -> Result<MemberStatus, Status> {
        let handle = self.handle()?;
        let latency = handle.latency().borrow().clone();
        Ok(MemberStatus {
            latency,
            raft_status: handle.read(|_, raft_status| raft_status.clone()).map_err(|error| to_status(&error))?,
            is_leader: handle.is_leader(),
            certificate_expires: handle.certificate().map(|certificate| certificate.expires),
            lease: margin(&handle),
        })
    }

    /// Returns this host's TLS identity, or `None` while it is not a member.
    pub fn identity(&self) -> Option<Arc<NodeIdentity>> {
        self.handle().ok()?.transport().identity()
    }

    /// Returns the instances that this host's fence has suspended.
    pub fn suspension(&self) -> &watch::Sender<Option<proto::Suspension>> {
        &self.suspension
    }

    pub fn ports(&self) -> &watch::Sender<PortStatus> {
        &self.ports
    }

    /// Examines this host. The result is a stream, because it may take longer than the timeout for a response to start.
    pub(crate) fn examination(&self) -> Result<impl Stream<Item = Result<proto::Examination, Status>> + use<>, Status> {
        let asked_at = now().0;
        let handle = self.handle()?;
        let ports = self.ports.borrow().clone();
        let (bridges, placed_before) =
            self.read(|state, raft_status| (bridges(state), placed_here(state, raft_status)))?;
        let instances = Arc::clone(self.instances()?);

        let Ok(permit) = self.examining.clone().try_acquire_owned() else {
            return Err(Status::resource_exhausted(
                "earlier checks of this host are still running; its disk may be unresponsive",
            ));
        };
        let reports = self.reports();
        let own = self.read(|state, raft_status| reports.of_node(state, raft_status.node))?;
        let disk_problems = own.map_or_default(|report| report.problems_with(&DISK_FAULTS).cloned().collect());

        let examined = async move {
            let _permit = permit;
            let (machine, active, unreached) =
                tokio::join!(instances.examine(bridges), instances.active(), unreachable_servers(&handle));

            // An instance that was placed or unplaced during the examination is not an orphan, so both readings count.
            let placed_after = handle.read(placed_here).map_err(|error| to_status(&error))?;
            let active = active.map_err(Status::unavailable)?;
            let orphans = active.iter().filter(|id| !placed_before.contains(id) && !placed_after.contains(id));

            let certificate = handle.certificate();
            let mut machine = machine.map_err(Status::unavailable)?;
            machine.storage.get_or_insert_default().problems = disk_problems;
            Ok(proto::Examination {
                asked_at,
                answered_at: now().0,
                version: env!("CARGO_PKG_VERSION").to_owned(),
                agent_level: handle.supported_level().0,
                unreached,
                port_faults: ports.faults.into_values().collect(),
                certificate_expires: certificate.as_ref().map_or(0, |certificate| certificate.expires.0),
                web_certificate_expires: ports.certificate_expires.map_or(0, |expires| expires.0),
                certificate_fault: certificate.and_then(|certificate| certificate.fault).unwrap_or_default(),
                lease: margin(&handle).map(shown_margin),
                orphans: orphans.map(ToString::to_string).collect(),
                ..machine
            })
        };

        // Spawn, because a request from another host is otherwise handled on the consensus thread.
        let examined = self.runtime.spawn(examined);
        Ok(examined
            .map(|ended| ended.unwrap_or_else(|_| Err(Status::cancelled("the agent is stopping"))))
            .into_stream())
    }
}

fn margin(handle: &Handle) -> Option<Margin> {
    handle.margins().borrow().minimum(boot_time::now())
}

fn shown_margin(margin: Margin) -> proto::LeaseMargin {
    proto::LeaseMargin {
        least_ms: u64::try_from(margin.left.as_millis()).unwrap_or(u64::MAX),
        usual_ms: u64::try_from(margin.usual.as_millis()).unwrap_or(u64::MAX),
    }
}

fn placed_here(state: &State, raft_status: &RaftStatus) -> Vec<InstanceId> {
    state.placed_on(raft_status.node).cloned().collect()
}

/// Returns the bridges that any VM needs.
fn bridges(state: &State) -> Vec<String> {
    let name = |need: &Need| if let Need::Bridge(name) = need { Some(name.clone()) } else { None };
    state.needs().iter().filter_map(name).collect()
}

/// Returns the servers that this host cannot reach. Followers do not otherwise communicate until the leader is lost.
async fn unreachable_servers(handle: &Handle) -> Vec<proto::Verdict> {
    let fault = async |server: NodeId| {
        // No agent implements this RPC, so a rejection proves that the server is reachable.
        let request =
            http::Request::post(format!("{API}Nothing")).body(ReplayBody::complete(hyper::body::Bytes::new()));
        match forward_with_timeout(handle, server, request.expect("the path is a valid URI"), PROBE_TIMEOUT).await {
            Ok(_) | Err(ProxyError::Unimplemented { .. }) => None,
            Err(ProxyError::NotSent { reason, .. } | ProxyError::NoResponse { reason, .. }) => {
                Some(proto::Verdict { node: handle.read(|state, _| state.name_of(server)).ok()?, obstacle: reason })
            }
        }
    };
    join_all(handle.servers().into_iter().map(fault)).await.into_iter().flatten().collect()
}
