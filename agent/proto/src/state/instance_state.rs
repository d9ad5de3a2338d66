//! The states of a VM instance, as users see them.
//!
//! Hosts report an `InstancePhase` (`blixard_model::command`), from which the daemon's `api/view/instances.rs` derives
//! the state. A new state needs a new phase, and so a feature level, only if it cannot be derived.

use super::Label;

states! {
    /// The state of a VM instance.
    InstanceState {
        /// The instance is waiting for a host.
        Pending => "pending",
        Starting => "starting",
        /// The instance is running, but its readiness check fails.
        Unready => "unready",
        Running => "running",
        Paused => "paused",
        /// The fence has frozen the instance, because its host has no lease.
        Suspended => "suspended",
        Stopping => "stopping",
        Stopped => "stopped",
        Failed => "failed",
        /// The instance's host is unreachable.
        Unknown => "unknown",
    }
}

impl InstanceState {
    /// Returns whether an instance in this state should be running but is not.
    pub fn is_down(self) -> bool {
        match self {
            Self::Pending
            | Self::Starting
            | Self::Unready
            | Self::Suspended
            | Self::Stopping
            | Self::Failed
            | Self::Unknown => true,
            Self::Running | Self::Paused | Self::Stopped => false,
        }
    }

    /// Returns whether an instance in this state has exited and is not being restarted.
    pub fn has_exited(self) -> bool {
        match self {
            Self::Stopped | Self::Failed => true,
            Self::Pending
            | Self::Starting
            | Self::Unready
            | Self::Running
            | Self::Paused
            | Self::Suspended
            | Self::Stopping
            | Self::Unknown => false,
        }
    }
}
