//! The manifest: the VMs that the cluster should run, parsed from manifest.json and validated. Every validation error
//! includes its JSON path.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use crate::format;
use crate::limits::{self, Excess};
use crate::types::{
    CheckTimings, Failover, Generation, Hash, HealthCheck, Hypervisor, InstanceId, Labels, Level, Need, NodeName,
    Priority, Resources, RestartPolicy, StorePath, VmName,
};
use crate::unit::{MAX_STOP_TIMEOUT_SECONDS, VmUnit};

mod cluster;
mod difference;
mod encoding;
mod json;
mod legacy;
mod migration;
pub mod networks;
pub mod nodes;
mod placement;
mod release;
mod violation;
mod volumes;

pub use cluster::{
    AdoptionPolicy, ClusterSettings, MAX_SERVERS, SchedulingPolicy, Strategy, UpdatePolicy, UpdatesPerHost,
};
use difference::changed;
pub use difference::{Difference, VmDifference, differences};
pub use encoding::strip_bom;
pub use json::with_upgrade_hint;
use json::{ROOT_PATH, from_json, unique_keys};
pub use migration::{LiveMode, MigrationPolicy};
pub use networks::Networks;
pub use nodes::DeclaredNode;
pub use placement::{PlacementRules, RuleViolation};
pub use violation::{InvalidField, Violation};
pub use volumes::VolumePolicy;

/// The only manifest version that this agent reads.
pub const VERSION: u32 = 1;
/// Maximum size of a manifest file, in bytes: room for as many VMs as the state holds.
pub const MAX_BYTES: usize = 256 << 20;
/// Maximum number of VMs, so that clients cannot exhaust memory.
pub const MAX_VMS: usize = 200_000;
/// Maximum number of replicas of one VM that `apply` accepts. New input has the lower [`limits::REPLICAS`].
pub const MAX_REPLICAS: usize = 10_000;
/// Maximum number of entries in a VM's `uses`, and in its `needs`.
pub(crate) const MAX_USES: usize = 64;
/// Maximum size of one entry in `uses`.
pub(crate) const MAX_USE_BYTES: usize = 1024;
pub(crate) const MAX_LABEL_KEY_BYTES: usize = 253;

/// The feature level from which a resource request includes page tables and hotplug memory.
const PAGE_TABLES_SINCE: Level = Level(2);
/// The level whose sizing rule validation and differences use. `apply` stores their results, so these must not depend
/// on the newest level of the agent that computes them.
const STORED_SIZING: Level = Level(6);
/// How far a unit may exceed its memory request. The hypervisor's overhead is an estimate, and the limit is meant to
/// catch leaks, not a few extra MiB.
const MEMORY_SLACK_MIB: u64 = 64;
/// How long an instance must run to count as ready, because systemd considers a hypervisor started before the guest
/// has booted.
const DEFAULT_HEALTHY_SECONDS: u16 = 30;
const DEFAULT_PROBATION_SECONDS: u16 = 300;

/// The declared VMs, hosts and settings. A manifest is complete: a previously declared VM that it omits is removed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    version: u32,
    #[serde(default)]
    pub cluster: ClusterSettings,
    #[serde(deserialize_with = "unique_keys")]
    pub vms: BTreeMap<VmName, VmSpec>,
    #[serde(default, deserialize_with = "unique_keys")]
    pub nodes: BTreeMap<NodeName, DeclaredNode>,
    #[serde(default, with = "format::since_5")]
    pub networks: Networks,
}

