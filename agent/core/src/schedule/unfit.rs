//! The reasons why an instance does not fit on a node, and the checks that find them.

use std::fmt;

use crate::command::NodeInfo;
use crate::manifest::Constraints;
use crate::state::{Node, StartBlocker};
use crate::types::{Availability, Hypervisor, Labels, Need, NodeName, Resources, Timestamp};

/// Why an instance or task cannot be placed on a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UnfitReason {
    NotRegistered,
    /// The node cannot stop an automatic instance in time.
    NoFence {
        why: String,
    },
    /// The node's fence has no lease.
    NotArmed,
    /// The node's running fence is older than the instance requires.
    OldFence,
    /// The node is being removed.
    Leaving,
    Cordoned,
    Draining,
    Rebooting,
    NotAlive {
        since: Timestamp,
    },
    System {
        has: String,
        needs: String,
    },
    NoKvm,
    /// The instance is pinned to another node.
    Pinned {
        on: NodeName,
    },
    Hypervisor {
        needs: Hypervisor,
    },
    Label {
        key: String,
        has: Option<String>,
        needs: String,
    },
    Lacks(Need),
    Cpus {
        needs: u32,
        free: u32,
        total: u32,
    },
    /// As [`Self::Cpus`], on a node that offers `total` vCPUs on fewer `cpus`.
    OvercommittedCpus {
        needs: u32,
        free: u32,
        total: u32,
        cpus: u32,
    },
    /// One instance needs more vCPUs than the node has CPUs.
    TooManyVcpus {
        needs: u32,
        cpus: u32,
    },
    Memory {
        needs: u64,
        free: u64,
        total: u64,
    },
    Disk {
        needs: u64,
        free: u64,
        total: u64,
    },
    /// All addresses of this network are taken.
    NoAddress {
        network: String,
    },
    /// The instance's volumes are on another node.
    Volumes {
        on: NodeName,
    },
    /// The node is the standby, and its copy may lack writes.
    CopyOutOfSync,
    /// The instance's volumes are being moved away from the node.
    VolumesLeaving,
    Blocked(StartBlocker),
}

impl UnfitReason {
    /// Returns whether this reason also evicts the instances that already run on the node.
    pub fn evicts(&self) -> bool {
        matches!(self, Self::Leaving | Self::Draining | Self::Rebooting)
    }
}

impl fmt::Display for UnfitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotRegistered => write!(f, "has not registered yet"),
            Self::NoFence { why } => write!(f, "has no fence, which automatic failover requires: {why}"),
            Self::NotArmed => write!(f, "has no lease"),
            Self::OldFence => write!(f, "has a fence that is too old for this VM; drain and reboot the host"),
            Self::Blocked(StartBlocker::RunnerInUse(user)) => write!(f, "its runner is still in use by {user}"),
            Self::Blocked(StartBlocker::FailedRelease) => {
                write!(f, "it exists only in a release that failed or was rolled back")
            }
            Self::Leaving => write!(f, "is being removed"),
            Self::Cordoned => write!(f, "is cordoned"),
            Self::Draining => write!(f, "is drained"),
            Self::Rebooting => write!(f, "is drained for a reboot"),
            Self::NotAlive { .. } => write!(f, "is unreachable"),
            Self::System { has, needs } => write!(f, "is {has}, needs {needs}"),
            Self::Pinned { on } => write!(f, "the VM is pinned to {on}"),
            Self::NoKvm => write!(f, "has no /dev/kvm, which is required unless kvm = false"),
            Self::Hypervisor { needs } => write!(f, "does not support {needs}"),
            Self::Label { key, has: Some(has), needs } => write!(f, "label {key} is {has:?}, needs {needs:?}"),
            Self::Label { key, has: None, needs } => write!(f, "has no label {key}, needs {needs:?}"),
            Self::Lacks(Need::Bridge(name)) => write!(f, "has no bridge {name}"),
            Self::Lacks(Need::Link(name)) => write!(f, "has no network interface {name}"),
            Self::Lacks(Need::File(path)) => write!(f, "has no file {path} that VMs can read"),
            Self::Lacks(Need::Mount(path)) => {
                write!(f, "has no usable shared storage at {path}; see `journalctl -u 'blixard-mount-*'` there")
            }
            Self::Lacks(Need::Reset) => {
                write!(
                    f,
                    "has no fence that can reset it; set fence.watchdog to a device with magic close, and reboot the host"
                )
            }
            Self::Cpus { needs, free, total } => write!(f, "{free} of {total} CPUs free, needs {needs}"),
            Self::OvercommittedCpus { needs, free, total, cpus } => {
                write!(f, "{free} of {total} vCPUs free ({cpus} CPUs, overcommitted), needs {needs}")
            }
            Self::TooManyVcpus { needs, cpus } => write!(f, "has only {cpus} CPUs, needs {needs} for one instance"),
            Self::Memory { needs, free, total } => write!(f, "{free} of {total} MiB memory free, needs {needs} MiB"),
            Self::Disk { needs, free, total } => write!(f, "{free} of {total} MiB disk free, needs {needs} MiB"),
            Self::NoAddress { network } => write!(f, "network {network} has no free address; extend its address range"),
            Self::Volumes { on } => write!(f, "the instance's volumes are on {on}"),
            Self::CopyOutOfSync => write!(f, "its copy of the instance's volumes is not in sync"),
            Self::VolumesLeaving => write!(f, "the instance's volumes are moving to another host"),
        }
    }
}

