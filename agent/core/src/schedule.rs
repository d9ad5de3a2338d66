//! The scheduler: the leader's decisions to place, replace and unplace instances, and the reasons that `explain` shows.
//!
//! Unplaced instances are tried by priority and then by name, so equal states give equal decisions. `unfit` and
//! `neighbours` say which nodes are feasible. Among them, the scheduler takes the node that an operator requested, or
//! else the best by `ranking`, then by the strategy in `candidates`, then by ID.
//!
//! Every decision that stops an instance passes the disruption budget; see `budget`. The reasons for such a stop are in
//! `rollouts`, `drains`, `standbys`, `spread`, `preemption` and `sweep`.
//!
//! The leader has other work, such as sending heartbeats. So a [`Pass`] over all unsettled items runs in slices, and
//! each slice sees the effects of the previous ones.

use crate::command::{Command, InstancePhase};
use crate::state::{Placement, SchedulingDecision, State};
use crate::types::{Failover, Generation, NodeId, StorePath, Timestamp};

pub mod admission;
mod budget;
mod candidates;
mod capacity;
mod clock;
mod drain_plan;
mod drains;
mod explain;
mod host_selection;
mod loss;
pub mod migrations;
mod neighbours;
mod new_cluster;
mod pass;
mod placing;
mod preemption;
mod ranking;
mod rebalance;
pub mod reboots;
mod relocation;
mod reserve;
mod rollouts;
mod spread;
mod standbys;
mod start_order;
mod stops;
mod sweep;
mod unfit;

pub use budget::{Budget, Readiness, Shortfall, readiness};
pub use capacity::{Capacity, PlacementChange};
pub use clock::{Clock, ClockMonitor};
pub use drain_plan::{DrainOutcome, DrainedVolumes, drain_plan};
pub use drains::{DrainWait, DrainWaits};
pub use explain::violated_rule;
use host_selection::Search;
pub use loss::{LossEstimate, LossEstimator, Outage};
pub use neighbours::Tenancy;
pub use pass::Pass;
pub use rebalance::rebalance;
pub use relocation::Relocation;
pub use rollouts::{RolloutWait, rollout_wait};
pub use start_order::awaited_vm;
pub use unfit::UnfitReason;

/// The work budget of one slice, in instances and nodes examined. A slice takes a few milliseconds.
pub const SLICE_BUDGET: usize = 500;

/// Returns the decisions that bring the placements closer to the declarations at time `now`.
#[must_use]
pub fn schedule(state: &State, now: Timestamp) -> Vec<Command> {
    Pass::at(now).decide(state, usize::MAX)
}

/// Returns whether a pass may have decisions to make although the state has not changed.
#[must_use]
pub fn depends_on_time(state: &State, clock: Clock) -> bool {
    state.has_active_rollout()
        || state.has_due_tasks(clock.now)
        || state.outdated_instances(None).next().is_some()
        || state.unsettled_standbys(None).next().is_some()
        || state.migrating_instances(None).next().is_some()
        || state.held_instances(None).next().is_some()
        || spread::is_due(state, clock)
        || (state.unplaced_instances(None).next().is_some() && state.settings().scheduling.preemption)
        || (state.unplaced_instances(None).next().is_some() && spread::may_be_waiting(state, clock))
}

/// Returns the node and the runner with which a running instance would start if `decision` stopped it now.
#[must_use]
pub fn prefetch_target(state: &State, decision: &Command) -> Option<(NodeId, StorePath)> {
    let (id, target) = match decision {
        Command::Unplace { instance, .. } | Command::Place { instance, .. } => (instance, None),
        Command::DecideScheduling { instance, decision: SchedulingDecision::Relocate { to, is_live: false, .. } } => {
            (instance, Some(*to))
        }
        _ => return None,
    };
    let placement = state.instances().get(id)?.placement.as_ref()?;
    let runs = matches!(placement.phase, InstancePhase::Running | InstancePhase::Unready | InstancePhase::Paused);
    let is_over = placement.stopping || state.has_outlived_its_epoch(placement);
    if !runs || is_over || !state.is_alive(placement.node) {
        return None;
    }
    let runner = state.desired_spec(id)?.runners.get(usize::from(id.replica))?.clone();
    if matches!(decision, Command::Place { .. }) {
        // The host would fetch the runner itself, but then stop the instance on a check of the budget that is stale.
        return (runner != placement.unit.runner && state.replicas(&id.vm) > 1).then_some((placement.node, runner));
    }
    let node = target.or_else(|| Search::new(state).for_leaving(id))?;
    (node != placement.node).then_some((node, runner))
}

/// Returns whether the node has the lease that a start requires. Without one, the instance is placed again once the
/// old lease has certainly expired.
fn may_change(state: &State, placement: &Placement) -> bool {
    let node = state.nodes().get(&placement.node);
    placement.unit.failover == Failover::Manual || node.is_some_and(|node| node.lease.arming().is_some())
}

fn next(generation: Generation) -> Generation {
    Generation(generation.0 + 1)
}

#[cfg(test)]
mod disk_tests;
#[cfg(test)]
mod maintenance_tests;
#[cfg(test)]
mod overcommit_tests;
#[cfg(test)]
mod policy_tests;
#[cfg(test)]
mod rule_drain_tests;
#[cfg(test)]
mod rule_tests;
#[cfg(test)]
mod shared_storage_tests;
#[cfg(test)]
mod tests;
