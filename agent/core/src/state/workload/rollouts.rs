//! Rollouts: a VM's instances are updated one after another, and rolled back if one does not become ready.
//!
//! ```text
//!   spec changed ─────▶ progressing ── all are ready ──▶ complete, on probation ──▶ the row is deleted
//!     │                     ▲ │ an instance does not become ready, or crashes on probation
//!     ▼  a user resumes     │ ├── without data ──▶ rolling back ── all run the old spec ──▶ rolled back
//!   waiting, or on restart ─┘ └── with data ─────▶ halted
//! ```
//!
//! The last known good spec, which all instances ran, is stored beside the newest. An instance that is placed again
//! before its update uses the good spec, and a failed release is not retried until it changes. An instance with data
//! is never rolled back automatically to another guest, because the newer one may have changed its data. After a rollout
//! completes, the previous spec is kept for manual rollback.
//!
//! The leader drives the steps; see `schedule::maintenance::rollouts`. Rollouts require feature level 3. At earlier levels, all
//! instances of a VM are replaced at once.

use blixard_model::command::{Reply, RolloutStep};
use blixard_model::manifest::{UpdatePolicy, VmSpec};
use blixard_model::refusal::Refusal;
use blixard_model::types::{InstanceId, Timestamp, VmName};

use crate::state::packed::Packed;
use crate::state::replay::levels::{RELEASES_SINCE, ROLLOUTS_SINCE};
use crate::state::workload::check_updates::with_checks_of;
use crate::state::workload::root_volume::RootVolumeSpec;
use crate::state::workload::vms::unknown;
use crate::state::{EventKind, Instance, Placement, RolloutEvent, State, Vm};

mod phases;

pub use phases::{Probation, ReplicaPhase, Rollout, RolloutPhase, UpdateStart};

/// Maximum length of a rollout's failure reason.
const MAX_REASON_CHARS: usize = 500;

impl State {
    /// Returns the unfinished rollouts and their VMs.
    pub fn rollouts(&self) -> impl Iterator<Item = (&VmName, &Rollout)> {
        self.rollouts.iter().filter(|(_, rollout)| rollout.phase != RolloutPhase::Probation)
    }

    /// Returns the rollout of a VM, including one that is complete and on probation.
    pub fn rollout(&self, name: &VmName) -> Option<&Rollout> {
        self.rollouts.get(name)
    }

    /// Returns whether an instance must not start, because its replica is declared only by a release that has failed, or by
    /// one that waits to drop the root volume.
    pub fn is_withheld(&self, id: &InstanceId) -> bool {
        let rollout =
            self.rollouts.get(&id.vm).filter(|known| usize::from(id.replica) >= known.last_good.runners.len());
        let is_unused =
            || self.instances.get(id).is_some_and(|one| one.placement.is_none() && one.volumes_on().is_none());
        rollout.is_some_and(|rollout| match rollout.phase {
            RolloutPhase::RollingBack | RolloutPhase::RolledBack => true,
            // In a halted rollout, the instances that have the release keep it.
            RolloutPhase::Halted => is_unused(),
            RolloutPhase::Waiting => is_unused() && self.awaits_root_volume_drop(&id.vm),
            _ => false,
        })
    }

    /// Returns the spec that a rollback of the VM returns to, or has returned to.
    pub fn rollback_spec(&self, name: &VmName) -> Option<VmSpec> {
        if self.is_behind_its_data(name) {
            return self.vm(name).map(|vm| vm.spec);
        }
        let known = self.rollouts.get(name).map(|known| known.last_good.clone());
        known.or_else(|| self.previous_specs.get(name).map(Packed::value))
    }

    /// Returns the first active rollout after the cursor `after`.
    pub fn next_rollout(&self, after: Option<&VmName>) -> Option<(&VmName, &Rollout)> {
        self.active_rollouts(after).next().and_then(|vm| self.rollouts.get_key_value(vm))
    }

