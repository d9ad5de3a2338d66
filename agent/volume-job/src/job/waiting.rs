//! Waits for other operations, or gives way to them.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use blixard_host::backup::error::OperationError;
use blixard_host::volumes::progress::{VolumeProgress, VolumeStep};

use super::POLL_INTERVAL;

/// How long an unattended job waits. It is longer than a large first backup or prune, and ends before the next night's.
pub const LOCK_TIMEOUT: Duration = Duration::from_hours(12);
const FIRST_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(30);

/// Repeats `attempt` for up to `limit` while another operation is in its way, and shows which one that is.
pub fn when_unobstructed<T>(
    limit: Duration,
    progress: &VolumeProgress,
    mut attempt: impl FnMut() -> Result<T, OperationError>,
) -> Result<T, OperationError> {
    let began = Instant::now();
    let mut delay = FIRST_DELAY;
    loop {
        let result = attempt();
        let Some(obstacle) = result.as_ref().err().and_then(OperationError::obstacle) else { return result };
        if began.elapsed() >= limit {
            return result;
        }

        progress.begin(VolumeStep::Waiting, 0);
        progress.set_detail(obstacle);
        let due = Instant::now() + delay;
        while Instant::now() < due {
            progress.check()?;
            thread::sleep(POLL_INTERVAL);
        }
        delay = MAX_DELAY.min(delay * 2);
    }
}

/// Runs `work`, and interrupts it once it `must_end`, which is checked at each `interval`.
pub fn interruptibly<T>(
    progress: &VolumeProgress,
    interval: Duration,
    must_end: impl Fn() -> bool + Sync,
    work: impl FnOnce() -> T,
) -> T {
    thread::scope(|scope| {
        let (_working, ended) = mpsc::channel::<()>();
        let must_end = &must_end;
        scope.spawn(move || {
            while ended.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                if must_end() {
                    progress.interrupt();
                }
            }
        });
        work()
    })
}
