//! The scheduler: the leader's decisions to place, replace and unplace instances, and the reasons that `explain` shows.
//!
//! Unplaced instances are tried by priority and then by name, so equal states give equal decisions. Among the feasible
//! nodes, the scheduler prefers the node that an operator requested, then the fewest replicas of the same VM, then the
//! lowest utilisation, then the lowest ID.
//!
//! Nodes that are drained or removed are emptied incrementally: one instance per node moves at a time, and each VM's
//! `minAvailable` is respected.
//!
//! Changed VMs are also updated incrementally; see `rollouts`.
//!
//! The leader has other work, such as sending heartbeats. So a [`Pass`] over all unsettled items runs in slices, and
//! each slice sees the effects of the previous ones.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::command::{Command, InstancePhase};
use crate::manifest::VmSpec;
use crate::state::{Instance, Placement, State};
use crate::types::{Failover, Generation, InstanceId, NodeId, Priority, StorePath, TaskId, Timestamp, VmName};

mod capacity;
mod drain_plan;
mod host_selection;
mod loss;
pub mod reboots;
mod rollouts;
mod unfit;

pub use capacity::{Capacity, PlacementChange};
pub use drain_plan::{DrainOutcome, drain_plan};
use host_selection::{InfeasibleCache, Search};
pub use loss::{LossEstimate, LossEstimator};
use rollouts::Rollouts;
pub use unfit::UnfitReason;
use unfit::unschedulable_reason;

/// The work budget of one slice, in instances and nodes examined. A slice takes a few milliseconds.
pub const SLICE_BUDGET: usize = 500;

/// Returns the decisions that bring the placements closer to the declarations at time `now`.
#[must_use]
pub fn schedule(state: &State, now: Timestamp) -> Vec<Command> {
    Pass::at(now).decide(state, usize::MAX)
}

/// One pass over all unsettled items. The caller requests the next decisions once the previous ones are applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pass {
    next: Cursor,
    /// The leader's clock at the start of the pass.
    now: Timestamp,
    /// Requests that no node can satisfy.
    infeasible: InfeasibleCache,
}

/// The position of a pass: its stage, and the last item that it has examined in that stage.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Cursor {
    Rollouts(Option<VmName>),
    Changed(Option<InstanceId>),
    Unplaced(Option<(Reverse<Priority>, InstanceId)>),
    /// Tasks that have timed out or are due for removal.
    Due,
    Tasks(Option<TaskId>),
    /// The pass is complete.
    Done,
}

impl Pass {
    /// Creates a pass that starts at `now`.
    pub const fn at(now: Timestamp) -> Self {
        Self { next: Cursor::Rollouts(None), now, infeasible: InfeasibleCache::new() }
    }

    /// Creates a completed pass.
    pub const fn finished() -> Self {
        Self { next: Cursor::Done, now: Timestamp(0), infeasible: InfeasibleCache::new() }
    }

    pub fn is_finished(&self) -> bool {
        self.next == Cursor::Done
    }

    /// Returns the next decisions, examining about `budget` instances and nodes. Returns nothing while absent members
    /// may be running instances, because a stopped instance could not be started elsewhere.
    #[must_use]
    pub fn decide(&mut self, state: &State, budget: usize) -> Vec<Command> {
        let mut decisions = Vec::new();
        if !state.absent().is_empty() || (state.is_settled() && !state.has_due_tasks(self.now)) {
            *self = Self::finished();
            return decisions;
        }
        let (mut search, mut evictions) =
            (Search::new(state, std::mem::take(&mut self.infeasible)), Evictions::default());
        let mut rollouts = Rollouts::new(state, self.now);
        while !self.is_finished() && search.examined < budget {
            search.examined += 1;
            self.next = match &self.next {
                Cursor::Rollouts(after) => match state.next_rollout(after.as_ref()) {
                    Some((vm, rollout)) => {
                        decisions.extend(rollouts.step(&search.capacity, vm, rollout));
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
                        decisions.extend(change(&mut search, &mut evictions, id));
                        Cursor::Changed(Some(id.clone()))
                    }
                    None => Cursor::Unplaced(None),
                },
                Cursor::Unplaced(after) => match state.unplaced_instances(after.as_ref()).next() {
                    Some((priority, id)) => {
                        decisions.extend(place(&mut search, id));
                        Cursor::Unplaced(Some((priority, id.clone())))
                    }
                    None => Cursor::Due,
                },
                Cursor::Due => {
                    let overdue = state.timed_out_tasks(self.now).map(|task| Command::ExpireTask { task });
                    let outdated = state.prunable_tasks(self.now).map(|task| Command::RemoveTask { task });
                    decisions.extend(overdue.chain(outdated).take(SLICE_BUDGET));
                    Cursor::Tasks(None)
                }
                Cursor::Tasks(after) => match state.pending_tasks(*after).next() {
                    Some(task) => {
                        let known = state.tasks().get(&task).expect("a queued task exists");
                        let node =
                            state.is_task_eligible(known, self.now).then(|| search.for_task(&known.spec)).flatten();
                        decisions.extend(node.map(|node| Command::PlaceTask { task, node }));
                        Cursor::Tasks(Some(task))
                    }
                    None => Cursor::Done,
                },
                Cursor::Done => Cursor::Done,
            };
        }
        self.infeasible = search.infeasible;
        decisions
    }
}

