//! Which VM or instance uses a runner. A runner contains its guest's MAC addresses, so it must never run twice.
//!
//! A manifest declares each runner once. But an instance keeps its previous runner until its update, and the same
//! manifest may give that runner to another instance, which must then wait.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::command::InstancePhase;
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Failover, InstanceId, Level, NodeId, StorePath, VmName};

use super::vms::{RunnerKey, key_of};
use crate::state::{Placement, Rollout, State};

/// The feature level from which a placement records the runners that it has replaced.
pub(super) const REPLACED_RUNNERS_SINCE: Level = Level(7);

/// Why an instance cannot start on any node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StartBlocker {
    /// This instance still uses the runner.
    RunnerInUse(InstanceId),
    /// The replica exists only in a release that has failed or was rolled back.
    FailedRelease,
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
        let replaced = || self.rollouts.iter().find(|(_, rollout)| rollout.last_good.runners.contains(runner));
        // The runners are the first field of a spec.
        let previous =
            || self.previous_specs.iter().find(|(_, spec)| spec.header::<Vec<&str>>().contains(&runner.as_str()));
        let placed = || {
            let mut units = self.instances.values().filter_map(|instance| Some(&instance.placement.as_ref()?.unit));
            units.find(|unit| unit.runner == *runner).map(|unit| &unit.instance.vm)
        };
        self.runners
            .get(&key_of(runner.as_str()))
            .or_else(|| replaced().map(|(vm, _)| vm))
            .or_else(|| previous().map(|(vm, _)| vm))
            .or_else(placed)
    }

    /// Returns why an instance cannot start with `spec`, its desired spec, on any node.
    pub fn start_blocker(&self, id: &InstanceId, spec: &VmSpec) -> Option<StartBlocker> {
        if self.is_withheld(id) {
            return Some(StartBlocker::FailedRelease);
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
        let is_behind = self.uses_previous_spec(id);
        if index.users.is_empty() {
            return None;
        }
        let runner = spec.runners.get(usize::from(id.replica))?;
        let own = self.placement(id);
        if own.is_some_and(|placement| placement.unit.runner == *runner) {
            return None;
        }
        let key = key_of(runner.as_str());
        let owner = self.runners.get(&key).filter(|_| is_behind);
        let declaring = owner.into_iter().flat_map(|vm| self.instances_of(vm)).map(|(other, _)| other);
        // An instance that has not been updated keeps its claim across a failover.
        let needs_it = |other: &InstanceId| {
            !is_behind && self.is_desired(other) && self.uses_previous_spec(other) && self.is_previous(other, runner)
        };
        let mut others = index.users.get(&key).into_iter().flatten().chain(declaring).filter(|other| *other != id);
        let is_fenced = |other: &InstanceId| {
            self.placement(other)
                .is_some_and(|placed| Some(placed.node) == lost && placed.unit.failover == Failover::Automatic)
        };
        others.find(|other| (self.may_run(other, runner) && !is_fenced(other)) || needs_it(other)).cloned()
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
