//! A node's links, one to each server. A link is a connection. Between servers it also has a bounded queue of Raft
//! messages and a task that sends them over one stream, reconnecting as needed.
//!
//! ```text
//!           directory changes            stream ends: queue is dropped, peer is reported unreachable
//!  (none) ───────────────────▶ streaming ─────────────────────────────▶ backoff (50 ms, doubling up to 500 ms,
//!                                  ▲                                        │   or until the peer connects)
//!                                  └────────────────────────────────────────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use blixard_core::driver::wire;
use blixard_model::types::{Address, ClusterId, NodeId, RaftId, ServerEntry};
use blixard_proto::peer as proto;
use blixard_proto::peer::peer_client::PeerClient;
use blixard_proto::peer::{RaftEnd, RaftFrame};
use blixard_sys::error_chain;
use futures_util::future::OptionFuture;
use hyper_util::rt::TokioIo;
use raft::eraftpb::Message;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tracing::{debug, error, info, warn};

use super::connect::LazyChannel;
use super::incarnations::StreamHello;
use super::{
    Inbound, MAX_MESSAGE_BYTES, Member, MemberDirectory, PeerEvent, ROTATION_GRACE_PERIOD, Shared, TaskGroup, connect,
};
use crate::pki::{ExpectedPeer, NodeIdentity, member_client};

/// Maximum number of messages queued per peer.
pub const QUEUE_MESSAGES: usize = 4096;
/// Maximum number of bytes queued per peer.
const QUEUE_BYTES: usize = 64 << 20;
/// Maximum number of messages per frame.
pub const BATCH_MESSAGES: usize = 256;
/// A frame of this size takes no further messages, which keeps it below 8 MiB.
const BATCH_BYTES: usize = 1 << 20;
/// Maximum number of frames that are dequeued but not yet taken by the connection.
const FRAMES_IN_FLIGHT: usize = 2;
pub const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_millis(500);
/// How long a worker keeps an idle connection to a server. With thousands of hosts, keepalives on idle connections
/// would otherwise dominate the servers' load.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// This node's links, one to each other server.
#[derive(Default)]
pub struct PeerLinks(RwLock<Table>);

#[derive(Default)]
struct Table {
    links: BTreeMap<NodeId, Link>,
    /// The links from before the end of a CA rotation, during the [`ROTATION_GRACE_PERIOD`].
    retired: BTreeMap<NodeId, Link>,
    nodes: BTreeMap<RaftId, NodeId>,
}

struct Link {
    member: Member,
    queue: mpsc::Sender<Queued>,
    channel: LazyChannel,
    state: Arc<LinkState>,
    /// Dropped with the link, which cancels the link's task.
    _alive: watch::Sender<()>,
}

/// What a link shares with its task and its connector.
#[derive(Default)]
struct LinkState {
    queued_bytes: AtomicUsize,
    connected: AtomicBool,
    /// Notified when the peer connects to this node, which shows that the peer is reachable.
    peer_connected: Notify,
    /// The reason why the last stream ended, cleared when the peer is reached.
    fault: watch::Sender<Option<String>>,
}

struct Queued {
    message: Message,
    bytes: usize,
}

impl PeerLinks {
    /// Queues each message on the link of its recipient. Returns the recipients whose messages did not fit.
    pub fn enqueue(&self, messages: Vec<Message>) -> BTreeSet<RaftId> {
        let table = self.0.read().expect("the lock is not poisoned");
        let mut dropped = BTreeSet::new();
        for message in messages {
            let to = RaftId(message.to);
            let Some(link) = table.link_to(to) else {
                debug!(peer = %to, "dropped a message for a peer that is not in the directory");
                continue;
            };
            if !link.enqueue(message) {
                dropped.insert(to);
            }
        }
        dropped
    }

    /// Returns the channel to a member. It connects on first use.
    pub fn channel(&self, node: NodeId) -> Option<Channel> {
        let table = self.0.read().expect("the lock is not poisoned");
        table.links.get(&node).map(|link| link.channel.acquire())
    }

    /// Like [`Self::channel`], but also returns a guard that keeps the connection open.
    pub fn channel_with_guard(&self, node: NodeId) -> Option<(Channel, Arc<()>)> {
        let table = self.0.read().expect("the lock is not poisoned");
        table.links.get(&node).map(|link| link.channel.acquire_with_guard())
    }

    /// Closes the connections that were not used since the previous call.
    pub fn close_unused(&self) {
        self.change(|table| {
            for link in table.links.values_mut() {
                link.channel.close_if_unused();
            }
        });
    }

