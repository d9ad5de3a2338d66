//! The checks of holds: no accident reaches the data, no hold stops a guest or lacks a reason, and each can be resolved.

use std::collections::BTreeMap;

use blixard_core::reconcile::ChangeReason;
use blixard_core::state::RolloutPhase;
use blixard_model::command::{Command, RolloutStep};
use blixard_model::runner_history::HoldCause;
use blixard_model::types::{Generation, InstanceId, NodeId, StorePath};
use blixard_model::unit::UnitChange;
use blixard_testkit::random::Random;

use super::data::Data;
use super::invariants::{Invariant, placement, vm_index};
use super::outcome::fits_nowhere;
use super::releases::{Behaviour, NAMES, Release, Storage, data_directory};
use super::world::World;

/// A release may need a request to go back, a confirmation for its directory, and a start under a manual policy.
const MAX_COMMANDS: usize = 3;

/// The guests that are stopped for updates, each with the generation and the runner that are to follow.
#[derive(Clone, Default)]
pub struct UpdateStops {
    /// The leader has decided to place these elsewhere.
    decided: BTreeMap<InstanceId, (Generation, StorePath)>,
    /// Their hosts have stopped these.
    performed: BTreeMap<InstanceId, (Generation, StorePath)>,
}

fn works(runners: &[StorePath]) -> bool {
    runners.iter().all(|runner| Behaviour::of(runner) == Behaviour::Good)
}

impl World {
    /// Checks what a host has just done to its guests.
    pub fn check_guest_changes(&mut self, host: usize) {
        let node = self.hosts[host].id;
        for action in std::mem::take(&mut self.hosts[host].performed) {
            match action.change {
                UnitChange::StartVm(unit, ..) | UnitChange::UpdateVm(unit, _) => {
                    self.note(|| format!("{node} runs {} with {}", unit.instance, unit.runner));
                    if let Err(invariant) = self.write(&unit.instance, node, &unit.runner) {
                        let data = self.disks.find(&unit.instance, node);
                        self.checker.violate(invariant, || format!("{} runs on {data:?}", unit.runner));
                    }
                }
                UnitChange::StopVm(id) if action.reason == ChangeReason::RunnerChanged => {
                    let unit = &placement(&self.state, &id).expect("it is placed here").unit;
                    let runner = unit.runner.clone();
                    self.update_stops.performed.insert(id.clone(), (unit.generation, runner.clone()));
                    // The update has begun. If another one overtakes it, nobody can tell whether this runner has started.
                    _ = self.write(&id, node, &runner);
                }
                UnitChange::StopVm(id) => {
                    self.update_stops.performed.extend(self.update_stops.decided.remove_entry(&id));
                }
                _ => {}
            }
        }
    }

    /// Records that `runner` has used the data of an instance, or returns the invariant that forbids it.
    fn write(&mut self, id: &InstanceId, node: NodeId, runner: &StorePath) -> Result<(), Invariant> {
        if let Some(data) = self.disks.open(id, node) {
            let request = data.permit(id, runner, &self.intent.requests)?;
            self.checker.counts.returns += u64::from(data.write(runner, request));
        }
        Ok(())
    }

    /// Checks an entry that was applied without a refusal.
    pub fn check_entry_for_holds(&mut self, command: &Command) {
        match command {
            Command::StepRollout { vm, step: RolloutStep::Fail { .. }, .. } if self.keeps_guests(vm) => {
                self.check_failed_check(vm);
            }
            Command::StepRollout { vm, step: RolloutStep::Fail { .. }, .. } => {
                let has_data = self.declared[vm_index(vm)].storage != Storage::None;
                let phase = self.state.rollout(vm).map(|rollout| rollout.phase);
                let what = || format!("the failed update of {vm}, which has data, is {phase:?}");
                self.checker.require(!has_data || phase == Some(RolloutPhase::Halted), Invariant::HaltsWithData, what);
            }
            Command::Unplace { instance, generation, .. } => {
                if placement(&self.state, instance).is_some_and(|placed| !self.state.is_evacuating(placed.node))
                    && let Some(runner) = self.state.desired_runner(instance)
                {
                    self.update_stops.decided.insert(instance.clone(), (Generation(generation.0 + 1), runner));
                }
            }
            Command::SetVmRunning { name, .. } => self.update_stops.decided.retain(|id, _| id.vm != *name),
            Command::ReportHold { instance, report, .. } => {
                let counts = &mut self.checker.counts;
                counts.held_moves += u64::from(self.update_stops.decided.remove(instance).is_some());
                match report.cause {
                    HoldCause::EarlierRunner => counts.earlier_runner_holds += 1,
                    HoldCause::UnusedDirectory(_) => counts.directory_holds += 1,
                }
            }
            _ => {}
        }
    }

    /// Checks, when a host is about to report a hold, that it has not stopped the guest for that very update.
    pub fn check_hold_report(&mut self, command: &Command) {
        let Command::ReportHold { instance, .. } = command else { return };
        let Some(placed) = self.state.running_placement(instance) else { return };
        let held = (placed.unit.generation, placed.unit.runner.clone());
        let was_stopped = self.update_stops.performed.get(instance) == Some(&held);
        let what = || format!("{instance} was stopped for an update that is now held");
        self.checker.require(!was_stopped, Invariant::HoldKeepsRunning, what);
    }

