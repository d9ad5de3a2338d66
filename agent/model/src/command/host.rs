//! What a host reports about itself when it joins and when it registers its capacity.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::RunnerInventory;
use crate::fence::SuspensionPolicy;
use crate::firewall::FirewallReport;
use crate::format;
use crate::migration::HostCpu;
use crate::network::TunnelRegistration;
use crate::service::ServiceReport;
use crate::types::{Address, Hash, Hypervisor, Labels, Level, Need, NodeName, NodeRole, Resources};

/// Maximum number of addresses that a host registers.
pub const MAX_HOST_ADDRESSES: usize = 64;

/// See [`NodeInfo::set_unplugged`].
const UNPLUGGED_PREFIX: &str = "/dev/null/unplugged/";

/// A host that requests membership.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewNode {
    pub name: NodeName,
    /// The `HOST:PORT` at which peers reach the host.
    pub address: Address,
    /// SHA-256 of the host's public key (SPKI, DER). A reinstalled host has a different key.
    pub key: Hash,
    /// The newest feature level that the agent supports, capped at the cluster's level.
    pub understands: Level,
    pub role: NodeRole,
}

/// The capacity and capabilities that a node offers to instances: those of the machine, minus the host's reserve.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeInfo {
    pub resources: Resources,
    /// The Nix system type, such as `x86_64-linux`.
    pub system: String,
    pub kvm: bool,
    pub hypervisors: Vec<Hypervisor>,
    pub labels: Labels,
    /// Why the node's fence cannot be armed, which rules out automatic instances. `None` if it can be armed.
    pub no_fence: Option<String>,
    /// The newest feature level that the running fence supports. The fence may be older than the agent.
    #[serde(default, with = "format::since_2")]
    pub fence: Level,
    /// The VM needs that the node can satisfy: its bridges, network interfaces and files.
    #[serde(default, with = "format::grown_since_5")]
    pub capabilities: BTreeSet<Need>,
    /// Errors of the node's user and metrics ports, one status line each.
    #[serde(default, with = "format::since_6")]
    pub port_faults: Vec<String>,
    /// The real CPU count, which limits the vCPUs of one instance or task. Set if `resources.cpus` is overcommitted.
    #[serde(default, with = "format::since_7")]
    pub max_vcpus: Option<u32>,
    /// The IP addresses of the host's interfaces. The cluster never assigns them to a VM.
    #[serde(default, with = "format::since_7")]
    pub addresses: BTreeSet<IpAddr>,
    /// The `HOST:PORT` at which other hosts reach the node's relay.
    #[serde(default, with = "format::since_7")]
    pub relay: Option<Address>,
    #[serde(default, with = "format::since_7")]
    pub cpu: Option<HostCpu>,
    /// The identity of the shared storage at each mount point that a VM needs.
    #[serde(default, with = "format::since_8")]
    pub storage_ids: BTreeMap<String, Hash>,
    /// `None` until the node has examined its Nix store.
    #[serde(default, with = "format::since_8")]
    pub runners: Option<Box<RunnerInventory>>,
    /// Whether the file system of the volumes is full.
    #[serde(default, with = "format::since_8")]
    pub is_disk_full: bool,
    #[serde(default, with = "format::since_8")]
    pub suspension: SuspensionPolicy,
    /// `None` unless the host takes part in private networks.
    #[serde(default, with = "format::since_9")]
    pub tunnel: Option<Box<TunnelRegistration>>,
    #[serde(default, with = "format::since_9")]
    pub services: Option<Box<ServiceReport>>,
    #[serde(default, with = "format::since_9")]
    pub firewalls: Option<Box<FirewallReport>>,
}

impl NodeInfo {
    /// Creates a description with these resources, this system type, and defaults for all other fields.
    pub fn new(resources: Resources, system: &str) -> Self {
        Self { resources, system: system.to_owned(), ..Self::default() }
    }

    /// Records that the host's uplink to a LAN has no carrier.
    ///
    /// The released format has no field for that. It is stored as a file that cannot exist, which released agents ignore.
    pub fn set_unplugged(&mut self, lan: &str) {
        self.capabilities.insert(Need::File(format!("{UNPLUGGED_PREFIX}{lan}")));
    }

    pub fn unplugged_lans(&self) -> impl Iterator<Item = &str> {
        self.capabilities.range(Need::File(UNPLUGGED_PREFIX.to_owned())..).map_while(|need| match need {
            Need::File(path) => path.strip_prefix(UNPLUGGED_PREFIX),
            _ => None,
        })
    }

    /// Returns the number of CPUs if one instance with `vcpus` would exceed it despite the overcommit.
    pub fn exceeded_cpus(&self, vcpus: u32) -> Option<u32> {
        self.max_vcpus.filter(|cpus| vcpus > *cpus)
    }
}
