//! Spreading of replicas after hosts have restarted together.
//!
//! The first host to return would get all replicas. So a second replica briefly waits for the other hosts. If it is
//! placed beside the first one nevertheless, the placement is provisional: it moves once a host with fewer replicas has
//! booted. So does one that has stayed beside another through its host's reboot. For a cluster's first start, see
//! `new_cluster`.

use blixard_model::command::{Command, InstancePhase};
use blixard_model::types::{Availability, InstanceId, NodeId};

use super::new_cluster;
use crate::schedule::maintenance::budget::DisruptionBudgets;
use crate::schedule::placement::host_selection::Search;
use crate::schedule::{LeaderClock, stop_for};
use crate::state::{Instance, Node, Rollout, State};

/// How long after a host's boot a second replica waits for other hosts.
pub(crate) const WAIT_MS: u64 = 30 * 1000;
/// How long after its boot a host receives provisionally placed replicas.
pub(crate) const WINDOW_MS: u64 = 60 * 60 * 1000;

/// Returns whether an instance should wait for another host instead of joining a replica on `node`.
pub(crate) fn awaits_other_hosts(state: &State, node: NodeId, clock: LeaderClock) -> bool {
    let rebooted = state.rolling_reboot().and_then(|reboots| reboots.current);
    let is_returning = |(id, member): (&NodeId, &Node)| {
        let is_away = match member.availability {
            Availability::Active => !state.is_alive(*id) || (member.has_fence() && member.lease.arming().is_none()),
            // A node that still has instances has yet to shut down.
            Availability::Rebooting => Some(*id) != rebooted && state.is_empty(*id),
            Availability::Cordoned | Availability::Draining => false,
        };
        is_away && !member.leaving && *id != node
    };
    has_booted_within(state, node, WAIT_MS, clock) && state.nodes().iter().any(is_returning)
}

/// Returns whether a provisionally placed instance may still move.
pub(crate) fn is_due(state: &State, clock: LeaderClock) -> bool {
    state.provisional_instances(None).next().is_some()
        && state.rolling_reboot().is_none()
        && state.nodes().keys().any(|node| has_booted_within(state, *node, WINDOW_MS, clock))
}

/// Returns whether any host has booted or joined so recently that instances may be waiting for others.
pub(crate) fn may_be_waiting(state: &State, clock: LeaderClock) -> bool {
    // The margin allows for one more pass after the wait has ended.
    state.nodes().keys().any(|node| has_booted_within(state, *node, 2 * WAIT_MS, clock))
        || new_cluster::joined_within(state, 2 * WAIT_MS, clock).next().is_some()
}

/// Returns the decision to move a provisionally placed instance, if that improves the spread.
pub(crate) fn next_move(
    search: &mut Search<'_>,
    budget: &mut DisruptionBudgets<'_>,
    id: &InstanceId,
    clock: LeaderClock,
) -> Option<Command> {
    let state = search.state;
    let placement = state.placement(id)?;
    let beside = state.replicas_on(placement.node, &id.vm);
    let improves =
        |node| has_booted_within(state, node, WINDOW_MS, clock) && state.replicas_on(node, &id.vm) + 1 < beside;
    // Moves are sequential, so that each one sees the spread that the previous one left.
    let is_moving =
        |(_, instance): (_, &Instance)| instance.placement.as_ref().is_none_or(|placement| placement.stopping);
    if placement.phase != InstancePhase::Running
        || !state.is_alive(placement.node)
        || !state.nodes().keys().copied().any(improves)
        || state.rollout(&id.vm).is_some_and(Rollout::is_changing_replicas)
        || state.instances_of(&id.vm).any(is_moving)
        || crate::schedule::placement::start_order::unready_vm(state, id, placement.node, clock).is_some()
    {
        return None;
    }
    budget.check(id).ok()?;
    let to = search.for_leaving(id).filter(|target| improves(*target))?;
    budget.take(id).ok()?;
    Some(stop_for(state, id, placement, Some(to)))
}

fn has_booted_within(state: &State, node: NodeId, limit_ms: u64, clock: LeaderClock) -> bool {
    state.nodes().get(&node).and_then(|member| member.booted_at).is_some_and(|at| clock.elapsed_ms(at) < limit_ms)
}
