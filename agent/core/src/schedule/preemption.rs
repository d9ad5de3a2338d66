//! Preemption: an instance that fits nowhere stops instances with a lower priority, within their disruption budgets.
//!
//! The victims may take long to stop. Meanwhile the pass reserves the node for the instance, so that a victim that has
//! stopped does not start there again, and no further victims are selected.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::budget::Budget;
use super::capacity::Room;
use super::host_selection::{Request, Search};
use super::neighbours::{Role, anchors};
use crate::state::{Placement, State};
use crate::types::{InstanceId, NodeId, Priority, Resources};

/// Maximum number of nodes whose victims are compared.
const MAX_NODES: usize = 16;
/// The number of instances that one unit of the scheduler's budget examines.
const INSTANCES_PER_UNIT: usize = 32;

/// The node that an instance will get, and the instances that must stop first, apart from those that are stopping.
pub(super) struct Preemption<'a> {
    pub node: NodeId,
    pub request: Resources,
    pub victims: Vec<(&'a InstanceId, &'a Placement)>,
}

/// Selects the node whose victims have the lowest priority, and then are the fewest, and takes their budget.
///
/// The nodes in `nominated` are kept for other instances, and the instances in `gone` have been preempted already.
pub(super) fn select<'a>(
    search: &mut Search<'a>,
    budget: &mut Budget<'a>,
    id: &InstanceId,
    (nominated, gone): (&[(NodeId, Resources)], &BTreeSet<InstanceId>),
) -> Option<Preemption<'a>> {
    let state = search.state;
    // A standby has its capacity reserved.
    let spec = state.desired_spec(id).filter(|spec| state.standby(id).is_none() && search.is_startable(id, spec))?;
    let (request, home) = (Request::of(state, &spec), state.required_node(id, &spec));
    let ranking = search.ranking(id, if home.is_some() { Role::Bound } else { Role::Free }, None);
    let is_victim = |other: &InstanceId| {
        state.placed_priority(other) < spec.priority
            && other.vm != id.vm
            && !anchors(state, &id.vm).any(|anchor| *anchor == other.vm)
            && !gone.contains(other)
            && !state.is_migrating(other)
    };
    let (mut options, mut instances) = (Vec::new(), 0);
    search.visit_suitable(&request, Resources::default(), |room, _| {
        let is_free = nominated.iter().all(|(node, _)| *node != room.node);
        if is_free && home.is_none_or(|home| home == room.node) && ranking.neighbours.allows(room.node, ranking.role) {
            instances += state.placed_on(room.node).count();
            let disk_mib = request.resources.disk_mib.saturating_sub(state.existing_volumes_mib(id, room.node));
            let needed = Resources { disk_mib, ..request.resources };
            options.extend(victims(state, *room, needed, is_victim, budget).map(|victims| (room.node, victims)));
        }
        if options.len() < MAX_NODES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    search.examined += instances / INSTANCES_PER_UNIT;
    let highest = |victims: &[(&InstanceId, _)]| victims.iter().map(|(id, _)| state.placed_priority(id)).max();
    let (node, victims) = options.into_iter().min_by_key(|(_, victims)| (highest(victims), victims.len()))?;
    let ids: Vec<_> = victims.iter().map(|(id, _)| (*id).clone()).collect();
    budget.take_all(&ids).then_some(Preemption { node, request: request.resources, victims })
}

/// Returns instances whose stop makes room for `needed` on a node, none of which could be spared.
fn victims<'a>(
    state: &'a State,
    mut room: Room,
    needed: Resources,
    is_victim: impl Fn(&InstanceId) -> bool,
    budget: &Budget<'a>,
) -> Option<Vec<(&'a InstanceId, &'a Placement)>> {
    let mut candidates: Vec<(Priority, &InstanceId, &Placement)> = Vec::new();
    for (id, instance) in state.placed_on(room.node).filter_map(|id| state.instances().get_key_value(id)) {
        match instance.placement.as_deref()? {
            placement if placement.stopping && instance.target_node() != Some(room.node) => {
                room = room.released(placement.reserved);
            }
            placement if !placement.stopping && is_victim(id) => {
                candidates.push((state.placed_priority(id), id, placement));
            }
            _ => {}
        }
    }
    let fits = |room: Room| needed.fits_in(room.available());
    if !fits(candidates.iter().fold(room, |room, (.., placement)| room.released(placement.reserved))) {
        return None;
    }
    candidates.sort_by_key(|(priority, _, placement)| (*priority, Reverse(placement.reserved.memory_mib)));
    let (mut budget, mut victims) = (budget.clone(), Vec::new());
    for (_, id, placement) in candidates {
        if !fits(room) && budget.take(id).is_ok() {
            room = room.released(placement.reserved);
            victims.push((id, placement));
        }
    }
    // A later victim may have made an earlier one unnecessary.
    for at in (0..victims.len()).rev() {
        let without = room.taken(Resources { disk_mib: 0, ..victims[at].1.reserved });
        if fits(without) {
            room = without;
            victims.remove(at);
        }
    }
    fits(room).then_some(victims)
}