    /// Returns the unreachable members, each with the reason.
    pub fn faults(&self) -> BTreeMap<NodeId, String> {
        let table = self.0.read().expect("the lock is not poisoned");
        table.links.iter().filter_map(|(node, link)| Some((*node, link.state.fault.borrow().clone()?))).collect()
    }

    /// Ends the link's backoff early, because its peer has connected to this node.
    pub fn peer_connected(&self, node: NodeId) {
        let table = self.0.read().expect("the lock is not poisoned");
        if let Some(link) = table.links.get(&node) {
            link.state.peer_connected.notify_one();
        }
    }

    fn change(&self, change: impl FnOnce(&mut Table)) {
        change(&mut self.0.write().expect("the lock is not poisoned"));
    }
}

impl Link {
    fn enqueue(&self, message: Message) -> bool {
        let bytes = wire::encoded_message_len(&message);
        if bytes > MAX_MESSAGE_BYTES {
            error!(peer = %self.member.name, bytes, limit = MAX_MESSAGE_BYTES, "dropped an oversized Raft message");
            return false;
        }
        let waiting = self.state.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        if waiting + bytes <= QUEUE_BYTES && self.queue.try_send(Queued { message, bytes }).is_ok() {
            return true;
        }
        self.state.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        false
    }
}

/// Maintains one link to each other server in the directory, once this node is a member.
pub async fn follow_directory(shared: Arc<Shared>) {
    let mut directory = shared.directory.clone();
    let mut identity = shared.identity.subscribe();
    let mut trusted = Vec::new();
    let mut unused = tokio::time::interval(IDLE_TIMEOUT);
    let mut grace_ends = None;

    loop {
        let members = directory.borrow_and_update().clone();
        let own = identity.borrow_and_update().clone();
        if let Some(own) = own {
            let dropped_ca = trusted.iter().any(|authority| !own.issued.authorities.contains(authority));
            trusted.clone_from(&own.issued.authorities);
            shared.links.change(|table| {
                if dropped_ca {
                    // The peers of these connections may have certificates from a CA that is no longer trusted.
                    table.retired = std::mem::take(&mut table.links);
                    grace_ends = Some(Instant::now() + ROTATION_GRACE_PERIOD);
                }
                table.match_members(&members, &own, &shared);
            });
            shared.side_channels.retain(|node, member| !dropped_ca && members.get(node) == Some(member));
        }

        // At shutdown both senders may be dropped, and this task is about to be cancelled.
        tokio::select! {
            changed = directory.changed() => if changed.is_err() { return },
            changed = identity.changed() => if changed.is_err() { return },
            Some(()) = OptionFuture::from(grace_ends.map(tokio::time::sleep_until)) => {
                grace_ends = None;
                shared.links.change(|table| table.retired.clear());
            }
            _ = unused.tick() => {
                shared.side_channels.close_unused();
                // Servers keep their connections open for Raft messages.
                if shared.raft().is_none() {
                    shared.links.close_unused();
                }
            }
        }
    }
}

impl Table {
    /// Returns the link that carries the Raft messages for a server.
    fn link_to(&self, server: RaftId) -> Option<&Link> {
        let node = self.nodes.get(&server)?;
        let link = self.links.get(node)?;

        // After a CA rotation, the retired link carries the messages until its replacement has connected.
        match self.retired.get(node) {
            Some(retired) if !link.state.connected.load(Ordering::Relaxed) => Some(retired),
            _ => Some(link),
        }
    }

    fn match_members(&mut self, members: &MemberDirectory, own: &Arc<NodeIdentity>, shared: &Arc<Shared>) {
        self.links.retain(|node, link| members.get(*node) == Some(&link.member));
        for (node, member) in members.servers() {
            if node == own.node || self.links.contains_key(&node) {
                continue;
            }
            self.links.insert(node, open_link(node, member.clone(), own, shared));
        }
        let raft_of = |(node, link): (&NodeId, &Link)| Some((link.member.raft?, *node));
        self.nodes = self.links.iter().filter_map(raft_of).collect();
    }
}

