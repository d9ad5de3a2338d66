//! What a host's relay does for each migration. The orders follow from the state alone.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use super::{Phase, Report};
use crate::manifest::MigrationPolicy;
use crate::state::State;
use crate::types::{Address, Attempt, InstanceId, NodeId};

pub type Orders = BTreeMap<InstanceId, Order>;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Order {
    pub attempt: Attempt,
    /// See [`Migration::copy`](super::Migration::copy).
    pub copy: Option<Attempt>,
    pub step: Step,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Step {
    Check,
    Send {
        to: NodeId,
        address: Address,
        policy: MigrationPolicy,
        bandwidth_mib: Option<NonZeroU32>,
    },
    /// Stop sending, and resume the guest if the migration has paused it.
    Release,
    /// `is_ready` is whether the cluster has recorded [`Report::Ready`].
    Receive {
        from: NodeId,
        is_ready: bool,
    },
    /// Resume the guest. It must not restart until the copy of its volumes `is_installed`.
    Activate {
        is_installed: bool,
    },
}

impl Order {
    /// Returns whether the cluster is waiting for this report.
    pub fn awaits(&self, attempt: Attempt, report: &Report) -> bool {
        let is_awaited = matches!(
            (&self.step, report),
            (Step::Check, Report::Checked(_))
                | (Step::Receive { is_ready: false, .. }, Report::Ready)
                | (Step::Receive { .. }, Report::Received | Report::ReceivedMirrored)
                | (Step::Activate { .. }, Report::Activated { .. })
                | (Step::Release, Report::Released)
                | (Step::Check | Step::Send { .. } | Step::Receive { .. }, Report::Failed(_))
        );
        is_awaited && attempt == self.attempt
    }
}

/// Returns the orders of `node`'s relay.
#[must_use]
pub fn orders(node: NodeId, state: &State) -> Orders {
    state.migrations_on(node).filter_map(|id| Some((id.clone(), order(node, state, id)?))).collect()
}

fn order(node: NodeId, state: &State, id: &InstanceId) -> Option<Order> {
    let instance = state.instances().get(id)?;
    let migration = state.migration(id)?;
    let step = match (migration.phase, node == migration.from) {
        (Phase::Checking, true) => Step::Check,
        (Phase::Copying, true) => Step::Send {
            to: migration.to,
            address: state.nodes().get(&migration.to)?.info.as_ref()?.relay.clone()?,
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
