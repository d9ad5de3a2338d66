//! The purpose and state of a standby's copy.

use jiff::Timestamp;

use super::Label;

states! {
    /// Why a host has a second copy of an instance's volumes.
    StandbyPurpose {
        Replica => "replica",
        /// The instance is about to switch to the copy.
        Move => "move",
    }
}

states! {
    /// Whether a standby's copy has every acknowledged write.
    SyncState {
        InSync => "in-sync",
        Syncing => "syncing",
        OutOfSync => "out-of-sync",
    }
}

/// Formats a Unix time in milliseconds as the date by which an operator accepts a copy.
pub fn copy_date(at: u64) -> String {
    let time = i64::try_from(at / 1000).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    time.unwrap_or(Timestamp::UNIX_EPOCH).to_string()
}
