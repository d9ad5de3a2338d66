//! A Blixard cluster, and clients that call it over the peer protocol or the members' local sockets.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use blixard_cluster::pki::NodeIdentity;
use blixard_core::state::SESSION_WINDOW;
use blixard_model::command::{Reply, RequestIdentity};
use blixard_model::manifest::Manifest;
use blixard_model::types::{ClientId, VmName};
use blixard_proto::api::api_client::ApiClient;
use blixard_proto::api::{ExplainRequest, Freshness, ManifestRequest, StatusReply};
use blixard_testkit::channel::connect;
use blixard_testkit::member::{MAX_WAIT, Member, POLL, credentials, encode, forward};
use blixard_testkit::process::Process;
use blixard_testkit::vm::{put, spec};
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};

use crate::cluster::{self, Client as _, Cluster, NAMES, Setup};
use crate::load::BYTES;
use crate::slow;

pub struct Blixard {
    dir: PathBuf,
    setup: Setup,
    members: Vec<Member>,
    identity: NodeIdentity,
}

impl Cluster for Blixard {
    type Client = Client;

    async fn start(dir: &Path, setup: Setup) -> Self {
        let [first, second, third, ..] = NAMES;
        let mut members = Member::write(dir, [first, second, third]);
        let identity = Member::bootstrap(&mut members, |member| start(member, setup)).await;
        Self { dir: dir.to_owned(), setup, members: members.into(), identity }
    }

    fn processes(&mut self) -> impl Iterator<Item = &mut Option<Process>> {
        self.members.iter_mut().map(|member| &mut member.process)
    }

    fn start_member(&mut self, member: usize) {
        start(&mut self.members[member], self.setup);
    }

    /// Finds the leader by trying a write, because a status would list all VMs, of which there may be many.
    async fn leader(&self) -> usize {
        let mut clients: Vec<_> = (0..self.members.len()).map(|member| self.client(member)).collect();
        let started = Instant::now();
        let mut polls = tokio::time::interval(POLL);
        loop {
            polls.tick().await;
            let mut refusals = Vec::new();
            for (member, client) in clients.iter_mut().enumerate() {
                match client.write(0).await {
                    Ok(()) => return member,
                    Err(refusal) => refusals.push(refusal),
                }
            }
            assert!(started.elapsed() < MAX_WAIT, "no member accepts a write: {refusals:?}");
        }
    }

    async fn term(&self) -> u64 {
        let has_leader = |status: &StatusReply| status.cluster.as_ref().is_some_and(|all| !all.leader.is_empty());
        self.members[0].wait_for_status("a leader", has_leader).await.cluster.map_or(0, |cluster| cluster.term)
    }

    fn clients(&self, member: usize, clients: usize, connections: usize) -> Vec<Client> {
        let member = &self.members[member];
        let tls = credentials(&self.identity);
        let channels: Vec<_> = (0..connections).map(|_| connect(member.address, tls.clone())).collect();
        let client = |number: usize| Client {
            channel: channels[number % connections].clone(),
            local: to_socket(member.dir.join("run/api.sock")),
            request: RequestIdentity::new(
                ClientId(u128::from_be_bytes(blixard_cluster::pki::random())),
                0,
                0,
                SESSION_WINDOW,
            ),
        };
        (0..clients).map(client).collect()
    }

    /// Applies one manifest through the member's socket.
    async fn declare(&self, mut clients: Vec<Client>, count: u32, revision: u32) -> Duration {
        // Use separate names, because client commands may not modify a VM that the manifest owns.
        let name = |key| format!("declared{key:05}").parse::<VmName>().expect("a label");
        let vms: BTreeMap<_, _> = (0..count).map(|key| (name(key), spec(&format!("{key:05}-{revision}")))).collect();
        let json = serde_json::to_vec(&Manifest::new(vms).expect("the manifest is valid"))
            .expect("plain data always serializes");
        let started = Instant::now();
        let request = ManifestRequest { json, from: "the bench".to_owned(), ..<_>::default() };
        let applied = clients[0].local.apply(request).await.expect("a manifest can be applied").into_inner();
        assert_eq!(applied.result, "applied", "each manifest is different");
        started.elapsed()
    }

    /// Adds a server that lists the others and itself. It becomes a learner: it receives the log but does not vote.
    async fn join(&mut self) -> (usize, Instant) {
        let number = self.members.len();
        self.members.push(Member::new(&self.dir, NAMES[number]));
        self.members[number].write_config(&self.members);
        let started = Instant::now();
        self.start_member(number);
        (number, started)
    }
}

fn start(member: &mut Member, Setup { slow }: Setup) {
    member.process = Some(slow::start(member.command(), &member.log(), slow));
}

/// Returns a client for a local agent. It connects on first use and reconnects after a restart.
fn to_socket(path: PathBuf) -> ApiClient<Channel> {
    let connect = tower::service_fn(move |_| {
        let path = path.clone();
        async move { Ok::<_, std::io::Error>(TokioIo::new(UnixStream::connect(path).await?)) }
    });
    let channel = Endpoint::from_static("http://member").connect_with_connector_lazy(connect);
    ApiClient::new(channel).max_decoding_message_size(64 << 20)
}

/// Writes through the `Forward` RPC, as members do, and reads like the CLI with `--stale`.
pub struct Client {
    channel: Channel,
    local: ApiClient<Channel>,
    request: RequestIdentity,
}

impl cluster::Client for Client {
    async fn write(&mut self, key: u32) -> Result<(), String> {
        self.request.sequence += 1;
        self.request.acknowledged = self.request.sequence;
        let command = encode(self.request.clone(), put(&vm(key), None));
        assert!(command.len() >= BYTES, "{} bytes", command.len());
        let response = forward(&self.channel, command).await??;
        self.request.until = response.index + SESSION_WINDOW;
        if response.reply == Reply::Done { Ok(()) } else { Err(format!("{:?}", response.reply)) }
    }

    async fn read(&mut self, key: u32) -> Result<bool, String> {
        let request = ExplainRequest { vm: vm(key), freshness: Freshness::Stale.into() };
        match self.local.explain(request).await {
            Ok(reply) => Ok(!reply.into_inner().instances.is_empty()),
            Err(status) if status.code() == tonic::Code::NotFound => Ok(false),
            Err(status) => Err(status.message().to_owned()),
        }
    }
}

fn vm(key: u32) -> String {
    format!("vm{key:05}")
}
