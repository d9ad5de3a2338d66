//! Node selection. The least utilised nodes are examined first, so most searches end at the first node regardless of
//! cluster size.

use std::collections::{BTreeMap, BTreeSet};

use super::capacity::{Capacity, Demand};
use super::unfit::unschedulable_reason;
use super::{migrations, standbys};
use crate::command::TaskSpec;
use crate::manifest::{Constraints, VmSpec};
use crate::migration::BlockedReason;
use crate::state::{Instance, Placement, State};
use crate::types::{Failover, InstanceId, Labels, NodeId, Resources, VmName};

/// Requests that no node can satisfy. Larger requests also fail until capacity is freed, which the next pass sees.
pub(super) type InfeasibleCache = Vec<(Constraints, Failover, Resources)>;

/// Maximum number of cached infeasible requests.
const MAX_INFEASIBLE: usize = 32;
/// Maximum number of unplaced instances whose capacity a move leaves free. More would take most of each slice.
const MAX_RESERVED_UNPLACED: usize = 100;

/// The searches of one slice. Each search sees the results of the previous ones.
pub(super) struct Search<'a> {
    pub state: &'a State,
    pub capacity: Capacity,
    /// The number of instances and nodes examined so far.
    pub examined: usize,
    /// The schedulable nodes, ordered by utilisation.
    schedulable: BTreeSet<(u64, NodeId)>,
    /// The VM of the previous search, cached because its replicas are placed consecutively.
    last: Option<LastVm>,
    pub infeasible: InfeasibleCache,
    /// Infeasible task requests, cached for this slice only.
    infeasible_tasks: Vec<(Labels, Resources)>,
    /// Whether capacity has been reserved for the instances that are stopping in order to move, or are unplaced.
    has_reserved: bool,
    /// The sources and targets of the migrations that this slice starts.
    pub migrating: BTreeSet<NodeId>,
}

struct LastVm {
    vm: VmName,
    /// The declaration used for the previous replica. `is_behind` is whether it is the VM's previous declaration.
    spec: VmSpec,
    is_behind: bool,
    spread: Spread,
}

/// The number of a VM's replicas on each node.
struct Spread {
    on: BTreeMap<NodeId, u32>,
    /// The number of schedulable nodes with each replica count.
    nodes: BTreeMap<u32, usize>,
}

impl<'a> Search<'a> {
    pub fn new(state: &'a State, infeasible: InfeasibleCache) -> Self {
        let capacity = Capacity::new(state);
        let open =
            state.nodes().iter().filter(|(id, node)| unschedulable_reason(node).is_none() && state.is_alive(**id));
        let open = open.map(|(id, _)| (capacity.utilisation(state, *id), *id)).collect();
        Self {
            state,
            capacity,
            examined: 0,
            schedulable: open,
            last: None,
            infeasible,
            infeasible_tasks: Vec::new(),
            has_reserved: false,
            migrating: BTreeSet::new(),
        }
    }

    /// Excludes a node from all further searches, as if it were drained.
    pub fn close(&mut self, node: NodeId) {
        self.schedulable.remove(&(self.capacity.utilisation(self.state, node), node));
    }

    /// Reserves capacity on a node.
    pub fn take(&mut self, node: NodeId, request: Resources) {
        self.take_with_volumes(node, request, 0);
    }

    /// Reserves capacity for an instance whose volumes already take `existing_mib` on the node.
    fn take_with_volumes(&mut self, node: NodeId, request: Resources, existing_mib: u64) {
        let was_open = self.schedulable.remove(&(self.capacity.utilisation(self.state, node), node));
        self.capacity.take(node, request);
        self.capacity.cover(node, existing_mib.min(request.disk_mib));
        if was_open {
            self.schedulable.insert((self.capacity.utilisation(self.state, node), node));
        }
    }