    /// Returns whether any rollout is active.
    pub fn has_active_rollout(&self) -> bool {
        self.active_rollouts(None).next().is_some()
    }

    /// Returns the start of an instance's update, if an active rollout has selected it and it is not ready yet.
    pub fn update_start(&self, id: &InstanceId) -> Option<UpdateStart> {
        let ReplicaPhase::Updating(start) = self.instances.get(id)?.replica_phase() else { return None };
        self.rollouts.get(&id.vm)?.is_changing_replicas().then_some(start)
    }

    /// Returns whether an instance's next placement uses the good spec instead of the newest.
    pub fn uses_previous_spec(&self, id: &InstanceId) -> bool {
        let replica_phase = || self.instances.get(id).map_or_default(Instance::replica_phase);
        self.rollouts.get(&id.vm).is_some_and(|rollout| rollout.uses_last_good(id.replica, replica_phase()))
    }

    /// Returns whether an instance stays unchanged until its VM's rollout reaches it.
    pub fn awaits_update(&self, id: &InstanceId) -> bool {
        let both = self.rollouts.get(&id.vm).zip(self.instances.get(id));
        both.is_some_and(|(rollout, instance)| rollout.holds_back(instance))
    }

    /// Ends any rollout of a changed VM, and starts a new one if the change needs it.
    pub(in crate::state) fn roll_out(&mut self, name: &VmName, before: Option<&Vm>, vm: Option<&Vm>, at: Timestamp) {
        if before.map(|vm| &vm.spec) == vm.map(|vm| &vm.spec) {
            return;
        }
        if let Some(before) = before
            && let Some(vm) = vm
            && self.keep_rollout(name, &before.spec, &vm.spec)
        {
            return;
        }

        self.end_probation(name);
        let interrupted = self.rollouts.remove(name);
        if interrupted.is_some() {
            self.dirty.rollouts.insert(name.clone());
        }
        if vm.is_none() && self.previous_specs.remove(name).is_some() {
            self.dirty.previous_specs.insert(name.clone());
        }

        if self.level() >= Some(ROLLOUTS_SINCE)
            && let Some(before) = before
            && let Some(vm) = vm
        {
            self.begin_rollout(name, &before.spec, vm, interrupted, at);
        }
    }

    /// Starts the rollout from the spec `before` to that of `vm`, unless no instance needs one. `interrupted` is
    /// the rollout that this change has ended.
    fn begin_rollout(&mut self, name: &VmName, before: &VmSpec, vm: &Vm, interrupted: Option<Rollout>, at: Timestamp) {
        let at_stake =
            if vm.spec.root_volume { None } else { self.root_volume_spec(name, before, interrupted.as_ref()) };
        let drops_root_volume = at_stake.is_some();

        let has_data = self.may_change_data(before) || self.may_change_data(&vm.spec);
        let is_rolled_back = interrupted.as_ref().is_some_and(|rollout| rollout.phase == RolloutPhase::RolledBack);
        let next = if has_data && !is_rolled_back { ReplicaPhase::PendingNoRollback } else { ReplicaPhase::Pending };
        self.reset_replica_phases(name, next);

        let last_good = match (at_stake, interrupted) {
            (Some(RootVolumeSpec::ForAll(spec)), _) => {
                self.reset_replica_phases(name, ReplicaPhase::Pending);
                *spec
            }
            (_, Some(rollout)) => rollout.last_good,
            (_, None) => self.with_running_runners(name, before),
        };
        if !drops_root_volume && (!vm.running || !self.needs_rollout(name, &vm.spec)) {
            if self.is_rollback_target(&last_good, &vm.spec) {
                self.set_previous_spec(name, &last_good);
            }
            return;
        }

        let phase = match vm.spec.update_policy.unwrap_or_else(|| self.settings().update_policy) {
            _ if drops_root_volume => RolloutPhase::Waiting,
            // Only the checks change, and a policy defers only restarts.
            _ if !self.restarts_instances(name, &vm.spec) => RolloutPhase::Progressing,
            UpdatePolicy::Rolling | UpdatePolicy::Live => RolloutPhase::Progressing,
            UpdatePolicy::OnRestart => RolloutPhase::OnRestart,
            UpdatePolicy::Manual => RolloutPhase::Waiting,
        };
        // Disk limits protect other VMs, so a rollback must not undo them.
        let last_good = VmSpec { disk_limits: vm.spec.disk_limits, ..last_good };
        self.set_rollout(name, Rollout { last_good, started_at: at, phase, reason: String::new(), hold: None });

        if phase == RolloutPhase::Progressing {
            self.record_rollout_event(name, RolloutEvent::Started);
        }
        self.compare_runners(name);
    }

