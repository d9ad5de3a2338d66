//! What would happen to the instances of a node if it failed now.
//!
//! The estimate runs the scheduler's own searches in the scheduler's order, and then undoes them. It copies the state
//! only if the loss would cancel a removal, so the estimates for all nodes cost about one search per instance.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use blixard_model::types::{Failover, InstanceId, NodeId, Resources, VmName};

use super::preemption;
use crate::lease::is_frozen_without;
use crate::membership::Voters;
use crate::schedule::LeaderClock;
use crate::schedule::maintenance::budget::DisruptionBudgets;
use crate::schedule::placement::capacity::Room;
use crate::schedule::placement::host_selection::Search;
use crate::schedule::placement::neighbours::{PlacementRole, dependents, desired_instances};
use crate::schedule::placement::unfit::{PlacementRequest, UnfitReason, check_capacity};
use crate::schedule::placement::{batch, placing};
use crate::state::{FailoverState, ManualFailoverReason, Placement, QueueOrder, State};

/// Maximum number of instances per lost node for which the most nearly suitable node is named.
const MAX_DETAILS: usize = 8;

/// The effects of the loss of one node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LossEstimate {
    /// The instances that would start on another node.
    pub moved: Vec<(InstanceId, NodeId)>,
    /// The instances that would stay down.
    pub outages: Vec<(InstanceId, Outage)>,
}

/// Why an instance would stay down. A node with its reason is the one that comes closest.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outage {
    /// It has manual failover. Without a reason, it would get automatic failover at its next placement.
    Manual(Option<ManualFailoverReason>),
    /// No reachable standby has all its writes.
    NoCurrentCopy,
    NoCapacity(Option<(NodeId, UnfitReason)>),
    /// No node would do, even if it were empty.
    NoEligibleHost(Option<(NodeId, UnfitReason)>),
    /// It would be stopped for this instance, and then fit nowhere.
    Preempted(InstanceId),
    /// It would have a node, but failover would be frozen until an operator resumes it.
    Frozen,
    /// It would have a node, but nothing is placed until the members of an earlier cluster epoch have returned.
    AbsentHosts,
}

impl Outage {
    /// Returns whether the instance could fail over, and lacks only a node.
    pub fn is_stranded(&self) -> bool {
        matches!(self, Self::NoCapacity(_) | Self::NoEligibleHost(_) | Self::Preempted(_))
    }

    /// Returns a clause such as "db needs 8192 MiB, gamma has 6100 MiB free".
    pub fn describe(&self, state: &State, id: &InstanceId) -> String {
        let name = if state.replicas(&id.vm) == 1 { id.vm.to_string() } else { id.to_string() };
        let (host, reason) = match self {
            Self::Manual(Some(ManualFailoverReason::Pinned)) => return format!("{name} is pinned to it"),
            Self::Manual(Some(ManualFailoverReason::LocalState)) => {
                return format!("{name} has its only volumes there");
            }
            Self::Manual(None) => return format!("{name} has manual failover until it is restarted"),
            Self::Manual(_) => return format!("{name} has manual failover"),
            Self::NoCurrentCopy => return format!("{name} has no other copy of its volumes that is in sync"),
            Self::Frozen => {
                return format!("{name} waits for `blixard cluster resume`, because failover is then frozen");
            }
            Self::AbsentHosts => return format!("{name} waits until all hosts have rejoined the recovered cluster"),
            Self::Preempted(by) => return format!("{name} is preempted by {by}"),
            Self::NoCapacity(None) => return format!("{name} fits on no other host"),
            Self::NoEligibleHost(None) => return format!("{name} has no other eligible host"),
            Self::NoCapacity(Some((node, reason))) | Self::NoEligibleHost(Some((node, reason))) => {
                (state.name_of(*node), reason)
            }
        };
        match reason {
            UnfitReason::Memory { needs, free, .. } => format!("{name} needs {needs} MiB, {host} has {free} MiB free"),
            UnfitReason::Cpus { needs, free, .. } | UnfitReason::OvercommittedCpus { needs, free, .. } => {
                format!("{name} needs {needs} vCPU{}, {host} has {free} free", if *needs == 1 { "" } else { "s" })
            }
            reason => format!("{name} has no other eligible host ({host}: {reason})"),
        }
    }
}

/// Estimates the loss of each node in turn.
pub struct LossEstimator<'a> {
    search: Search<'a>,
    clock: LeaderClock,
    /// Whether so few nodes are unreachable that no single further loss freezes failover.
    is_far_from_freeze: bool,
}

