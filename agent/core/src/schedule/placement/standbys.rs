//! Decisions about standbys: choosing and replacing them, and moving instances to them.

use blixard_model::command::Command;
use blixard_model::manifest::VmSpec;
use blixard_model::replication::{CopyMode, CopyState, Standby, StandbyDecision, VolumeHandover};
use blixard_model::types::{InstanceId, NodeId};

use super::host_selection::Search;
use super::{drain_copies, unfit};
use crate::schedule::maintenance::budget::DisruptionBudgets;
use crate::schedule::{LeaderClock, stop_for};
use crate::state::{Instance, State};

/// Returns the next decision about an instance's standby.
pub(crate) fn decide(
    search: &mut Search<'_>,
    budget: &mut DisruptionBudgets<'_>,
    id: &InstanceId,
    clock: LeaderClock,
) -> Option<Command> {
    let state = search.state;
    let instance = state.instances().get(id).filter(|one| one.volumes().exist && one.incoming_copy().is_none())?;
    let primary = state.volumes_on(id)?;
    let declared = state.volume_spec(id)?;
    search.examined += state.scheduling_surcharge(&id.vm);
    if state.migrates_to_standby(id) {
        return None;
    }

    let Some(standby) = instance.standby() else {
        let is_wanted = declared.volumes.is_replicated() || moves_for_drain(state, id, &declared);
        if !is_wanted || !state.is_alive(primary) {
            return None;
        }
        let node = search.for_standby(id, &declared, primary)?;
        return Some(command(id, StandbyDecision::Assign(node)));
    };

    let (mode, request) = state.standby_terms(id)?;
    let is_lost = is_lost(state, standby, &declared, clock);
    let is_over = match standby.handover {
        Some(_) => {
            is_lost
                || !is_handover_possible(search, id, instance, standby)
                || is_misplaced(search, id, instance, standby)
        }
        None => mode == CopyMode::Move && state.is_alive(primary),
    };
    let falls_back = state.previous_standby(id).is_some() && instance.placement.is_none() && !state.is_alive(primary);
    if is_over || falls_back {
        return Some(command(id, StandbyDecision::Release));
    }

    if is_lost
        && state.is_alive(primary)
        && let Some(node) = search.for_standby(id, &declared, primary)
    {
        return Some(command(id, StandbyDecision::Assign(node)));
    }

    let growth = request.saturating_sub(standby.reserved);
    let changes_mode = standby.mode != state.attainable_mode(id, standby, mode);
    if changes_mode || (standby.reserved != request && state.has_room(standby.node, growth)) {
        search.take(standby.node, growth);
        return Some(command(id, StandbyDecision::Update));
    }

    move_to_standby(search, budget, id, instance, primary, standby)
}

/// Returns the next decision of a move to the standby: the stop of a placed instance, or the promotion of its copy.
fn move_to_standby(
    search: &Search<'_>,
    budget: &mut DisruptionBudgets<'_>,
    id: &InstanceId,
    instance: &Instance,
    primary: NodeId,
    standby: &Standby,
) -> Option<Command> {
    let state = search.state;
    match (instance.placement.as_deref(), standby.handover) {
        (Some(placement), Some(VolumeHandover::Move { force, .. })) if !state.is_migrating(id) => {
            let is_ready = is_ready(standby) && !placement.stopping && search.fits_on_standby(id);
            let can_stop = state.is_alive(primary) || state.has_outlived_its_epoch(placement);
            (is_ready && can_stop && (force || budget.take(id).is_ok())).then(|| stop_for(state, id, placement, None))
        }
        // An instance that should run is promoted by its placement, so only the others need this decision.
        (None, handover) if standby.copy == CopyState::Sealed && !should_run(state, id, instance) => {
            let must_leave = handover.is_some() || state.is_evacuating(primary) || state.is_confirmed_dead(primary);
            (must_leave && is_open(state, standby.node)).then(|| command(id, StandbyDecision::Promote(standby.attempt)))
        }
        _ => None,
    }
}

fn command(id: &InstanceId, decision: StandbyDecision) -> Command {
    Command::DecideStandby { instance: id.clone(), decision }
}

/// Returns whether a running instance may stop in order to start on its standby.
pub(crate) fn is_ready(standby: &Standby) -> bool {
    standby.copy.is_current() || (standby.copy == CopyState::Precopied && standby.faulty_since.is_none())
}

/// Returns whether the drain of an instance's node takes its volumes along.
pub(crate) fn moves_for_drain(state: &State, id: &InstanceId, spec: &VmSpec) -> bool {
    state.placement(id).is_some_and(|placement| {
        let is_requested = spec.volumes.move_on_drain || state.drain_moves_volumes(placement.node);
        is_requested && state.is_evacuating(placement.node) && !placement.stopping && spec.host.is_none()
    })
}

/// Returns whether a move should continue. A stopped instance does not wait for a standby that cannot run it,
/// unless its primary cannot run it either.
fn is_handover_possible(search: &Search<'_>, id: &InstanceId, instance: &Instance, standby: &Standby) -> bool {
    let state = search.state;
    match (instance.placement.as_deref(), standby.handover) {
        (_, Some(VolumeHandover::OlderCopy)) => true,
        (Some(placement), Some(VolumeHandover::Drain)) if !placement.stopping => {
            state.is_evacuating(placement.node) && !state.is_evacuating(standby.node)
        }
        (Some(_), _) => !state.is_evacuating(standby.node),
        (None, _) => {
            let can_stay = instance.volumes_on().is_some_and(|primary| is_open(state, primary));
            !can_stay || !should_run(state, id, instance) || search.fits_on_standby(id)
        }
    }
}

/// Returns whether a drain's copy is on a node where the placement rules will not let its instance start.
fn is_misplaced(search: &mut Search<'_>, id: &InstanceId, instance: &Instance, standby: &Standby) -> bool {
    // No anchor is expected on an unreachable node, but the copy has its own timeout for that.
    standby.handover == Some(VolumeHandover::Drain)
        && search.state.is_alive(standby.node)
        && should_run(search.state, id, instance)
        && !drain_copies::is_allowed(search, id, standby.node)
}

fn should_run(state: &State, id: &InstanceId, instance: &Instance) -> bool {
    state.desired_spec(id).is_some_and(|spec| instance.final_exit(id, &spec).is_none())
}

fn is_open(state: &State, node: NodeId) -> bool {
    state.is_alive(node) && state.nodes().get(&node).is_some_and(|member| unfit::unschedulable_reason(member).is_none())
}

/// Returns whether a standby is dead, unsuitable for the VM, or has been unreachable or faulty for too long.
fn is_lost(state: &State, standby: &Standby, declared: &VmSpec, clock: LeaderClock) -> bool {
    let unreachable =
        state.node_liveness(standby.node).filter(|liveness| !liveness.alive).map(|liveness| liveness.since);
    let is_overdue = |since| clock.least_elapsed_ms(since) >= declared.volumes.standby_timeout_ms();
    let labels = state.node_info(standby.node);
    state.is_confirmed_dead(standby.node)
        || unreachable.into_iter().chain(standby.faulty_since).any(is_overdue)
        || labels.is_some_and(|info| unfit::check_labels(info, &declared.requires, &mut Err).is_err())
}

#[cfg(test)]
mod tests;
