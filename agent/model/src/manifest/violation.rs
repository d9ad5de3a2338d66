//! The rules that a manifest can violate. `apply` stores the value in a refusal; the text here is never stored.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::cluster::MIN_REPLACE_AFTER_SECONDS;
use super::firewalls::FirewallViolation;
use super::networks::{MAX_INTERFACES, MAX_MTU, MIN_MTU};
use super::services::ServiceViolation;
use super::{MAX_LABEL_KEY_BYTES, MAX_REPLICAS, MAX_USE_BYTES, MAX_USES, RuleViolation};
use crate::types::{Hypervisor, NodeName, StorePath};
use crate::unit::MAX_STOP_TIMEOUT_SECONDS;

/// The first field of a manifest that fails validation.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{path}: {reason}")]
pub struct InvalidField {
    /// The field's JSON path.
    pub path: String,
    pub reason: Violation,
}

impl InvalidField {
    pub(super) fn new(path: impl Into<String>, reason: Violation) -> Self {
        Self { path: path.into(), reason }
    }
}

/// A violated rule, with the invalid value. Append new variants at the end: the position is part of the encoding.
///
/// The variants have no named fields, for which serde would generate much more code.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Violation {
    ServerCount(usize),
    NoUpdatesPerHost,
    EarlyReplacement(u32),
    /// The other host with this key.
    SharedKey(NodeName),
    AddressRanges,
    UnknownNetwork(String),
    TooManyInterfaces,
    TotalOverflow,
    /// The runner, and the JSON path of its first use.
    SharedRunner(StorePath, String),
    NoRunner,
    TooManyRunners(usize),
    System(String),
    NoVcpu,
    NoMemory,
    MemoryOverflow,
    /// The declared minimum, and the number of replicas.
    MinAvailable(u16, usize),
    LabelKey(String),
    UsesTooLarge,
    TooManyNeeds,
    StopTimeout,
    VolumeReplicas(u8),
    ReplicationNeedsQemu(Hypervisor),
    NothingToReplicate,
    PinnedReplication,
    Rule(RuleViolation),
    DiskLimitsNeedQemu(Hypervisor),
    /// The other network.
    OverlappingNetwork(String),
    NetworkNameTaken,
    Mtu(u16),
    SubnetContainsHost(NodeName),
    Service(ServiceViolation),
    Firewall(FirewallViolation),
}

impl Violation {
    /// Returns the quoted input, if its type does not bound its length.
    pub(crate) fn unbounded_input(&mut self) -> Option<&mut String> {
        match self {
            Self::UnknownNetwork(input)
            | Self::OverlappingNetwork(input)
            | Self::System(input)
            | Self::LabelKey(input) => Some(input),
            _ => None,
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ServerCount(servers) => write!(
                f,
                "must be 1, 3 or 5, not {servers}; an even number of servers tolerates no more failures than the odd \
                 number below it"
            ),
            Self::NoUpdatesPerHost => {
                f.write_str("must be at least 1; to disable automatic updates, set updatePolicy to manual")
            }
            Self::EarlyReplacement(seconds) => write!(
                f,
                "must be at least {MIN_REPLACE_AFTER_SECONDS}, not {seconds}, so that a server has time to restart"
            ),
            Self::SharedKey(other) => {
                write!(f, "host {other} has the same key; hosts that share a key can impersonate each other")
            }
            Self::AddressRanges => f.write_str("must have one IPv4 address range, one IPv6 range, or one of each"),
            Self::UnknownNetwork(name) => write!(f, "network {name:?} has no address range"),
            Self::TooManyInterfaces => write!(f, "must have at most {MAX_INTERFACES} interfaces"),
            Self::TotalOverflow => f.write_str("the total resource request of all VMs is too large"),
            Self::SharedRunner(runner, first) => {
                write!(f, "{runner} is already used by {first}; replicas cannot share a runner's name, tap and socket")
            }
            Self::NoRunner => f.write_str("must not be empty; specify one store path per replica"),
            Self::TooManyRunners(count) => write!(f, "must have at most {MAX_REPLICAS} runners, not {count}"),
            Self::System(system) => write!(f, "{system:?} is not a Linux system such as x86_64-linux"),
            Self::NoVcpu | Self::NoMemory => f.write_str("must be at least 1"),
            Self::MemoryOverflow => f.write_str("the guest's memory plus the hypervisor's overhead is too large"),
            Self::MinAvailable(minimum, replicas) => write!(
                f,
                "must be less than the number of replicas ({replicas}), not {minimum}, so that their hosts can be \
                 drained"
            ),
            Self::LabelKey(key) => write!(f, "label key {key:?} must be 1 to {MAX_LABEL_KEY_BYTES} bytes long"),
            Self::UsesTooLarge => {
                write!(f, "must have at most {MAX_USES} entries of at most {MAX_USE_BYTES} bytes each")
            }
            Self::TooManyNeeds => write!(f, "must have at most {MAX_USES} entries"),
            Self::StopTimeout => write!(f, "must be at most {MAX_STOP_TIMEOUT_SECONDS}"),
            Self::VolumeReplicas(replicas) => write!(f, "must be 1 or 2, not {replicas}"),
            Self::ReplicationNeedsQemu(hypervisor) => {
                write!(f, "{hypervisor} cannot mirror writes; use QEMU, or backups and volumes.moveOnDrain")
            }
            Self::NothingToReplicate => f.write_str("must be 1 for a VM without volumes"),
            Self::PinnedReplication => f.write_str("must be 1 for a VM that is pinned to a host"),
            Self::OverlappingNetwork(other) => write!(f, "overlaps network {other:?}; choose another subnet"),
            Self::NetworkNameTaken => f.write_str("a LAN has this name; choose another"),
            Self::Mtu(mtu) => write!(f, "must be from {MIN_MTU} to {MAX_MTU}, not {mtu}"),
            Self::SubnetContainsHost(host) => write!(f, "contains the address of host {host}; choose another subnet"),
            Self::Rule(violation) => violation.fmt(f),
            Self::Firewall(violation) => violation.fmt(f),
            Self::Service(violation) => violation.fmt(f),
            Self::DiskLimitsNeedQemu(hypervisor) => write!(f, "disk limits require QEMU, but the VM uses {hypervisor}"),
        }
    }
}