    /// Checks, at rest, that each hold has a cause, and that `status` has a hold for each instance that stays down.
    pub fn check_holds(&mut self) {
        for (vm, name) in NAMES.iter().enumerate() {
            let Some(cause) = self.hold_cause(vm) else {
                let has_guest = |id| self.hosts.iter().any(|host| host.guests.contains_key(id));
                let mut placed =
                    self.state.instances_of(name).filter_map(|(id, _)| Some((id, placement(&self.state, id)?)));
                let down = placed.find(|(id, placed)| !has_guest(id) && !placed.is_finished());
                self.checker
                    .require(down.is_none(), Invariant::Progress, || format!("{down:?} is down without a hold"));
                continue;
            };

            let target = self.target(vm);
            let is_justified = match cause {
                HoldCause::EarlierRunner => self.intent.due[vm].as_ref().is_none_or(|due| due[0] != target[0]),
                HoldCause::UnusedDirectory(_) => {
                    self.disks.last_writers(name).any(|writer| data_directory(writer) != data_directory(&target[0]))
                }
            };
            self.checker.require(is_justified, Invariant::HeldRightly, || format!("{name} is held: {cause:?}"));
        }
    }

    /// Does what `status` advises for each hold and each waiting or halted update, and checks that the chosen release arrives.
    pub fn follow_advice(&mut self, random: &mut Random) {
        for vm in 0..NAMES.len() {
            let mut chosen = self.intent.due[vm].clone();
            for _ in 0..MAX_COMMANDS {
                let rollout = self.state.rollout(&NAMES[vm]);
                let is_idle = rollout.is_some_and(|rollout| rollout.is_idle() && !rollout.is_going_back());
                if let Some(cause) = self.hold_cause(vm) {
                    chosen = Some(self.resolve_hold(vm, &cause, random));
                } else if is_idle && chosen.as_deref().is_some_and(works) {
                    self.append(Command::ControlRollout { vm: NAMES[vm].clone(), back: false });
                } else {
                    break;
                }
                self.come_to_rest(random);
                self.check_holds();
            }

            let cause = self.hold_cause(vm);
            self.checker.require(cause.is_none(), Invariant::HoldResolves, || format!("{} stays held", NAMES[vm]));
            if let Some(chosen) = chosen {
                self.check_arrival(vm, &chosen);
            }
        }
    }

    /// Confirms each update that would leave a data directory behind.
    pub fn confirm_directories(&mut self, random: &mut Random) {
        for (vm, name) in NAMES.iter().enumerate() {
            if let Some(HoldCause::UnusedDirectory(_)) = self.hold_cause(vm) {
                self.append(Command::ControlRollout { vm: name.clone(), back: false });
            }
        }
        self.come_to_rest(random);
    }

    /// Takes one of the two ways out of a hold, and returns the runners that it leads to.
    fn resolve_hold(&mut self, vm: usize, cause: &HoldCause, random: &mut Random) -> Vec<StorePath> {
        self.checker.counts.resolved_holds += 1;
        self.note(|| format!("the operator resolves {cause:?} of {}", NAMES[vm]));
        let held = self.target(vm);
        if random.percent(50) {
            self.append(Command::ControlRollout { vm: NAMES[vm].clone(), back: *cause == HoldCause::EarlierRunner });
            return held;
        }

        let shown = &self.state.update_hold(&NAMES[vm]).expect("the VM is held").data_runner;
        self.declared = self.checker.declared;
        self.declared[vm].release = Release::of(shown);
        self.declare();
        self.declared[vm].release.all_runners().to_vec()
    }

    /// Checks that every replica has run its runner last, unless the release is broken or a replica has no host.
    fn check_arrival(&mut self, vm: usize, runners: &[StorePath]) {
        let state = &self.state;
        let mut desired =
            state.instances_of(&NAMES[vm]).filter(|(id, _)| state.is_desired(id) && !state.is_withheld(id));
        let lacks_host = desired.any(|(id, _)| placement(state, id).is_none() && fits_nowhere(state, id));
        if lacks_host || !works(runners) {
            return;
        }

        self.checker.counts.arrivals += 1;
        let writers = self.writers(vm);
        let behind =
            writers.iter().find(|(id, writer)| runners.get(usize::from(id.replica)).is_some_and(|due| due != writer));
        self.checker.require(behind.is_none(), Invariant::HeldRightly, || format!("{behind:?} lacks {runners:?}"));
    }

    fn hold_cause(&self, vm: usize) -> Option<HoldCause> {
        self.state.update_hold(&NAMES[vm]).map(|hold| hold.cause.clone())
    }

    /// Returns the runners that a VM would get without a hold.
    fn target(&self, vm: usize) -> Vec<StorePath> {
        let declared = self.state.vm(&NAMES[vm]).expect("both VMs are always declared").spec;
        self.state.rollout(&NAMES[vm]).map_or(&declared, |rollout| rollout.target(&declared)).runners.clone()
    }

    /// Returns the placed instances of a VM, each with the runner that has written its data last.
    fn writers(&self, vm: usize) -> Vec<(InstanceId, StorePath)> {
        let mut writers = Vec::new();
        for (id, _) in self.state.instances_of(&NAMES[vm]) {
            let Some(placed) = placement(&self.state, id) else { continue };
            let writer = self.disks.find(id, placed.node).and_then(Data::last_writer);
            writers.extend(writer.map(|writer| (id.clone(), writer.clone())));
        }
        writers
    }
}
