//! Decisions about unplaced instances that should run.

use std::collections::BTreeSet;

use super::host_selection::Search;
use super::neighbours::{dependents, desired_instances, share};
use super::unfit::UnfitReason;
use crate::command::Command;
use crate::manifest::VmSpec;
use crate::schedule::Clock;
use crate::schedule::policy::{new_cluster, spread};
use crate::state::State;
use crate::types::{InstanceId, Need, NodeId, Priority};

/// Maximum number of instances that are placed together with an anchor. Any others follow in the next pass.
const MAX_GROUP: usize = 64;
/// How long hosts get to check the needs of a new manifest.
const REPORT_DELAY_MS: u64 = 1000;
/// The same for a private network, which a host must set up first.
const NETWORK_DELAY_MS: u64 = 5000;

/// Selects the node of an instance, and at once those of its dependents that are waiting, before others take their room.
/// The instance comes first in the result, which is `None` if it has no node. `next` is the priority of the next waiting
/// instance: with preemption, a dependent does not overtake one that would then preempt it.
///
/// The result is empty if the instance should wait for hosts that are still booting, for which `clock` is needed.
pub(crate) fn select_group(
    search: &mut Search<'_>,
    id: &InstanceId,
    clock: Option<Clock>,
    next: Option<Priority>,
    is_waiting: impl Fn(&InstanceId) -> bool,
) -> Option<Vec<(InstanceId, NodeId)>> {
    let state = search.state;
    let node = search.for_instance(id)?;
    if (search.last_replicas_on(node) > 1 && awaits_hosts(state, id, node, clock)) || awaits_reports(state, id, clock) {
        return Some(Vec::new());
    }
    let preempting = next.filter(|_| state.settings().scheduling.preemption);
    let mut group = vec![(id.clone(), node)];
    let mut visited = 0;
    while let Some(vms) = group.get(visited).map(|(anchor, _)| dependents(state, &anchor.vm)) {
        visited += 1;
        for vm in vms {
            search.retry(vm);
            if preempting.is_some_and(|next| state.vm(vm).is_some_and(|vm| vm.spec.priority < next)) {
                continue;
            }
            let share = share(state, vm, &group[visited - 1].0.vm);
            let waiting = desired_instances(state, vm).map(|(id, _)| id);
            let waiting: Vec<_> = waiting.filter(|id| is_waiting(id) && !search.is_selected(id)).collect();
            let room = MAX_GROUP.saturating_sub(group.len());
            let selected = waiting.into_iter().take(room).filter_map(|id| Some((id.clone(), search.for_instance(id)?)));
            group.extend(selected.take(share));
        }
    }
    Some(group)
}

/// Returns whether an instance should wait for hosts that are still booting, instead of joining a replica on `node`.
pub(crate) fn awaits_hosts(state: &State, id: &InstanceId, node: NodeId, clock: Option<Clock>) -> bool {
    let is_expected =
        |clock| spread::awaits_other_hosts(state, node, clock) || new_cluster::awaits_hosts(state, id, clock);
    clock.is_some_and(is_expected)
        && state.instances()[id].next_node().is_none()
        && state.desired_spec(id).is_some_and(|spec| state.required_node(id, &spec).is_none())
}

/// Returns whether a new instance should wait for hosts that may be about to report its bridges or secrets. Otherwise
/// the first host to report would get all replicas.
fn awaits_reports(state: &State, id: &InstanceId, clock: Option<Clock>) -> bool {
    let instance = &state.instances()[id];
    let is_within = |delay_ms| clock.is_some_and(|clock| has_new_needs(state, clock, delay_ms));
    let is_lacking = |spec: &VmSpec| {
        let mut hosts = state.alive_nodes().filter_map(|node| state.nodes()[&node].info.as_ref());
        hosts.any(|info| {
            let mut lacking = spec.needs.iter().filter(|need| !info.capabilities.contains(need));
            lacking
                .any(|need| is_within(REPORT_DELAY_MS) || (matches!(need, Need::Network(_)) && info.tunnel.is_some()))
        })
    };
    is_within(NETWORK_DELAY_MS)
        && instance.transit().from.or(instance.next_node()).is_none()
        && state.desired_spec(id).is_some_and(|spec| state.required_node(id, &spec).is_none() && is_lacking(&spec))
}

/// Returns whether the host of a running instance may be about to report what it lacks. Such an instance can wait longer.
pub(crate) fn may_end_soon(state: &State, obstacle: &UnfitReason, clock: Clock) -> bool {
    matches!(obstacle, UnfitReason::Lacks(_)) && has_new_needs(state, clock, 5 * REPORT_DELAY_MS)
}

/// Returns whether an instance may have been postponed for reports. That holds until well after its wait.
pub(crate) fn may_await_reports(state: &State, clock: Clock) -> bool {
    has_new_needs(state, clock, 60 * REPORT_DELAY_MS)
}

fn has_new_needs(state: &State, clock: Clock, age_ms: u64) -> bool {
    !state.needs().is_empty() && state.manifest_applied_at().is_some_and(|at| clock.elapsed_ms(at) < age_ms)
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