/// Returns why an operator's action has made the node unschedulable, if one has.
pub(super) fn unschedulable_reason(node: &Node) -> Option<UnfitReason> {
    match node.availability {
        _ if node.leaving => Some(UnfitReason::Leaving),
        Availability::Active => None,
        Availability::Cordoned => Some(UnfitReason::Cordoned),
        Availability::Draining => Some(UnfitReason::Draining),
        Availability::Rebooting => Some(UnfitReason::Rebooting),
    }
}

pub(super) fn check_constraints(node: &Node, constraints: &Constraints) -> Result<(), UnfitReason> {
    if let Some(on) = constraints.host.as_ref().filter(|host| **host != node.name) {
        return Err(UnfitReason::Pinned { on: on.clone() });
    }
    let worker = node.info.as_ref().ok_or(UnfitReason::NotRegistered)?;
    if worker.system != constraints.system {
        return Err(UnfitReason::System { has: worker.system.clone(), needs: constraints.system.clone() });
    }
    if constraints.kvm && !worker.kvm {
        return Err(UnfitReason::NoKvm);
    }
    if !worker.hypervisors.contains(&constraints.hypervisor) {
        return Err(UnfitReason::Hypervisor { needs: constraints.hypervisor });
    }
    if let Some(need) = constraints.needs.iter().find(|need| !worker.capabilities.contains(*need)) {
        return Err(UnfitReason::Lacks(need.clone()));
    }
    check_labels(worker, &constraints.requires)
}

pub(super) fn check_labels(worker: &NodeInfo, requires: &Labels) -> Result<(), UnfitReason> {
    for (key, needs) in requires.iter() {
        let has = worker.labels.get(key);
        if has != Some(needs) {
            return Err(UnfitReason::Label { key: key.clone(), has: has.cloned(), needs: needs.clone() });
        }
    }
    Ok(())
}

/// Checks that `needs` fits into `free`, and that the node can run an instance with `vcpus` in total.
pub(super) fn check_capacity(
    worker: &NodeInfo,
    vcpus: u32,
    needs: Resources,
    free: Resources,
) -> Result<(), UnfitReason> {
    if let Some(cpus) = worker.exceeded_cpus(vcpus) {
        return Err(UnfitReason::TooManyVcpus { needs: vcpus, cpus });
    }
    let total = worker.resources;
    if needs.memory_mib > free.memory_mib {
        return Err(UnfitReason::Memory { needs: needs.memory_mib, free: free.memory_mib, total: total.memory_mib });
    }
    if needs.cpus > free.cpus {
        let (needs, free, total) = (needs.cpus, free.cpus, total.cpus);
        return Err(match worker.max_vcpus {
            Some(cpus) => UnfitReason::OvercommittedCpus { needs, free, total, cpus },
            None => UnfitReason::Cpus { needs, free, total },
        });
    }
    if needs.disk_mib > free.disk_mib {
        return Err(UnfitReason::Disk { needs: needs.disk_mib, free: free.disk_mib, total: total.disk_mib });
    }
    Ok(())
}
