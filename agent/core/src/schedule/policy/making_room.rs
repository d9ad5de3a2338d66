//! The moves after which a pending instance could start.

use std::cmp::Reverse;

use blixard_model::command::{InstancePhase, RelocationReason};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{InstanceId, NodeId};

use super::relocation::{self, Relocation};
use crate::schedule::maintenance::budget::DisruptionBudgets;
use crate::schedule::placement::host_selection::Search;
use crate::schedule::placement::neighbours::{
    Neighbours, PlacementRole, Tenancy, anchors, dependents, desired_instances,
};
use crate::schedule::placement::unfit::{PlacementRequest, UnfitReason};
use crate::state::{Placement, State};

/// Maximum number of nodes that are tried for one instance.
const MAX_NODES: usize = 32;

/// Returns the fewest moves, up to `max_moves`, that it finds to give `id` a node. Reserves the capacity for all of them.
pub(crate) fn moves_for(
    search: &mut Search<'_>,
    budget: &mut DisruptionBudgets<'_>,
    id: &InstanceId,
    max_moves: usize,
) -> Option<Vec<Relocation>> {
    let state = search.state;
    let spec = state.desired_spec(id).filter(|spec| search.is_startable(id, spec))?;
    let bound = search.bound_nodes(id, &spec);
    let role = if bound.is_some() { PlacementRole::Bound } else { PlacementRole::Free };
    let goal = Goal { id, request: PlacementRequest::of(state, id, &spec), role, max_moves };
    let suitable = search.open_rooms().map(|room| room.node);
    let suitable = suitable.filter(|node| is_short(search, id, *node, &goal.request).is_some()).take(MAX_NODES);
    let nodes: Vec<_> = bound.map_or_else(|| suitable.collect(), Iterator::collect);
    let options =
        nodes.into_iter().filter_map(|node| Some((node, search.try_out(|search| goal.clear(search, budget, node))?)));
    let restarts = |moves: &[Relocation]| moves.iter().filter(|one| !one.is_live).count();
    let (node, _) = options.min_by_key(|(_, moves)| (moves.len(), restarts(moves)))?;
    let moves = goal.clear(search, budget, node)?;
    search.select(id, node, goal.request.resources);
    Some(moves)
}

struct Goal<'a> {
    id: &'a InstanceId,
    request: PlacementRequest,
    role: PlacementRole,
    max_moves: usize,
}

