//! Rollouts: the instances of a VM take a changed declaration one after the other, and go back if one doesn't get ready.
//!
//! ```text
//!   declared otherwise ──▶ going ── all instances are ready ──▶ over: no row is left
//!     │                     ▲ │ one doesn't get ready
//!     ▼  a person goes on   │ ├── without volumes ──▶ returning ── all run as before ──▶ returned
//!   waiting, or on restart ─┘ └── with volumes ─────▶ halted
//! ```
//!
//! The last declaration by which all instances ran stays beside the newest one. An instance that is placed anew goes by
//! it until the rollout is over, and a declaration that has failed isn't tried again until it changes. An instance with
//! volumes never goes back by itself, since the newer guest may have changed its data. When a rollout is over, the earlier
//! declaration is kept, for a person who wants it back.
//!
//! The leader takes the steps: see `schedule::rollouts`. Rollouts come with level 3. Before, all instances of a VM are
//! replaced at once.

use serde::{Deserialize, Serialize};

use crate::command::{Reply, RolloutStep};
use crate::manifest::{UpdatePolicy, VmSpec};
use crate::state::packed::Packed;
use crate::state::workload::vms::unknown;
use crate::state::{Happening, Instance, OfRollout, Placement, Refusal, State, Vm, refuse};
use crate::types::{InstanceId, Level, Timestamp, VmName};

/// The level from which changes are rolled out, and restarts are noted.
pub const SINCE: Level = Level(3);

/// Most characters of the reason why a rollout doesn't go on.
const MAX_WHY_CHARS: usize = 500;

/// A change of a VM's declaration that not all of its instances have taken.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Rollout {
    /// The last declaration by which all instances ran.
    pub good: VmSpec,
    /// The beginning of this rollout, which tells it from others of the VM.
    pub began: Timestamp,
    pub phase: RolloutPhase,
    /// The reason why it went no further; empty while nothing is wrong, and where a person wants it so.
    pub why: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RolloutPhase {
    /// A person is to begin it.
    Waiting,
    /// Each instance takes the new declaration when it is placed anew.
    OnRestart,
    Going,
    /// An instance with volumes didn't get ready. All stay as they are.
    Halted,
    /// All instances go back to the earlier declaration, one after the other.
    Returning,
    /// All instances run by the earlier declaration.
    Returned,
}

/// The part of an instance in its VM's rollout.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Turn {
    /// It runs on as it does.
    #[default]
    Awaited,
    /// It runs on as it does. An earlier rollout may have changed its volumes, so it never goes back by itself.
    Passed,
    /// It is to run as the rollout says.
    Taken(Take),
    /// It has got ready since it had its turn. It had ended so often before.
    Ready { ended: u32 },
}

/// An instance as it was when it had its turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Take {
    pub at: Timestamp,
    /// How often it had ended, if it runs on with the same runner.
    pub ended: u32,
    /// Whether it was on any node.
    pub was_placed: bool,
}

impl Turn {
    pub const fn is_taken(self) -> bool {
        matches!(self, Self::Taken(_) | Self::Ready { .. })
    }
}

impl Rollout {
    /// Whether there is no next step until a person decides, or an instance is placed anew.
    pub const fn rests(&self) -> bool {
        !matches!(self.phase, RolloutPhase::Going | RolloutPhase::Returning)
    }

    /// The declaration that all instances are to come to, unless a person decides otherwise.
    pub fn target<'a>(&'a self, declared: &'a VmSpec) -> &'a VmSpec {
        match self.phase {
            RolloutPhase::Returning | RolloutPhase::Returned => &self.good,
            _ => declared,
        }
    }

    /// The declaration to which a replica comes. One that the earlier declaration hasn't goes by the newest.
    pub fn target_of<'a>(&'a self, declared: &'a VmSpec, replica: u16) -> &'a VmSpec {
        let target = self.target(declared);
        if usize::from(replica) < target.runners.len() { target } else { declared }
    }

    /// The declaration by which an instance is placed next.
    pub(in crate::state) fn spec<'a>(&'a self, declared: &'a VmSpec, replica: u16, turn: Turn) -> &'a VmSpec {
        if self.is_good_for(replica, turn) { &self.good } else { declared }
    }

