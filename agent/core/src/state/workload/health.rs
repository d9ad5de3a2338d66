//! The health of an instance: the facts from which the scheduler, the budget, plans and `status` reach their verdicts.

use crate::command::InstancePhase;
use crate::state::{Placement, State};
use crate::types::{Exit, InstanceId};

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

impl Placement {
    pub fn health(&self) -> Health {
        match self.phase {
            InstancePhase::Starting if self.keeps_running => Health::Reconfiguring,
            InstancePhase::Starting => Health::Starting,
            InstancePhase::Running => Health::Ready,
            InstancePhase::Unready => Health::Unready,
            // Released agents mark a disk fault only by the presence of a message.
            InstancePhase::Paused if self.message.is_empty() => Health::Paused,
            InstancePhase::Paused => Health::WaitingForDisk,
            InstancePhase::Ended(exit) => Health::Exited(exit),
            InstancePhase::Stopped => Health::Stopped,
        }
    }
}

impl State {
    /// Returns the placement of an instance if its health is current: its host is reachable, and is not stopping it.
    pub fn observed_placement(&self, id: &InstanceId) -> Option<&Placement> {
        self.running_placement(id).filter(|placement| self.is_alive(placement.node))
    }

    /// Returns the health of [`Self::observed_placement`].
    pub fn health(&self, id: &InstanceId) -> Option<Health> {
        self.observed_placement(id).map(Placement::health)
    }
}
