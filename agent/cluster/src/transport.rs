//! Networking between nodes: Raft messages, forwarded commands and join requests.
//!
//! ```text
//!  event loop ── send ──▶ link (bounded queue) ── mTLS, one stream ──▶ listener ──▶ frame ──────▶ Inbound::step
//!  follower   ── snapshot ─────────────────────── mTLS ──────────────▶ listener ────────────────▶ Inbound::snapshot
//!  api        ── forward ──────────────────────── mTLS ──────────────▶ listener ────────────────▶ Inbound::forward
//!  worker     ── follow ───────────────────────── mTLS ──────────────▶ listener ────────────────▶ Inbound::follow
//!             ── beat, renew_lease ────────────── mTLS ──────────────▶ listener ────────────────▶ Inbound::heartbeat
//!  server     ── forward_heartbeats ───────────── mTLS ──────────────▶ listener ────────────────▶ Inbound::heartbeats
//!  new host   ── probe_servers, join ── TLS + proofs of the secret ──▶ listener ──▶ admission ──▶ Inbound::admit
//!             ── redeem ────────── TLS, CA pinned by the token ──────▶ listener ──▶ admission ──▶ Inbound::admit
//!             ── join_declared ─── TLS, configured CA + signature ───▶ listener ──▶ admission ──▶ Inbound::admit
//! ```

mod address_candidates;
mod admission;
mod agent_info;
mod bootstrap;
mod connect;
mod directory;
mod follow;
mod frame;
mod heartbeat;
mod incarnations;
mod join;
mod later_epoch;
mod link;
mod listener;
mod peer;
mod proxy;
mod rate_limit;
mod redeem;
mod renew;
mod replay_body;
mod side_channel;
mod snapshot;
mod tasks;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use blixard_core::driver::LogPosition;
use blixard_core::upgrade::{AgentInfo, PendingUpgrade};
use blixard_model::types::{
    Address, ClusterEpoch, ClusterId, Hash, Level, NodeId, NodeName, NodeRole, PublicKey, RaftId, SecretId,
    ServerEntry, Timestamp, TokenId,
};
pub use bootstrap::{BootstrapDecision, TwoClusters, decide};
pub use connect::PeerConnectError;
pub use directory::{Member, MemberDirectory};
pub use follow::{AssignmentStream, Assignments, Beat, FollowError};
pub use frame::Refused;
pub use heartbeat::{BatchResponse, Denials, Heartbeat, LeaseError};
pub use join::{HelloError, JoinError, JoinParams, Joined, ProbeResult, join, join_declared, probe_servers};
pub use later_epoch::LaterEpoch;
pub use listener::bind;
pub use proxy::{API, ApiRequest, ApiResponse, NOT_HERE, ProxyError, ReplayRequest, mark_for_host, unmark_for_host};
use raft::eraftpb::Message;
pub use rate_limit::origin_of;
pub use redeem::redeem;
pub use renew::{CertificateStatus, RenewError};
pub use replay_body::ReplayBody;
pub use snapshot::SnapshotChunks;
use tasks::TaskGroup;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::pki::{
    CertificateClock, IdentityError, Issued, NodeIdentity, Secrets, ServerTls, TlsError, member_server,
    self_signed_server,
};

