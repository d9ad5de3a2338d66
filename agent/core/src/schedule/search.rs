//! The search for a node. The least full nodes are looked at first, so most searches end at the first one, however many
//! nodes there are.

use std::collections::{BTreeMap, BTreeSet};

use super::capacity::{Capacity, Needs};
use super::unfit::closed;
use crate::command::TaskSpec;
use crate::manifest::{Constraints, VmSpec};
use crate::state::{Instance, State};
use crate::types::{Failover, InstanceId, Labels, NodeId, Resources, VmName};

/// Requests for which no node would do. None will do for more either, until room is made; that is for the next pass.
pub(super) type Hopeless = Vec<(Constraints, Failover, Resources)>;

/// Most requests that are remembered as hopeless.
const MAX_HOPELESS: usize = 32;

/// The searches of one slice: each sees the decisions that were made by those before it.
pub(super) struct Search<'a> {
    pub state: &'a State,
    pub capacity: Capacity,
    /// The looks at instances and nodes so far.
    pub looks: usize,
    /// The nodes on which anything may be placed, by how full they are.
    open: BTreeSet<(u64, NodeId)>,
    /// The VM that was asked for last: its replicas come one after the other.
    last: Option<Last>,
    pub hopeless: Hopeless,
    /// The same for tasks, in this slice.
    hopeless_tasks: Vec<(Labels, Resources)>,
    /// Whether those that are being stopped to go elsewhere have their room.
    has_reserved: bool,
}

struct Last {
    vm: VmName,
    /// The declaration by which its last replica was placed, and whether that is the one before the newest.
    spec: VmSpec,
    is_behind: bool,
    spread: Spread,
}

/// The replicas of a VM on each node.
struct Spread {
    on: BTreeMap<NodeId, u32>,
    /// How many of the open nodes have so many replicas.
    nodes: BTreeMap<u32, usize>,
}

impl<'a> Search<'a> {
    pub fn new(state: &'a State, hopeless: Hopeless) -> Self {
        let capacity = Capacity::new(state);
        let open = state.nodes().iter().filter(|(id, node)| closed(node).is_none() && state.is_alive(**id));
        let open = open.map(|(id, _)| (capacity.fullness(state, *id), *id)).collect();
        Self { state, capacity, looks: 0, open, last: None, hopeless, hopeless_tasks: Vec::new(), has_reserved: false }
    }

    /// Takes room of a node.
    pub fn take(&mut self, node: NodeId, request: Resources) {
        let was_open = self.open.remove(&(self.capacity.fullness(self.state, node), node));
        self.capacity.take(node, request);
        if was_open {
            self.open.insert((self.capacity.fullness(self.state, node), node));
        }
    }

    /// The node for a task, whose room is taken.
    pub fn for_task(&mut self, spec: &TaskSpec) -> Option<NodeId> {
        let (request, requires) = (spec.request, &spec.terms.requires);
        if self.hopeless_tasks.iter().any(|(other, least)| least.fits_in(request) && other == requires) {
            return None;
        }
        let (found, looks) = self.first(Needs::OfTask(requires), request, |_| 0, 0);
        self.looks += looks;
        match found {
            Some(node) => self.take(node, request),
            None if self.hopeless_tasks.len() < MAX_HOPELESS => self.hopeless_tasks.push((requires.clone(), request)),
            None => {}
        }
        found
    }

    /// The node for an instance that is to leave its own, whose room is taken.
    pub fn for_leaving(&mut self, id: &InstanceId) -> Option<NodeId> {
        // Others are on their way already, to room that is still free.
        if !std::mem::replace(&mut self.has_reserved, true) {
            let leaves = |(id, instance): &(&InstanceId, &Instance)| {
                let stops = instance.placement.as_ref().is_some_and(|placement| placement.stopping);
                stops && self.state.desired(id).is_some()
            };
            let leaving: Vec<_> = self.state.instances().iter().filter(leaves).map(|(id, _)| id).collect();
            for other in leaving {
                self.for_instance(other);
            }
        }
        self.for_instance(id)
    }

