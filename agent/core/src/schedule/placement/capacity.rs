//! The free capacity of each node, on which decisions and explanations are based.

use blixard_model::manifest::{Constraints, VmSpec};
use blixard_model::types::{Failover, InstanceId, Need, NodeId, Resources};

use super::unfit::{
    Demand, PlacementRequest, UnfitReason, UnfitSink, check_capacity, check_constraints, check_host,
    unschedulable_reason,
};
use crate::state::{Instance, Node, Placement, State};

/// The least disruptive change that brings a placement in line with a new declaration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PlacementChange {
    /// Only limits or policy change; the instance keeps running.
    InPlace,
    /// The instance restarts with a different runner on the same node.
    Restart,
    /// The instance stops and is placed again, because volume replication changes its failover mode.
    Replace,
    /// The node no longer fits.
    Move(UnfitReason),
    /// The node no longer fits, but it has the volumes, or has only not been switched yet. The instance runs unchanged.
    Blocked(UnfitReason),
}

/// The free capacity of each registered node.
pub struct Capacity {
    /// Sorted by node. A node's position is its *slot*.
    pub(crate) rooms: Vec<Room>,
}

/// The capacity of one node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Room {
    pub node: NodeId,
    pub total: Resources,
    /// What the reservations leave, including those for instances that are stopping in order to start there.
    pub free: Resources,
    /// See [`State::unreserved_disk_mib`].
    pub unreserved_disk_mib: u64,
}

impl Room {
    /// Returns what is free for new instances and for growth.
    pub fn available(&self) -> Resources {
        Resources { disk_mib: self.free.disk_mib.saturating_sub(self.unreserved_disk_mib), ..self.free }
    }

    /// Returns the room after a reservation.
    pub fn taken(self, request: Resources) -> Self {
        Self { free: self.free.saturating_sub(request), ..self }
    }

    /// Returns the room after a reservation has ended. Its volumes stay.
    pub fn released(self, reserved: Resources) -> Self {
        let free = self.free.checked_add(Resources { disk_mib: 0, ..reserved });
        Self { free: free.expect("these resources were subtracted earlier"), ..self }
    }

    /// Returns the utilisation of the scarcest resource, in thousandths.
    pub fn utilisation(&self) -> u32 {
        let free = self.available();
        let total = self.total;
        taken(free.cpus.into(), total.cpus.into())
            .max(taken(free.memory_mib, total.memory_mib))
            .max(taken(free.disk_mib, total.disk_mib))
    }

    /// Returns how much a reservation widens the gap between the utilisation of CPUs and that of memory.
    pub fn added_imbalance(&self, request: Resources) -> i64 {
        let squared = |Self { free, total, .. }: Self| {
            i64::from(taken(free.cpus.into(), total.cpus.into()).abs_diff(taken(free.memory_mib, total.memory_mib)))
                .pow(2)
        };
        squared(self.taken(request)) - squared(*self)
    }
}

/// Returns the part of `total` that is not free, in thousandths.
fn taken(free: u64, total: u64) -> u32 {
    let used = total.saturating_sub(free);
    let part = used.checked_mul(1000).map_or_else(|| used / (total / 1000), |scaled| scaled / total.max(1));
    u32::try_from(part).unwrap_or(1000)
}

impl Capacity {
    #[must_use]
    pub fn new(state: &State) -> Self {
        let mut rooms = Vec::with_capacity(state.nodes().len());
        rooms.extend(state.nodes_with_usage().filter_map(|(node, member, used)| {
            let total = member.info.as_ref()?.resources;
            let free = total.saturating_sub(used);
            Some(Room { node, total, free, unreserved_disk_mib: state.unreserved_disk_mib(node) })
        }));
        let mut capacity = Self { rooms };
        for (node, request) in state.arrivals() {
            if let Some(slot) = capacity.slot(node) {
                capacity.rooms[slot].free = capacity.rooms[slot].free.saturating_sub(request);
            }
        }
        capacity
    }

    pub(crate) fn slot(&self, node: NodeId) -> Option<usize> {
        self.rooms.binary_search_by_key(&node, |room| room.node).ok()
    }

    pub(crate) fn room(&self, node: NodeId) -> Option<Room> {
        self.slot(node).map(|slot| self.rooms[slot])
    }

    pub(crate) fn available(&self, node: NodeId) -> Resources {
        self.room(node).map_or_default(|room| room.available())
    }