    /// Returns whether any running instance of a VM may have to restart for `spec`.
    pub(super) fn restarts_instances(&self, name: &VmName, spec: &VmSpec) -> bool {
        self.instances_of(name).any(|(id, instance)| {
            let placement = instance.placement.as_ref().filter(|placement| !placement.stopping);
            placement.zip(spec.runners.get(usize::from(id.replica))).is_some_and(|(placement, runner)| {
                // An instance that grows may have to move.
                let grows = !spec.request(placement.sizing_level).fits_in(placement.reserved);
                let is_same = placement.has_runner(runner) && spec.constraints() == placement.constraints;
                grows || !is_same || spec.volumes.is_replicated() != placement.is_replicated
            })
        })
    }

    /// Keeps a VM's rollout if the new spec is the same release, and returns whether it did. So a release that has
    /// failed does not return with a change of priority or replicas.
    fn keep_rollout(&mut self, name: &VmName, before: &VmSpec, spec: &VmSpec) -> bool {
        if self.level() < Some(RELEASES_SINCE) {
            return false;
        }
        let Some(rollout) = self.rollouts.get(name) else { return false };

        let is_kept = match rollout.phase {
            // New checks that get no rollout must not end the probation of the same guest.
            RolloutPhase::Probation if !self.rolls_out_checks() => with_checks_of(before, spec).is_same_release(spec),
            RolloutPhase::Probation | RolloutPhase::Halted | RolloutPhase::RollingBack | RolloutPhase::RolledBack => {
                before.is_same_release(spec)
            }
            RolloutPhase::Progressing => before.is_same_release(spec) && before.update_policy == spec.update_policy,
            // A host would refuse the same runners again.
            RolloutPhase::Waiting | RolloutPhase::OnRestart => rollout.hold.is_some() && before.runners == spec.runners,
        };
        if !is_kept {
            return false;
        }

        let mut last_good = rollout.last_good.operated_as(spec);
        // The default of this setting depends on the release's checks, so the good spec keeps its own value unless the
        // setting has changed.
        if before.min_healthy_seconds == spec.min_healthy_seconds {
            last_good.min_healthy_seconds = rollout.last_good.min_healthy_seconds;
        }
        // The settings of a root volume do not fit a spec without one, nor the other way round.
        if last_good.root_volume != spec.root_volume {
            last_good.volumes = rollout.last_good.volumes;
        }
        self.set_rollout(name, Rollout { last_good, ..rollout.clone() });
        true
    }

    /// Applies a rollout step that the leader decided.
    pub(in crate::state) fn step_rollout(
        &mut self,
        name: &VmName,
        began: Timestamp,
        step: &RolloutStep,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let rollout = match self.rollouts.get(name) {
            Some(rollout) if rollout.started_at == began && !rollout.is_idle() => rollout.clone(),
            _ => return Err(Refusal::RolloutFinished { vm: name.clone() }),
        };

        match step {
            RolloutStep::Update(replica) => self.begin_replica_update(&instance(name, *replica), at),
            RolloutStep::Ready(replica) => self.finish_replica_update(&instance(name, *replica), rollout.phase, at),
            RolloutStep::Fail { replica, why } => self.fail_rollout(&instance(name, *replica), rollout, why, at),
            RolloutStep::End if rollout.phase == RolloutPhase::RollingBack => {
                self.record_rollout_event(name, RolloutEvent::RolledBack);
                self.set_rollout(name, Rollout { phase: RolloutPhase::RolledBack, ..rollout });
            }
            RolloutStep::End if rollout.phase == RolloutPhase::Probation => self.end_probation(name),
            RolloutStep::End => self.finish_rollout(name),
        }
        Ok(Reply::Done)
    }

