//! A node's part in live migrations: starting the target's paused hypervisor, and removing those that must never run.

use blixard_model::command::{Command, MAX_MESSAGE_CHARS};
use blixard_model::migration::{AttemptPhase, Migration, MigrationFailure, MigrationReport};
use blixard_model::types::{Attempt, Failover, InstanceId, NodeId};
use blixard_model::unit::{IncomingGuest, Observed, UnitPhase, VmUnit};

use super::{ChangeReason, KnownAttempts, UnitAction, UnitChange};
use crate::state::State;

/// Returns whether `node` should have a paused hypervisor that waits for a guest.
fn is_receiver(node: NodeId, migration: &Migration) -> bool {
    migration.to == node && matches!(migration.phase, AttemptPhase::Preparing | AttemptPhase::Copying)
}

/// What a migration means for a unit that exists on this node.
pub(super) enum MigrationVerdict {
    /// The usual rules apply.
    Unaffected,
    Keep,
    Discard(Attempt),
}

pub(super) fn verdict(node: NodeId, state: &State, id: &InstanceId, observed: &Observed) -> MigrationVerdict {
    let migration = state.migration(id);
    let Some(attempt) = observed.holds.get(id) else {
        // The GC root of a runner that was fetched for the migration.
        let is_root = observed.vms.get(id).is_some_and(|vm| vm.phase == UnitPhase::Inactive && vm.installed.is_none());
        let is_expected = migration.is_some_and(|migration| is_receiver(node, migration));
        return if is_root && is_expected { MigrationVerdict::Keep } else { MigrationVerdict::Unaffected };
    };
    let own = state.placement(id).filter(|placement| placement.node == node);
    match (migration.filter(|migration| migration.attempt == *attempt), own) {
        // The stop waits until the relay has resumed the guest.
        (Some(_), Some(placement)) if placement.stopping => MigrationVerdict::Unaffected,
        (Some(_), Some(_)) => MigrationVerdict::Keep,
        (Some(migration), None) if is_receiver(node, migration) => MigrationVerdict::Keep,
        _ => MigrationVerdict::Discard(*attempt),
    }
}

/// Returns whether an instance that is placed here must be neither started nor updated, because its guest may be, or
/// may continue, elsewhere. A reboot clears the hold, so the state must count too.
pub(super) fn is_held(state: &State, id: &InstanceId, observed: &Observed) -> bool {
    let is_switching =
        |migration: &Migration| matches!(migration.phase, AttemptPhase::Copying | AttemptPhase::Activating);
    observed.holds.contains_key(id) || state.migration(id).is_some_and(is_switching)
}

/// Returns the actions that start the hypervisors of the guests that are about to arrive.
pub(super) fn receptions(node: NodeId, state: &State, observed: &Observed) -> Vec<UnitAction> {
    let reception = |id: &InstanceId| {
        let migration = state.migration(id).filter(|one| one.to == node && one.phase == AttemptPhase::Preparing)?;
        let mut unit = VmUnit { generation: migration.generation, ..state.running_placement(id)?.unit.clone() };
        let has_lease = unit.failover == Failover::Manual || observed.armed == Some(migration.epoch);
        let attempt = migration.attempt;
        let has_copy = migration.copy.is_some();
        let next_runner = migration.next_runner.clone();
        unit.runner = next_runner.clone().unwrap_or(unit.runner);
        let incoming = IncomingGuest { attempt, booted: migration.booted.clone()?, next_runner, has_copy };
        let change = UnitChange::ReceiveVm(unit, migration.epoch, incoming);
        (has_lease && observed.holds.get(id) != Some(&attempt))
            .then_some(UnitAction { change, reason: ChangeReason::MigratesHere })
    };
    state.migrations_on(node).filter_map(reception).collect()
}

/// Returns the report of a migration whose hypervisor has failed to start on this node, or has exited.
#[must_use]
pub fn report_reception(node: NodeId, state: &State, observed: &Observed, attempts: &KnownAttempts) -> Option<Command> {
    state.migrations_on(node).find_map(|id| {
        let migration = state.migration(id).filter(|migration| is_receiver(node, migration))?;
        let name = id.to_string();
        let vm = observed.vms.get(id);
        let is_started = observed.holds.get(id) == Some(&migration.attempt);
        let exit = vm.and_then(|vm| vm.last_exit).filter(|exit| exit.generation == migration.generation);
        let is_gone = exit.is_some() || vm.is_none_or(|vm| vm.phase == UnitPhase::Inactive);
        let why = match attempts.failures.get(&name) {
            _ if attempts.in_progress.contains(&name) => return None,
            Some(error) => error.clone(),
            None if is_gone && (is_started || migration.phase == AttemptPhase::Copying) => {
                format!("its hypervisor has exited\nhint: see `journalctl -u 'blixard-*@{id}'` there")
            }
            None => return None,
        };
        let why = format!("the target cannot receive the guest: {why}").chars().take(MAX_MESSAGE_CHARS).collect();
        let report = MigrationReport::Failed(MigrationFailure::Error(why));
        Some(Command::ReportMigration { node, instance: id.clone(), attempt: migration.attempt, report })
    })
}
