//! The relay's orders for live migrations, which follow from the state alone.

use blixard_model::migration::{AttemptPhase, MigrationOrder, MigrationOrders, MigrationStep};
use blixard_model::types::{InstanceId, NodeId};

use crate::state::State;

/// Returns the orders of `node`'s relay.
#[must_use]
pub fn migration_orders(node: NodeId, state: &State) -> MigrationOrders {
    state.migrations_on(node).filter_map(|id| Some((id.clone(), order(node, state, id)?))).collect()
}

fn order(node: NodeId, state: &State, id: &InstanceId) -> Option<MigrationOrder> {
    let instance = state.instances().get(id)?;
    let migration = state.migration(id)?;
    let step = match (migration.phase, node == migration.from) {
        (AttemptPhase::Checking, true) => MigrationStep::Check,
        (AttemptPhase::Copying, true) => MigrationStep::Send {
            to: migration.to,
            address: state.node_info(migration.to)?.relay.clone()?,
            policy: migration.policy,
            bandwidth_mib: state.migration_request(id).and_then(|request| request.bandwidth_mib),
        },
        (AttemptPhase::Aborting, true) => MigrationStep::Release,
        (phase @ (AttemptPhase::Preparing | AttemptPhase::Copying), false) => {
            MigrationStep::Receive { from: migration.from, is_ready: phase == AttemptPhase::Copying }
        }
        (AttemptPhase::Activating, false) => {
            MigrationStep::Activate { is_installed: instance.incoming_copy().is_none() }
        }
        (AttemptPhase::Preparing | AttemptPhase::Activating, true)
        | (AttemptPhase::Checking | AttemptPhase::Aborting, false) => return None,
    };
    Some(MigrationOrder { attempt: migration.attempt, copy: migration.copy, step })
}
