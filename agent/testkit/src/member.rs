//! Servers that run as separate processes, complete except for units. Each re-executes the program that started it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_cluster::pki::{ExpectedPeer, NodeIdentity, member_client};
use blixard_cluster::store::StateStore;
use blixard_daemon::agent::AgentOptions;
use blixard_daemon::enrollment::Enrollment;
use blixard_host::systemd::{HostUnits, UnitsError};
use blixard_model::command::{Command as Change, CommandResponse, LogEntry, RequestIdentity};
use blixard_model::types::Timestamp;
use blixard_model::unit::{Observed, UnitChange, Usage, VmUnit};
use blixard_proto::api::StatusReply;
use blixard_proto::peer as proto;
use rustls::ClientConfig;
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::address::free_address;
use crate::channel::call;
use crate::client;
use crate::process::Process;

/// Makes a test program run only the test that calls [`be_member`]. Benchmarks call it before they parse arguments.
const MEMBER_ARGUMENTS: [&str; 3] = ["--exact", "a_server_exits_successfully_on_sigterm", "--nocapture"];
/// Environment variable with the configuration path. Its presence makes a process run as a server.
const CONFIG: &str = "BLIXARD_MEMBER_CONFIG";
/// Timeout for a server to reach an expected status. `POLL` is the polling interval.
pub const MAX_WAIT: Duration = Duration::from_secs(90);
pub const POLL: Duration = Duration::from_millis(20);

/// A server: its address and directory, which persist, and its process while it runs.
pub struct Member {
    pub name: &'static str,
    pub address: SocketAddr,
    pub dir: PathBuf,
    pub process: Option<Process>,
}

/// A `HostUnits` implementation that does nothing.
#[derive(Default)]
struct NoUnits(watch::Sender<u64>);

impl HostUnits for NoUnits {
    async fn observe(&self) -> Result<Observed, UnitsError> {
        Ok(Observed::default())
    }

    fn is_prepared(&self, _unit: &VmUnit) -> bool {
        true
    }

    async fn prepare(&self, _unit: &VmUnit) -> Result<(), UnitsError> {
        Ok(())
    }

    async fn perform(&self, _change: &UnitChange) -> Result<(), UnitsError> {
        Ok(())
    }

    async fn usage(&self, _vm: &VmUnit) -> Result<Usage, UnitsError> {
        Ok(Usage::default())
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.0.subscribe()
    }
}

/// In a process started by [`Member::command`], runs an agent and returns its exit status. Otherwise returns `None`.
pub fn be_member() -> Option<ExitCode> {
    let config = std::env::var_os(CONFIG)?;
    Some(blixard_daemon::agent::run(config.as_ref(), AgentOptions::default(), async |_| Ok(NoUnits::default())))
}

