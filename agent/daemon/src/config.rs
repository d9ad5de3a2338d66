//! A host's configuration, read from `config.toml` and validated before anything starts.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use blixard_model::limits::{CONFIG_FILE, Excess, check_labels};
use blixard_model::manifest::with_upgrade_hint;
use blixard_model::types::{Address, Hypervisor, Labels, NodeName, NodeRole, Resources, ServerEntry, TrustAnchor};
use blixard_model::untrusted::abbreviate_lines;
use blixard_sys::input;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use toml::Spanned;

mod backups;
mod limits;
pub mod notifications;
mod overcommit;
mod ports;
mod relay;
mod validation;

pub use backups::Backups;
use blixard_host::run_dir::Account;
use notifications::NotificationSettings;
use overcommit::Overcommit;
pub use ports::{Collector, Metrics, Traces, Web};
pub use relay::RelayConfig;
use validation::Fault;

/// Maximum length of a line of a syntax error, which quotes the input.
const MAX_ERROR_LINE_BYTES: usize = 400;

/// The configuration of one agent.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    pub node: NodeSettings,
    pub cluster: ClusterConfig,
    #[serde(default)]
    pub resources: ResourceOverrides,
    #[serde(default)]
    pub vms: Vms,
    #[serde(default)]
    pub tasks: TaskSettings,
    #[serde(default)]
    pub fence: FenceConfig,
    #[serde(default)]
    pub backups: Backups,
    #[serde(default)]
    pub relay: RelayConfig,
    #[serde(default)]
    pub notifications: NotificationSettings,
    /// Absent on a host that declares no manifest.
    pub manifest: Option<ManifestFile>,
    /// The web UI, metrics and traces are each disabled if their section is absent.
    pub web: Option<Web>,
    pub metrics: Option<Metrics>,
    pub traces: Option<Traces>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeSettings {
    name: Spanned<NodeName>,
    /// Directory for the WAL, the store and the VMs' working directories.
    #[serde(default = "default_data_dir", deserialize_with = "absolute")]
    pub data_dir: PathBuf,
    /// Whether volumes may be created in memory.
    #[serde(default)]
    pub allow_volatile_data: bool,
    /// Directory for files that do not survive a reboot: the API socket and the launcher's input files.
    #[serde(default = "default_run_dir", deserialize_with = "absolute")]
    pub run_dir: PathBuf,
    #[serde(default = "default_listen")]
    pub listen: SocketAddr,
    /// The role that this host may have in its cluster.
    #[serde(default = "auto")]
    role: Spanned<NodeRole>,
    /// The private key that this host joins with. The manifest declares the matching public key.
    #[serde(default, deserialize_with = "absolute_if_any")]
    pub key_file: Option<PathBuf>,
    /// The address at which other hosts reach this host, if it is not listed in `cluster.servers`.
    address: Option<Spanned<Address>>,
    #[serde(default)]
    pub labels: Labels,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterConfig {
    servers: Spanned<Vec<ServerEntry>>,
    /// The cluster secret: at least 32 bytes known only to the cluster's hosts.
    #[serde(default, deserialize_with = "absolute_if_any")]
    pub secret_file: Option<PathBuf>,
    /// The secret that replaces the current one in a rotation.
    #[serde(default, deserialize_with = "absolute_if_any")]
    pub next_secret_file: Option<PathBuf>,
    /// The join token, for a host without the cluster secret.
    #[serde(default, deserialize_with = "absolute_if_any")]
    pub token_file: Option<PathBuf>,
    /// The cluster id and CA that a host with `node.key_file` uses to authenticate the cluster.
    pub authority: Option<TrustAnchor>,
    /// How long all agents must support a newer feature level before the cluster adopts it automatically. Until then,
    /// hosts can be downgraded to the previous release.
    #[serde(default = "a_day")]
    pub raise_level_after_seconds: u32,
}

/// Overrides for this host's resources. Unset values are detected from the machine.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResourceOverrides {
    pub cpus: Option<u32>,
    cpu_overcommit: Option<Overcommit>,
    pub memory_mib: Option<u64>,
    pub disk_mib: Option<u64>,
    pub hypervisors: Option<Vec<Hypervisor>>,
    #[serde(default)]
    pub reserve: HostReserve,
}

/// Resources reserved for the host itself.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HostReserve {
    pub cpus: u32,
    pub memory_mib: u64,
    pub disk_mib: u64,
}

