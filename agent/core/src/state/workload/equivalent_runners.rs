//! Runners of disk images that differ only in what a running guest cannot see, such as the store path of QEMU.
//!
//! Hosts register a digest of each such runner. The invariants are:
//!
//! 1. No guest is restarted for a new runner before its host has compared the two.
//! 2. A guest whose declared runner is equivalent keeps its placement, whatever the update policy.
//! 3. It changes to that runner only with a new placement, or at the handover of a live migration.

use blixard_model::command::ImageDigest;
use blixard_model::health::Health;
use blixard_model::manifest::VmSpec;
use blixard_model::types::{InstanceId, NodeId, StorePath, VmName};

use crate::state::{Placement, RolloutPhase, State};

impl State {
    fn image_digest(&self, node: NodeId, runner: &StorePath) -> Option<ImageDigest> {
        self.runner_inventory(node)?.images.get(runner).copied()
    }

    /// Returns the placement and the digest of a guest from a disk image, unless it may need a new runner to start at all.
    pub fn image_guest(&self, id: &InstanceId) -> Option<(&Placement, ImageDigest)> {
        let placement = self.running_placement(id)?;
        let digest = self.image_digest(placement.node, &placement.unit.runner).filter(|digest| digest.guest != 0)?;
        let is_up = match placement.health() {
            Health::Starting => placement.consecutive_exits == 0 && self.instances[id].volumes().exist,
            health => health == Health::Reconfiguring || health.has_started(),
        };
        is_up.then_some((placement, digest))
    }

    /// Returns the runner to which an instance is being updated.
    fn pending_runner(&self, id: &InstanceId) -> Option<StorePath> {
        let phase = self.rollout(&id.vm)?.phase;
        let is_pending = matches!(phase, RolloutPhase::Waiting | RolloutPhase::OnRestart | RolloutPhase::Progressing);
        is_pending.then(|| self.vm(&id.vm)?.spec.runners.get(usize::from(id.replica)).cloned())?
    }

    /// Returns the new runner of a guest from a disk image, if its host has yet to fetch or to examine it.
    pub fn uncompared_runner(&self, id: &InstanceId) -> Option<StorePath> {
        let (placement, _) = self.image_guest(id)?;
        self.pending_runner(id)
            .filter(|runner| !placement.has_runner(runner) && self.image_digest(placement.node, runner).is_none())
    }

    /// Returns the runner that an instance should have, if its guest still runs from an equivalent one.
    pub fn next_runner(&self, id: &InstanceId) -> Option<&StorePath> {
        let runner = self.running_placement(id)?.equivalent_runner.as_ref()?;
        (self.desired_runner(id)? == *runner).then_some(runner)
    }

    /// Returns the [`Self::next_runner`] that a migration to `node` would use.
    pub fn next_runner_on(&self, id: &InstanceId, node: NodeId) -> Option<&StorePath> {
        let runner = self.next_runner(id)?;
        let has_failed = self.instances[id].migrations().is_some_and(|record| record.keeps_runner);
        (!has_failed && !self.hosts_without(runner).contains(&node)).then_some(runner)
    }

    /// Returns whether an instance should keep the runner that it has, as after a rollback.
    pub(super) fn is_back_at_its_runner(&self, id: &InstanceId) -> bool {
        self.desired_runner(id).as_ref() == self.placement(id).map(|placement| &placement.unit.runner)
    }

    /// Returns whether the last equivalent runner has another hypervisor, as far as the instance's host knows.
    pub fn has_outdated_hypervisor(&self, id: &InstanceId) -> bool {
        let Some((placement, own)) = self.image_guest(id) else { return false };
        placement.equivalent_runner.as_ref().is_some_and(|runner| {
            !self.is_back_at_its_runner(id)
                && self.image_digest(placement.node, runner).is_none_or(|next| next.hypervisor != own.hypervisor)
        })
    }

    /// Applies the digests that `node` has registered.
    pub(in crate::state) fn compare_runners_on(&mut self, node: NodeId) {
        if self.runner_inventory(node).is_some_and(|inventory| !inventory.images.is_empty()) {
            let mut vms: Vec<_> = self.placed_on(node).map(|id| id.vm.clone()).collect();
            vms.dedup();
            for vm in &vms {
                self.compare_runners(vm);
            }
        }
    }

    /// Records which new runners of a VM are equivalent, and completes a rollout that has nothing left to do.
    pub(super) fn compare_runners(&mut self, name: &VmName) {
        let found = self.instances_of(name).filter_map(|(id, _)| Some((id.clone(), self.new_equivalent_runner(id)?)));
        let found: Vec<_> = found.collect();
        if found.is_empty() {
            return;
        }
        let last_good = self.rollouts[name].last_good.clone();
        let mut is_proven = true;
        for (id, runner) in found {
            let placement = self.instances.get_mut(&id).and_then(|instance| instance.placement.as_mut());
            let placement = placement.expect("the guest is running");
            is_proven &= placement.has_runner_of(&last_good);
            placement.equivalent_runner = Some(runner);
            self.dirty.instances.insert(id);
        }
        if is_proven && self.vm(name).is_some_and(|vm| !self.needs_rollout(name, &vm.spec)) {
            self.finish_rollout(name);
        }
    }

    /// Returns `spec` with the runners from which its guests really run. A rollback must return to those: only they have
    /// booted, and a snapshot from before an update names them.
    pub(super) fn with_running_runners(&self, name: &VmName, spec: &VmSpec) -> VmSpec {
        let mut running = spec.clone();
        for (id, runner) in spec.instances(name).zip(&mut running.runners) {
            if let Some(placement) = self.placement(&id).filter(|placement| placement.has_runner(runner)) {
                runner.clone_from(&placement.unit.runner);
            }
        }
        running
    }

    /// Records that a guest has migrated to `next_runner`. Another equivalent runner may have been declared meanwhile.
    pub(super) fn replace_runner(&mut self, id: &InstanceId, next_runner: StorePath) {
        let desired = self.desired_runner(id);
        let placement = self.instances.get_mut(id).and_then(|instance| instance.placement.as_mut());
        let placement = placement.expect("a migrating instance is placed");
        placement.equivalent_runner =
            desired.filter(|desired| *desired != next_runner && placement.has_runner(desired));
        placement.unit.runner = next_runner;
    }

    fn new_equivalent_runner(&self, id: &InstanceId) -> Option<StorePath> {
        let (placement, own) = self.image_guest(id)?;
        let runner = self.pending_runner(id).filter(|runner| !placement.has_runner(runner))?;
        (self.image_digest(placement.node, &runner)?.guest == own.guest).then_some(runner)
    }
}

#[cfg(test)]
mod tests;
