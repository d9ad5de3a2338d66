//! The start order: an instance with an `after` list is placed as usual, and then held until those VMs are ready.
//!
//! So its capacity is reserved in the order of priority, whatever it waits for. An instance that stays placed while its
//! host reboots is held again by the entry that records the boot, before which the host starts nothing.

use blixard_model::command::{Command, InstancePhase, SchedulingDecision};
use blixard_model::types::{InstanceId, NodeId, VmName};

use super::neighbours::desired_instances;
use crate::schedule::LeaderClock;
use crate::schedule::maintenance::budget::{ReplicaReadiness, readiness};
use crate::state::{Instance, State};

/// How long after a host's boot older reports of other hosts are not believed. After a power cut, the leader needs a
/// few seconds to notice which of those hosts are down.
const STALE_REPORTS_MS: u64 = 10 * 1000;

/// Returns a VM that a held instance is waiting for.
#[must_use]
pub fn awaited_vm<'a>(state: &'a State, id: &InstanceId, clock: LeaderClock) -> Option<&'a VmName> {
    let placement = state.running_placement(id).filter(|placement| placement.is_held)?;
    unready_vm(state, id, placement.node, clock)
}

/// Returns a VM that an instance would wait for if it were placed on `node` now.
pub(crate) fn unready_vm<'a>(
    state: &'a State,
    id: &InstanceId,
    node: NodeId,
    clock: LeaderClock,
) -> Option<&'a VmName> {
    state.rules(&id.vm)?.after.iter().find(|vm| !is_ready(state, vm, node, clock))
}

/// Returns the decision that lets a held instance start, once it need not or may not wait any longer.
pub(crate) fn decide(state: &State, id: &InstanceId, clock: LeaderClock) -> Option<Command> {
    let placement = state.running_placement(id)?;
    let unready = awaited_vm(state, id, clock).cloned();
    // Neither a jump of the clock nor the time during which the host is down counts.
    let since = state.node_liveness(placement.node).filter(|liveness| liveness.alive)?.since;
    let waited_ms = clock.least_elapsed_ms(placement.phase_since).min(clock.least_elapsed_ms(since));
    if unready.is_some() && waited_ms < state.rules(&id.vm)?.after_timeout_ms() {
        return None;
    }
    let decision = SchedulingDecision::AllowStart { generation: placement.unit.generation, unready };
    Some(Command::DecideScheduling { instance: id.clone(), decision })
}

/// Returns whether an instance on `node` need not wait for `vm`: one replica is ready or has completed, or it is stopped.
fn is_ready(state: &State, vm: &VmName, node: NodeId, clock: LeaderClock) -> bool {
    let Some(spec) = state.vm(vm).filter(|vm| vm.running).map(|vm| vm.spec) else { return true };
    let booted_at = state.nodes().get(&node).and_then(|member| member.booted_at);
    let recent_boot = booted_at.filter(|at| clock.least_elapsed_ms(*at) < STALE_REPORTS_MS);
    let is_ready = |(id, instance): (&InstanceId, &Instance)| match instance.placement.as_deref() {
        None => instance.final_exit(id, &spec).is_some_and(|end| end.exit.is_success()),
        Some(placement) if placement.is_finished() => {
            matches!(placement.phase, InstancePhase::Ended(exit) if exit.is_success())
        }
        Some(placement) => {
            recent_boot.is_none_or(|at| clock.elapsed_ms(placement.phase_since) < clock.elapsed_ms(at))
                && readiness(state, id, &spec, clock) == ReplicaReadiness::Ready
        }
    };
    desired_instances(state, vm).any(is_ready)
}
