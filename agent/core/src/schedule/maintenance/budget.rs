//! The disruption budget: whether an instance may be stopped voluntarily now.
//!
//! Updates, rollbacks, drains, reboots, moves and restarts all call [`DisruptionBudgets::check`] at the moment of the stop.
//!
//! * A replica that is down may always be stopped.
//! * Any other replica may be stopped only if at least `minAvailable` of the others are ready.
//!
//! A replica that is warming up may already serve clients, so the budget protects it but does not rely on it.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::health::Health;
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Failover, InstanceId, NodeId, Timestamp, VmName};

use crate::schedule::LeaderClock;
use crate::schedule::placement::neighbours::{anchors, desired_instances};
use crate::state::{Instance, Placement, State};

/// How long a guest is assumed to keep serving while its host applies a change that needs no restart.
const IN_PLACE_TIMEOUT_MS: u64 = 60 * 1000;
/// The time that a host has after its return to correct its earlier reports.
const REPORT_TIMEOUT_MS: u64 = 10 * 1000;

/// Whether a replica counts towards its VM's `minAvailable`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ReplicaReadiness {
    /// Unplaced, starting, unready, paused, exited, stopping, or on an unreachable host.
    Down,
    /// Running, but not yet for `minHealthySeconds`.
    WarmingUp,
    Ready,
}

/// Returns the readiness of an instance. `declared` is its VM's newest spec.
#[must_use]
pub fn readiness(state: &State, id: &InstanceId, declared: &VmSpec, clock: LeaderClock) -> ReplicaReadiness {
    let Some(placement) = state.observed_placement(id) else { return ReplicaReadiness::Down };
    let min_healthy_ms = running_spec(state, id, placement, declared).min_healthy_ms();
    match placement.health() {
        Health::Ready if has_run_for(state, placement, min_healthy_ms, clock) => ReplicaReadiness::Ready,
        Health::Ready => ReplicaReadiness::WarmingUp,
        Health::Reconfiguring if clock.least_elapsed_ms(placement.placed_at) < IN_PLACE_TIMEOUT_MS => {
            ReplicaReadiness::WarmingUp
        }
        _ => ReplicaReadiness::Down,
    }
}

/// Returns whether an instance that was reported as running has certainly been running for `least_ms`.
fn has_run_for(state: &State, placement: &Placement, least_ms: u64, clock: LeaderClock) -> bool {
    // A host that returns is reachable before it has reported which of its instances have stopped.
    let is_confirmed = |(returned, least_ms): (Timestamp, u64)| {
        clock.elapsed_ms(returned) > clock.elapsed_ms(placement.phase_since)
            || clock.least_elapsed_ms(returned) >= least_ms.max(REPORT_TIMEOUT_MS)
    };
    let booted = state.nodes().get(&placement.node).and_then(|node| Some((node.booted_at?, least_ms)));
    let reachable = state.node_liveness(placement.node).map(|liveness| (liveness.since, 0));
    clock.least_elapsed_ms(placement.phase_since) >= least_ms && booted.into_iter().chain(reachable).all(is_confirmed)
}

/// Returns the spec whose runner a placement has: during a rollout, that may be the previous one.
fn running_spec<'a>(state: &'a State, id: &InstanceId, placement: &Placement, declared: &'a VmSpec) -> &'a VmSpec {
    match state.rollout(&id.vm) {
        Some(rollout) if !placement.has_runner_of(declared) => &rollout.last_good,
        _ => declared,
    }
}

/// Why the budget does not allow a stop.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shortfall {
    /// The number of replicas that would remain ready.
    pub ready: usize,
    pub min_available: usize,
    /// A replica that is not ready.
    pub awaited: InstanceId,
    /// Whether enough replicas are warming up, so that the stop will be allowed within `minHealthySeconds`.
    pub is_temporary: bool,
}

/// The budgets of all VMs in one state. Stops that are granted but not yet applied count as applied.
#[derive(Clone)]
pub struct DisruptionBudgets<'a> {
    state: &'a State,
    clock: LeaderClock,
    vms: BTreeMap<VmName, Tally>,
    is_unlimited: bool,
}

/// The replicas of one VM, by readiness.
#[derive(Clone, Default)]
struct Tally {
    min_available: usize,
    /// The results of [`attainable`].
    attainable: BTreeMap<NodeId, usize>,
    ready: BTreeSet<u16>,
    warming_up: BTreeSet<u16>,
    down: BTreeSet<u16>,
}

impl<'a> DisruptionBudgets<'a> {
    pub fn new(state: &'a State, clock: LeaderClock) -> Self {
        Self { state, clock, vms: BTreeMap::new(), is_unlimited: false }
    }

    /// Returns a budget that allows every stop, for a prediction of what follows a wait.
    pub(crate) fn unlimited(state: &'a State, clock: LeaderClock) -> Self {
        Self { is_unlimited: true, ..Self::new(state, clock) }
    }

    /// Checks whether an instance may be stopped now.
    ///
    /// # Errors
    /// Too few other replicas are ready.
    pub fn check(&mut self, id: &InstanceId) -> Result<(), Shortfall> {
        if self.is_unlimited {
            return Ok(());
        }

        let state = self.state;
        let tally = self.tally(&id.vm);
        let is_ready = tally.ready.contains(&id.replica);
        let is_warming_up = tally.warming_up.contains(&id.replica);
        if !is_ready && !is_warming_up {
            return Ok(());
        }

        let others_ready = tally.ready.len() - usize::from(is_ready);
        if others_ready >= tally.min_available {
            return Ok(());
        }

        // A drain with accepted downtime may make `minAvailable` unattainable, and must not wait for it forever.
        let node = state.instances().get(id).and_then(node_of).expect("a replica that is up is placed");
        let attainable = *tally.attainable.entry(node).or_insert_with(|| attainable(state, &id.vm, node));
        let min_available = tally.min_available.min(attainable);
        if others_ready >= min_available {
            return Ok(());
        }

        let others_warming_up = tally.warming_up.len() - usize::from(is_warming_up);
        let is_temporary = others_ready + others_warming_up >= min_available;
        let unready = if is_temporary { &tally.warming_up } else { &tally.down };
        let Some(&replica) = unready.iter().find(|replica| **replica != id.replica) else { return Ok(()) };
        let awaited = InstanceId { vm: id.vm.clone(), replica };
        Err(Shortfall { ready: others_ready, min_available, awaited, is_temporary })
    }

