//! The scheduler: the leader's decisions to place, replace and unplace instances, and the reasons that `explain` shows.
//!
//! Unplaced instances are tried by priority and then by name, so equal states give equal decisions. Among the feasible
//! nodes, the scheduler prefers the node that an operator requested, then the fewest replicas of the same VM, then the
//! lowest utilisation, then the lowest ID.
//!
//! Every decision that stops an instance passes the disruption budget; see `budget`. The reasons for such a stop are in
//! `rollouts`, `drains`, `standbys` and `spread`.
//!
//! The leader has other work, such as sending heartbeats. So a [`Pass`] over all unsettled items runs in slices, and
//! each slice sees the effects of the previous ones.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::command::{Command, InstancePhase};
use crate::state::{Placement, State};
use crate::types::{Failover, Generation, InstanceId, NodeId, Priority, StorePath, TaskId, Timestamp, VmName};

pub mod admission;
mod budget;
mod capacity;
mod clock;
mod drain_plan;
mod drains;
mod host_selection;
mod loss;
pub mod migrations;
pub mod reboots;
mod rollouts;
mod spread;
mod standbys;
mod stops;
mod unfit;

pub use budget::{Budget, Readiness, Shortfall, readiness};
pub use capacity::{Capacity, PlacementChange};
pub use clock::{Clock, ClockMonitor};
pub use drain_plan::{DrainOutcome, DrainedVolumes, drain_plan};
pub use drains::{DrainWait, DrainWaits};
use host_selection::{InfeasibleCache, Search};
pub use loss::{LossEstimate, LossEstimator};
use rollouts::Rollouts;
pub use rollouts::{RolloutWait, rollout_wait};
use stops::Stops;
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
        || spread::is_due(state, clock)
        || (state.unplaced_instances(None).next().is_some() && spread::may_be_waiting(state, clock))
}

/// One pass over all unsettled items. The caller requests the next decisions once the previous ones are applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pass {
    next: Cursor,
    clock: Clock,
    /// Requests that no node can satisfy.
    infeasible: InfeasibleCache,
    /// The draining nodes whose next eviction is decided.
    drained: BTreeSet<NodeId>,
}

/// The position of a pass: its stage, and the last item that it has examined in that stage.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Cursor {
    Rollouts(Option<VmName>),
    Changed(Option<InstanceId>),
    Provisional(Option<InstanceId>),
    /// All moves are decided.
    Moved,
    Unplaced(Option<(Reverse<Priority>, InstanceId)>),
    /// After the unplaced instances, which need capacity more urgently.
    Standbys(Option<InstanceId>),
    Migrations(Option<InstanceId>),
    /// Tasks that have timed out or are due for removal.
    Due,
    Tasks(Option<TaskId>),
    /// The pass is complete.
    Done,
}

impl Pass {
    /// Creates a pass that starts at `now`.
    pub fn at(now: impl Into<Clock>) -> Self {
        Self {
            next: Cursor::Rollouts(None),
            clock: now.into(),
            infeasible: InfeasibleCache::new(),
            drained: BTreeSet::new(),
        }
    }

    /// Creates a completed pass.
    pub fn finished() -> Self {
        Self { next: Cursor::Done, ..Self::at(Timestamp(0)) }
    }

    /// Sets the time of the next slice, which sees entries that are newer than the start of the pass.
    pub fn set_clock(&mut self, clock: Clock) {
        self.clock = clock;
    }

    pub fn is_finished(&self) -> bool {
        self.next == Cursor::Done
    }

