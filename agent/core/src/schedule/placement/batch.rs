//! Placement of all waiting instances together, where placing them one by one would leave some without a node.
//!
//! The first of these that applies is used:
//!
//! 1. An arrangement in which all of them run.
//! 2. Each instance returns to the node that it last ran on, and the others share what is left. So the hosts may return
//!    from a power cut in any order: none is filled with the instances of another before its own are back.
//! 3. An arrangement in which all instances down to some priority run.
//!
//! Large clusters and queues are left to the usual order, because this work cannot be split into slices.

mod arrangement;

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::types::{InstanceId, NodeId, Priority, Resources};

use self::arrangement::{Anchor, BatchItem, MAX_SIZE, set_of};
use super::capacity::Room;
use super::host_selection::Search;
use super::neighbours::{Neighbours, PlacementRole, anchors};
use super::placing;
use super::unfit::PlacementRequest;
use crate::schedule::LeaderClock;
use crate::state::{QueueOrder, State};

/// Maximum cost of examining each waiting instance once, in units of the scheduler's budget.
pub(crate) const MAX_COST: usize = 1000;
/// Maximum number of checks of an instance on a node in the searches for an arrangement. They take a few milliseconds.
const MAX_CHECKS: usize = 1_000_000;

type Selection = Vec<(InstanceId, NodeId)>;

/// A waiting instance.
struct Waiting {
    id: InstanceId,
    priority: Priority,
}

/// A waiting instance that could be placed if no other needed capacity, apart from its anchors.
struct Placeable<'a> {
    waiting: &'a Waiting,
    request: PlacementRequest,
    role: PlacementRole,
    nodes: Vec<NodeId>,
}

impl Placeable<'_> {
    /// Returns the node that the instance last ran on, if it could run there again.
    fn feasible_last_node(&self, state: &State) -> Option<NodeId> {
        state.instances()[&self.waiting.id].transit().from.filter(|node| self.nodes.contains(node))
    }
}

/// Selects nodes for instances of `queue`, and returns those to place now. Does nothing if the usual order is as good.
/// `clock` is as for [`placing::select_group`].
pub(crate) fn select(
    search: &mut Search<'_>,
    queue: impl Iterator<Item = (QueueOrder, InstanceId)>,
    clock: Option<LeaderClock>,
) -> Selection {
    let Some(waiting) = admitted(search, queue) else { return Vec::new() };
    let usual = usual_nodes(search, &waiting, clock);
    if usual.is_empty() || usual.len() == waiting.len() {
        return Vec::new();
    }

    let placeable = placeable(search, &waiting);
    let stranded: Vec<_> = placeable.iter().filter(|one| !usual.contains_key(&one.waiting.id)).collect();
    let Some(first_stranded) = stranded.first() else { return Vec::new() };

    // The attempt to run all instances gets half of the checks, so that some remain for the attempts with fewer.
    let mut checks = MAX_CHECKS / 2;
    if let Some(order) = arrange(search, &placeable, &usual, &mut checks) {
        return take(search, &order, clock);
    }

    if stranded.iter().any(|one| one.feasible_last_node(search.state).is_some()) {
        return return_to_last_nodes(search, &placeable, clock);
    }

    // Leave out one priority after another, from the lowest, as long as a stranded instance remains to gain from it.
    checks += MAX_CHECKS / 2;
    let priorities: BTreeSet<_> = placeable.iter().map(|one| one.waiting.priority).collect();
    for &dropped in priorities.range(..first_stranded.waiting.priority) {
        let count = placeable.partition_point(|one| one.waiting.priority > dropped);
        if let Some(order) = arrange(search, &placeable[..count], &usual, &mut checks) {
            return take(search, &order, clock);
        }
    }
    Vec::new()
}

/// Returns the nodes that the waiting instances would get one by one. It reserves nothing.
fn usual_nodes<'a>(
    search: &mut Search<'_>,
    waiting: &'a [Waiting],
    clock: Option<LeaderClock>,
) -> BTreeMap<&'a InstanceId, NodeId> {
    search.try_out(|search| {
        select_in_order(search, waiting, clock);
        waiting.iter().filter_map(|one| Some((&one.id, *search.tentative.nodes.get(&one.id)?))).collect()
    })
}

/// Returns whether the cluster is small enough for batches.
pub(crate) fn is_possible(search: &Search<'_>) -> bool {
    search.open_rooms().len() <= MAX_SIZE
}