    /// The node for an instance that is nowhere, whose room is taken.
    pub fn for_instance(&mut self, id: &InstanceId) -> Option<NodeId> {
        let is_behind = self.state.is_behind(id);
        let mut last = match self.last.take() {
            Some(last) if last.vm == id.vm && last.is_behind == is_behind => last,
            other => Last {
                vm: id.vm.clone(),
                spec: self.state.desired(id)?,
                is_behind,
                spread: match other {
                    Some(last) if last.vm == id.vm => last.spread,
                    _ => Spread::of(self, &id.vm),
                },
            },
        };
        let request = self.state.request(&last.spec);
        let found = self.node(id, &last.spec, request, &last.spread);
        if let Some(node) = found {
            self.take(node, request);
            last.spread.add(node);
        }
        self.last = Some(last);
        found
    }

    fn node(&mut self, id: &InstanceId, spec: &VmSpec, request: Resources, spread: &Spread) -> Option<NodeId> {
        let state = self.state;
        state.addresses_for(id, spec).ok()?;
        let (constraints, failover) = (spec.constraints(), state.failover(spec));
        let avoided = state.instances().get(id).and_then(|one| one.avoids(spec.runners.get(usize::from(id.replica))));
        let will_do = |node: &NodeId| {
            let member = state.nodes().get(node);
            member.is_some_and(|member| {
                self.capacity.verdict(state, *node, member, Needs::OfInstance(&constraints, failover), request).is_ok()
            })
        };
        if let Some(home) = state.tied_to(id, spec) {
            return Some(home).filter(will_do);
        }
        let bound_for = state.instances().get(id).and_then(Instance::bound_for);
        if let Some(node) = bound_for.filter(will_do) {
            return Some(node);
        }
        let is_hopeless = |(other, of, least): &(Constraints, Failover, Resources)| {
            *of == failover && least.fits_in(request) && *other == constraints
        };
        if self.hopeless.iter().any(is_hopeless) {
            return None;
        }
        let least = spread.nodes.keys().next().copied().unwrap_or_default();
        // Where it has failed it is tried again only if no other node will do.
        let replicas = |node| if Some(node) == avoided { u32::MAX } else { spread.on(node) };
        let (found, looks) = self.first(Needs::OfInstance(&constraints, failover), request, replicas, least);
        if found == avoided && state.instances().get(id).is_some_and(Instance::fails) {
            return None;
        }
        self.looks += looks;
        if found.is_none() && self.hopeless.len() < MAX_HOPELESS {
            self.hopeless.push((constraints, failover, request));
        }
        found
    }

    /// The node with the fewest replicas, of those the least full one; and the number of nodes that were looked at. No
    /// node has fewer than the `least`.
    fn first(
        &self,
        needs: Needs<'_>,
        request: Resources,
        replicas: impl Fn(NodeId) -> u32,
        least: u32,
    ) -> (Option<NodeId>, usize) {
        let (mut best, mut looks) = (None, 0);
        for (_, node) in &self.open {
            looks += 1;
            let count = replicas(*node);
            if best.is_some_and(|(fewest, _)| fewest <= count) {
                continue;
            }
            let member = self.state.nodes().get(node).expect("an open node is there");
            if self.capacity.verdict(self.state, *node, member, needs, request).is_ok() {
                best = Some((count, *node));
                if count <= least {
                    break;
                }
            }
        }
        (best.map(|(_, node)| node), looks)
    }
}

impl Spread {
    fn of(search: &Search<'_>, vm: &VmName) -> Self {
        let mut spread = Self { on: BTreeMap::new(), nodes: BTreeMap::from([(0, search.open.len())]) };
        let placed = search.state.instances_of(vm).filter_map(|(_, instance)| instance.placement.as_ref());
        for placement in placed {
            let node = placement.node;
            if search.open.contains(&(search.capacity.fullness(search.state, node), node)) {
                spread.add(node);
            }
        }
        spread
    }

    fn on(&self, node: NodeId) -> u32 {
        self.on.get(&node).copied().unwrap_or_default()
    }

    /// Notes one more replica on an open node.
    fn add(&mut self, node: NodeId) {
        let count = self.on.entry(node).or_default();
        if let Some(nodes) = self.nodes.get_mut(count) {
            *nodes -= 1;
            if *nodes == 0 {
                self.nodes.remove(count);
            }
        }
        *count += 1;
        *self.nodes.entry(*count).or_default() += 1;
    }
}
