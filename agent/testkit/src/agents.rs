//! Complete in-process agents with a real WAL, store, TLS and API socket. Only the units are fake.

use std::fs::{File, TryLockError};
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use blixard_cluster::store::StoreError;
use blixard_cluster::wal::WalError;
use blixard_daemon::agent::{AgentError, AgentOptions, Control};
use blixard_daemon::config::Config;
use blixard_proto::api as proto;
use rustix::process::{FlockType, fcntl_getlk};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

pub use crate::address::free_address;
use crate::client::Client;
pub use crate::fake_units::FakeUnits;

/// Timeout for every wait. Generous, to allow for a heavily loaded machine.
const MAX_WAIT: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(20);

/// Polls until the closure succeeds. On timeout, panics with the last value seen.
pub async fn wait_for<T>(what: &str, mut poll: impl AsyncFnMut() -> Result<T, String>) -> T {
    let begin = Instant::now();
    let mut polls = tokio::time::interval(POLL);
    loop {
        polls.tick().await;
        let polled = tokio::time::timeout(MAX_WAIT, poll()).await;
        match polled.unwrap_or_else(|_| Err("no response".to_owned())) {
            Ok(found) => return found,
            Err(seen) => assert!(begin.elapsed() < MAX_WAIT, "waited {MAX_WAIT:?} for {what}; last seen: {seen}"),
        }
    }
}

/// A test host: its agent's configuration, its disk, and its units, which outlive the agent.
pub struct Host {
    pub name: &'static str,
    pub dir: tempfile::TempDir,
    pub address: SocketAddr,
    /// `cluster.servers`
    pub servers: Vec<String>,
    pub secret: &'static str,
    pub next_secret: Option<&'static str>,
    /// Join token, for a host without the cluster secret.
    pub token: Option<String>,
    /// Private host key and `cluster.authority`, for a host that joins with a declared key.
    pub key: Option<(String, String)>,
    pub zone: &'static str,
    pub role: &'static str,
    pub cpus: u32,
    pub authority: Option<bool>,
    /// `cluster.raise_level_after_seconds`
    pub level_after: u32,
    /// Additional TOML tables for the configuration.
    pub tables: String,
    pub traits: AgentOptions,
    pub units: FakeUnits,
}

impl Host {
    /// Returns uninitialised hosts that list each other as servers, in this order.
    pub fn uninitialised<const N: usize>(names: [&'static str; N]) -> [Self; N] {
        let addresses = names.map(|_| free_address());
        let servers: Vec<String> = names.iter().zip(addresses).map(|(name, at)| format!("{name}@{at}")).collect();
        let mut addresses = addresses.into_iter();
        names.map(|name| Self {
            name,
            dir: tempfile::tempdir().unwrap(),
            address: addresses.next().unwrap(),
            servers: servers.clone(),
            secret: "a secret of thirty-two bytes, say",
            next_secret: None,
            token: None,
            key: None,
            zone: "a",
            role: "auto",
            cpus: 4,
            authority: Some(false),
            level_after: 0,
            tables: String::new(),
            traits: AgentOptions::default(),
            units: FakeUnits::default(),
        })
    }

    /// Returns the path of this host's manifest. It is configured only if the file exists.
    pub fn manifest(&self) -> PathBuf {
        self.dir.path().join("manifest.json")
    }

    pub fn api(&self) -> Api {
        Api { socket: self.dir.path().join("run/api.sock") }
    }

    /// Writes the configuration file and loads it.
    pub fn config(&self) -> Config {
        let dir = self.dir.path().display();
        let Self { name, address, servers, zone, role, cpus, authority, level_after, tables, .. } = self;
        let is_listed = servers.iter().any(|server| server.starts_with(&format!("{name}@")));
        let reached = if is_listed { String::new() } else { format!("address = \"{address}\"\n") };
        let manifest_table = if self.manifest().exists() {
            let authority = authority.map_or_default(|is_set| format!("authority = {is_set}\n"));
            format!("[manifest]\npath = \"{dir}/manifest.json\"\n{authority}")
        } else {
            String::new()
        };
        let (file, content) = match (&self.token, &self.key) {
            (Some(token), _) => ("token", &**token),
            (None, Some((key, _))) => ("key", &**key),
            (None, None) => ("secret", self.secret),
        };
        let next = self.next_secret.map_or_else(String::new, |secret| {
            std::fs::write(self.dir.path().join("next-secret"), secret).unwrap();
            format!("next_secret_file = \"{dir}/next-secret\"\n")
        });
        let credential = format!("{file}_file = \"{dir}/{file}\"\n");
        let (of_node, of_cluster) = match &self.key {
            Some((_, authority)) => (credential, format!("authority = \"{authority}\"\n")),
            None => (String::new(), credential),
        };
        let text = format!(
            "[node]\nname = \"{name}\"\ndata_dir = \"{dir}/data\"\nrun_dir = \"{dir}/run\"\nlisten = \"{address}\"\n\
             allow_volatile_data = true\nrole = \"{role}\"\n{reached}{of_node}labels = {{ zone = \"{zone}\" }}\n\
             [cluster]\nservers = {servers:?}\nraise_level_after_seconds = {level_after}\n{of_cluster}{next}\
             [resources]\ncpus = {cpus}\nmemory_mib = 4096\ndisk_mib = 2048\nhypervisors = [\"qemu\"]\n\
             reserve = {{ memory_mib = 96, disk_mib = 48 }}\n{manifest_table}{tables}"
        );
        let path = self.dir.path().join("config.toml");
        std::fs::write(&path, text).unwrap();
        std::fs::write(self.dir.path().join(file), content).unwrap();
        Config::load(&path).unwrap()
    }

    pub fn start(&self) -> Agent {
        let (tell, mut told) = mpsc::channel(4);
        let config = self.config();
        let traits = self.traits.clone();
        let units = self.units.clone();
        let connect = move |_| std::future::ready(Ok(units.clone()));
        let running =
            tokio::spawn(
                async move { Box::pin(blixard_daemon::agent::serve(config, traits, connect, &mut told)).await },
            );
        Agent { send: tell, running, api: self.api(), data: self.dir.path().join("data/raft") }
    }
}

/// An agent that runs until it is stopped or the test ends.
pub struct Agent {
    send: mpsc::Sender<Control>,
    running: JoinHandle<Result<(), AgentError>>,
    api: Api,
    /// Directory of the WAL and the store.
    data: PathBuf,
}

/// An agent's API socket.
pub struct Api {
    socket: PathBuf,
}

impl Agent {
    pub async fn send(&self, told: Control) {
        self.send.send(told).await.expect("the agent is running");
    }

