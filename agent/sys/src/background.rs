//! Threads for work that can wait. The event loop comes first when the processors have too much to do.

use std::io;
use std::time::Duration;

use rustix::process::setpriority_process;
use rustix::time::{ClockId, clock_gettime};

/// The nice value of a background thread.
const NICE: i32 = 10;

/// Does work on a thread of its own that takes the processor for long, but holds no lock for long that the loop may
/// want.
///
/// # Errors
/// When the system has no thread to spare.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let stand_back = move || {
        // On Linux this sets the priority of this thread alone, and is always allowed.
        if let Err(error) = setpriority_process(None, NICE) {
            tracing::warn!(%error, "cannot lower the priority of a background thread");
        }
        work();
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(stand_back).map(|_| ())
}

/// The processor time that this thread has taken. One that is late and has worked little has waited for others.
pub fn processor_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}
