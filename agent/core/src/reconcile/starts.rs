//! Instances that are starting: which of them the start timeout applies to, and the reason that `status` shows.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_model::command::MAX_MESSAGE_CHARS;
use blixard_model::health::{CheckTarget, Health};
use blixard_model::types::{Exit, HealthCheck, InstanceId, NodeId};
use blixard_model::unit::{CrashLoop, ExitRecord, Observed, ObservedVm, SLOW_START, UnitPhase, VmUnit};

use super::{KnownAttempts, health, placements_here, updates_live};
use crate::state::{Placement, State};

/// Returns the instances whose guests run as placed and are not ready yet, each with the time after which it is killed.
/// A guest that has passed its check has none, and paused guests are left out.
#[must_use]
pub fn starting(node: NodeId, state: &State, observed: &Observed) -> BTreeMap<InstanceId, Option<Duration>> {
    let starting = |(id, placement): (&InstanceId, &Placement)| {
        let is_starting = has_never_passed(id, observed) || is_booting(id, placement, observed);
        is_starting.then(|| (id.clone(), timeout(id, placement, observed)))
    };
    placements_here(node, state).filter_map(starting).collect()
}

/// Returns the checks of guests that have not sent their boot notification. Passing one lifts the start timeout.
pub(super) fn checks<'a>(
    node: NodeId,
    state: &'a State,
    observed: &'a Observed,
) -> impl Iterator<Item = (InstanceId, (CheckTarget, Health))> {
    let booting = placements_here(node, state).filter(|(id, placement)| is_booting(id, placement, observed));
    booting.filter_map(|(id, placement)| {
        let unit = &placement.unit;
        // A guest may never pass an advisory check, and must not be killed for that.
        let (check, timing) = match &unit.live {
            Some(live) if unit.ready.is_none() || state.instances()[id].has_advisory_check() => {
                (live.clone(), unit.checks.live)
            }
            _ => (unit.ready.clone()?, unit.checks.ready),
        };
        let target = CheckTarget { check, timing, run: observed.vms.get(id)?.restarts, service_ports: None };
        Some((id.clone(), (target, Health::Starting)))
    })
}

/// Returns the time after which a guest that is still starting is killed.
fn timeout(id: &InstanceId, placement: &Placement, observed: &Observed) -> Option<Duration> {
    let unit = &placement.unit;
    let has_passed_check = boot_check(unit).is_some() && !has_never_passed(id, observed);
    // A guest that has passed an earlier check has started, and must not be killed for a wrong check.
    let has_passed_earlier_check = placement.continues_a_guest() && !observed.booting.contains(id);
    if has_passed_check || has_passed_earlier_check {
        return None;
    }

    let awaits_notification = unit.notifies && (observed.booting.contains(id) || observed.unnotified.contains(id));
    unit.start_timeout(awaits_notification)
}

fn has_never_passed(id: &InstanceId, observed: &Observed) -> bool {
    observed.unready.get(id).is_some_and(|unready| !unready.was_ready)
}

fn boot_check(unit: &VmUnit) -> Option<&HealthCheck> {
    unit.ready.as_ref().or(unit.live.as_ref())
}

fn is_booting(id: &InstanceId, placement: &Placement, observed: &Observed) -> bool {
    let is_as_placed =
        observed.vms.get(id).and_then(|vm| vm.installed.as_ref()).is_some_and(|unit| placement.has_unit(unit));
    is_as_placed && observed.booting.contains(id) && !observed.paused.contains(id)
}

/// Returns why an instance is still starting; empty if there is nothing to report.
pub(super) fn reason(id: &InstanceId, placement: &Placement, observed: &Observed, attempts: &KnownAttempts) -> String {
    let vm = observed.vms.get(id);
    let unready = observed.unready.get(id).map(|unready| unready.why.clone());
    let updated = || {
        if vm.is_some_and(|vm| updates_live(id, placement, vm, observed, attempts)) {
            Some("live update in progress".to_owned())
        } else if attempts.fetching.contains(&id.to_string()) {
            Some("fetching the runner".to_owned())
        } else {
            let why = attempts.restarts(id, placement.unit.generation);
            why.map(|why| format!("restarting for an update: {why}"))
        }
    };
    let is_later = |vm: &ObservedVm| {
        vm.installed
            .as_ref()
            .is_some_and(|unit| unit.generation > placement.unit.generation && unit.runner != placement.unit.runner)
    };
    let reason = if vm.is_some_and(is_later) {
        "the guest keeps a runner that was deployed after the restored state; hint: deploy again".to_owned()
    } else if observed.slow.contains(id) {
        slow_start(timeout(id, placement, observed), unready.as_deref())
    } else {
        let last_end =
            vm.and_then(|vm| last_exit_message(id, placement, vm, health::crash_loop(id, placement, observed)));
        observed.killed.get(id).cloned().or(last_end).or_else(updated).or(unready).unwrap_or_default()
    };
    reason.chars().take(MAX_MESSAGE_CHARS).collect()
}

/// The text omits the elapsed time, because every change of the text would be a log entry.
fn slow_start(timeout: Option<Duration>, unready: Option<&str>) -> String {
    let timeout = timeout.map(|timeout| format!(" (start timeout: {} s)", timeout.as_secs()));
    format!(
        "slow start: not ready after {} minutes{}: {}",
        SLOW_START.as_secs() / 60,
        timeout.unwrap_or_default(),
        unready.unwrap_or("the guest has not sent its boot notification")
    )
}

/// Returns how the last run of a restarting instance exited, and where to find the cause.
fn last_exit_message(
    id: &InstanceId,
    placement: &Placement,
    vm: &ObservedVm,
    failing: Option<&CrashLoop>,
) -> Option<String> {
    let is_current = |last: &ExitRecord| last.generation == placement.unit.generation;
    let waits = failing.filter(|failing| failing.backoff_seconds > 0);
    let last = vm.last_exit.filter(|last| (vm.phase == UnitPhase::Starting || waits.is_some()) && is_current(last))?;
    let ended = match last.exit {
        exit if waits.is_some() => {
            let times = waits.map_or(0, |failing| failing.exits);
            format!("crash loop: exited {times} times in a row, last with {exit}; the restart delay is increasing")
        }
        Exit::NotStarted => "last start failed".to_owned(),
        exit => format!("last exit: {exit}"),
    };
    Some(format!("{ended}; hint: see `blixard logs {id}`"))
}
