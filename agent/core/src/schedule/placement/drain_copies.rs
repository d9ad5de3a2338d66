//! Where a drain copies unreplicated volumes to. The copy exists only so that its instance can start there, so all
//! placement rules apply to it, unlike to the standby of a replicated VM.
//!
//! An anchor may still be on the drained node, and may even have to stop after its dependent. It therefore counts as if it
//! were on the node that it is expected to get. If it gets another, the copy is released, and starts again if it can.

use std::collections::BTreeSet;

use blixard_model::manifest::VmSpec;
use blixard_model::types::{InstanceId, NodeId, VmName};

use super::host_selection::Search;
use super::neighbours::{PlacementRole, anchors, desired_instances};
use super::standbys::moves_for_drain;
use super::unfit::PlacementRequest;

/// Returns the best node for a new copy of the volumes of an instance of `spec`.
pub(super) fn target(search: &mut Search<'_>, id: &InstanceId, spec: &VmSpec) -> Option<NodeId> {
    search.try_out(|search| {
        expect_anchors(search, id, &mut BTreeSet::new());
        best_target(search, id, spec)
    })
}

/// Returns whether the placement rules will let an instance start on `node`, which has its copy.
pub(super) fn is_allowed(search: &mut Search<'_>, id: &InstanceId, node: NodeId) -> bool {
    search.try_out(|search| {
        expect_anchors(search, id, &mut BTreeSet::new());
        search.ranking(id, PlacementRole::Bound, None).neighbours.allows(node, PlacementRole::Bound)
    })
}

/// Returns whether an instance will leave its drained node with a copy of its unreplicated volumes.
pub(crate) fn will_move(search: &mut Search<'_>, id: &InstanceId) -> bool {
    let state = search.state;
    let Some(spec) = state.desired_spec(id) else { return false };
    if spec.volumes.is_replicated() || state.volumes_on(id).is_none() {
        return false;
    }
    if state.standby(id).is_none() {
        return moves_for_drain(state, id, &spec) && target(search, id, &spec).is_some();
    }

    search.try_out(|search| {
        expect_anchors(search, id, &mut BTreeSet::new());
        search.fits_on_standby(id)
    })
}

fn best_target(search: &mut Search<'_>, id: &InstanceId, spec: &VmSpec) -> Option<NodeId> {
    let request = PlacementRequest::of(search.state, id, spec);
    let ranking = search.ranking(id, PlacementRole::Free, None);
    let spread = search.spread(&id.vm);
    search.best(&request, &ranking, &spread, |_| true).map(|(_, node)| node)
}

/// Selects the next node of each direct or indirect anchor of an instance that still needs one.
fn expect_anchors<'a>(search: &mut Search<'a>, id: &InstanceId, visited: &mut BTreeSet<&'a VmName>) {
    let state = search.state;
    for vm in anchors(state, &id.vm) {
        if !visited.insert(vm) {
            continue;
        }

        for (anchor, instance) in desired_instances(state, vm) {
            if search.tentative.node_of(anchor, instance).is_none_or(|node| state.is_evacuating(node)) {
                expect_anchors(search, anchor, visited);
                select_next_node(search, anchor);
            }
        }
    }
}

/// Selects the node that an instance will get in a drain, if there is one.
fn select_next_node(search: &mut Search<'_>, id: &InstanceId) {
    let state = search.state;
    let Some(spec) = state.desired_spec(id) else { return };
    let request = PlacementRequest::of(state, id, &spec);

    if let Some(migration) = state.migration(id) {
        search.expect_on(id, migration.to);
    } else if state.volumes_on(id).is_none() {
        search.for_instance(id);
    } else if let Some(node) = search.tentative.standby_of(id, &state.instances()[id]) {
        // The room for a copy that this search has just selected is taken, although the state does not reserve it yet.
        if state.standby(id).is_none() || search.fits(id, node, &request, PlacementRole::Bound) {
            search.expect_on(id, node);
        }
    } else if (spec.volumes.is_replicated() || moves_for_drain(state, id, &spec))
        && let Some(node) = best_target(search, id, &spec)
    {
        search.select(id, node, request.resources);
    }
}