    /// Selects a node for a task and reserves its capacity.
    pub fn for_task(&mut self, spec: &TaskSpec) -> Option<NodeId> {
        let (request, requires) = (spec.request, &spec.terms.requires);
        if self.infeasible_tasks.iter().any(|(other, least)| least.fits_in(request) && other == requires) {
            return None;
        }
        self.reserve_for_evictions();
        let (found, examined) = self.first(Demand::OfTask(requires), request, |_| 0, 0);
        self.examined += examined;
        match found {
            Some(node) => self.take(node, request),
            None if self.infeasible_tasks.len() < MAX_INFEASIBLE => {
                self.infeasible_tasks.push((requires.clone(), request));
            }
            None => {}
        }
        found
    }

    /// Selects a node for an instance that must move, and reserves its capacity.
    pub fn for_leaving(&mut self, id: &InstanceId) -> Option<NodeId> {
        self.reserve_for_moves();
        self.for_instance(id)
    }

    /// Selects a node for an instance of `spec` that abandons its volumes, and reserves its capacity.
    pub fn for_new_volumes(&mut self, spec: &VmSpec) -> Option<NodeId> {
        self.reserve_for_moves();
        let (constraints, request) = (spec.constraints(), self.state.request(spec));
        let node = self.first(Demand::OfInstance(&constraints, self.state.failover(spec)), request, |_| 0, 0).0?;
        self.take(node, request);
        Some(node)
    }

    /// Selects a standby for an instance of `spec` whose volumes are on `primary`, and reserves its capacity.
    pub fn for_standby(&mut self, id: &InstanceId, spec: &VmSpec, primary: NodeId) -> Option<NodeId> {
        self.reserve_for_evictions();
        let (found, examined) = self.standby_candidate(id, spec, primary);
        self.examined += examined;
        self.take(found?, self.state.request(spec));
        found
    }

    /// Returns the node that would become an instance's standby, and the number of nodes examined.
    pub fn standby_candidate(&self, id: &InstanceId, spec: &VmSpec, primary: NodeId) -> (Option<NodeId>, usize) {
        let (state, constraints, request) = (self.state, spec.constraints(), self.state.request(spec));
        let has_copy = |node| node == primary || state.standby(id).is_some_and(|standby| standby.node == node);
        let replicas = |node| match u32::try_from(state.replicas_on(node, &id.vm)) {
            Ok(replicas) if !has_copy(node) => replicas,
            _ => u32::MAX,
        };
        let (found, examined) =
            self.first(Demand::OfInstance(&constraints, state.failover(spec)), request, replicas, 0);
        (found.filter(|node| !has_copy(*node)), examined)
    }

    /// Returns whether an instance could start on its standby, once its copy is in sync, and the standby is not faulty.
    pub fn fits_on_standby(&self, id: &InstanceId) -> bool {
        let state = self.state;
        let Some((standby, spec)) = state.standby(id).zip(state.next_spec(id)) else { return false };
        let constraints = spec.constraints();
        standby.faulty_since.is_none()
            && self.fits(
                id,
                standby.node,
                Demand::OfInstance(&constraints, state.failover(&spec)),
                state.request(&spec),
            )
    }

    /// Selects the target of a live migration, and reserves its capacity. Volumes require their standby.
    pub fn for_migration(&mut self, id: &InstanceId, placement: &Placement) -> Result<NodeId, BlockedReason> {
        self.reserve_for_moves();
        let state = self.state;
        let reason = |node| migrations::target_blocked_reason(state, placement, node);
        let node = if placement.request.disk_mib > 0 {
            state.standby(id).map(|standby| standby.node).filter(|node| self.fits_for_migration(id, placement, *node))
        } else {
            let replicas = |node| match u32::try_from(state.replicas_on(node, &id.vm)) {
                Ok(replicas) if reason(node).is_none() => replicas,
                _ => u32::MAX,
            };
            let needs = Demand::OfInstance(&placement.constraints, placement.unit.failover);
            let (found, examined) = self.first(needs, placement.reserved, replicas, 0);
            self.examined += examined;
            found
        };
        let node = node.ok_or(BlockedReason::NoTarget)?;
        reason(node).map_or(Ok(()), Err)?;
        self.take_for_migration(id, placement, node);
        Ok(node)
    }

