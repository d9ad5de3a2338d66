//! Why an instance or task cannot be placed on each node.

use std::collections::BTreeSet;

use blixard_model::command::TaskSpec;
use blixard_model::manifest::VmSpec;
use blixard_model::replication::Standby;
use blixard_model::types::{InstanceId, NodeId};

use super::capacity::Capacity;
use super::neighbours::{Neighbours, PlacementRole, Tentative};
use super::unfit::{Demand, PlacementRequest, UnfitReason, UnfitSink, check_constraints};
use crate::state::{ReserveAdmission, State};

/// Returns the required placement rule that the node of a running instance violates. Only the VM that declares a rule
/// violates it.
#[must_use]
pub fn violated_rule(state: &State, id: &InstanceId) -> Option<UnfitReason> {
    state.rules(&id.vm)?;
    Neighbours::of(state, &Tentative::default(), id).violation(state.running_placement(id)?.node)
}

/// Returns whether `node` could run instances of `spec` if it were empty, schedulable and had their runners.
#[must_use]
pub fn could_ever_run(state: &State, node: NodeId, spec: &VmSpec) -> bool {
    state.nodes().get(&node).is_some_and(|member| {
        member.info.as_ref().is_some_and(|info| state.request(spec).fits_in(info.resources))
            && check_constraints(member, &spec.constraints(), &mut Err).is_ok()
    })
}

impl Capacity {
    /// Returns every node with the first reason why the instance cannot be placed there now, or `None` if it can.
    #[must_use]
    pub fn explain(&self, state: &State, id: &InstanceId, spec: &VmSpec) -> Vec<(NodeId, Option<UnfitReason>)> {
        let checker = Checker::new(self, state, id, spec);
        state.nodes().keys().map(|node| (*node, checker.check(*node, &mut Err).err())).collect()
    }

    /// Like [`Self::explain`], with all reasons.
    #[must_use]
    pub fn explain_fully(&self, state: &State, id: &InstanceId, spec: &VmSpec) -> Vec<(NodeId, Vec<UnfitReason>)> {
        let checker = Checker::new(self, state, id, spec);
        state.nodes().keys().map(|node| (*node, checker.all_reasons(*node))).collect()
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
        state.nodes().keys().map(|node| (*node, self.check_fit(state, *node, needs, spec.request).err())).collect()
    }

    /// Returns why an instance cannot move to `node` now, ignoring the location of its volumes. Returns `None` if it can.
    #[must_use]
    pub fn unfit_reason(&self, state: &State, id: &InstanceId, node: NodeId, spec: &VmSpec) -> Option<UnfitReason> {
        state.nodes().get(&node)?;
        let is_standby = state.standby_on(id, node).is_some();
        let role = if is_standby { PlacementRole::Bound } else { PlacementRole::Free };
        let rules = Neighbours::of(state, &Tentative::default(), id).check(node, role, &mut Err);
        rules
            .and_then(|()| self.check_instance(state, id, node, &PlacementRequest::of(state, id, spec), &mut Err))
            .err()
    }

    /// Returns the unplaced replicas of an `everywhere` VM that no host is waiting for. `id` is any of its instances.
    #[must_use]
    pub fn spare_replicas(&self, state: &State, id: &InstanceId, spec: &VmSpec) -> BTreeSet<u16> {
        let unplaced =
            state.instances_of(&id.vm).filter(|(_, one)| one.placement.is_none() && one.volumes_on().is_none());
        let unplaced: Vec<_> = unplaced.map(|(id, _)| id).collect();
        let Some(first) = unplaced.first() else { return BTreeSet::new() };

        let checker = Checker::new(self, state, first, spec);
        let mut ignore_capacity = |reason: UnfitReason| match reason {
            UnfitReason::FailoverReserve { .. } | UnfitReason::NoAddress { .. } => Ok(()),
            _ if reason.is_lack_of_capacity() => Ok(()),
            _ => Err(reason),
        };
        let vacant = state.nodes().keys().filter(|node| checker.check(**node, &mut ignore_capacity).is_ok()).count();

        // A VM without any eligible host still has one pending instance, which says why.
        let needed = vacant.max(usize::from(unplaced.len() == spec.runners.len()));
        unplaced.iter().skip(needed).map(|id| id.replica).collect()
    }
}

/// Finds the reasons why one instance cannot be placed on a node.
struct Checker<'a> {
    capacity: &'a Capacity,
    state: &'a State,
    id: &'a InstanceId,
    request: PlacementRequest,
    neighbours: Neighbours<'a>,
    /// The node that has the instance's volumes.
    home: Option<NodeId>,
    standby: Option<&'a Standby>,
    required_node: Option<NodeId>,
    /// The reasons that apply to every node.
    general_reasons: Vec<UnfitReason>,
}

impl<'a> Checker<'a> {
    fn new(capacity: &'a Capacity, state: &'a State, id: &'a InstanceId, spec: &VmSpec) -> Self {
        let home = state.volumes_on(id).filter(|home| state.nodes().contains_key(home));

        let mut general_reasons = Vec::new();
        if let Err(network) = state.addresses_for(id, spec) {
            general_reasons.push(UnfitReason::NoAddress { network: network.to_owned() });
        }
        general_reasons.extend(state.start_blocker(id, spec).map(UnfitReason::Blocked));
        general_reasons.extend(failover_reserve(state, id));

        Self {
            capacity,
            state,
            id,
            request: PlacementRequest::of(state, id, spec),
            neighbours: Neighbours::of(state, &Tentative::default(), id),
            home,
            standby: if home.is_some() { state.standby(id) } else { None },
            required_node: state.required_node(id, spec),
            general_reasons,
        }
    }

    /// Reports a node's reasons, the most fundamental first.
    fn check(&self, node: NodeId, report: UnfitSink<'_>) -> Result<(), UnfitReason> {
        // The remedy of any other reason would suggest that the instance could run on a witness.
        if self.state.is_witness(node) {
            return report(UnfitReason::Witness);
        }

        let copy = self.standby.filter(|standby| standby.node == node);
        if let Some(home) = self.home
            && home != node
            && copy.is_none()
        {
            report(UnfitReason::Volumes { on: self.state.nodes()[&home].name.clone() })?;
        }

        self.capacity.check_instance(self.state, self.id, node, &self.request, report)?;

        if copy.is_some_and(|standby| !standby.copy.is_current()) {
            report(UnfitReason::CopyOutOfSync)?;
        } else if self.home == Some(node) && self.standby.is_some_and(Standby::is_switching) {
            report(UnfitReason::VolumesLeaving)?;
        }

        let is_bound = copy.is_some() || self.required_node == Some(node);
        self.neighbours.check(node, if is_bound { PlacementRole::Bound } else { PlacementRole::Free }, report)?;

        self.general_reasons.iter().cloned().try_for_each(report)
    }

    /// Returns every reason that [`Self::check`] reports.
    fn all_reasons(&self, node: NodeId) -> Vec<UnfitReason> {
        let mut reasons = Vec::new();
        let mut collect = |reason| {
            reasons.push(reason);
            Ok(())
        };
        self.check(node, &mut collect).expect("collecting never ends a check");
        reasons
    }
}

/// Returns the reason of an instance that admission control has deferred.
fn failover_reserve(state: &State, id: &InstanceId) -> Option<UnfitReason> {
    let ReserveAdmission::Deferred(node) = state.scheduling_record(id).admission else { return None };
    if !state.needs_admission(id) {
        return None;
    }
    Some(UnfitReason::FailoverReserve { losing: state.nodes().get(&node)?.name.clone() })
}
