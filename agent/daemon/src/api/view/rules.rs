//! What placement rules add to the status.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::schedule::{Capacity, violated_rule};
use blixard_core::state::{CachedState, State};
use blixard_model::types::{InstanceId, VmName};
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

/// The replicas of `everywhere` VMs that no host needs. Users do not see them.
#[derive(Default)]
pub(super) struct Spares(BTreeMap<VmName, BTreeSet<u16>>);

impl Spares {
    pub fn contains(&mut self, state: &CachedState<'_>, capacity: &Capacity, id: &InstanceId) -> bool {
        let Some(spec) = state.is_spare(id).then(|| state.desired_spec(id)).flatten() else { return false };
        self.0.entry(id.vm.clone()).or_insert_with(|| capacity.spare_replicas(state, id, &spec)).contains(&id.replica)
    }
}

/// Returns a problem if an instance runs against a required rule, and is not on its way to another host.
pub(super) fn problem(state: &State, id: &InstanceId) -> Option<Problem> {
    let rule = violated_rule(state, id)?;
    let node = state.running_placement(id)?.node;
    let is_moving = state.is_migrating(id) || state.standby(id).is_some_and(|standby| standby.handover.is_some());
    (!is_moving && state.is_alive(node) && !state.is_evacuating(node)).then(|| {
        Problem::new(
            ProblemCode::PlacementRuleViolated,
            Subject::Instance(&id.to_string()),
            format!("{id} is on {}, which {rule}", state.name_of(node)),
            format!("it moves once a host and its disruption budget allow that; see `blixard explain {id}`, or move it yourself"),
        )
    })
}
