//! Which guests a node checks, and which of its restart counts and crash loops belong to a placement.

use std::collections::BTreeMap;

use blixard_model::command::CHECK_FINDINGS_SINCE;
use blixard_model::health::{CheckTarget, Health};
use blixard_model::types::{InstanceId, NodeId};
use blixard_model::unit::{CrashLoop, Observed, ObservedVm, UnitPhase};

use super::{placements_here, starts};
use crate::state::{CheckRecord, Placement, State};

/// Returns the readiness checks of the guests that run here, each with the health that the cluster knows.
#[must_use]
pub fn readiness_checks(
    node: NodeId,
    state: &State,
    observed: &Observed,
) -> BTreeMap<InstanceId, (CheckTarget, Health)> {
    let check = |(id, placement, vm): (&InstanceId, &Placement, &ObservedVm)| {
        let is_unreported_run = vm.restarts > placement.restarts;
        // A guest that counts as running despite its check has not passed it.
        let is_ignored = placement.ignored_check_failure().is_some();
        let health = if is_unreported_run || is_ignored { Health::Starting } else { placement.health() };
        let check = placement.unit.ready.clone()?;
        let timing = placement.unit.checks.ready;
        let service_ports = if check.is_default() { state.service_ports(&id.vm) } else { None };
        Some((id.clone(), (CheckTarget { check, timing, run: vm.restarts, service_ports }, health)))
    };
    running_here(node, state, observed).filter_map(check).chain(starts::checks(node, state, observed)).collect()
}

/// Moves the running guests whose check is advisory from `unready` to `ignored_checks`, so that they count as guests
/// without a check.
pub fn ignore_advisory_checks(node: NodeId, state: &State, observed: &mut Observed) {
    let mut advisory = Vec::new();
    for (id, placement, _) in running_here(node, state, observed) {
        let instance = &state.instances()[id];
        // The report of such a guest makes its check advisory.
        let is_unreached = observed.unready.get(id).is_some_and(|unready| unready.is_unreached)
            && placement.has_default_check()
            && instance.check_record() == CheckRecord::Untried
            && state.level() >= Some(CHECK_FINDINGS_SINCE);
        if is_unreached || instance.has_advisory_check() {
            advisory.push(id.clone());
        }
    }

    observed.ignored_checks.clear();
    for id in advisory {
        if let Some(unready) = observed.unready.remove(&id) {
            observed.ignored_checks.insert(id, unready.why);
        }
    }
}

/// Returns the liveness checks of the guests that run here.
#[must_use]
pub fn liveness_checks(node: NodeId, state: &State, observed: &Observed) -> BTreeMap<InstanceId, CheckTarget> {
    let check = |(id, placement, vm): (&InstanceId, &Placement, &ObservedVm)| {
        let check = placement.unit.live.clone()?;
        let timing = placement.unit.checks.live;
        Some((id.clone(), CheckTarget { check, timing, run: vm.restarts, service_ports: None }))
    };
    // A migration may throttle the guest until it appears hung.
    running_here(node, state, observed).filter(|(id, ..)| state.migration(id).is_none()).filter_map(check).collect()
}

/// Returns the instances that run their placed runners here and are not paused. A pending change of limits or options
/// does not interrupt their checks.
fn running_here<'a>(
    node: NodeId,
    state: &'a State,
    observed: &'a Observed,
) -> impl Iterator<Item = (&'a InstanceId, &'a Placement, &'a ObservedVm)> {
    placements_here(node, state).filter_map(|(id, placement)| {
        let vm = observed.vms.get(id).filter(|vm| vm.phase == UnitPhase::Running && !observed.paused.contains(id))?;
        let installed = vm.installed.as_ref()?;
        let placed = &placement.unit;
        (installed.runner == placed.runner && installed.failover == placed.failover).then_some((id, placement, vm))
    })
}

/// Returns an instance's crash loop, unless another release has caused it.
pub(super) fn crash_loop<'a>(id: &InstanceId, placement: &Placement, observed: &'a Observed) -> Option<&'a CrashLoop> {
    let installed = observed.vms.get(id)?.installed.as_ref()?;
    if installed.is_same_release(&placement.unit) { observed.crash_loops.get(id) } else { None }
}

/// Returns the restart count to report for a placement. It never falls, although a reboot clears the host's count.
pub(super) fn restarts(placement: &Placement, vm: Option<&ObservedVm>) -> u32 {
    // The count of an earlier placement continues only in a unit that keeps running.
    let is_own = |vm: &&ObservedVm| {
        vm.installed.as_ref().is_some_and(|unit| {
            unit.runner == placement.unit.runner
                && (unit.generation == placement.unit.generation || vm.phase != UnitPhase::Inactive)
        })
    };
    vm.filter(is_own).map_or(0, |vm| vm.restarts).max(placement.restarts)
}

#[cfg(test)]
mod tests;
