//! The progress of volume jobs, which is not in the log. It postpones the timeouts of updates and migrations.

use blixard_model::types::{InstanceId, Timestamp};

/// What the leader has seen of a running or recent volume job.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JobProgress {
    pub instance: InstanceId,
    pub is_snapshot: bool,
    pub started_at: Timestamp,
    /// The time since its last progress.
    pub idle_ms: u64,
}
