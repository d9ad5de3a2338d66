//! Rollout scheduling. The first replica is updated alone, as a canary. Replicas that are down go first, and each
//! other replica is selected once the disruption budget allows its stop.
//!
//! A replica that cannot make progress, for example because its host is unreachable, holds up neither the other
//! replicas nor other VMs. A rollout that has no next step always has a [`RolloutWait`].

use std::collections::BTreeMap;

use blixard_model::command::{Command, RolloutStep};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{InstanceId, NodeId, StorePath, VmName};

use super::budget::{DisruptionBudgets, ReplicaReadiness, Shortfall, readiness};
use crate::schedule::policy::reports;
use crate::schedule::{Capacity, JobProgress, LeaderClock, PlacementChange, may_change, stop_for};
use crate::state::{Instance, Placement, ReplicaPhase, Rollout, RolloutPhase, State, UpdateStart};

mod failure;

/// Timeout for an updated instance to be placed.
const PLACEMENT_TIMEOUT_MS: u64 = 5 * 60 * 1000;
/// How long an instance that does not become ready occupies one of its host's update slots.
const SLOT_TIMEOUT_MS: u64 = 5 * 60 * 1000;

/// What a rollout is waiting for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RolloutWait {
    /// The updated instance has yet to become ready.
    Ready(InstanceId),
    /// The updated instance has crashed, and has yet to run for long enough since.
    Recovery(InstanceId),
    /// The instance's host is updating as many instances as it may.
    Slot(InstanceId, NodeId),
    Budget(InstanceId, Shortfall),
    /// The only host on which the instance can be updated is unreachable, has no lease or is being drained.
    Host(InstanceId, NodeId),
    /// No host can run the instance.
    Placement(InstanceId),
    /// The second instance still uses the first one's new runner.
    Runner(InstanceId, InstanceId),
    /// The instance's host has yet to find out whether this runner requires a restart.
    Comparison(InstanceId, StorePath),
    /// A user has stopped the VM.
    VmStopped,
    /// All replicas are updated, and one is still on probation.
    Probation,
}

/// Returns what an active rollout is waiting for, or `None` if its next step is due.
#[must_use]
pub fn rollout_wait(state: &State, capacity: &Capacity, name: &VmName, clock: LeaderClock) -> Option<RolloutWait> {
    let rollout = state.rollout(name).filter(|rollout| !rollout.is_idle())?;
    Rollouts::new(state, clock, None).next(capacity, name, rollout).err()
}

/// Decides the rollout steps of one slice.
pub(crate) struct Rollouts<'a> {
    state: &'a State,
    clock: LeaderClock,
    /// `None` in a status or a plan, which therefore never expect an instance with volumes to time out.
    jobs: Option<Vec<JobProgress>>,
    per_host: usize,
    /// The number of instances being updated on each node.
    nodes: BTreeMap<NodeId, usize>,
}

/// The replicas of one rollout that are not finished.
#[derive(Default)]
struct Remaining<'a> {
    /// The replicas that may be selected.
    pending: Vec<(&'a InstanceId, Option<&'a Placement>)>,
    /// What a selected replica that is on its way to becoming ready has yet to do.
    active: Option<RolloutWait>,
    /// Why some replica cannot make progress.
    stalled: Option<RolloutWait>,
    /// Whether a replica has become ready with the target spec.
    is_proven: bool,
}

/// The state of one replica in its rollout.
enum Progress {
    /// It may be selected.
    Pending,
    /// It is selected, and on its way to becoming ready.
    Active,
    /// It has become ready with the target spec.
    Ready,
    /// This step can be taken for it at once.
    Due(RolloutStep),
    Stalled(RolloutWait),
    /// It was unplaced before its update and still is, so the rollout does not wait for it.
    Skipped,
}

impl<'a> Rollouts<'a> {
    pub fn new(state: &'a State, clock: LeaderClock, jobs: Option<Vec<JobProgress>>) -> Self {
        Self { state, clock, jobs, per_host: state.settings().updates_per_host.0.into(), nodes: BTreeMap::new() }
    }

