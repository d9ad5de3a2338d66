//! The events of a standby's copy. Add new variants at the end: the position is part of the encoding.

use blixard_model::types::NodeName;
use serde::{Deserialize, Serialize};

/// An event of the copy of an instance's volumes. Its node is the standby.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyEvent {
    Assigned,
    InSync,
    OutOfSync,
    Dropped,
    /// The standby has replaced this primary.
    Promoted(NodeName),
    /// The primary's error message.
    MoveFailed(String),
    OlderCopyAccepted,
    /// Since level 8. Its node has the volumes.
    NewerVolumes,
}

impl CopyEvent {
    pub(super) const fn kind(&self) -> &'static str {
        match self {
            Self::Assigned => "standby-assigned",
            Self::InSync => "in-sync",
            Self::OutOfSync => "out-of-sync",
            Self::Dropped => "standby-dropped",
            Self::Promoted(_) => "promoted",
            Self::MoveFailed(_) => "move-failed",
            Self::OlderCopyAccepted => "copy-accepted",
            Self::NewerVolumes => "newer-volumes",
        }
    }

    pub(super) fn reason(&self) -> String {
        match self {
            Self::Assigned => "the host receives a copy of the volumes".to_owned(),
            Self::InSync => "the copy has every acknowledged write".to_owned(),
            Self::OutOfSync => "the copy needs a resync".to_owned(),
            Self::Dropped => "the copy is no longer needed".to_owned(),
            Self::Promoted(previous) => format!("the copy replaces the volumes on {previous}"),
            Self::MoveFailed(why) => why.clone(),
            Self::OlderCopyAccepted => "an operator accepted the loss of the writes that the copy lacks".to_owned(),
            Self::NewerVolumes => "the host has newer volumes than those in the recovered cluster state".to_owned(),
        }
    }
}