/// Maximum encoded size of a forwarded command: 5 MiB.
pub const MAX_COMMAND_BYTES: usize = 5 << 20;
/// Maximum encoded size of a Raft message: one command plus Raft's overhead.
pub const MAX_MESSAGE_BYTES: usize = 6 << 20;
/// Maximum size that is decoded for a frame of messages, or for a forwarded command with its envelope.
const MAX_FRAME_BYTES: usize = 8 << 20;
/// Maximum encoded size of a worker's assignment, which may have all instances of the largest manifest.
const MAX_ASSIGNMENT_BYTES: usize = 256 << 20;
/// Idle time before a client sends a keepalive ping. Clients ping often because they may need the connection at any
/// time. The server pings too, at the longer interval below.
const CLIENT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const SERVER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for the response to a keepalive ping.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a connection stays open once its CA is no longer trusted. It carries Raft messages until its successor has
/// connected, because a handshake can take longer than the election timeout.
const ROTATION_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Handler for requests from other hosts. The daemon implements it.
#[tonic::async_trait]
pub trait Inbound: Send + Sync + 'static {
    /// Delivers the Raft messages of one frame, in order. Must not block: messages are dropped if the queue is full.
    ///
    /// Only the sender of each message is authenticated. The driver validates everything else.
    fn step(&self, messages: Vec<Message>);
    /// Reports an event. Must not block.
    fn notify(&self, event: PeerEvent);
    /// Adds a member that has introduced itself and is not yet known. Returns once the directory contains it.
    ///
    /// The member's certificate has been verified, and it claims no Raft id that this node already knows.
    async fn introduce(&self, node: NodeId, member: Member);
    /// Streams the encoded assignments of `from`: first one that is no older than this call, then one per change.
    ///
    /// The text of a refusal goes to the journal of `from`.
    async fn follow(&self, from: NodeId) -> Result<AssignmentStream, PeerRefusal>;
    /// Records a beat from a worker, to be forwarded to the leader.
    fn beat(&self, from: NodeId, agent: AgentInfo) -> Beat;
    /// Handles a member's heartbeat and renews its lease. Returns the leader. Only servers respond.
    async fn heartbeat(&self, heartbeat: Heartbeat) -> Result<NodeId, LeaseError>;
    /// Handles heartbeats forwarded by the server `via`, if this node is the leader.
    async fn heartbeats(&self, via: NodeId, heartbeats: Vec<Heartbeat>) -> Result<Denials, LeaseError>;
    /// Returns the pending feature level upgrade, as far as this node knows.
    fn pending_upgrade(&self) -> Option<PendingUpgrade>;
    /// Returns the lagging servers (those that do not respond to the leader, or whose disk has stalled), as far as this node knows.
    fn lagging(&self) -> Vec<NodeId>;
    /// Serves an API request that another member has proxied for its client.
    async fn api(&self, request: ApiRequest) -> ApiResponse;
    /// Returns this node's cluster, if any. The id is public: callers do not need the cluster secret.
    fn cluster(&self) -> Option<ClusterId>;
    /// Proposes `command` if this node is the leader, and returns the result of applying it by `deadline`.
    async fn forward(&self, from: NodeId, command: Vec<u8>, deadline: Instant) -> Result<Vec<u8>, ForwardError>;
    /// Returns the rows of the snapshot at position `at`, if this node has announced that snapshot to `from`.
    async fn snapshot(&self, from: NodeId, at: LogPosition) -> Option<Arc<dyn SnapshotRows>>;
    /// Admits a host based on its credential. A follower forwards the request to the leader.
    ///
    /// The text of a refusal is shown to the host's operator.
    async fn admit(&self, candidate: Candidate) -> Result<MemberAdmission, PeerRefusal>;
    /// Issues a certificate (DER) for the member that owns the key in `request`. The issuer is the CA whose certificate
    /// has the hash `issuer`, or the current CA if that hash is unknown. Only local state is consulted, because a
    /// cluster whose certificates have all expired has no leader.
    ///
    /// # Errors
    /// No member owns the key, or this node cannot sign.
    fn renew(&self, request: &[u8], issuer: Hash) -> Result<Vec<u8>, PeerRefusal>;
}

/// What the transport has learned about or from another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerEvent {
    /// Messages to this server were lost to a failed connection or a full queue.
    Unreachable(RaftId),
    /// A member has opened its stream to this node and is therefore reachable.
    Connected,
    /// According to member `by`, this node was removed from the cluster.
    Removed { by: NodeId },
    /// According to member `by`, this node is no longer a server.
    Demoted { by: NodeId },
    /// According to member `by`, another running process acts as this node.
    Superseded { by: NodeId },
}

/// The rows of one snapshot, in chunks.
pub trait SnapshotRows: Send + Sync + 'static {
    /// Returns the chunk after the continuation token `after` (empty for the first chunk) and the next token (`None`
    /// after the last chunk). Blocks.
    ///
    /// # Errors
    /// A message that explains why the chunk cannot be read.
    fn chunk(&self, after: &[u8]) -> Result<(Vec<u8>, Option<Vec<u8>>), String>;
}

/// An error while fetching the rows of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotTransferError {
    #[error("host {from} does not offer this snapshot, or no longer does")]
    Gone { from: NodeId },
    #[error("the snapshot transfer from host {from} was interrupted: {reason}")]
    Broken { from: NodeId, reason: String },
}

