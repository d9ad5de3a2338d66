//! The relay's orders for live migrations, which follow from the state alone.

use blixard_model::migration::{Order, Orders, Phase, Step};
use blixard_model::types::{InstanceId, NodeId};

use crate::state::State;

/// Returns the orders of `node`'s relay.
#[must_use]
pub fn migration_orders(node: NodeId, state: &State) -> Orders {
    state.migrations_on(node).filter_map(|id| Some((id.clone(), order(node, state, id)?))).collect()
}

fn order(node: NodeId, state: &State, id: &InstanceId) -> Option<Order> {
    let instance = state.instances().get(id)?;
    let migration = state.migration(id)?;
    let step = match (migration.phase, node == migration.from) {
        (Phase::Checking, true) => Step::Check,
        (Phase::Copying, true) => Step::Send {
            to: migration.to,
            address: state.node_info(migration.to)?.relay.clone()?,
            policy: migration.policy,
            bandwidth_mib: state.migration_request(id).and_then(|request| request.bandwidth_mib),
        },
        (Phase::Aborting, true) => Step::Release,
        (phase @ (Phase::Preparing | Phase::Copying), false) => {
            Step::Receive { from: migration.from, is_ready: phase == Phase::Copying }
        }
        (Phase::Activating, false) => Step::Activate { is_installed: instance.incoming_copy().is_none() },
        (Phase::Preparing | Phase::Activating, true) | (Phase::Checking | Phase::Aborting, false) => return None,
    };
    Some(Order { attempt: migration.attempt, copy: migration.copy, step })
}
