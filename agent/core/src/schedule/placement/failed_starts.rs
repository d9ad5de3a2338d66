//! Instances that cannot start on their node, and try another. For guests that start and then exit, see the crash loops
//! in `stops`.

use blixard_model::command::{Command, InstancePhase};
use blixard_model::types::{Exit, InstanceId};

use super::host_selection::Search;
use super::unfit::check_constraints;
use crate::schedule::{LeaderClock, stop_for};
use crate::state::{Instance, Placement, State};

/// How long a host retries a start that fails for an unknown cause, before the instance tries one other host.
const RETRY_MS: u64 = 30 * 1000;

/// Returns the decision to move an instance whose start has failed, if another node can run it.
pub(crate) fn decide(search: &mut Search<'_>, id: &InstanceId, clock: LeaderClock) -> Option<Command> {
    let state = search.state;
    let instance = state.instances().get(id)?;
    let placement = instance.failed_start()?;
    let member = state.nodes().get(&placement.node)?;
    if state.is_outdated(id) || state.runs_everywhere(&id.vm) || !state.is_alive(placement.node) {
        return None;
    }

    // Only a host without the runner has certainly not begun to create the volumes. Any other keeps the instance.
    let has_volumes = placement.request.disk_mib > 0;
    let lacks_runner = state.hosts_without(&placement.unit.runner).contains(&placement.node);
    if has_volumes && !lacks_runner {
        return None;
    }

    let is_host_unfit = lacks_runner
        || check_constraints(member, &placement.constraints, &mut Err).is_err()
        || (state.has_firewall(&id.vm) && state.cannot_filter(placement.node));
    if !is_host_unfit && !should_try_another_host(instance, placement, clock) {
        return None;
    }

    let spec = state.desired_spec(id).filter(|spec| placement.matches_spec(id, spec))?;
    search.reserve_for_moves();
    let to = search.try_out(|search| {
        search.close(placement.node);
        if has_volumes { search.for_new_volumes(id, &spec) } else { search.for_instance(id) }
    });
    if let Some(to) = to {
        search.select(id, to, state.request(&spec));
        return Some(stop_for(state, id, placement, Some(to)));
    }

    // A pending instance holds no capacity, and preemption or `rebalance` can make room for it.
    let is_released = lacks_runner && !has_volumes && may_run_elsewhere(state, placement);
    is_released.then(|| stop_for(state, id, placement, None))
}

/// Returns whether a start that fails for an unknown cause has been retried for long enough, on its first host.
fn should_try_another_host(instance: &Instance, placement: &Placement, clock: LeaderClock) -> bool {
    placement.phase == InstancePhase::Ended(Exit::NotStarted)
        && !instance.transit().follows_failed_start
        && clock.least_elapsed_ms(placement.phase_since) >= RETRY_MS
}

/// Returns whether another reachable node may have the runner of a placement.
#[must_use]
pub fn may_run_elsewhere(state: &State, placement: &Placement) -> bool {
    let lacking = state.hosts_without(&placement.unit.runner);
    state.alive_nodes().any(|node| node != placement.node && !lacking.contains(&node))
}
