//! A three-member etcd cluster with TLS for peers and clients.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_testkit::address::free_address;
use blixard_testkit::channel::{call, connect};
use blixard_testkit::member::{MAX_WAIT, POLL};
use blixard_testkit::process::Process;
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::{ClientConfig, RootCertStore};
use tonic::transport::Channel;

use crate::cluster::{self, Cluster, NAMES, Setup};
use crate::load::{BYTES, fill};
use crate::slow;

/// Initial number of members.
const FIRST: usize = 3;

pub struct Etcd {
    dir: PathBuf,
    setup: Setup,
    hosts: Vec<Host>,
    tls: Arc<ClientConfig>,
}

struct Host {
    name: &'static str,
    client: SocketAddr,
    peer: SocketAddr,
    process: Option<Process>,
}

/// The certificates and key that all members and clients share.
struct Credentials {
    authority: CertificateDer<'static>,
    certificate: CertificateDer<'static>,
    key: Vec<u8>,
}

impl Etcd {
    /// Returns etcd's version if it is installed.
    pub fn version() -> Option<String> {
        let output = Command::new("etcd").arg("--version").output().ok()?;
        let text = String::from_utf8(output.stdout).ok()?;
        text.lines().next()?.strip_prefix("etcd Version: ").map(str::to_owned)
    }

    async fn status(&self, member: usize) -> Result<StatusResponse, String> {
        let channel = connect(self.hosts[member].client, self.tls.clone());
        call(&channel, "/etcdserverpb.Maintenance/Status", StatusRequest {}).await
    }

    /// Waits until a majority responds and agrees on a leader among them. Returns the leader and their statuses.
    async fn agreed(&self) -> (usize, Vec<StatusResponse>) {
        let started = Instant::now();
        let mut polls = tokio::time::interval(POLL);
        loop {
            polls.tick().await;
            let mut statuses = Vec::new();
            let mut leader = None;
            for member in 0..self.hosts.len() {
                let Ok(status) = self.status(member).await else { continue };
                if status.header.as_ref().is_some_and(|header| header.member == status.leader) {
                    leader = Some(member);
                }
                statuses.push(status);
            }
            let is_agreed = statuses.iter().all(|status| status.leader == statuses[0].leader);
            if is_agreed
                && statuses.len() * 2 > self.hosts.len()
                && let Some(leader) = leader
            {
                return (leader, statuses);
            }
            assert!(started.elapsed() < MAX_WAIT, "etcd has no leader after {MAX_WAIT:?}: {statuses:?}");
        }
    }
}

impl Cluster for Etcd {
    type Client = Client;

    async fn start(dir: &Path, setup: Setup) -> Self {
        let hosts: Vec<_> = (0..FIRST).map(Host::new).collect();
        let tls = Arc::new(Credentials::write(dir, hosts[0].client.ip()).client());
        let mut cluster = Self { dir: dir.to_owned(), setup, hosts, tls };
        (0..FIRST).for_each(|member| cluster.start_member(member));
        let started = Instant::now();
        let mut polls = tokio::time::interval(POLL);
        while cluster.agreed().await.1.len() < FIRST {
            assert!(started.elapsed() < MAX_WAIT, "an etcd member did not start");
            polls.tick().await;
        }
        cluster
    }

    fn processes(&mut self) -> impl Iterator<Item = &mut Option<Process>> {
        self.hosts.iter_mut().map(|host| &mut host.process)
    }

    fn start_member(&mut self, member: usize) {
        let (servers, state) = if member < FIRST { (FIRST, "new") } else { (member + 1, "existing") };
        let command = self.hosts[member].command(&self.dir, &self.hosts[..servers], state);
        let log = self.dir.join(format!("{}.log", NAMES[member]));
        self.hosts[member].process = Some(slow::start(command, &log, self.setup.slow));
    }

    async fn leader(&self) -> usize {
        self.agreed().await.0
    }

    async fn term(&self) -> u64 {
        let (_, statuses) = self.agreed().await;
        statuses.iter().map(|status| status.term).max().unwrap_or(0)
    }

    fn clients(&self, member: usize, clients: usize, connections: usize) -> Vec<Client> {
        let address = self.hosts[member].client;
        let channels: Vec<_> = (0..connections).map(|_| connect(address, self.tls.clone())).collect();
        (0..clients).map(|client| Client { channel: channels[client % connections].clone() }).collect()
    }

    /// Uses one put per VM.
    async fn declare(&self, clients: Vec<Client>, count: u32, _revision: u32) -> Duration {
        let started = Instant::now();
        assert_eq!(fill(clients, 0..count).await, count, "a put failed");
        started.elapsed()
    }

