//! Evictions from nodes that are drained, rebooted or removed.
//!
//! Up to `updatesPerHost` instances of a node stop at once: first those that are down anyway, last those that will stay
//! down, and otherwise by priority and size, so that the important ones get the free capacity. An instance that must wait
//! does not hold up the others, but keeps its room if the wait is brief. An instance that no other node can run stops
//! only if an operator has accepted its downtime; see [`drain_plan`](crate::predict::forecast::drain_plan). An instance
//! that can migrate live does so instead.
//!
//! A pass decides one eviction per node, so each decision sees the budget and the capacity that the earlier ones have
//! left. An instance that is stopping counts as if it were on its next node. The decisions therefore do not depend on
//! which guest shuts down first, and equal those of the plan.
//!
//! An instance with an affinity leaves right after its anchor. The instances of `everywhere` VMs may serve the others,
//! so they stop last, and need no other node.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use blixard_model::command::{Command, Downtime, InstancePhase};
use blixard_model::migration::BlockedReason;
use blixard_model::types::{InstanceId, NodeId, VmName};

use super::budget::{DisruptionBudgets, Shortfall};
use super::migrations::{self, DrainMethod};
use super::stop_order;
use crate::schedule::placement::host_selection::Search;
use crate::schedule::placement::neighbours::{anchors, dependents, desired_instances};
use crate::schedule::placement::{drain_copies, standbys, start_order, unfit_standbys};
use crate::schedule::{LeaderClock, stop_for};
use crate::state::{Instance, Placement, State};

/// How long a replica may take to start while the instances that wait for it keep their room.
const BRIEF_START_MS: u64 = 5 * 60 * 1000;

/// Why an instance stays on a node that is being drained.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DrainWait {
    Budget(Shortfall),
    /// No other node can run the instance, and no plan has announced that.
    NoHost,
    /// The copy of the instance's volumes is not ready.
    Copy,
    /// Its migration is in progress, is about to be retried, or waits for that of another instance.
    Migration,
    /// The instance may leave only by a live migration, which is impossible.
    NotLive(BlockedReason),
    /// The instance must be with this VM, which has yet to get another node.
    Anchor(VmName),
    /// The instance would not start on its next node until this VM is ready.
    StartOrder(VmName),
    /// This instance on the same node lists the VM in `after`, and must leave first.
    StopOrder(InstanceId),
    /// The instance's VM runs on every host, and other instances are still on this one.
    Others,
}

/// Returns the next eviction from `node`, if one is allowed now.
pub(crate) fn next_eviction(
    search: &mut Search<'_>,
    budget: &mut DisruptionBudgets<'_>,
    node: NodeId,
    clock: LeaderClock,
) -> Option<Command> {
    let state = search.state;
    let on_node = state.placed_on(node).filter_map(|id| Some((id, state.placement(id)?)));
    let (stopping, mut placed): (Vec<_>, Vec<_>) = on_node.partition(|(_, placement)| placement.stopping);
    let is_at_limit = stopping.len() >= max_stops(state, node);
    if is_at_limit || stopping.iter().any(|(id, _)| has_open_destination(state, id, node)) {
        return None;
    }

    // An instance that has just moved must be allowed to start before a VM of its `after` list stops.
    if state.held_instances(None).any(|id| start_order::decide(state, id, clock).is_some()) {
        return None;
    }

    placed.sort_by_cached_key(|(id, placement)| {
        let priority = Reverse(stop_order::rank(state, &id.vm, placement));
        let awaits_anchor = awaited_anchor(state, id, node).is_some();
        let follows_now = !awaits_anchor && anchors(state, &id.vm).next().is_some();
        (awaits_anchor, !budget.is_down(id), state.accepts_downtime(node, &id.vm), !follows_now, priority)
    });

    let (id, placement, eviction) = choose_eviction(search, budget, placed, clock)?;
    match eviction {
        Eviction::Migrate(to) => Some(migrations::start(search, id, placement, to)),
        Eviction::Stop(to) => {
            budget.take(id).ok()?;
            Some(stop_for(state, id, placement, to))
        }
    }
}

