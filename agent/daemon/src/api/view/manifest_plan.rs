//! The plan of a manifest: its differences from what runs, each with its outcome in the forecast.

use std::collections::BTreeMap;

use blixard_core::predict::forecast::{Change, Forecast, ForecastError};
use blixard_core::predict::plan::{PlannedAction, PlannedChange};
use blixard_core::schedule::{Capacity, PlacementChange, UnfitReason, violated_rule};
use blixard_core::state::{CachedState, Placement, State};
use blixard_model::manifest::{Manifest, VmSpec};
use blixard_model::types::InstanceId;

use super::forecast::{MAX_PLAN_WORK, is_unneeded, side_effects, why_down, why_not_updated};
use super::{plan_warnings, unknowns};

/// What a manifest would do.
pub struct ManifestPlan {
    pub planned: Vec<PlannedChange>,
    /// What the plan does not know.
    pub unknown: Vec<String>,
    /// The protections that VMs lose.
    pub warnings: Vec<String>,
}

/// Adds the outcomes to the `declared` changes.
pub fn complete(start: Forecast, manifest: &Manifest, declared: Vec<PlannedChange>) -> ManifestPlan {
    let start = start.with_work_limit(MAX_PLAN_WORK);
    let mut future = start.clone();
    let forecast =
        future.apply(manifest.clone()).and_then(|unchecked| Ok((unchecked, side_effects(&start, &mut future)?)));
    let (unchecked, effects) = match forecast {
        Ok(forecast) => forecast,
        Err(error) => {
            let cause = match error {
                ForecastError::TooLong => ", because the change is large; see `blixard what-if apply`".to_owned(),
                ForecastError::Refused(_) => format!(": {error}"),
            };
            let unknown = vec![format!("where the instances run afterwards{cause}")];
            let warnings = plan_warnings::of_manifest(start.state(), None, manifest);
            return ManifestPlan { planned: declared, unknown, warnings };
        }
    };

    let outcomes = Outcomes {
        before: start.state(),
        after: CachedState::new(future.state()),
        future: &future,
        capacity_before: Capacity::new(start.state()),
        capacity: Capacity::new(future.state()),
    };

    // The manifest also affects instances whose declarations do not change, so these need entries too.
    let mut changes: BTreeMap<_, _> = declared.into_iter().map(|change| (change.instance.clone(), change)).collect();
    let newly_violated = manifest.instances().filter(|id| outcomes.new_violation(id).is_some());
    for instance in effects.into_iter().map(|Change { instance, .. }| instance).chain(newly_violated) {
        let unchanged = PlannedChange {
            instance: instance.clone(),
            action: PlannedAction::Update,
            why: String::new(),
            live: None,
            volumes: None,
        };
        changes.entry(instance).or_insert(unchanged);
    }

    let mut planned = Vec::new();
    for change in changes.into_values() {
        let Some(desired) = outcomes.after.desired_spec(&change.instance) else {
            planned.push(change);
            continue;
        };
        // The desired spec is the previous one while an update is postponed, so prefer that of the manifest. A VM of
        // `vm create` has only the desired spec.
        let spec = manifest.vms.get(&change.instance.vm).unwrap_or(&desired);
        planned.extend(outcomes.complete(change, spec));
    }
    planned.retain(|change| !change.why.is_empty());
    ManifestPlan {
        planned,
        unknown: unknowns::of_manifest(start.state(), future.state(), &unchecked),
        warnings: plan_warnings::of_manifest(start.state(), Some(future.state()), manifest),
    }
}

struct Outcomes<'a> {
    before: &'a State,
    after: CachedState<'a>,
    future: &'a Forecast,
    capacity_before: Capacity,
    capacity: Capacity,
}

