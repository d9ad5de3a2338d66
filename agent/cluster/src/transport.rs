//! The connections between nodes: Raft's messages, forwarded commands, and the requests of hosts that want to join.
//!
//! ```text
//!  event loop  ── send ──▶ link (a bounded queue a peer) ── mTLS, one stream ──▶ listener ──▶ frame ──▶ Inbound::step
//!  follower    ── snapshot ────────────────────────────── mTLS ────────────────▶ listener ──────────▶ Inbound::snapshot
//!  api         ── forward ─────────────────────────────── mTLS ────────────────▶ listener ──────────▶ Inbound::forward
//!  worker      ── follow ──────────────────────────────── mTLS ────────────────▶ listener ──────────▶ Inbound::follow
//!              ── beat, renew_lease ───────────────────── mTLS ────────────────▶ listener ──────────▶ Inbound::heartbeat
//!  server      ── pass_heartbeats ─────────────────────── mTLS ────────────────▶ listener ──────────▶ Inbound::heartbeats
//!  new host    ── ask_all, join ── TLS + proofs of the cluster secret ─────────▶ listener ──▶ door ──▶ Inbound::admit
//!              ── redeem ───────── TLS, the authority known by a token ────────▶ listener ──▶ door ──▶ Inbound::admit
//!              ── join_declared ── TLS, the same by configuration + signature ─▶ listener ──▶ door ──▶ Inbound::admit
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

use blixard_core::driver::Position;
use blixard_core::types::{
    Address, ClusterEpoch, ClusterId, Hash, Level, NodeId, NodeName, NodeRole, PublicKey, RaftId, SecretId, Server,
    Timestamp, TokenId,
};
use blixard_core::upgrade::{Agent, Outlook};
pub use bootstrap::{Decision, TwoClusters, decide};
pub use connect::ConnectError;
pub use directory::{Directory, Member};
pub use follow::{Assignments, Beat, FollowError, Told};
pub use frame::Refused;
pub use heartbeat::{Denials, Heartbeat, LeaseError, Passed};
pub use join::{Answer, AskError, Asking, JoinError, Joined, ask_all, join, join_declared};
pub use listener::bind;
pub use proxy::{API, ApiRequest, ApiResponse, HeldRequest, NOT_HERE, PassError, mark_for_host, unmark_for_host};
use raft::eraftpb::Message;
pub use rate_limit::origin_of;
pub use redeem::redeem;
pub use renew::{Certificate, RenewError};
pub use replay_body::Held;
pub use snapshot::Chunks;
use tasks::Tasks;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::pki::{
    Clock, IdentityError, Issued, NodeIdentity, Secrets, ServerSide, TlsError, member_server, stranger_server,
};

