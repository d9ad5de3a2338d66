//! Detects that a release has failed on one of the replicas that were updated to it.

use blixard_model::command::InstancePhase;
use blixard_model::health::Health;
use blixard_model::manifest::VmSpec;
use blixard_model::types::{InstanceId, Timestamp};

use super::{PLACEMENT_TIMEOUT_MS, Rollouts};
use crate::schedule::{Capacity, PlacementChange};
use crate::state::{Instance, Placement, ReplicaPhase, Rollout, RolloutPhase, UpdateStart};

/// An instance that exits this many times after its update fails the rollout.
const MAX_EXITS: u32 = 3;
/// Timeout for an instance to become ready. Most of it allows for fetching the runner.
const READY_TIMEOUT_MS: u64 = 30 * 60 * 1000;
/// An instance that is unready for this long during its update fails the rollout.
const UNREADY_TIMEOUT_MS: u64 = 30 * 1000;
/// The same for an instance on probation. It is longer, because a service that the guest needs may be restarting.
const PROBATION_UNREADY_TIMEOUT_MS: u64 = 2 * 60 * 1000;

impl Rollouts<'_> {
    /// Returns why an instance has failed to become or stay ready with `spec`, once that is certain.
    pub(super) fn failure(
        &self,
        capacity: &Capacity,
        id: &InstanceId,
        instance: &Instance,
        spec: &VmSpec,
        rollout: &Rollout,
    ) -> Option<String> {
        let (start, prior_restarts) = match instance.replica_phase() {
            ReplicaPhase::Updating(start) => (Some(start), start.prior_restarts),
            ReplicaPhase::Ready { prior_restarts, .. } => (None, prior_restarts),
            ReplicaPhase::Pending | ReplicaPhase::PendingNoRollback => return None,
        };

        let placement = instance.placement.as_deref();
        let Some(placement) = placement.filter(|placement| placement.matches_spec(id, spec)) else {
            let fits_nowhere = self.fits_nowhere(capacity, id, instance, spec, start?);
            return fits_nowhere.then(|| "does not fit on any host".to_owned());
        };

        if placement.stopping || !self.state.is_alive(placement.node) {
            return None;
        }
        let is_on_probation = changed_on_probation(instance, placement, spec);
        if rollout.phase == RolloutPhase::Probation && !is_on_probation {
            return None;
        }

        let exits = placement.restarts.saturating_sub(prior_restarts);
        let has_restarted =
            instance.replica_phase().probation().is_some_and(|probation| placement.restarts > probation.restarts);
        let crash = instance.last_exit().filter(|exit| is_on_probation && has_restarted && !exit.is_success());
        match (placement.phase, crash) {
            (InstancePhase::Ended(exit), _) if placement.is_finished() && !exit.is_success() => {
                Some(format!("failed: {exit}"))
            }
            _ if exits >= MAX_EXITS => Some(format!("exited {exits} times")),
            (_, Some(exit)) => Some(format!("crashed soon after it became ready: {exit}")),
            (InstancePhase::Starting, _) if placement.continues_a_guest() && spec.ready != rollout.last_good.ready => {
                self.new_check_timeout(placement, spec, start)
            }
            _ => self.timeout(placement, spec, start, is_on_probation),
        }
    }

    /// Returns why a running guest has failed its new check for too long. It needs no time to fetch or to boot.
    fn new_check_timeout(&self, placement: &Placement, spec: &VmSpec, start: Option<UpdateStart>) -> Option<String> {
        let timeout_seconds = UNREADY_TIMEOUT_MS / 1000 + spec.checks.ready.timeout().as_secs();
        if self.counted_ms(placement, start, placement.placed_at) < timeout_seconds * 1000 {
            return None;
        }

        let message = &placement.message;
        let colon = if message.is_empty() { "" } else { ": " };
        Some(format!("was not ready {timeout_seconds} s after its check changed{colon}{message}"))
    }

    /// Returns whether an instance's probation has yet to end, or to reach a verdict.
    pub(super) fn is_on_probation(&self, instance: &Instance, spec: &VmSpec) -> bool {
        let is_unready = instance.placement.as_deref().is_some_and(|placement| {
            placement.phase == InstancePhase::Unready
                && self.state.is_alive(placement.node)
                && self.clock.elapsed_ms(placement.phase_since) < PROBATION_UNREADY_TIMEOUT_MS
                && changed_on_probation(instance, placement, spec)
        });
        let probation = instance.replica_phase().probation();
        is_unready || probation.is_some_and(|probation| self.clock.elapsed_ms(probation.since) < spec.probation_ms())
    }

    /// Returns whether the search for a host has timed out. An instance that is still placed keeps running unchanged.
    fn fits_nowhere(
        &self,
        capacity: &Capacity,
        id: &InstanceId,
        instance: &Instance,
        spec: &VmSpec,
        start: UpdateStart,
    ) -> bool {
        let state = self.state;
        let needs_host = || match instance.placement.as_deref() {
            // An instance that is tied to one node waits for that node indefinitely.
            None => {
                start.was_placed && state.required_node(id, spec).is_none() && instance.final_exit(id, spec).is_none()
            }
            Some(placement) => {
                let change = capacity.change(state, id, placement, spec);
                !placement.stopping && matches!(change, Some(PlacementChange::Move(unfit)) if !unfit.evicts())
            }
        };
        self.clock.elapsed_ms(start.at) >= PLACEMENT_TIMEOUT_MS
            && needs_host()
            && state.runner_user(id, spec).is_none()
            && capacity.explain_if_infeasible(state, id, spec).is_some()
    }

    /// Returns why an instance that has the new spec has not been ready for too long.
    fn timeout(
        &self,
        placement: &Placement,
        spec: &VmSpec,
        start: Option<UpdateStart>,
        is_on_probation: bool,
    ) -> Option<String> {
        let ready_ms = ready_timeout_ms(spec);
        let message = &placement.message;

        match placement.health() {
            Health::Ready | Health::Stopped => None,
            Health::Paused | Health::WaitingForDisk if start.is_none() => None,
            _ if placement.is_finished() => None,
            Health::Unready => {
                let timeout_ms = match start {
                    Some(_) => UNREADY_TIMEOUT_MS,
                    None if is_on_probation => PROBATION_UNREADY_TIMEOUT_MS,
                    None => ready_ms,
                };
                let unready_ms = self.counted_ms(placement, start, placement.phase_since);

                // A check that flaps never stays in one phase for long, so the update as a whole has a timeout too.
                let is_late = start.is_some() && self.is_overdue(placement, start, placement.placed_at, ready_ms);
                (is_late || unready_ms >= timeout_ms).then(|| format!("is not ready: {message}"))
            }
            Health::Starting | Health::Reconfiguring | Health::Paused | Health::WaitingForDisk | Health::Exited(_) => {
                let since = if start.is_some() { placement.placed_at } else { placement.phase_since };
                if !self.is_overdue(placement, start, since, ready_ms) {
                    return None;
                }

                let colon = if message.is_empty() { "" } else { ": " };
                Some(format!("was not ready after {} minutes{colon}{message}", ready_ms / 60_000))
            }
        }
    }

    /// Returns the time after `since` that counts towards an instance's timeouts.
    ///
    /// Time before the `start` of its update, or during which its host was unreachable, does not count.
    fn counted_ms(&self, placement: &Placement, start: Option<UpdateStart>, since: Timestamp) -> u64 {
        let mut counted_ms = self.clock.elapsed_ms(since);
        if let Some(start) = start {
            counted_ms = counted_ms.min(self.clock.elapsed_ms(start.at));
        }
        if let Some(liveness) = self.state.node_liveness(placement.node) {
            counted_ms = counted_ms.min(self.clock.elapsed_ms(liveness.since));
        }
        counted_ms
    }

    /// Returns whether an instance has used up `ready_ms` after `since`, and no snapshot explains the delay.
    fn is_overdue(&self, placement: &Placement, start: Option<UpdateStart>, since: Timestamp, ready_ms: u64) -> bool {
        let counted_ms = self.counted_ms(placement, start, since);
        counted_ms >= ready_ms && !self.may_await_snapshot(placement, ready_ms, counted_ms - ready_ms)
    }

    /// Returns whether a snapshot may explain why an instance is `overrun_ms` past its timeout of `ready_ms`.
    ///
    /// Each progress of a snapshot restarts the timeout. One that has begun after the original deadline does not count,
    /// so that neither retries nor an operator's snapshots postpone the failure forever.
    fn may_await_snapshot(&self, placement: &Placement, ready_ms: u64, overrun_ms: u64) -> bool {
        if placement.request.disk_mib == 0 {
            return false;
        }
        let Some(jobs) = &self.jobs else { return true };
        // A new leader may have missed the reports.
        self.clock.least_elapsed_ms(placement.placed_at) < ready_ms
            || jobs.iter().filter(|job| job.is_snapshot).any(|snapshot| {
                snapshot.instance == placement.unit.instance
                    && snapshot.idle_ms < ready_ms
                    && self.clock.elapsed_ms(snapshot.started_at) >= overrun_ms
            })
    }
}

/// Returns the time that an instance of `spec` has to become ready.
fn ready_timeout_ms(spec: &VmSpec) -> u64 {
    // A VM that declares a long start or stop is not rolled back for using that time.
    let declared = [spec.start_timeout_seconds, spec.stop_timeout_seconds].into_iter().flatten();
    READY_TIMEOUT_MS + declared.map(|seconds| u64::from(seconds.get()) * 1000).sum::<u64>()
}

/// Returns whether the instance's last change of phase, or its last restart, was before the end of its probation.
fn changed_on_probation(instance: &Instance, placement: &Placement, spec: &VmSpec) -> bool {
    let probation = instance.replica_phase().probation();
    probation.is_some_and(|probation| placement.phase_since.0.saturating_sub(probation.since.0) < spec.probation_ms())
}