/// A host that requests to join the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub name: NodeName,
    pub address: Address,
    /// The certificate signing request with the host's public key, as `Authority::issue` expects it.
    pub request: Vec<u8>,
    /// The highest feature level that the host's agent supports.
    pub supported_level: Level,
    pub role: NodeRole,
    /// The cluster epoch in which the host was a member before, if any.
    pub previous_epoch: Option<ClusterEpoch>,
    pub credential: PresentedCredential,
}

/// The credential that a joining host has presented.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PresentedCredential {
    /// The host has proved that it knows this cluster secret.
    Secret(SecretId),
    /// The host has proved that it owns this key. The cluster must have the key declared for the host's name.
    Key(PublicKey),
    /// The host has presented a join token, which the cluster still has to validate.
    Token {
        id: TokenId,
        /// SHA-256 of the token's secret.
        secret: Hash,
        /// The expiry time stated in the token.
        expires: Timestamp,
    },
}

/// The identity and member list that a new member receives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberAdmission {
    pub cluster: ClusterId,
    pub epoch: ClusterEpoch,
    pub issued: Issued,
    pub node: NodeId,
    /// The Raft id, if the host becomes a server immediately.
    pub raft: Option<RaftId>,
    /// The servers and the new member.
    pub members: MemberDirectory,
}

/// The reason for refusing another host's request, written for that host's operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PeerRefusal(pub String);

/// An error while forwarding a command to another node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    #[error(
        "host {to} is not the leader{}",
        leader.map_or(String::new(), |leader| format!("; the leader is host {leader}"))
    )]
    NotLeader { to: NodeId, leader: Option<NodeId> },
    #[error("the request to host {to} timed out: the command may or may not have been applied")]
    OutcomeUnknown { to: NodeId },
    #[error("host {to} rejected the command: {reason}")]
    Refused { to: NodeId, reason: String },
    #[error("cannot reach host {to}, so the command was not sent: {reason}")]
    Unreachable { to: NodeId, reason: String },
}

/// Transport configuration.
#[derive(Debug, Clone)]
pub struct TransportSettings {
    pub listen: SocketAddr,
    /// This node's name and advertised address.
    pub own: ServerEntry,
    /// `cluster.servers`, in configured order.
    pub servers: Vec<ServerEntry>,
    /// This host's cluster secrets. Without them it cannot authenticate to hosts that join by secret.
    pub secrets: Option<Secrets>,
    pub clock: CertificateClock,
}

/// An error while starting the transport or setting its identity.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    #[error("cannot listen on {address}\nhint: check node.listen, and that no other program is using the port")]
    Listen { address: SocketAddr, source: std::io::Error },
    #[error("cannot set up TLS")]
    Tls(#[source] TlsError),
}

/// The listener and the links to other members. Dropping it cancels all of its tasks.
pub struct Transport {
    shared: Arc<Shared>,
    renewals: heartbeat::CachedLeaseStream,
    address: SocketAddr,
}

/// State shared by the tasks of one transport.
struct Shared {
    own: ServerEntry,
    servers: Vec<ServerEntry>,
    secrets: Option<Secrets>,
    clock: CertificateClock,
    inbound: Arc<dyn Inbound>,
    directory: watch::Receiver<Arc<MemberDirectory>>,
    identity: watch::Sender<Option<Arc<NodeIdentity>>>,
    /// The reason why this node's certificate cannot be renewed, if any.
    certificate_fault: watch::Sender<Option<String>>,
    later_epoch: watch::Sender<Option<LaterEpoch>>,
    /// This member's Raft id if it is a server. Set before `identity`.
    raft: OnceLock<Option<RaftId>>,
    /// The incarnation of this process. `incarnations` tracks those of the other members.
    incarnation: u64,
    incarnations: incarnations::Incarnations,
    listener_tls: watch::Sender<ListenerTls>,
    links: link::PeerLinks,
    side_channels: side_channel::SideChannels,
    address_candidates: address_candidates::AddressCandidates,
    log_throttle: listener::LogThrottle,
    rate_limiter: Arc<rate_limit::RateLimiter>,
    tasks: TaskGroup,
    /// The runtime on which the transport was started.
    runtime: tokio::runtime::Handle,
}

impl Shared {
    /// Waits until `node` has been removed from the cluster.
    async fn wait_for_removal(&self, node: NodeId) {
        self.wait_for_directory(|directory| directory.is_removed(node)).await;
    }