    /// Adds the member as a voter immediately, like `etcdctl member add`.
    async fn join(&mut self) -> (usize, Instant) {
        let number = self.hosts.len();
        self.hosts.push(Host::new(number));
        let host = &self.hosts[number];
        let leader = self.client(self.leader().await);
        let request = MemberAddRequest { peers: vec![format!("https://{}", host.peer)] };
        let requested = Instant::now();
        let mut polls = tokio::time::interval(POLL);
        let add = || call::<_, MemberAddResponse>(&leader.channel, "/etcdserverpb.Cluster/MemberAdd", request.clone());
        // etcd refuses until the members have been connected for a while.
        while let Err(refusal) = add().await {
            assert!(requested.elapsed() < MAX_WAIT, "cannot add a member: {refusal}");
            polls.tick().await;
        }
        let started = Instant::now();
        self.start_member(number);
        (number, started)
    }
}

impl Host {
    fn new(number: usize) -> Self {
        Self { name: NAMES[number], client: free_address(), peer: free_address(), process: None }
    }

    fn command(&self, dir: &Path, servers: &[Self], state: &str) -> Command {
        let cluster: Vec<_> = servers.iter().map(|server| format!("{}=https://{}", server.name, server.peer)).collect();
        let Self { name, client, peer, .. } = self;
        let mut command = Command::new("etcd");
        command.stdin(Stdio::null()).args(["--name", name, "--data-dir"]).arg(dir.join(name));
        for option in ["listen-client-urls", "advertise-client-urls"] {
            command.arg(format!("--{option}=https://{client}"));
        }
        for option in ["listen-peer-urls", "initial-advertise-peer-urls"] {
            command.arg(format!("--{option}=https://{peer}"));
        }
        command.arg(format!("--initial-cluster={}", cluster.join(","))).arg(format!("--initial-cluster-state={state}"));
        for prefix in ["", "peer-"] {
            command.arg(format!("--{prefix}client-cert-auth"));
            for (option, file) in [("cert", "certificate"), ("key", "key"), ("trusted-ca", "authority")] {
                command.arg(format!("--{prefix}{option}-file={}", dir.join(file).display()));
            }
        }
        command
    }
}

impl Credentials {
    /// Writes PEM files for members at `ip`. They also cover 127.0.0.1, the source address of peer connections.
    fn write(dir: &Path, ip: IpAddr) -> Self {
        let authority_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = authority.self_signed(&authority_key).expect("a certificate");
        let issuer = Issuer::new(authority, authority_key);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let mut leaf = CertificateParams::new([ip.to_string(), "127.0.0.1".to_owned()]).expect("addresses");
        leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let leaf = leaf.signed_by(&key, &issuer).expect("a certificate");
        for (file, text) in
            [("authority", certificate.pem()), ("certificate", leaf.pem()), ("key", key.serialize_pem())]
        {
            std::fs::write(dir.join(file), text).expect("the benchmark directory is writable");
        }
        Self { authority: certificate.der().clone(), certificate: leaf.der().clone(), key: key.serialize_der() }
    }

    fn client(&self) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        roots.add(self.authority.clone()).expect("a certificate");
        #[expect(deprecated, reason = "the agent uses this provider")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(self.key.clone()));
        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = config.expect("the TLS configuration is complete").with_root_certificates(roots);
        let mut config =
            config.with_client_auth_cert(vec![self.certificate.clone()], key).expect("the key matches the certificate");
        config.alpn_protocols = vec![b"h2".to_vec()];
        config
    }
}

/// An etcd client.
pub struct Client {
    channel: Channel,
}

impl cluster::Client for Client {
    async fn write(&mut self, key: u32) -> Result<(), String> {
        let request = PutRequest { key: path(key), value: vec![7; BYTES] };
        call::<_, PutResponse>(&self.channel, "/etcdserverpb.KV/Put", request).await.map(drop)
    }

    async fn read(&mut self, key: u32) -> Result<bool, String> {
        let request = RangeRequest { key: path(key), serializable: true };
        let range = call::<_, RangeResponse>(&self.channel, "/etcdserverpb.KV/Range", request).await?;
        Ok(range.count == 1)
    }
}

fn path(key: u32) -> Vec<u8> {
    format!("vms/vm{key}").into_bytes()
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bool, tag = "7")]
    serializable: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(int64, tag = "4")]
    count: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct MemberAddRequest {
    #[prost(string, repeated, tag = "1")]
    peers: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct MemberAddResponse {}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusRequest {}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
    #[prost(uint64, tag = "6")]
    term: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member: u64,
}
