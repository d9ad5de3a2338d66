//! What placement rules add to the status and to the plan of a manifest.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::forecast::{Change, Forecast};
use blixard_core::manifest::{Manifest, SchedulingPolicy};
use blixard_core::plan::{PlannedAction, PlannedChange};
use blixard_core::schedule::{Capacity, violated_rule};
use blixard_core::state::{CachedState, State};
use blixard_core::types::{InstanceId, Timestamp, VmName};
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

use super::forecast::{is_unneeded, why_down};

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
    let (rule, node) = (violated_rule(state, id)?, state.running_placement(id)?.node);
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

/// Adds to the plan of a manifest what its rules and policy cause, by running the scheduler on a copy of the state.
pub fn complete_plan(
    state: &State,
    (applied, now): (u64, Timestamp),
    manifest: &Manifest,
    planned: &mut Vec<PlannedChange>,
) {
    if manifest.cluster.scheduling == SchedulingPolicy::default()
        && manifest.vms.values().all(|spec| spec.placement.is_none())
    {
        return;
    }
    let mut forecast = Forecast::new(state.clone(), applied, now);
    if forecast.apply(manifest.clone()).and_then(|()| forecast.settle()).is_err() {
        return;
    }
    let (after, capacity) = (forecast.state(), Capacity::new(forecast.state()));
    let mut by_instance: BTreeMap<_, _> = planned.drain(..).map(|change| (change.instance.clone(), change)).collect();
    by_instance.retain(|id, change| {
        change.action != PlannedAction::Start || !after.is_spare(id) || !is_unneeded(after, &capacity, id)
    });
    let mut add = |instance: InstanceId, action, why: String| {
        let empty =
            || PlannedChange { instance: instance.clone(), action, why: String::new(), live: None, volumes: None };
        let change = by_instance.entry(instance.clone()).or_insert_with(empty);
        let separator = if change.why.is_empty() { "" } else { "; " };
        (change.action, change.live, change.why) = (action, None, format!("{}{separator}{why}", change.why));
    };
    for Change { instance: id, from, to } in forecast.changes_since(state) {
        match (from, to) {
            (Some(from), Some(to)) if from != to => {
                add(id, PlannedAction::Move, format!("moves from {} to {}", state.name_of(from), after.name_of(to)));
            }
            (None, Some(to)) => add(id, PlannedAction::Start, format!("starts on {}", after.name_of(to))),
            (_, None) if after.is_desired(&id) && (from.is_some() || !is_unneeded(after, &capacity, &id)) => {
                let why = why_down(after, &capacity, &id);
                add(id, if from.is_some() { PlannedAction::Stop } else { PlannedAction::Start }, why);
            }
            _ => {}
        }
    }
    for id in manifest.instances().filter(|id| violated_rule(state, id).is_none()) {
        if let Some(rule) = violated_rule(after, &id) {
            add(id, PlannedAction::Hold, format!("it cannot move, although its host {rule}"));
        }
    }
    planned.extend(by_instance.into_values());
}
