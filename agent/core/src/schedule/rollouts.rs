//! Rollout scheduling. The first replica is updated alone, as a canary. Each further replica is updated once enough
//! others are ready to satisfy the VM's `minAvailable`. Drains share that budget.

use std::collections::BTreeMap;

use super::{Capacity, PlacementChange, is_unavailable};
use crate::command::{Command, InstancePhase, RolloutStep};
use crate::manifest::VmSpec;
use crate::state::{Instance, Placement, ReplicaPhase, Rollout, RolloutPhase, State, UpdateStart};
use crate::types::{InstanceId, NodeId, Timestamp, VmName};

/// An instance that exits this many times after its update fails the rollout.
const MAX_EXITS: u32 = 3;
/// Timeout for an instance to become ready. Most of it allows for fetching the runner.
const READY_TIMEOUT_MS: u64 = 30 * 60 * 1000;

/// Timeout for an updated instance to be placed.
const PLACEMENT_TIMEOUT_MS: u64 = 5 * 60 * 1000;

/// An instance that is unready for this long during its update fails the rollout.
const UNREADY_TIMEOUT_MS: u64 = 30 * 1000;

const NO_HOST: &str = "does not fit on any host";

/// Decides the rollout steps of one slice.
pub(super) struct Rollouts<'a> {
    state: &'a State,
    now: Timestamp,
    per_host: usize,
    /// The number of instances being updated on each node.
    nodes: BTreeMap<NodeId, usize>,
}

impl<'a> Rollouts<'a> {
    pub fn new(state: &'a State, now: Timestamp) -> Self {
        Self { state, now, per_host: state.settings().updates_per_host.0.into(), nodes: BTreeMap::new() }
    }

    /// Returns the next step of one rollout.
    pub fn step(&mut self, capacity: &Capacity, name: &VmName, rollout: &Rollout) -> Option<Command> {
        let step = self.next(capacity, name, rollout)?;
        Some(Command::StepRollout { vm: name.clone(), began: rollout.started_at, step })
    }

    fn next(&mut self, capacity: &Capacity, name: &VmName, rollout: &Rollout) -> Option<RolloutStep> {
        let state = self.state;
        let vm = state.vm(name).filter(|vm| vm.running)?;
        let is_going = rollout.phase == RolloutPhase::Progressing;
        let (mut unavailable, mut waiting, mut taken, mut is_proven) = (0, Vec::new(), 0, !is_going);
        let declared = state.instances_of(name).filter(|(id, _)| usize::from(id.replica) < vm.spec.runners.len());
        for (id, instance) in declared {
            let (turn, target) = (instance.replica_phase(), rollout.target_of(&vm.spec, id.replica));
            if is_going && let Some(why) = self.failure(capacity, id, instance, target) {
                return Some(RolloutStep::Fail { replica: id.replica, why });
            }
            match turn {
                ReplicaPhase::Updating(_) if self.is_ready(capacity, id, instance, target) => {
                    return Some(RolloutStep::Ready(id.replica));
                }
                // The replica was already unplaced before its update, so the others do not wait for it.
                ReplicaPhase::Updating(take)
                    if !take.was_placed && instance.placement.is_none() && self.is_late(take, PLACEMENT_TIMEOUT_MS) =>
                {
                    continue;
                }
                ReplicaPhase::Updating(_) => taken += 1,
                ReplicaPhase::Ready { .. } => is_proven = true,
                ReplicaPhase::Pending | ReplicaPhase::PendingNoRollback => waiting.push((id, instance, target)),
            }
            unavailable += usize::from(is_unavailable(state, id, instance));
        }
        if waiting.is_empty() {
            return (taken == 0).then_some(RolloutStep::End);
        }
        let allowed = rollout.target(&vm.spec).max_unavailable();
        let next = waiting.into_iter().find(|(id, instance, target)| {
            let (is_down, placement) = (is_unavailable(state, id, instance), instance.placement.as_deref());
            // A replica that already matches the target needs no restart, and updating one that is down is free.
            placement.is_some_and(|placement| placement.matches_spec(id, target))
                || ((is_proven || taken == 0)
                    && (unavailable - usize::from(is_down) < allowed || (is_down && taken == 0))
                    && self.take_slot(placement))
        });
        next.map(|(id, ..)| RolloutStep::Update(id.replica))
    }

    fn is_late(&self, take: UpdateStart, after_ms: u64) -> bool {
        self.now.0.saturating_sub(take.at.0) >= after_ms
    }

