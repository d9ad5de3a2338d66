//! A host as it describes itself: when it asks to become a member, and when it offers room.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::format;
use crate::types::{Address, Hash, Hypervisor, Labels, Level, Need, NodeName, NodeRole, Resources};

/// The most addresses that a host registers.
pub const MAX_HOST_ADDRESSES: usize = 64;

/// A host that asks to become a member.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewNode {
    pub name: NodeName,
    /// `HOST:PORT` at which the others reach it.
    pub address: Address,
    /// SHA-256 of its public key (SPKI, DER): a reinstalled host has another one.
    pub key: Hash,
    /// The newest level that its agent understands, but no later one than the cluster's.
    pub understands: Level,
    pub role: NodeRole,
}

/// The room and the abilities that a node offers to instances: those of the machine, less the reserve for the host itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Worker {
    pub resources: Resources,
    /// Nix's name of the machine type.
    pub system: String,
    pub kvm: bool,
    pub hypervisors: Vec<Hypervisor>,
    pub labels: Labels,
    /// Why its fence can't be armed, so that nothing automatic is placed on it; nothing where it can.
    pub no_fence: Option<String>,
    /// The newest level that its running fence understands, which may be older than the agent.
    #[serde(default, with = "format::since_2")]
    pub fence: Level,
    /// The needs of VMs that it can meet: the bridges and files that it has.
    #[serde(default, with = "format::grown_since_5")]
    pub has: BTreeSet<Need>,
    /// The faults of its ports for users and for metrics, each a line for the status.
    #[serde(default, with = "format::since_6")]
    pub port_faults: Vec<String>,
    /// Set if `resources.cpus` is overcommitted: the CPUs behind it, which are the most vCPUs of one instance or task.
    #[serde(default, with = "format::since_7")]
    pub max_vcpus: Option<u32>,
    /// The IP addresses of the host's interfaces, which the cluster gives to no VM.
    #[serde(default, with = "format::since_7")]
    pub addresses: BTreeSet<IpAddr>,
}

impl Worker {
    /// A machine of this type with these resources; everything else has its default.
    pub fn new(resources: Resources, system: &str) -> Self {
        Self {
            resources,
            system: system.to_owned(),
            kvm: false,
            hypervisors: Vec::new(),
            labels: Labels::new(),
            no_fence: None,
            fence: Level::default(),
            has: BTreeSet::new(),
            port_faults: Vec::new(),
            max_vcpus: None,
            addresses: BTreeSet::new(),
        }
    }

    /// Returns the number of CPUs if one instance with `vcpus` would exceed it despite the overcommit.
    pub fn exceeded_cpus(&self, vcpus: u32) -> Option<u32> {
        self.max_vcpus.filter(|cpus| vcpus > *cpus)
    }

    /// The level of a running fence, as a cluster of this level can be told it.
    pub fn fence_at(cluster: Level, fence: Level) -> Level {
        if cluster > Level::OLDEST { fence } else { Level::default() }
    }

    /// Returns the host's addresses if a cluster of this level can store them.
    pub fn addresses_at(cluster: Level, addresses: BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
        if cluster >= Level(7) { addresses } else { BTreeSet::new() }
    }

    /// The faults of ports, as a cluster of this level can be told them.
    pub fn port_faults_at(cluster: Level, faults: Vec<String>) -> Vec<String> {
        if cluster >= Level(6) { faults } else { Vec::new() }
    }
}
