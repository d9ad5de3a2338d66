//! Brings the anchors of an instance to the node that it is tied to. An instance normally follows its anchors, but its
//! volumes may have stayed behind when a drain moved them.

use std::collections::BTreeSet;

use blixard_model::types::{InstanceId, NodeId, VmName};

use super::relocation::{self, Goal, Relocation};
use crate::schedule::placement::host_selection::Search;
use crate::schedule::placement::neighbours::{Neighbours, PlacementRole, anchors, dependents, desired_instances};
use crate::schedule::placement::unfit::PlacementRequest;
use crate::state::Instance;

/// Returns the next move for a pending instance, if moving its anchors is all that it takes to start it.
pub(super) fn next_move(search: &mut Search<'_>, id: &InstanceId) -> Option<Relocation> {
    let state = search.state;
    let instance = state.instances().get(id).filter(|instance| instance.placement.is_none())?;
    anchors(state, &id.vm).next()?;
    let spec = state.desired_spec(id).filter(|spec| instance.final_exit(id, spec).is_none())?;
    let home = state.required_node(id, &spec).filter(|_| search.is_startable(id, &spec))?;

    // An instance may also be pending because its group is on its way. Calling the anchor back then would never end.
    if !is_group_at_rest(search, &id.vm) {
        return None;
    }

    search.reserve_for_moves();
    search.try_out(|search| {
        let mut moves = Vec::new();
        select_anchors(search, &id.vm, home, &mut BTreeSet::new(), &mut moves);
        let request = PlacementRequest::of(state, id, &spec);
        moves.into_iter().next().filter(|_| search.fits(id, home, &request, PlacementRole::Bound))
    })
}

/// Returns whether no instance that a chain of affinities links to `vm` is moving, or has yet to follow its anchor.
fn is_group_at_rest<'a>(search: &mut Search<'a>, vm: &VmName) -> bool {
    let state = search.state;
    let mut visited = BTreeSet::<&'a VmName>::new();
    let mut unvisited: Vec<_> = anchors(state, vm).collect();
    while let Some(member) = unvisited.pop() {
        if !visited.insert(member) {
            continue;
        }
        if !desired_instances(state, member).all(|(id, instance)| is_at_rest(search, id, instance)) {
            return false;
        }
        unvisited.extend(anchors(state, member).chain(dependents(state, member)));
    }
    true
}

fn is_at_rest(search: &mut Search<'_>, id: &InstanceId, instance: &Instance) -> bool {
    let state = search.state;
    search.examined += 1;
    match relocation::settled_placement(state, id) {
        Some(placement) => Neighbours::of(state, &search.tentative, id).violation(placement.node).is_none(),
        None if instance.placement.as_ref().is_some_and(|placement| !placement.is_finished()) => false,
        None => instance.next_node().is_none() && instance.standby().is_none_or(|standby| standby.handover.is_none()),
    }
}

/// Selects `home` for the direct and indirect anchors of a VM that are missing there and can move, the outermost first.
fn select_anchors<'a>(
    search: &mut Search<'a>,
    vm: &VmName,
    home: NodeId,
    visited: &mut BTreeSet<&'a VmName>,
    moves: &mut Vec<Relocation>,
) {
    let state = search.state;
    for anchor in anchors(state, vm) {
        let is_there = |(id, instance)| search.tentative.node_of(id, instance) == Some(home);
        if !visited.insert(anchor) || desired_instances(state, anchor).any(is_there) {
            continue;
        }

        select_anchors(search, anchor, home, visited, moves);
        if let Some(found) = move_to(search, anchor, home)
            && let Some(placement) = state.placement(&found.instance)
        {
            search.select(&found.instance, home, placement.request);
            moves.push(found);
        }
    }
}

/// Returns the move of one of a VM's instances to `home`, unless a user has chosen their nodes.
fn move_to(search: &mut Search<'_>, vm: &VmName, home: NodeId) -> Option<Relocation> {
    let state = search.state;
    desired_instances(state, vm).find_map(|(id, _)| {
        let is_chosen = |node| state.scheduling_record(id).chosen_node == Some(node);
        let placement = relocation::settled_placement(state, id).filter(|placement| !is_chosen(placement.node))?;
        relocation::find(search, id, placement, Goal::Dependent(home))
    })
}
