//! Node selection. The candidates are examined in the order of the cluster's strategy, and a search ends at the first
//! one whose rank cannot be beaten. So most searches end at the first node, regardless of cluster size.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use blixard_model::command::TaskSpec;
use blixard_model::manifest::VmSpec;
use blixard_model::migration::BlockedReason;
use blixard_model::replication::Standby;
use blixard_model::types::{InstanceId, Labels, NodeId, Resources, VmName};

use super::capacity::{Capacity, Room};
use super::neighbours::{Neighbours, PlacementRole, Tentative};
use super::ranking::{Rank, Ranking, Spread};
use super::strategy::Candidates;
use super::unfit::{Demand, PlacementRequest, Requirements};
use super::{drain_copies, standbys};
use crate::schedule::maintenance::migrations;
use crate::state::{Instance, Node, Placement, State};

mod reservations;

/// What no node can satisfy. It stays so until capacity is freed or an instance moves, which the next pass sees.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct InfeasibleCache {
    /// Larger requests fail too.
    requests: Vec<(Requirements, Resources)>,
    /// The VMs whose rules leave no node for another replica, each with whether for its previous declaration.
    vms: BTreeSet<(VmName, bool)>,
}

impl InfeasibleCache {
    /// Returns whether a request with the same requirements, and no more resources, has found no node.
    fn covers(&self, request: &PlacementRequest) -> bool {
        self.requests
            .iter()
            .any(|(requirements, least)| least.fits_in(request.resources) && *requirements == request.requirements)
    }

    /// Records that no node satisfies `request`, unless the cache is full.
    fn remember(&mut self, request: &PlacementRequest) {
        if self.requests.len() < MAX_INFEASIBLE {
            self.requests.push((request.requirements.clone(), request.resources));
        }
    }
}

/// Maximum number of cached infeasible requests.
const MAX_INFEASIBLE: usize = 32;
/// The number of instances of related VMs that one unit of the scheduler's budget examines.
const NEIGHBOURS_PER_UNIT: usize = 16;

/// The searches of one slice. Each search sees the results of the previous ones.
pub(crate) struct Search<'a> {
    pub state: &'a State,
    pub capacity: Capacity,
    /// The work so far, in units of the scheduler's budget.
    pub examined: usize,
    candidates: Candidates<'a>,
    pub tentative: Tentative,
    /// The VM of the previous search, cached because its replicas are placed consecutively.
    last: Option<LastVm<'a>>,
    pub infeasible: InfeasibleCache,
    /// Infeasible task requests, cached for this slice only.
    infeasible_tasks: Vec<(Labels, Resources)>,
    /// Whether capacity has been reserved for the instances that are stopping in order to move, or are unplaced.
    has_reserved: bool,
    /// The sources and targets of the migrations that this slice starts.
    pub migrating: BTreeSet<NodeId>,
    /// During an experiment: the earlier capacity of each changed slot, and whether it was a candidate.
    undo: Option<Vec<(usize, Room, bool)>>,
}

struct LastVm<'a> {
    vm: VmName,
    /// The declaration used for the previous replica. `is_behind` is whether it is the VM's previous declaration.
    spec: VmSpec,
    is_behind: bool,
    spread: Spread<'a>,
}

impl<'a> Search<'a> {
    pub fn new(state: &'a State) -> Self {
        let capacity = Capacity::new(state);
        Self {
            state,
            candidates: Candidates::new(state, &capacity),
            capacity,
            examined: 0,
            tentative: Tentative::default(),
            last: None,
            infeasible: InfeasibleCache::default(),
            infeasible_tasks: Vec::new(),
            has_reserved: false,
            migrating: BTreeSet::new(),
            undo: None,
        }
    }

