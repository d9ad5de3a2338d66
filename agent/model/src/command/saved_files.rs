//! The small files that a guest saves.

use serde::{Deserialize, Serialize};

use crate::types::Level;

/// The feature level from which saved files outlive their instance.
pub const KEPT_FILES_SINCE: Level = Level(12);

/// Maximum number of removed instances whose saved files are kept.
pub const MAX_KEPT_FILES: usize = 1000;

/// Maximum size of one archive. Servers keep all archives in memory, and a host receives its VMs' in one message.
pub const MAX_SAVED_BYTES: usize = 28 << 10;

/// The archive of a guest's saved files.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SavedFiles {
    /// Increases with every save.
    pub number: u64,
    pub archive: Vec<u8>,
    /// The size of the last archive if it was rejected as too large; 0 if it was stored.
    pub refused_bytes: u64,
}
