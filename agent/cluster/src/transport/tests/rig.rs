//! Test nodes that record incoming calls.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_model::types::{ClusterEpoch, NodeEpoch, NodeId, RaftId, ServerEntry};
use blixard_sys::error_chain;
use futures_util::StreamExt as _;
use hyper_util::rt::TokioIo;
use raft::eraftpb::{Message, MessageType};
use rustls::ClientConfig;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::transport::Channel;

use crate::pki::{
    Authority, CertificateClock, ExpectedPeer, HostKey, NodeIdentity, NodeKey, Secrets, generate_cluster_id,
    member_client,
};
use crate::transport::*;

/// Timeout for every wait in these tests.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

pub const NAMES: [&str; 3] = ["alpha", "beta", "gamma"];

/// Generates a node key for a joiner.
pub fn key() -> NodeKey {
    NodeKey::generate().unwrap()
}

/// Returns join parameters for a new host with this name and address.
pub fn join_params(own: ServerEntry) -> JoinParams {
    JoinParams { own, key: key(), previous_epoch: None, supported_level: Level::NEWEST, role: NodeRole::Auto }
}

/// Generates a host key in the format that openssl writes.
pub fn host_key() -> HostKey {
    let dir = tempfile::tempdir().unwrap();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    std::fs::write(dir.path().join("key"), key.serialize_pem()).unwrap();
    HostKey::read(&dir.path().join("key")).unwrap()
}

pub fn secret(byte: u8) -> Secrets {
    secrets(byte, byte)
}

/// Returns a current secret, and a next one if `next` differs.
pub fn secrets(current: u8, next: u8) -> Secrets {
    let dir = tempfile::tempdir().unwrap();
    let [current, next] = [("current", current), ("next", next)].map(|(name, byte)| {
        let path = dir.path().join(name);
        std::fs::write(&path, [byte; 32]).unwrap();
        path
    });
    Secrets::read(&current, Some(&next)).unwrap()
}

pub fn server(at: usize, address: SocketAddr) -> ServerEntry {
    format!("{}@{address}", NAMES[at]).parse().unwrap()
}

/// Returns a server list with placeholder addresses.
pub fn list() -> Vec<ServerEntry> {
    (0..3).map(|at| server(at, "127.0.0.1:1".parse().unwrap())).collect()
}

/// Waits for an item on `channel` that satisfies `wanted`.
pub async fn next<T: Debug>(what: &str, channel: &mut mpsc::UnboundedReceiver<T>, wanted: impl Fn(&T) -> bool) -> T {
    let mut last = None;
    let found = async {
        while let Some(item) = channel.recv().await {
            if wanted(&item) {
                return item;
            }
            last = Some(item);
        }
        panic!("all senders of {what} are gone");
    };
    let found = tokio::time::timeout(WAIT_TIMEOUT, found).await.ok();
    found.unwrap_or_else(|| panic!("no {what} within {WAIT_TIMEOUT:?}; last seen: {last:?}"))
}

/// Polls until `condition` is true, calling `nudge` before each check.
pub async fn wait_for(what: &str, mut nudge: impl FnMut(), mut condition: impl FnMut() -> bool) {
    let until = Instant::now() + WAIT_TIMEOUT;
    let mut tick = tokio::time::interval(Duration::from_millis(5));
    loop {
        nudge();
        if condition() {
            return;
        }
        assert!(Instant::now() < until, "no {what} within {WAIT_TIMEOUT:?}");
        tick.tick().await;
    }
}

/// How a [`Recorder`] responds to a forwarded command.
#[derive(Clone)]
pub enum ForwardBehaviour {
    Echo,
    Fail(ForwardError),
    Never,
}