impl Outcomes<'_> {
    /// Returns the change of an instance that should run with `spec`, or `None` if users do not see the instance.
    fn complete(&self, change: PlannedChange, spec: &VmSpec) -> Option<PlannedChange> {
        let id = &change.instance;
        let state: &State = &self.after;
        let was = self.before.running_placement(id);
        let (action, outcome) = match (was, state.running_placement(id)) {
            (None, None) if is_unneeded(state, &self.capacity, id) && state.is_spare(id) => return None,
            (Some(_), None) if is_unneeded(state, &self.capacity, id) && state.is_spare(id) => {
                (PlannedAction::Stop, "its host is no longer eligible".to_owned())
            }
            (None, None) if state.is_withheld(id) && state.awaits_root_volume_drop(&id.vm) => {
                (PlannedAction::Hold, format!("it starts after `blixard vm update {}`", id.vm))
            }
            (_, None) if state.is_queued(id) => (PlannedAction::Down, why_down(self.future, &self.capacity, id)),
            (_, None) => return Some(change),
            (None, Some(is)) => (PlannedAction::Start, format!("starts on {}", state.name_of(is.node))),
            (Some(was), Some(is)) if was.node != is.node => {
                (PlannedAction::Move, self.describe_move(id, was, is, spec))
            }
            (Some(was), Some(is)) if !is.matches_spec(id, spec) => {
                let has_new_limits = self.before.disk_limits(was) != state.disk_limits(is);
                let limits = if has_new_limits { "only the disk limits apply now; " } else { "" };
                (PlannedAction::Hold, format!("{limits}{}", self.why_held(id, is, spec)))
            }
            (Some(was), Some(is)) if was.unit.failover != is.unit.failover => {
                (PlannedAction::Restart, format!("failover becomes {}", is.unit.failover))
            }
            (Some(was), Some(is)) if change.action == PlannedAction::Restart && was.unit.runner == is.unit.runner => {
                (PlannedAction::Update, "its guest sees no change, and keeps running".to_owned())
            }
            (Some(_), Some(_)) => match self.new_violation(id) {
                Some(rule) => (PlannedAction::Hold, format!("it cannot move, although its host {rule}")),
                None => return Some(change),
            },
        };
        let separator = if change.why.is_empty() { "" } else { "; " };
        Some(PlannedChange { action, why: format!("{}{separator}{outcome}", change.why), live: None, ..change })
    }

    /// Returns the rule that an instance violates afterwards, unless it has already violated one before.
    fn new_violation(&self, id: &InstanceId) -> Option<UnfitReason> {
        let rule = violated_rule(&self.after, id)?;
        if violated_rule(self.before, id).is_some() {
            return None;
        }
        Some(rule)
    }

    fn describe_move(&self, id: &InstanceId, was: &Placement, is: &Placement, spec: &VmSpec) -> String {
        let from = self.before.name_of(was.node);
        let route = format!("moves from {from} to {}", self.after.name_of(is.node));
        match (self.future.preemptor_of(id), self.capacity_before.change(self.before, id, was, spec)) {
            (Some(by), _) => format!("preempted by {by}; {route}"),
            (None, Some(PlacementChange::Move(unfit))) => format!("{from}: {unfit}; {route}"),
            _ => route,
        }
    }

    fn why_held(&self, id: &InstanceId, placement: &Placement, spec: &VmSpec) -> String {
        let state: &State = &self.after;
        let host = state.name_of(placement.node);
        match self.capacity.change(state, id, placement, spec) {
            _ if !state.is_alive(placement.node) => format!("{host} is unreachable"),
            Some(PlacementChange::Blocked(unfit)) if unfit.awaits_switch() => format!("{host}: {unfit}"),
            Some(PlacementChange::Blocked(unfit)) => format!("{host} (has the instance's volumes): {unfit}"),
            Some(PlacementChange::Move(unfit)) if self.capacity.explain_if_infeasible(state, id, spec).is_some() => {
                format!("no host can run the new declaration, so the instance keeps running unchanged; {host}: {unfit}")
            }
            _ => match state.rollout(&id.vm) {
                Some(rollout) => why_not_updated(&id.vm, rollout),
                None => format!("the change waits; `blixard explain {id}` will show why"),
            },
        }
    }
}
