//! Numbers the choices of runners for instances with data, so that their hosts can tell a step back from a step forward.
//!
//! A runner gets a new choice whenever it becomes an instance's target through a manifest or a command. An automatic
//! return to the last good spec makes none, so a host refuses it once the data has left that runner. See
//! [`blixard_model::runner_history`].

use blixard_model::command::ManifestOrigin;
use blixard_model::manifest::VmSpec;
use blixard_model::runner_history::{ChoiceNumber, NumberedManifest, RUNNER_HISTORY_SINCE, RunnerChoice};
use blixard_model::types::{Hash, InstanceId, StorePath, Timestamp, VmName};
use serde::{Deserialize, Serialize};

use super::vms::{RunnerKey, key_of};
use crate::state::{ReplicaPhase, State, Vm};

/// The number of choices that an instance keeps: enough for its last good runner after a few interrupted updates.
const MAX_CHOICES: usize = 4;

/// The latest choices of an instance's runners, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(in crate::state) struct RunnerChoices(Vec<(RunnerKey, RunnerChoice)>);

impl RunnerChoices {
    fn of(&self, runner: &StorePath) -> Option<RunnerChoice> {
        if self.0.is_empty() {
            return None;
        }
        let key = key_of(runner.as_str());
        self.0.iter().find(|(known, _)| *known == key).map(|(_, choice)| *choice)
    }

    fn set(&mut self, runner: &StorePath, choice: RunnerChoice) {
        let key = key_of(runner.as_str());
        self.0.retain(|(known, _)| *known != key);
        self.0.push((key, choice));
        self.0.drain(..self.0.len().saturating_sub(MAX_CHOICES));
    }
}

impl State {
    /// Returns how `runner` was chosen for an instance. An unknown choice is older than any other.
    pub fn runner_choice(&self, id: &InstanceId, runner: &StorePath) -> RunnerChoice {
        let extras = self.instances.get(id).and_then(|instance| instance.extras.as_ref());
        extras.and_then(|extras| extras.choices.of(runner)).unwrap_or_default()
    }

    /// Returns whether runners are chosen in order, and hosts hold updates.
    pub fn orders_runners(&self) -> bool {
        self.level() >= Some(RUNNER_HISTORY_SINCE)
    }

    /// Returns the current manifest with its number. A worker knows that too.
    pub fn numbered_manifest(&self) -> Option<NumberedManifest> {
        self.cluster.as_ref()?.current_manifest
    }

    /// Numbers the manifest `hash`, which is about to become current, and returns the choice of its runners.
    pub(super) fn choose_manifest(&mut self, hash: Hash, from: &ManifestOrigin, at: Timestamp) -> RunnerChoice {
        if !self.orders_runners() {
            return RunnerChoice::default();
        }

        let choice = match *from {
            // A restore has lost this manifest. It keeps its place among the others, and nobody has asked for it again.
            ManifestOrigin::Host { number, .. } if self.is_lost_manifest(number) => {
                RunnerChoice { number, is_asked: false, is_confirmed: false }
            }
            // This may be a new installation of an old configuration, so it must not outrank what the absent hosts bring.
            // It still follows the current manifest, which a further restore could otherwise put after it.
            ManifestOrigin::Host { activated: false, .. } if !self.absent().is_empty() => {
                let current = self.numbered_manifest().map_or_default(|current| current.number);
                RunnerChoice { number: ChoiceNumber(current.0.saturating_add(1)), ..RunnerChoice::default() }
            }
            ManifestOrigin::Host { activated: false, .. } => {
                RunnerChoice { is_asked: false, ..self.request_choice(at) }
            }
            _ => self.request_choice(at),
        };

        self.number_manifest(hash, choice.number);
        choice
    }

    /// Records the number of the current manifest.
    pub(super) fn number_manifest(&mut self, hash: Hash, number: ChoiceNumber) {
        self.raise_choice_number(number);
        let cluster = self.cluster.as_mut().expect("this command is applied only after the bootstrap");
        cluster.current_manifest = Some(NumberedManifest { hash, number });
        self.dirty.cluster = true;
    }