    /// Waits until this node no longer trusts the CA that issued `certificate`.
    async fn wait_for_distrust(&self, certificate: &[u8]) {
        let mut identity = self.identity.subscribe();
        let trusts = |own: &NodeIdentity| own.trusts_issuer_of(certificate);
        // Cannot fail: `self` owns the sender.
        let _ = identity.wait_for(|own| own.as_ref().is_some_and(|own| !trusts(own))).await;
    }

    /// Waits until `node` is no longer a server with the Raft id `raft`.
    async fn wait_for_demotion(&self, node: NodeId, raft: RaftId) {
        self.wait_for_directory(|directory| directory.is_demoted(node, raft)).await;
    }

    async fn wait_for_directory(&self, condition: impl Fn(&MemberDirectory) -> bool) {
        let mut directory = self.directory.clone();
        if directory.wait_for(|directory| condition(directory)).await.is_err() {
            // The directory closes at shutdown, which says nothing about other members.
            std::future::pending::<()>().await;
        }
    }

    /// Serves an API request proxied by `peer`, if `peer` is a member.
    async fn api(&self, peer: NodeId, request: ApiRequest) -> ApiResponse {
        let known = self.directory.borrow().member(peer).map(|_| ());
        match known {
            Ok(()) => self.inbound.api(request).await,
            Err(refused) => peer::status_of(&refused).into_http(),
        }
    }

    fn raft(&self) -> Option<RaftId> {
        self.raft.get().copied().flatten()
    }
}

/// The listener's TLS configuration, and the cluster and epoch whose members it accepts.
#[derive(Clone)]
struct ListenerTls {
    tls: ServerTls,
    cluster: Option<(ClusterId, ClusterEpoch)>,
}

impl Transport {
    /// Starts listening. The node is uninitialised until [`Self::become_member`] is called. Requires a tokio runtime.
    ///
    /// # Errors
    /// `Listen` if the port cannot be bound, or `Tls`.
    pub async fn start(
        settings: TransportSettings,
        inbound: Arc<dyn Inbound>,
        directory: watch::Receiver<Arc<MemberDirectory>>,
    ) -> Result<Self, TransportError> {
        let failed = |source| TransportError::Listen { address: settings.listen, source };
        let listener = listener::bind(settings.listen).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let tls = self_signed_server().map_err(TransportError::Tls)?;
        let shared = Arc::new(Shared {
            own: settings.own,
            address_candidates: address_candidates::AddressCandidates::new(&settings.servers),
            servers: settings.servers,
            secrets: settings.secrets,
            clock: settings.clock,
            inbound,
            directory,
            identity: watch::Sender::new(None),
            certificate_fault: watch::Sender::new(None),
            later_epoch: watch::Sender::new(None),
            raft: OnceLock::new(),
            incarnation: incarnations::random_nonzero(),
            incarnations: incarnations::Incarnations::default(),
            listener_tls: watch::Sender::new(ListenerTls { tls, cluster: None }),
            links: link::PeerLinks::default(),
            side_channels: side_channel::SideChannels::default(),
            log_throttle: listener::LogThrottle::default(),
            rate_limiter: Arc::default(),
            tasks: TaskGroup::default(),
            runtime: tokio::runtime::Handle::current(),
        });
        shared.tasks.spawn(listener::run(listener, shared.clone()));
        shared.tasks.spawn(link::follow_directory(shared.clone()));
        Ok(Self { shared, renewals: heartbeat::CachedLeaseStream::default(), address })
    }

    /// Returns the listen address, with the actual port if port 0 was requested.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Starts to present this node's certificate, accept members of its cluster and connect to the servers. With a
    /// `raft` id the node acts as a server itself.
    ///
    /// # Errors
    /// `Tls` if the identity is corrupt. Nothing has changed in that case.
    pub fn become_member(&self, identity: &NodeIdentity, raft: Option<RaftId>) -> Result<(), TransportError> {
        self.shared.raft.set(raft).expect("a transport becomes a member only once");
        self.set_identity(identity)
    }

    /// Switches to a new identity. Connections stay open unless the peer's certificate was issued by a CA that is no
    /// longer trusted.
    ///
    /// # Errors
    /// `Tls` if the identity is corrupt. Nothing has changed in that case.
    pub fn set_identity(&self, identity: &NodeIdentity) -> Result<(), TransportError> {
        let tls = member_server(identity).map_err(TransportError::Tls)?.with_clock(self.shared.clock);
        self.shared.listener_tls.send_replace(ListenerTls { tls, cluster: Some((identity.cluster, identity.epoch)) });
        self.shared.identity.send_replace(Some(Arc::new(identity.clone())));
        Ok(())
    }

