//! Updates that change a VM's health checks. The invariants are:
//!
//! 1. A changed check reaches the replicas through a rollout, so a wrong one makes only the first of them unready.
//! 2. That restarts no guest, so the update policy does not defer it.
//! 3. A failed update that changes nothing else is rolled back even if the VM has data, which has met no other guest.
//!
//! Below feature level 12, a change that restarts no instance reaches all replicas at once.

use blixard_model::manifest::VmSpec;
use blixard_model::types::{Level, NodeId, VmName};

use crate::state::State;

const CHECK_ROLLOUTS_SINCE: Level = Level(12);

impl State {
    pub(super) fn rolls_out_checks(&self) -> bool {
        self.level() >= Some(CHECK_ROLLOUTS_SINCE)
    }

    /// Records that the guests which awaited a new check on a rebooted `node` are gone. Their successors have to boot,
    /// so they get no connections yet, and more time than a changed check.
    pub(in crate::state) fn forget_kept_guests(&mut self, node: NodeId) {
        if !self.rolls_out_checks() {
            return;
        }
        for id in self.placed_on(node).cloned().collect::<Vec<_>>() {
            let placement = self.instances.get_mut(&id).and_then(|instance| instance.placement.as_mut());
            if let Some(placement) = placement.filter(|placement| placement.continues_a_guest()) {
                placement.keeps_running = false;
                placement.was_unready = false;
                self.dirty.instances.insert(id);
            }
        }
    }

    /// Returns whether `spec` must reach the running instances of a VM one after another.
    pub(super) fn needs_rollout(&self, name: &VmName, spec: &VmSpec) -> bool {
        self.restarts_instances(name, spec) || (self.rolls_out_checks() && self.changes_checks(name, spec))
    }

    /// Returns whether any running instance of a VM has other checks than `spec` gives it.
    fn changes_checks(&self, name: &VmName, spec: &VmSpec) -> bool {
        spec.instances(name).any(|id| {
            let Some(placement) = self.running_placement(&id) else { return false };
            let placed = &placement.unit;
            let unit = spec.unit(&id, placed.generation, placed.failover, placement.sizing_level);
            unit.is_some_and(|unit| {
                (&unit.ready, &unit.live, unit.checks) != (&placed.ready, &placed.live, placed.checks)
            })
        })
    }

    /// Returns whether the update of a VM from `last_good` to `spec` changes nothing but how its guests are checked.
    pub(super) fn changes_only_checks(&self, name: &VmName, last_good: &VmSpec, spec: &VmSpec) -> bool {
        let running = self.with_running_runners(name, spec);
        let rechecked = VmSpec {
            guest_module: spec.guest_module,
            start_timeout_seconds: spec.start_timeout_seconds,
            ..with_checks_of(last_good, spec)
        };
        self.rolls_out_checks()
            && rechecked.is_same_release(&running)
            && last_good.volumes.is_replicated() == spec.volumes.is_replicated()
    }

    /// Returns whether a rollback from `spec` to `earlier` would undo an update.
    pub(super) fn is_rollback_target(&self, earlier: &VmSpec, spec: &VmSpec) -> bool {
        earlier.runners != spec.runners || (self.rolls_out_checks() && with_checks_of(earlier, spec) != *earlier)
    }
}

/// Returns `spec` with the checks of `other`.
pub(super) fn with_checks_of(spec: &VmSpec, other: &VmSpec) -> VmSpec {
    VmSpec { ready: other.ready.clone(), live: other.live.clone(), checks: other.checks, ..spec.clone() }
}

#[cfg(test)]
mod tests;
