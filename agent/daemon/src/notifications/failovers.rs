//! Finds failovers in the cluster's events. A status does not show them, and their host may be back already.

use blixard_core::state::{EventKind, InstanceEvent, PlacementReason, State};
use serde::{Deserialize, Serialize};

/// Maximum events scanned per read of the state, which blocks applying entries.
const PAGE_SIZE: usize = 500;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Failover {
    pub instance: String,
    pub from: String,
    /// The same host if it has returned in time to start the instance again.
    pub to: String,
}

/// Returns the failovers in the next page of events after number `after`, and the last number of that page.
pub fn page(state: &State, after: u64) -> (Vec<Failover>, u64) {
    // A restore of the cluster sets the numbers back.
    let mut last = after.min(state.newest_event());
    let mut failovers = Vec::new();
    for (number, event) in state.events_after(after).take(PAGE_SIZE) {
        last = number;
        if let EventKind::Instance { instance, node, what } = &event.what
            && let InstanceEvent::Placed { because: PlacementReason::Lost { from }, .. } = what
        {
            failovers.push(Failover { instance: instance.to_string(), from: from.to_string(), to: node.to_string() });
        }
    }
    (failovers, last)
}