    /// Records that an instance has become ready after its update, in a rollout that is in `phase`.
    fn finish_replica_update(&mut self, id: &InstanceId, phase: RolloutPhase, at: Timestamp) {
        let Some(instance) = self.instances.get(id) else { return };
        let ReplicaPhase::Updating(UpdateStart { prior_restarts, .. }) = instance.replica_phase() else { return };

        let restarts = instance.placement.as_ref().map_or(0, |placement| placement.restarts);
        let has_probation = phase == RolloutPhase::Progressing && self.level() >= Some(RELEASES_SINCE);
        let probation = has_probation.then_some(Probation { since: at, restarts });
        self.set_replica_phase(id, ReplicaPhase::Ready { prior_restarts, probation });
    }

    /// Rolls back the rollout in which the instance `failed` has failed, or halts it if the VM has data.
    fn fail_rollout(&mut self, failed: &InstanceId, rollout: Rollout, why: &str, at: Timestamp) {
        let name = &failed.vm;
        let reason: String = format!("{failed} {why}").chars().take(MAX_REASON_CHARS).collect();

        let declared = self.vm(name).map(|vm| vm.spec);
        let has_data = declared.iter().chain([&rollout.last_good]).any(|spec| self.may_change_data(spec));
        let keeps_guests = declared.is_some_and(|spec| self.changes_only_checks(name, &rollout.last_good, &spec));
        if has_data && !keeps_guests && !self.adds_unused_root_volume(name, &rollout) {
            self.record_rollout_event(name, RolloutEvent::Halted { why: reason.clone() });
            self.set_rollout(name, Rollout { phase: RolloutPhase::Halted, reason, ..rollout });
        } else {
            self.begin_rollback(name, Rollout { reason, ..rollout }, at);
            // The failed instance is not running, so it can be rolled back immediately.
            self.begin_replica_update(failed, at);
        }
    }

    /// Returns whether a release may change data, and so is never left automatically. Below feature level 12, only
    /// volumes count.
    fn may_change_data(&self, spec: &VmSpec) -> bool {
        if self.orders_runners() { spec.has_data() } else { spec.disk_mib > 0 }
    }

    /// Returns whether a user can start or retry this rollout. A rollback may never end, so it can be interrupted.
    pub fn can_resume(&self, rollout: &Rollout) -> bool {
        rollout.is_idle() || (rollout.phase == RolloutPhase::RollingBack && self.level() >= Some(RELEASES_SINCE))
    }

    /// Starts or resumes a rollout at a user's request.
    pub(in crate::state) fn resume_rollout(&mut self, name: &VmName, at: Timestamp) -> Result<Reply, Refusal> {
        let vm = self.vm(name).ok_or_else(|| unknown(name))?;
        let Some(known) = self.rollouts.get(name).filter(|known| self.can_resume(known)).cloned() else {
            return Err(Refusal::NoPendingUpdate { vm: name.clone() });
        };

        if self.is_behind_its_data(name) {
            return Err(Refusal::UpdateGoesBack { vm: name.clone() });
        }

        if known.is_going_back() {
            self.request_runners(name, &vm.spec, at);
        } else if vm.spec.has_data() {
            for (id, runner) in vm.spec.instances(name).zip(&vm.spec.runners) {
                self.confirm_runner(&id, runner);
            }
        }
        self.continue_rollout(name, &vm.spec, known, at);
        Ok(Reply::Done)
    }