    /// Waits until the agent has exited and released its files, and returns its result.
    pub async fn wait_for_exit(self) -> Result<(), String> {
        let Self { running, data, .. } = self;
        let ended = tokio::time::timeout(MAX_WAIT, running).await.expect("the agent exits in time");
        let ended = ended.expect("the agent does not panic");
        let has_files = !matches!(
            ended,
            Err(AgentError::OpenWal(WalError::Locked { .. }) | AgentError::OpenStore(StoreError::Locked { .. }))
        );
        if has_files {
            // After a fatal error, a thread may still be writing. A real process exit would stop it.
            let are_free = || ["log/lock", "state.redb"].iter().try_for_each(|name| is_free(&data.join(name)));
            wait_for("the agent's files to be unlocked", async || are_free()).await;
        }
        ended.map_err(|error| blixard_sys::error_chain(&error))
    }

    /// Stops the agent, unless it has already exited, and returns its result.
    pub async fn shut_down(self) -> Result<(), String> {
        let _ = self.send.send(Control::Stop).await;
        self.wait_for_exit().await
    }

    pub async fn stop(self) {
        self.shut_down().await.expect("the agent shuts down without an error");
    }
}

/// Fails if the file exists and is locked.
fn is_free(path: &Path) -> Result<(), String> {
    let Ok(file) = File::open(path) else { return Ok(()) };

    // The WAL locks a whole file, and redb locks byte ranges. Neither kind of lock conflicts with the other.
    let has_file_lock = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
    let range_lock = fcntl_getlk(&file, &FlockType::WriteLock.into()).expect("an open file can be queried");
    if has_file_lock || range_lock.is_some() {
        return Err(format!("{} is locked", path.display()));
    }
    Ok(())
}

impl Deref for Agent {
    type Target = Api;

    fn deref(&self) -> &Api {
        &self.api
    }
}

impl Api {
    /// Waits for the API socket and returns a client.
    pub async fn client(&self) -> Client {
        wait_for("the API socket", async || {
            crate::client::connect(&self.socket).await.map_err(|error| blixard_sys::error_chain(&error))
        })
        .await
    }

    /// Waits until the agent's status satisfies `wanted`, and returns that status.
    pub async fn wait_for_status(
        &self,
        what: &str,
        wanted: impl Fn(&proto::StatusReply) -> bool,
    ) -> proto::StatusReply {
        let mut client = self.client().await;
        wait_for(what, async || match client.status(proto::StatusRequest::default()).await {
            Ok(reply) if wanted(reply.get_ref()) => Ok(reply.into_inner()),
            Ok(reply) => Err(format!("{:#?}", reply.into_inner())),
            Err(status) => Err(status.message().to_owned()),
        })
        .await
    }

    pub async fn wait_until_healthy(&self) -> proto::StatusReply {
        self.wait_for_status("a healthy cluster", |status| status.problems.is_empty() && !status.nodes.is_empty()).await
    }
}

/// Returns the path of a runner that does not exist.
pub fn runner(name: &str) -> String {
    format!("/nix/store/0c6kzph7l0dcbfmjap64f0czdafn3b7x-microvm-qemu-{name}")
}

/// Returns a manifest of single-replica VMs that fit on any host. Each is given as a name and extra JSON fields.
pub fn manifest(vms: &[(&str, &str)]) -> Vec<u8> {
    manifest_of("", vms)
}

/// Like [`manifest`], with cluster settings.
pub fn manifest_of(cluster: &str, vms: &[(&str, &str)]) -> Vec<u8> {
    let vm = |(name, more): &(&str, &str)| {
        let system = blixard_host::inventory::system();
        let runner = runner(&format!("{name}-0"));
        format!(
            r#""{name}": {{ "runners": ["{runner}"], "system": "{system}", "hypervisor": "qemu", "vcpus": 1,
                "memoryMiB": 100, "kvm": false{more} }}"#
        )
    };
    let vms: Vec<String> = vms.iter().map(vm).collect();
    format!(r#"{{ "version": 1, "cluster": {{ {cluster} }}, "vms": {{ {} }} }}"#, vms.join(", ")).into_bytes()
}
