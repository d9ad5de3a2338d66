//! What a host's relay does for each migration.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use super::Report;
use crate::manifest::MigrationPolicy;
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