    /// Requests a new certificate (DER) for `identity` from each known member in turn, preferably issued by the CA with
    /// the hash `issuer`. Returns the first that `accept` accepts.
    ///
    /// # Errors
    /// The failure of every member, joined into one message.
    pub async fn renew<T>(
        &self,
        identity: &NodeIdentity,
        request: &[u8],
        issuer: Hash,
        accept: impl Fn(Vec<u8>) -> Result<T, IdentityError>,
    ) -> Result<T, String> {
        let members = self.shared.directory.borrow().clone();
        let members = members.members().map(|(_, member)| (&member.name, &member.address));
        let listed = self.shared.servers.iter().map(|server| (&server.name, &server.address));
        let others = members.chain(listed).filter(|(name, _)| **name != self.shared.own.name);
        let mut failures = Vec::new();
        for address in others.map(|(_, address)| address.clone()).collect::<BTreeSet<_>>() {
            let response = renew::renew(&address, identity, request, issuer, self.shared.clock).await;
            let renewed = response.and_then(|certificate| {
                accept(certificate).map_err(|source| RenewError::Issued { address: address.clone(), source })
            });
            match renewed {
                Ok(renewed) => return Ok(renewed),
                Err(error) => {
                    if let RenewError::Removed { by } = error {
                        self.shared.inbound.notify(PeerEvent::Removed { by });
                    }
                    failures.push(blixard_sys::error_chain(&error));
                }
            }
        }
        Err(failures.join("; "))
    }

    /// Queues `messages` on the links of their recipients. Never blocks and may be called from any thread.
    ///
    /// A message is dropped if its link's queue is full, which is reported as [`PeerEvent::Unreachable`] once per
    /// call and peer. A message for a recipient that is not in the directory is also dropped.
    pub fn send(&self, messages: Vec<Message>) {
        for peer in self.shared.links.enqueue(messages) {
            self.shared.inbound.notify(PeerEvent::Unreachable(peer));
        }
    }

    /// Returns the unreachable members, each with the reason.
    pub fn faults(&self) -> BTreeMap<NodeId, String> {
        self.shared.links.faults()
    }

    /// Forwards `command` to node `to`, the presumed leader, and returns the outcome.
    ///
    /// # Errors
    /// After `OutcomeUnknown` the command may have been applied, or may be later. After any other error it never is.
    pub async fn forward(&self, to: NodeId, command: Vec<u8>, deadline: Instant) -> Result<Vec<u8>, ForwardError> {
        let Some(channel) = self.shared.links.channel(to) else {
            return Err(ForwardError::Unreachable { to, reason: "the host is not in the member directory".to_owned() });
        };
        peer::call_forward(channel, to, command, deadline).await
    }

    /// Proxies an API request to member `to` and returns the response.
    ///
    /// # Errors
    /// After `NotSent` and `Unimplemented` the request may be retried on another server.
    pub async fn proxy_request(&self, to: NodeId, request: ReplayRequest) -> Result<ApiResponse, ProxyError> {
        let response = proxy::proxy_request(self.shared.side_channels.channel(to, &self.shared), to, request);
        // A channel never responds to a request that it accepts just as its task is cancelled.
        self.shared.tasks.unless_closed(response).await.unwrap_or_else(|| {
            Err(ProxyError::NoResponse { to, reason: "this agent is stopping or changing its role".to_owned() })
        })
    }

    /// Fetches the rows of a snapshot that node `from` has announced, starting at the continuation token `after`.
    ///
    /// # Errors
    /// `Gone` if a retry cannot succeed.
    pub async fn snapshot(
        &self,
        from: NodeId,
        at: LogPosition,
        after: Vec<u8>,
    ) -> Result<SnapshotChunks, SnapshotTransferError> {
        let Some(channel) = self.shared.links.channel(from) else {
            return Err(SnapshotTransferError::Broken {
                from,
                reason: "the host is not in the member directory".to_owned(),
            });
        };
        snapshot::call(channel, from, at, after).await
    }

    /// Cancels all tasks and connections and waits for them to finish.
    pub async fn shutdown(&self) {
        self.shared.tasks.close().await;
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        self.shared.tasks.begin_close();
    }
}
