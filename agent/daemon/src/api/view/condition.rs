//! The state that an instance is shown in, and the reason for it. `tests/precedence.rs` has the order of reasons as a table.

use std::time::Duration;

use blixard_core::schedule::{awaited_vm, may_run_elsewhere};
use blixard_core::state::{CachedState, Instance, Placement, State, StopReason, Vm};
use blixard_model::command::RunnerPresence;
use blixard_model::health::Health;
use blixard_model::service::CONFIRMATION_TIMEOUT;
use blixard_model::types::{Exit, InstanceId, Need, Timestamp};
use blixard_proto::state::{InstanceState, copy_date};

use super::observations::{Awaited, Observations, Unrecorded};
use super::{failover, held_updates};
use crate::api::handlers::runners::MAX_TRACKED_INSTANCES;

pub(super) struct Condition {
    pub state: InstanceState,
    /// When the instance entered that state, or 0 if that is unknown.
    pub since: Timestamp,
    /// Why the instance is not running, or why it has not moved.
    pub reason: String,
    pub report_as: ReportAs,
    /// When a suspended instance is killed.
    pub suspended_until: Option<Timestamp>,
}

/// How a condition becomes a problem, if its state is one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReportAs {
    StateAndReason,
    /// The reason is true, but not the cause of the state.
    State,
    /// The state and the reason, with this hint.
    Hinted(&'static str),
    /// The condition is expected, or a problem of the host or the cluster covers it.
    Nothing,
}

/// The operations that an instance is part of, each with its reason.
pub(super) struct Waits {
    pub placement: Option<String>,
    pub migration: Option<String>,
    pub copy: Option<String>,
    pub drain: Option<String>,
}

impl Condition {
    pub fn new(state: InstanceState, since: Timestamp, reason: String) -> Self {
        Self { state, since, reason, report_as: ReportAs::StateAndReason, suspended_until: None }
    }

    fn because(self, reason: impl Into<String>, report_as: ReportAs) -> Self {
        Self { reason: reason.into(), report_as, ..self }
    }
}

/// Returns the condition of an instance. Each return below gives a more specific reason than the ones after it.
pub(super) fn of(
    state: &CachedState<'_>,
    seen: &Observations,
    id: &InstanceId,
    inner: &Instance,
    waits: Waits,
) -> Condition {
    let Some(placement) = inner.placement.as_deref() else {
        let recorded = recorded_unplaced(id, inner, state.declaring_vm(id).as_deref());
        return Condition { reason: waits.copy.or(waits.placement).unwrap_or(recorded.reason), ..recorded };
    };
    if let Some(fact) = seen.unrecorded(state, id) {
        return unrecorded(&state.name_of(placement.node), fact);
    }

    let report = seen.reports.of_node(state, placement.node);
    let guest = report.and_then(|report| report.guests.get(id));
    let mut shown = recorded(state, seen, id, inner, placement);
    let mut awaits_mirror = false;
    if let Some(guest) = guest {
        if shown.state == InstanceState::Running && guest.continued_in == placement.unit.generation.0 {
            shown.since = shown.since.min(Timestamp(guest.started_at));
        }
        if guest.awaits_mirror && matches!(shown.state, InstanceState::Starting | InstanceState::Running) {
            awaits_mirror = true;
            shown.state = InstanceState::Starting;
        }
    }

    let is_changing = matches!(shown.state, InstanceState::Starting | InstanceState::Stopping);
    if is_changing && state.is_alive(placement.node) && report.is_some_and(|report| report.snapshotting.contains(id)) {
        let hint = "wait: `blixard volume jobs` shows the progress";
        return shown.because("a snapshot is copying its volumes", ReportAs::Hinted(hint));
    }
    if awaits_mirror {
        return shown.because("paused until blixard-relay.service mirrors its volumes", ReportAs::StateAndReason);
    }
    if shown.state == InstanceState::Paused && guest.is_some_and(|guest| guest.is_paused_for_backup) {
        // The notice of a paused guest advises a resume, which would be refused during the copy.
        return shown.because("paused while a backup or snapshot copies its volumes", ReportAs::Nothing);
    }

    if shown.state == InstanceState::Running
        && let Some(reason) = waits.migration
    {
        return Condition { reason, ..shown };
    }
    if state.is_alive(placement.node)
        && let Some(reason) = held_updates::refusal(state, id)
    {
        return Condition { reason, ..shown };
    }
    if !shown.reason.is_empty() {
        return shown;
    }
    if let Some(reason) = waits.copy {
        return Condition { reason, ..shown };
    }

    let start = match state.health(id) {
        Some(Health::Starting) => "waiting for the guest to boot",
        Some(Health::Reconfiguring) => "applying new settings without a restart",
        _ => "",
    };
    shown.because(waits.drain.unwrap_or_else(|| start.to_owned()), ReportAs::State)
}

