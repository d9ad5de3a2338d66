//! Adds hundreds of simulated hosts to a real cluster, at almost no cost in CPU time.
//!
//! Each host joins with its own certificate and reports its instances as running or stopped. It has no agent and no
//! persistent connection: the heartbeats of all hosts are sent in one request, as a server forwards them. Commands are
//! sent one at a time, so a slow machine takes longer but is never overloaded.
//!
//! Standard input has a [`Setup`] in JSON. The program runs until it is killed.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::pki::{Authority, ExpectedPeer, Issued, NodeIdentity, NodeKey, member_client};
use blixard_cluster::store::StateStore;
use blixard_daemon::enrollment::Enrollment;
use blixard_model::command::{Command, CommandResponse, InstancePhase, LogEntry, NewNode, NodeInfo, Reply, VmReport};
use blixard_model::types::{Generation, Hash, Hypervisor, Labels, Level, NodeId, NodeRole, Resources, Timestamp};
use blixard_proto::api::{Freshness, Instance, StatusRequest};
use blixard_proto::peer as proto;
use blixard_proto::state::InstanceState;
use blixard_testkit::channel::{call, connect, connect_from};
use rustls::ClientConfig;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};
use tonic::transport::Channel;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Deserialize)]
struct Setup {
    /// A copy of a server's `state.redb`, for its identity.
    store: PathBuf,
    /// The API socket of any server.
    socket: PathBuf,
    servers: Vec<SocketAddr>,
    hosts: Vec<HostSpec>,
}

#[derive(Deserialize)]
struct HostSpec {
    name: String,
    cpus: u32,
    memory_mib: u64,
    disk_mib: u64,
    labels: Labels,
}

/// The servers as one client reaches them.
struct Servers {
    channels: Vec<Channel>,
    /// The index of the server that was last seen to lead.
    leader: usize,
}

struct Host {
    node: NodeId,
    address: Ipv4Addr,
    tls: Arc<ClientConfig>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let setup: Setup = serde_json::from_reader(std::io::stdin()).expect("standard input has the setup");
    let store = StateStore::open(&setup.store).expect("the copy is a store").expect("the copy exists");
    let stored = store.identity().expect("the copy is readable").expect("the server has joined");
    let identity = Enrollment::decode_unchecked(&stored).expect("the identity is intact").identity;
    let tls = client_config(&identity);
    let mut servers =
        Servers { channels: setup.servers.iter().map(|address| connect(*address, tls.clone())).collect(), leader: 0 };

    let nodes = watch::Sender::new(Vec::new());
    tokio::spawn(send_heartbeats(servers.channels.clone(), nodes.subscribe()));
    let mut hosts = BTreeMap::new();
    for (number, spec) in (1..).zip(setup.hosts) {
        // Servers limit the connection attempts of each address.
        let address = Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 0).to_bits() + number);
        let host = Host::admit(&mut servers, &identity, &spec.name, address).await;
        nodes.send_modify(|nodes| nodes.push(host.node));
        host.connect(&setup.servers, servers.leader).propose(host.registration(&spec)).await;
        hosts.insert(spec.name, host);
    }

    let mut api = blixard_testkit::client::connect(&setup.socket).await.expect("the server is running");
    let mut polls = every(STATUS_INTERVAL);
    loop {
        polls.tick().await;
        let Ok(status) = api.status(StatusRequest { freshness: Freshness::Stale.into() }).await else { continue };
        let mut reports: BTreeMap<&str, Vec<VmReport>> = BTreeMap::new();
        for instance in &status.get_ref().instances {
            reports.entry(&instance.node).or_default().extend(report(instance));
        }
        for (name, vms) in reports.into_iter().filter(|(_, vms)| !vms.is_empty()) {
            let Some(host) = hosts.get(name) else { continue };
            let mut own = host.connect(&setup.servers, servers.leader);
            own.propose(Command::Report { node: host.node, vms, tasks: Vec::new() }).await;
            servers.leader = own.leader;
        }
    }
}

impl Host {
    /// Adds a host to the cluster and obtains its certificate, on the authority of the server `member`.
    async fn admit(servers: &mut Servers, member: &NodeIdentity, name: &str, address: Ipv4Addr) -> Self {
        let key = NodeKey::generate().expect("the system has randomness");
        let request = key.request().expect("a new key can sign");
        let admit = Command::Admit(NewNode {
            name: name.parse().expect("the setup has valid host names"),
            address: format!("{address}:7420").parse().expect("this is an address"),
            key: Authority::key_of(&request).expect("the request was just made"),
            understands: Level::NEWEST,
            role: NodeRole::Worker,
        });
        let Reply::Admitted { node, .. } = servers.propose(admit).await else { panic!("{name} was not admitted") };
        let request = proto::RenewRequest { request, issuer: vec![0; 32], node: 0 };
        let certificate = servers
            .call("/blixard.peer.v1.Join/Renew", request, |reply: proto::RenewReply| match reply.result {
                Some(proto::renew_reply::Result::Certificate(certificate)) => Some(certificate),
                _ => None,
            })
            .await;
        let issued = Issued { certificate, ..member.issued.clone() };
        let identity =
            key.identify(member.cluster, member.epoch, node, issued).expect("the certificate was issued for this key");
        Self { node, address, tls: client_config(&identity) }
    }