fn open_link(node: NodeId, member: Member, own: &Arc<NodeIdentity>, shared: &Arc<Shared>) -> Link {
    let state = Arc::new(LinkState::default());
    state.fault.send_replace(Some("not connected yet".to_owned()));
    let (alive, mut gone) = watch::channel(());

    let reached = {
        let name = member.name.clone();
        let state = state.clone();
        move |address: &Address| {
            state.fault.send_replace(None);
            if !state.connected.swap(true, Ordering::Relaxed) {
                info!(peer = %name, %address, "connected to peer");
            }
        }
    };
    let channel = lazy_channel(node, &member, reached, shared, gone.clone());
    let (queue, waiting) = mpsc::channel(QUEUE_MESSAGES);

    // Every server sends Raft messages, even if it is still replaying its log and its state does not list it as a
    // server yet.
    if let Some(raft) = shared.raft() {
        let ServerEntry { name, address } = shared.own.clone();
        let sender = RaftSender {
            node,
            member: member.clone(),
            cluster: own.cluster,
            own: own.node,
            introduction: Member { name, address, raft: Some(raft) }.encode(own.node),
            hello: StreamHello { incarnation: shared.incarnation, token: 0 },
            channel: channel.acquire(),
            queue: waiting,
            state: state.clone(),
            inbound: shared.inbound.clone(),
        };
        let _entered = shared.runtime.enter();
        shared.tasks.spawn(async move {
            tokio::select! {
                _ = gone.changed() => {}
                () = sender.run() => {}
            }
        });
    }

    Link { member, queue, channel, state, _alive: alive }
}

/// Creates a connection that opens on first use, presents this node's certificate as of that time, and closes when the
/// sender of `gone` is dropped. `reached` is called on each successful connect.
pub fn lazy_channel(
    node: NodeId,
    member: &Member,
    reached: impl Fn(&Address) + Clone + Send + Sync + 'static,
    shared: &Shared,
    gone: watch::Receiver<()>,
) -> LazyChannel {
    let endpoint = connect::endpoint(LinkTasks { tasks: shared.tasks.clone(), gone, runtime: shared.runtime.clone() });
    let member = member.clone();
    let candidates = shared.address_candidates.clone();
    let own = shared.identity.subscribe();
    let clock = shared.clock;
    let connector = tower::service_fn(move |_| {
        let member = member.clone();
        let candidates = candidates.clone();
        let own = own.borrow().clone();
        let reached = reached.clone();
        async move {
            let own = own.expect("only a member opens a link");
            let mut config = member_client(&own, ExpectedPeer::Node(node)).map_err(connect::PeerConnectError::Own)?;
            config.time_provider = Arc::new(clock);
            let (address, stream) = candidates.connect(node, &member, config).await?;
            reached(&address);
            Ok::<_, connect::PeerConnectError>(TokioIo::new(stream))
        }
    });
    LazyChannel::new(move || endpoint.connect_with_connector_lazy(connector.clone()))
}

/// Executor for the tasks of a link's connections. The tasks are cancelled when the link is dropped.
#[derive(Clone)]
struct LinkTasks {
    tasks: TaskGroup,
    gone: watch::Receiver<()>,
    /// The transport's runtime. Renewals and host reports share a connection with other calls, so it must not depend on
    /// the threads of whichever caller opens it: those may all be waiting for a disk.
    runtime: tokio::runtime::Handle,
}

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for LinkTasks {
    fn execute(&self, future: F) {
        let mut gone = self.gone.clone();
        let _entered = self.runtime.enter();
        self.tasks.spawn(async move {
            tokio::select! {
                // Nothing is ever sent on this channel.
                _ = gone.changed() => {}
                _ = future => {}
            }
        });
    }
}

/// The task that sends a link's queued Raft messages.
struct RaftSender {
    node: NodeId,
    member: Member,
    cluster: ClusterId,
    own: NodeId,
    introduction: proto::Member,
    hello: StreamHello,
    channel: Channel,
    queue: mpsc::Receiver<Queued>,
    state: Arc<LinkState>,
    inbound: Arc<dyn Inbound>,
}

/// The reason why a stream ended.
enum RaftStreamEnd {
    /// The peer requires a reconnect with this incarnation token.
    Challenged(u64),
    Failed(String),
}