    /// Selects a node for a task and reserves its capacity.
    pub fn for_task(&mut self, spec: &TaskSpec) -> Option<NodeId> {
        let request = spec.request;
        let requires = &spec.terms.requires;
        if self.infeasible_tasks.iter().any(|(other, least)| least.fits_in(request) && other == requires) {
            return None;
        }
        self.reserve_for_evictions();
        let mut found = None;
        self.examined +=
            self.candidates.scan(&self.capacity, Demand::OfTask(requires), request.cpus, request, |room, _| {
                found = Some(room.node);
                ControlFlow::Break(())
            });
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
    pub fn for_new_volumes(&mut self, id: &InstanceId, spec: &VmSpec) -> Option<NodeId> {
        self.reserve_for_moves();
        let request = PlacementRequest::of(self.state, id, spec);
        let ranking = self.ranking(id, PlacementRole::Free, None);
        let (_, node) = self.best(&request, &ranking, &self.spread(&id.vm), |_| true)?;
        self.select(id, node, request.resources);
        Some(node)
    }

    /// Selects a standby for an instance of `spec` whose volumes are on `primary`, and reserves its capacity.
    pub fn for_standby(&mut self, id: &InstanceId, spec: &VmSpec, primary: NodeId) -> Option<NodeId> {
        self.reserve_for_evictions();
        let node = self.standby_candidate(id, spec, primary)?;
        self.take(node, self.state.request(spec));
        self.tentative.standbys.insert(id.clone(), node);
        Some(node)
    }

    /// Returns the node that would become an instance's standby.
    pub fn standby_candidate(&mut self, id: &InstanceId, spec: &VmSpec, primary: NodeId) -> Option<NodeId> {
        if !spec.volumes.is_replicated() {
            return drain_copies::target(self, id, spec);
        }

        let state = self.state;
        let ranking = self.ranking(id, PlacementRole::Standby, None);
        let spread = self.spread(&id.vm).around(primary);
        let mut request = PlacementRequest::of(state, id, spec);
        let current_standby = state.standby(id).map(|standby| standby.node);
        let lacks_copy = |room: &Room| room.node != primary && Some(room.node) != current_standby;

        if let Some((_, node)) = self.best(&request, &ranking, &spread, lacks_copy) {
            return Some(node);
        }

        // A standby protects the data even if it cannot run the instance yet.
        if request.requirements.relax_for_standby()
            && let Some((_, node)) = self.best(&request, &ranking, &spread, lacks_copy)
        {
            return Some(node);
        }

        // A former standby reuses the copy that it has set aside, so that copy needs no further space.
        let disk_mib = request.resources.disk_mib;
        for (node, size_mib) in state.set_aside_mib(id) {
            request.resources.disk_mib = disk_mib.saturating_sub(size_mib);
            let reuses = |room: &Room| room.node == node && room.free.disk_mib >= disk_mib && lacks_copy(room);
            if self.best(&request, &ranking, &spread, reuses).is_some() {
                return Some(node);
            }
        }
        None
    }

    /// Returns whether an instance could start on its standby, once its copy is in sync, and the standby is not faulty.
    pub fn fits_on_standby(&self, id: &InstanceId) -> bool {
        let state = self.state;
        let Some(standby) = state.standby(id) else { return false };
        let Some(spec) = state.next_spec(id) else { return false };
        standby.faulty_since.is_none()
            && self.fits(id, standby.node, &PlacementRequest::of(state, id, &spec), PlacementRole::Bound)
    }

    /// Selects the target of a live migration, and reserves its capacity. Volumes require their standby.
    pub fn for_migration(&mut self, id: &InstanceId, placement: &Placement) -> Result<NodeId, BlockedReason> {
        self.reserve_for_moves();
        let state = self.state;
        let reason = |node| migrations::target_blocked_reason(state, placement, node);
        let node = if placement.request.disk_mib > 0 {
            state.standby(id).map(|standby| standby.node).filter(|node| self.fits_for_migration(id, placement, *node))
        } else {
            let request = PlacementRequest::to_continue(state, placement);
            let ranking = self.ranking(id, PlacementRole::Free, None);
            let spread = self.spread(&id.vm);
            let compatible = self.best(&request, &ranking, &spread, |room| reason(room.node).is_none());
            // An incompatible node supplies the reason.
            compatible.or_else(|| self.best(&request, &ranking, &spread, |_| true)).map(|(_, node)| node)
        };
        let node = node.ok_or(BlockedReason::NoTarget)?;
        reason(node).map_or(Ok(()), Err)?;
        self.take_for_migration(id, placement, node);
        Ok(node)
    }

    /// Returns whether an instance could run on `node` as it is placed now.
    pub fn fits_for_migration(&self, id: &InstanceId, placement: &Placement, node: NodeId) -> bool {
        let role = if placement.request.disk_mib > 0 { PlacementRole::Bound } else { PlacementRole::Free };
        self.fits(id, node, &PlacementRequest::to_continue(self.state, placement), role)
    }

    pub fn take_for_migration(&mut self, id: &InstanceId, placement: &Placement, node: NodeId) {
        self.take(node, placement.reserved.saturating_sub(self.state.standby_reservation(id, node)));
    }

    pub fn fits(&self, id: &InstanceId, node: NodeId, request: &PlacementRequest, role: PlacementRole) -> bool {
        self.fits_without_rules(id, node, request)
            && Neighbours::of(self.state, &self.tentative, id).check(node, role, &mut Err).is_ok()
    }

    pub fn fits_without_rules(&self, id: &InstanceId, node: NodeId, request: &PlacementRequest) -> bool {
        self.is_candidate(node) && self.capacity.check_instance(self.state, id, node, request, &mut Err).is_ok()
    }

    /// Returns the capacity of each schedulable node, in the order of the cluster's strategy.
    pub fn open_rooms(&self) -> impl ExactSizeIterator<Item = Room> {
        self.candidates.slots().map(|slot| self.capacity.rooms[slot])
    }

    /// Returns the only nodes on which an instance may start, best first, if it is pinned or has volumes.
    pub fn bound_nodes(&self, id: &InstanceId, spec: &VmSpec) -> Option<impl Iterator<Item = NodeId> + use<>> {
        let state = self.state;
        let home = (spec.disk_mib > 0 || spec.host.is_some()).then(|| state.required_node(id, spec))??;
        let instance = state.instances().get(id)?;
        let standby = if self.tentative.failed == Some(home) { state.failover_standby(id) } else { instance.standby() };
        // For a placed instance, the question is where it would start after a stop.
        let is_usable = |standby: &&Standby| match instance.placement {
            Some(_) => standbys::is_ready(standby),
            None => state.is_promotable(id, standby.node),
        };
        let staying = (!standby.is_some_and(Standby::is_switching)).then_some(home);
        Some(staying.into_iter().chain(standby.filter(is_usable).map(|standby| standby.node)))
    }

    pub fn is_candidate(&self, node: NodeId) -> bool {
        self.capacity.slot(node).is_some_and(|slot| self.candidates.contains(slot, &self.capacity.rooms[slot]))
    }

    /// Returns the number of replicas on `node` of the VM that was searched last, including those just selected.
    pub fn last_replicas_on(&self, node: NodeId) -> u32 {
        self.last.as_ref().map_or(0, |last| last.spread.on(node))
    }

    /// Selects a node for an instance that is unplaced or will be, and reserves its capacity.
    pub fn for_instance(&mut self, id: &InstanceId) -> Option<NodeId> {
        let state = self.state;
        let instance = state.instances().get(id)?;
        let is_behind = state.uses_previous_spec(id);
        if is_interchangeable(instance) && self.infeasible.vms.contains(&(id.vm.clone(), is_behind)) {
            return None;
        }

        let mut last = match self.last.take() {
            Some(last) if last.vm == id.vm && last.is_behind == is_behind => last,
            _ => LastVm { vm: id.vm.clone(), spec: state.desired_spec(id)?, is_behind, spread: self.spread(&id.vm) },
        };
        self.examined += state.scheduling_surcharge(&id.vm) + state.addressing_surcharge(&last.spec);

        let request = PlacementRequest::of(state, id, &last.spec);
        let found = self.node(id, instance, &request, &mut last);
        if let Some(node) = found {
            if let Some(before) = Spread::counted_node(&self.tentative, id, instance) {
                last.spread.remove(before);
            }
            last.spread.add(node);
            self.select(id, node, request.resources);
        }

        self.last = Some(last);
        found
    }

    /// Returns whether an instance could start with `spec` if it had a node.
    pub fn is_startable(&self, id: &InstanceId, spec: &VmSpec) -> bool {
        let state = self.state;
        state.addresses_for(id, spec).is_ok()
            && !state.is_withheld(id)
            && state.runner_user_after_loss(id, spec, self.tentative.failed).is_none()
            && !state.awaits_installation(id, spec)
    }

    /// Returns the node for an instance, without reserving it.
    fn node(
        &mut self,
        id: &InstanceId,
        instance: &Instance,
        request: &PlacementRequest,
        last: &mut LastVm<'a>,
    ) -> Option<NodeId> {
        let spec = &last.spec;
        if !self.is_startable(id, spec) {
            return None;
        }

        if let Some(mut nodes) = self.bound_nodes(id, spec) {
            return nodes.find(|node| self.fits(id, *node, request, PlacementRole::Bound));
        }
        if let Some(node) = instance.next_node()
            && self.fits(id, node, request, PlacementRole::Free)
        {
            return Some(node);
        }
        if self.infeasible.covers(request) {
            return None;
        }

        let avoided = instance.avoided_node(spec.runners.get(usize::from(id.replica)));
        let ranking = self.ranking(id, PlacementRole::Free, avoided);
        let best = self.best(request, &ranking, &last.spread, |_| true);

        // The result shortens later searches. It applies to the other replicas too, unless this runner excludes nodes.
        let is_typical = request.requirements.scarce_runner.is_none();
        let Some((rank, node)) = best else {
            if !ranking.neighbours.is_restrictive() {
                self.infeasible.remember(request);
            } else if is_typical && is_interchangeable(instance) {
                self.infeasible.vms.insert((id.vm.clone(), last.is_behind));
            }
            return None;
        };
        if is_typical && ranking.is_shared_by_replicas() {
            last.spread.floor = rank.crowding;
        }

        // A move because of a crash loop is pointless if it leads to the node of that crash loop.
        if rank.is_avoided && instance.should_move_for_crash_loop() { None } else { Some(node) }
    }

    /// Forgets that the rules of `vm` leave no node for it, because a VM that it follows has just got one.
    pub fn retry(&mut self, vm: &VmName) {
        self.infeasible.vms.retain(|(known, _)| known != vm);
    }

    pub fn ranking(&mut self, id: &InstanceId, role: PlacementRole, avoided: Option<NodeId>) -> Ranking<'a> {
        let ranking = Ranking::new(self.state, &self.tentative, id, role, avoided);
        self.examined += ranking.neighbours.work / NEIGHBOURS_PER_UNIT;
        ranking
    }

