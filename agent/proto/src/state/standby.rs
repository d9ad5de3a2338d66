//! The purpose and state of a standby's copy.

use time::OffsetDateTime;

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
    let time = i64::try_from(at / 1000).ok().and_then(|at| OffsetDateTime::from_unix_timestamp(at).ok());
    let time = time.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (year, month, day) = time.to_calendar_date();
    let (hour, minute, second) = time.to_hms();
    format!("{year}-{:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z", u8::from(month))
}
