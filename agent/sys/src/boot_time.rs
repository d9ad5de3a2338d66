//! The clock for leases.

use blixard_model::types::BootTime;
use rustix::time::{ClockId, clock_gettime};

/// Reads `CLOCK_BOOTTIME`, which keeps counting during suspend and cannot be set.
#[must_use]
pub fn now() -> BootTime {
    let time = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(time.tv_sec);
    let nanos = u64::try_from(time.tv_nsec);
    let since_boot = seconds.ok().zip(nanos.ok()).expect("the boot clock is never negative");
    BootTime(since_boot.0 * 1_000_000_000 + since_boot.1)
}
