//! Makes systemd restart the service if its loop hangs.
//!
//! The unit has no `WatchdogSec`, because it may also run an earlier release, which sends no keep-alives.

use std::thread;
use std::time::Duration;

use sd_notify::NotifyState;

/// The time that the loop has for its own work.
const GRACE: Duration = Duration::from_secs(40);

/// Announces that the loop is about to wait for at most `wait`. It does nothing on the thread of a job.
pub fn extend(wait: Duration) {
    if thread::current().name() == Some("main") {
        let timeout_us = (wait + GRACE).as_micros().try_into().expect("no deadline is as long as an hour");
        // If systemd does not get it, the restart is the report.
        _ = sd_notify::notify(&[NotifyState::WatchdogUsec(timeout_us), NotifyState::Watchdog]);
    }
}