/// Largest encoded command that is forwarded: 5 MiB.
pub const MAX_COMMAND: usize = 5 << 20;
/// Largest encoded Raft message that is sent: room for one command and what Raft adds.
pub const MAX_MESSAGE: usize = 6 << 20;
/// Largest frame of messages, or forwarded command with its envelope, that is decoded.
const MAX_FRAME: usize = 8 << 20;
/// How long a connection may be silent before it is asked whether it lives. The client asks, as it may need the
/// connection at any time, and so does the server, which itself waits for nothing on it.
const KEEPALIVE: Duration = Duration::from_secs(2);
const IDLE_KEEPALIVE: Duration = Duration::from_secs(10);
/// How long the answer to that question may take.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The interface of this node to the requests of others; the node room implements it.
#[tonic::async_trait]
pub trait Inbound: Send + Sync + 'static {
    /// Raft messages of one frame, in order, each from the sender that it names. Must not block: a full queue drops
    /// them.
    ///
    /// Anything else in them may be a lie: the driver judges it.
    fn step(&self, messages: Vec<Message>);
    /// Messages to `peer` were lost: its connection failed, or its queue is full. Must not block.
    fn unreachable(&self, peer: RaftId);
    /// A member has opened its stream to this one, and can be called. Must not block.
    fn called(&self);
    /// Enters a member that introduces itself and that this node hasn't heard of yet. Returns once the directory has
    /// it.
    ///
    /// The member's certificate is checked, and no raft id that this node knows is claimed by it.
    async fn introduce(&self, node: NodeId, member: Member);
    /// A member says that this node was removed from the cluster. Must not block.
    fn removed(&self, by: NodeId);
    /// A member says that this node is no server any more. Must not block.
    fn dismissed(&self, by: NodeId);
    /// A member says that another process speaks for this node, and that both run. Must not block.
    fn superseded(&self, by: NodeId);
    /// The assignments of `from`, encoded; as of no earlier than this call, and again whenever they change.
    ///
    /// A refusal's text is for the journal of `from`.
    async fn follow(&self, from: NodeId) -> Result<Told, RefusedPeer>;
    /// Takes the beat of a member that is no server; the leader hears of it.
    fn beat(&self, from: NodeId, agent: Agent) -> Beat;
    /// Takes a member's heartbeat, with which it has its lease renewed. Returns the node that leads. Only a server
    /// answers.
    async fn heartbeat(&self, heartbeat: Heartbeat) -> Result<NodeId, LeaseError>;
    /// Takes the heartbeats that others have sent to another server, if this one leads.
    async fn heartbeats(&self, heartbeats: Vec<Heartbeat>) -> Result<Denials, LeaseError>;
    /// The later level that the cluster comes to, as this node knows.
    fn outlook(&self) -> Option<Outlook>;
    /// The servers that don't follow the leader, as this node knows.
    fn straying(&self) -> Vec<NodeId>;
    /// The answer of this node's own API, asked by another member on behalf of its own client.
    async fn api(&self, question: ApiRequest) -> ApiResponse;
    /// The cluster that this node is in, if it is in one. Every caller may know it, with the secret or without.
    fn cluster(&self) -> Option<ClusterId>;
    /// Proposes `command` if this node leads, and answers what applying it returned, by `deadline`.
    async fn forward(&self, from: NodeId, command: Vec<u8>, deadline: Instant) -> Result<Vec<u8>, ForwardError>;
    /// The rows of the snapshot at this position, if this node has announced it to `from`.
    async fn snapshot(&self, from: NodeId, at: Position) -> Option<Arc<dyn SnapshotRows>>;
    /// Admits a host by its credential; on a follower, by way of the leader.
    ///
    /// A refusal's text is shown to the host's operator.
    async fn admit(&self, candidate: Candidate) -> Result<Admission, RefusedPeer>;
    /// A certificate (DER) for the member whose key this request is about. It is issued by the authority whose
    /// certificate has this hash, or, where that isn't known, by the present one. This node answers by its own state
    /// alone, since a cluster whose certificates have all expired has no leader.
    ///
    /// # Errors
    /// There is none such, or this node can't sign.
    fn renew(&self, request: &[u8], issuer: Hash) -> Result<Vec<u8>, RefusedPeer>;
}

/// The rows of one snapshot, in chunks.
pub trait SnapshotRows: Send + Sync + 'static {
    /// The chunk behind a token, which is empty for the first one; and the next token, or nothing after the last chunk.
    /// Blocks.
    ///
    /// # Errors
    /// A line that says why it can't be read.
    fn chunk(&self, after: &[u8]) -> Result<(Vec<u8>, Option<Vec<u8>>), String>;
}

/// The reason why the rows of a snapshot don't come.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    #[error("node {from} does not offer this snapshot (any more)")]
    Gone { from: NodeId },
    #[error("the snapshot of node {from} broke off: {reason}")]
    Broken { from: NodeId, reason: String },
}

/// A host that asks to become a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub name: NodeName,
    pub address: Address,
    /// The host's public key, in a request as `Authority::issue` takes it.
    pub request: Vec<u8>,
    /// The newest level that the host's agent understands.
    pub understands: Level,
    pub role: NodeRole,
    /// The epoch in which the host was a member, if it was one.
    pub was_in: Option<ClusterEpoch>,
    pub credential: Credential,
}

/// The credential by which a host is to be let in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Credential {
    /// The host has proved this cluster secret.
    Secret(SecretId),
    /// The host has proved that it has this key, which the cluster must have declared for its name.
    Key(PublicKey),
    /// The host has shown a token, which the cluster has to check.
    Token {
        id: TokenId,
        /// SHA-256 of the token's secret.
        secret: Hash,
        /// The expiry that the token itself names.
        expires: Timestamp,
    },
}

/// The identity and the members that a new member is given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admission {
    pub cluster: ClusterId,
    pub epoch: ClusterEpoch,
    pub issued: Issued,
    pub node: NodeId,
    /// The raft id of a host that is to be a server at once; nothing for others.
    pub raft: Option<RaftId>,
    /// The servers, and the new member.
    pub members: Directory,
}

/// The reason why this node refuses another host's request; that host's operator reads it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RefusedPeer(pub String);

/// The reason why a command that was handed to another node has no outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    #[error("node {to} is not the leader{}", leader.map_or(String::new(), |leader| format!(", node {leader} is")))]
    NotLeader { to: NodeId, leader: Option<NodeId> },
    #[error("no answer of node {to} before the deadline: whether the command was applied is unknown")]
    OutcomeUnknown { to: NodeId },
    #[error("node {to} refused the command: {reason}")]
    Refused { to: NodeId, reason: String },
    #[error("cannot reach node {to}, so the command was not sent: {reason}")]
    Unreachable { to: NodeId, reason: String },
}

