//! The reasons why a command about a live migration is refused.

use serde::{Deserialize, Serialize};

use crate::types::InstanceId;

/// Append new variants at the end: the position is part of the encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MigrationRefusal {
    /// The decision was made for an earlier state.
    Stale,
    NotRunning,
    InProgress,
}

impl MigrationRefusal {
    pub(super) const fn code(self) -> &'static str {
        match self {
            Self::Stale => "stale-migration-decision",
            Self::NotRunning => "migration-of-stopped-instance",
            Self::InProgress => "migration-in-progress",
        }
    }

    pub(super) fn message(self, instance: &InstanceId) -> String {
        match self {
            Self::Stale => format!("{instance} has changed since the decision about its migration"),
            Self::NotRunning => format!("cannot migrate {instance}: it is not running"),
            Self::InProgress => format!("a migration of {instance} is in progress"),
        }
    }

    pub(super) fn hint(self, instance: &InstanceId) -> Option<String> {
        match self {
            Self::Stale => None,
            Self::NotRunning => Some(format!("run `blixard explain {instance}` to see its state")),
            Self::InProgress => Some(format!("wait for it to end, or run `blixard vm move {instance} --cancel`")),
        }
    }
}
