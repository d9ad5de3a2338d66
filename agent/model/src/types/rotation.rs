//! A node's progress in the rotation of the cluster's certificate authority (CA).

use serde::{Deserialize, Serialize};

/// A rotation step that nodes perform and report.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct RotationStep {
    /// The log index at which the rotation started.
    pub began: u64,
    /// Whether the node presents a certificate from the new CA, in addition to trusting that CA.
    pub is_reissued: bool,
}