/// The settings of a transport.
#[derive(Debug, Clone)]
pub struct Settings {
    pub listen: SocketAddr,
    /// This node's name, and the address at which the others reach it.
    pub own: Server,
    /// `cluster.servers`, in its order.
    pub servers: Vec<Server>,
    /// The cluster secrets of this host. Without any, it can't prove itself to hosts that join by the secret.
    pub secrets: Option<Secrets>,
    pub clock: Clock,
}

/// The reason why the transport could not be started, or take its identity.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    #[error("cannot listen on {address}: check node.listen, and whether another program has the port")]
    Listen { address: SocketAddr, source: std::io::Error },
    #[error("cannot set up TLS")]
    Tls(#[source] TlsError),
}

/// The listener, and the links to all members. Dropping it ends all of its tasks.
pub struct Transport {
    shared: Arc<Shared>,
    renewals: heartbeat::Renewals,
    address: SocketAddr,
}

/// The parts that the tasks of one transport have in common.
struct Shared {
    own: Server,
    servers: Vec<Server>,
    secrets: Option<Secrets>,
    clock: Clock,
    inbound: Arc<dyn Inbound>,
    directory: watch::Receiver<Arc<Directory>>,
    identity: watch::Sender<Option<Arc<NodeIdentity>>>,
    /// The reason why this node's certificate can't be renewed, if there is one.
    certificate_fault: watch::Sender<Option<String>>,
    /// The raft id by which this member is a server, if it is one; known before its identity is.
    raft: OnceLock<Option<RaftId>>,
    /// The number of this process, and those of the other members' processes.
    incarnation: u64,
    incarnations: incarnations::Incarnations,
    side: watch::Sender<Side>,
    links: link::Links,
    side_channels: side_channel::SideChannels,
    whereabouts: address_candidates::Whereabouts,
    noise: listener::Noise,
    strangers: Arc<rate_limit::Strangers>,
    tasks: Tasks,
}

impl Shared {
    /// Returns once this node isn't a member any more.
    async fn removal(&self, node: NodeId) {
        self.directory_says(|directory| directory.is_removed(node)).await;
    }

    /// Returns once this node doesn't trust the authority any more that has issued this certificate.
    async fn distrust(&self, certificate: &[u8]) {
        let mut identity = self.identity.subscribe();
        let trusts = |own: &NodeIdentity| own.vouches_for(certificate);
        // The sender belongs to this object, so it can't be gone.
        let _ = identity.wait_for(|own| own.as_ref().is_some_and(|own| !trusts(own))).await;
    }

    /// Returns once this node is no server by this raft id any more.
    async fn dismissal(&self, node: NodeId, raft: RaftId) {
        self.directory_says(|directory| directory.is_dismissed(node, raft)).await;
    }

    async fn directory_says(&self, what: impl Fn(&Directory) -> bool) {
        let mut directory = self.directory.clone();
        if directory.wait_for(|directory| what(directory)).await.is_err() {
            // A node that ends says nothing about the other members.
            std::future::pending::<()>().await;
        }
    }

    /// The answer of this node's API to a member.
    async fn api(&self, peer: NodeId, question: ApiRequest) -> ApiResponse {
        let known = self.directory.borrow().member(peer).map(|_| ());
        match known {
            Ok(()) => self.inbound.api(question).await,
            Err(refused) => peer::status_of(&refused).into_http(),
        }
    }

    fn raft(&self) -> Option<RaftId> {
        self.raft.get().copied().flatten()
    }
}

/// The certificate that the listener shows, and the cluster and the epoch whose members it accepts.
#[derive(Clone)]
struct Side {
    tls: ServerSide,
    cluster: Option<(ClusterId, ClusterEpoch)>,
}

