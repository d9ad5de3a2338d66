//! Preemption: an instance that fits nowhere stops instances with a lower priority, within their disruption budgets.
//!
//! The victims may take long to stop. Meanwhile the pass reserves the node for the instance, so that a victim that has
//! stopped does not start there again, and no further victims are selected.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

use blixard_model::manifest::VmSpec;
use blixard_model::types::{InstanceId, NodeId, Priority, Resources};

use crate::schedule::maintenance::budget::DisruptionBudgets;
use crate::schedule::placement::capacity::Room;
use crate::schedule::placement::host_selection::Search;
use crate::schedule::placement::neighbours::{PlacementRole, anchors, dependents};
use crate::schedule::placement::unfit::PlacementRequest;
use crate::state::{Placement, State};

/// Maximum number of nodes whose victims are compared.
const MAX_NODES: usize = 32;
/// Maximum number of possible victims on one node for which another node is sought.
const MAX_RELOCATED_VICTIMS: usize = 16;
/// The number of instances that one unit of the scheduler's budget examines.
const INSTANCES_PER_UNIT: usize = 32;

/// The node that an instance will get, and the instances that must stop first, apart from those that are stopping.
pub(crate) struct Preemption<'a> {
    pub node: NodeId,
    pub request: Resources,
    pub victims: Vec<(&'a InstanceId, &'a Placement)>,
}

/// Selects the node whose victims have the lowest priority, then of which the fewest would stay down, and then that has the
/// fewest. Takes their budget.
///
/// The nodes in `nominated` are kept for other instances, and the instances in `gone` have been preempted already.
pub(crate) fn select<'a>(
    search: &mut Search<'a>,
    budget: &mut DisruptionBudgets<'a>,
    id: &InstanceId,
    nominated: &[(NodeId, Resources)],
    gone: &BTreeSet<InstanceId>,
) -> Option<Preemption<'a>> {
    let state = search.state;
    // A standby has its capacity reserved, so an instance with one needs no victims.
    if state.standby(id).is_some() {
        return None;
    }
    let spec = state.desired_spec(id).filter(|spec| search.is_startable(id, spec))?;
    let request = PlacementRequest::of(state, id, &spec);

    let (node, victims) = shortages(search, id, &spec, &request, nominated, gone)
        .into_iter()
        .filter_map(|shortage| Some((shortage.room.node, shortage.victims(search, budget)?)))
        .min_by_key(|(_, victims)| cost(victims))?;

    let victims: Vec<_> = victims.into_iter().map(|victim| (victim.id, victim.placement)).collect();
    let ids: Vec<_> = victims.iter().map(|(id, _)| (*id).clone()).collect();
    budget.take_all(&ids).then_some(Preemption { node, request: request.resources, victims })
}

/// Returns up to [`MAX_NODES`] nodes that could run an instance if all their possible victims stopped.
///
/// `nominated` and `gone` are as for [`select`].
fn shortages<'a>(
    search: &mut Search<'a>,
    id: &InstanceId,
    spec: &VmSpec,
    request: &PlacementRequest,
    nominated: &[(NodeId, Resources)],
    gone: &BTreeSet<InstanceId>,
) -> Vec<Shortage<'a>> {
    let state = search.state;
    let home = state.required_node(id, spec);
    let ranking = search.ranking(id, if home.is_some() { PlacementRole::Bound } else { PlacementRole::Free }, None);
    let is_victim = |other: &InstanceId| {
        state.placed_priority(other) < spec.priority
            && other.vm != id.vm
            && !anchors(state, &id.vm).any(|anchor| *anchor == other.vm)
            && !gone.contains(other)
            && !state.is_migrating(other)
    };

    let mut found = Vec::new();
    let mut instances = 0;
    search.visit_suitable(request, Resources::default(), |room, _| {
        let is_free = nominated.iter().all(|(node, _)| *node != room.node);
        if is_free && home.is_none_or(|home| home == room.node) && ranking.neighbours.allows(room.node, ranking.role) {
            instances += state.placed_on(room.node).count();
            let disk_mib = request.resources.disk_mib.saturating_sub(state.existing_volumes_mib(id, room.node));
            found.extend(Shortage::on(state, *room, Resources { disk_mib, ..request.resources }, is_victim));
        }
        if found.len() < MAX_NODES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });

    search.examined += instances / INSTANCES_PER_UNIT;
    found
}

