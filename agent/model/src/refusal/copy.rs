//! The reasons why a command about the copy of an instance's volumes is refused.

use serde::{Deserialize, Serialize};

use super::NodeRef;
use crate::types::InstanceId;

/// Append new variants at the end: the position is part of the encoding.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyRefusal {
    /// The decision was made for an earlier state.
    Stale,
    NoVolumes,
    /// The instance is switching to a copy.
    Installing,
    PrimaryUnreachable(NodeRef),
    MayBeRunning,
    /// The copy is not older than the primary's volumes.
    Current,
    NoCompleteCopy,
    OtherDate,
    /// This primary cannot be removed before the instance has switched to its copy.
    NotPromoted(NodeRef),
}

impl CopyRefusal {
    pub(super) const fn code(&self) -> &'static str {
        match self {
            Self::Stale => "stale-standby-decision",
            Self::NoVolumes => "no-volumes-to-copy",
            Self::Installing => "copy-being-installed",
            Self::PrimaryUnreachable(_) => "primary-unreachable",
            Self::MayBeRunning => "instance-may-be-running",
            Self::Current => "copy-is-current",
            Self::NoCompleteCopy => "no-complete-copy",
            Self::OtherDate => "copy-has-other-date",
            Self::NotPromoted(_) => "copy-not-promoted",
        }
    }

    pub(super) fn message(&self, instance: &InstanceId) -> String {
        match self {
            Self::Stale => format!("the standby of {instance} has changed since the decision"),
            Self::NoVolumes => format!("cannot copy the volumes of {instance}: its host has not reported any yet"),
            Self::Installing => format!("{instance} is switching to a copy of its volumes"),
            Self::PrimaryUnreachable(node) => format!("cannot copy the volumes of {instance}: {node} is unreachable"),
            Self::MayBeRunning => format!("cannot accept an older copy: {instance} may still be running"),
            Self::Current => format!("cannot accept an older copy: the copy of {instance} is in sync"),
            Self::NoCompleteCopy => format!("cannot accept an older copy: {instance} has no complete copy"),
            Self::OtherDate => format!("cannot accept an older copy: the copy of {instance} has another date"),
            Self::NotPromoted(node) => format!("cannot remove {node}: {instance} has not moved to its standby yet"),
        }
    }

    pub(super) fn hint(&self, instance: &InstanceId) -> Option<String> {
        Some(match self {
            Self::Stale => return None,
            Self::MayBeRunning => "stop the VM, or run `blixard node confirm-dead HOST` if its host is down".to_owned(),
            Self::NoCompleteCopy => "wait for its host, or restore a backup with `blixard volume restore`".to_owned(),
            Self::NotPromoted(node) => {
                format!("run `blixard node drain {node}`, or `blixard node confirm-dead {node}` if the host is down")
            }
            _ => format!("run `blixard explain {instance}` to see its state"),
        })
    }
}