    /// Returns whether an instance could run on `node` as it is placed now.
    pub fn fits_for_migration(&self, id: &InstanceId, placement: &Placement, node: NodeId) -> bool {
        self.fits(id, node, Demand::OfInstance(&placement.constraints, placement.unit.failover), placement.reserved)
    }

    pub fn take_for_migration(&mut self, id: &InstanceId, placement: &Placement, node: NodeId) {
        self.take(node, placement.reserved.saturating_sub(self.state.standby_reservation(id, node)));
    }

    fn fits(&self, id: &InstanceId, node: NodeId, needs: Demand<'_>, request: Resources) -> bool {
        self.schedulable.contains(&(self.capacity.utilisation(self.state, node), node))
            && self.capacity.check_instance(self.state, id, node, needs, request).is_ok()
    }

    /// Reserves the capacity that the instances which are leaving drained nodes will need.
    fn reserve_for_evictions(&mut self) {
        if !std::mem::replace(&mut self.has_reserved, true) {
            let state = self.state;
            let drained = state.nodes().keys().filter(|node| state.is_evacuating(**node) && state.is_alive(**node));
            let is_stopping = |id: &&InstanceId| {
                state.instances()[*id].placement.as_ref().is_some_and(|placement| placement.stopping)
            };
            for id in drained.flat_map(|node| state.placed_on(*node)).filter(is_stopping) {
                self.for_instance(id);
            }
        }
    }

    pub fn has_reserved(&self) -> bool {
        self.has_reserved
    }

    /// Makes searches for moves assume that no other instance needs capacity.
    pub fn ignore_other_moves(&mut self) {
        self.has_reserved = true;
    }

    /// Returns the number of replicas on `node` of the VM that was searched last, including those just selected.
    pub fn last_replicas_on(&self, node: NodeId) -> u32 {
        self.last.as_ref().map_or(0, |last| last.spread.on(node))
    }

    /// Reserves the capacity that moving and unplaced instances will need, although it still appears free.
    fn reserve_for_moves(&mut self) {
        if !std::mem::replace(&mut self.has_reserved, true) {
            let leaves = |(id, instance): &(&InstanceId, &Instance)| {
                let stops = instance.placement.as_ref().is_some_and(|placement| placement.stopping);
                stops && self.state.is_desired(id)
            };
            let leaving: Vec<_> = self.state.instances().iter().filter(leaves).map(|(id, _)| id).collect();
            for other in leaving
                .into_iter()
                .chain(self.state.unplaced_instances(None).take(MAX_RESERVED_UNPLACED).map(|(_, id)| id))
            {
                self.for_instance(other);
            }
        }
    }

    /// Selects a node for an unplaced instance and reserves its capacity.
    pub fn for_instance(&mut self, id: &InstanceId) -> Option<NodeId> {
        let is_behind = self.state.uses_previous_spec(id);
        let mut last = match self.last.take() {
            Some(last) if last.vm == id.vm && last.is_behind == is_behind => last,
            other => LastVm {
                vm: id.vm.clone(),
                spec: self.state.desired_spec(id)?,
                is_behind,
                spread: match other {
                    Some(last) if last.vm == id.vm => last.spread,
                    _ => Spread::of(self, &id.vm),
                },
            },
        };
        self.examined += self.state.scheduling_surcharge(&id.vm) + self.state.addressing_surcharge(&last.spec);
        let request = self.state.request(&last.spec);
        let found = self.node(id, &last.spec, request, &last.spread);
        if let Some(node) = found {
            let growth = request.saturating_sub(self.state.standby_reservation(id, node));
            self.take_with_volumes(node, growth, self.state.existing_volumes_mib(id, node));
            last.spread.add(node);
        }
        self.last = Some(last);
        found
    }

