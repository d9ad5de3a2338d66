//! Decisions about unplaced instances that should run.

use std::collections::BTreeSet;

use blixard_model::command::Command;
use blixard_model::types::{InstanceId, NodeId, Priority};

use super::host_selection::Search;
use super::neighbours::{dependents, desired_instances, share};
use crate::schedule::LeaderClock;
use crate::schedule::policy::{new_cluster, reports, spread};
use crate::state::State;

/// Maximum number of instances that are placed together with an anchor. Any others follow in the next pass.
const MAX_GROUP: usize = 64;

/// Selects the node of an instance, and at once those of its dependents that are waiting, before others take their room.
/// The instance comes first in the result, which is `None` if it has no node. `next` is the priority of the next waiting
/// instance: with preemption, a dependent does not overtake one that would then preempt it.
///
/// The result is empty if the instance should wait for hosts that are still booting, for which `clock` is needed.
pub(crate) fn select_group(
    search: &mut Search<'_>,
    id: &InstanceId,
    clock: Option<LeaderClock>,
    next: Option<Priority>,
    is_waiting: impl Fn(&InstanceId) -> bool,
) -> Option<Vec<(InstanceId, NodeId)>> {
    let state = search.state;
    let node = search.for_instance(id)?;
    if awaits_hosts(state, id, node, search.last_replicas_on(node) > 1, clock) {
        return Some(Vec::new());
    }

    let preempting = if state.settings().scheduling.preemption { next } else { None };

    // The group grows while it is visited, because a dependent may be the anchor of further instances.
    let mut group = vec![(id.clone(), node)];
    let mut anchor = 0;
    while anchor < group.len() {
        for vm in dependents(state, &group[anchor].0.vm) {
            search.retry(vm);
            if let Some(next) = preempting
                && state.vm(vm).is_some_and(|vm| vm.spec.priority < next)
            {
                continue;
            }

            let instances = desired_instances(state, vm).map(|(id, _)| id);
            let mut waiting: Vec<_> = instances.filter(|id| is_waiting(id) && !search.is_selected(id)).collect();
            waiting.truncate(MAX_GROUP.saturating_sub(group.len()));

            let share = share(state, vm, &group[anchor].0.vm);
            group.extend(select_up_to(search, &waiting, share));
        }
        anchor += 1;
    }
    Some(group)
}

/// Selects nodes for `instances` in order, until `limit` of them have one. Returns those.
fn select_up_to(search: &mut Search<'_>, instances: &[&InstanceId], limit: usize) -> Vec<(InstanceId, NodeId)> {
    let mut selected = Vec::new();
    for &id in instances {
        if selected.len() == limit {
            break;
        }
        if let Some(node) = search.for_instance(id) {
            selected.push((id.clone(), node));
        }
    }
    selected
}

/// Returns whether an instance should wait for other hosts, instead of starting on `node`. `is_crowded` is whether it
/// would join another replica there.
pub(crate) fn awaits_hosts(
    state: &State,
    id: &InstanceId,
    node: NodeId,
    is_crowded: bool,
    clock: Option<LeaderClock>,
) -> bool {
    let Some(clock) = clock else { return false };
    let is_host_starting =
        || spread::awaits_other_hosts(state, node, clock) || new_cluster::awaits_hosts(state, id, clock);
    (reports::delay_placement(state, id, is_crowded, clock) || (is_crowded && is_host_starting()))
        && state.instances()[id].next_node().is_none()
        && state.desired_spec(id).is_some_and(|spec| state.required_node(id, &spec).is_none())
}

/// Places the instances that have stopped for a node which can still run them. The capacity that was kept for them
/// appears free from their stop, so this precedes every other decision. Each is examined once, and added to `examined`.
pub(crate) fn place_arrivals(state: &State, examined: &mut BTreeSet<InstanceId>) -> Vec<Command> {
    let stopped = state.instances_in_transit().filter(|id| state.is_queued(id) && !state.needs_admission(id));
    let stopped: Vec<_> = stopped.filter(|id| examined.insert((*id).clone())).take(MAX_GROUP).collect();
    if stopped.is_empty() {
        return Vec::new();
    }
    let mut search = Search::new(state);
    let mut decisions = Vec::new();
    for id in stopped {
        let found = search.try_out(|search| search.for_instance(id));
        if let Some(node) = found.filter(|node| state.instances()[id].next_node() == Some(*node)) {
            search.for_instance(id);
            decisions.push(place(state, id.clone(), node));
        }
    }
    decisions
}

pub(crate) fn place(state: &State, instance: InstanceId, node: NodeId) -> Command {
    let generation = crate::schedule::next(state.instances()[&instance].generation);
    Command::Place { instance, node, generation }
}
