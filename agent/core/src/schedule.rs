//! The scheduler: the leader's decisions to place, replace and unplace instances, and the reasons that `explain` shows.
//!
//! Unplaced instances are tried in their [`QueueOrder`](crate::state::QueueOrder), so equal states give equal decisions.
//! `unfit` and `neighbours` say which nodes are feasible. Among them, the scheduler takes the node that was chosen before
//! the instance stopped, or else the best by `ranking`, then by the `strategy`, then by ID. If that would
//! leave an instance without a node, `batch` looks for a better arrangement.
//!
//! Every decision that stops an instance passes the disruption budget; see `budget`. The reasons for such a stop are in
//! `rollouts`, `drains`, `standbys`, `spread`, `preemption` and `sweep`.
//!
//! The leader has other work, such as sending heartbeats. So a [`Pass`] over all unsettled items runs in slices, and
//! each slice sees the effects of the previous ones.

use blixard_model::command::Command;
use blixard_model::types::{Failover, Generation, InstanceId, NodeId, Timestamp};
use policy::{reports, spread};

use crate::state::{Placement, State};

mod clock;
pub mod floating;
mod job_progress;
pub mod maintenance;
mod pass;
pub mod placement;
mod policy;

pub use clock::{ClockMonitor, LeaderClock};
pub use job_progress::JobProgress;
pub use maintenance::budget::{DisruptionBudgets, ReplicaReadiness, Shortfall, readiness};
pub(crate) use maintenance::drains::eviction_beyond_budget;
pub use maintenance::drains::{DrainWait, DrainWaits};
pub use maintenance::rollouts::{RolloutWait, rollout_wait};
pub use pass::Pass;
pub use placement::capacity::{Capacity, PlacementChange};
pub use placement::explain::{could_ever_run, violated_rule};
pub use placement::failed_starts::may_run_elsewhere;
pub use placement::neighbours::Tenancy;
pub use placement::start_order::awaited_vm;
pub use placement::unfit::UnfitReason;
pub use placement::unfit_standbys::awaited_copies;
pub use policy::loss::{LossEstimate, LossEstimator, Outage};
pub use policy::rebalance::rebalance;
pub use policy::relocation::Relocation;

/// The work budget of one slice, in instances and nodes examined. A slice takes a few milliseconds.
pub const SLICE_BUDGET: usize = 500;

/// Returns the decisions that bring the placements closer to the declarations at time `now`.
#[must_use]
pub fn schedule(state: &State, now: Timestamp) -> Vec<Command> {
    let mut pass = Pass::at(now);
    pass.set_jobs(Vec::new());
    pass.decide(state, usize::MAX)
}

/// Returns whether a pass may have decisions to make although the state has not changed.
#[must_use]
pub fn depends_on_time(state: &State, clock: LeaderClock) -> bool {
    state.has_active_rollout()
        || state.has_due_tasks(clock.now)
        || state.outdated_instances(None).next().is_some()
        || state.unsettled_standbys(None).next().is_some()
        || state.migrating_instances(None).next().is_some()
        || state.held_instances(None).next().is_some()
        || state.failed_starts(None).next().is_some()
        || spread::is_due(state, clock)
        || (state.unplaced_instances(None).next().is_some() && reports::may_be_awaited(state, clock))
        || (state.unplaced_instances(None).next().is_some() && state.settings().scheduling.preemption)
        || (state.unplaced_instances(None).next().is_some() && spread::may_be_waiting(state, clock))
}

/// Returns the decision that stops an instance, and keeps the capacity of the node `to` for it.
fn stop_for(state: &State, id: &InstanceId, placement: &Placement, to: Option<NodeId>) -> Command {
    // The replicas of an `everywhere` VM are interchangeable, and a spare one serves the next host.
    let to = if state.runs_everywhere(&id.vm) { None } else { to };
    Command::Unplace { instance: id.clone(), generation: placement.unit.generation, to }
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
mod tests;