/// Returns how many instances of `node` may be stopping at once.
///
/// An affinity makes a VM leave before its dependents, and the stop order may demand the reverse. With both on a node, the
/// order of the evictions would depend on which guest shuts down first, and no plan could predict the outcome.
fn max_stops(state: &State, node: NodeId) -> usize {
    let mut has_affinity = false;
    let mut has_order = false;
    for id in state.placed_on(node) {
        has_affinity |= anchors(state, &id.vm).next().is_some() || !dependents(state, &id.vm).is_empty();
        has_order |= state.has_start_order(&id.vm) || !stop_order::awaiting_vms(state, &id.vm).is_empty();
    }
    if has_affinity && has_order { 1 } else { state.settings().updates_per_host.0.into() }
}

/// Returns whether the next node of an instance that is stopping on `node` is decided only after its stop. The capacity
/// that is left for further evictions is unknown until then.
fn has_open_destination(state: &State, id: &InstanceId, node: NodeId) -> bool {
    if state.instances()[id].next_node().is_some() {
        return awaited_anchor(state, id, node).is_some();
    }
    let may_preempt = state.settings().scheduling.preemption && !state.runs_everywhere(&id.vm);
    may_preempt && state.desired_spec(id).is_some_and(|spec| state.required_node(id, &spec).is_none())
}

/// Returns the first of the `placed` instances that may leave now, and how it leaves.
fn choose_eviction<'a>(
    search: &mut Search<'_>,
    budget: &mut DisruptionBudgets<'_>,
    placed: Vec<(&'a InstanceId, &'a Placement)>,
    clock: LeaderClock,
) -> Option<(&'a InstanceId, &'a Placement, Eviction)> {
    let state = search.state;
    let mut late = None;
    let mut is_late_turn_taken = false;
    let mut staying_down = Vec::new();
    let mut moving_later = BTreeSet::new();
    let mut is_room_kept = false;
    let mut is_room_kept_for_order = false;
    for (id, placement) in placed {
        match check(search, budget, id, placement, clock) {
            // An instance that stays down would use up the budget, or take the room, of those that can move.
            Ok(Eviction::Stop(None)) if !budget.is_down(id) => staying_down.push((id, placement)),
            Ok(eviction @ Eviction::Stop(_)) if leaves_late(state, &id.vm) && !budget.is_down(id) => {
                if !is_late_turn_taken {
                    late.get_or_insert((id, placement, eviction));
                }
            }
            Ok(eviction) => return Some((id, placement, eviction)),
            // Those that overtake an instance must not take its room, or the outcome would depend on the guests' speed.
            Err(DrainWait::StopOrder(_)) if keep_room(search, id) => {
                is_room_kept_for_order = true;
                let predecessors = stop_order::predecessors(state, &id.vm, placement.node);
                is_late_turn_taken |= predecessors.iter().all(|other| state.running_placement(other).is_none());
            }
            Err(wait) if is_brief(state, id, &wait, clock) => is_room_kept |= keep_room(search, id),
            Err(DrainWait::Copy | DrainWait::Anchor(_)) => _ = moving_later.insert(&id.vm),
            Err(_) => {}
        }
    }
    if late.is_some() || is_room_kept {
        return late;
    }

    // A replica that stays down must serve while the others move.
    staying_down.retain(|(id, _)| !moving_later.contains(&id.vm));

    // An instance that waits for the stop order may be waiting for one that stays down. Those without a start order go
    // after it while any stop is in progress. Otherwise it may be waiting for them indirectly.
    let first = staying_down.first().copied()?;
    let (id, placement) = match staying_down.into_iter().find(|(id, _)| state.has_start_order(&id.vm)) {
        _ if !is_room_kept_for_order => first,
        Some(awaited) => awaited,
        None if state.placed_on(first.1.node).all(|id| state.running_placement(id).is_some()) => first,
        None => return None,
    };
    Some((id, placement, Eviction::Stop(None)))
}