    /// Whether that is the earlier one.
    fn is_good_for(&self, replica: u16, turn: Turn) -> bool {
        let is_new = match self.phase {
            RolloutPhase::OnRestart => true,
            RolloutPhase::Waiting | RolloutPhase::Going | RolloutPhase::Halted => turn != Turn::Awaited,
            RolloutPhase::Returning | RolloutPhase::Returned => false,
        };
        !is_new && usize::from(replica) < self.good.runners.len()
    }
}

impl State {
    /// The rollouts that aren't over, by their VMs.
    pub fn rollouts(&self) -> impl Iterator<Item = (&VmName, &Rollout)> {
        self.rollouts.iter()
    }

    /// The rollout with a next step that is behind the VM that is named.
    pub fn next_rollout(&self, after: Option<&VmName>) -> Option<(&VmName, &Rollout)> {
        self.rolling(after).next().and_then(|vm| self.rollouts.get_key_value(vm))
    }

    /// Whether any rollout has a next step.
    pub fn rolls_out(&self) -> bool {
        self.rolling(None).next().is_some()
    }

    /// Whether an instance has had its turn in a rollout that goes on, and isn't ready yet.
    pub fn is_taking(&self, id: &InstanceId, instance: &Instance) -> bool {
        matches!(instance.turn(), Turn::Taken(_)) && self.rollouts.get(&id.vm).is_some_and(|rollout| !rollout.rests())
    }

    /// Whether an instance is placed next by the declaration before the newest.
    pub fn is_behind(&self, id: &InstanceId) -> bool {
        let turn = self.instances.get(id).map(Instance::turn).unwrap_or_default();
        self.rollouts.get(&id.vm).is_some_and(|rollout| rollout.is_good_for(id.replica, turn))
    }

    /// Whether an instance runs on as it is until it has its turn.
    pub fn awaits_turn(&self, id: &InstanceId) -> bool {
        self.rollouts.contains_key(&id.vm) && self.instances.get(id).is_some_and(|one| !one.turn().is_taken())
    }

    /// Begins a rollout if this change of a VM would restart any of its instances, and ends the one before it.
    pub(in crate::state) fn roll_out(&mut self, name: &VmName, before: Option<&Vm>, vm: Option<&Vm>, at: Timestamp) {
        if before.map(|vm| &vm.spec) == vm.map(|vm| &vm.spec) {
            return;
        }
        let known = self.rollouts.remove(name);
        if known.is_some() {
            self.dirty.rollouts.insert(name.clone());
        }
        if vm.is_none() && self.earlier.remove(name).is_some() {
            self.dirty.earlier.insert(name.clone());
        }
        let (Some(before), Some(vm)) = (before, vm) else { return };
        if self.level() < Some(SINCE) {
            return;
        }
        let has_volumes = before.spec.disk_mib > 0 || vm.spec.disk_mib > 0;
        let all_are_back = known.as_ref().is_some_and(|known| known.phase == RolloutPhase::Returned);
        self.await_turns(name, has_volumes && !all_are_back);
        let good = known.map_or_else(|| before.spec.clone(), |known| known.good);
        let is_restarted = |(id, instance): (&InstanceId, &Instance)| {
            let runner = vm.spec.runners.get(usize::from(id.replica));
            let placement = instance.placement.as_ref().filter(|placement| !placement.stopping);
            placement.is_some_and(|placement| {
                // One that grows may have to move.
                let grows = !vm.spec.request(placement.sized).fits_in(placement.reserved);
                let is_same = runner == Some(&placement.unit.runner) && vm.spec.constraints() == placement.constraints;
                runner.is_some() && (grows || !is_same)
            })
        };
        if !vm.running || !self.instances_of(name).any(is_restarted) {
            if good.runners != vm.spec.runners {
                self.set_earlier(name, &good);
            }
            return;
        }
        let phase = match vm.spec.update_policy.unwrap_or_else(|| self.settings().update_policy) {
            UpdatePolicy::Rolling | UpdatePolicy::Live => RolloutPhase::Going,
            UpdatePolicy::OnRestart => RolloutPhase::OnRestart,
            UpdatePolicy::Manual => RolloutPhase::Waiting,
        };
        self.set_rollout(name, Rollout { good, began: at, phase, why: String::new() });
        if phase == RolloutPhase::Going {
            self.happened_in(name, OfRollout::Begun);
        }
    }