    /// Like [`Self::check`], and counts the instance as stopped if it may be.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub fn take(&mut self, id: &InstanceId) -> Result<(), Shortfall> {
        self.check(id).map(|()| self.count_as_down(id))
    }

    /// Counts an instance as it will be after the failover of its node, before it is placed again.
    pub(crate) fn count_as_lost(&mut self, id: &InstanceId) {
        self.count_as_down(id);
        let placement = self.state.placement(id);
        if self.state.runs_everywhere(&id.vm)
            && placement.is_some_and(|placed| placed.unit.failover == Failover::Automatic)
        {
            // It becomes a spare.
            let tally = self.tally(&id.vm);
            tally.down.remove(&id.replica);
            let counted = tally.ready.len() + tally.warming_up.len() + tally.down.len();
            tally.min_available = tally.min_available.min(counted.saturating_sub(1));
        }
    }

    fn count_as_down(&mut self, id: &InstanceId) {
        let tally = self.tally(&id.vm);
        tally.ready.remove(&id.replica);
        tally.warming_up.remove(&id.replica);
        tally.down.insert(id.replica);
    }

    /// Takes the budget for all of these stops, or for none. Returns whether it did.
    pub fn take_all(&mut self, ids: &[InstanceId]) -> bool {
        let mut experiment = self.clone();
        let is_allowed = ids.iter().all(|id| experiment.take(id).is_ok());
        if is_allowed {
            *self = experiment;
        }
        is_allowed
    }

    pub fn is_down(&mut self, id: &InstanceId) -> bool {
        self.tally(&id.vm).down.contains(&id.replica)
    }

    fn tally(&mut self, vm: &VmName) -> &mut Tally {
        self.vms.entry(vm.clone()).or_insert_with(|| Tally::of(self.state, vm, self.clock))
    }
}

impl Tally {
    fn of(state: &State, name: &VmName, clock: LeaderClock) -> Self {
        let Some(vm) = state.vm(name) else { return Self::default() };
        // A VM that is rolled back, or waits to drop its root volume, runs only the replicas that its previous spec has.
        let target = match state.rollout(name) {
            Some(rollout) if state.awaits_root_volume_drop(name) => &rollout.last_good,
            Some(rollout) => rollout.target(&vm.spec),
            None => &vm.spec,
        };
        let counted: Vec<_> = vm.spec.instances(name).filter(|id| !state.is_spare(id)).collect();
        let all_but_one = target.runners.len().min(counted.len()).saturating_sub(1);
        let min_available = vm.spec.min_available.map_or(all_but_one, |least| all_but_one.min(least.into()));
        let mut tally = Self { min_available, ..Self::default() };
        let unplugged = state.unplugged_replicas(name);
        for id in counted {
            let replicas = match readiness(state, &id, &vm.spec, clock) {
                _ if unplugged.contains(&&id) => &mut tally.down,
                ReplicaReadiness::Ready => &mut tally.ready,
                ReplicaReadiness::WarmingUp => &mut tally.warming_up,
                ReplicaReadiness::Down => &mut tally.down,
            };
            replicas.insert(id.replica);
        }
        tally
    }
}

/// Returns the highest number of ready replicas that a stop on the node `drained` may be made to wait for.
///
/// If an operator has accepted that a drain leaves the VM down, replicas that can run only on the drained node are not
/// awaited. Otherwise the only host of a cluster, or the host of all of a VM's volumes or anchors, could never be drained.
fn attainable(state: &State, name: &VmName, drained: NodeId) -> usize {
    let is_accepted = state.is_evacuating(drained) && state.accepts_downtime(drained, name);
    let Some(vm) = is_accepted.then(|| state.vm(name)).flatten() else { return usize::MAX };
    let is_any_open =
        state.nodes().values().any(|node| crate::schedule::placement::unfit::unschedulable_reason(node).is_none());
    let stays = |node: NodeId| !state.is_evacuating(node);
    let has_anchors = !anchors(state, name).any(|anchor| is_left_down(state, anchor));
    let can_run = |(other, instance): &(&InstanceId, &Instance)| {
        let standby = instance.standby().filter(|standby| standby.copy.is_current() || standby.handover.is_some());
        let can_leave = standby.is_some_and(|standby| stays(standby.node))
            || (is_any_open && state.required_node(other, &vm.spec) != Some(drained));
        node_of(instance).is_some_and(stays) || (has_anchors && can_leave)
    };
    state
        .instances_of(name)
        .filter(|(other, _)| usize::from(other.replica) < vm.spec.runners.len())
        .filter(can_run)
        .count()
}

/// Returns whether a VM should run, but none of its instances has a node or is moving to one.
fn is_left_down(state: &State, vm: &VmName) -> bool {
    let has_node = |(_, instance): (_, &Instance)| instance.placement.is_some() || instance.next_node().is_some();
    state.desired_replicas(vm) > 0 && !desired_instances(state, vm).any(has_node)
}

fn node_of(instance: &Instance) -> Option<NodeId> {
    instance.placement.as_ref().map(|placement| placement.node)
}