/// Returns the instances of `queue` that may be placed now, unless they are too few or too many for a batch.
fn admitted(search: &Search<'_>, queue: impl Iterator<Item = (QueueOrder, InstanceId)>) -> Option<Vec<Waiting>> {
    let state = search.state;
    if !is_possible(search) {
        return None;
    }
    let mut cost = 0;
    let mut waiting = Vec::new();
    for (order, id) in queue {
        cost += 1 + state.scheduling_surcharge(&id.vm);
        if cost > MAX_COST {
            return None;
        }
        let is_new = state.is_queued(&id) && state.needs_admission(&id);
        if !is_new && !search.is_selected(&id) {
            waiting.push(Waiting { id, priority: order.priority() });
        }
    }
    let addressing = |one: &Waiting| state.desired_spec(&one.id).map_or(0, |spec| state.addressing_surcharge(&spec));
    (waiting.len() > 1 && cost + waiting.iter().map(addressing).sum::<usize>() <= MAX_COST).then_some(waiting)
}

/// Selects nodes one by one, as the scheduler's passes would.
fn select_in_order<'a>(
    search: &mut Search<'_>,
    waiting: impl IntoIterator<Item = &'a Waiting> + Clone,
    clock: Option<LeaderClock>,
) -> Selection {
    let ids: BTreeSet<_> = waiting.clone().into_iter().map(|one| &one.id).collect();
    let state = search.state;
    let mut selection = Vec::new();
    // A dependent gets a second turn, because it may come before its anchor.
    let dependents = waiting.clone().into_iter().filter(|one| anchors(state, &one.id.vm).next().is_some());
    for one in waiting.into_iter().chain(dependents) {
        if !search.is_selected(&one.id) {
            let group = placing::select_group(search, &one.id, clock, None, |other| ids.contains(other));
            selection.extend(group.into_iter().flatten());
        }
    }
    selection
}

/// Returns the waiting instances that an arrangement should include, each with its feasible nodes.
fn placeable<'a>(search: &Search<'_>, waiting: &'a [Waiting]) -> Vec<Placeable<'a>> {
    let state = search.state;
    let mut found: Vec<_> = waiting.iter().filter_map(|one| examine(search, one)).collect();
    drop_surplus_replicas(state, &mut found);
    restrict_to_anchors(search, &mut found);

    // An instance that fits nowhere may be waiting for its victims, which must not start in its place.
    if state.settings().scheduling.preemption {
        let fitting: BTreeSet<_> = found.iter().map(|one| &one.waiting.id).collect();
        let preemptor = waiting.iter().find(|one| !fitting.contains(&one.id) && !state.runs_everywhere(&one.id.vm));
        if let Some(preemptor) = preemptor {
            found.retain(|one| one.waiting.priority >= preemptor.priority);
        }
    }
    found
}

/// Drops the replicas for which no node is left, because replicas that must be apart need a node each.
fn drop_surplus_replicas(state: &State, found: &mut Vec<Placeable<'_>>) {
    let mut counts = BTreeMap::new();
    found.retain(|one| {
        if one.role != PlacementRole::Free {
            return true;
        }

        let vm = &one.waiting.id.vm;
        let count: &mut usize = counts.entry(vm).or_default();
        *count += 1;
        *count <= one.nodes.len() || !state.rules(vm).is_some_and(|rules| rules.separates_replicas(vm))
    });
}

/// Keeps only the nodes on which an instance's anchors are or could be placed, and drops the instances without any.
///
/// A dropped instance may be the anchor of another, so this repeats until none is dropped.
fn restrict_to_anchors(search: &Search<'_>, found: &mut Vec<Placeable<'_>>) {
    loop {
        let mut possible: BTreeMap<_, BTreeSet<NodeId>> = BTreeMap::new();
        for one in found.iter() {
            possible.entry(&one.waiting.id.vm).or_default().extend(&one.nodes);
        }

        for one in found.iter_mut() {
            for (anchor, nodes) in Neighbours::of(search.state, &search.tentative, &one.waiting.id).anchors() {
                one.nodes
                    .retain(|node| nodes.contains(node) || possible.get(anchor).is_some_and(|all| all.contains(node)));
            }
        }

        let count = found.len();
        found.retain(|one| !one.nodes.is_empty());
        if found.len() == count {
            return;
        }
    }
}

fn examine<'a>(search: &Search<'_>, waiting: &'a Waiting) -> Option<Placeable<'a>> {
    let state = search.state;
    let id = &waiting.id;
    let spec = state.desired_spec(id).filter(|spec| search.is_startable(id, spec))?;
    let request = PlacementRequest::of(state, id, &spec);
    let neighbours = Neighbours::of(state, &search.tentative, id);
    let bound = search.bound_nodes(id, &spec);
    let role = if bound.is_some() { PlacementRole::Bound } else { PlacementRole::Free };
    let fits =
        |node: &NodeId| search.fits_without_rules(id, *node, &request) && neighbours.conflict(*node, role).is_none();
    let chosen = match bound {
        Some(mut nodes) => Some(nodes.find(fits)?),
        None => state.instances()[id].next_node().filter(fits),
    };
    let nodes: Vec<_> = match chosen {
        Some(node) => vec![node],
        None => search.open_rooms().map(|room| room.node).filter(fits).collect(),
    };
    (!nodes.is_empty()).then_some(Placeable { waiting, request, role, nodes })
}

