//! The manifest: the VMs that the cluster should run, parsed from manifest.json and validated. Every validation error
//! includes its JSON path.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::format;
use crate::limits::{self, Excess};
use crate::types::{Hash, InstanceId, Level, NodeName, Resources, VmName};

mod cluster;
mod difference;
mod disk_limits;
pub mod firewalls;
mod json;
mod migration;
pub mod networks;
pub mod nodes;
mod placement;
mod restore_points;
pub mod services;
mod size;
mod violation;
mod vm;
mod volumes;

pub use cluster::{
    AdoptionPolicy, ClusterSettings, MAX_SERVERS, SchedulingPolicy, Strategy, UpdatePolicy, UpdatesPerHost,
};
use difference::changed;
pub use difference::{Difference, VmDifference, differences};
pub use disk_limits::DiskLimits;
pub use firewalls::{DefaultDeny, Direction, Firewall, Firewalls, Rule};
use json::{from_json, unique_keys};
pub use json::{json_error_text, with_upgrade_hint};
pub use migration::{LiveMode, MigrationPolicy};
pub use networks::{AntiSpoofing, HostPorts, LanRanges, PrivateNetwork, PrivateNetworks};
pub use nodes::DeclaredNode;
pub use placement::{PlacementRules, RuleViolation};
pub use restore_points::{RESTORE_POINTS_SINCE, RestorePointPolicy, RestorePoints};
pub use services::{DeclaredServices, Protocol, PublishedPort, Service};
pub use violation::{InvalidField, Violation};
pub use vm::{Constraints, VmSpec};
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

/// The level whose sizing rule validation and differences use. `apply` stores their results, so these must not depend
/// on the newest level of the agent that computes them.
const STORED_SIZING: Level = Level(6);

/// The declared VMs, hosts and settings. A manifest is complete: a previously declared VM that it omits is removed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Manifest {
    version: u32,
    #[serde(default)]
    pub cluster: ClusterSettings,
    #[serde(deserialize_with = "unique_keys")]
    pub vms: BTreeMap<VmName, VmSpec>,
    #[serde(default, deserialize_with = "unique_keys")]
    pub nodes: BTreeMap<NodeName, DeclaredNode>,
    #[serde(default, with = "format::since_5")]
    pub networks: LanRanges,
    #[serde(default, with = "format::since_9")]
    pub private_networks: PrivateNetworks,
    #[serde(default, with = "format::since_9")]
    pub anti_spoofing: AntiSpoofing,
    #[serde(default, with = "format::since_9")]
    pub services: DeclaredServices,
    #[serde(default, with = "format::since_9")]
    pub firewalls: Firewalls,
    #[serde(default, with = "format::since_9")]
    pub default_deny: DefaultDeny,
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
        size::check(json)?;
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

    #[must_use]
    pub fn without_vms(&self) -> Self {
        Self {
            version: self.version,
            cluster: self.cluster,
            vms: BTreeMap::new(),
            nodes: self.nodes.clone(),
            networks: self.networks.clone(),
            private_networks: self.private_networks.clone(),
            anti_spoofing: self.anti_spoofing.clone(),
            services: self.services.clone(),
            firewalls: self.firewalls.clone(),
            default_deny: self.default_deny,
        }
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
        networks::validate(self)?;
        services::validate(self)?;
        firewalls::validate(self)?;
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

fn invalid(path: &str, reason: impl Into<String>) -> ManifestError {
    ManifestError::Invalid { path: path.to_owned(), reason: reason.into() }
}

#[cfg(test)]
mod tests;
