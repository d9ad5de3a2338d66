//! The events of a live migration. Add new variants at the end: the position is part of the encoding.

use blixard_model::migration::MigrationFailure;
use blixard_model::types::NodeName;
use serde::{Deserialize, Serialize};

/// An event of a migration. Its node is the one on which the instance is placed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MigrationEvent {
    Started { to: NodeName },
    HandedOver { from: NodeName },
    Completed { pause_ms: Option<u32>, total_ms: u64 },
    Failed(MigrationFailure),
}

impl MigrationEvent {
    pub(super) const fn kind(&self) -> &'static str {
        match self {
            Self::Started { .. } => "migration-started",
            Self::HandedOver { .. } => "handed-over",
            Self::Completed { .. } => "migrated",
            Self::Failed(_) => "migration-failed",
        }
    }

    pub(super) fn reason(&self) -> String {
        match self {
            Self::Started { to } => format!("migrating live to {to}"),
            Self::HandedOver { from } => format!("the guest has arrived from {from}"),
            Self::Completed { pause_ms, total_ms } => {
                let pause = pause_ms.map(|pause_ms| format!("; the guest was paused for {pause_ms} ms"));
                format!("took {}.{} s{}", total_ms / 1000, total_ms % 1000 / 100, pause.unwrap_or_default())
            }
            Self::Failed(failure) => failure.to_string().replace('\n', "; "),
        }
    }
}