/// Returns a node for each instance, in an order in which they can be placed. It stays close to the `usual` nodes.
fn arrange<'a>(
    search: &mut Search<'_>,
    all: &'a [Placeable<'a>],
    usual: &BTreeMap<&InstanceId, NodeId>,
    checks: &mut usize,
) -> Option<Vec<(&'a Placeable<'a>, NodeId)>> {
    if all.len() > MAX_SIZE {
        return None;
    }
    let rooms: Vec<Room> = search.open_rooms().collect();
    let items: Vec<_> =
        all.iter().map(|one| item(search, one, all, &rooms, usual.get(&one.waiting.id).copied())).collect();
    let hosts = arrangement::pack(&items, &rooms.iter().map(Room::available).collect::<Vec<_>>(), checks)?;
    let wanted = all.iter().zip(hosts.into_iter().map(|host| rooms[host].node)).collect();
    Some(search.try_out(|search| select_where_possible(search, wanted))).filter(|order| order.len() == all.len())
}

fn item(
    search: &Search<'_>,
    one: &Placeable<'_>,
    all: &[Placeable<'_>],
    rooms: &[Room],
    usual: Option<NodeId>,
) -> BatchItem {
    let state = search.state;
    let id = &one.waiting.id;
    let others = |is_member: &dyn Fn(&InstanceId) -> bool| {
        set_of((0..all.len()).filter(|at| all[*at].waiting.id != *id && is_member(&all[*at].waiting.id)))
    };
    let mut hosts: Vec<_> = (0..rooms.len()).filter(|host| one.nodes.contains(&rooms[*host].node)).collect();
    hosts.sort_by_key(|host| (Some(rooms[*host].node) != usual, state.replicas_on(rooms[*host].node, &id.vm)));
    let request = match one.nodes[..] {
        [node] if state.existing_volumes_mib(id, node) > 0 => Resources { disk_mib: 0, ..one.request.resources },
        [node] => one.request.resources.saturating_sub(state.kept_for(id, node)),
        _ => one.request.resources,
    };
    let excluded = state.anti_affine_vms(&id.vm);
    let neighbours = Neighbours::of(state, &search.tentative, id);
    let anchors = neighbours.anchors().iter().map(|(vm, nodes)| Anchor {
        hosts: set_of((0..rooms.len()).filter(|host| nodes.contains(&rooms[*host].node))),
        items: others(&|other| other.vm == **vm),
    });
    BatchItem {
        request,
        hosts,
        conflicts: others(&|other| excluded.contains(&other.vm)),
        replicas: others(&|other| other.vm == id.vm),
        anchors: anchors.collect(),
    }
}

/// Selects each instance's node if the scheduler's own checks allow it. Returns those, with anchors before dependents.
fn select_where_possible<'a>(
    search: &mut Search<'_>,
    mut wanted: Vec<(&'a Placeable<'a>, NodeId)>,
) -> Vec<(&'a Placeable<'a>, NodeId)> {
    let mut selected = Vec::new();
    loop {
        let count = selected.len();
        selected.extend(wanted.extract_if(.., |(one, node)| {
            let fits = search.fits(&one.waiting.id, *node, &one.request, one.role);
            if fits {
                search.select(&one.waiting.id, *node, one.request.resources);
            }
            fits
        }));
        if selected.len() == count {
            return selected;
        }
    }
}

/// Selects the nodes of an arrangement, and returns the instances that need not wait for hosts which are still booting.
fn take(search: &mut Search<'_>, order: &[(&Placeable<'_>, NodeId)], clock: Option<LeaderClock>) -> Selection {
    let state = search.state;
    let mut selection = Vec::new();
    let mut postponed = BTreeSet::new();
    for (one, node) in order {
        let id = &one.waiting.id;
        search.select(id, *node, one.request.resources);
        let is_crowded = search.spread(&id.vm).on(*node) > 1;
        if placing::awaits_hosts(state, id, *node, is_crowded, clock)
            || anchors(state, &id.vm).any(|anchor| postponed.contains(anchor))
        {
            postponed.insert(&id.vm);
        } else {
            selection.push((id.clone(), *node));
        }
    }
    selection
}

fn return_to_last_nodes(search: &mut Search<'_>, all: &[Placeable<'_>], clock: Option<LeaderClock>) -> Selection {
    let state = search.state;
    let mut selection = Vec::new();
    for equals in all.chunk_by(|one, other| one.waiting.priority == other.waiting.priority) {
        let returning = equals.iter().filter_map(|one| Some((one, one.feasible_last_node(state)?)));
        let returned = select_where_possible(search, returning.collect());
        selection.extend(returned.into_iter().map(|(one, node)| (one.waiting.id.clone(), node)));
        selection.extend(select_in_order(search, equals.iter().map(|one| one.waiting), clock));
    }
    selection
}

#[cfg(test)]
mod tests;
