//! The reasons why an instance cannot start on a node, and the checks that find them. The scheduler, `explain` and every
//! prediction use these checks.

use blixard_model::command::NodeInfo;
use blixard_model::manifest::networks::DEFAULT_LAN;
use blixard_model::manifest::{Constraints, VmSpec};
use blixard_model::types::{
    Availability, Failover, Hypervisor, InstanceId, Labels, Need, NodeId, NodeName, Resources, StorePath, Timestamp,
    VmName,
};

use super::neighbours::Tenancy;
use crate::state::{Node, Placement, StartBlocker, State};

mod text;

/// Why an instance or task cannot be placed on a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UnfitReason {
    NotRegistered,
    /// See [`State::is_witness`].
    Witness,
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
    /// The node's tunnel does not reach this host.
    CutOff(NodeName),
    /// The node's uplink to this LAN has no carrier.
    Unplugged(String),
    /// The VM has a firewall, and the node fails to install such rules.
    CannotFilter,
    /// The node lacks the instance's runner, and has failed to fetch it.
    NoRunner(StorePath),
    /// The runner has a tap on the node's default bridge, which does not exist.
    NoDefaultBridge,
    /// The node could not close or install a copy of the instance's volumes.
    DiskFull,
    /// The node's disk does not complete writes, so the node could not start anything.
    DiskStalled,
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
    /// The node has, or is reserved for, an instance that must not share a host with this one.
    AntiAffinity(InstanceId, Tenancy),
    /// The node has no instance of this VM, which the instance must share a host with.
    Affinity(VmName),
    /// With the instance, the loss of this node would leave instances down for lack of capacity.
    FailoverReserve {
        losing: NodeName,
    },
}

/// What an instance needs of a node, apart from capacity and the placement rules.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Requirements {
    pub constraints: Constraints,
    pub failover: Failover,
    /// The runner, if some nodes cannot get it. Otherwise the replicas of a VM have equal requirements.
    pub scarce_runner: Option<StorePath>,
    pub has_firewall: bool,
    /// Whether the cluster assigns the instance an address in the default LAN.
    pub has_default_address: bool,
}

impl Requirements {
    /// Drops what an operator can still provide once the primary is lost. Returns whether there was any.
    pub fn relax_for_standby(&mut self) -> bool {
        let needs = &mut self.constraints.needs;
        let devices = needs.extract_if(.., |need| matches!(need, Need::Usb(_))).count();
        self.scarce_runner.take().is_some() || devices > 0
    }
}

/// What an instance needs of a node.
pub(crate) struct PlacementRequest {
    pub requirements: Requirements,
    pub resources: Resources,
}

impl PlacementRequest {
    /// Returns what a new placement of an instance with `spec` needs.
    pub fn of(state: &State, id: &InstanceId, spec: &VmSpec) -> Self {
        let scarce_runner = spec.runners.get(usize::from(id.replica)).and_then(|runner| scarce(state, runner));
        let requirements = Requirements {
            constraints: spec.constraints(),
            failover: state.failover(spec),
            scarce_runner,
            has_firewall: state.has_firewall(&id.vm),
            has_default_address: spec.addresses.iter().any(|network| network == DEFAULT_LAN),
        };
        Self { requirements, resources: state.request(spec) }
    }

    /// Returns what an instance needs to continue as it is placed. A migration has its own check of the runners.
    pub fn to_continue(state: &State, placement: &Placement) -> Self {
        let constraints = placement.constraints.clone();
        let addresses = state.instances()[&placement.unit.instance].addresses();
        let requirements = Requirements {
            constraints,
            failover: placement.unit.failover,
            scarce_runner: None,
            has_firewall: state.has_firewall(&placement.unit.instance.vm),
            has_default_address: addresses.iter().any(|assigned| assigned.network == DEFAULT_LAN),
        };
        Self { requirements, resources: placement.reserved }
    }