    /// Carries out the leader's next step of a rollout.
    pub(in crate::state) fn step_rollout(
        &mut self,
        name: &VmName,
        began: Timestamp,
        step: &RolloutStep,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let Some(rollout) = self.rollouts.get(name).filter(|known| known.began == began && !known.rests()).cloned()
        else {
            return refuse(format!("this rollout of {name} is over"));
        };
        match step {
            RolloutStep::Turn(replica) => self.take_turn(&instance(name, *replica), at),
            RolloutStep::Ready(replica) => {
                let id = instance(name, *replica);
                if let Some(Turn::Taken(Take { ended, .. })) = self.instances.get(&id).map(Instance::turn) {
                    self.set_turn(&id, Turn::Ready { ended });
                }
            }
            RolloutStep::Fail { replica, why } => {
                let failed = instance(name, *replica);
                let why: String = format!("{failed} {why}").chars().take(MAX_WHY_CHARS).collect();
                let has_volumes = self.vm(name).is_some_and(|vm| vm.spec.disk_mib > 0) || rollout.good.disk_mib > 0;
                if has_volumes {
                    self.happened_in(name, OfRollout::Halted { why: why.clone() });
                    self.set_rollout(name, Rollout { phase: RolloutPhase::Halted, why, ..rollout });
                } else {
                    self.go_back(name, Rollout { why, ..rollout }, at);
                    // It doesn't run, so it needn't wait for its turn.
                    self.take_turn(&failed, at);
                }
            }
            RolloutStep::End if rollout.phase == RolloutPhase::Returning => {
                self.happened_in(name, OfRollout::Returned);
                self.set_rollout(name, Rollout { phase: RolloutPhase::Returned, ..rollout });
            }
            RolloutStep::End => self.finish_rollout(name),
        }
        Ok(Reply::Done)
    }

    pub(in crate::state) fn steer_rollout(
        &mut self,
        name: &VmName,
        back: bool,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        if back { self.roll_back(name, at) } else { self.resume_rollout(name, at) }
    }

