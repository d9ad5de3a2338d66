//! Updates that a host holds, because the data has left the runner, or the runner would leave a data directory behind.
//!
//! The host decides, before it stops the guest. The invariants here are:
//!
//! 1. The placement of a guest that keeps running names the unit that really runs.
//! 2. If the declared runner is refused, the VM's rollout waits for a user, whatever the update policy.
//! 3. An instance restarts and fails over with the runner that its data has: by the last good spec, or else by the unit
//!    that its host has reported. If neither is known, as for an instance that was down, it waits.

use std::collections::BTreeMap;

use blixard_model::command::{InstancePhase, Reply};
use blixard_model::manifest::VmSpec;
use blixard_model::refusal::Refusal;
use blixard_model::runner_history::{HoldCause, HoldReport};
use blixard_model::types::{Generation, InstanceId, NodeId, StorePath, Timestamp, VmName};
use blixard_model::unit::VmUnit;
use serde::{Deserialize, Serialize};

use crate::state::{Placement, ReplicaPhase, Rollout, RolloutEvent, RolloutPhase, State};

/// Why a rollout waits although its update policy may not ask for that.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UpdateHold {
    /// The replica whose host has refused the declared runner.
    pub replica: u16,
    pub cause: HoldCause,
    /// The runner that has used that replica's data last.
    pub data_runner: StorePath,
    /// The units that the replicas keep instead.
    kept_units: BTreeMap<u16, VmUnit>,
}

/// What a refused runner is to its VM.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RefusedRole {
    Declared,
    RollbackTarget,
    /// A rollback is about to replace it, and must continue.
    Abandoned,
    /// The VM has a later declaration.
    Outdated,
}

impl State {
    /// Returns why a host holds the update of a VM.
    pub fn update_hold(&self, name: &VmName) -> Option<&UpdateHold> {
        self.rollouts.get(name)?.hold.as_deref()
    }

    /// Returns whether the data of a VM has left its declared runner.
    pub fn is_behind_its_data(&self, name: &VmName) -> bool {
        self.update_hold(name).is_some_and(|hold| hold.cause == HoldCause::EarlierRunner)
    }

    /// Applies a host's report that it does not start the runner of a placement. A stale report is ignored.
    pub(in crate::state) fn report_hold(
        &mut self,
        node: NodeId,
        id: &InstanceId,
        generation: Generation,
        report: &HoldReport,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        self.member(node)?;
        let placement = self.placement(id).filter(|it| it.node == node && it.unit.generation == generation);
        let Some(placement) = placement else { return Ok(Reply::Done) };
        let Some(refused) = placement.runner_to_admit() else { return Ok(Reply::Done) };
        let Some(declared) = self.declaring_vm(id).map(|vm| vm.spec) else { return Ok(Reply::Done) };
        let role = self.role_of_refused(placement, refused, &declared, report);

        // A restore of the data admits an earlier runner, so each new placement must try that one first.
        let last_good = self.fallback_spec(id, &declared, report);
        let is_tried_again = role == RefusedRole::Declared && report.cause == HoldCause::EarlierRunner;
        let uses_last_good = has_data_runner(&last_good, id, report) && !is_tried_again;

        let mut kept = report.running.clone();
        if kept.is_none() && role == RefusedRole::Declared && !uses_last_good {
            kept = self.known_unit(placement, &last_good, &report.data_runner);
        }
        self.hold_placement(id, kept.as_ref(), report, at);

        match role {
            RefusedRole::Abandoned => return Ok(Reply::Done),
            RefusedRole::Declared => {
                let mut kept_units = self.update_hold(&id.vm).map_or_default(|hold| hold.kept_units.clone());
                kept_units.extend(kept.map(|unit| (id.replica, unit)));
                let HoldReport { cause, data_runner, .. } = report.clone();
                let hold = UpdateHold { replica: id.replica, cause, data_runner, kept_units };
                self.suspend_rollout(&id.vm, last_good, Some(hold), at);
            }
            RefusedRole::RollbackTarget => self.suspend_rollout(&id.vm, last_good, None, at),
            RefusedRole::Outdated => {}
        }

        if self.rollouts.contains_key(&id.vm) {
            let phase = if uses_last_good { ReplicaPhase::Pending } else { ReplicaPhase::PendingNoRollback };
            self.set_replica_phase(id, phase);
            self.finish_needless_rollout(&id.vm, &declared);
        }
        Ok(Reply::Done)
    }