impl Transport {
    /// Listens; as a blank node until [`Self::become_member`] is called. Needs a tokio runtime.
    ///
    /// # Errors
    /// `Listen` if the port can't be had, `Tls`.
    pub async fn start(
        settings: Settings,
        inbound: Arc<dyn Inbound>,
        directory: watch::Receiver<Arc<Directory>>,
    ) -> Result<Self, TransportError> {
        let failed = |source| TransportError::Listen { address: settings.listen, source };
        let listener = listener::bind(settings.listen).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let tls = stranger_server().map_err(TransportError::Tls)?;
        let shared = Arc::new(Shared {
            own: settings.own,
            whereabouts: address_candidates::Whereabouts::new(&settings.servers),
            servers: settings.servers,
            secrets: settings.secrets,
            clock: settings.clock,
            inbound,
            directory,
            identity: watch::Sender::new(None),
            certificate_fault: watch::Sender::new(None),
            raft: OnceLock::new(),
            incarnation: incarnations::draw(),
            incarnations: incarnations::Incarnations::default(),
            side: watch::Sender::new(Side { tls, cluster: None }),
            links: link::Links::default(),
            side_channels: side_channel::SideChannels::default(),
            noise: listener::Noise::default(),
            strangers: Arc::default(),
            tasks: Tasks::default(),
        });
        shared.tasks.spawn(listener::run(listener, shared.clone()));
        shared.tasks.spawn(link::follow_directory(shared.clone()));
        Ok(Self { shared, renewals: heartbeat::Renewals::default(), address })
    }

    /// The address that it listens on, with the actual port if port 0 was asked for.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// From now on this node shows its certificate, accepts the members of its cluster, and calls the servers: as one of
    /// them where it has a `raft` id.
    ///
    /// # Errors
    /// `Tls` if the identity is damaged; then nothing changed.
    pub fn become_member(&self, identity: &NodeIdentity, raft: Option<RaftId>) -> Result<(), TransportError> {
        self.shared.raft.set(raft).expect("a transport becomes a member once");
        self.present(identity)
    }

    /// Shows this certificate from now on. Connections stay, except those whose other side has a certificate of an
    /// authority that isn't trusted any more.
    ///
    /// # Errors
    /// `Tls` if the identity is damaged; then nothing changed.
    pub fn present(&self, identity: &NodeIdentity) -> Result<(), TransportError> {
        let tls = member_server(identity).map_err(TransportError::Tls)?.at(self.shared.clock);
        self.shared.side.send_replace(Side { tls, cluster: Some((identity.cluster, identity.epoch)) });
        self.shared.identity.send_replace(Some(Arc::new(identity.clone())));
        Ok(())
    }

    /// The next certificate (DER) for `identity`, from any member that can sign and has the authority with this hash;
    /// `accept` says which certificates are of use.
    ///
    /// # Errors
    /// Why there is none of each of them.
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
                        self.shared.inbound.removed(by);
                    }
                    failures.push(blixard_sys::error_chain(&error));
                }
            }
        }
        Err(failures.join("; "))
    }

    /// Hands `messages` to the links of their receivers; never blocks, and may be called from any thread.
    ///
    /// A message whose link has a full queue is dropped, and reported once a call and peer by [`Inbound::unreachable`];
    /// a message to nobody in the directory is dropped.
    pub fn send(&self, messages: Vec<Message>) {
        for peer in self.shared.links.offer(messages) {
            self.shared.inbound.unreachable(peer);
        }
    }

    /// The reason why a member can't be reached, for each such member.
    pub fn faults(&self) -> BTreeMap<NodeId, String> {
        self.shared.links.faults()
    }

    /// The outcome of `command`, proposed by node `to`, which is thought to lead.
    ///
    /// # Errors
    /// After `OutcomeUnknown` the command may be applied or not, even later; after any other it was not and won't be.
    pub async fn forward(&self, to: NodeId, command: Vec<u8>, deadline: Instant) -> Result<Vec<u8>, ForwardError> {
        let Some(channel) = self.shared.links.channel(to) else {
            return Err(ForwardError::Unreachable { to, reason: "it is not in the directory of members".to_owned() });
        };
        peer::call_forward(channel, to, command, deadline).await
    }

    /// The answer of the API of member `to`.
    ///
    /// # Errors
    /// After `NotAsked` and `Older` another server may be asked.
    pub async fn pass_on(&self, to: NodeId, question: HeldRequest) -> Result<ApiResponse, PassError> {
        proxy::pass_on(self.shared.side_channels.channel(to, &self.shared), to, question).await
    }

    /// The rows of a snapshot that node `from` has announced, from a token on.
    ///
    /// # Errors
    /// `Gone` where another try won't help.
    pub async fn snapshot(&self, from: NodeId, at: Position, after: Vec<u8>) -> Result<Chunks, SnapshotError> {
        let Some(channel) = self.shared.links.channel(from) else {
            return Err(SnapshotError::Broken { from, reason: "it is not in the directory of members".to_owned() });
        };
        snapshot::call(channel, from, at, after).await
    }

    /// Ends all tasks and connections, and returns once they are gone.
    pub async fn shutdown(&self) {
        self.shared.tasks.close().await;
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        self.shared.tasks.begin_close();
    }
}
