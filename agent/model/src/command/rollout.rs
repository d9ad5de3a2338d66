//! The leader's steps in the rollout of a VM.

use serde::{Deserialize, Serialize};

/// One step of a rollout. The numbers are replica indexes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RolloutStep {
    /// The replica switches to the rollout's target declaration.
    Update(u16),
    /// The replica has become ready.
    Ready(u16),
    /// The replica has failed to become ready.
    Fail { replica: u16, why: String },
    /// All replicas are ready.
    End,
}