/// One declared VM. Its fields are documented in docs/reference/formats.md.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct VmSpec {
    /// One runner per replica, in replica order. Names, taps and sockets are baked into a runner.
    pub runners: Vec<StorePath>,
    /// The Nix system type, such as `x86_64-linux`.
    pub system: String,
    pub hypervisor: Hypervisor,
    pub vcpus: u32,
    /// The guest's memory, excluding the hypervisor's overhead.
    #[serde(rename = "memoryMiB")]
    pub memory_mib: u64,
    /// Default: [`Hypervisor::memory_overhead_mib`].
    #[serde(default, rename = "memoryOverheadMiB")]
    pub memory_overhead_mib: Option<u64>,
    #[serde(default, rename = "diskMiB")]
    pub disk_mib: u64,
    /// Whether the VM needs a node with `/dev/kvm`.
    #[serde(default = "default_true")]
    pub kvm: bool,
    /// Labels that a node must have, with these values.
    #[serde(default, deserialize_with = "unique_keys")]
    pub requires: Labels,
    #[serde(default)]
    pub restart: RestartPolicy,
    /// Whether the runner itself sends READY=1 once the guest is up.
    #[serde(default)]
    pub notifies: bool,
    /// The declared policy; a placement can be manual for other reasons, too.
    #[serde(default)]
    pub failover: Failover,
    #[serde(default)]
    pub priority: Priority,
    /// The minimum number of replicas that keep running during drains. Default: all but one.
    #[serde(default)]
    pub min_available: Option<u16>,
    /// Memory that may be hotplugged into the guest, in addition to `memory_mib`.
    #[serde(default, rename = "hotplugMiB", with = "format::since_2")]
    pub hotplug_mib: u64,
    /// The readiness check of replica 0. Each further replica uses the next IP address.
    #[serde(default, with = "format::grown_since_3")]
    pub ready: Option<HealthCheck>,
    /// How long an instance must run to count as ready. Default: 30 s, or 0 if it `notifies` or has a readiness check.
    #[serde(default, with = "format::since_3")]
    pub min_healthy_seconds: Option<u16>,
    /// How changes are applied to running instances. Default: the cluster's policy.
    #[serde(default, with = "format::grown_since_3")]
    pub update_policy: Option<UpdatePolicy>,
    /// The liveness check of replica 0. A guest that stops passing it is restarted.
    #[serde(default, with = "format::since_4")]
    pub live: Option<HealthCheck>,
    /// The node that the VM is pinned to, because it uses resources of that host.
    #[serde(default, with = "format::since_5")]
    pub host: Option<NodeName>,
    /// Human-readable descriptions of the host directories, disks and devices that the VM uses.
    #[serde(default, with = "format::since_5")]
    pub uses: Vec<String>,
    /// Host resources that the VM requires and that not every node has.
    #[serde(default, with = "format::grown_since_5")]
    pub needs: Vec<Need>,
    /// The network of each interface that gets its addresses from the cluster.
    #[serde(default, with = "format::since_5")]
    pub addresses: Vec<String>,
    /// The timeouts, intervals and failure thresholds of `ready` and `live`.
    #[serde(default, with = "format::since_7")]
    pub checks: CheckTimings,
    /// Whether any host must serve the Nix store to the VM by virtiofs. Hosts of earlier levels cannot.
    #[serde(default, with = "format::since_7")]
    pub shares_store: bool,
    /// See [`VmUnit::start_timeout`].
    #[serde(default, with = "format::since_7")]
    pub start_timeout_seconds: Option<NonZeroU16>,
    /// See [`VmUnit::stop_timeout`].
    #[serde(default, with = "format::since_7")]
    pub stop_timeout_seconds: Option<NonZeroU16>,
    /// How long after becoming ready an updated replica can still fail its release. See [`Self::probation_ms`].
    #[serde(default, with = "format::since_7")]
    pub probation_seconds: Option<u16>,
    #[serde(default, with = "format::since_7")]
    pub volumes: VolumePolicy,
    #[serde(default, with = "format::since_7")]
    pub migration: MigrationPolicy,
    /// Boxed, because most VMs have no rules.
    #[serde(default, with = "format::since_7")]
    pub placement: Option<Box<PlacementRules>>,
    /// Test-only text without effect. A level 1 fence counts as not supporting it.
    #[cfg(feature = "next-level")]
    #[serde(default, with = "format::since_9")]
    pub motto: Option<String>,
}

