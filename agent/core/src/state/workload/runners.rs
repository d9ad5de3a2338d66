//! Which VM or instance uses a runner. A runner contains its guest's MAC addresses, so it must never run twice.
//!
//! A manifest declares each runner once. But an instance keeps its previous runner until its update, and the same
//! manifest may give that runner to another instance, which must then wait.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::command::InstancePhase;
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Failover, InstanceId, NodeId, StorePath, VmName};

use super::vms::{RunnerKey, key_of};
use crate::state::replay::levels::REPLACED_RUNNERS_SINCE;
use crate::state::{Placement, Rollout, State};

/// Why an instance cannot start on any node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StartBlocker {
    /// This instance still uses the runner.
    RunnerInUse(InstanceId),
    /// The replica exists only in a release that has failed or was rolled back.
    FailedRelease,
    /// The replica is added by an update that drops the root volume, which waits for a user.
    WaitingUpdate,
}

/// The instances that may use a runner other than their declared one. Empty unless a VM is being updated.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::state) struct UndeclaredRunners {
    by_instance: BTreeMap<InstanceId, Vec<RunnerKey>>,
    users: BTreeMap<RunnerKey, BTreeSet<InstanceId>>,
}

impl UndeclaredRunners {
    pub fn set(
        &mut self,
        id: &InstanceId,
        placement: Option<&Placement>,
        declared: Option<&VmSpec>,
        rollout: Option<&Rollout>,
    ) {
        for key in self.by_instance.remove(id).into_iter().flatten() {
            if self.users.get_mut(&key).is_some_and(|users| users.remove(id) && users.is_empty()) {
                self.users.remove(&key);
            }
        }
        let replica = usize::from(id.replica);
        let declared = declared.and_then(|spec| spec.runners.get(replica));
        let previous = rollout.and_then(|rollout| rollout.last_good.runners.get(replica));
        let placed = placement.into_iter().flat_map(Placement::runners);
        let undeclared = placed.chain(previous).filter(|runner| Some(*runner) != declared);
        let keys: Vec<_> = undeclared.map(|runner| key_of(runner.as_str())).collect();
        for key in &keys {
            self.users.entry(*key).or_default().insert(id.clone());
        }
        if !keys.is_empty() {
            self.by_instance.insert(id.clone(), keys);
        }
    }
}

impl State {
    /// Returns the runner of an instance's next placement.
    pub fn desired_runner(&self, id: &InstanceId) -> Option<StorePath> {
        self.desired_spec(id)?.runners.get(usize::from(id.replica)).cloned()
    }

    /// Returns the VM that declares `runner`, still runs it, or can be rolled back to it.
    pub fn vm_of_runner(&self, runner: &StorePath) -> Option<&VmName> {
        if let Some(vm) = self.runners.get(&key_of(runner.as_str())) {
            return Some(vm);
        }

        for (vm, rollout) in &self.rollouts {
            if rollout.last_good.runners.contains(runner) {
                return Some(vm);
            }
        }

        for (vm, spec) in &self.previous_specs {
            // The runners are the first field of a spec, so the rest need not be decoded.
            if spec.header::<Vec<&str>>().contains(&runner.as_str()) {
                return Some(vm);
            }
        }

        let mut placements = self.instances.values().filter_map(|instance| instance.placement.as_ref());
        let placement = placements.find(|placement| placement.unit.runner == *runner)?;
        Some(&placement.unit.instance.vm)
    }

    /// Returns why an instance cannot start with `spec`, its desired spec, on any node.
    pub fn start_blocker(&self, id: &InstanceId, spec: &VmSpec) -> Option<StartBlocker> {
        if self.is_withheld(id) {
            let is_waiting = self.awaits_root_volume_drop(&id.vm);
            return Some(if is_waiting { StartBlocker::WaitingUpdate } else { StartBlocker::FailedRelease });
        }
        self.runner_user(id, spec).map(StartBlocker::RunnerInUse)
    }

    /// Returns another instance that may be running the runner of `id` in `spec`, or that needs it to restart.
    pub fn runner_user(&self, id: &InstanceId, spec: &VmSpec) -> Option<InstanceId> {
        self.runner_user_after_loss(id, spec, None)
    }

    /// Like [`Self::runner_user`], once the lease of the node `lost` has expired.
    pub fn runner_user_after_loss(&self, id: &InstanceId, spec: &VmSpec, lost: Option<NodeId>) -> Option<InstanceId> {
        let index = self.undeclared_runners();
        if index.users.is_empty() {
            return None;
        }
        let runner = spec.runners.get(usize::from(id.replica))?;
        // An instance keeps the runner that it has. After a failover it has none, and must wait like any other.
        let has_runner = self.placement(id).is_some_and(|placement| placement.unit.runner == *runner);
        if has_runner && !self.is_fenced_with(id, lost) {
            return None;
        }

        let key = key_of(runner.as_str());
        let undeclared_users = index.users.get(&key).into_iter().flatten();
        // The runner of a previous spec may now be declared for another instance, which the index does not list.
        let is_behind = self.uses_previous_spec(id);
        let declaring_vm = if is_behind { self.runners.get(&key) } else { None };
        let declared_users = declaring_vm.into_iter().flat_map(|vm| self.instances_of(vm)).map(|(other, _)| other);

        for other in undeclared_users.chain(declared_users).filter(|other| *other != id) {
            if self.may_run(other, runner) && !self.is_fenced_with(other, lost) {
                return Some(other.clone());
            }
            // An instance that has not been updated keeps its runner across a failover.
            if !is_behind && self.is_desired(other) && self.uses_previous_spec(other) && self.is_previous(other, runner)
            {
                return Some(other.clone());
            }
        }
        None
    }

    /// Returns whether an instance has certainly stopped once the lease of the node `lost` has expired.
    fn is_fenced_with(&self, id: &InstanceId, lost: Option<NodeId>) -> bool {
        self.placement(id)
            .is_some_and(|placement| Some(placement.node) == lost && placement.unit.failover == Failover::Automatic)
    }

    fn may_run(&self, id: &InstanceId, runner: &StorePath) -> bool {
        self.placement(id).is_some_and(|placement| {
            let is_unrecorded =
                self.level() < Some(REPLACED_RUNNERS_SINCE) && placement.phase == InstancePhase::Starting;
            placement.runners().any(|used| used == runner) || (is_unrecorded && self.is_previous(id, runner))
        })
    }

    fn is_previous(&self, id: &InstanceId, runner: &StorePath) -> bool {
        self.rollout(&id.vm)
            .is_some_and(|rollout| rollout.last_good.runners.get(usize::from(id.replica)) == Some(runner))
    }
}
