//! The invariants of changed checks, and of updates whose guests crash.

use blixard_core::state::RolloutPhase;
use blixard_model::command::{Command, RolloutStep};
use blixard_model::types::{InstanceId, VmName};
use blixard_model::unit::CrashLoop;

use super::invariants::{Invariant, placement};
use super::world::World;

impl World {
    /// Checks a decision against the state in which the leader has made it.
    pub fn check_rollout_decision(&mut self, decision: &Command) {
        match decision {
            Command::Place { instance, .. } => self.check_new_check(instance),
            Command::StepRollout { vm, step: RolloutStep::Ready(replica), .. } => {
                self.check_ready_replica(&InstanceId { vm: vm.clone(), replica: *replica });
            }
            _ => {}
        }
    }

    fn check_new_check(&mut self, id: &InstanceId) {
        let Some((placed, spec)) = placement(&self.state, id).zip(self.state.desired_spec(id)) else { return };
        if placed.has_runner_of(&spec) && placed.unit.ready != spec.ready {
            self.checker.counts.changed_checks += 1;
            let is_selected = self.state.instances()[id].replica_phase().has_started();
            self.checker.require(is_selected, Invariant::ChecksRollOut, || format!("{id} gets a check out of turn"));
        }
    }

    fn check_ready_replica(&mut self, id: &InstanceId) {
        let is_update = self.state.rollout(&id.vm).is_some_and(|rollout| rollout.phase == RolloutPhase::Progressing);
        let Some((placed, spec)) = placement(&self.state, id).zip(self.state.desired_spec(id)) else { return };
        let is_looping = placed.consecutive_exits >= CrashLoop::REPORTED_EXITS && !placed.is_finished();
        let is_wrong = is_update && is_looping && placed.matches_spec(id, &spec);
        self.checker.require(!is_wrong, Invariant::NoCrashLoop, || format!("{id} passes its update in a crash loop"));
    }

    /// Returns whether the update of `name` changes nothing in the guests that it had before.
    pub fn keeps_guests(&self, name: &VmName) -> bool {
        let Some((rollout, vm)) = self.state.rollout(name).zip(self.state.vm(name)) else { return false };
        let last_good = &rollout.last_good;
        last_good.runners.iter().zip(&vm.spec.runners).all(|(earlier, declared)| earlier == declared)
            && last_good.vcpus == vm.spec.vcpus
            && last_good.needs == vm.spec.needs
    }

    /// Checks the outcome of an update of `name` that keeps its guests, and has just failed.
    pub fn check_failed_check(&mut self, name: &VmName) {
        self.checker.counts.failed_checks += 1;
        let is_halted = self.state.rollout(name).is_some_and(|rollout| rollout.phase == RolloutPhase::Halted);
        self.checker.require(!is_halted, Invariant::ChecksRollOut, || format!("{name} has halted for a check"));
    }
}