/// The properties that a node must have, apart from capacity.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Constraints {
    pub system: String,
    pub hypervisor: Hypervisor,
    pub kvm: bool,
    pub requires: Labels,
    /// The minimum feature level of the node's running fence, if the instance is automatic.
    #[serde(default, with = "format::since_2")]
    pub fence: Level,
    #[serde(default, with = "format::since_5")]
    pub host: Option<NodeName>,
    #[serde(default, with = "format::grown_since_5")]
    pub needs: Vec<Need>,
}

/// Why a file is not a valid manifest.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error(
        "the manifest is too large: {bytes} bytes, and the limit is {MAX_BYTES}; split the VMs across several \
         clusters"
    )]
    TooLarge { bytes: usize },
    #[error(
        "the manifest has version {found}, but this agent reads version {VERSION}; upgrade the agent or the NixOS \
         module"
    )]
    Version { found: u64 },
    #[error("invalid manifest: {path}: {reason}")]
    Invalid { path: String, reason: String },
}

impl ManifestError {
    /// Returns the error message for a single VM that was submitted without a manifest.
    pub fn single_vm_message(&self) -> String {
        match self {
            Self::Invalid { path, reason } => format!("invalid VM: {path}: {reason}"),
            _ => self.to_string(),
        }
    }
}

impl From<InvalidField> for ManifestError {
    fn from(InvalidField { path, reason }: InvalidField) -> Self {
        Self::Invalid { path, reason: reason.to_string() }
    }
}

impl From<Excess> for ManifestError {
    fn from(excess: Excess) -> Self {
        Self::Invalid { reason: excess.reason(), path: excess.field }
    }
}

impl Manifest {
    /// Parses a manifest file, and checks its limits and validity.
    ///
    /// # Errors
    /// Returns the first error, with its JSON path.
    pub fn parse(json: &[u8]) -> Result<Self, ManifestError> {
        #[derive(Deserialize)]
        struct Version {
            version: u64,
        }
        if json.len() > MAX_BYTES {
            return Err(ManifestError::TooLarge { bytes: json.len() });
        }
        let json = strip_bom(json).map_err(|utf16| invalid(ROOT_PATH, utf16.to_string()))?;
        let version: Version = from_json(json)?;
        if version.version != u64::from(VERSION) {
            return Err(ManifestError::Version { found: version.version });
        }
        let manifest: Self = from_json(json)?;
        limits::check_manifest(&manifest)?;
        manifest.validate()?;
        Ok(manifest)
    }

    /// Creates and validates a manifest of these VMs.
    ///
    /// # Errors
    /// As [`Manifest::validate`].
    pub fn new(vms: BTreeMap<VmName, VmSpec>) -> Result<Self, InvalidField> {
        let manifest = Self { version: VERSION, vms, ..Self::default() };
        manifest.validate()?;
        Ok(manifest)
    }

    /// Returns the content hash. It does not depend on the file's key order or white space, or on the agent's release.
    pub fn hash(&self) -> Hash {
        Hash::of(&format::encode_row(self))
    }

    pub(crate) fn without_vms(&self) -> Self {
        let nodes = self.nodes.clone();
        let networks = self.networks.clone();
        Self { version: self.version, cluster: self.cluster, vms: BTreeMap::new(), nodes, networks }
    }

    pub fn instances(&self) -> impl Iterator<Item = InstanceId> {
        self.vms.iter().flat_map(|(vm, spec)| spec.instances(vm))
    }

    /// Checks the rules that the types cannot express. `apply` also calls this, because commands are untrusted.
    ///
    /// # Errors
    /// Returns the first invalid field.
    pub fn validate(&self) -> Result<(), InvalidField> {
        self.cluster.validate()?;
        nodes::validate(&self.nodes)?;
        networks::validate(&self.networks, &self.vms)?;
        let mut total = Resources::default();
        let mut owners = BTreeMap::new();
        let path = |vm: &VmName, replica: usize| format!("vms.{vm}.runners[{replica}]");
        for (vm, spec) in &self.vms {
            spec.validate(vm)?;
            for (replica, runner) in spec.runners.iter().enumerate() {
                let sum = total.checked_add(spec.request(STORED_SIZING));
                total = sum.ok_or_else(|| InvalidField::new(path(vm, replica), Violation::TotalOverflow))?;
                if let Some((first, of)) = owners.insert(runner, (vm, replica)) {
                    let reason = Violation::SharedRunner(runner.clone(), path(first, of));
                    return Err(InvalidField::new(path(vm, replica), reason));
                }
            }
        }
        placement::validate(&self.vms)
    }
}