    /// Lets a rollout that is idle or rolling back proceed to the `declared` spec.
    pub(super) fn continue_rollout(&mut self, name: &VmName, declared: &VmSpec, known: Rollout, at: Timestamp) {
        if known.phase != RolloutPhase::Halted {
            let has_data = self.may_change_data(declared) || self.may_change_data(&known.last_good);
            let is_final = has_data && !known.is_going_back();
            let next = if is_final { ReplicaPhase::PendingNoRollback } else { ReplicaPhase::Pending };
            self.reset_replica_phases(name, next);
        }

        self.record_rollout_event(name, RolloutEvent::Started);
        let phase = RolloutPhase::Progressing;
        self.set_rollout(name, Rollout { started_at: at, phase, reason: String::new(), hold: None, ..known });
        self.retry_refused(name);

        // Reset the baseline, so that earlier exits do not count against this attempt.
        let tried = self.instances_of(name).filter(|(_, instance)| instance.replica_phase().has_started());
        for id in tried.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.begin_replica_update(&id, at);
        }
    }

    /// Checks whether a user can roll back the VM `name` now. `vm` is its declaration.
    ///
    /// # Errors
    /// Returns the refusal that the request would get.
    pub fn check_rollback(&self, name: &VmName, vm: &Vm) -> Result<(), Refusal> {
        if self.orders_runners() {
            // An absent host may run a later release than the restored state shows, and its report would cancel this.
            self.check_none_absent()?;
        }
        if self.is_behind_its_data(name) {
            return Ok(());
        }

        let rollout = self.rollouts.get(name);
        if let Some(known) = rollout.filter(|known| known.target(&vm.spec) == &known.last_good) {
            let vm = name.clone();
            return Err(if known.hold.is_some() {
                Refusal::NoRollbackTarget { vm }
            } else {
                Refusal::AlreadyRolledBack { vm }
            });
        }
        let has_target = rollout.is_some() || self.previous_specs.contains_key(name);
        if vm.running && has_target { Ok(()) } else { Err(Refusal::NoRollbackTarget { vm: name.clone() }) }
    }

    /// Rolls a VM back to its previous spec at a user's request.
    pub(in crate::state) fn roll_back(&mut self, name: &VmName, at: Timestamp) -> Result<Reply, Refusal> {
        let vm = self.vm(name).ok_or_else(|| unknown(name))?;
        self.check_rollback(name, &vm)?;
        if self.is_behind_its_data(name) {
            // The declared spec is itself the earlier one, and has waited for this request.
            self.request_runners(name, &vm.spec, at);
            self.continue_rollout(name, &vm.spec, self.rollouts[name].clone(), at);
            return Ok(Reply::Done);
        }

        let target = self.rollback_spec(name).expect("the rollback was checked above");
        let last_good = VmSpec { disk_limits: vm.spec.disk_limits, ..target };
        self.request_runners(name, &last_good, at);
        self.retry_refused(name);
        let phase = RolloutPhase::RollingBack;
        self.begin_rollback(name, Rollout { last_good, started_at: at, phase, reason: String::new(), hold: None }, at);
        Ok(Reply::Done)
    }

    pub(super) fn begin_rollback(&mut self, name: &VmName, rollout: Rollout, at: Timestamp) {
        self.reset_replica_phases(name, ReplicaPhase::Pending);
        self.record_rollout_event(name, RolloutEvent::RollingBack { why: rollout.reason.clone() });
        self.set_rollout(name, Rollout { started_at: at, phase: RolloutPhase::RollingBack, ..rollout });
    }

    /// Records a new placement in an on-restart rollout, and completes the rollout if all instances are now updated.
    pub(in crate::state) fn record_rollout_restart(&mut self, id: &InstanceId) {
        if self.rollouts.get(&id.vm).is_none_or(|rollout| rollout.phase != RolloutPhase::OnRestart) {
            return;
        }
        self.set_replica_phase(id, ReplicaPhase::Ready { prior_restarts: 0, probation: None });
        let Some(spec) = self.vm(&id.vm).map(|vm| vm.spec) else { return };
        let is_updated = |(id, one): (&InstanceId, &Instance)| {
            let is_as_declared = |placement: &Placement| placement.matches_spec(id, &spec);
            usize::from(id.replica) >= spec.runners.len()
                || self.is_spare(id)
                || one.placement.as_deref().is_some_and(is_as_declared)
        };
        if self.instances_of(&id.vm).all(is_updated) {
            self.finish_rollout(&id.vm);
        }
    }

    pub(super) fn finish_rollout(&mut self, name: &VmName) {
        let Some(finished) = self.rollouts.remove(name) else { return };
        let Some(vm) = self.vm(name) else { return };
        self.dirty.rollouts.insert(name.clone());
        // A change that was reverted mid-rollout leaves nothing to roll back to.
        if self.is_rollback_target(&finished.last_good, &vm.spec) {
            self.set_previous_spec(name, &finished.last_good);
        }
        let has_probation = self.instances_of(name).any(|(_, instance)| instance.replica_phase().probation().is_some());
        if has_probation && vm.spec.probation_ms() > 0 && !vm.spec.is_same_release(&finished.last_good) {
            self.set_rollout(name, Rollout { phase: RolloutPhase::Probation, ..finished });
        } else {
            self.reset_replica_phases(name, ReplicaPhase::Pending);
        }
        self.record_rollout_event(name, RolloutEvent::Completed);
    }

    /// Deletes the rollout of a VM if it is on probation.
    fn end_probation(&mut self, name: &VmName) {
        if self.rollouts.get(name).is_some_and(|rollout| rollout.phase == RolloutPhase::Probation) {
            self.rollouts.remove(name);
            self.dirty.rollouts.insert(name.clone());
            self.reset_replica_phases(name, ReplicaPhase::Pending);
        }
    }

    fn set_previous_spec(&mut self, name: &VmName, spec: &VmSpec) {
        self.previous_specs.insert(name.clone(), Packed::of(spec));
        self.dirty.previous_specs.insert(name.clone());
    }

    /// Starts updating an instance to its rollout's target spec.
    fn begin_replica_update(&mut self, id: &InstanceId, at: Timestamp) {
        let Some(vm) = self.vm(&id.vm) else { return };
        let Some(rollout) = self.rollouts.get(&id.vm) else { return };
        let target = rollout.target_of(&vm.spec, id.replica);
        let placement = self.placement(id);
        let same_runner = placement.filter(|placement| placement.has_runner_of(target));
        let prior_restarts = same_runner.map_or(0, |placement| placement.restarts);
        let start = UpdateStart { at, prior_restarts, was_placed: placement.is_some() };
        self.set_replica_phase(id, ReplicaPhase::Updating(start));
    }

    pub(super) fn set_rollout(&mut self, name: &VmName, rollout: Rollout) {
        self.rollouts.insert(name.clone(), rollout);
        self.dirty.rollouts.insert(name.clone());
    }

    /// Resets the instances of a VM that are not pending to `next`. With `PendingNoRollback` they never revert
    /// automatically, because their volumes may have changed.
    fn reset_replica_phases(&mut self, name: &VmName, next: ReplicaPhase) {
        let own = self.instances_of(name).filter(|(_, instance)| instance.replica_phase() != ReplicaPhase::Pending);
        for id in own.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.set_replica_phase(&id, next);
        }
    }

    pub(super) fn set_replica_phase(&mut self, id: &InstanceId, replica_phase: ReplicaPhase) {
        self.update_instance(id, |extras| extras.replica_phase = replica_phase);
    }

    pub(super) fn record_rollout_event(&mut self, vm: &VmName, what: RolloutEvent) {
        self.dirty.new_events.push(EventKind::Rollout { vm: vm.clone(), what });
    }
}

fn instance(vm: &VmName, replica: u16) -> InstanceId {
    InstanceId { vm: vm.clone(), replica }
}

#[cfg(test)]
mod tests;