    /// A person begins a rollout that rests.
    fn resume_rollout(&mut self, name: &VmName, at: Timestamp) -> Result<Reply, Refusal> {
        let vm = self.vm(name).ok_or_else(|| unknown(name))?;
        let Some(known) = self.rollouts.get(name).filter(|known| known.rests()).cloned() else {
            return refuse(format!("{name} has no update that waits: `blixard explain {name}` shows how it runs"));
        };
        if known.phase != RolloutPhase::Halted {
            let has_volumes = vm.spec.disk_mib > 0 || known.good.disk_mib > 0;
            self.await_turns(name, has_volumes && known.phase != RolloutPhase::Returned);
        }
        self.happened_in(name, OfRollout::Begun);
        self.set_rollout(name, Rollout { began: at, phase: RolloutPhase::Going, why: String::new(), ..known });
        // Earlier ends don't count any more.
        let tried = self.instances_of(name).filter(|(_, instance)| instance.turn().is_taken());
        for id in tried.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.take_turn(&id, at);
        }
        Ok(Reply::Done)
    }

    /// A person has a VM go back to its earlier declaration.
    fn roll_back(&mut self, name: &VmName, at: Timestamp) -> Result<Reply, Refusal> {
        let vm = self.vm(name).ok_or_else(|| unknown(name))?;
        let known = self.rollouts.get(name).cloned();
        if known.as_ref().is_some_and(|known| known.target(&vm.spec) == &known.good) {
            return refuse(format!("{name} goes back already, or has: see `blixard status`"));
        }
        let good = known.map(|known| known.good).or_else(|| self.earlier.get(name).map(Packed::value));
        let Some(good) = good.filter(|_| vm.running) else {
            return refuse(format!(
                "there is no earlier declaration of {name} to go back to, or it is stopped: declare it as it was before"
            ));
        };
        self.go_back(name, Rollout { good, began: at, phase: RolloutPhase::Returning, why: String::new() }, at);
        Ok(Reply::Done)
    }

    fn go_back(&mut self, name: &VmName, rollout: Rollout, at: Timestamp) {
        self.await_turns(name, false);
        self.happened_in(name, OfRollout::Returning { why: rollout.why.clone() });
        self.set_rollout(name, Rollout { began: at, phase: RolloutPhase::Returning, ..rollout });
    }

    /// Notes that an instance was placed anew. That may have been the last one to take a declaration on its restart.
    pub(in crate::state) fn note_restart(&mut self, id: &InstanceId) {
        if self.rollouts.get(&id.vm).is_none_or(|rollout| rollout.phase != RolloutPhase::OnRestart) {
            return;
        }
        self.set_turn(id, Turn::Ready { ended: 0 });
        let Some(spec) = self.vm(&id.vm).map(|vm| vm.spec) else { return };
        let has_taken_it = |(id, one): (&InstanceId, &Instance)| {
            let is_as_declared = |placement: &Placement| placement.is_as_declared(id, &spec);
            usize::from(id.replica) >= spec.runners.len() || one.placement.as_deref().is_some_and(is_as_declared)
        };
        if self.instances_of(&id.vm).all(has_taken_it) {
            self.finish_rollout(&id.vm);
        }
    }

    fn finish_rollout(&mut self, name: &VmName) {
        let now = self.vm(name).map(|vm| vm.spec.runners);
        // A change that was taken back on its way leaves no other guest to go back to.
        if let Some(over) = self.rollouts.remove(name).filter(|over| now.as_ref() != Some(&over.good.runners)) {
            self.set_earlier(name, &over.good);
        }
        self.dirty.rollouts.insert(name.clone());
        self.await_turns(name, false);
        self.happened_in(name, OfRollout::Over);
    }

    fn set_earlier(&mut self, name: &VmName, spec: &VmSpec) {
        self.earlier.insert(name.clone(), Packed::of(spec));
        self.dirty.earlier.insert(name.clone());
    }

    /// Has an instance take the declaration to which its rollout leads.
    fn take_turn(&mut self, id: &InstanceId, at: Timestamp) {
        let (Some(vm), Some(rollout)) = (self.vm(&id.vm), self.rollouts.get(&id.vm)) else { return };
        let runner = rollout.target_of(&vm.spec, id.replica).runners.get(usize::from(id.replica));
        let placement = self.instances.get(id).and_then(|instance| instance.placement.as_ref());
        let runs_on = placement.filter(|placement| Some(&placement.unit.runner) == runner);
        let ended = runs_on.map_or(0, |placement| placement.restarts);
        let take = Take { at, ended, was_placed: placement.is_some() };
        self.set_turn(id, Turn::Taken(take));
    }

    fn set_rollout(&mut self, name: &VmName, rollout: Rollout) {
        self.rollouts.insert(name.clone(), rollout);
        self.dirty.rollouts.insert(name.clone());
    }

    /// Has all instances of a VM await their turns anew. Those that had one have `passed` the way back, if their volumes may
    /// have been changed since.
    fn await_turns(&mut self, name: &VmName, passed: bool) {
        let next = if passed { Turn::Passed } else { Turn::Awaited };
        let own = self.instances_of(name).filter(|(_, instance)| instance.turn() != Turn::Awaited);
        for id in own.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.set_turn(&id, next);
        }
    }

    fn set_turn(&mut self, id: &InstanceId, turn: Turn) {
        if self.instances.get_mut(id).is_some_and(|instance| instance.change(|rest| rest.turn = turn)) {
            self.dirty.instances.insert(id.clone());
        }
    }

    fn happened_in(&mut self, vm: &VmName, what: OfRollout) {
        self.dirty.happened.push(Happening::Rollout { vm: vm.clone(), what });
    }
}

fn instance(vm: &VmName, replica: u16) -> InstanceId {
    InstanceId { vm: vm.clone(), replica }
}

#[cfg(test)]
mod tests;