pub struct Recorder {
    pub cluster: Option<ClusterId>,
    pub forward_behaviour: Mutex<ForwardBehaviour>,
    pub authority: Option<Arc<Authority>>,
    pub admits: AtomicUsize,
    /// The credential of the last host that requested admission.
    pub credential: Mutex<Option<PresentedCredential>>,
    pub forwards: AtomicUsize,
    pub unanswered_batches: AtomicUsize,
    pub calls: AtomicUsize,
    /// Members that have introduced themselves.
    pub introduced: Mutex<Vec<(NodeId, Member)>>,
    /// Number of removal notifications.
    pub removals: AtomicUsize,
    /// Number of demotion notifications.
    pub demotions: AtomicUsize,
    /// Number of notifications that another process has superseded this one.
    pub supersessions: AtomicUsize,
    /// The assignments sent to every follower.
    pub assignments: Mutex<Option<Vec<Vec<u8>>>>,
    /// The servers returned in response to a beat.
    pub servers: Mutex<MemberDirectory>,
    /// Number of API requests.
    pub api_requests: AtomicUsize,
    /// The rows returned for every snapshot request.
    pub rows: Mutex<Option<Arc<dyn SnapshotRows>>>,
    steps: mpsc::UnboundedSender<Message>,
    unreachable: mpsc::UnboundedSender<RaftId>,
}

/// A renewal for this epoch never gets a response.
pub const UNANSWERED: NodeEpoch = NodeEpoch(99);

#[tonic::async_trait]
impl Inbound for Recorder {
    fn step(&self, messages: Vec<Message>) {
        for message in messages {
            let _ = self.steps.send(message);
        }
    }
    fn notify(&self, event: PeerEvent) {
        match event {
            PeerEvent::Unreachable(peer) => _ = self.unreachable.send(peer),
            PeerEvent::Connected => _ = self.calls.fetch_add(1, Ordering::Relaxed),
            PeerEvent::Removed { .. } => _ = self.removals.fetch_add(1, Ordering::Relaxed),
            PeerEvent::Demoted { .. } => _ = self.demotions.fetch_add(1, Ordering::Relaxed),
            PeerEvent::Superseded { .. } => _ = self.supersessions.fetch_add(1, Ordering::Relaxed),
        }
    }
    async fn introduce(&self, node: NodeId, member: Member) {
        self.introduced.lock().unwrap().push((node, member));
    }
    async fn follow(&self, from: NodeId) -> Result<AssignmentStream, PeerRefusal> {
        let assignments = self.assignments.lock().unwrap().clone();
        let assignments = assignments.ok_or_else(|| PeerRefusal(format!("nothing for node {from}")))?;
        Ok(tokio_stream::iter(assignments).chain(tokio_stream::pending()).boxed())
    }
    fn beat(&self, from: NodeId, _agent: AgentInfo) -> Beat {
        Beat { leader: Some(from), servers: self.servers.lock().unwrap().clone(), applied: 7 }
    }
    async fn heartbeat(&self, Heartbeat { node, epoch, .. }: Heartbeat) -> Result<NodeId, LeaseError> {
        match epoch.expect("the heartbeat renews a lease") {
            UNANSWERED => std::future::pending().await,
            NodeEpoch(0) => Err(LeaseError::Denied(format!("node {node} has no lease"))),
            NodeEpoch(1) => Err(LeaseError::NoLeader),
            _ => Ok(NodeId(9)),
        }
    }
    async fn heartbeats(&self, _via: NodeId, heartbeats: Vec<Heartbeat>) -> Result<Denials, LeaseError> {
        if heartbeats.iter().any(|heartbeat| heartbeat.epoch == Some(UNANSWERED)) {
            self.unanswered_batches.fetch_add(1, Ordering::Relaxed);
            std::future::pending::<()>().await;
        }
        let denial = |Heartbeat { node, epoch, .. }: Heartbeat| epoch.map(|epoch| format!("{node} at {epoch}"));
        if heartbeats.is_empty() { Err(LeaseError::NoLeader) } else { Ok(heartbeats.into_iter().map(denial).collect()) }
    }
    fn lagging(&self) -> Vec<NodeId> {
        Vec::new()
    }

