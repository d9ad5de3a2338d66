//! The invariants of a drain's concurrency and order.

use blixard_model::command::Command;

use super::invariants::Invariant;
use super::outcome::is_running;
use super::world::World;

/// The cluster's `updatesPerHost`. The default exceeds the instances that fit on a host.
pub const STOPS_PER_HOST: u16 = 2;

impl World {
    /// Checks the evictions among the decisions of one slice against the state that they were made in.
    pub fn check_evictions(&mut self, decisions: &[Command]) {
        let state = &self.state;
        let mut evicted_from = Vec::new();
        for decision in decisions {
            let Command::Unplace { instance, .. } = decision else { continue };
            let Some(node) = state.running_placement(instance).map(|placed| placed.node) else { continue };
            // A rollback and a failed start stop instances on a drained host too.
            let is_evicted = state.is_evacuating(node) && state.is_alive(node) && !state.is_withheld(instance);
            if !is_evicted || !is_running(state, instance) {
                continue;
            }

            let stopping = state.placed_on(node).filter(|id| state.running_placement(id).is_none()).count()
                + evicted_from.iter().filter(|other| **other == node).count();
            evicted_from.push(node);
            self.checker.counts.concurrent_evictions += u64::from(stopping > 0);
            self.checker.require(stopping < STOPS_PER_HOST.into(), Invariant::Concurrency, || {
                format!("{instance} is evicted while {stopping} others are stopping")
            });

            let awaiting =
                state.placed_on(node).find(|id| state.rules(&id.vm).is_some_and(|it| it.after.contains(&instance.vm)));
            self.checker.require(awaiting.is_none(), Invariant::StopOrder, || {
                format!("{instance} is evicted before {awaiting:?}")
            });
        }
    }
}
