//! The forced stops that this host has accepted and not yet completed.
//!
//! The API kills an instance immediately, but a start that is still installing its unit has no process yet. The
//! reconciler therefore repeats the kill before the instance's next attempt, which begins after that start has ended.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use blixard_core::state::State;
use blixard_model::types::{InstanceId, NodeId};
use blixard_model::unit::VmUnit;

/// The units to power off. Clones share the state, which an agent restart discards.
#[derive(Clone, Default)]
pub struct ForcedStops(Arc<Mutex<BTreeMap<InstanceId, VmUnit>>>);

impl ForcedStops {
    /// Records the forced stop of `unit`.
    pub fn insert(&self, unit: VmUnit) {
        self.lock().insert(unit.instance.clone(), unit);
    }

    /// Returns the unit of `instance` that must be powered off, if any.
    pub(super) fn get(&self, instance: &InstanceId) -> Option<VmUnit> {
        self.lock().get(instance).cloned()
    }

    /// Removes the units whose placement on `node` has ended.
    pub(super) fn remove_completed(&self, node: NodeId, state: &State) {
        self.lock().retain(|id, unit| {
            let placement = state.instances().get(id).and_then(|instance| instance.placement.as_ref());
            placement.is_some_and(|placement| placement.node == node && placement.unit.generation == unit.generation)
        });
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<InstanceId, VmUnit>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