    pub fn demand(&self) -> Demand<'_> {
        Demand::OfInstance(&self.requirements)
    }
}

fn scarce(state: &State, runner: &StorePath) -> Option<StorePath> {
    (!state.hosts_without(runner).is_empty()).then(|| runner.clone())
}

/// The properties that a node must have, apart from capacity.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Demand<'a> {
    OfInstance(&'a Requirements),
    OfTask(&'a Labels),
}

/// Receives each reason that a check finds. An error ends the check, so `&mut Err` yields only the first reason.
pub(crate) type UnfitSink<'a> = &'a mut dyn FnMut(UnfitReason) -> Result<(), UnfitReason>;

impl UnfitReason {
    /// Returns whether a running instance waits until its host has been switched too, instead of moving.
    pub const fn awaits_switch(&self) -> bool {
        matches!(self, Self::OldFence | Self::Lacks(Need::Network(_)))
    }

    /// Returns whether this reason also evicts the instances that already run on the node.
    pub fn evicts(&self) -> bool {
        matches!(self, Self::Leaving | Self::Draining | Self::Rebooting)
    }

    /// Returns whether stopping other instances on the node could remove this reason.
    pub fn is_lack_of_capacity(&self) -> bool {
        matches!(self, Self::Cpus { .. } | Self::OvercommittedCpus { .. } | Self::Memory { .. } | Self::Disk { .. })
    }
}

/// Returns why the node takes nothing new, whatever that needs: an operator's action, or its disk.
pub(crate) fn unschedulable_reason(node: &Node) -> Option<UnfitReason> {
    match node.availability {
        _ if node.leaving => Some(UnfitReason::Leaving),
        Availability::Active if node.is_disk_stalled => Some(UnfitReason::DiskStalled),
        Availability::Active => None,
        Availability::Cordoned => Some(UnfitReason::Cordoned),
        Availability::Draining => Some(UnfitReason::Draining),
        Availability::Rebooting => Some(UnfitReason::Rebooting),
    }
}

/// Checks everything about a node except its capacity and the placement rules.
pub(crate) fn check_host(
    state: &State,
    id: NodeId,
    node: &Node,
    needs: Demand<'_>,
    report: UnfitSink<'_>,
) -> Result<(), UnfitReason> {
    let Some(info) = node.info.as_ref() else { return report(UnfitReason::NotRegistered) };
    if let Some(reason) = unschedulable_reason(node) {
        report(reason)?;
    }
    match state.node_liveness(id) {
        Some(status) if status.alive => {}
        Some(status) => report(UnfitReason::NotAlive { since: status.since })?,
        None => report(UnfitReason::NotRegistered)?,
    }

    let requirements = match needs {
        Demand::OfTask(labels) => return check_labels(info, labels, report),
        Demand::OfInstance(requirements) => requirements,
    };
    if state.is_witness(id) {
        return report(UnfitReason::Witness);
    }

    let Requirements { constraints, failover, scarce_runner, has_firewall, .. } = requirements;
    check_constraints(node, constraints, report)?;

    if constraints.host.is_none()
        && let Some(peer) = state.cut_off_from(id, &constraints.needs)
    {
        report(UnfitReason::CutOff(state.nodes()[&peer].name.clone()))?;
    }
    if let Some(lan) = lan_only_elsewhere(state, id, requirements) {
        report(UnfitReason::Unplugged(lan.to_owned()))?;
    }
    if *has_firewall && state.cannot_filter(id) {
        report(UnfitReason::CannotFilter)?;
    }

    if let Some(runner) = scarce_runner.as_ref().filter(|runner| state.hosts_without(runner).contains(&id)) {
        let lacks_bridge = info.runners.as_ref().is_some_and(|inventory| inventory.lacks_bridge(runner));
        report(if lacks_bridge { UnfitReason::NoDefaultBridge } else { UnfitReason::NoRunner(runner.clone()) })?;
    }

    if *failover == Failover::Automatic && node.lease.arming().is_none() {
        report(info.no_fence.clone().map_or(UnfitReason::NotArmed, |why| UnfitReason::NoFence { why }))?;
    }
    if *failover == Failover::Automatic && info.fence < constraints.fence {
        report(UnfitReason::OldFence)?;
    }
    Ok(())
}

/// Returns a LAN of an instance that `node` has lost, if another suitable host has lost none.
///
/// That host may be full or drained. A drain then waits, instead of moving a VM to where no client reaches it.
fn lan_only_elsewhere<'a>(state: &'a State, node: NodeId, requirements: &Requirements) -> Option<&'a str> {
    let Requirements { constraints, has_default_address, .. } = requirements;
    let unplugged = |host| state.unplugged_lan(host, &constraints.needs, *has_default_address);
    let lan = unplugged(node)?;
    let mut connected = state.alive_nodes().filter(|other| unplugged(*other).is_none());
    let has_alternative = connected.any(|other| {
        state.node_info(other).is_some_and(|info| info.resources.cpus > 0)
            && check_constraints(&state.nodes()[&other], constraints, &mut Err).is_ok()
    });
    has_alternative.then_some(lan)
}

