//! The restart count of an instance on its host, which outlives its placements there.
//!
//! `Placement::restarts` counts the restarts of one runner, because rollouts judge a release by it. The restarts of
//! earlier placements on the same node are kept separately.

use blixard_model::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::state::replay::levels::EARLIER_RESTARTS_SINCE;
use crate::state::{Instance, Placement, State};

/// The restarts of an instance on its last node that its current placement does not count. Never zero.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::state) struct EarlierRestarts {
    node: NodeId,
    count: u32,
}

impl Instance {
    /// Returns the number of restarts since the instance came to its current or last node.
    pub fn restarts_on_host(&self) -> u32 {
        let earlier = self.extras.as_ref().and_then(|extras| extras.earlier_restarts);
        let current = self.placement.as_ref().map_or(0, |placement| placement.restarts);
        earlier.map_or(0, |earlier| earlier.count).saturating_add(current)
    }
}

impl State {
    /// Returns the restarts that outlive the current placement of `instance`.
    pub(in crate::state) fn restarts_after_release(&self, instance: &Instance) -> Option<EarlierRestarts> {
        let Some(placement) = &instance.placement else { return instance.extras.as_ref()?.earlier_restarts };
        let count = instance.restarts_on_host();
        (count > 0 && self.level() >= Some(EARLIER_RESTARTS_SINCE))
            .then_some(EarlierRestarts { node: placement.node, count })
    }

    /// Continues the restart count of `instance` in its `next` placement. Returns the restarts that `next` omits.
    pub(in crate::state) fn carry_restarts(
        &self,
        instance: &Instance,
        next: &mut Placement,
    ) -> Option<EarlierRestarts> {
        let total = self.restarts_after_release(instance).filter(|earlier| earlier.node == next.node)?.count;
        if let Some(current) = instance.placement.as_ref().filter(|current| current.unit.runner == next.unit.runner) {
            next.restarts = current.restarts;
        }
        let count = total - next.restarts;
        (count > 0).then_some(EarlierRestarts { node: next.node, count })
    }
}
