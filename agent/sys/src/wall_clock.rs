//! The wall clock, which may jump in either direction. Leases use [`boot_time`](crate::boot_time) instead.

use std::time::SystemTime;

/// Returns milliseconds since the Unix epoch.
pub fn now() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}