/// Returns whether the instances of `vm` stop only after the others that can move, although they get their room by
/// priority. A VM that others list in `after` may have to wait, and this keeps its place in the order independent of
/// how long. An anchor cannot be late, because its dependents need to know its next node.
fn leaves_late(state: &State, vm: &VmName) -> bool {
    !stop_order::awaiting_vms(state, vm).is_empty() && dependents(state, vm).is_empty()
}

/// Reserves capacity on another node for an instance that must wait. Returns whether there is any.
fn keep_room(search: &mut Search<'_>, id: &InstanceId) -> bool {
    search.is_selected(id) || search.for_leaving(id).is_some()
}

/// Returns whether an instance waits only for the migration of another, or for one that is moving or starting.
fn is_brief(state: &State, id: &InstanceId, wait: &DrainWait, clock: LeaderClock) -> bool {
    let is_coming = |other: &InstanceId| match state.running_placement(other) {
        Some(placement) => {
            matches!(placement.phase, InstancePhase::Starting | InstancePhase::Running)
                && clock.elapsed_ms(placement.placed_at) < BRIEF_START_MS
        }
        None => state.instances().get(other).is_some_and(is_moving),
    };
    match wait {
        DrainWait::Migration => !state.is_migrating(id),
        DrainWait::Budget(shortfall) => shortfall.is_temporary || is_coming(&shortfall.awaited),
        DrainWait::StartOrder(vm) => desired_instances(state, vm).any(|(other, _)| is_coming(other)),
        _ => false,
    }
}

/// Returns whether an instance is stopping in order to start on a node that is already chosen.
fn is_moving(instance: &Instance) -> bool {
    instance.placement.as_ref().is_some_and(|placement| placement.stopping) && instance.next_node().is_some()
}

/// Returns the eviction from `node` that would be next if the disruption budget allowed it.
pub(crate) fn eviction_beyond_budget(state: &State, node: NodeId, clock: LeaderClock) -> Option<Command> {
    next_eviction(&mut Search::new(state), &mut DisruptionBudgets::unlimited(state, clock), node, clock)
}

/// How an instance leaves its node.
enum Eviction {
    Migrate(NodeId),
    /// It stops, and then starts on this node if it has one.
    Stop(Option<NodeId>),
}

/// Checks whether an instance may be evicted now, and reserves its capacity on another node.
fn check(
    search: &mut Search<'_>,
    budget: &mut DisruptionBudgets<'_>,
    id: &InstanceId,
    placement: &Placement,
    clock: LeaderClock,
) -> Result<Eviction, DrainWait> {
    let state = search.state;
    if state.runs_everywhere(&id.vm) && state.placed_on(placement.node).any(|other| !state.runs_everywhere(&other.vm)) {
        return Err(DrainWait::Others);
    }
    let verdict = match migrations::departure(search, id, placement, clock) {
        DrainMethod::Migrate(target) => Ok(Eviction::Migrate(target)),
        DrainMethod::Wait(wait) => Err(wait),
        DrainMethod::Restart => check_stop(search, budget, id, placement, clock).map(Eviction::Stop),
    };
    verdict.map_err(|wait| match (&wait, awaited_anchor(state, id, placement.node)) {
        (DrainWait::NoHost | DrainWait::NotLive(BlockedReason::NoTarget), Some(anchor)) => {
            DrainWait::Anchor(anchor.clone())
        }
        _ => wait,
    })
}

/// Returns a VM that the instance must be with, and that is between two nodes, or on `node` without a next one.
fn awaited_anchor<'a>(state: &'a State, id: &InstanceId, node: NodeId) -> Option<&'a VmName> {
    let is_unsettled = |(_, instance): (_, &Instance)| {
        instance.placement.as_ref().is_none_or(|placed| placed.node == node && !is_moving(instance))
    };
    anchors(state, &id.vm)
        .find(|anchor| !state.runs_everywhere(anchor) && desired_instances(state, anchor).any(is_unsettled))
}

