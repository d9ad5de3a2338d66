//! The small files that a guest saves.

use serde::{Deserialize, Serialize};

/// The most bytes of one archive. Every server has all of them in memory, and a host gets those of its VMs in one message.
pub const MAX_SAVED_BYTES: usize = 28 << 10;

/// The files of a guest, as it has packed them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SavedFiles {
    /// Grows each time that the guest saves.
    pub number: u64,
    pub archive: Vec<u8>,
    /// The size of an archive that was larger than it may be, and isn't kept; 0 if the last one is.
    pub refused_bytes: u64,
}
