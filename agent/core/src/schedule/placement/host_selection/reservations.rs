//! The capacity that a search sets aside, and trials whose effects are undone.

use blixard_model::types::{InstanceId, NodeId, Resources};

use super::{InfeasibleCache, Search};
use crate::schedule::placement::capacity::Room;

/// Maximum number of unplaced instances whose capacity a move leaves free. More would take most of each slice.
const MAX_RESERVED_UNPLACED: usize = 100;

/// Whether a node stays a candidate after its room has changed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Candidacy {
    Unchanged,
    Withdrawn,
}

impl Search<'_> {
    /// Excludes a node from all further searches, as if it were drained.
    pub fn close(&mut self, node: NodeId) {
        self.change(node, |room| room, Candidacy::Withdrawn);
        self.tentative.closed.insert(node);
        self.last = None;
    }

    /// Reserves capacity on a node.
    pub fn take(&mut self, node: NodeId, request: Resources) {
        self.change(node, |room| room.taken(request), Candidacy::Unchanged);
    }

    /// Frees the CPUs and memory of an instance that will leave a node.
    pub fn release(&mut self, node: NodeId, reserved: Resources) {
        self.change(node, |room| room.released(reserved), Candidacy::Unchanged);
        self.infeasible = InfeasibleCache::default();
        self.last = None;
    }

    /// Records that an instance goes to `node`, and reserves what it does not have there yet.
    pub fn select(&mut self, id: &InstanceId, node: NodeId, request: Resources) {
        let growth = request.saturating_sub(self.state.kept_for(id, node));
        let covered_mib = self.state.existing_volumes_mib(id, node).min(growth.disk_mib);
        let cover =
            |room: Room| Room { unreserved_disk_mib: room.unreserved_disk_mib.saturating_sub(covered_mib), ..room };
        self.change(node, |room| cover(room.taken(growth)), Candidacy::Unchanged);
        self.expect_on(id, node);
    }

    /// Makes the rules and the spread of other instances count this one on `node`.
    pub fn expect_on(&mut self, id: &InstanceId, node: NodeId) {
        self.tentative.nodes.insert(id.clone(), node);
        self.last = None;
    }

    pub fn is_selected(&self, id: &InstanceId) -> bool {
        self.tentative.nodes.contains_key(id)
    }

    fn change(&mut self, node: NodeId, change: impl FnOnce(Room) -> Room, candidacy: Candidacy) {
        let Some(slot) = self.capacity.slot(node) else { return };
        let before = self.capacity.rooms[slot];
        let was_candidate = self.candidates.remove(slot, &before);
        self.set_room(slot, change(before), was_candidate && candidacy == Candidacy::Unchanged);
        if let Some(undo) = &mut self.undo {
            undo.push((slot, before, was_candidate));
        }
    }

    fn set_room(&mut self, slot: usize, room: Room, is_candidate: bool) {
        self.capacity.rooms[slot] = room;
        if is_candidate {
            self.candidates.insert(slot, &room);
        }
    }

    /// Runs `experiment`, and then undoes its selections and reservations.
    pub fn try_out<T>(&mut self, experiment: impl FnOnce(&mut Self) -> T) -> T {
        let saved = (self.tentative.clone(), self.infeasible.clone());
        let outer = self.undo.replace(Vec::new());
        let result = experiment(self);
        for (slot, room, was_candidate) in std::mem::replace(&mut self.undo, outer).into_iter().flatten().rev() {
            self.candidates.remove(slot, &self.capacity.rooms[slot]);
            self.set_room(slot, room, was_candidate);
        }
        (self.tentative, self.infeasible) = saved;
        self.last = None;
        result
    }

    pub fn has_reserved(&self) -> bool {
        self.has_reserved
    }

    /// Makes searches for moves assume that no other instance needs capacity.
    pub fn ignore_other_moves(&mut self) {
        self.has_reserved = true;
    }

    /// Reserves the capacity that the instances which are leaving drained nodes will need.
    pub(super) fn reserve_for_evictions(&mut self) {
        if !std::mem::replace(&mut self.has_reserved, true) {
            let state = self.state;
            let is_evicted = |id: &&InstanceId| {
                let placement = state.instances()[*id].placement.as_ref();
                placement.is_some_and(|placed| state.is_evacuating(placed.node) && state.is_alive(placed.node))
            };
            for id in state.stopping_instances().filter(is_evicted) {
                self.for_instance(id);
            }
        }
    }

    /// Reserves the capacity that moving and unplaced instances will need, although it still appears free.
    pub fn reserve_for_moves(&mut self) {
        if !std::mem::replace(&mut self.has_reserved, true) {
            let state = self.state;
            let unplaced = state.unplaced_instances(None).take(MAX_RESERVED_UNPLACED).map(|(_, id)| id);
            let unplaced = unplaced.filter(|id| !state.needs_admission(id));
            for id in state.stopping_instances().filter(|id| state.is_desired(id)).chain(unplaced) {
                if !self.is_selected(id) {
                    self.for_instance(id);
                }
            }
        }
    }
}