/// The accounts and the network of this host's VMs.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Vms {
    pub user: String,
    pub group: String,
    /// The bridge that taps are attached to. If unset, taps are left unattached.
    #[serde(deserialize_with = "interface")]
    pub bridge: Option<String>,
}

/// The user and group that tasks run as. The user must differ from the VMs' user, or tasks could signal VM processes.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TaskSettings {
    user: Spanned<String>,
    pub group: String,
}

/// Settings of the fence, which suspends or kills this host's automatic-failover VMs when its lease expires.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FenceConfig {
    /// The watchdog device that resets this host if the fence hangs, or "none".
    #[serde(deserialize_with = "device")]
    pub watchdog: Option<PathBuf>,
    /// Whether to run automatic-failover VMs even if this host is a virtual machine, which can be paused undetectably.
    pub allow_virtual_hosts: bool,
    /// How long automatic VMs stay suspended without a lease before they are killed. Zero kills them at once.
    #[serde(deserialize_with = "suspension_limit")]
    pub max_suspend_seconds: u32,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ManifestFile {
    pub path: PathBuf,
    /// Whether activating this host may reinstate a manifest that was current before. If unset, that is allowed only
    /// for an activation that switches the host away from the current manifest.
    pub authority: Option<bool>,
    /// A file that lists the contents of the runners' store paths, for a host whose system does not include them all.
    /// The agent uses it to copy them from other hosts.
    pub store_paths: Option<PathBuf>,
}

/// Why a configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read the configuration {path}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("invalid configuration {path}: {reason}")]
    Parse { path: PathBuf, reason: String },
    #[error("invalid configuration {path} at line {line}, {key}: {reason}")]
    Invalid { path: PathBuf, line: usize, key: &'static str, reason: String },
    #[error("invalid configuration {path}")]
    Limit { path: PathBuf, source: Excess },
}

impl Config {
    /// Reads and validates a configuration file, without accessing the paths that it names.
    ///
    /// # Errors
    /// Returns the first error, with its line and key.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Self::parse(path, &read(path)?)
    }

    /// Like [`Self::load`], but also rejects the unusable addresses and oversized labels that a running agent
    /// tolerates. Used before deployment.
    ///
    /// # Errors
    /// See [`Self::load`].
    pub fn check(path: &Path) -> Result<Self, ConfigError> {
        let text = read(path)?;
        let config = Self::parse(path, &text)?;
        check_labels(limits::LABELS_KEY, &config.node.labels)
            .map_err(|source| ConfigError::Limit { path: path.to_owned(), source })?;
        config.unusable_address().map_or(Ok(config), |fault| Err(located(path, &text, fault)))
    }

    fn parse(path: &Path, text: &str) -> Result<Self, ConfigError> {
        limits::check(text).map_err(|source| ConfigError::Limit { path: path.to_owned(), source })?;
        let config: Self = toml::from_str(text).map_err(|error| ConfigError::Parse {
            path: path.to_owned(),
            reason: with_upgrade_hint(abbreviate_lines(error.to_string().trim_end(), MAX_ERROR_LINE_BYTES)),
        })?;
        config.validate().map_err(|fault| located(path, text, fault))?;
        Ok(config)
    }

    pub fn name(&self) -> &NodeName {
        self.node.name.get_ref()
    }

    pub fn servers(&self) -> &[ServerEntry] {
        self.cluster.servers.get_ref()
    }

    pub fn role(&self) -> NodeRole {
        *self.node.role.get_ref()
    }

    /// Returns this host's name and advertised address.
    pub fn advertised(&self) -> ServerEntry {
        let declared =
            |address: &Spanned<Address>| ServerEntry { name: self.name().clone(), address: address.get_ref().clone() };
        let own = self.listed().cloned().or_else(|| self.node.address.as_ref().map(declared));
        own.expect("validate() requires a listed or a declared address")
    }

    /// Returns the directory of this host's cluster data. VM volumes are stored next to it.
    pub fn raft_dir(&self) -> PathBuf {
        self.node.data_dir.join("raft")
    }

    /// Returns the path of the file that holds the hash of the last manifest offered since boot.
    pub fn last_offer(&self) -> PathBuf {
        self.node.run_dir.join("offered")
    }

    fn listed(&self) -> Option<&ServerEntry> {
        self.servers().iter().find(|server| server.name == *self.name())
    }

    /// Returns the resources available to instances: the machine's or its overrides, minus the reserve. CPU overcommit
    /// is not applied.
    pub fn allocatable(&self, machine: Resources) -> Resources {
        let own = &self.resources;
        let total = Resources {
            cpus: own.cpus.unwrap_or(machine.cpus),
            memory_mib: own.memory_mib.unwrap_or(machine.memory_mib),
            disk_mib: own.disk_mib.unwrap_or(machine.disk_mib),
        };
        let reserve = &own.reserve;
        total.saturating_sub(Resources {
            cpus: reserve.cpus,
            memory_mib: reserve.memory_mib,
            disk_mib: reserve.disk_mib,
        })
    }
}

