//! Instances that cannot start on their node, and try another. For guests that start and then exit, see the crash loops
//! in `stops`.

use blixard_model::command::{Command, InstancePhase};
use blixard_model::types::{Exit, InstanceId};

use super::host_selection::Search;
use super::unfit::check_constraints;
use crate::schedule::{Clock, stop_for};
use crate::state::{Placement, State, TRANSIT_SINCE};

/// How long a host retries a start that fails for an unknown cause, before the instance tries one other host.
const RETRY_MS: u64 = 30 * 1000;

/// Returns the decision to move an instance whose start has failed, if another node can run it.
pub(crate) fn decide(search: &mut Search<'_>, id: &InstanceId, clock: Clock) -> Option<Command> {
    let state = search.state;
    let instance = state.instances().get(id)?;
    let placement = instance.failed_start().filter(|_| !state.is_outdated(id) && !state.runs_everywhere(&id.vm))?;
    let member = state.nodes().get(&placement.node).filter(|_| state.is_alive(placement.node))?;
    let runner = &placement.unit.runner;
    let is_recorded = state.level() >= Some(TRANSIT_SINCE);
    let has_volumes = placement.request.disk_mib > 0;
    let lacks_runner = state.hosts_without(runner).contains(&placement.node);
    let is_due = if lacks_runner {
        true
    } else if has_volumes {
        // Only a host without the runner has certainly not begun to create them.
        false
    } else if check_constraints(member, &placement.constraints, &mut Err).is_err()
        || (state.has_firewall(&id.vm) && state.cannot_filter(placement.node))
    {
        true
    } else {
        is_recorded
            && placement.phase == InstancePhase::Ended(Exit::NotStarted)
            && !instance.transit().follows_failed_start
            && clock.least_elapsed_ms(placement.phase_since) >= RETRY_MS
    };
    let spec = is_due.then(|| state.desired_spec(id))?.filter(|spec| placement.matches_spec(id, spec))?;
    search.reserve_for_moves();
    let to = search.try_out(|search| {
        search.close(placement.node);
        if has_volumes { search.for_new_volumes(id, &spec) } else { search.for_instance(id) }
    });
    let Some(to) = to else {
        // A pending instance holds no capacity, and preemption or `rebalance` can make room for it.
        let is_released = lacks_runner && !has_volumes && may_run_elsewhere(state, placement);
        return is_released.then(|| stop_for(state, id, placement, None));
    };
    search.select(id, to, state.request(&spec));
    Some(stop_for(state, id, placement, Some(to)))
}

/// Returns whether another reachable node may have the runner of a placement.
#[must_use]
pub fn may_run_elsewhere(state: &State, placement: &Placement) -> bool {
    let lacking = state.hosts_without(&placement.unit.runner);
    state.alive_nodes().any(|node| node != placement.node && !lacking.contains(&node))
}
