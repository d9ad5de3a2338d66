//! The health of a guest, and the checks that determine it.

use crate::types::{CheckTiming, Exit, HealthCheck};

/// What a host has last reported about a guest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Health {
    Starting,
    /// The guest was ready, and its host is applying a change that needs no restart.
    Reconfiguring,
    Ready,
    Unready,
    /// An operator or a backup holds the guest. Only its host knows which.
    Paused,
    /// The hypervisor has paused the guest at a write that fails.
    WaitingForDisk,
    Exited(Exit),
    Stopped,
}

impl Health {
    /// Returns whether the hypervisor has started, and so the guest's volumes exist.
    pub const fn has_started(self) -> bool {
        matches!(self, Self::Ready | Self::Unready | Self::Paused | Self::WaitingForDisk)
    }
}

/// A health check of one run of a guest.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckTarget {
    pub check: HealthCheck,
    pub timing: CheckTiming,
    /// The unit's restart count, which distinguishes this run from the next.
    pub run: u32,
    /// For the default check of a VM with a service: the guest's published TCP ports, which may be none.
    pub service_ports: Option<Vec<u16>>,
}
