//! Decisions about live migrations: whether a guest can migrate, where to, when it starts, and when it is given up.
//!
//! A migration interrupts no service, so it needs no disruption budget. Each host takes part in one at a time, so that its
//! bandwidth limit also bounds the total.

use blixard_model::command::{Command, Downtime};
use blixard_model::health::Health;
use blixard_model::manifest::LiveMode;
use blixard_model::migration::{
    AttemptPhase, BlockedReason, Migration, MigrationDecision, MigrationFailure, MigrationOutcome, Mobility,
};
use blixard_model::replication::CopyState;
use blixard_model::types::{Hypervisor, InstanceId, NodeId};

use super::drains::DrainWait;
use crate::schedule::placement::host_selection::Search;
use crate::schedule::placement::standbys::moves_for_drain;
use crate::schedule::{JobProgress, LeaderClock};
use crate::state::{Placement, State};

/// The number of failed migrations after which a drain restarts the instance instead, unless it must be live.
const MAX_FAILURES: u8 = 3;
/// A drain waits this long for each failure so far before it tries again.
const RETRY_DELAY_MS: u64 = 2_000;
const MAX_RETRY_DELAY_MS: u64 = 60_000;
/// The time that a host has for a step that involves no waiting.
const STEP_TIMEOUT_MS: u64 = 60_000;
/// How long a drain waits for a host to report on a changed declaration.
const REPORT_TIMEOUT_MS: u64 = 10_000;
/// The time that a target has to fetch the runner and start it.
const PREPARE_TIMEOUT_MS: u64 = 15 * 60_000;

/// Returns why an instance cannot migrate to any host.
#[must_use]
pub fn blocked_reason(state: &State, id: &InstanceId) -> Option<BlockedReason> {
    let Some(placement) = state.running_placement(id) else { return Some(BlockedReason::NotRunning) };
    let is_running = matches!(state.health(id), Some(Health::Ready | Health::Unready | Health::Paused));
    Some(match placement.mobility {
        _ if placement.constraints.hypervisor != Hypervisor::Qemu => {
            BlockedReason::Hypervisor(placement.constraints.hypervisor)
        }
        _ if placement.constraints.host.is_some() => BlockedReason::Pinned,
        Some(Mobility::Blocked(blocker)) => BlockedReason::Runner(blocker),
        _ if !is_running => BlockedReason::NotRunning,
        None => BlockedReason::Unexamined,
        _ if state.desired_spec(id).is_none_or(|spec| !placement.matches_spec(id, &spec))
            && state.uncompared_runner(id).is_none() =>
        {
            BlockedReason::UpdatePending
        }
        _ if state.standby(id).is_some_and(|standby| standby.copy == CopyState::Precopied) => BlockedReason::Unmirrored,
        _ if matches!(
            state.last_migration(id),
            Some(MigrationOutcome::Failed { failure: MigrationFailure::Unsupported(_), .. })
        ) =>
        {
            BlockedReason::Failed
        }
        _ => return None,
    })
}

/// Returns why an instance that could run on `node` cannot migrate there.
#[must_use]
pub fn target_blocked_reason(state: &State, placement: &Placement, node: NodeId) -> Option<BlockedReason> {
    // A stored registration of an early release has no relay, until its host registers again.
    if state.node_info(node).is_some_and(|info| info.relay.is_none()) {
        return Some(BlockedReason::FeatureLevel);
    }
    let cpu = |node| state.node_info(node)?.cpu.as_ref();
    if cpu(placement.node).zip(cpu(node)).is_some_and(|(source, target)| source.vendor() != target.vendor()) {
        return Some(BlockedReason::CpuVendor(state.nodes().get(&node)?.name.clone()));
    }
    let model = |node| cpu(node).map(|cpu| &cpu.model);
    if placement.mobility == Some(Mobility::HostCpu) && model(placement.node) != model(node) {
        let level = state.nodes().keys().filter_map(|node| Some(cpu(*node)?.level)).filter(|level| *level > 0).min();
        return Some(BlockedReason::Cpu(state.nodes().get(&node)?.name.clone(), level.unwrap_or(0)));
    }
    let lacks_runner = state.runner_inventory(node).is_some_and(|inventory| {
        inventory.unavailable.contains(&placement.unit.runner)
            || inventory.unavailable_booted.contains(&placement.unit.instance)
    });
    if lacks_runner && state.next_runner_on(&placement.unit.instance, node).is_none() {
        return Some(BlockedReason::RunnerMissing(state.nodes().get(&node)?.name.clone()));
    }
    None
}