    /// Returns the next decisions, examining about `budget` instances and nodes. Returns nothing while absent members
    /// may be running instances, because a stopped instance could not be started elsewhere.
    #[must_use]
    pub fn decide(&mut self, state: &State, budget: usize) -> Vec<Command> {
        let mut decisions = Vec::new();
        let clock = self.clock;
        let is_idle = || {
            state.is_settled()
                && state.unsettled_standbys(None).next().is_none()
                && state.migrating_instances(None).next().is_none()
                && !state.has_due_tasks(clock.now)
                && !spread::is_due(state, clock)
        };
        if !state.absent().is_empty() || is_idle() {
            *self = Self::finished();
            return decisions;
        }
        let mut search = Search::new(state, std::mem::take(&mut self.infeasible));
        let (mut rollouts, mut stops) = (Rollouts::new(state, clock), Stops::new(state, clock));
        while !self.is_finished() && search.examined < budget {
            search.examined += 1;
            self.next = match &self.next {
                Cursor::Rollouts(after) => match state.next_rollout(after.as_ref()) {
                    Some((vm, rollout)) => {
                        search.examined += state.scheduling_surcharge(vm) * rollout.last_good.runners.len();
                        decisions.extend(rollouts.next(&search.capacity, vm, rollout).ok());
                        Cursor::Rollouts(Some(vm.clone()))
                    }
                    // End the slice, so that the next one sees the new declarations of the replicas just selected.
                    None if !decisions.is_empty() => {
                        self.next = Cursor::Changed(None);
                        break;
                    }
                    None => Cursor::Changed(None),
                },
                Cursor::Changed(after) => match state.outdated_instances(after.as_ref()).next() {
                    Some(id) => {
                        decisions.extend(stops.change(&mut search, &mut self.drained, id));
                        Cursor::Changed(Some(id.clone()))
                    }
                    None if spread::is_due(state, clock) => Cursor::Provisional(None),
                    None => Cursor::Moved,
                },
                Cursor::Provisional(after) => match state.provisional_instances(after.as_ref()).next() {
                    Some(id) => {
                        decisions.extend(stops.spread(&mut search, id, clock));
                        Cursor::Provisional(Some(id.clone()))
                    }
                    None => Cursor::Moved,
                },
                // Searches for moves have reserved capacity for the unplaced instances, which are next.
                Cursor::Moved if search.has_reserved() && !decisions.is_empty() => {
                    self.next = Cursor::Unplaced(None);
                    break;
                }
                Cursor::Moved => {
                    if search.has_reserved() {
                        search = Search::new(state, InfeasibleCache::new());
                    }
                    Cursor::Unplaced(None)
                }
                Cursor::Unplaced(after) => match state.unplaced_instances(after.as_ref()).next() {
                    Some((priority, id)) => {
                        decisions.extend(place(&mut search, id, clock));
                        Cursor::Unplaced(Some((priority, id.clone())))
                    }
                    None => Cursor::Standbys(None),
                },
                Cursor::Standbys(after) => match state.unsettled_standbys(after.as_ref()).next() {
                    Some(id) => {
                        decisions.extend(stops.standby(&mut search, id, clock));
                        Cursor::Standbys(Some(id.clone()))
                    }
                    None => Cursor::Migrations(None),
                },
                Cursor::Migrations(after) => match state.migrating_instances(after.as_ref()).next() {
                    Some(id) => {
                        decisions.extend(migrations::decide(&mut search, id, clock));
                        Cursor::Migrations(Some(id.clone()))
                    }
                    None => Cursor::Due,
                },
                Cursor::Due => {
                    decisions.extend(due_tasks(state, clock.now).take(SLICE_BUDGET));
                    Cursor::Tasks(None)
                }
                Cursor::Tasks(after) => match state.pending_tasks(*after).next() {
                    Some(task) => {
                        let known = state.tasks().get(&task).expect("a queued task exists");
                        let node =
                            state.is_task_eligible(task, clock.now).then(|| search.for_task(&known.spec)).flatten();
                        decisions.extend(node.map(|node| Command::PlaceTask { task, node }));
                        Cursor::Tasks(Some(task))
                    }
                    None => Cursor::Done,
                },
                Cursor::Done => Cursor::Done,
            };
        }
        // Reservations end with the slice, and so does the lack of capacity that they cause.
        if !search.has_reserved() {
            self.infeasible = search.infeasible;
        }
        drop_shared_runners(state, &mut decisions);
        decisions
    }
}

/// Returns the decisions about tasks that have timed out or are due for removal.
fn due_tasks(state: &State, now: Timestamp) -> impl Iterator<Item = Command> {
    let overdue = state.timed_out_tasks(now).chain(state.tasks_started_in_future(now));
    let outdated = state.prunable_tasks(now).map(|task| Command::RemoveTask { task });
    overdue.map(|task| Command::ExpireTask { task }).chain(outdated)
}

/// Keeps only the first placement with each runner. The previous specs of two VMs may have the same one.
fn drop_shared_runners(state: &State, decisions: &mut Vec<Command>) {
    let mut placed = BTreeSet::new();
    decisions.retain(|decision| {
        let Command::Place { instance, .. } = decision else { return true };
        let rollout = state.rollout(&instance.vm).filter(|_| state.uses_previous_spec(instance));
        let runner = rollout.and_then(|rollout| rollout.last_good.runners.get(usize::from(instance.replica)));
        runner.is_none_or(|runner| placed.insert(runner))
    });
}

/// Returns the node and the runner with which a running instance would start if `decision` stopped it now.
#[must_use]
pub fn prefetch_target(state: &State, decision: &Command) -> Option<(NodeId, StorePath)> {
    let (Command::Unplace { instance: id, .. } | Command::Place { instance: id, .. }) = decision else { return None };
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
    let node = Search::new(state, InfeasibleCache::new()).for_leaving(id)?;
    (node != placement.node).then_some((node, runner))
}

/// Returns the decision for an unplaced instance that should run.
fn place(search: &mut Search<'_>, id: &InstanceId, clock: Clock) -> Option<Command> {
    let state = search.state;
    let instance = state.instances().get(id)?;
    let node = search.for_instance(id)?;
    let is_free = || {
        instance.target_node().is_none()
            && state.desired_spec(id).is_some_and(|spec| state.required_node(id, &spec).is_none())
    };
    if search.last_replicas_on(node) > 1 && spread::awaits_other_hosts(state, node, clock) && is_free() {
        return None;
    }
    Some(Command::Place { instance: id.clone(), node, generation: next(instance.generation) })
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
mod shared_storage_tests;
#[cfg(test)]
mod tests;