    /// Returns the next decision of one rollout, or what it is waiting for.
    pub fn next(&mut self, capacity: &Capacity, name: &VmName, rollout: &Rollout) -> Result<Command, RolloutWait> {
        let state = self.state;
        let step = |step| Ok(Command::StepRollout { vm: name.clone(), began: rollout.started_at, step });
        let is_on_probation = rollout.phase == RolloutPhase::Probation;
        let Some(vm) = state.vm(name).filter(|vm| vm.running) else {
            return if is_on_probation { step(RolloutStep::End) } else { Err(RolloutWait::VmStopped) };
        };

        if rollout.phase != RolloutPhase::RollingBack {
            for (id, instance) in declared_replicas(state, name, &vm.spec) {
                if let Some(why) = self.failure(capacity, id, instance, &vm.spec, rollout) {
                    return step(RolloutStep::Fail { replica: id.replica, why });
                }
            }
        }

        if is_on_probation {
            let mut replicas = declared_replicas(state, name, &vm.spec);
            let is_open = replicas.any(|(_, instance)| self.is_on_probation(instance, &vm.spec));
            return if is_open { Err(RolloutWait::Probation) } else { step(RolloutStep::End) };
        }

        // This budget only selects replicas. The scheduler checks again when it stops one.
        let mut budget = DisruptionBudgets::new(state, self.clock);
        let mut remaining = Remaining { is_proven: rollout.phase == RolloutPhase::RollingBack, ..Remaining::default() };
        for (id, instance) in declared_replicas(state, name, &vm.spec) {
            if state.is_withheld(id) {
                let Some(placement) = instance.placement.as_deref().filter(|placed| !placed.stopping) else { continue };
                match budget.check(id) {
                    Ok(()) => return Ok(stop_for(state, id, placement, None)),
                    Err(shortfall) => remaining.stalled = Some(RolloutWait::Budget(id.clone(), shortfall)),
                }
                continue;
            }

            if self.is_recovering(id, &vm.spec) {
                remaining.active = Some(RolloutWait::Recovery(id.clone()));
                continue;
            }

            let target = rollout.target_of(&vm.spec, id.replica);
            match self.progress(capacity, &mut budget, id, instance, &vm.spec, target) {
                Progress::Due(due) => return step(due),
                Progress::Ready => remaining.is_proven = true,
                Progress::Active => remaining.active = Some(RolloutWait::Ready(id.clone())),
                Progress::Stalled(wait) => remaining.stalled = Some(wait),
                Progress::Pending => remaining.pending.push((id, instance.placement.as_deref())),
                Progress::Skipped => {}
            }
        }

        self.select(&mut budget, remaining).and_then(step)
    }

    /// Returns whether an updated replica has crashed too recently to speak for its release. A guest that crashes again
    /// and again is ready between its crashes.
    fn is_recovering(&self, id: &InstanceId, declared: &VmSpec) -> bool {
        self.state.crashed_in_update(id).is_some_and(|placement| {
            placement.is_in_crash_loop() || self.clock.least_elapsed_ms(placement.phase_since) < declared.probation_ms()
        })
    }

    /// Returns how far a replica has come on its way to the `target` spec.
    fn progress(
        &self,
        capacity: &Capacity,
        budget: &mut DisruptionBudgets<'_>,
        id: &InstanceId,
        instance: &Instance,
        declared: &VmSpec,
        target: &VmSpec,
    ) -> Progress {
        match instance.replica_phase() {
            ReplicaPhase::Ready { .. } => Progress::Ready,
            ReplicaPhase::Updating(_) if self.is_ready(capacity, id, instance, declared, target) => {
                Progress::Due(RolloutStep::Ready(id.replica))
            }
            ReplicaPhase::Updating(start) if !start.was_placed && self.is_unplaced_for_long(instance, start) => {
                Progress::Skipped
            }
            ReplicaPhase::Updating(start) => match self.stall(budget, id, instance, target, start) {
                Some(wait) => Progress::Stalled(wait),
                None => Progress::Active,
            },
            ReplicaPhase::Pending | ReplicaPhase::PendingNoRollback => match instance.placement.as_deref() {
                // A replica that already matches the target needs no restart.
                Some(placement) if placement.matches_spec(id, target) => Progress::Due(RolloutStep::Update(id.replica)),
                Some(placement) if !self.can_update_on_its_host(placement) => {
                    Progress::Stalled(RolloutWait::Host(id.clone(), placement.node))
                }
                _ => match self.state.uncompared_runner(id) {
                    Some(runner) => Progress::Stalled(RolloutWait::Comparison(id.clone(), runner)),
                    None => Progress::Pending,
                },
            },
        }
    }