/// Returns the mode with which an instance leaves a node whose drain requests `requested`.
#[must_use]
pub fn live_mode(state: &State, id: &InstanceId, requested: LiveMode) -> LiveMode {
    requested.or(state.declaring_vm(id).map_or_default(|vm| vm.spec.migration.live))
}

/// How an instance leaves a node that is being drained.
pub(crate) enum DrainMethod {
    Migrate(NodeId),
    Wait(DrainWait),
    Restart,
}

/// Returns how an instance leaves its draining node. A migration's target is reserved.
pub(crate) fn departure(
    search: &mut Search<'_>,
    id: &InstanceId,
    placement: &Placement,
    clock: LeaderClock,
) -> DrainMethod {
    let state = search.state;
    if state.is_migrating(id) {
        return DrainMethod::Wait(DrainWait::Migration);
    }

    // A host that is shutting down stops the instance in any case, so it cannot insist on a live migration.
    let is_shutdown = *state.accepted_downtime(Some(placement.node)) == Downtime::All;
    let insists = match live_mode(state, id, state.drain_live_mode(placement.node)) {
        LiveMode::Never => return DrainMethod::Restart,
        _ if state.runs_everywhere(&id.vm) => return DrainMethod::Restart,
        mode => mode == LiveMode::Always && !is_shutdown,
    };
    let blocked = |reason| match reason {
        BlockedReason::NotRunning => DrainMethod::Restart,
        reason if insists => DrainMethod::Wait(DrainWait::NotLive(reason)),
        _ => DrainMethod::Restart,
    };

    if is_about_to_report(state, id, placement, clock) {
        return DrainMethod::Wait(DrainWait::Migration);
    }
    if let Some(reason) = blocked_reason(state, id) {
        return blocked(reason);
    }

    if let Some(MigrationOutcome::Failed { failure, count: count @ 1.., at }) = state.last_migration(id) {
        let is_waiting = clock.elapsed_ms(*at) < (u64::from(*count) * RETRY_DELAY_MS).min(MAX_RETRY_DELAY_MS);
        if failure.is_permanent() || (*count >= MAX_FAILURES && (is_waiting || !insists)) {
            return blocked(BlockedReason::Failed);
        } else if is_waiting {
            return DrainMethod::Wait(DrainWait::Migration);
        }
    }

    if is_busy(search, placement.node) {
        return DrainMethod::Wait(DrainWait::Migration);
    }

    let copy = state.standby(id).map(|standby| standby.copy);
    if placement.request.disk_mib > 0 && copy != Some(CopyState::InSync) {
        let is_copied = copy.is_some() || state.desired_spec(id).is_some_and(|spec| moves_for_drain(state, id, &spec));
        return match copy {
            _ if !is_copied => blocked(BlockedReason::LocalVolumes),
            // The rules for a restart also wait for the copy, unless there will be none.
            None | Some(CopyState::OutOfSync) if !insists => DrainMethod::Restart,
            _ => DrainMethod::Wait(DrainWait::Copy),
        };
    }

    match search.for_migration(id, placement) {
        Ok(node) if is_busy(search, node) => {
            search.expect_on(id, node);
            DrainMethod::Wait(DrainWait::Migration)
        }
        Ok(node) => DrainMethod::Migrate(node),
        Err(reason) => blocked(reason),
    }
}

