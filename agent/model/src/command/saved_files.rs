//! The small files that a guest saves.

use serde::{Deserialize, Serialize};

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