impl VmSpec {
    /// Creates a VM with the given fields and the manifest defaults for all others.
    pub fn new(runners: Vec<StorePath>, system: &str, hypervisor: Hypervisor, vcpus: u32, memory_mib: u64) -> Self {
        Self {
            runners,
            system: system.to_owned(),
            hypervisor,
            vcpus,
            memory_mib,
            memory_overhead_mib: None,
            disk_mib: 0,
            kvm: default_true(),
            requires: Labels::new(),
            restart: RestartPolicy::default(),
            notifies: false,
            failover: Failover::default(),
            priority: Priority::default(),
            min_available: None,
            hotplug_mib: 0,
            ready: None,
            min_healthy_seconds: None,
            update_policy: None,
            live: None,
            host: None,
            uses: Vec::new(),
            needs: Vec::new(),
            addresses: Vec::new(),
            checks: CheckTimings::default(),
            shares_store: false,
            start_timeout_seconds: None,
            stop_timeout_seconds: None,
            probation_seconds: None,
            volumes: VolumePolicy::default(),
            migration: MigrationPolicy::default(),
            placement: None,
            #[cfg(feature = "next-level")]
            motto: None,
        }
    }

    /// Parses one VM in the manifest's JSON format. Validation is left to the state.
    ///
    /// # Errors
    /// [`ManifestError::Invalid`] with the path of the value that cannot be parsed.
    pub fn parse(json: &[u8]) -> Result<Self, ManifestError> {
        from_json(json)
    }

    pub fn instances(&self, vm: &VmName) -> impl Iterator<Item = InstanceId> {
        let replicas = u16::try_from(self.runners.len()).unwrap_or(u16::MAX);
        (0..replicas).map(move |replica| InstanceId { vm: vm.clone(), replica })
    }

    /// Returns the resources that one replica takes on a node, under the sizing rule of level `by`.
    pub fn request(&self, by: Level) -> Resources {
        let overhead = self.memory_overhead_mib.unwrap_or(self.hypervisor.memory_overhead_mib());
        let guest = if by < PAGE_TABLES_SINCE { self.memory_mib } else { self.guest_mib() };
        Resources { cpus: self.vcpus, memory_mib: guest.saturating_add(overhead), disk_mib: self.disk_mib }
    }

    /// Returns the guest's maximum memory plus its page tables, at 8 bytes per 4 KiB page. With KVM there are two sets
    /// of page tables: the process's and the guest's.
    fn guest_mib(&self) -> u64 {
        let memory = self.memory_mib.saturating_add(self.hotplug_mib);
        memory.saturating_add(memory.div_ceil(512).saturating_mul(if self.kvm { 2 } else { 1 }))
    }

    /// Returns how many replicas may be unavailable at once during drains and rollouts; at least one.
    pub fn max_unavailable(&self) -> usize {
        self.min_available.map_or(1, |least| self.runners.len().saturating_sub(least.into()).max(1))
    }

    /// Returns how long an instance must run to count as ready, in milliseconds.
    pub fn min_healthy_ms(&self) -> u64 {
        let default = if self.notifies || self.ready.is_some() { 0 } else { DEFAULT_HEALTHY_SECONDS };
        u64::from(self.min_healthy_seconds.unwrap_or(default)) * 1000
    }

    /// Returns how long after becoming ready an updated replica can still fail its release, in milliseconds.
    pub fn probation_ms(&self) -> u64 {
        u64::from(self.probation_seconds.unwrap_or(DEFAULT_PROBATION_SECONDS)) * 1000
    }