/// Returns the condition of an instance on `host` whose recorded state `fact` contradicts.
fn unrecorded(host: &str, fact: Unrecorded<'_>) -> Condition {
    let undated = |state| Condition::new(state, Timestamp(0), String::new());
    match fact {
        Unrecorded::Suspended(suspension) => Condition {
            state: InstanceState::Suspended,
            since: Timestamp(suspension.since),
            reason: format!("{host} has no lease; killed at {} unless it is renewed", copy_date(suspension.until)),
            report_as: ReportAs::Nothing,
            suspended_until: Some(Timestamp(suspension.until)),
        },
        Unrecorded::Rebooted(awaited) => {
            let (limit, hint) = match awaited {
                Awaited::Quorum => ("without a quorum", "restore the quorum"),
                Awaited::FeatureLevel => ("at the cluster's feature level", "upgrade the other hosts"),
                Awaited::Registration => {
                    ("until it has registered", "wait, or see `journalctl -u blixard` on that host")
                }
            };
            let reason = format!("{host} has rebooted, and starts no VM {limit}");
            undated(InstanceState::Pending).because(reason, ReportAs::Hinted(hint))
        }
        Unrecorded::Unreported => {
            let reason = format!("{host} reports no states at the cluster's feature level");
            undated(InstanceState::Unknown).because(reason, ReportAs::Nothing)
        }
        Unrecorded::Unreachable => {
            let reason = format!("{host} is unreachable, so the instance may still be running there");
            let hint = "restore the quorum; nothing fails over without one";
            undated(InstanceState::Unknown).because(reason, ReportAs::Hinted(hint))
        }
        Unrecorded::Killed => {
            let reason = format!("killed, because {host} has lost its lease");
            undated(InstanceState::Stopped).because(reason, ReportAs::Nothing)
        }
    }
}

/// Returns the condition that the state records for a placed instance.
fn recorded(
    state: &CachedState<'_>,
    seen: &Observations,
    id: &InstanceId,
    inner: &Instance,
    placement: &Placement,
) -> Condition {
    if let Some(status) = state.node_liveness(placement.node)
        && !status.alive
        && !failover::is_known_stopped(state, placement)
    {
        let exited = if has_exited(placement) { "last seen exited; " } else { "" };
        return Condition::new(
            InstanceState::Unknown,
            status.since,
            format!("{exited}{}", failover::unknown(state, seen, id, placement)),
        );
    }

    // The phase gives the default reason. The first of the more specific reasons below replaces it.
    let (shown, reason) = shown_phase(placement, state.declaring_vm(id).as_deref());
    if placement.stopping && state.shutdown().is_some() {
        return Condition::new(shown, placement.phase_since, StopReason::ClusterShutdown.to_string());
    }
    if shown == InstanceState::Starting
        && reason.is_empty()
        && let Some(absence) = super::absence_reason(state)
    {
        return Condition::new(shown, placement.phase_since, absence);
    }
    let is_updating = is_leaving_for_update(state, id, placement, seen.now);
    let late = state.hosts_delaying(placement);
    let is_leaving = !late.is_empty() || (placement.stopping && state.has_open_connections(placement));
    if is_updating || (is_leaving && placement.message.is_empty()) {
        let shown = match is_updating {
            true if placement.in_place && !placement.stopping => InstanceState::Running,
            true => InstanceState::Stopping,
            false => shown,
        };
        let reason = if late.is_empty() {
            "leaving its service; waiting for open connections".to_owned()
        } else {
            format!("leaving its service; not yet confirmed by {}", state.names_of(&late))
        };
        return Condition::new(shown, placement.phase_since, reason);
    }
    if placement.stopping && inner.target_node() == Some(placement.node) {
        return Condition::new(shown, placement.phase_since, "restarting on the same host".to_owned());
    }
    if inner.failed_start().is_some() && !state.runs_everywhere(&id.vm) && tries_another_host(state, placement) {
        return Condition::new(InstanceState::Starting, placement.phase_since, reason);
    }
    if let Some(awaited) = awaited_vm(state, id, seen.now.into()) {
        return Condition::new(shown, placement.phase_since, format!("waiting for {awaited} to become ready (after)"));
    }
    Condition::new(shown, placement.phase_since, reason)
}

