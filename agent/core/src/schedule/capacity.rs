//! The free capacity of each node, on which decisions and explanations are based.

use std::collections::BTreeMap;

use super::unfit::{Obstacle, closed, has_labels, has_room, suits};
use crate::command::TaskSpec;
use crate::manifest::{Constraints, VmSpec};
use crate::state::{Node, Placement, State};
use crate::types::{Failover, InstanceId, Labels, NodeId, Resources};

/// The least disruptive change that brings a placement in line with a new declaration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Only limits or policy change; the instance keeps running.
    InPlace,
    /// The instance restarts with a different runner on the same node.
    Restart,
    /// The node no longer fits.
    Move(Obstacle),
    /// The node no longer fits, but it has the volumes, or only its fence is too old. The instance runs unchanged.
    Held(Obstacle),
}

/// The properties that a node must have, apart from capacity.
#[derive(Clone, Copy, Debug)]
pub(super) enum Needs<'a> {
    OfInstance(&'a Constraints, Failover),
    OfTask(&'a Labels),
}

/// The free capacity of each node.
pub struct Capacity {
    free: BTreeMap<NodeId, Resources>,
}

impl Capacity {
    #[must_use]
    pub fn new(state: &State) -> Self {
        let free = state.nodes().iter().filter_map(|(id, node)| {
            let worker = node.worker.as_ref()?;
            Some((*id, worker.resources.saturating_sub(state.used(*id))))
        });
        Self { free: free.collect() }
    }

    pub(super) fn take(&mut self, node: NodeId, request: Resources) {
        if let Some(free) = self.free.get_mut(&node) {
            *free = free.saturating_sub(request);
        }
    }

    pub(super) fn give_back(&mut self, node: NodeId, taken: Resources) {
        if let Some(free) = self.free.get_mut(&node) {
            *free = free.checked_add(taken).expect("it was taken from there");
        }
    }

    /// Returns the change that `spec` requires of a placement, or `None` if the placement is as declared.
    #[must_use]
    pub fn change(&self, state: &State, id: &InstanceId, placement: &Placement, spec: &VmSpec) -> Option<Change> {
        let node = state.nodes().get(&placement.node)?;
        if let Some(obstacle) = closed(node).filter(Obstacle::empties) {
            return Some(Change::Move(obstacle));
        }
        if placement.is_as_declared(id, spec) {
            return None;
        }
        let unit = spec.unit(id, placement.unit.generation, placement.unit.failover, placement.sized)?;
        let (request, constraints) = (spec.request(placement.sized), spec.constraints());
        let worker = node.worker.as_ref()?;
        let growth = placement.reserved.max(request).saturating_sub(placement.reserved);
        if unit.failover == Failover::Automatic && worker.fence < constraints.fence {
            return Some(Change::Held(Obstacle::OldFence));
        }
        let suits = if constraints == placement.constraints { Ok(()) } else { suits(node, &constraints) };
        let free = self.free.get(&placement.node).copied().unwrap_or_default();
        Some(match suits.and_then(|()| has_room(worker, request.cpus, growth, free)) {
            Err(obstacle) if placement.request.disk_mib > 0 => Change::Held(obstacle),
            Err(obstacle) => Change::Move(obstacle),
            Ok(()) if unit.runner != placement.unit.runner => Change::Restart,
            Ok(()) => Change::InPlace,
        })
    }

    /// Returns every node with the reason why the instance cannot be placed there now, or `None` if it can.
    #[must_use]
    pub fn explain(&self, state: &State, id: &InstanceId, spec: &VmSpec) -> Vec<(NodeId, Option<Obstacle>)> {
        let mut verdicts =
            self.verdicts(state, Needs::OfInstance(&spec.constraints(), state.failover(spec)), state.request(spec));
        if let Some((home, member)) = state.volumes_on(id).and_then(|home| Some((home, state.nodes().get(&home)?))) {
            for (_, obstacle) in verdicts.iter_mut().filter(|(node, _)| *node != home) {
                *obstacle = Some(Obstacle::Volumes { on: member.name.clone() });
            }
        }
        if let Err(network) = state.addresses_for(id, spec) {
            for (_, obstacle) in verdicts.iter_mut().filter(|(_, obstacle)| obstacle.is_none()) {
                *obstacle = Some(Obstacle::NoAddress { network: network.to_owned() });
            }
        }
        verdicts
    }

    /// Returns each node's unfit reason for an instance that should move, or `None` if some node fits. The instance
    /// keeps running until one does.
    #[must_use]
    pub fn kept_by_all(
        &self,
        state: &State,
        id: &InstanceId,
        spec: &VmSpec,
    ) -> Option<Vec<(NodeId, Option<Obstacle>)>> {
        let verdicts = self.explain(state, id, spec);
        verdicts.iter().all(|(_, obstacle)| obstacle.is_some()).then_some(verdicts)
    }

    /// Like [`Self::explain`], for a task.
    #[must_use]
    pub fn explain_task(&self, state: &State, spec: &TaskSpec) -> Vec<(NodeId, Option<Obstacle>)> {
        self.verdicts(state, Needs::OfTask(&spec.terms.requires), spec.request)
    }

    /// Returns why an instance of `spec` cannot be placed on `node` now, ignoring the location of its volumes. Returns
    /// `None` if it can.
    #[must_use]
    pub fn obstacle(&self, state: &State, node: NodeId, spec: &VmSpec) -> Option<Obstacle> {
        let member = state.nodes().get(&node)?;
        let constraints = spec.constraints();
        let needs = Needs::OfInstance(&constraints, state.failover(spec));
        self.verdict(state, node, member, needs, state.request(spec)).err()
    }

    fn verdicts(&self, state: &State, needs: Needs<'_>, request: Resources) -> Vec<(NodeId, Option<Obstacle>)> {
        let verdict = |(id, node): (&NodeId, &Node)| (*id, self.verdict(state, *id, node, needs, request).err());
        state.nodes().iter().map(verdict).collect()
    }

    /// Returns the utilisation of the node's scarcest resource, in thousandths.
    pub(super) fn fullness(&self, state: &State, node: NodeId) -> u64 {
        let total = state.nodes().get(&node).and_then(|node| node.worker.as_ref()).map(|worker| worker.resources);
        let (Some(total), Some(free)) = (total, self.free.get(&node)) else { return 1000 };
        let part = |free: u64, total: u64| {
            let taken = u128::from(total.saturating_sub(free)) * 1000 / u128::from(total.max(1));
            u64::try_from(taken).unwrap_or(1000)
        };
        part(u64::from(free.cpus), u64::from(total.cpus))
            .max(part(free.memory_mib, total.memory_mib))
            .max(part(free.disk_mib, total.disk_mib))
    }

    pub(super) fn verdict(
        &self,
        state: &State,
        id: NodeId,
        node: &Node,
        needs: Needs<'_>,
        request: Resources,
    ) -> Result<(), Obstacle> {
        let worker = node.worker.as_ref().ok_or(Obstacle::NotRegistered)?;
        if let Some(obstacle) = closed(node) {
            return Err(obstacle);
        }
        match state.worker_status(id) {
            Some(status) if status.alive => {}
            Some(status) => return Err(Obstacle::NotAlive { since: status.since }),
            None => return Err(Obstacle::NotRegistered),
        }
        match needs {
            Needs::OfTask(labels) => has_labels(worker, labels)?,
            Needs::OfInstance(constraints, failover) => {
                suits(node, constraints)?;
                if failover == Failover::Automatic && node.lease.arming().is_none() {
                    let no_fence = worker.no_fence.clone().map(|why| Obstacle::NoFence { why });
                    return Err(no_fence.unwrap_or(Obstacle::NotArmed));
                }
                if failover == Failover::Automatic && worker.fence < constraints.fence {
                    return Err(Obstacle::OldFence);
                }
            }
        }
        has_room(worker, request.cpus, request, self.free.get(&id).copied().unwrap_or_default())
    }
}