fn read(path: &Path) -> Result<String, ConfigError> {
    input::read_text(path, CONFIG_FILE).map_err(|source| ConfigError::Read { path: path.to_owned(), source })
}

fn located(path: &Path, text: &str, Fault { offset, key, reason }: Fault) -> ConfigError {
    let line = text[..offset.min(text.len())].matches('\n').count() + 1;
    ConfigError::Invalid { path: path.to_owned(), line, key, reason }
}

impl Default for HostReserve {
    fn default() -> Self {
        Self { cpus: 0, memory_mib: 512, disk_mib: 1024 }
    }
}

impl Default for Vms {
    fn default() -> Self {
        Self { user: "blixard-vm".to_owned(), group: "blixard-vm".to_owned(), bridge: None }
    }
}

impl Default for FenceConfig {
    fn default() -> Self {
        Self { watchdog: Some(PathBuf::from("/dev/watchdog")), allow_virtual_hosts: false, max_suspend_seconds: 300 }
    }
}

impl TaskSettings {
    pub fn user(&self) -> &str {
        self.user.get_ref()
    }
}

/// Deserialises an absolute path, so that the agent's working directory does not matter.
fn absolute<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PathBuf, D::Error> {
    let path = PathBuf::deserialize(deserializer)?;
    let relative = || D::Error::custom(format!("{} is not an absolute path", path.display()));
    if path.is_absolute() { Ok(path) } else { Err(relative()) }
}

fn absolute_if_any<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<PathBuf>, D::Error> {
    absolute(deserializer).map(Some)
}

fn suspension_limit<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    const MAX_SECONDS: u32 = 86_400;
    match u32::deserialize(deserializer)? {
        seconds @ ..=MAX_SECONDS => Ok(seconds),
        seconds => Err(D::Error::custom(format!("{seconds} is more than the maximum of {MAX_SECONDS} (one day)"))),
    }
}

fn device<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<PathBuf>, D::Error> {
    let text = String::deserialize(deserializer)?;
    match text.as_str() {
        "none" => Ok(None),
        path if path.starts_with("/dev/") => Ok(Some(PathBuf::from(path))),
        _ => Err(D::Error::custom(format!(
            "invalid device {text:?}: expected a path such as \"/dev/watchdog\", or \"none\""
        ))),
    }
}

/// Deserialises a network interface name, which Linux limits to 15 bytes.
fn interface<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let name = String::deserialize(deserializer)?;
    let valid = (1..=15).contains(&name.len()) && !name.contains(['/', ' ']);
    if valid {
        Ok(Some(name))
    } else {
        Err(D::Error::custom(format!("invalid interface name {name:?}: expected 1 to 15 bytes")))
    }
}

impl Default for TaskSettings {
    fn default() -> Self {
        Self { user: Spanned::new(0..0, "blixard-task".to_owned()), group: "blixard-task".to_owned() }
    }
}

fn auto() -> Spanned<NodeRole> {
    Spanned::new(0..0, NodeRole::Auto)
}

fn a_day() -> u32 {
    24 * 60 * 60
}

fn default_data_dir() -> PathBuf {
    PathBuf::from("/var/lib/blixard")
}

fn default_run_dir() -> PathBuf {
    PathBuf::from("/run/blixard")
}

fn default_listen() -> SocketAddr {
    SocketAddr::from((std::net::Ipv6Addr::UNSPECIFIED, 7420))
}

impl Config {
    /// Returns the account that runs VMs and owns their volumes.
    pub fn vm_account(&self) -> Account {
        Account { user: self.vms.user.clone(), group: self.vms.group.clone() }
    }
}

#[cfg(test)]
mod tests;