    fn role_of_refused(
        &self,
        placement: &Placement,
        refused: &StorePath,
        declared: &VmSpec,
        report: &HoldReport,
    ) -> RefusedRole {
        let id = &placement.unit.instance;
        let replica = usize::from(id.replica);
        let rollback = self.rollouts.get(&id.vm).filter(|rollout| rollout.is_going_back());
        let is_declared = declared.runners[replica] == *refused || placement.has_runner_of(declared);

        if rollback.is_some_and(|rollout| rollout.last_good.runners.get(replica) != Some(refused)) {
            RefusedRole::Abandoned
        } else if is_declared && !has_data_runner(declared, id, report) {
            RefusedRole::Declared
        } else if rollback.is_some() {
            RefusedRole::RollbackTarget
        } else {
            RefusedRole::Outdated
        }
    }

    /// Returns the last good spec for a rollout that a hold suspends or creates.
    fn fallback_spec(&self, id: &InstanceId, declared: &VmSpec, report: &HoldReport) -> VmSpec {
        if let Some(rollout) = self.rollouts.get(&id.vm)
            && rollout.phase != RolloutPhase::Probation
        {
            return rollout.last_good.clone();
        }
        let previous = self.rollback_spec(&id.vm).filter(|spec| has_data_runner(spec, id, report));
        previous.unwrap_or_else(|| declared.clone())
    }

    /// Cancels the change of an instance's placement, and gives it the `kept` unit instead, if there is one.
    fn hold_placement(&mut self, id: &InstanceId, kept: Option<&VmUnit>, report: &HoldReport, at: Timestamp) {
        if self.running_placement(id).is_none() {
            self.update_instance(id, |extras| extras.transit.to = None);
        }
        self.raise_choice_number(report.data_number);

        let placement = self.instances.get_mut(id).and_then(|instance| instance.placement.as_mut());
        let placement = placement.expect("only a placed instance is held");
        placement.hold(kept, at);
        placement.keeps_running &= report.running.is_some();
        self.dirty.instances.insert(id.clone());
    }

    /// Makes the rollout of a VM wait for a user. Each replica stays with the spec that it has.
    fn suspend_rollout(&mut self, name: &VmName, last_good: VmSpec, hold: Option<UpdateHold>, at: Timestamp) {
        let mut phases = Vec::new();
        for (id, instance) in self.instances_of(name) {
            let has_last_good = match instance.placement.as_deref() {
                Some(placement) if !placement.is_refused => placement.has_runner_of(&last_good),
                _ => self.uses_previous_spec(id),
            };
            let phase = if has_last_good { ReplicaPhase::Pending } else { ReplicaPhase::PendingNoRollback };
            phases.push((id.clone(), phase));
        }
        for (id, phase) in phases {
            self.set_replica_phase(&id, phase);
        }

        if let Some(hold) = &hold
            && self.update_hold(name).is_none()
        {
            self.record_rollout_event(name, RolloutEvent::Held(hold.cause.clone()));
        }
        let hold = hold.map(Box::new);
        let phase = RolloutPhase::Waiting;
        self.set_rollout(name, Rollout { last_good, started_at: at, phase, reason: String::new(), hold });
    }

    /// Completes a rollout that waits although every instance turns out to run the `declared` spec already.
    fn finish_needless_rollout(&mut self, name: &VmName, declared: &VmSpec) {
        let is_waiting = self.rollouts.get(name).is_some_and(|rollout| {
            matches!(rollout.phase, RolloutPhase::Waiting | RolloutPhase::OnRestart) && rollout.hold.is_none()
        });
        if is_waiting && !self.needs_rollout(name, declared) {
            self.finish_rollout(name);
        }
    }

    /// Returns a unit with `runner` for a placement, from an earlier report of this hold or from the `last_good` spec.
    fn known_unit(&self, placement: &Placement, last_good: &VmSpec, runner: &StorePath) -> Option<VmUnit> {
        let VmUnit { instance: id, generation, failover, .. } = &placement.unit;
        let reported = self.update_hold(&id.vm).and_then(|hold| hold.kept_units.get(&id.replica)).cloned();
        let specified = last_good.unit(id, *generation, *failover, placement.sizing_level);
        reported.into_iter().chain(specified).find(|unit| unit.runner == *runner)
    }

