//! Decides whether an instance's data may meet the runner of its placement. Every start and every update passes here,
//! before the running guest is stopped.

use blixard_model::command::Command;
use blixard_model::runner_history::{DataPlace, HoldCause, HoldReport, NextUse, RunnerHistory};
use blixard_model::types::{InstanceId, Need, NodeId};
use blixard_model::unit::{Observed, UnitChange, UnitPhase, VmUnit};

use super::{ChangeReason, UnitAction};
use crate::state::{Placement, State};

/// Returns what this node must examine before it starts or stops anything.
pub fn next_uses(node: NodeId, state: &State) -> impl Iterator<Item = NextUse> {
    state.placed_on(node).filter_map(|id| {
        let placement = state.placement(id)?;
        let place = data_place(state, id, placement)?;
        Some(NextUse { instance: id.clone(), runner: placement.runner_to_admit()?.clone(), place })
    })
}

/// Returns where the history of an instance is stored. It has none without data, or while its data is still arriving.
fn data_place(state: &State, id: &InstanceId, placement: &Placement) -> Option<DataPlace> {
    if !placement.has_data() || state.instances()[id].incoming_copy().is_some() {
        return None;
    }
    if Need::mount_point(&placement.constraints.needs).is_some() {
        return Some(DataPlace::Shared);
    }
    Some(state.volumes_of(id).map_or(DataPlace::Host, |volumes| DataPlace::Volumes(volumes.since)))
}

/// Returns the report of an instance whose runner this node refuses, unless the cluster knows of all.
#[must_use]
pub fn report_hold(node: NodeId, state: &State, observed: &Observed) -> Option<Command> {
    if !state.orders_runners() {
        return None;
    }
    state.placed_on(node).find_map(|id| {
        let placement = state.placement(id)?;
        let report = hold(state, id, placement, observed).filter(|_| !placement.is_refused)?;
        let generation = placement.unit.generation;
        Some(Command::ReportHold { node, instance: id.clone(), generation, report: Box::new(report) })
    })
}

/// Returns why the next runner of a placement must not start.
pub(super) fn hold(state: &State, id: &InstanceId, placement: &Placement, observed: &Observed) -> Option<HoldReport> {
    let runner = placement.runner_to_admit()?;
    let running = running_unit(id, observed);
    if running.is_some_and(|unit| unit.runner == *runner) {
        return None;
    }

    // A unit with another failover mode stops in any case, and a stop that has begun is completed.
    let kept = running.filter(|unit| unit.failover == placement.unit.failover);
    if placement.stopping && kept.is_none() {
        return None;
    }

    // A restore has taken the placement back. That also protects a guest that had no data at the time, or has none.
    let is_outdated = kept.is_some_and(|unit| unit.generation > placement.unit.generation);
    if !is_outdated && !placement.has_data() {
        return None;
    }

    let history = observed.runner_histories.get(id);
    let choice = state.runner_choice(id, runner);
    let is_return = history.is_some_and(|history| history.is_return_to(runner));
    let cause = if is_outdated || history.is_some_and(|history| !history.admits(runner, choice)) {
        HoldCause::EarlierRunner
    } else if state.orders_runners() && !choice.is_confirmed && !is_return {
        let (compared, directory) = observed.unused_directories.get(id)?;
        (compared == runner).then(|| HoldCause::UnusedDirectory(directory.clone()))?
    } else {
        return None;
    };

    Some(HoldReport {
        cause,
        data_runner: history.map(|history| &history.runner).or(running.map(|unit| &unit.runner))?.clone(),
        data_number: history.map_or_default(|history| history.choice.number),
        running: kept.cloned(),
    })
}

/// Returns the action that brings an instance's history up to date with the runner of its placement.
pub(super) fn record(state: &State, id: &InstanceId, placement: &Placement, observed: &Observed) -> Option<UnitAction> {
    if !state.orders_runners() {
        return None;
    }
    let place = data_place(state, id, placement)?;

    let runner = &placement.unit.runner;
    let choice = state.runner_choice(id, runner);
    let needs_change =
        |history: &RunnerHistory| history.admits(runner, choice) && history.after(runner, choice) != *history;
    if !observed.runner_histories.get(id).is_none_or(needs_change) {
        return None;
    }
    let change = UnitChange::RecordRunner(id.clone(), runner.clone(), choice, place);
    Some(UnitAction { change, reason: ChangeReason::RunnerChosen })
}

/// Returns the unit of a guest that is up, or that systemd is restarting.
pub(super) fn running_unit<'a>(id: &InstanceId, observed: &'a Observed) -> Option<&'a VmUnit> {
    let vm = observed.vms.get(id).filter(|vm| matches!(vm.phase, UnitPhase::Starting | UnitPhase::Running))?;
    vm.installed.as_ref()
}
