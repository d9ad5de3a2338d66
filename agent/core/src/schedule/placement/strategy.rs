//! The schedulable nodes, in the order in which the cluster's strategy tries them.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use blixard_model::manifest::Strategy;
use blixard_model::types::Resources;

use super::capacity::{Capacity, Room};
use super::unfit::{Demand, Requirements, check_host, unschedulable_reason};
use crate::state::{Node, State};

/// Maximum number of different constraints for which the suitable nodes are remembered.
const MAX_CLASSES: usize = 16;
/// The number of nodes that one unit of the scheduler's budget skips, and the number that it checks or ranks.
const SKIPPED_PER_UNIT: usize = 1024;
const CHECKED_PER_UNIT: usize = 16;
/// See [`Candidates::choices`].
const NODES_PER_CHOICE: usize = 64;
const MAX_CHOICES: usize = 32;

pub(crate) struct Candidates<'a> {
    state: &'a State,
    strategy: Strategy,
    /// The registered nodes, by their slot in [`Capacity`].
    members: Vec<&'a Node>,
    /// The schedulable nodes, sorted. Most selections remove the first, and insert it again near the end.
    order: VecDeque<Position>,
    classes: Vec<Class>,
}

/// A node's sort key, and its slot.
type Position = (u32, u32);

/// Which nodes suit the instances with the same constraints, as far as that has been checked.
struct Class {
    requirements: Requirements,
    suits: Vec<Option<bool>>,
}

impl<'a> Candidates<'a> {
    pub fn new(state: &'a State, capacity: &Capacity) -> Self {
        let members = Vec::with_capacity(capacity.rooms.len());
        let strategy = state.settings().scheduling.strategy;
        let mut candidates = Self { state, strategy, members, order: VecDeque::new(), classes: Vec::new() };
        let mut alive = state.alive_nodes().peekable();
        let mut order = Vec::with_capacity(capacity.rooms.len());
        let registered = state.nodes().values().filter(|member| member.info.is_some());
        for (slot, (member, room)) in registered.zip(&capacity.rooms).enumerate() {
            candidates.members.push(member);
            while alive.next_if(|node| *node < room.node).is_some() {}
            if alive.peek() == Some(&room.node) && unschedulable_reason(member).is_none() {
                order.push(candidates.position(slot, room));
            }
        }
        order.sort_unstable();
        candidates.order = order.into();
        candidates
    }

    fn position(&self, slot: usize, room: &Room) -> Position {
        let key = match self.strategy {
            Strategy::Balance => room.utilisation(),
            // Additional labels usually stand for hardware that only some VMs need, so those nodes are filled last.
            Strategy::Pack => {
                let labels = self.members[slot].info.as_ref().map_or(0, |info| info.labels.len());
                u32::try_from(labels).unwrap_or(u32::MAX)
            }
        };
        (key, u32::try_from(slot).expect("a cluster has fewer than 2^32 nodes"))
    }

    /// Returns among how many equally suitable nodes a search picks the one that it leaves the least lopsided.
    ///
    /// First fit strands about 4 % of the capacity, on nodes that have run out of either CPUs or memory. Each further
    /// choice keeps one more node partly filled, which only a large cluster can afford.
    pub fn choices(&self) -> usize {
        match self.strategy {
            Strategy::Balance => 1,
            Strategy::Pack => (1 + self.members.len() / NODES_PER_CHOICE).min(MAX_CHOICES),
        }
    }

    /// Returns the slots of the schedulable nodes.
    pub fn slots(&self) -> impl ExactSizeIterator<Item = usize> {
        self.order.iter().map(|(_, slot)| *slot as usize)
    }

    pub fn contains(&self, slot: usize, room: &Room) -> bool {
        self.order.binary_search(&self.position(slot, room)).is_ok()
    }

    /// Removes a node whose capacity is `room`. Returns whether it was a candidate.
    pub fn remove(&mut self, slot: usize, room: &Room) -> bool {
        self.order.binary_search(&self.position(slot, room)).map(|at| self.order.remove(at)).is_ok()
    }

    pub fn insert(&mut self, slot: usize, room: &Room) {
        let position = self.position(slot, room);
        self.order.insert(self.order.partition_point(|other| *other < position), position);
    }

    /// Visits the nodes that meet `needs` and have `request` available, until `visit` breaks. An instance with `vcpus`
    /// must be allowed there. Returns the work, in units of the scheduler's budget.
    pub fn scan(
        &mut self,
        capacity: &Capacity,
        needs: Demand<'_>,
        vcpus: u32,
        request: Resources,
        mut visit: impl FnMut(&Room, &'a Node) -> ControlFlow<()>,
    ) -> usize {
        let mut for_task = Vec::new();
        let suits = match needs {
            Demand::OfInstance(requirements) => {
                let class = self.class(requirements);
                &mut self.classes[class].suits
            }
            Demand::OfTask(_) => {
                for_task.resize(self.members.len(), None);
                &mut for_task
            }
        };

        let mut seen = 0;
        let mut checked = 0;
        for &(_, slot) in &self.order {
            let slot = slot as usize;
            let room = &capacity.rooms[slot];
            seen += 1;
            if suits[slot] == Some(false) || !request.fits_in(room.available()) {
                continue;
            }

            checked += 1;
            let member = self.members[slot];
            let is_suitable =
                *suits[slot].get_or_insert_with(|| check_host(self.state, room.node, member, needs, &mut Err).is_ok());
            if is_suitable && allows_vcpus(member, vcpus) && visit(room, member).is_break() {
                break;
            }
        }

        1 + seen / SKIPPED_PER_UNIT + checked * weight(needs) / CHECKED_PER_UNIT
    }

    /// Returns the position of the class with these requirements, which is added if necessary.
    fn class(&mut self, requirements: &Requirements) -> usize {
        let known = self.classes.iter().position(|class| class.requirements == *requirements);
        known.unwrap_or_else(|| {
            self.classes.truncate(MAX_CLASSES - 1);
            self.classes.push(Class { requirements: requirements.clone(), suits: vec![None; self.members.len()] });
            self.classes.len() - 1
        })
    }
}

/// Returns whether one instance on the node may have this many vCPUs.
fn allows_vcpus(member: &Node, vcpus: u32) -> bool {
    member.info.as_ref().is_some_and(|info| info.exceeded_cpus(vcpus).is_none())
}

/// Returns the cost of checking a node, relative to a demand with few labels and needs.
fn weight(needs: Demand<'_>) -> usize {
    1 + match needs {
        Demand::OfInstance(Requirements { constraints, .. }) => constraints.requires.len() + constraints.needs.len(),
        Demand::OfTask(labels) => labels.len(),
    } / 4
}