impl RaftSender {
    async fn run(mut self) {
        let mut backoff = MIN_BACKOFF;
        let mut warned = false;
        loop {
            let started = Instant::now();
            let reason = match self.stream().await {
                RaftStreamEnd::Challenged(token) if token != self.hello.token => {
                    self.hello.token = token;
                    continue;
                }
                RaftStreamEnd::Challenged(_) => "the peer rejected this process's proof of identity".to_owned(),
                RaftStreamEnd::Failed(reason) => reason,
            };
            self.state.fault.send_replace(Some(reason.clone()));

            // Warn only once about a peer that ends every stream immediately.
            let lasted = started.elapsed() > MAX_BACKOFF * 4;
            if !warned || (lasted && self.state.connected.swap(false, Ordering::Relaxed)) {
                warn!(peer = %self.member.name, address = %self.member.address, reason, "peer is unreachable");
                warned = true;
            } else {
                debug!(peer = %self.member.name, address = %self.member.address, reason, "peer is still unreachable");
            }

            if lasted {
                backoff = MIN_BACKOFF;
            }
            if let Some(raft) = self.member.raft {
                self.inbound.notify(PeerEvent::Unreachable(raft));
            }
            self.drop_queued_for(backoff, started + backoff / 5).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Sends queued messages until the stream ends, and returns the reason.
    async fn stream(&mut self) -> RaftStreamEnd {
        let (frames, outgoing) = mpsc::channel(FRAMES_IN_FLIGHT);
        let mut client = PeerClient::new(self.channel.clone());
        let call = client.raft(ReceiverStream::new(outgoing));
        tokio::pin!(call);

        let mut introduced = false;
        loop {
            let step = async {
                // The call has stopped reading or the link was dropped. Either is about to cancel this future.
                let is_ending = std::future::pending();
                // Reserve capacity first, so that a dequeued message can always be sent.
                let Ok(permit) = frames.reserve().await else { return is_ending.await };

                // Sent even without messages, because this is how a demoted server learns of its demotion.
                if !introduced {
                    introduced = true;
                    return permit.send(self.hello());
                }

                let Some(first) = self.queue.recv().await else { return is_ending.await };
                permit.send(batch(first, &mut self.queue, &self.state.queued_bytes, self.cluster, self.own));
            };

            tokio::select! {
                ended = &mut call => return self.handle_end(ended.map(tonic::Response::into_inner)),
                () = step => {}
            }
        }
    }

    fn handle_end(&self, ended: Result<RaftEnd, tonic::Status>) -> RaftStreamEnd {
        let reason = match ended {
            Ok(RaftEnd { removed: true, .. }) => {
                self.inbound.notify(PeerEvent::Removed { by: self.node });
                "this host was removed from the cluster".to_owned()
            }
            Ok(RaftEnd { dismissed: true, .. }) => {
                self.inbound.notify(PeerEvent::Demoted { by: self.node });
                "this host is no longer a server".to_owned()
            }
            Ok(RaftEnd { superseded: true, .. }) => {
                self.inbound.notify(PeerEvent::Superseded { by: self.node });
                "another process is using this host's identity".to_owned()
            }
            Ok(RaftEnd { prove: 0, .. }) => "the peer closed the stream".to_owned(),
            Ok(RaftEnd { prove, .. }) => return RaftStreamEnd::Challenged(prove),
            Err(status) => describe(&status),
        };
        RaftStreamEnd::Failed(reason)
    }

    fn hello(&self) -> RaftFrame {
        let StreamHello { incarnation, token } = self.hello;
        RaftFrame {
            cluster: self.cluster.to_string(),
            sender: self.own.0,
            messages: Vec::new(),
            introduction: Some(self.introduction.clone()),
            incarnation,
            token,
        }
    }

    /// Waits out the backoff and drops queued messages, which would be stale afterwards. The wait ends early if the
    /// peer connects, but not before `earliest`: otherwise two nodes that end each other's streams immediately would
    /// never back off.
    async fn drop_queued_for(&mut self, backoff: Duration, earliest: Instant) {
        let peer_connected = async {
            self.state.peer_connected.notified().await;
            tokio::time::sleep_until(earliest).await;
        };
        let over = tokio::time::sleep(backoff);
        tokio::pin!(over, peer_connected);
        loop {
            tokio::select! {
                () = &mut over => return,
                () = &mut peer_connected => return,
                queued = self.queue.recv() => match queued {
                    Some(Queued { bytes, .. }) => self.state.queued_bytes.fetch_sub(bytes, Ordering::Relaxed),
                    None => return,
                },
            };
        }
    }
}

/// Builds one frame from `first` and the messages queued after it.
fn batch(
    first: Queued,
    queue: &mut mpsc::Receiver<Queued>,
    queued_bytes: &AtomicUsize,
    cluster: ClusterId,
    own: NodeId,
) -> RaftFrame {
    let mut messages = Vec::new();
    let mut bytes = 0;
    let mut next = Some(first);
    while let Some(queued) = next {
        bytes += queued.bytes;
        messages.push(wire::encode_message(&queued.message));
        let full = messages.len() >= BATCH_MESSAGES || bytes >= BATCH_BYTES;
        next = if full { None } else { queue.try_recv().ok() };
    }
    queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
    RaftFrame { cluster: cluster.to_string(), sender: own.0, messages, ..RaftFrame::default() }
}

/// Describes a status for the operator: the transport error if there is one, otherwise the peer's message.
pub fn describe(status: &tonic::Status) -> String {
    match std::error::Error::source(status) {
        Some(cause) => error_chain(cause),
        None => status.message().to_owned(),
    }
}
