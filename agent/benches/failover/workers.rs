//! Simulated workers that only send heartbeats, each with its own connections and certificate.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blixard_cluster::pki::{Authority, NodeIdentity, NodeKey, random};
use blixard_core::state::SESSION_WINDOW;
use blixard_model::command::{Command, CommandResponse, NewNode, NodeInfo as Offered, Reply, RequestIdentity};
use blixard_model::types::{Address, ClientId, Hash, Hypervisor, Level, NodeEpoch, NodeId, NodeRole, Nonce, Resources};
use blixard_proto::peer::{
    FollowReply, FollowRequest, LeaseReply, LeaseRequest, RenewReply, RenewRequest, lease_reply, renew_reply,
};
use blixard_testkit::channel::{call, connect, connect_from, ready};
use blixard_testkit::machine_load::pause;
use blixard_testkit::member::{MAX_WAIT, Member, POLL, credentials, encode, forward};
use futures_util::{StreamExt as _, stream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;

use crate::servers::Servers;

/// Number of workers that join concurrently.
const JOINING: usize = 16;
/// As on real hosts: the renewal timeout, and how many renewals may fail before another server is tried.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_MISSES: usize = 4;

/// A lease renewal stream to one server.
type Renewals = (mpsc::Sender<LeaseRequest>, Streaming<LeaseReply>);

/// The outcomes of the renewals so far.
#[derive(Default, Debug)]
pub struct Calls {
    pub granted: AtomicU64,
    pub failed: AtomicU64,
}

/// Workers that run until this is dropped.
pub struct Workers {
    pub calls: Arc<Calls>,
    _running: JoinSet<()>,
}

/// One member's connections to the servers, each opened on first use.
#[derive(Clone)]
struct Link {
    servers: Vec<Channel>,
    at: usize,
}

impl Link {
    fn current(&self) -> &Channel {
        &self.servers[self.at]
    }

    /// Switches to the next server.
    fn advance(&mut self) {
        self.at = (self.at + 1) % self.servers.len();
    }
}

struct Worker {
    /// The connection to the server that sends the assignments.
    followed: Channel,
    /// The connections for lease renewals.
    link: Link,
    epoch: NodeEpoch,
}

impl Workers {
    /// Starts `count` armed workers. Each renews its lease every `period` from the time it is armed.
    pub async fn start(servers: &Servers, count: u32, period: Duration) -> Self {
        let tls = credentials(&servers.identity);
        let own = servers.members.iter().map(|member| connect(member.address, tls.clone())).collect();
        let own = Link { servers: own, at: servers.leader().await };
        let calls = Arc::new(Calls::default());
        let applied = AtomicU64::new(0);
        let mut running = JoinSet::new();
        let joining = stream::iter(0..count).map(|number| Worker::join(servers, own.clone(), &applied, number));
        let mut joining = joining.buffer_unordered(JOINING);
        let mut followed = Vec::new();
        while let Some(worker) = joining.next().await {
            followed.push(worker.followed.clone());
            running.spawn(worker.renew(calls.clone(), period));
        }
        let mut following = stream::iter(followed).map(follow).buffer_unordered(JOINING);
        while let Some(assignments) = following.next().await {
            running.spawn(drain(assignments));
        }
        Self { calls, _running: running }
    }
}

impl Worker {
    /// Admits a new host through `by`, registers it and arms its fence.
    async fn join(servers: &Servers, mut by: Link, applied: &AtomicU64, number: u32) -> Self {
        let mut commands = Commands { client: ClientId(u128::from_be_bytes(random())), sequence: 0, applied };
        let key = NodeKey::generate().expect("a key can be generated");
        let request = key.request().expect("a certificate request can be created");
        let reached: Address = format!("{}:7000", address(number)).parse().expect("the address is valid");
        let new = NewNode {
            name: format!("host{number:05}").parse().expect("the name is valid"),
            address: reached.clone(),
            key: Authority::key_of(&request).expect("the request was just created"),
            understands: Level::NEWEST,
            role: NodeRole::Worker,
        };
        let Reply::Admitted { node, .. } = commands.forward(&mut by, Command::Admit(new)).await else {
            panic!("host {number} is not admitted");
        };
        let tls = credentials(&identity(&servers.identity, by.current(), &key, node, request).await);
        let channel = |member: &Member| connect_from(address(number), member.address, tls.clone());
        let mut link = Link { servers: servers.members.iter().map(channel).collect(), at: by.at };
        commands.forward(&mut link, register(node, reached)).await;
        let nonce = Nonce(random());
        commands.forward(&mut link, Command::Arm { node, expected: NodeEpoch(0), nonce, machine: None }).await;
        link.at = usize::try_from(node.0).expect("the host ID is small") % servers.members.len();
        let followed = link.current().clone();
        // Close unused connections, as real hosts do.
        link = Link { servers: servers.members.iter().map(channel).collect(), ..link };
        link.servers[link.at] = followed.clone();
        // Renew through a follower, as real hosts do once the leader has been stable for two minutes.
        if link.at == by.at {
            let others = servers.members.len() - 1;
            let turns = usize::try_from(node.0).expect("the host ID is small") / servers.members.len() % others;
            (0..=turns).for_each(|_| link.advance());
        }
        Self { followed, link, epoch: NodeEpoch(1) }
    }

    /// Renews the lease every `period`. At this rate a real host sends no separate beats.
    async fn renew(mut self, calls: Arc<Calls>, period: Duration) {
        let mut due = interval(period);
        due.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut renewals = None;
        let mut misses = 0;
        loop {
            due.tick().await;
            let response = tokio::time::timeout(RENEWAL_TIMEOUT, self.renew_once(renewals.take())).await;
            let (count, after) = match response {
                Ok(Ok((kept, lease_reply::Result::Granted(_)))) => {
                    renewals = Some(kept);
                    (&calls.granted, 0)
                }
                Ok(Ok((kept, _))) => {
                    renewals = Some(kept);
                    (&calls.failed, misses + 1)
                }
                Ok(Err(_)) | Err(_) => (&calls.failed, MAX_MISSES),
            };
            count.fetch_add(1, Ordering::Relaxed);
            misses = after % MAX_MISSES;
            if after == MAX_MISSES {
                self.link.advance();
            }
        }
    }

    /// Renews the lease once, reusing the previous stream if there is one.
    async fn renew_once(&self, last: Option<Renewals>) -> Result<(Renewals, lease_reply::Result), String> {
        let (requests, mut replies) = match last {
            Some(last) => last,
            None => self.open_lease_stream().await?,
        };
        let request = LeaseRequest { epoch: self.epoch.0, agent: None };
        requests.send(request).await.map_err(|error| error.to_string())?;
        let reply = replies.message().await.map_err(|status| status.to_string())?;
        let result = reply.and_then(|reply| reply.result).ok_or("no response")?;
        Ok(((requests, replies), result))
    }

    async fn open_lease_stream(&self) -> Result<Renewals, String> {
        let mut client = ready(self.link.current()).await?;
        let (requests, to_send) = mpsc::channel(1);
        let path = PathAndQuery::from_static("/blixard.peer.v1.Peer/Lease");
        let request = tonic::Request::new(ReceiverStream::new(to_send));
        let replies = client.streaming(request, path, tonic_prost::ProstCodec::default()).await;
        Ok((requests, replies.map_err(|status| status.to_string())?.into_inner()))
    }
}

/// Opens the assignment stream. Like a real host, retries while the server has too many handshakes in progress.
async fn follow(server: Channel) -> Streaming<FollowReply> {
    let started = Instant::now();
    loop {
        match open_follow_stream(&server).await {
            Ok(assignments) => return assignments,
            Err(error) => assert!(started.elapsed() < MAX_WAIT, "no server sends the host an assignment: {error}"),
        }
        pause(POLL).await;
    }
}

async fn open_follow_stream(server: &Channel) -> Result<Streaming<FollowReply>, String> {
    let mut client = ready(server).await?;
    let path = PathAndQuery::from_static("/blixard.peer.v1.Peer/Follow");
    let codec = tonic_prost::ProstCodec::default();
    let assignments = client.server_streaming(tonic::Request::new(FollowRequest {}), path, codec).await;
    assignments.map(tonic::Response::into_inner).map_err(|status| status.to_string())
}

/// Drains the assignment stream, which never carries a change.
async fn drain(mut assignments: Streaming<FollowReply>) {
    while assignments.message().await.expect("the stream stays open").is_some() {}
}

/// Sends one host's commands to the cluster in sequence.
struct Commands<'a> {
    client: ClientId,
    sequence: u64,
    /// The highest log index that any host has seen.
    applied: &'a AtomicU64,
}