/// Returns the cost of stopping `victims`. Lower is better, and earlier parts outweigh later ones.
fn cost(victims: &[Victim<'_>]) -> (Option<Priority>, usize, usize) {
    let highest_priority = victims.iter().map(|victim| victim.priority).max();
    let staying_down = victims.iter().filter(|victim| victim.stays_down).count();
    (highest_priority, staying_down, victims.len())
}

struct Victim<'a> {
    id: &'a InstanceId,
    placement: &'a Placement,
    /// See [`affected_priority`].
    priority: Priority,
    /// Whether no other node could run it.
    stays_down: bool,
}

impl Victim<'_> {
    /// Returns the key by which victims are sorted, the preferred one first.
    fn order(&self) -> (Priority, bool, Reverse<u64>) {
        (self.priority, self.stays_down, Reverse(self.placement.reserved.memory_mib))
    }
}

/// Returns the highest priority among an instance and those on its node that would have to follow it.
fn affected_priority(state: &State, id: &InstanceId, node: NodeId) -> Priority {
    let mut highest = state.placed_priority(id);
    let mut seen = BTreeSet::from([&id.vm]);
    let mut pending = dependents(state, &id.vm);
    while let Some(vm) = pending.pop() {
        if seen.insert(vm)
            && let Some(follower) = state.placed_on(node).find(|other| other.vm == *vm)
        {
            highest = highest.max(state.placed_priority(follower));
            pending.extend(dependents(state, vm));
        }
    }
    highest
}

/// A node that would have enough capacity without its possible victims.
struct Shortage<'a> {
    /// The capacity once the instances that are stopping have stopped.
    room: Room,
    needed: Resources,
    candidates: Vec<Victim<'a>>,
}

impl<'a> Shortage<'a> {
    fn on(
        state: &'a State,
        mut room: Room,
        needed: Resources,
        is_victim: impl Fn(&InstanceId) -> bool,
    ) -> Option<Self> {
        let mut candidates = Vec::new();
        for (id, instance) in state.placed_on(room.node).filter_map(|id| state.instances().get_key_value(id)) {
            match instance.placement.as_deref()? {
                placement if placement.stopping && instance.target_node() != Some(room.node) => {
                    room = room.released(placement.reserved);
                }
                placement if !placement.stopping && is_victim(id) => {
                    candidates.push(Victim {
                        id,
                        placement,
                        priority: affected_priority(state, id, room.node),
                        stays_down: true,
                    });
                }
                _ => {}
            }
        }
        let emptied = candidates.iter().fold(room, |room, victim| room.released(victim.placement.reserved));
        needed.fits_in(emptied.available()).then_some(Self { room, needed, candidates })
    }

    /// Returns instances whose stop ends the shortage, none of which could be spared.
    fn victims(self, search: &mut Search<'a>, budget: &DisruptionBudgets<'a>) -> Option<Vec<Victim<'a>>> {
        let Self { mut room, needed, mut candidates } = self;
        let fits = |room: Room| needed.fits_in(room.available());
        if fits(room) {
            return Some(Vec::new());
        }

        // A search for another node is expensive, so only the preferred candidates get one. The rest count as down.
        candidates.sort_by_key(Victim::order);
        for victim in candidates.iter_mut().take(MAX_RELOCATED_VICTIMS) {
            victim.stays_down = search.try_out(|search| {
                search.close(room.node);
                search.for_instance(victim.id).is_none()
            });
        }
        candidates.sort_by_key(Victim::order);

        let mut budget = budget.clone();
        let mut victims = Vec::new();
        for victim in candidates {
            if !fits(room) && budget.take(victim.id).is_ok() {
                room = room.released(victim.placement.reserved);
                victims.push(victim);
            }
        }

        // A later victim may have made an earlier one unnecessary.
        for at in (0..victims.len()).rev() {
            let without = room.taken(Resources { disk_mib: 0, ..victims[at].placement.reserved });
            if fits(without) {
                room = without;
                victims.remove(at);
            }
        }

        fits(room).then_some(victims)
    }
}