impl Goal<'_> {
    /// Moves instances until `node` can run the pending one: first those in its way, and then its anchors.
    fn clear(
        &self,
        search: &mut Search<'_>,
        budget: &mut DisruptionBudgets<'_>,
        node: NodeId,
    ) -> Option<Vec<Relocation>> {
        let state = search.state;

        // Only running instances are moved, so a standby or an unplaced instance that holds the node rules it out.
        let neighbours = Neighbours::of(state, &search.tentative, self.id);
        if neighbours.conflict(node, self.role).is_some_and(|(tenancy, _)| tenancy < Tenancy::Leaving) {
            return None;
        }

        // The anchors that are elsewhere must come to the node, and need room there too.
        let mut needed =
            PlacementRequest { requirements: self.request.requirements.clone(), resources: self.request.resources };
        let mut joining = Vec::new();
        for (vm, _) in neighbours.anchors().iter().filter(|(_, nodes)| !nodes.contains(&node)) {
            let anchor = desired_instances(state, vm).find_map(|(id, _)| Movable::of(search, id))?;
            needed.resources = needed.resources.checked_add(anchor.placement.reserved)?;
            joining.push(anchor);
        }

        let mut moves = Vec::new();
        let excluded = state.anti_affine_vms(&self.id.vm);
        for other in state.placed_on(node).filter(|other| excluded.contains(&other.vm)) {
            moves.push(self.evict(search, budget, &Movable::of(search, other)?)?);
        }

        moves.extend(self.free_capacity(search, budget, node, &needed)?);

        for anchor in joining {
            if !search.fits(anchor.id, node, &PlacementRequest::of(state, anchor.id, &anchor.spec), PlacementRole::Free)
            {
                return None;
            }
            moves.push(self.relocate(search, budget, &anchor, node)?);
        }

        (1..=self.max_moves).contains(&moves.len()).then_some(moves)
    }

    /// Moves instances away from `node` until it has the capacity for `needed`. The pending instance's anchors stay.
    fn free_capacity(
        &self,
        search: &mut Search<'_>,
        budget: &mut DisruptionBudgets<'_>,
        node: NodeId,
        needed: &PlacementRequest,
    ) -> Option<Vec<Relocation>> {
        let state = search.state;
        let mut movable: Vec<Movable<'_>> = Vec::new();
        for other in state.placed_on(node) {
            if !anchors(state, &self.id.vm).any(|anchor| *anchor == other.vm) {
                movable.extend(Movable::of(search, other));
            }
        }
        movable.sort_by_key(|other| Reverse(other.placement.reserved.memory_mib));

        let mut moves = Vec::new();
        while is_short(search, self.id, node, needed)? {
            if movable.is_empty() {
                return None;
            }

            // Take the smallest instance that suffices, or else the largest.
            let available = search.capacity.available(node);
            let sufficient = movable
                .iter()
                .rposition(|other| needed.resources.saturating_sub(other.placement.reserved).fits_in(available));
            let other = movable.remove(sufficient.unwrap_or(0));
            moves.extend(self.evict(search, budget, &other));
        }
        Some(moves)
    }

    fn evict(
        &self,
        search: &mut Search<'_>,
        budget: &mut DisruptionBudgets<'_>,
        other: &Movable<'_>,
    ) -> Option<Relocation> {
        let to = search.try_out(|search| {
            search.close(other.placement.node);
            search.for_instance(other.id)
        })?;
        self.relocate(search, budget, other, to)
    }

    fn relocate(
        &self,
        search: &mut Search<'_>,
        budget: &mut DisruptionBudgets<'_>,
        other: &Movable<'_>,
        to: NodeId,
    ) -> Option<Relocation> {
        let Movable { id, placement, spec } = other;
        let is_live = relocation::is_live(search.state, id, placement, spec, to)?;
        if !is_live && budget.check(id).is_err_and(|shortfall| !shortfall.is_temporary) {
            return None;
        }
        search.release(placement.node, placement.reserved);
        search.select(id, to, placement.reserved);
        Some(Relocation {
            instance: (*id).clone(),
            from: placement.node,
            to,
            reason: RelocationReason::Rule,
            is_live,
            enables: Some(self.id.clone()),
        })
    }
}

/// Returns whether `node` lacks capacity for `request`, or `None` if it lacks something else.
fn is_short(search: &Search<'_>, id: &InstanceId, node: NodeId, request: &PlacementRequest) -> Option<bool> {
    let mut lacks_capacity = false;
    let mut accept = |reason: UnfitReason| {
        lacks_capacity = true;
        if reason.is_lack_of_capacity() { Ok(()) } else { Err(reason) }
    };
    search.capacity.check_instance(search.state, id, node, request, &mut accept).ok()?;
    Some(lacks_capacity)
}

/// A running instance that can move without its volumes, and without making others follow it.
struct Movable<'a> {
    id: &'a InstanceId,
    placement: &'a Placement,
    spec: VmSpec,
}

impl<'a> Movable<'a> {
    fn of(search: &Search<'a>, id: &'a InstanceId) -> Option<Self> {
        let state = search.state;
        if search.is_selected(id) {
            return None;
        }

        let placement = relocation::settled_placement(state, id)?;
        let spec = state.desired_spec(id).filter(|spec| placement.matches_spec(id, spec))?;
        let is_free = spec.host.is_none() && spec.disk_mib == 0 && !state.runs_everywhere(&id.vm);
        (is_free && placement.phase == InstancePhase::Running && !is_followed(state, id, placement.node))
            .then_some(Self { id, placement, spec })
    }
}

fn is_followed(state: &State, id: &InstanceId, node: NodeId) -> bool {
    dependents(state, &id.vm).into_iter().any(|vm| state.replicas_on(node, vm) > 0)
}
