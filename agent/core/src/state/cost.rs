//! Estimates of the work that an entry or a scheduling decision takes, so that neither blocks the Raft loop.
//!
//! The unit is one byte of a VM's stored declaration, because decoding declarations dominates the work. The estimates
//! decide only where and when something is computed, and never change its result.

use std::collections::BTreeSet;

use blixard_model::command::Command;
use blixard_model::manifest::VmSpec;
use blixard_model::types::{NodeId, VmName};

use super::State;

/// Entries that cost more are applied in the background.
const MAX_INLINE_COST: usize = 512 << 10;
/// The cost of changing one instance, apart from its VM's declaration. A thousand changes take about 10 ms.
const INSTANCE_COST: usize = 400;
/// The typical size of a runner, a label or another entry of a list.
const ENTRY_COST: usize = 64;
/// The cost of one unit of the scheduler's budget.
const SCHEDULER_UNIT_COST: usize = 128;
/// The number of instances whose addresses are collected in one unit of the scheduler's budget.
const INSTANCES_PER_UNIT: usize = 32;

impl State {
    /// Returns whether a command takes too long to apply on the event loop, even if its entry is small.
    pub fn is_expensive(&self, command: &Command) -> bool {
        let of_vm = |vm: &VmName| self.instances_of(vm).count() * self.instance_cost(vm);
        match command {
            // These activate a manifest that is stored in the state.
            Command::AcceptManifest { .. } | Command::RollBackManifest { .. } => true,
            Command::OfferManifestHash { hash, from, .. } => self.is_offer_expensive(*hash, from),
            // An offer is compared with all VMs, and with all pending manifests.
            Command::OfferManifest { manifest, .. } => {
                let new = manifest.vms.values().map(replicas_cost);
                !self.pending_manifests.is_empty() || is_too_much(self.vms.keys().map(of_vm).chain(new))
            }
            Command::PutVm { name, spec, .. } => is_too_much([of_vm(name), replicas_cost(spec)]),
            Command::SetVmRunning { name: vm, .. }
            | Command::RemoveVm { name: vm }
            | Command::RollBackToRelease { vm, .. }
            | Command::ControlRollout { vm, .. } => is_too_much([of_vm(vm)]),
            Command::ReportHold { instance, .. } => is_too_much([of_vm(&instance.vm)]),
            Command::Place { instance, .. } | Command::Unplace { instance, .. } => {
                is_too_much([self.instance_cost(&instance.vm)])
            }
            Command::Report { vms, .. } => {
                is_too_much(vms.iter().map(|report| self.instance_cost(&report.instance.vm)))
            }
            Command::RegisterNode { node, .. }
            | Command::SetAvailability { node, .. }
            | Command::RemoveNode { node, .. }
            | Command::ConfirmDead { node, .. }
            | Command::ReportDisk { node, .. }
            | Command::Arm { node, .. }
            | Command::Fence { node, .. } => self.is_host_expensive(*node),
            _ => false,
        }
    }

    /// Returns how much of the scheduler's budget it takes to examine an instance of `vm`, beyond the usual unit.
    pub fn scheduling_surcharge(&self, vm: &VmName) -> usize {
        (self.declaration_bytes(vm) / SCHEDULER_UNIT_COST).saturating_sub(1)
    }

    /// Returns how much of the scheduler's budget it takes to find free addresses for an instance of `spec`.
    pub fn addressing_surcharge(&self, spec: &VmSpec) -> usize {
        spec.addresses.len() * self.instances.len() / INSTANCES_PER_UNIT
    }

    /// Returns whether it is expensive to visit all instances of a node.
    fn is_host_expensive(&self, node: NodeId) -> bool {
        let mut decoded = BTreeSet::new();
        is_too_much(self.placed_on(node).map(|id| {
            let placement = self.placement(id);
            let copied = placement.map_or(0, |one| one.constraints.requires.len() + one.constraints.needs.len());
            copied * ENTRY_COST
                + INSTANCE_COST
                + if decoded.insert(&id.vm) { self.declaration_bytes(&id.vm) } else { 0 }
        }))
    }

    fn instance_cost(&self, vm: &VmName) -> usize {
        INSTANCE_COST + self.declaration_bytes(vm)
    }

    /// Returns the size of a VM's declaration, plus that of the one which a rollout replaces.
    fn declaration_bytes(&self, vm: &VmName) -> usize {
        let earlier = self.rollouts.get(vm).map_or(0, |rollout| estimated_bytes(&rollout.last_good));
        self.vms.get(vm).map_or(0, |packed| packed.bytes().len()) + earlier
    }
}

/// Returns the cost of declaring a VM, which reads its runners once per replica.
fn replicas_cost(spec: &VmSpec) -> usize {
    spec.runners.len() * (INSTANCE_COST + estimated_bytes(spec))
}

/// Estimates the size of a declaration in constant time.
fn estimated_bytes(spec: &VmSpec) -> usize {
    ENTRY_COST * (spec.runners.len() + spec.requires.len() + spec.needs.len() + spec.uses.len())
}

/// Returns whether the costs add up to more than the event loop may spend. Stops as soon as they do.
fn is_too_much(costs: impl IntoIterator<Item = usize>) -> bool {
    let add = |sum: usize, cost| sum.checked_add(cost).filter(|sum| *sum <= MAX_INLINE_COST);
    costs.into_iter().try_fold(0, add).is_none()
}
