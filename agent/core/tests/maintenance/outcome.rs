//! The invariants that hold once faults have stopped and the cluster has come to rest.

use blixard_core::schedule::maintenance::reboots::{self, RebootWait};
use blixard_core::schedule::{Capacity, DrainWait, DrainWaits, RolloutWait, Shortfall, rollout_wait};
use blixard_core::state::{RolloutPhase, State};
use blixard_model::command::InstancePhase;
use blixard_model::types::InstanceId;

use super::invariants::{Invariant, free_cpus, placement};
use super::releases::{NAMES, Storage};
use super::rules::{is_allowed, is_deferred};
use super::world::World;

pub fn is_running(state: &State, id: &InstanceId) -> bool {
    placement(state, id).is_some_and(|placed| placed.phase == InstancePhase::Running && !placed.stopping)
}

fn is_real(state: &State, shortfall: &Shortfall) -> bool {
    !shortfall.is_temporary && !is_running(state, &shortfall.awaited)
}

/// Returns whether no host has a CPU for an instance, or it cannot start for another reason.
pub fn fits_nowhere(state: &State, id: &InstanceId) -> bool {
    let has_cpu = |node| free_cpus(state, node) > 0 && is_allowed(state, id, node, &[]);
    let has_host = state.volumes_on(id).map_or_else(|| state.nodes().keys().copied().any(has_cpu), has_cpu);
    !has_host
        || is_deferred(state, id)
        || state.desired_spec(id).is_none_or(|spec| spec.vcpus > 1 || state.start_blocker(id, &spec).is_some())
}

impl World {
    /// Checks that every operation has finished, or waits for a cause that it names and that exists.
    pub fn check_waits(&mut self) {
        let clock = self.clock();
        let state = &self.state;
        for name in NAMES.iter() {
            let Some(rollout) = state.rollout(name).filter(|rollout| !rollout.is_idle()) else { continue };
            let wait = rollout_wait(state, &Capacity::new(state), name, clock);
            let is_explained = match &wait {
                // A rollback has no earlier release to return to.
                Some(RolloutWait::Ready(id)) => {
                    rollout.phase == RolloutPhase::RollingBack && (!is_running(state, id) || fits_nowhere(state, id))
                }
                Some(RolloutWait::Budget(_, shortfall)) => is_real(state, shortfall),
                Some(RolloutWait::Host(_, node)) => state.is_evacuating(*node),
                Some(RolloutWait::Placement(id)) => fits_nowhere(state, id),
                Some(RolloutWait::Runner(id, user)) => id != user,
                Some(RolloutWait::VmStopped) => state.vm(name).is_some_and(|vm| !vm.running),
                Some(
                    RolloutWait::Slot(..)
                    | RolloutWait::Comparison(..)
                    | RolloutWait::Probation
                    | RolloutWait::Recovery(_),
                )
                | None => false,
            };
            self.checker
                .require(is_explained, Invariant::Progress, || format!("the rollout of {name} waits for {wait:?}"));
        }
        for (id, instance) in state.instances() {
            let wait = DrainWaits::new(state, clock).of(id);
            let is_explained = match (&instance.placement, &wait) {
                (None, _) => {
                    fits_nowhere(state, id)
                        || state.desired_spec(id).is_some_and(|spec| instance.final_exit(id, &spec).is_some())
                }
                (Some(placed), _) if !state.is_evacuating(placed.node) => !placed.stopping,
                (_, Some(DrainWait::Budget(shortfall))) => is_real(state, shortfall),
                (_, Some(DrainWait::NoHost | DrainWait::Anchor(_))) => fits_nowhere(state, id),
                (_, Some(DrainWait::StartOrder(vm))) => {
                    state.instances_of(vm).all(|(other, _)| !is_running(state, other))
                }
                (Some(placed), Some(DrainWait::StopOrder(first))) => state.placed_on(placed.node).any(|id| id == first),
                (Some(placed), Some(DrainWait::Others)) => state.placed_on(placed.node).any(|other| other.vm != id.vm),
                (_, Some(DrainWait::Copy | DrainWait::Migration | DrainWait::NotLive(_)) | None) => false,
            };
            self.checker
                .require(is_explained, Invariant::Progress, || format!("{id} waits for {wait:?}: {instance:?}"));
        }
        let wait = reboots::wait(state, &[], clock);
        let is_explained = state.rolling_reboot().is_none_or(|reboots| reboots.halted.is_some())
            || matches!(wait, Some(RebootWait::Removal(_)));
        self.checker.require(is_explained, Invariant::Progress, || format!("the rolling reboot waits for {wait:?}"));
    }

    /// Checks that every replica runs its declared runner, and that no operation is left.
    pub fn check_converged(&mut self) {
        let state = &self.state;
        for (name, declared) in NAMES.iter().zip(self.declared) {
            let runs = state.instances_of(name).filter(|(id, _)| is_running(state, id));
            let runners = runs.filter_map(|(id, _)| placement(state, id)).map(|placed| &placed.unit.runner);
            let is_converged = runners.eq(declared.runners()) && state.rollout(name).is_none();
            // Other VMs may have filled the host of a replica's volumes while that replica was down.
            let is_crowded_out =
                |(id, _)| placement(state, id).is_none() && state.volumes_on(id).is_some() && fits_nowhere(state, id);
            let what = || format!("{name} has not converged: {:?}", state.rollout(name));
            self.checker.require(
                is_converged || state.instances_of(name).any(is_crowded_out),
                Invariant::Progress,
                what,
            );
        }
    }

    /// Checks that no host has two more replicas of a VM than a host with free capacity.
    pub fn check_spread(&mut self) {
        let state = &self.state;
        let movable = NAMES.iter().zip(self.declared).filter(|(_, vm)| vm.storage != Storage::Volumes);
        for (name, _) in movable {
            let nodes = || state.nodes().keys().copied();
            let most = nodes().map(|node| state.replicas_on(node, name)).max().unwrap_or_default();
            let emptier = nodes().find(|node| free_cpus(state, *node) > 0 && state.replicas_on(*node, name) + 1 < most);
            let what = || format!("one host has {most} replicas of {name}, although {emptier:?} has capacity");
            self.checker.require(emptier.is_none(), Invariant::Spread, what);
        }
    }
}
