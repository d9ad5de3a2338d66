//! Low-priority background threads, so that the event loop runs first under CPU contention.

use std::io;
use std::time::Duration;

use rustix::process::setpriority_process;
use rustix::time::{ClockId, clock_gettime};

/// The nice value of a background thread.
const NICE: i32 = 10;

/// Runs `work` on a new low-priority thread. The work may be CPU-intensive, but must not hold a lock for long that the
/// event loop may need.
///
/// # Errors
/// The thread cannot be spawned.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let run_at_low_priority = move || {
        // On Linux this affects only the calling thread, and is always permitted.
        if let Err(error) = setpriority_process(None, NICE) {
            tracing::warn!(%error, "cannot lower the priority of a background thread");
        }
        work();
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(run_at_low_priority).map(|_| ())
}

/// Returns the CPU time used by this thread. A thread that is late but used little CPU time was waiting.
pub fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}