    fn pending_upgrade(&self) -> Option<PendingUpgrade> {
        None
    }
    async fn api(&self, request: ApiRequest) -> ApiResponse {
        self.api_requests.fetch_add(1, Ordering::Relaxed);
        match request.uri().path() {
            path if path.ends_with("Elsewhere") => {
                http::Response::builder().header(NOT_HERE, "1").header("grpc-status", "14").body(Body::empty()).unwrap()
            }
            _ => http::Response::new(request.into_body()),
        }
    }
    fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }
    async fn forward(&self, _: NodeId, command: Vec<u8>, _: Instant) -> Result<Vec<u8>, ForwardError> {
        self.forwards.fetch_add(1, Ordering::Relaxed);
        let behaviour = self.forward_behaviour.lock().unwrap().clone();
        match behaviour {
            ForwardBehaviour::Echo => Ok(command),
            ForwardBehaviour::Fail(error) => Err(error),
            ForwardBehaviour::Never => std::future::pending().await,
        }
    }
    async fn snapshot(&self, _: NodeId, _: LogPosition) -> Option<Arc<dyn SnapshotRows>> {
        self.rows.lock().unwrap().clone()
    }
    async fn admit(&self, candidate: Candidate) -> Result<MemberAdmission, PeerRefusal> {
        self.admits.fetch_add(1, Ordering::Relaxed);
        *self.credential.lock().unwrap() = Some(candidate.credential);
        let authority = self.authority.as_ref().ok_or_else(|| PeerRefusal("no authority".to_owned()))?;
        let epoch = ClusterEpoch::FIRST;
        let node = NodeId(9);
        let issued = authority.issue_with_own_ca(&candidate.request, epoch, node);
        let issued = issued.map_err(|error| PeerRefusal(error.to_string()))?;
        let member = Member { name: candidate.name, address: candidate.address, raft: Some(RaftId(19)) };
        Ok(MemberAdmission {
            cluster: authority.cluster(),
            epoch,
            issued,
            node,
            raft: Some(RaftId(19)),
            members: MemberDirectory::of([(node, member)]),
        })
    }
    fn renew(&self, _: &[u8], _: Hash) -> Result<Vec<u8>, PeerRefusal> {
        Err(PeerRefusal("no authority".to_owned()))
    }
}

pub struct Node {
    pub transport: Arc<Transport>,
    pub recorder: Arc<Recorder>,
    pub steps: mpsc::UnboundedReceiver<Message>,
    pub unreachable: mpsc::UnboundedReceiver<RaftId>,
    pub directory: watch::Sender<Arc<MemberDirectory>>,
}

impl Node {
    pub async fn uninitialised(at: usize, secrets: Secrets) -> Self {
        Self::listen(at, "127.0.0.1:0".parse().unwrap(), secrets, None, None).await
    }

    pub async fn listen(
        at: usize,
        listen: SocketAddr,
        secrets: Secrets,
        authority: Option<Arc<Authority>>,
        cluster: Option<ClusterId>,
    ) -> Self {
        Self::listen_at(CertificateClock::default(), at, listen, secrets, authority, cluster).await
    }

    /// Like [`Self::listen`], with the given clock.
    pub async fn listen_at(
        clock: CertificateClock,
        at: usize,
        listen: SocketAddr,
        secrets: Secrets,
        authority: Option<Arc<Authority>>,
        cluster: Option<ClusterId>,
    ) -> Self {
        let (steps_sender, steps) = mpsc::unbounded_channel();
        let (unreachable_sender, unreachable) = mpsc::unbounded_channel();
        let recorder = Arc::new(Recorder {
            cluster,
            forward_behaviour: Mutex::new(ForwardBehaviour::Echo),
            authority,
            admits: AtomicUsize::new(0),
            unanswered_batches: AtomicUsize::new(0),
            credential: Mutex::default(),
            forwards: AtomicUsize::new(0),
            calls: AtomicUsize::new(0),
            introduced: Mutex::default(),
            removals: AtomicUsize::new(0),
            demotions: AtomicUsize::new(0),
            supersessions: AtomicUsize::new(0),
            assignments: Mutex::default(),
            servers: Mutex::default(),
            api_requests: AtomicUsize::new(0),
            rows: Mutex::new(None),
            steps: steps_sender,
            unreachable: unreachable_sender,
        });
        let directory = watch::Sender::new(Arc::new(MemberDirectory::default()));
        let settings =
            TransportSettings { listen, own: list()[at].clone(), servers: list(), secrets: Some(secrets), clock };
        let transport = Transport::start(settings, recorder.clone(), directory.subscribe()).await.unwrap();
        Self { transport: Arc::new(transport), recorder, steps, unreachable, directory }
    }