/// Returns the decision for a placed instance that differs from its declaration.
fn change(search: &mut Search<'_>, evictions: &mut Evictions, id: &InstanceId) -> Option<Command> {
    let state = search.state;
    let (spec, instance) = (state.desired_spec(id)?, state.instances().get(id)?);
    let placement = instance.placement.as_ref()?;
    let unplace = Command::Unplace { instance: id.clone(), generation: placement.unit.generation };
    if instance.should_move_for_crash_loop() && state.is_alive(placement.node) && search.for_leaving(id).is_some() {
        return Some(unplace);
    }
    match search.capacity.change(state, id, placement, &spec)? {
        PlacementChange::Blocked(_) => None,
        PlacementChange::Restart | PlacementChange::InPlace if state.awaits_update(id) => None,
        PlacementChange::Move(unfit) if state.awaits_update(id) && !unfit.evicts() => None,
        _ if state.has_outlived_its_epoch(placement) => Some(unplace),
        _ if !state.is_alive(placement.node) => None,
        PlacementChange::Move(unfit) if unfit.evicts() && !evictions.begin(state, id, placement.node, &spec) => None,
        // Do not stop an instance for a change that no node has capacity for.
        PlacementChange::Move(unfit) if !unfit.evicts() && search.for_leaving(id).is_none() => None,
        PlacementChange::Move(_) => Some(unplace),
        PlacementChange::Restart | PlacementChange::InPlace if !may_change(state, placement) => None,
        PlacementChange::Restart | PlacementChange::InPlace => {
            let request = spec.request(placement.sizing_level);
            search.take(placement.node, placement.reserved.max(request).saturating_sub(placement.reserved));
            let generation = next(instance.generation);
            Some(Command::Place { instance: id.clone(), node: placement.node, generation })
        }
    }
}

/// Returns the node on which a running instance would start if it were stopped now, and the runner it would use.
#[must_use]
pub fn failover_target(state: &State, id: &InstanceId) -> Option<(NodeId, StorePath)> {
    let placement = state.instances().get(id)?.placement.as_ref()?;
    let runs = matches!(placement.phase, InstancePhase::Running | InstancePhase::Unready | InstancePhase::Paused);
    let is_over = placement.stopping || state.has_outlived_its_epoch(placement);
    if !runs || is_over || !state.is_alive(placement.node) {
        return None;
    }
    let runner = state.desired_spec(id)?.runners.get(usize::from(id.replica))?.clone();
    let node = Search::new(state, InfeasibleCache::new()).for_leaving(id)?;
    (node != placement.node).then_some((node, runner))
}

/// Returns the decision for an unplaced instance that should run.
fn place(search: &mut Search<'_>, id: &InstanceId) -> Option<Command> {
    let generation = next(search.state.instances().get(id)?.generation);
    let node = search.for_instance(id)?;
    Some(Command::Place { instance: id.clone(), node, generation })
}

/// Limits evictions from draining nodes to one per node at a time, and to each VM's unavailability budget.
#[derive(Default)]
struct Evictions {
    /// Whether each node already has an eviction in progress.
    nodes: BTreeMap<NodeId, bool>,
    /// The number of replicas of each VM that the decisions so far evict.
    vms: BTreeMap<VmName, usize>,
}

impl Evictions {
    /// Returns whether this instance may be evicted now, and records the eviction if so.
    fn begin(&mut self, state: &State, id: &InstanceId, node: NodeId, spec: &VmSpec) -> bool {
        let is_stopping = |id: &InstanceId| {
            let placement = state.instances().get(id).and_then(|instance| instance.placement.as_ref());
            placement.is_some_and(|placement| placement.stopping)
        };
        let of_node = self.nodes.entry(node).or_insert_with(|| state.placed_on(node).any(is_stopping));
        if *of_node {
            return false;
        }
        let of_vm = self.vms.entry(id.vm.clone()).or_default();
        *of_node = unavailable_replicas(state, id, node).count() + *of_vm < spec.max_unavailable();
        *of_vm += usize::from(*of_node);
        *of_node
    }
}

/// Returns the unavailable replica that blocks the eviction of `id`, if the VM's unavailability budget is exhausted.
#[must_use]
pub fn eviction_blocker<'a>(state: &'a State, id: &InstanceId) -> Option<&'a InstanceId> {
    let here = state.instances().get(id)?.placement.as_ref()?.node;
    unavailable_replicas(state, id, here).nth(state.desired_spec(id)?.max_unavailable() - 1)
}

/// Returns the VM's other replicas that should run but are down, or are not ready after an update. Replicas that can
/// only run on `here` do not count, and none counts while no node is schedulable: they could stall the drain.
fn unavailable_replicas<'a>(state: &'a State, id: &InstanceId, here: NodeId) -> impl Iterator<Item = &'a InstanceId> {
    let is_any_open = state.nodes().values().any(|node| unschedulable_reason(node).is_none());
    let can_return = move |other| {
        is_any_open && state.desired_spec(other).is_some_and(|spec| state.required_node(other, &spec) != Some(here))
    };
    let others = state.instances_of(&id.vm).filter(move |(other, _)| *other != id);
    others
        .filter(move |(other, instance)| is_unavailable(state, other, instance) && can_return(other))
        .map(|(other, _)| other)
}

/// Returns whether a replica that should run is down or not ready.
fn is_unavailable(state: &State, id: &InstanceId, instance: &Instance) -> bool {
    instance.placement.as_ref().is_none_or(|placement| {
        let is_up = placement.is_finished()
            || (!matches!(placement.phase, InstancePhase::Starting | InstancePhase::Unready | InstancePhase::Paused)
                && !state.is_updating(id, instance));
        placement.stopping || !is_up || !state.is_alive(placement.node)
    })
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
mod overcommit_tests;
#[cfg(test)]
mod tests;
