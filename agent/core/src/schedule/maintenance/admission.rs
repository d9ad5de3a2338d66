//! The leader's checks before it appends a command that stops or starts an instance.
//!
//! A check of the budget is valid only for the state that the command will be applied to. The leader therefore delays
//! such a command while the log has an unapplied entry that concerns the same VM. `apply` does not check the budget,
//! because everything that it computes is part of the stored format.

use std::collections::BTreeMap;

use blixard_model::command::Command;
use blixard_model::refusal::Refusal;
use blixard_model::types::{InstanceId, VmName};

use super::budget::{DisruptionBudgets, Shortfall};
use crate::schedule::placement::neighbours::{Neighbours, PlacementRole, Tentative};
use crate::schedule::placement::unfit::check_constraints;
use crate::schedule::{Capacity, LeaderClock, PlacementChange};
use crate::state::State;

/// The log indexes of the leader's unapplied entries that change what may be stopped.
#[derive(Clone, Debug, Default)]
pub struct InFlight {
    vms: BTreeMap<VmName, u64>,
    /// The last entry that may concern any VM.
    all: Option<u64>,
}

impl InFlight {
    /// Records that `command` was appended at `index`.
    pub fn record(&mut self, index: u64, command: &Command) {
        match command {
            Command::PutVm { name, .. }
            | Command::SetVmRunning { name, .. }
            | Command::RemoveVm { name }
            | Command::RollBackToRelease { vm: name, .. }
            | Command::ControlRollout { vm: name, .. } => _ = self.vms.insert(name.clone(), index),
            Command::OfferManifest { .. }
            | Command::OfferManifestHash { .. }
            | Command::AcceptManifest { .. }
            | Command::RollBackManifest { .. }
            | Command::SetAvailability { .. }
            | Command::RemoveNode { .. }
            | Command::BeginReboots { .. }
            | Command::HaltReboots { .. }
            | Command::RebootNode { .. }
            | Command::DrainVolumes { .. }
            | Command::DrainLive { .. }
            | Command::AcceptDowntime { .. } => self.all = Some(index),
            Command::ReportCopy { instance, .. }
            | Command::ReportMigration { instance, .. }
            | Command::AcceptCopy { instance, .. } => {
                self.vms.insert(instance.vm.clone(), index);
            }
            _ => self.vms.extend(checked_vm(command).map(|vm| (vm.clone(), index))),
        }
    }

    /// Forgets the entries up to `applied`.
    pub fn settle(&mut self, applied: u64) {
        self.vms.retain(|_, index| *index > applied);
        self.all = self.all.filter(|index| *index > applied);
    }

    /// Returns whether `command` must wait until earlier entries are applied.
    pub fn delays(&self, command: &Command) -> bool {
        match command {
            Command::RebootNode { .. } | Command::HaltReboots { why: Some(_) } => self.all.is_some(),
            _ => checked_vm(command).is_some_and(|vm| self.all.is_some() || self.vms.contains_key(vm)),
        }
    }
}

/// Returns the VM whose state the leader examines before it appends `command`.
fn checked_vm(command: &Command) -> Option<&VmName> {
    match command {
        Command::Place { instance, .. }
        | Command::Unplace { instance, .. }
        | Command::Move { instance, .. }
        | Command::MoveVolumes { instance, .. }
        | Command::DecideStandby { instance, .. }
        | Command::Migrate { instance, .. }
        | Command::DecideMigration { instance, .. }
        | Command::DecideScheduling { instance, .. }
        | Command::Restart { instance, .. } => Some(&instance.vm),
        Command::StepRollout { vm, .. } => Some(vm),
        _ => None,
    }
}

/// Checks a user's request to move or restart an instance. Other commands pass.
///
/// # Errors
/// The stop would exceed the disruption budget, or the instance could not start again.
pub fn check_request(state: &State, command: &Command, clock: LeaderClock) -> Result<(), Refusal> {
    let (Command::Move { instance, force: false, .. } | Command::Restart { instance, force: false }) = command else {
        return Ok(());
    };
    let instance = instance.clone();
    let is_restart = matches!(command, Command::Restart { .. });
    if would_stay_down(state, &instance, is_restart) {
        return Err(Refusal::WouldStayDown { instance });
    }
    DisruptionBudgets::new(state, clock).check(&instance).map_err(|shortfall| {
        let Shortfall { ready, min_available, awaited, is_temporary } = shortfall;
        if is_temporary {
            Refusal::ReplicaWarmingUp { instance, awaited }
        } else {
            Refusal::BelowMinAvailable { instance, ready, min_available, awaited }
        }
    })
}

/// Returns whether an instance could not start again, because its spec or its host has changed since it was placed.
fn would_stay_down(state: &State, id: &InstanceId, is_restart: bool) -> bool {
    let Some(placement) = state.placement(id) else { return false };
    let Some(spec) = state.desired_spec(id) else { return false };
    let capacity = Capacity::new(state);
    let fits_here = match capacity.change(state, id, placement, &spec) {
        // `apply` refuses a restart on a drained node.
        Some(PlacementChange::Blocked(unfit) | PlacementChange::Move(unfit)) => unfit.evicts(),
        _ => state
            .nodes()
            .get(&placement.node)
            .is_some_and(|node| check_constraints(node, &spec.constraints(), &mut Err).is_ok()),
    };
    let neighbours = Neighbours::of(state, &Tentative::default(), id);
    let role = if state.required_node(id, &spec).is_some() { PlacementRole::Bound } else { PlacementRole::Free };
    let runner = spec.runners.get(usize::from(id.replica));
    let has_runner = runner.is_none_or(|runner| !state.hosts_without(runner).contains(&placement.node));
    let fits_here = fits_here && has_runner && neighbours.allows(placement.node, role);
    // A move has its own check of the target.
    let fits = !is_restart || fits_here || capacity.explain_if_infeasible(state, id, &spec).is_none();
    !fits || state.start_blocker(id, &spec).is_some()
}