    pub fn address(&self) -> SocketAddr {
        self.transport.address()
    }
}

/// A cluster of members 1, 2, … with Raft ids 11, 12, …, all known to each other.
pub struct Cluster {
    pub authority: Arc<Authority>,
    pub identities: Vec<NodeIdentity>,
    pub nodes: Vec<Node>,
}

impl Cluster {
    pub async fn start(count: usize) -> Self {
        let authority = Arc::new(Authority::create(generate_cluster_id()).unwrap());
        let identities: Vec<_> = (0..count).map(|at| authority.identify(node(at)).unwrap()).collect();
        let mut cluster = Self { authority, identities, nodes: Vec::new() };
        for at in 0..count {
            let started = cluster.start_node(at, "127.0.0.1:0".parse().unwrap()).await;
            cluster.nodes.push(started);
        }
        cluster.publish();
        cluster
    }

    /// Starts two members and waits for the link from the second to the first.
    pub async fn pair() -> Self {
        let cluster = Self::start(2).await;
        wait_for("a link", || {}, || cluster.nodes[1].transport.shared.links.channel(node(0)).is_some()).await;
        cluster
    }

    /// Starts one server and one worker, and waits for the worker's link.
    pub async fn with_worker() -> Self {
        let mut cluster = Self::start(1).await;
        let identity = cluster.authority.identify(node(1)).unwrap();
        let listen = "127.0.0.1:0".parse().unwrap();
        let worker = Node::listen(1, listen, secret(1), None, Some(cluster.authority.cluster())).await;
        worker.transport.become_member(&identity, None).unwrap();
        cluster.identities.push(identity);
        cluster.nodes.push(worker);
        let worker = &cluster.nodes[1];
        worker.directory.send_replace(Arc::new(cluster.directory().only_servers()));
        wait_for("a link", || (), || worker.transport.shared.links.channel(node(0)).is_some()).await;
        cluster
    }

    pub async fn start_node(&self, at: usize, listen: SocketAddr) -> Node {
        let cluster = Some(self.authority.cluster());
        let started = Node::listen(at, listen, secret(1), Some(self.authority.clone()), cluster).await;
        started.transport.become_member(&self.identities[at], Some(raft(at))).unwrap();
        started
    }

    pub fn directory(&self) -> MemberDirectory {
        let member = |(at, started): (usize, &Node)| {
            let ServerEntry { name, address } = server(at, started.address());
            (node(at), Member { name, address, raft: Some(raft(at)) })
        };
        let newest = NodeId(self.nodes.len() as u64);
        let mut directory = MemberDirectory::of(self.nodes.iter().enumerate().map(member));
        directory.newest = newest;
        directory
    }

    pub fn publish(&self) {
        let directory = Arc::new(self.directory());
        for node in &self.nodes {
            node.directory.send_replace(directory.clone());
        }
    }

    /// Connects to member `to` with the certificate of member `from`.
    pub async fn call(&self, from: usize, to: usize) -> Channel {
        let config = member_client(&self.identities[from], ExpectedPeer::Node(node(to))).unwrap();
        channel(self.nodes[to].address(), config).await.unwrap()
    }
}

pub fn node(at: usize) -> NodeId {
    NodeId(at as u64 + 1)
}

pub fn raft(at: usize) -> RaftId {
    RaftId(at as u64 + 11)
}

pub fn heartbeat(from: usize, to: usize, term: u64) -> Message {
    Message {
        msg_type: MessageType::MsgHeartbeat as i32,
        from: raft(from).0,
        to: raft(to).0,
        term,
        ..Message::default()
    }
}

/// Opens a raw channel on which a test can send anything.
pub async fn channel(address: SocketAddr, config: ClientConfig) -> Result<Channel, String> {
    let address: Address = address.to_string().parse().unwrap();
    let stream = connect::connect(&address, Arc::new(config)).await.map_err(|error| error_chain(&error))?;
    let mut once = Some(TokioIo::new(stream));
    let connector = tower::service_fn(move |_| {
        let stream = once.take().ok_or_else(|| std::io::Error::other("used up"));
        async { stream }
    });
    connect::endpoint(TaskGroup::default()).connect_with_connector(connector).await.map_err(|error| error_chain(&error))
}
