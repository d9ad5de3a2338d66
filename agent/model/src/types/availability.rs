//! Node availability: whether the operator allows placements on a node.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The scheduling state that an operator has set for a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Availability {
    #[default]
    Active,
    /// Nothing new is placed on the node; its instances keep running.
    Cordoned,
    /// Nothing new is placed on the node, and its instances move to other nodes.
    Draining,
    /// Like `Draining`, until the host has rebooted.
    Rebooting,
}

impl Availability {
    /// Returns whether the node's instances must move to other nodes.
    pub fn is_draining(self) -> bool {
        matches!(self, Self::Draining | Self::Rebooting)
    }
}

impl fmt::Display for Availability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::Cordoned => "cordoned",
            Self::Draining => "draining",
            Self::Rebooting => "rebooting",
        })
    }
}