/// Returns whether an instance is down on its own, and not because of a stop.
pub(super) fn has_exited(placement: &Placement) -> bool {
    placement.is_finished() && !placement.stopping
}

/// Returns whether the previous guest of an update still runs, because its host waits for it to leave its service.
pub(super) fn is_leaving_for_update(state: &State, id: &InstanceId, placement: &Placement, now: Timestamp) -> bool {
    let Some(update) = state.update_start(id) else { return false };
    let Some(service) = state.services().get(&id.vm) else { return false };

    // A host that is stuck never reports the end, so the wait counts only until its timeout.
    let timeout = CONFIRMATION_TIMEOUT + Duration::from_secs(service.leave_seconds.into());
    let elapsed = Duration::from_millis(now.0.saturating_sub(update.at.max(placement.phase_since).0));
    let has_other_reason = !placement.message.is_empty() && !placement.in_place;
    state.is_alive(placement.node)
        && state.has_open_connections(placement)
        && elapsed < timeout
        && !has_other_reason
        && placement.consecutive_exits == 0
}

/// Returns whether an instance should run, and has no placement.
pub(super) fn awaits_placement(state: &CachedState<'_>, id: &InstanceId, inner: &Instance) -> bool {
    inner.placement.is_none()
        && recorded_unplaced(id, inner, state.declaring_vm(id).as_deref()).state == InstanceState::Pending
}

/// Like [`recorded`], for an instance without a placement. A pending one gets no reason.
fn recorded_unplaced(id: &InstanceId, inner: &Instance, vm: Option<&Vm>) -> Condition {
    if let Some(end) = vm.and_then(|vm| inner.final_exit(id, &vm.spec)) {
        let (shown, reason) = shown_exit(end.exit, String::new());
        return Condition::new(shown, end.at, reason);
    }
    if vm.is_none_or(|vm| vm.running) {
        return Condition::new(InstanceState::Pending, Timestamp(0), String::new());
    }

    let hint = format!("run `blixard vm start {}` to start it", id.vm);
    let reason = match inner.last_exit() {
        Some(exit) => format!("{exit}; {hint}"),
        None => hint,
    };
    Condition::new(InstanceState::Stopped, Timestamp(0), reason)
}

/// Returns whether a start has failed on a host that lacks the runner, and the scheduler is about to give that host up.
fn tries_another_host(state: &State, placement: &Placement) -> bool {
    state.instances().len() <= MAX_TRACKED_INSTANCES
        && state.runner_presence(placement.node, &placement.unit.runner) != RunnerPresence::Present
        && placement.request.disk_mib == 0
        && may_run_elsewhere(state, placement)
}

fn shown_phase(placement: &Placement, vm: Option<&Vm>) -> (InstanceState, String) {
    if placement.stopping {
        let why = match vm {
            None => "no longer declared",
            Some(vm) if !vm.running => "stop requested",
            Some(_) => "moving off this host",
        };
        let storage = Need::mount_point(&placement.constraints.needs);
        let storage = storage.map(|mount| format!("; its writes must first reach the shared storage at {mount}"));
        return (InstanceState::Stopping, format!("{why}{}", storage.unwrap_or_default()));
    }
    let message = placement.message.clone();
    match placement.health() {
        Health::Ready => (InstanceState::Running, String::new()),
        Health::Starting | Health::Reconfiguring => (InstanceState::Starting, message),
        Health::Unready => (InstanceState::Unready, message),
        Health::Paused => (InstanceState::Paused, "paused by a user".to_owned()),
        Health::WaitingForDisk => (InstanceState::Paused, message),
        Health::Stopped => (InstanceState::Stopped, message),
        Health::Exited(exit) => shown_exit(exit, message),
    }
}

fn shown_exit(exit: Exit, message: String) -> (InstanceState, String) {
    match exit {
        Exit::Exited(0) if message.is_empty() => (InstanceState::Stopped, "exited on its own".to_owned()),
        // An exit that an early release has stored has its cause in the message.
        Exit::Exited(0) => (InstanceState::Stopped, message),
        exit if exit.is_success() => (InstanceState::Stopped, exit.to_string()),
        exit if message.is_empty() => (InstanceState::Failed, exit.to_string()),
        _ => (InstanceState::Failed, message),
    }
}