pub(crate) fn check_constraints(
    node: &Node,
    constraints: &Constraints,
    report: UnfitSink<'_>,
) -> Result<(), UnfitReason> {
    if let Some(on) = constraints.host.as_ref().filter(|host| **host != node.name) {
        report(UnfitReason::Pinned { on: on.clone() })?;
    }
    let Some(info) = node.info.as_ref() else { return report(UnfitReason::NotRegistered) };
    if info.system != constraints.system {
        report(UnfitReason::System { has: info.system.clone(), needs: constraints.system.clone() })?;
    }
    if constraints.kvm && !info.kvm {
        report(UnfitReason::NoKvm)?;
    }
    if !info.hypervisors.contains(&constraints.hypervisor) {
        report(UnfitReason::Hypervisor { needs: constraints.hypervisor })?;
    }
    for need in constraints.needs.iter().filter(|need| !info.capabilities.contains(*need)) {
        report(UnfitReason::Lacks(need.clone()))?;
    }
    check_labels(info, &constraints.requires, report)
}

pub(crate) fn check_labels(info: &NodeInfo, requires: &Labels, report: UnfitSink<'_>) -> Result<(), UnfitReason> {
    for (key, needs) in requires.iter() {
        let has = info.labels.get(key);
        if has != Some(needs) {
            report(UnfitReason::Label { key: key.clone(), has: has.cloned(), needs: needs.clone() })?;
        }
    }
    Ok(())
}

/// Checks that `needs` fits into `free`, and that the node can run an instance with `vcpus` in total.
pub(crate) fn check_capacity(
    info: &NodeInfo,
    vcpus: u32,
    needs: Resources,
    free: Resources,
    report: UnfitSink<'_>,
) -> Result<(), UnfitReason> {
    if let Some(cpus) = info.exceeded_cpus(vcpus) {
        report(UnfitReason::TooManyVcpus { needs: vcpus, cpus })?;
    }
    let total = info.resources;
    if needs.memory_mib > free.memory_mib {
        report(UnfitReason::Memory { needs: needs.memory_mib, free: free.memory_mib, total: total.memory_mib })?;
    }
    if needs.cpus > free.cpus {
        let needs = needs.cpus;
        let free = free.cpus;
        let total = total.cpus;
        report(match info.max_vcpus {
            Some(cpus) => UnfitReason::OvercommittedCpus { needs, free, total, cpus },
            None => UnfitReason::Cpus { needs, free, total },
        })?;
    }
    if needs.disk_mib > free.disk_mib {
        report(UnfitReason::Disk { needs: needs.disk_mib, free: free.disk_mib, total: total.disk_mib })?;
    }
    Ok(())
}
