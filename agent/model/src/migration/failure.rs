//! The reasons why a migration fails.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::BlockedReason;

/// Append new variants at the end: the position is part of the encoding.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MigrationFailure {
    Cancelled,
    /// The instance is stopping, or its host was lost.
    Stopped,
    TargetUnavailable,
    CopyOutOfSync,
    /// A host has not completed its step in time.
    TimedOut,
    /// The guest changed its memory too fast for the timeout of this many seconds.
    NotConverged(u16),
    NoQuorum,
    Blocked(BlockedReason),
    /// A host's error message, for a cause that lasts as long as this run of the guest.
    Unsupported(String),
    /// A host's error message.
    Error(String),
}

impl MigrationFailure {
    /// Returns whether another attempt would fail in the same way.
    pub const fn is_permanent(&self) -> bool {
        matches!(self, Self::NotConverged(_) | Self::Unsupported(_))
    }

    /// Returns the host's message, if there is one.
    pub fn message(&self) -> Option<&str> {
        if let Self::Unsupported(message) | Self::Error(message) = self { Some(message) } else { None }
    }
}

/// A hint is on a line of its own.
impl fmt::Display for MigrationFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cancelled => f.write_str("it was cancelled"),
            Self::Stopped => f.write_str("the instance was stopped, or its host was lost"),
            Self::TargetUnavailable => f.write_str("the target can no longer run the instance"),
            Self::CopyOutOfSync => f.write_str("the copy of the volumes went out of sync"),
            Self::TimedOut => f.write_str(
                "a host did not respond in time\nhint: see `journalctl -u blixard -u blixard-relay` on both hosts",
            ),
            Self::NotConverged(seconds) => write!(
                f,
                "the guest's memory was not copied within {seconds} s, even with its CPUs throttled\nhint: raise the \
                 bandwidth limit, or the VM's migration.maxPauseMs or migration.timeoutSeconds"
            ),
            Self::NoQuorum => f.write_str("the source could not reach a quorum before the handover"),
            Self::Blocked(reason) => reason.fmt(f),
            Self::Unsupported(message) | Self::Error(message) => f.write_str(message),
        }
    }
}