/// Returns whether an instance's host is examining or applying a change that may leave the guest able to migrate.
fn is_about_to_report(state: &State, id: &InstanceId, placement: &Placement, clock: LeaderClock) -> bool {
    let since = if placement.health() == Health::Reconfiguring && placement.constraints.hypervisor == Hypervisor::Qemu {
        Some(placement.placed_at)
    } else {
        state.uncompared_runner(id).and(state.rollout(&id.vm)).map(|rollout| rollout.started_at)
    };
    since.is_some_and(|since| clock.elapsed_ms(since) < REPORT_TIMEOUT_MS)
}

fn is_busy(search: &Search<'_>, node: NodeId) -> bool {
    let state = search.state;
    let is_sent = |id| state.migration(id).is_some_and(|migration| migration.phase.is_undecided());
    search.migrating.contains(&node) || state.migrations_on(node).any(is_sent)
}

/// Returns the decision that starts a migration.
pub(crate) fn start(search: &mut Search<'_>, id: &InstanceId, placement: &Placement, to: NodeId) -> Command {
    search.migrating.extend([placement.node, to]);
    search.expect_on(id, to);
    let decision = MigrationDecision::Start { generation: placement.unit.generation, to };
    Command::DecideMigration { instance: id.clone(), decision }
}

/// Returns the next decision about an instance that is migrating or has a request to.
pub(crate) fn decide(
    search: &mut Search<'_>,
    id: &InstanceId,
    clock: LeaderClock,
    jobs: Option<&[JobProgress]>,
) -> Option<Command> {
    let state = search.state;
    search.examined += state.scheduling_surcharge(&id.vm);
    let abort =
        |failure| Command::DecideMigration { instance: id.clone(), decision: MigrationDecision::Abort(failure) };
    if let Some(migration) = state.migration(id) {
        return migration.phase.is_undecided().then(|| failure(state, id, migration, clock, jobs))?.map(abort);
    }
    let to = state.migration_request(id)?.to;
    let placement = state.running_placement(id)?;
    if let Some(reason) = blocked_reason(state, id).or_else(|| target_blocked_reason(state, placement, to)) {
        return Some(abort(MigrationFailure::Blocked(reason)));
    }
    if placement.request.disk_mib > 0 {
        // The standby's own rules decide how long a copy may take.
        match state.standby(id).filter(|standby| standby.node == to && standby.handover.is_some()) {
            None => return Some(abort(MigrationFailure::TargetUnavailable)),
            Some(standby) if standby.copy != CopyState::InSync => return None,
            Some(_) => {}
        }
    }
    if !search.fits_for_migration(id, placement, to) {
        return Some(abort(MigrationFailure::TargetUnavailable));
    }
    (!is_busy(search, placement.node) && !is_busy(search, to)).then(|| {
        search.take_for_migration(id, placement, to);
        start(search, id, placement, to)
    })
}

/// Returns why a migration should be aborted.
fn failure(
    state: &State,
    id: &InstanceId,
    migration: &Migration,
    clock: LeaderClock,
    jobs: Option<&[JobProgress]>,
) -> Option<MigrationFailure> {
    let is_drained = state.is_evacuating(migration.from)
        && live_mode(state, id, state.drain_live_mode(migration.from)) != LiveMode::Never;
    let timeout_ms = match migration.phase {
        AttemptPhase::Preparing => PREPARE_TIMEOUT_MS,
        // The source enforces the timeout itself, if it can.
        AttemptPhase::Copying => u64::from(migration.policy.timeout_seconds()) * 1000 + STEP_TIMEOUT_MS,
        _ => STEP_TIMEOUT_MS,
    };
    if !is_drained && state.migration_request(id).is_none() {
        return Some(MigrationFailure::Cancelled);
    }
    if !state.is_alive(migration.from) {
        return Some(MigrationFailure::Stopped);
    }
    // The source waits for a job that uses the volumes, and only then starts its own timeout.
    let may_await_job = migration.phase == AttemptPhase::Copying
        && jobs.is_some_and(|jobs| jobs.iter().any(|job| job.instance == *id && job.idle_ms < timeout_ms));
    let is_overdue = !may_await_job && clock.least_elapsed_ms(migration.phase_since) >= timeout_ms;
    state.handover_failure(id, migration).or(is_overdue.then_some(MigrationFailure::TimedOut))
}

#[cfg(test)]
mod tests;
