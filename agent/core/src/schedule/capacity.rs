//! The free capacity of each node, on which decisions and explanations are based.

use std::collections::BTreeMap;

use super::unfit::{UnfitReason, check_capacity, check_constraints, check_labels, unschedulable_reason};
use crate::command::TaskSpec;
use crate::manifest::{Constraints, VmSpec};
use crate::replication::Standby;
use crate::state::{Node, Placement, State};
use crate::types::{Failover, InstanceId, Labels, NodeId, Resources};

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
    /// The node no longer fits, but it has the volumes, or only its fence is too old. The instance runs unchanged.
    Blocked(UnfitReason),
}

/// The properties that a node must have, apart from capacity.
#[derive(Clone, Copy, Debug)]
pub(super) enum Demand<'a> {
    OfInstance(&'a Constraints, Failover),
    OfTask(&'a Labels),
}

/// The free capacity of each node.
pub struct Capacity {
    /// What the reservations leave.
    free: BTreeMap<NodeId, Resources>,
    /// See [`State::unreserved_disk_mib`]. Nodes without any have no entry.
    unreserved_disk_mib: BTreeMap<NodeId, u64>,
}

impl Capacity {
    #[must_use]
    pub fn new(state: &State) -> Self {
        let free = state.nodes().iter().filter_map(|(id, node)| {
            let worker = node.info.as_ref()?;
            Some((*id, worker.resources.saturating_sub(state.used(*id))))
        });
        let unreserved = state.nodes().keys().map(|id| (*id, state.unreserved_disk_mib(*id)));
        Self { free: free.collect(), unreserved_disk_mib: unreserved.filter(|(_, mib)| *mib > 0).collect() }
    }

    /// Returns what is free on a node for new instances and for growth.
    fn available(&self, node: NodeId) -> Option<Resources> {
        let disk_mib = self.unreserved_disk_mib.get(&node).copied().unwrap_or(0);
        Some(self.free.get(&node)?.saturating_sub(Resources { disk_mib, ..Resources::default() }))
    }

    /// Records that a new reservation covers this much of the existing volumes on a node.
    pub(super) fn cover(&mut self, node: NodeId, disk_mib: u64) {
        if let Some(unreserved) = self.unreserved_disk_mib.get_mut(&node) {
            *unreserved = unreserved.saturating_sub(disk_mib);
        }
    }

    pub(super) fn take(&mut self, node: NodeId, request: Resources) {
        if let Some(free) = self.free.get_mut(&node) {
            *free = free.saturating_sub(request);
        }
    }

    pub(super) fn release(&mut self, node: NodeId, taken: Resources) {
        if let Some(free) = self.free.get_mut(&node) {
            *free = free.checked_add(taken).expect("these resources were subtracted earlier");
        }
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
        let (request, constraints) = (spec.request(placement.sizing_level), spec.constraints());
        let worker = node.info.as_ref()?;
        let existing = Resources { disk_mib: state.existing_volumes_mib(id, placement.node), ..Resources::default() };
        let growth = request.saturating_sub(placement.reserved.max(existing));
        if unit.failover == Failover::Automatic && worker.fence < constraints.fence {
            return Some(PlacementChange::Blocked(UnfitReason::OldFence));
        }
        let failover = state.failover(spec);
        let needs_manual = crate::types::Need::has_unfenced_storage(&spec.needs);
        let changes_failover =
            (spec.volumes.is_replicated() != placement.is_replicated || needs_manual) && failover != unit.failover;
        if changes_failover && failover == Failover::Automatic && node.lease.arming().is_none() {
            return Some(PlacementChange::Blocked(UnfitReason::NotArmed));
        }
        let suits = if constraints == placement.constraints { Ok(()) } else { check_constraints(node, &constraints) };
        let free = self.available(placement.node).unwrap_or_default();
        Some(match suits.and_then(|()| check_capacity(worker, request.cpus, growth, free)) {
            Err(reason) if placement.request.disk_mib > 0 => PlacementChange::Blocked(reason),
            Err(reason) => PlacementChange::Move(reason),
            Ok(()) if changes_failover => PlacementChange::Replace,
            Ok(()) if unit.runner != placement.unit.runner => PlacementChange::Restart,
            Ok(()) => PlacementChange::InPlace,
        })
    }

    /// Returns every node with the reason why the instance cannot be placed there now, or `None` if it can.
    #[must_use]
    pub fn explain(&self, state: &State, id: &InstanceId, spec: &VmSpec) -> Vec<(NodeId, Option<UnfitReason>)> {
        let (constraints, request) = (spec.constraints(), state.request(spec));
        let needs = Demand::OfInstance(&constraints, state.failover(spec));
        let verdict = |node: &NodeId| (*node, self.check_instance(state, id, *node, needs, request).err());
        let mut verdicts: Vec<_> = state.nodes().keys().map(verdict).collect();
        if let Some((home, member)) = state.volumes_on(id).and_then(|home| Some((home, state.nodes().get(&home)?))) {
            let standby = state.standby(id);
            for (node, unfit) in &mut verdicts {
                match standby.filter(|standby| standby.node == *node) {
                    Some(standby) if standby.copy.is_current() => {}
                    Some(_) => *unfit = unfit.take().or(Some(UnfitReason::CopyOutOfSync)),
                    None if *node != home => *unfit = Some(UnfitReason::Volumes { on: member.name.clone() }),
                    None if standby.is_some_and(Standby::is_switching) => {
                        *unfit = unfit.take().or(Some(UnfitReason::VolumesLeaving));
                    }
                    None => {}
                }
            }
        }
        if let Err(network) = state.addresses_for(id, spec) {
            for (_, unfit) in verdicts.iter_mut().filter(|(_, unfit)| unfit.is_none()) {
                *unfit = Some(UnfitReason::NoAddress { network: network.to_owned() });
            }
        }
        if let Some(blocker) = state.start_blocker(id, spec) {
            for (_, unfit) in verdicts.iter_mut().filter(|(_, unfit)| unfit.is_none()) {
                *unfit = Some(UnfitReason::Blocked(blocker.clone()));
            }
        }
        verdicts
    }

    /// Returns each node's unfit reason for an instance that should move, or `None` if some node fits. The instance
    /// keeps running until one does.
    #[must_use]
    pub fn explain_if_infeasible(
        &self,
        state: &State,
        id: &InstanceId,
        spec: &VmSpec,
    ) -> Option<Vec<(NodeId, Option<UnfitReason>)>> {
        let verdicts = self.explain(state, id, spec);
        verdicts.iter().all(|(_, unfit)| unfit.is_some()).then_some(verdicts)
    }

    /// Like [`Self::explain`], for a task.
    #[must_use]
    pub fn explain_task(&self, state: &State, spec: &TaskSpec) -> Vec<(NodeId, Option<UnfitReason>)> {
        let needs = Demand::OfTask(&spec.terms.requires);
        let verdict = |(id, node): (&NodeId, &Node)| (*id, self.check_fit(state, *id, node, needs, spec.request).err());
        state.nodes().iter().map(verdict).collect()
    }

    /// Returns why an instance of `spec` cannot be placed on `node` now, ignoring the location of its volumes. Returns
    /// `None` if it can.
    #[must_use]
    pub fn unfit_reason(&self, state: &State, node: NodeId, spec: &VmSpec) -> Option<UnfitReason> {
        let member = state.nodes().get(&node)?;
        let constraints = spec.constraints();
        let needs = Demand::OfInstance(&constraints, state.failover(spec));
        self.check_fit(state, node, member, needs, state.request(spec)).err()
    }

    /// Like [`Self::check_fit`], for an instance that may already have volumes on the node.
    ///
    /// Such an instance can run nowhere else, so other directories never keep it from starting. Only the part of its
    /// request that its volumes do not take yet must fit beside the other reservations.
    pub(super) fn check_instance(
        &self,
        state: &State,
        id: &InstanceId,
        node: NodeId,
        needs: Demand<'_>,
        request: Resources,
    ) -> Result<(), UnfitReason> {
        let member = state.nodes().get(&node).ok_or(UnfitReason::NotRegistered)?;
        let existing_mib = state.existing_volumes_mib(id, node);
        if existing_mib == 0 {
            let growth = request.saturating_sub(state.standby_reservation(id, node));
            self.check_fit(state, node, member, needs, growth)?;
            // The limit on vCPUs concerns the whole instance, also where a standby has reserved them.
            let worker = member.info.as_ref().ok_or(UnfitReason::NotRegistered)?;
            return check_capacity(worker, request.cpus, Resources::default(), Resources::default());
        }
        self.check_fit(state, node, member, needs, Resources { disk_mib: 0, ..request })?;
        let worker = member.info.as_ref().ok_or(UnfitReason::NotRegistered)?;
        let growth = Resources { disk_mib: request.disk_mib.saturating_sub(existing_mib), ..request };
        check_capacity(worker, request.cpus, growth, self.free.get(&node).copied().unwrap_or_default())
    }

    /// Returns the utilisation of the node's scarcest resource, in thousandths.
    pub(super) fn utilisation(&self, state: &State, node: NodeId) -> u64 {
        let total = state.nodes().get(&node).and_then(|node| node.info.as_ref()).map(|worker| worker.resources);
        let (Some(total), Some(free)) = (total, self.available(node)) else { return 1000 };
        let part = |free: u64, total: u64| {
            let taken = u128::from(total.saturating_sub(free)) * 1000 / u128::from(total.max(1));
            u64::try_from(taken).unwrap_or(1000)
        };
        part(u64::from(free.cpus), u64::from(total.cpus))
            .max(part(free.memory_mib, total.memory_mib))
            .max(part(free.disk_mib, total.disk_mib))
    }

    pub(super) fn check_fit(
        &self,
        state: &State,
        id: NodeId,
        node: &Node,
        needs: Demand<'_>,
        request: Resources,
    ) -> Result<(), UnfitReason> {
        let worker = node.info.as_ref().ok_or(UnfitReason::NotRegistered)?;
        if let Some(unfit) = unschedulable_reason(node) {
            return Err(unfit);
        }
        match state.node_liveness(id) {
            Some(status) if status.alive => {}
            Some(status) => return Err(UnfitReason::NotAlive { since: status.since }),
            None => return Err(UnfitReason::NotRegistered),
        }
        match needs {
            Demand::OfTask(labels) => check_labels(worker, labels)?,
            Demand::OfInstance(constraints, failover) => {
                check_constraints(node, constraints)?;
                if failover == Failover::Automatic && node.lease.arming().is_none() {
                    let no_fence = worker.no_fence.clone().map(|why| UnfitReason::NoFence { why });
                    return Err(no_fence.unwrap_or(UnfitReason::NotArmed));
                }
                if failover == Failover::Automatic && worker.fence < constraints.fence {
                    return Err(UnfitReason::OldFence);
                }
            }
        }
        check_capacity(worker, request.cpus, request, self.available(id).unwrap_or_default())
    }
}