    /// Returns whether a manifest with this number was current later than the one that is current now.
    pub(super) fn is_lost_manifest(&self, number: ChoiceNumber) -> bool {
        number > self.numbered_manifest().map_or_default(|current| current.number)
    }

    /// Returns a new choice that a user has asked for.
    ///
    /// Its number is at least the time in milliseconds, so that it also exceeds those that a restore has lost. If the
    /// clock is too far behind for that, a host refuses the choice and reports the number to exceed.
    pub(super) fn request_choice(&mut self, at: Timestamp) -> RunnerChoice {
        if !self.orders_runners() {
            return RunnerChoice::default();
        }
        let number = ChoiceNumber(self.counters.choice.0.saturating_add(1).max(at.0));
        self.raise_choice_number(number);
        RunnerChoice { number, is_asked: true, is_confirmed: false }
    }

    /// Makes all later choices exceed those that a restore at the time `at` has lost, even if the clock then jumps back.
    pub(in crate::state) fn advance_choices(&mut self, at: Timestamp) {
        if self.orders_runners() {
            self.raise_choice_number(ChoiceNumber(at.0));
        }
    }

    pub(super) fn raise_choice_number(&mut self, number: ChoiceNumber) {
        if number > self.counters.choice {
            self.counters.choice = number;
            self.dirty.counters = true;
        }
    }

    /// Like [`Self::set_vm`], and records `choice` for each instance that gets another runner as its target.
    pub(super) fn declare_vm(&mut self, name: &VmName, vm: Option<&Vm>, choice: RunnerChoice, at: Timestamp) {
        if !self.orders_runners() || !vm.is_some_and(|vm| vm.spec.has_data()) {
            return self.set_vm(name, vm, at);
        }

        let before = self.target_spec(name).filter(VmSpec::has_data).map_or_default(|spec| spec.runners);
        self.set_vm(name, vm, at);
        let after = self.target_spec(name).expect("the VM was just declared");
        for (id, runner) in after.instances(name).zip(&after.runners) {
            if before.get(usize::from(id.replica)) != Some(runner) {
                self.update_instance(&id, |extras| extras.choices.set(runner, choice));
            }
        }
    }

    /// Lets the next placements of a VM without data use the spec of a lost manifest, whatever its update policy. Its
    /// instances may have had that spec before the restore, and no history would show it.
    pub(super) fn skip_restored_spec(&mut self, name: &VmName) {
        let is_stateless = self.rollouts.get(name).is_some_and(|rollout| !rollout.last_good.has_data())
            && self.vm(name).is_some_and(|vm| !vm.spec.has_data());
        if is_stateless {
            for id in self.instances_of(name).map(|(id, _)| id.clone()).collect::<Vec<_>>() {
                self.set_replica_phase(&id, ReplicaPhase::PendingNoRollback);
            }
        }
    }

    /// Records that a user has asked for the runners of `spec` by a command.
    pub(super) fn request_runners(&mut self, name: &VmName, spec: &VmSpec, at: Timestamp) {
        if self.orders_runners() && spec.has_data() {
            let choice = RunnerChoice { is_confirmed: true, ..self.request_choice(at) };
            for (id, runner) in spec.instances(name).zip(&spec.runners) {
                self.update_instance(&id, |extras| extras.choices.set(runner, choice));
            }
        }
    }

    /// Records that an instance may leave data directories behind for `runner`.
    pub(super) fn confirm_runner(&mut self, id: &InstanceId, runner: &StorePath) {
        let choice = self.runner_choice(id, runner);
        if self.orders_runners() && !choice.is_confirmed {
            self.update_instance(id, |extras| {
                extras.choices.set(runner, RunnerChoice { is_confirmed: true, ..choice });
            });
        }
    }

    /// Returns the spec that a VM's instances converge to.
    fn target_spec(&self, name: &VmName) -> Option<VmSpec> {
        let declared = self.vm(name)?.spec;
        Some(self.rollouts.get(name).map_or(&declared, |rollout| rollout.target(&declared)).clone())
    }
}
