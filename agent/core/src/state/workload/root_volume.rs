//! Updates that add or drop a guest's root volume. A default decides whether a guest has one, so a change such as a
//! second replica can drop it without its user noticing. The invariants are:
//!
//! 1. An update that drops a root volume with data waits for a user, whatever the update policy.
//! 2. Until then, the instance restarts, fails over and is replicated by the spec with the root volume, and no added
//!    replica starts.
//! 3. A failed update that gives a VM its first volume is rolled back, unless a replica has become ready with it.
//! 4. An instance that gets its root volume back returns to the host that has kept it.
//! 5. The failover mode follows the root volume with the same restart.

use blixard_model::manifest::VmSpec;
use blixard_model::types::{InstanceId, VmName};

use crate::state::{Instance, Placement, ReplicaPhase, Rollout, RolloutPhase, State};

/// The spec with which the instances of a VM keep their root volumes.
pub(super) enum RootVolumeSpec {
    /// All instances use it from their next placement on.
    ForAll(Box<VmSpec>),
    /// The last good spec has it. The instances that a user has already let leave that spec do not return to it.
    LastGood,
}

impl State {
    /// Returns the spec that decides whether an instance has volumes, and how they are replicated. It is the declared
    /// one, unless that adds or drops the root volume and does not apply to the instance yet.
    pub fn volume_spec(&self, id: &InstanceId) -> Option<VmSpec> {
        let declared = self.declaring_vm(id)?.spec;
        let Some(rollout) = self.rollout(&id.vm) else { return Some(declared) };
        let replica_phase = self.instances.get(id).map_or_default(Instance::replica_phase);
        Some(rollout.volume_spec(&declared, id.replica, replica_phase).clone())
    }

    /// Returns whether an instance should have a root volume, and a host has kept its earlier volumes.
    pub(crate) fn returns_to_root_volume(&self, id: &InstanceId) -> bool {
        self.retained_volumes(id).is_some_and(|kept| kept.volumes.exist)
            && self.volume_spec(id).is_some_and(|spec| spec.root_volume)
    }

    /// Returns whether `spec` gives a placed instance a root volume as its first volume, or rolls that update back.
    pub(crate) fn toggles_only_volume(&self, id: &InstanceId, placement: &Placement, spec: &VmSpec) -> bool {
        if placement.request.disk_mib == 0 {
            spec.root_volume
        } else {
            spec.disk_mib == 0 && self.is_rolled_back_without_root_volume(&id.vm)
        }
    }

    /// Returns whether a VM declares a root volume, and is rolled back to a release without one.
    pub fn is_rolled_back_without_root_volume(&self, name: &VmName) -> bool {
        let is_back = |rollout: &Rollout| matches!(rollout.phase, RolloutPhase::RollingBack | RolloutPhase::RolledBack);
        self.rollout(name).is_some_and(|rollout| is_back(rollout) && !rollout.last_good.root_volume)
            && self.vm(name).is_some_and(|vm| vm.spec.root_volume)
    }

    /// Returns whether the update of a VM would drop its root volume, and waits for a user.
    pub fn awaits_root_volume_drop(&self, name: &VmName) -> bool {
        self.rollout(name)
            .is_some_and(|rollout| rollout.phase == RolloutPhase::Waiting && rollout.last_good.root_volume)
            && self.vm(name).is_some_and(|vm| !vm.spec.root_volume)
    }

    /// Returns the spec with the root volumes that a VM's instances would lose, if they have any with data. `before` is
    /// the VM's previous spec, and `interrupted` the rollout of that spec.
    pub(super) fn root_volume_spec(
        &self,
        name: &VmName,
        before: &VmSpec,
        interrupted: Option<&Rollout>,
    ) -> Option<RootVolumeSpec> {
        let has_root_volume = before.root_volume || interrupted.is_some_and(|rollout| rollout.last_good.root_volume);
        if !has_root_volume || self.instances_of(name).all(|(id, _)| self.node_with_volumes(id).is_none()) {
            return None;
        }
        let Some(Rollout { last_good, phase, .. }) = interrupted else {
            return Some(RootVolumeSpec::ForAll(Box::new(before.clone())));
        };
        if matches!(phase, RolloutPhase::RollingBack | RolloutPhase::RolledBack) {
            return last_good.root_volume.then(|| RootVolumeSpec::ForAll(Box::new(last_good.clone())));
        }

        let phases = || self.instances_of(name).take(last_good.runners.len()).map(|(_, one)| one.replica_phase());
        let has_used_before = if last_good.root_volume {
            phases().any(|phase| phase != ReplicaPhase::Pending)
        } else {
            self.may_have_served_update(name)
        };
        if before.root_volume && has_used_before {
            // The last good spec is older than the data, so the instances must not return to it.
            Some(RootVolumeSpec::ForAll(Box::new(before.clone())))
        } else if last_good.root_volume && phases().any(|phase| phase == ReplicaPhase::Pending) {
            Some(RootVolumeSpec::LastGood)
        } else {
            None
        }
    }

    /// Returns whether a rollout adds a root volume to a VM without data, and no client can have stored data there.
    pub(super) fn adds_unused_root_volume(&self, name: &VmName, rollout: &Rollout) -> bool {
        !rollout.last_good.has_data()
            && self.vm(name).is_some_and(|vm| vm.spec.root_volume)
            && !self.may_have_served_update(name)
    }

    /// Returns whether a replica has become ready in the VM's rollout, or may have in an interrupted one.
    fn may_have_served_update(&self, name: &VmName) -> bool {
        self.instances_of(name).any(|(_, instance)| {
            matches!(instance.replica_phase(), ReplicaPhase::Ready { .. } | ReplicaPhase::PendingNoRollback)
        })
    }
}

#[cfg(test)]
mod tests;
