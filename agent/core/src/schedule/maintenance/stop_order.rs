//! The stop order of a drain: a VM stops only after those on its host that list it in `after`.

use std::collections::BTreeSet;

use blixard_model::types::{InstanceId, NodeId, Priority, VmName};

use crate::schedule::placement::neighbours::anchors;
use crate::state::{Placement, State};

/// Returns the instances that must leave `node` before `vm` stops there.
pub(super) fn predecessors<'a>(state: &'a State, vm: &VmName, node: NodeId) -> Vec<&'a InstanceId> {
    let mut found = Vec::new();
    for other in awaiting_vms(state, vm) {
        // VMs that were created one by one can form a cycle, which has no order.
        if can_leave_first(state, other) && !listed_vms(state, vm).contains(other) {
            let instances = state.instances_of(other).map(|(id, _)| id);
            found.extend(instances.filter(|id| state.placement(id).is_some_and(|placed| placed.node == node)));
        }
    }
    found
}

/// Returns whether all instances of `vm` can leave a node while the VMs that it lists in `after` are still there.
///
/// An `everywhere` VM stops last. A replica with an affinity cannot start before its anchor has moved, so the next replica
/// would wait for the disruption budget forever.
fn can_leave_first(state: &State, vm: &VmName) -> bool {
    !state.runs_everywhere(vm) && (state.desired_replicas(vm) <= 1 || anchors(state, vm).next().is_none())
}

/// Returns the VMs that list `vm` in `after`.
pub(super) fn awaiting_vms<'a>(state: &'a State, vm: &VmName) -> Vec<&'a VmName> {
    state.rules_naming(vm).filter(|(_, rules)| rules.after.contains(vm)).map(|(other, _)| other).collect()
}

/// Returns the rank of an instance of `vm` in the drain of its node: its priority, its memory, and the number of VMs that
/// it starts after. The highest leaves first.
///
/// An instance ranks above those that wait for it, so that it cannot lack the capacity that is kept for them.
pub(super) fn rank(state: &State, vm: &VmName, placement: &Placement) -> (Priority, u64, usize) {
    let listed = listed_vms(state, vm);
    let mut highest = (state.priority_of(vm), placement.request.memory_mib);
    for (other, _) in listed.iter().flat_map(|other| state.instances_of(other)) {
        if let Some(waiting) = state.running_placement(other).filter(|placed| placed.node == placement.node) {
            highest = highest.max((state.priority_of(&other.vm), waiting.request.memory_mib));
        }
    }
    let (priority, memory_mib) = highest;
    (priority, memory_mib, listed.len())
}

/// Returns the VMs that `vm` lists in `after`, directly or through other VMs.
fn listed_vms<'a>(state: &'a State, vm: &'a VmName) -> BTreeSet<&'a VmName> {
    let mut seen = BTreeSet::new();
    let mut unvisited = vec![vm];
    while let Some(next) = unvisited.pop() {
        let listed = state.rules(next).into_iter().flat_map(|rules| &rules.after);
        unvisited.extend(listed.filter(|other| seen.insert(*other)));
    }
    seen
}