    /// Returns the step that selects the next replica, or that ends the rollout.
    fn select(
        &mut self,
        budget: &mut DisruptionBudgets<'_>,
        remaining: Remaining<'_>,
    ) -> Result<RolloutStep, RolloutWait> {
        let Remaining { mut pending, active, mut stalled, is_proven } = remaining;
        if is_proven || active.is_none() {
            pending.sort_by_cached_key(|(id, _)| !budget.is_down(id));
            for (id, placement) in pending {
                let wait = match (budget.check(id), placement) {
                    (Err(shortfall), _) => RolloutWait::Budget(id.clone(), shortfall),
                    (Ok(()), Some(placement)) if !self.take_slot(placement.node) => {
                        RolloutWait::Slot(id.clone(), placement.node)
                    }
                    (Ok(()), _) => return Ok(RolloutStep::Update(id.replica)),
                };
                stalled.get_or_insert(wait);
            }
        }
        active.or(stalled).map_or(Ok(RolloutStep::End), Err)
    }

    /// Returns why a selected replica cannot make progress. If it has yet to stop, it takes its share of `budget`.
    fn stall(
        &self,
        budget: &mut DisruptionBudgets<'_>,
        id: &InstanceId,
        instance: &Instance,
        target: &VmSpec,
        start: UpdateStart,
    ) -> Option<RolloutWait> {
        let state = self.state;
        if let Some(user) = state.runner_user(id, target) {
            return Some(RolloutWait::Runner(id.clone(), user));
        }
        let host = |node| Some(RolloutWait::Host(id.clone(), node));
        match instance.placement.as_deref() {
            None => match state.required_node(id, target) {
                Some(node) if !state.is_alive(node) || state.is_evacuating(node) => host(node),
                _ => self.is_unplaced_for_long(instance, start).then(|| RolloutWait::Placement(id.clone())),
            },
            Some(placement) if !state.is_alive(placement.node) => host(placement.node),
            Some(placement) if placement.stopping || placement.matches_spec(id, target) => None,
            Some(placement) if !self.can_update_on_its_host(placement) => host(placement.node),
            Some(_) => budget.take(id).err().map(|shortfall| RolloutWait::Budget(id.clone(), shortfall)),
        }
    }

    fn can_update_on_its_host(&self, placement: &Placement) -> bool {
        let state = self.state;
        // An instance that has outlived its epoch is released without its host.
        state.has_outlived_its_epoch(placement)
            || (state.is_alive(placement.node) && !state.is_evacuating(placement.node) && may_change(state, placement))
    }

    fn is_unplaced_for_long(&self, instance: &Instance, start: UpdateStart) -> bool {
        instance.placement.is_none() && self.clock.elapsed_ms(start.at) >= PLACEMENT_TIMEOUT_MS
    }

    /// Takes one of the node's concurrent update slots. Returns whether one was free.
    fn take_slot(&mut self, node: NodeId) -> bool {
        let state = self.state;
        let clock = self.clock;
        let taken = self.nodes.entry(node).or_insert_with(|| {
            let starts = state.placed_on(node).filter_map(|id| state.update_start(id));
            starts.filter(|start| clock.elapsed_ms(start.at) < SLOT_TIMEOUT_MS).count()
        });
        let has_slot = *taken < self.per_host;
        *taken += usize::from(has_slot);
        has_slot
    }

    /// Returns whether a selected replica has finished its update.
    fn is_ready(
        &self,
        capacity: &Capacity,
        id: &InstanceId,
        instance: &Instance,
        declared: &VmSpec,
        target: &VmSpec,
    ) -> bool {
        let Some(placement) = &instance.placement else { return instance.final_exit(id, target).is_some() };
        // An instance whose change is blocked on its node keeps running, and status shows why. Do not wait for it.
        if let Some(PlacementChange::Blocked(unfit)) = capacity.change(self.state, id, placement, target) {
            return !reports::delay_move(self.state, &unfit, self.clock);
        }
        let has_finished = placement.is_finished() && !placement.stopping;
        placement.matches_spec(id, target)
            && (has_finished || readiness(self.state, id, declared, self.clock) == ReplicaReadiness::Ready)
    }
}

/// Returns the replicas of a VM that `spec` declares, apart from spare ones.
fn declared_replicas<'a>(
    state: &'a State,
    name: &VmName,
    spec: &VmSpec,
) -> impl Iterator<Item = (&'a InstanceId, &'a Instance)> + use<'a> {
    let replicas = spec.runners.len();
    state.instances_of(name).filter(move |(id, _)| usize::from(id.replica) < replicas && !state.is_spare(id))
}