impl<'a> LossEstimator<'a> {
    pub fn new(state: &'a State, clock: LeaderClock) -> Self {
        let mut search = Search::new(state);
        search.reserve_for_moves();
        let reachable = search.open_rooms().len();
        let is_far_from_freeze =
            state.failover_state() == FailoverState::Enabled && 3 * (state.nodes().len() - reachable + 1) <= reachable;
        Self { search, clock, is_far_from_freeze }
    }

    /// Estimates the loss of the node `gone` alone.
    pub fn estimate(&mut self, gone: NodeId) -> LossEstimate {
        let state = self.search.state;
        if let Some(state) = state.without_removal_of_standby(gone) {
            return LossEstimator::new(&state, self.clock).estimate(gone);
        }
        let mut loss = estimate(&mut self.search, gone, self.clock);
        let keeps_quorum = || !Voters::assumed(state).breaks_quorum(state, |node| node == gone);
        let wait = if !self.is_far_from_freeze && is_frozen_without(state, |node| node == gone) && keeps_quorum() {
            Outage::Frozen
        } else if !state.absent().is_empty() {
            Outage::AbsentHosts
        } else {
            return loss;
        };
        let is_displaced = |id: &InstanceId| state.placed_on(gone).any(|placed| placed == id);
        let waiting = loss.moved.drain(..).filter(|(id, _)| is_displaced(id) && !state.runs_everywhere(&id.vm));
        loss.outages.extend(waiting.map(|(id, _)| (id, wait.clone())));
        loss
    }
}

/// The instances that are waiting for a node, in the scheduler's order.
type Queue = BTreeSet<(QueueOrder, InstanceId)>;

/// Estimates the loss of `gone` once failover proceeds, including the instances for which `search` has selected it.
pub(crate) fn estimate(search: &mut Search<'_>, gone: NodeId, clock: LeaderClock) -> LossEstimate {
    search.try_out(|search| {
        let mut recovery = Recovery::begin(search, gone, clock);
        recovery.place_batch(search);
        recovery.place_one_by_one(search);
        recovery.finish(search)
    })
}

/// The placements that would follow the loss of one node.
struct Recovery<'a> {
    gone: NodeId,
    budget: DisruptionBudgets<'a>,
    queue: Queue,
    /// The instances that the loss stops, directly or by preemption. Only they are part of the estimate.
    affected: BTreeSet<InstanceId>,
    /// The instances that have found no node so far.
    failed: Vec<(QueueOrder, InstanceId)>,
    /// Each victim of a preemption, with the instance for which it stops.
    preempted: Vec<(&'a InstanceId, InstanceId)>,
    victims: BTreeSet<InstanceId>,
    loss: LossEstimate,
}

impl<'a> Recovery<'a> {
    /// Takes the node `gone` out of `search`, and queues its instances.
    fn begin(search: &mut Search<'a>, gone: NodeId, clock: LeaderClock) -> Self {
        let state = search.state;
        search.close(gone);
        search.tentative.failed = Some(gone);

        let mut loss = LossEstimate::default();
        let queue = displace(search, gone, &mut loss);
        let affected = queue.iter().map(|(_, id)| id.clone()).collect();

        let mut budget = DisruptionBudgets::new(state, clock);
        if state.settings().scheduling.preemption {
            for id in state.placed_on(gone) {
                budget.count_as_lost(id);
            }
        }

        Self {
            gone,
            budget,
            queue,
            affected,
            failed: Vec::new(),
            preempted: Vec::new(),
            victims: BTreeSet::new(),
            loss,
        }
    }

    /// Considers the displaced instances together with those that are pending already, as the first pass after a loss
    /// does.
    fn place_batch(&mut self, search: &mut Search<'a>) {
        if self.queue.is_empty() || !batch::is_possible(search) {
            return;
        }

        let pending = search.state.unplaced_instances(None).take(batch::MAX_COST);
        let mut all: Queue = pending.map(|(order, id)| (order, id.clone())).collect();
        all.extend(self.queue.iter().cloned());
        self.record_moves(batch::select(search, all.into_iter(), None));
    }

    /// Seeks a node for each queued instance that has none yet.
    fn place_one_by_one(&mut self, search: &mut Search<'a>) {
        while let Some((order, id)) = self.queue.pop_first() {
            let has_node = search.is_selected(&id) || self.place(search, &id) || self.preempt_for(search, &id);
            if !has_node {
                self.failed.push((order, id));
            }
        }
    }