    /// Returns connections that open on first use and close when they are dropped.
    fn connect(&self, servers: &[SocketAddr], leader: usize) -> Servers {
        let channels = servers.iter().map(|server| connect_from(self.address, *server, self.tls.clone()));
        Servers { channels: channels.collect(), leader }
    }

    fn registration(&self, spec: &HostSpec) -> Command {
        let resources = Resources { cpus: spec.cpus, memory_mib: spec.memory_mib, disk_mib: spec.disk_mib };
        let info = NodeInfo {
            hypervisors: vec![Hypervisor::Qemu],
            labels: spec.labels.clone(),
            no_fence: Some("the host is simulated".to_owned()),
            ..NodeInfo::new(resources, &blixard_host::inventory::system())
        };
        Command::RegisterNode {
            node: self.node,
            address: format!("{}:7420", self.address).parse().expect("this is an address"),
            understands: Level::NEWEST,
            role: NodeRole::Worker,
            info,
            secrets: None,
            boot: Hash::of(spec.name.as_bytes()),
        }
    }
}

impl Servers {
    /// Proposes `command` until it is applied. The commands of this program are idempotent.
    async fn propose(&mut self, command: Command) -> Reply {
        let entry = LogEntry { at: Timestamp(0), decided_in: None, request: None, command };
        let request = proto::ForwardRequest { command: entry.encode(), timeout_ms: 5000, supported_level: 0 };
        let outcome = |reply: proto::ForwardReply| match reply.result {
            Some(proto::forward_reply::Result::Outcome(outcome)) => Some(outcome),
            _ => None,
        };
        let outcome = self.call("/blixard.peer.v1.Peer/Forward", request, outcome).await;
        let reply = postcard::from_bytes::<CommandResponse>(&outcome).expect("the server is of this build").reply;
        assert_eq!(reply.refusal(), None, "{:?} was refused", entry.command);
        reply
    }

    /// Calls one server after another until `accept` accepts a reply. The calling test enforces the timeout.
    async fn call<Q, R, T>(&mut self, path: &'static str, request: Q, accept: impl Fn(R) -> Option<T>) -> T
    where
        Q: prost::Message + Clone + 'static,
        R: prost::Message + Default + 'static,
    {
        let mut retries = every(RETRY_INTERVAL);
        loop {
            if let Some(result) = call(&self.channels[self.leader], path, request.clone()).await.ok().and_then(&accept)
            {
                return result;
            }
            self.leader = (self.leader + 1) % self.channels.len();
            retries.tick().await;
        }
    }
}

async fn send_heartbeats(channels: Vec<Channel>, nodes: watch::Receiver<Vec<NodeId>>) {
    let mut servers = Servers { channels, leader: 0 };
    let mut ticks = every(HEARTBEAT_INTERVAL);
    let agent = Some(proto::Agent { understands: Level::NEWEST.0, awaits: 0 });
    loop {
        ticks.tick().await;
        let heartbeat = |node: &NodeId| proto::Heartbeat { node: node.0, epoch: None, agent };
        let request = proto::HeartbeatsRequest { heartbeats: nodes.borrow().iter().map(heartbeat).collect() };
        let taken = |reply: proto::HeartbeatsReply| reply.not_leader.is_none().then_some(());
        servers.call("/blixard.peer.v1.Peer/Heartbeats", request, taken).await;
    }
}

/// Returns the report that completes an instance's start or stop, if one is in progress.
fn report(instance: &Instance) -> Option<VmReport> {
    let phase = match instance.state()? {
        InstanceState::Starting => InstancePhase::Running,
        InstanceState::Stopping => InstancePhase::Stopped,
        _ => return None,
    };
    let generation = Generation(instance.generation);
    let instance = instance.name.parse().ok()?;
    Some(VmReport {
        instance,
        generation,
        phase,
        restarts: 0,
        message: String::new(),
        ends: 0,
        last_exit: None,
        mobility: None,
        finding: None,
    })
}

fn client_config(identity: &NodeIdentity) -> Arc<ClientConfig> {
    Arc::new(member_client(identity, ExpectedPeer::AnyMember).expect("the identity is valid"))
}

fn every(period: Duration) -> Interval {
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}