    /// Tells the host of an instance that is stopping for an update which runner will follow.
    pub(super) fn announce_awaited_runner(&mut self, id: &InstanceId) {
        let Some(spec) = self.desired_spec(id).filter(|spec| self.orders_runners() && spec.has_data()) else { return };
        let placement = self.instances.get_mut(id).and_then(|instance| instance.placement.as_mut());
        if let Some(placement) = placement.filter(|placement| placement.has_data() && !placement.has_runner_of(&spec)) {
            placement.awaited_runner = spec.runners.get(usize::from(id.replica)).cloned();
        }
    }

    /// Makes the stop of an instance final, so that its host cannot refuse it.
    pub(super) fn forget_awaited_runner(&mut self, id: &InstanceId) {
        let placement = self.instances.get_mut(id).and_then(|instance| instance.placement.as_mut());
        if placement.is_some_and(|placement| placement.awaited_runner.take().is_some()) {
            self.dirty.instances.insert(id.clone());
        }
    }

    /// Makes the hosts decide again about the instances of a VM that wait, because their runners or choices have changed.
    pub(super) fn retry_refused(&mut self, name: &VmName) {
        let refused = self.instances_of(name).filter(|(_, one)| one.placement.as_ref().is_some_and(|it| it.is_refused));
        for id in refused.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            let placement = self.instances.get_mut(&id).and_then(|instance| instance.placement.as_mut());
            placement.expect("only placed instances were listed").is_refused = false;
            self.dirty.instances.insert(id);
        }
    }

    /// Records that the host of an instance has started the runner of its placement.
    pub(super) fn record_admitted_runner(&mut self, id: &InstanceId) {
        let is_held = self.update_hold(&id.vm).is_some();
        let Some(placement) = self.placement(id).filter(|placement| placement.has_data() || is_held) else { return };
        let runner = placement.unit.runner.clone();
        let was_refused = placement.is_refused;

        // A host that takes over a VM on shared storage may remember a much older runner, and must not compare with it.
        self.confirm_runner(id, &runner);

        // A restore of the data ends a hold without any command to the cluster.
        if was_refused {
            self.retry_refused(&id.vm);
        }
        if self.update_hold(&id.vm).is_some_and(|hold| hold.replica == id.replica)
            && let Some(vm) = self.vm(&id.vm)
            && vm.spec.runners.get(usize::from(id.replica)) == Some(&runner)
        {
            self.set_rollout(&id.vm, Rollout { hold: None, ..self.rollouts[&id.vm].clone() });
            self.retry_refused(&id.vm);
            self.finish_needless_rollout(&id.vm, &vm.spec);
        }
    }
}

impl Placement {
    /// Records that the host does not start this placement's runner, and keeps the unit `running` instead, if any.
    fn hold(&mut self, running: Option<&VmUnit>, at: Timestamp) {
        let Some(running) = running else {
            self.is_refused = true;
            return;
        };

        self.unit = in_place_of(running, self.unit.clone());
        self.replaced_runners = self.replaced_runners.iter().filter(|old| **old != running.runner).cloned().collect();
        self.equivalent_runner = None;

        // The host's next report confirms the placement, as after any change that needs no restart.
        self.stopping = false;
        self.awaited_runner = None;
        self.phase = InstancePhase::Starting;
        self.keeps_running = true;
        // The disruption budget counts a guest that keeps running as down once this time is long past.
        self.placed_at = at;
    }
}

/// Returns whether `spec` gives an instance the runner that has used its data last.
fn has_data_runner(spec: &VmSpec, id: &InstanceId, report: &HoldReport) -> bool {
    spec.runners.get(usize::from(id.replica)) == Some(&report.data_runner)
}

/// Returns the unit that a host has `reported`, with everything that the cluster has assigned to the `placed` one.
fn in_place_of(reported: &VmUnit, placed: VmUnit) -> VmUnit {
    let VmUnit { instance, generation, failover, addresses, disk_limits, .. } = placed;
    VmUnit { instance, generation, failover, addresses, disk_limits, ..reported.clone() }
}

#[cfg(test)]
mod tests;