    pub fn spread(&self, vm: &VmName) -> Spread<'a> {
        Spread::of(self.state, &self.tentative, vm)
    }

    /// Returns the feasible node with the best rank among those that `accepts`. The strategy breaks ties.
    pub fn best(
        &mut self,
        request: &PlacementRequest,
        ranking: &Ranking<'a>,
        spread: &Spread<'a>,
        accepts: impl Fn(&Room) -> bool,
    ) -> Option<(Rank, NodeId)> {
        let floor = Rank { crowding: spread.floor, ..Rank::default() };
        let mut best = None::<(Rank, Room)>;
        let mut ties = 0;
        let choices = self.candidates.choices();
        self.visit_suitable(request, request.resources, |room, member| {
            if accepts(room) && ranking.neighbours.allows(room.node, ranking.role) {
                let rank = ranking.rank(spread, room.node, member, room.available().saturating_sub(request.resources));
                match &mut best {
                    Some((known, _)) if rank > *known || (rank == *known && ties == choices) => {}
                    Some((known, chosen)) if rank == *known => {
                        ties += 1;
                        if room.added_imbalance(request.resources) < chosen.added_imbalance(request.resources) {
                            *chosen = *room;
                        }
                    }
                    _ => (best, ties) = (Some((rank, *room)), 1),
                }
            }
            let is_final = ties == choices && best.is_some_and(|(rank, _)| rank <= floor);
            if is_final { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        best.map(|(rank, room)| (rank, room.node))
    }

    /// Visits the candidates that suit `request`, apart from its size and the placement rules, and have `free` available.
    pub fn visit_suitable(
        &mut self,
        request: &PlacementRequest,
        free: Resources,
        visit: impl FnMut(&Room, &'a Node) -> ControlFlow<()>,
    ) {
        self.examined += self.candidates.scan(&self.capacity, request.demand(), request.resources.cpus, free, visit);
    }
}

/// Returns whether an instance has no tie to any node, so that it fits wherever another such replica does.
fn is_interchangeable(instance: &Instance) -> bool {
    instance.placement.is_none() && instance.volumes_on().is_none()
}