    pub fn constraints(&self) -> Constraints {
        Constraints {
            system: self.system.clone(),
            hypervisor: self.hypervisor,
            kvm: self.kvm,
            requires: self.requires.clone(),
            host: self.host.clone(),
            needs: self.needs.clone(),
            #[cfg(not(feature = "next-level"))]
            fence: Level::default(),
            #[cfg(feature = "next-level")]
            fence: if self.motto.is_some() { Level::NEWEST } else { Level::default() },
        }
    }

    /// Returns the unit of a replica for a placement with this generation and failover policy, under the sizing rule of
    /// level `by`. Returns `None` if there is no such replica.
    pub fn unit(&self, instance: &InstanceId, generation: Generation, failover: Failover, by: Level) -> Option<VmUnit> {
        let slack = if by < PAGE_TABLES_SINCE { 0 } else { MEMORY_SLACK_MIB };
        Some(VmUnit {
            instance: instance.clone(),
            generation,
            runner: self.runners.get(usize::from(instance.replica))?.clone(),
            restart: self.restart,
            failover,
            notifies: self.notifies,
            cpus: self.vcpus,
            memory_max_mib: self.request(by).memory_mib.saturating_add(slack),
            ready: self.ready.as_ref().map(|check| check.for_replica(instance.replica)),
            live: self.live.as_ref().map(|check| check.for_replica(instance.replica)),
            addresses: None,
            checks: self.checks,
            start_timeout_seconds: self.start_timeout_seconds,
            stop_timeout_seconds: self.stop_timeout_seconds,
        })
    }

    fn validate(&self, vm: &VmName) -> Result<(), InvalidField> {
        let wrong = |field: &str, reason| Err(InvalidField::new(format!("vms.{vm}.{field}"), reason));
        if self.runners.is_empty() {
            return wrong("runners", Violation::NoRunner);
        }
        if self.runners.len() > MAX_REPLICAS {
            return wrong("runners", Violation::TooManyRunners(self.runners.len()));
        }
        let machine = self.system.strip_suffix("-linux").unwrap_or_default();
        if machine.is_empty() || !machine.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_') {
            return wrong("system", Violation::System(self.system.clone()));
        }
        if self.vcpus == 0 {
            return wrong("vcpus", Violation::NoVcpu);
        }
        if self.memory_mib == 0 {
            return wrong("memoryMiB", Violation::NoMemory);
        }
        let overhead = self.memory_overhead_mib.unwrap_or(self.hypervisor.memory_overhead_mib());
        if self.memory_mib.checked_add(overhead).is_none() {
            return wrong("memoryMiB", Violation::MemoryOverflow);
        }
        if let Some(least) = self.min_available.filter(|least| usize::from(*least) >= self.runners.len()) {
            return wrong("minAvailable", Violation::MinAvailable(least, self.runners.len()));
        }
        if let Some(key) = self.requires.keys().find(|key| key.is_empty() || key.len() > MAX_LABEL_KEY_BYTES) {
            return wrong("requires", Violation::LabelKey(key.clone()));
        }
        if self.uses.len() > MAX_USES || self.uses.iter().any(|used| used.len() > MAX_USE_BYTES) {
            return wrong("uses", Violation::UsesTooLarge);
        }
        if self.stop_timeout_seconds.is_some_and(|seconds| seconds.get() > MAX_STOP_TIMEOUT_SECONDS) {
            return wrong("stopTimeoutSeconds", Violation::StopTimeout);
        }
        if self.needs.len() > MAX_USES {
            return wrong("needs", Violation::TooManyNeeds);
        }
        self.volumes.violation(self).map_or(Ok(()), |violation| wrong("volumes.replicas", violation))
    }
}

fn default_true() -> bool {
    true
}

fn invalid(path: &str, reason: impl Into<String>) -> ManifestError {
    ManifestError::Invalid { path: path.to_owned(), reason: reason.into() }
}

#[cfg(test)]
mod tests;