impl Member {
    /// Configures servers that list each other, in this order, without starting them.
    pub fn write<const N: usize>(dir: &Path, names: [&'static str; N]) -> [Self; N] {
        let members = names.map(|name| Self::new(dir, name));
        for member in &members {
            member.write_config(&members);
        }
        members
    }

    pub fn new(dir: &Path, name: &'static str) -> Self {
        Self { name, address: free_address(), dir: dir.join(name), process: None }
    }

    /// Creates the member's directory with a configuration that lists `servers`.
    pub fn write_config(&self, servers: &[Self]) {
        let servers: Vec<_> = servers.iter().map(|server| format!("{}@{}", server.name, server.address)).collect();
        let Self { name, address, dir, .. } = self;
        let at = self.dir.display();
        let config = format!(
            "[node]\nname = \"{name}\"\ndata_dir = \"{at}/data\"\nrun_dir = \"{at}/run\"\nlisten = \"{address}\"\n\
             allow_volatile_data = true\nrole = \"server\"\n\
             [cluster]\nservers = {servers:?}\nsecret_file = \"{at}/secret\"\n"
        );
        let written = std::fs::create_dir_all(dir)
            .and_then(|()| std::fs::write(dir.join("config.toml"), config))
            .and_then(|()| std::fs::write(dir.join("secret"), "what all servers of a test know, and nobody else"));
        written.expect("the directory is writable");
    }

    /// Bootstraps a cluster of `members` using `start`, and returns an identity for its clients.
    pub async fn bootstrap(members: &mut [Self], start: impl Fn(&mut Self)) -> NodeIdentity {
        let servers = members.len();
        // Wait until all are voters: with a learner among them, losing one server could cost the quorum.
        let is_complete = |status: &StatusReply| {
            let voters = status.cluster.as_ref().map_or(0, |cluster| cluster.servers as usize);
            status.problems.is_empty() && status.nodes.len() == servers && voters == servers
        };
        members.iter_mut().for_each(&start);
        for member in &*members {
            member.wait_for_status("all servers", is_complete).await;
        }
        // Clients use the last member's identity. Stop that member so that its store can be read.
        let last = members.last_mut().expect("a cluster has servers");
        let ended = last.process.take().expect("the process was just started").stop();
        assert!(ended.success(), "{}: {ended}", last.name);
        let identity = last.identity();
        start(last);
        for member in &*members {
            member.wait_for_status("a complete and healthy cluster", is_complete).await;
        }
        identity
    }

    /// Returns a command that runs the current program as this server.
    pub fn command(&self) -> Command {
        let mut command = Command::new(std::env::current_exe().expect("the executable's path is available"));
        command.args(MEMBER_ARGUMENTS).env(CONFIG, self.dir.join("config.toml"));
        // The server logs to its own file, not to the journal.
        command.env_remove("JOURNAL_STREAM").env_remove("NOTIFY_SOCKET").stdin(Stdio::null());
        command
    }

    pub fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Waits until the server's status satisfies `wanted`, and returns that status.
    pub async fn wait_for_status(&self, what: &str, wanted: impl Fn(&StatusReply) -> bool) -> StatusReply {
        let begun = Instant::now();
        let mut polls = tokio::time::interval(POLL);
        loop {
            polls.tick().await;
            match self.status().await {
                Ok(status) if wanted(&status) => return status,
                seen => assert!(begun.elapsed() < MAX_WAIT, "{}: no {what}; last seen: {seen:?}", self.name),
            }
        }
    }

    /// Returns the server's status, or the error message.
    pub async fn status(&self) -> Result<StatusReply, String> {
        client::status(&self.dir.join("run/api.sock")).await
    }

    fn identity(&self) -> NodeIdentity {
        let store = StateStore::open(&self.dir.join("data/raft/state.redb")).expect("the store can be opened");
        let kept = store
            .expect("the store exists")
            .identity()
            .expect("the identity can be read")
            .expect("the store has an identity");
        Enrollment::decode_unchecked(&kept).map(|enrollment| enrollment.identity).expect("the identity can be decoded")
    }
}

/// Returns the TLS configuration with which a client authenticates as a member.
pub fn credentials(identity: &NodeIdentity) -> Arc<ClientConfig> {
    Arc::new(member_client(identity, ExpectedPeer::AnyMember).expect("the identity is valid"))
}

/// Encodes a command for forwarding.
pub fn encode(request: RequestIdentity, command: Change) -> Vec<u8> {
    LogEntry { at: Timestamp(0), decided_in: None, request: Some(request), command }.encode()
}

/// Forwards a command. The inner error means that it was rejected and will never take effect. The outer error means
/// that the server is not the leader or gave no definite response.
pub async fn forward(channel: &Channel, command: Vec<u8>) -> Result<Result<CommandResponse, String>, String> {
    let request = proto::ForwardRequest { command, timeout_ms: 5000, supported_level: 0 };
    let reply: proto::ForwardReply = call(channel, "/blixard.peer.v1.Peer/Forward", request).await?;
    match reply.result {
        Some(proto::forward_reply::Result::Outcome(outcome)) => {
            postcard::from_bytes(&outcome).map(Ok).map_err(|error| error.to_string())
        }
        Some(proto::forward_reply::Result::Refused(why)) => Ok(Err(why)),
        other => Err(format!("{other:?}")),
    }
}
