//! Real-time priority, so that the fence acts within seconds even on an overloaded host.

#![allow(unsafe_code, reason = "rustix has no sched_setscheduler")]

use std::io;

/// The lowest real-time priority, which still preempts all non-real-time threads.
const PRIORITY: i32 = 1;

/// Gives this thread real-time priority. Child processes do not inherit it.
///
/// # Errors
/// Fails if the unit's limits or its cgroup do not permit real-time scheduling.
pub fn raise() -> io::Result<()> {
    let parameters = libc::sched_param { sched_priority: PRIORITY };
    // SAFETY: the call reads the parameters, which outlive it.
    let status =
        unsafe { libc::sched_setscheduler(0, libc::SCHED_RR | libc::SCHED_RESET_ON_FORK, &raw const parameters) };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