/// Checks whether an instance may stop now. Returns the node that is reserved for it, if it gets one.
fn check_stop(
    search: &mut Search<'_>,
    budget: &mut DisruptionBudgets<'_>,
    id: &InstanceId,
    placement: &Placement,
    clock: LeaderClock,
) -> Result<Option<NodeId>, DrainWait> {
    budget.check(id).map_err(DrainWait::Budget)?;
    if placement.is_finished() {
        return Ok(None);
    }

    // An instance that is down serves nobody. Its predecessors may even be waiting for it to become ready elsewhere.
    let state = search.state;
    if let Some(&first) = stop_order::predecessors(state, &id.vm, placement.node).first()
        && !budget.is_down(id)
    {
        return Err(DrainWait::StopOrder(first.clone()));
    }

    let is_accepted = state.accepts_downtime(placement.node, &id.vm);
    let is_spared = !is_accepted && !placement.is_held && !state.runs_everywhere(&id.vm);
    if is_spared && let Some(vm) = start_order::unready_vm(state, id, placement.node, clock) {
        return Err(DrainWait::StartOrder(vm.clone()));
    }

    let to = search.for_leaving(id);
    if to.is_some() || state.runs_everywhere(&id.vm) {
        return Ok(to);
    }

    // A shutdown accepts all downtime, but has a timeout of its own.
    let is_announced = is_accepted && *state.accepted_downtime(Some(placement.node)) != Downtime::All;
    if !is_announced && awaits_copy(search, id, placement) {
        return Err(DrainWait::Copy);
    }

    // Downtime is accepted for a whole VM, although the plan may have named only another of its replicas.
    let may_wait = !is_announced || state.desired_replicas(&id.vm) > 1;
    if may_wait && drain_copies::will_move(search, id) {
        let is_ready = state.standby(id).is_some_and(standbys::is_ready);
        let anchor = awaited_anchor(state, id, placement.node).filter(|_| is_ready);
        return Err(anchor.map_or(DrainWait::Copy, |anchor| DrainWait::Anchor(anchor.clone())));
    }
    if is_accepted { Ok(None) } else { Err(DrainWait::NoHost) }
}

/// Returns whether an instance will be able to leave with a copy of its volumes.
fn awaits_copy(search: &mut Search<'_>, id: &InstanceId, placement: &Placement) -> bool {
    let state = search.state;
    if state.standby(id).is_some() || placement.request.disk_mib == 0 {
        return search.fits_on_standby(id) || unfit_standbys::replacement(search, id).is_some();
    }
    let spec = state.desired_spec(id).filter(|spec| standbys::moves_for_drain(state, id, spec));
    spec.is_some_and(|spec| search.standby_candidate(id, &spec, placement.node).is_some())
}

/// Explains why instances stay on draining nodes. It examines each VM only once.
pub struct DrainWaits<'a> {
    state: &'a State,
    clock: LeaderClock,
    budget: DisruptionBudgets<'a>,
    search: Option<Search<'a>>,
}

impl<'a> DrainWaits<'a> {
    pub fn new(state: &'a State, clock: LeaderClock) -> Self {
        Self { state, clock, budget: DisruptionBudgets::new(state, clock), search: None }
    }

    /// Like [`Self::new`], for the reasons that would remain if the disruption budget allowed every stop.
    pub(crate) fn beyond_budget(state: &'a State, clock: LeaderClock) -> Self {
        Self { budget: DisruptionBudgets::unlimited(state, clock), ..Self::new(state, clock) }
    }

    /// Returns why an instance cannot be evicted from its node now, or `None` if it can or need not be.
    pub fn of(&mut self, id: &InstanceId) -> Option<DrainWait> {
        let state = self.state;
        let placement = state.placement(id)?;
        if placement.stopping || !state.is_evacuating(placement.node) || !state.is_alive(placement.node) {
            return None;
        }
        let search = self.search.get_or_insert_with(|| {
            let mut search = Search::new(state);
            // Reserving for other moves would scan all instances, for each page of a status.
            search.ignore_other_moves();
            search
        });
        check(search, &mut self.budget, id, placement, self.clock).err()
    }
}