    /// Selects the node of an instance, and those of its dependents. Returns whether the instance has one.
    fn place(&mut self, search: &mut Search<'a>, id: &InstanceId) -> bool {
        let state = search.state;

        // An instance that is pending already may follow this one, and take the room of a displaced one.
        let is_waiting = |other: &InstanceId| {
            self.affected.contains(other) || (state.is_queued(other) && !state.needs_admission(other))
        };
        let next = self.queue.first().map(|(order, _)| order.priority());
        let Some(group) = placing::select_group(search, id, None, next, is_waiting) else { return false };
        self.record_moves(group);

        // As in the next pass, an instance that follows this one may have a node now.
        for vm in dependents(state, &id.vm) {
            self.queue.extend(self.failed.extract_if(.., |(_, other)| other.vm == *vm));
            self.queue.extend(pending_instances(state, vm));
        }
        true
    }

    /// Gives an instance the room of others, and queues those. Returns whether that was possible.
    fn preempt_for(&mut self, search: &mut Search<'a>, id: &InstanceId) -> bool {
        let state = search.state;
        if !state.settings().scheduling.preemption {
            return false;
        }
        let Some(preemption) = preemption::select(search, &mut self.budget, id, &[], &self.victims) else {
            return false;
        };

        for (victim, placement) in preemption.victims {
            search.release(preemption.node, placement.reserved);
            self.queue.extend(queue_entry(state, victim));
            self.preempted.push((victim, id.clone()));
            self.victims.insert(victim.clone());
            self.affected.insert(victim.clone());
        }

        search.select(id, preemption.node, preemption.request);
        self.record_moves([(id.clone(), preemption.node)]);
        true
    }

    /// Adds those of the selected instances to the estimate that the loss affects.
    fn record_moves(&mut self, selected: impl IntoIterator<Item = (InstanceId, NodeId)>) {
        self.loss.moved.extend(selected.into_iter().filter(|(id, _)| self.affected.contains(id)));
    }

    /// Returns the estimate, with an outage for each affected instance that has found no node.
    fn finish(mut self, search: &mut Search<'a>) -> LossEstimate {
        self.failed.retain(|(_, id)| self.affected.contains(id) && !search.is_selected(id));

        for (count, (_, id)) in self.failed.into_iter().enumerate() {
            let outage = match self.preempted.iter().find(|(victim, _)| **victim == id) {
                Some((_, by)) => Outage::Preempted(by.clone()),
                None if search.state.runs_everywhere(&id.vm) => continue,
                None => why_stranded(search, &id, self.gone, count < MAX_DETAILS),
            };
            self.loss.outages.push((id, outage));
        }
        self.loss
    }
}

/// Returns the instances of `vm` that wait for a node before the loss.
fn pending_instances(state: &State, vm: &VmName) -> Queue {
    let pending = desired_instances(state, vm).filter(|(id, _)| state.is_queued(id) && !state.needs_admission(id));
    pending.filter_map(|(id, _)| queue_entry(state, id)).collect()
}

fn queue_entry(state: &State, id: &InstanceId) -> Option<(QueueOrder, InstanceId)> {
    Some((
        QueueOrder::of(state.instances().get(id)?, &state.desired_spec(id)?, state.settings().scheduling.strategy),
        id.clone(),
    ))
}

/// Returns the instances of `gone` that the scheduler would try to place, and records why the others would wait.
fn displace(search: &mut Search<'_>, gone: NodeId, loss: &mut LossEstimate) -> Queue {
    let state = search.state;
    let arriving: BTreeSet<_> =
        search.tentative.nodes.iter().filter(|(_, node)| **node == gone).map(|(id, _)| id.clone()).collect();
    search.tentative.nodes.retain(|_, node| *node != gone);

    let mut queue = Queue::new();
    for id in state.placed_on(gone).filter(|id| !arriving.contains(*id)).chain(&arriving) {
        search.examined += 1 + state.scheduling_surcharge(&id.vm);

        // An arriving instance gets a new placement, so its current one does not matter.
        let instance = &state.instances()[id];
        let placement = if arriving.contains(id) { None } else { instance.placement.as_deref() };
        if search.is_selected(id) || placement.is_some_and(Placement::is_finished) {
            continue;
        }
        let Some(spec) = state.desired_spec(id) else { continue };

        let failover = match placement {
            Some(placement) => placement.unit.failover,
            None => state.failover(&spec),
        };
        let has_copy =
            state.failover_standby(id).is_some_and(|standby| standby.copy.is_current() && state.is_alive(standby.node));
        let outage = match failover {
            Failover::Manual => Outage::Manual(state.manual_failover_reason(&spec)),
            Failover::Automatic if spec.disk_mib > 0 && !has_copy => Outage::NoCurrentCopy,
            Failover::Automatic => {
                queue.insert((QueueOrder::of(instance, &spec, state.settings().scheduling.strategy), id.clone()));
                continue;
            }
        };

        // An instance of an `everywhere` VM serves its own host, so its loss with that host is no outage.
        if !state.runs_everywhere(&id.vm) {
            loss.outages.push((id.clone(), outage));
        }
    }
    queue
}