    fn node(&mut self, id: &InstanceId, spec: &VmSpec, request: Resources, spread: &Spread) -> Option<NodeId> {
        let state = self.state;
        state.addresses_for(id, spec).ok()?;
        if state.start_blocker(id, spec).is_some() || state.awaits_installation(id, spec) {
            return None;
        }
        let (constraints, failover) = (spec.constraints(), state.failover(spec));
        let avoided =
            state.instances().get(id).and_then(|one| one.avoided_node(spec.runners.get(usize::from(id.replica))));
        let needs = Demand::OfInstance(&constraints, failover);
        let fits = |node: &NodeId| self.fits(id, *node, needs, request);
        if let Some(home) = state.required_node(id, spec) {
            let Some(standby) = state.standby(id) else { return Some(home).filter(fits) };
            // For a placed instance, the question is where it would start after a stop.
            let is_placed = state.instances()[id].placement.is_some();
            let is_usable = if is_placed { standbys::is_ready(standby) } else { state.is_promotable(id, standby.node) };
            let candidates = [(!standby.is_switching()).then_some(home), is_usable.then_some(standby.node)];
            return candidates.into_iter().flatten().find(fits);
        }
        let bound_for = state.instances().get(id).and_then(Instance::target_node);
        if let Some(node) = bound_for.filter(fits) {
            return Some(node);
        }
        let is_infeasible = |(other, of, least): &(Constraints, Failover, Resources)| {
            *of == failover && least.fits_in(request) && *other == constraints
        };
        if self.infeasible.iter().any(is_infeasible) {
            return None;
        }
        let least = spread.nodes.keys().next().copied().unwrap_or_default();
        // The node on which the instance has failed is the last resort.
        let replicas = |node| if Some(node) == avoided { u32::MAX } else { spread.on(node) };
        let (found, examined) = self.first(needs, request, replicas, least);
        if found == avoided && state.instances().get(id).is_some_and(Instance::should_move_for_crash_loop) {
            return None;
        }
        self.examined += examined;
        if found.is_none() && self.infeasible.len() < MAX_INFEASIBLE {
            self.infeasible.push((constraints, failover, request));
        }
        found
    }

    /// Returns the feasible node with the fewest replicas and then the lowest utilisation, and the number of nodes
    /// examined. `least` is a lower bound on the replica count of any node.
    fn first(
        &self,
        needs: Demand<'_>,
        request: Resources,
        replicas: impl Fn(NodeId) -> u32,
        least: u32,
    ) -> (Option<NodeId>, usize) {
        let (mut best, mut examined) = (None, 0);
        for (_, node) in &self.schedulable {
            examined += 1;
            let count = replicas(*node);
            if best.is_some_and(|(fewest, _)| fewest <= count) {
                continue;
            }
            let member = self.state.nodes().get(node).expect("a schedulable node is a member");
            if self.capacity.check_fit(self.state, *node, member, needs, request).is_ok() {
                best = Some((count, *node));
                if count <= least {
                    break;
                }
            }
        }
        (best.map(|(_, node)| node), examined)
    }
}

impl Spread {
    fn of(search: &Search<'_>, vm: &VmName) -> Self {
        let mut spread = Self { on: BTreeMap::new(), nodes: BTreeMap::from([(0, search.schedulable.len())]) };
        let placed = search.state.instances_of(vm).filter_map(|(_, instance)| instance.placement.as_ref());
        for placement in placed {
            let node = placement.node;
            if search.schedulable.contains(&(search.capacity.utilisation(search.state, node), node)) {
                spread.add(node);
            }
        }
        spread
    }

    fn on(&self, node: NodeId) -> u32 {
        self.on.get(&node).copied().unwrap_or_default()
    }

    /// Records one more replica on a schedulable node.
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