    /// Only the time during an instance's update counts.
    fn is_unready_for_long(&self, placement: &Placement, take: Option<UpdateStart>) -> bool {
        self.now.0.saturating_sub(placement.phase_since.0) >= UNREADY_TIMEOUT_MS
            && take.is_some_and(|take| self.is_late(take, UNREADY_TIMEOUT_MS))
    }

    /// Takes one of the node's concurrent update slots. Returns whether one was free.
    fn take_slot(&mut self, placement: Option<&Placement>) -> bool {
        let Some(node) = placement.map(|placement| placement.node) else { return true };
        let state = self.state;
        let taken = self.nodes.entry(node).or_insert_with(|| {
            let instances = state.placed_on(node).filter_map(|id| state.instances().get_key_value(id));
            instances.filter(|(id, instance)| state.is_updating(id, instance)).count()
        });
        let has_slot = *taken < self.per_host;
        *taken += usize::from(has_slot);
        has_slot
    }

    fn is_ready(&self, capacity: &Capacity, id: &InstanceId, instance: &Instance, target: &VmSpec) -> bool {
        let Some(placement) = &instance.placement else { return instance.final_exit(id, target).is_some() };
        // An instance whose change is blocked on its node keeps running, and status shows why. Do not wait for it.
        if matches!(capacity.change(self.state, id, placement, target), Some(PlacementChange::Blocked(_))) {
            return true;
        }
        let has_run_for = self.now.0.saturating_sub(placement.phase_since.0);
        placement.matches_spec(id, target)
            && !placement.stopping
            && self.state.is_alive(placement.node)
            && (placement.is_finished()
                || (placement.phase == InstancePhase::Running && has_run_for >= target.min_healthy_ms()))
    }

    /// Returns why an instance has failed to become or stay ready, once that is certain.
    fn failure(&self, capacity: &Capacity, id: &InstanceId, instance: &Instance, target: &VmSpec) -> Option<String> {
        let (take, ended_before) = match instance.replica_phase() {
            ReplicaPhase::Updating(take) => (Some(take), take.prior_restarts),
            ReplicaPhase::Ready { prior_restarts: ended } => (None, ended),
            ReplicaPhase::Pending | ReplicaPhase::PendingNoRollback => return None,
        };
        let Some(placement) = &instance.placement else {
            // An instance that is tied to one node waits for that node indefinitely.
            let searches = self.state.required_node(id, target).is_none() && instance.final_exit(id, target).is_none();
            let is_lost = take.is_some_and(|take| take.was_placed && self.is_late(take, PLACEMENT_TIMEOUT_MS));
            return (searches && is_lost).then(|| NO_HOST.to_owned());
        };
        if placement.stopping || !self.state.is_alive(placement.node) {
            return None;
        }
        if placement.matches_spec(id, target) {
            let ended = placement.restarts.saturating_sub(ended_before);
            match placement.phase {
                InstancePhase::Ended(exit) if placement.is_finished() && !exit.is_success() => {
                    return Some(format!("failed: {exit}"));
                }
                _ if ended >= MAX_EXITS => return Some(format!("exited {ended} times")),
                InstancePhase::Unready if self.is_unready_for_long(placement, take) => {
                    return Some(format!("is not ready: {}", placement.message));
                }
                _ => {}
            }
        }
        // An instance that fits on no node keeps running with its previous declaration.
        let has_searched = take.is_some_and(|take| self.is_late(take, PLACEMENT_TIMEOUT_MS));
        if has_searched
            && matches!(capacity.change(self.state, id, placement, target), Some(PlacementChange::Move(_)))
            && capacity.explain_if_infeasible(self.state, id, target).is_some()
        {
            return Some(NO_HOST.to_owned());
        }
        // A VM that declares a long start or stop is not rolled back for using that time.
        let declared = [target.start_timeout_seconds, target.stop_timeout_seconds].into_iter().flatten();
        let timeout_ms = READY_TIMEOUT_MS + declared.map(|seconds| u64::from(seconds.get()) * 1000).sum::<u64>();
        let is_late =
            take.is_some_and(|take| self.is_late(take, timeout_ms)) && !self.is_ready(capacity, id, instance, target);
        let message = &placement.message;
        let colon = if message.is_empty() { "" } else { ": " };
        is_late.then(|| format!("was not ready after {} minutes{colon}{message}", timeout_ms / 60_000))
    }
}
