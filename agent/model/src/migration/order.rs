//! What a host's relay does for each migration.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use super::MigrationReport;
use crate::manifest::MigrationPolicy;
use crate::types::{Address, Attempt, InstanceId, NodeId};

pub type MigrationOrders = BTreeMap<InstanceId, MigrationOrder>;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MigrationOrder {
    pub attempt: Attempt,
    /// See [`Migration::copy`](super::Migration::copy).
    pub copy: Option<Attempt>,
    pub step: MigrationStep,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MigrationStep {
    Check,
    Send {
        to: NodeId,
        address: Address,
        policy: MigrationPolicy,
        bandwidth_mib: Option<NonZeroU32>,
    },
    /// Stop sending, and resume the guest if the migration has paused it.
    Release,
    /// `is_ready` is whether the cluster has recorded [`MigrationReport::Ready`].
    Receive {
        from: NodeId,
        is_ready: bool,
    },
    /// Resume the guest. It must not restart until the copy of its volumes `is_installed`.
    Activate {
        is_installed: bool,
    },
}

impl MigrationOrder {
    /// Returns whether the cluster is waiting for this report.
    pub fn awaits(&self, attempt: Attempt, report: &MigrationReport) -> bool {
        let is_awaited = matches!(
            (&self.step, report),
            (MigrationStep::Check, MigrationReport::Checked(_))
                | (MigrationStep::Receive { is_ready: false, .. }, MigrationReport::Ready)
                | (MigrationStep::Receive { .. }, MigrationReport::Received | MigrationReport::ReceivedMirrored)
                | (MigrationStep::Activate { .. }, MigrationReport::Activated { .. })
                | (MigrationStep::Release, MigrationReport::Released)
                | (
                    MigrationStep::Check | MigrationStep::Send { .. } | MigrationStep::Receive { .. },
                    MigrationReport::Failed(_)
                )
        );
        is_awaited && attempt == self.attempt
    }
}