/// Returns why an instance finds no node after the loss of `gone`.
///
/// A lack of capacity names the closest node only if `is_detailed`, because that requires a scan of all nodes.
fn why_stranded(search: &mut Search<'_>, id: &InstanceId, gone: NodeId, is_detailed: bool) -> Outage {
    let state = search.state;
    let Some(spec) = state.desired_spec(id) else { return Outage::NoEligibleHost(None) };
    let request = PlacementRequest::of(state, id, &spec);

    let standby = state.failover_standby(id).map(|standby| standby.node);
    if let Some(node) = standby
        && state.nodes()[&node].info.as_ref().is_some_and(|info| info.is_disk_full)
    {
        return Outage::NoEligibleHost(Some((node, UnfitReason::DiskFull)));
    }

    // Among the nodes that would do if they were empty, find the roomiest, and the first that the rules exclude.
    let ranking = search.ranking(id, if standby.is_some() { PlacementRole::Bound } else { PlacementRole::Free }, None);
    let mut roomiest: Option<Room> = None;
    let mut excluded = None;
    search.visit_suitable(&request, Resources::default(), |room, _| {
        if standby.is_some_and(|standby| standby != room.node) {
            return ControlFlow::Continue(());
        }
        if !ranking.neighbours.allows(room.node, ranking.role) {
            excluded.get_or_insert(room.node);
        } else if roomiest.is_none_or(|known| share(room, request.resources) > share(&known, request.resources)) {
            roomiest = Some(*room);
        }
        if roomiest.is_some() && !is_detailed { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });

    match (roomiest, excluded) {
        (Some(room), _) if is_detailed => Outage::NoCapacity(missing_capacity(state, id, request.resources, &room)),
        (Some(_), _) => Outage::NoCapacity(None),
        (None, Some(node)) => {
            let violated = ranking.neighbours.check(node, ranking.role, &mut Err).err();
            Outage::NoEligibleHost(violated.map(|reason| (node, reason)))
        }
        (None, None) => Outage::NoEligibleHost(closest_unfit_node(search, id, &request, gone, standby)),
    }
}

/// Returns the node of `room`, with the resource that it lacks for an instance.
fn missing_capacity(state: &State, id: &InstanceId, needs: Resources, room: &Room) -> Option<(NodeId, UnfitReason)> {
    let info = state.nodes()[&room.node].info.as_ref()?;
    let growth = needs.saturating_sub(state.kept_for(id, room.node));
    let reason = check_capacity(info, needs.cpus, growth, room.available(), &mut Err).err()?;
    Some((room.node, reason))
}

/// Returns the node that comes closest to running an instance, with its reason. If it has a standby, only that counts.
fn closest_unfit_node(
    search: &Search<'_>,
    id: &InstanceId,
    request: &PlacementRequest,
    gone: NodeId,
    standby: Option<NodeId>,
) -> Option<(NodeId, UnfitReason)> {
    let state = search.state;
    let mut first = None;
    for &node in state.nodes().keys() {
        if node == gone || standby.is_some_and(|standby| standby != node) || state.is_witness(node) {
            continue;
        }
        let Err(reason) = search.capacity.check_instance(state, id, node, request, &mut Err) else { continue };

        // A node that lacks only the runner comes closest. If no node lacks the runner, the first is as good as any.
        if matches!(reason, UnfitReason::NoRunner(_)) || request.requirements.scarce_runner.is_none() {
            return Some((node, reason));
        }
        first.get_or_insert((node, reason));
    }
    first
}

/// Returns the part of `request` that a node has available, in thousandths of the scarcest resource.
fn share(room: &Room, request: Resources) -> u64 {
    let free = room.available();
    let part = |free: u64, needed: u64| free.saturating_mul(1000).checked_div(needed).unwrap_or(u64::MAX);
    part(free.memory_mib, request.memory_mib).min(part(free.cpus.into(), request.cpus.into()))
}

#[cfg(test)]
mod tests;