impl Commands<'_> {
    /// Retries until the leader accepts the command, because the leader may not know yet that the sender is a member.
    async fn forward(&mut self, link: &mut Link, command: Command) -> Reply {
        self.sequence += 1;
        let client = self.client;
        let sequence = self.sequence;
        let until = self.applied.load(Ordering::Relaxed) + SESSION_WINDOW;
        let request = RequestIdentity::new(client, sequence, sequence, until);
        let started = Instant::now();
        let command = encode(request, command);
        loop {
            match forward(link.current(), command.clone()).await {
                Ok(Err(why)) => panic!("a host was rejected: {why}"),
                Ok(Ok(CommandResponse { index, reply })) => {
                    assert_eq!(reply.refusal(), None, "a host was rejected");
                    self.applied.fetch_max(index, Ordering::Relaxed);
                    return reply;
                }
                Err(error) => {
                    assert!(started.elapsed() < MAX_WAIT, "the leader accepts no command from a host: {error}");
                }
            }
            pause(POLL).await;
            link.advance();
        }
    }
}

/// Obtains the certificate through the `Renew` RPC, which any server that knows the key serves.
async fn identity(member: &NodeIdentity, by: &Channel, key: &NodeKey, node: NodeId, request: Vec<u8>) -> NodeIdentity {
    let request = RenewRequest { request, issuer: vec![0; 32], node: 0 };
    let reply: Result<RenewReply, _> = call(by, "/blixard.peer.v1.Join/Renew", request).await;
    let Some(renew_reply::Result::Certificate(certificate)) = reply.expect("a server responds").result else {
        panic!("host {node} received no certificate");
    };
    let issued = blixard_cluster::pki::Issued { certificate, ..member.issued.clone() };
    key.identify(member.cluster, member.epoch, node, issued).expect("the certificate was issued for this host")
}

fn register(node: NodeId, address: Address) -> Command {
    let resources = Resources { cpus: 256, memory_mib: 512 << 10, disk_mib: 0 };
    let info = Offered { kvm: true, hypervisors: vec![Hypervisor::Qemu], ..Offered::new(resources, "x86_64-linux") };
    let boot = Hash::of(&random::<16>());
    let role = NodeRole::Worker;
    let understands = Level::NEWEST;
    Command::RegisterNode { node, address, understands, role, info, secrets: None, boot }
}

/// Returns a distinct source address per worker, to stay within the per-address rate limit.
fn address(number: u32) -> Ipv4Addr {
    let [_, high, middle, low] = (number + 1).to_be_bytes();
    Ipv4Addr::new(127, 128 + high, middle, low)
}
