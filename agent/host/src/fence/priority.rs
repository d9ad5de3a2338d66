//! Real-time priority, for a process that must act within seconds however busy the host is.

#![allow(unsafe_code, reason = "rustix has no sched_setscheduler")]

use std::io;

/// The lowest real-time priority, which still comes before all threads without one.
const PRIORITY: i32 = 1;

/// Gives this thread real-time priority; processes that it starts don't get it.
///
/// # Errors
/// It isn't allowed to: by the limits of its unit, or within some control groups.
pub fn raise() -> io::Result<()> {
    let parameters = libc::sched_param { sched_priority: PRIORITY };
    // SAFETY: the call reads the parameters, which outlive it.
    let done =
        unsafe { libc::sched_setscheduler(0, libc::SCHED_RR | libc::SCHED_RESET_ON_FORK, &raw const parameters) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