    /// Returns the change that `spec` requires of a placement, or `None` if the placement is as declared.
    #[must_use]
    pub fn change(
        &self,
        state: &State,
        id: &InstanceId,
        placement: &Placement,
        spec: &VmSpec,
    ) -> Option<PlacementChange> {
        let node = state.nodes().get(&placement.node)?;
        if let Some(unfit) = unschedulable_reason(node).filter(UnfitReason::evicts) {
            return Some(PlacementChange::Move(unfit));
        }
        if placement.matches_spec(id, spec) {
            return None;
        }

        let unit = spec.unit(id, placement.unit.generation, placement.unit.failover, placement.sizing_level)?;
        let constraints = spec.constraints();
        let info = node.info.as_ref()?;
        if unit.failover == Failover::Automatic && info.fence < constraints.fence {
            return Some(PlacementChange::Blocked(UnfitReason::OldFence));
        }

        let failover = state.failover(spec);
        let needs_manual = Need::has_unfenced_storage(&spec.needs);
        let changes_storage =
            spec.volumes.is_replicated() != placement.is_replicated || state.toggles_only_volume(id, placement, spec);
        let changes_failover = (changes_storage || needs_manual) && failover != unit.failover;
        if changes_failover && failover == Failover::Automatic && node.lease.arming().is_none() {
            return Some(PlacementChange::Blocked(UnfitReason::NotArmed));
        }

        Some(match self.check_own_node(state, id, placement, node, spec, &constraints) {
            Err(reason) if placement.request.disk_mib > 0 || reason.awaits_switch() => PlacementChange::Blocked(reason),
            Err(reason) => PlacementChange::Move(reason),
            Ok(()) if changes_failover => PlacementChange::Replace,
            Ok(()) if !placement.has_runner(&unit.runner) => PlacementChange::Restart,
            Ok(()) => PlacementChange::InPlace,
        })
    }

    /// Checks whether a placed instance's own `node` meets the `constraints` of its new `spec`, and has room for it.
    fn check_own_node(
        &self,
        state: &State,
        id: &InstanceId,
        placement: &Placement,
        node: &Node,
        spec: &VmSpec,
        constraints: &Constraints,
    ) -> Result<(), UnfitReason> {
        if spec.root_volume
            && let Some(home) = state.volumes_on(id).filter(|home| *home != placement.node)
        {
            return Err(UnfitReason::Volumes { on: state.nodes()[&home].name.clone() });
        }

        // Hosts get a new private network one after another, and moving for it would crowd the first. So a missing
        // network is the reason only if nothing else is, not even capacity.
        let mut networks = Ok(());
        if *constraints != placement.constraints {
            check_constraints(node, constraints, &mut |reason| match reason {
                UnfitReason::Lacks(Need::Network(_)) => {
                    networks = Err(reason);
                    Ok(())
                }
                _ => Err(reason),
            })?;
        }

        let info = node.info.as_ref().ok_or(UnfitReason::NotRegistered)?;
        let request = spec.request(placement.sizing_level);
        let existing = Resources { disk_mib: state.existing_volumes_mib(id, placement.node), ..Resources::default() };
        let growth = request.saturating_sub(placement.reserved.max(existing));
        check_capacity(info, request.cpus, growth, self.available(placement.node), &mut Err)?;

        networks
    }

    /// Checks a node for an instance that may already have volumes or a standby there. Placement rules are not checked.
    ///
    /// An instance with volumes can run nowhere else, so other directories never keep it from starting. Only the part
    /// of its request that its volumes do not take yet must fit beside the other reservations.
    pub(crate) fn check_instance(
        &self,
        state: &State,
        id: &InstanceId,
        node: NodeId,
        request: &PlacementRequest,
        report: UnfitSink<'_>,
    ) -> Result<(), UnfitReason> {
        let Some(member) = state.nodes().get(&node) else { return report(UnfitReason::NotRegistered) };
        check_host(state, node, member, request.demand(), &mut |reason| match reason {
            // The instance still reaches its other networks, and the other VMs there.
            UnfitReason::CutOff(_) | UnfitReason::Unplugged(_) if has_only_usable_volumes(state, id, node) => Ok(()),
            reason => report(reason),
        })?;
        let request = request.resources;
        let Some((info, room)) = member.info.as_ref().zip(self.room(node)) else { return Ok(()) };
        // An instance that is down already may as well try.
        let needs_copy =
            || request.disk_mib > 0 && state.running_placement(id).is_some_and(|placed| placed.node != node);
        if info.is_disk_full && needs_copy() {
            report(UnfitReason::DiskFull)?;
        }
        let (needs, free) = match state.existing_volumes_mib(id, node) {
            0 => (request.saturating_sub(state.kept_for(id, node)), room.available()),
            existing_mib => {
                (Resources { disk_mib: request.disk_mib.saturating_sub(existing_mib), ..request }, room.free)
            }
        };
        // The limit on vCPUs concerns the whole instance, also where a standby has reserved them.
        check_capacity(info, request.cpus, needs, free, report)
    }

    /// Checks a node for a request of which nothing is there yet.
    pub(crate) fn check_fit(
        &self,
        state: &State,
        node: NodeId,
        needs: Demand<'_>,
        request: Resources,
    ) -> Result<(), UnfitReason> {
        let member = state.nodes().get(&node).ok_or(UnfitReason::NotRegistered)?;
        check_host(state, node, member, needs, &mut Err)?;
        let info = member.info.as_ref().ok_or(UnfitReason::NotRegistered)?;
        check_capacity(info, request.cpus, request, self.available(node), &mut Err)
    }
}

/// Returns whether `node` has the volumes of an instance, or the copy that replaces those of an unreachable host.
fn has_only_usable_volumes(state: &State, id: &InstanceId, node: NodeId) -> bool {
    let Some(primary) = state.instances().get(id).and_then(Instance::volumes_on) else { return false };
    primary == node
        || (!state.is_alive(primary) && state.failover_standby(id).is_some_and(|standby| standby.node == node))
}
