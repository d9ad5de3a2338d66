//! Crash loop detection and exponential restart backoff.
//!
//! systemd restarts a VM two seconds after it exits, indefinitely. Its restart counter never resets, even if the VM ran
//! for months in between, so the launcher keeps its own count.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Uptime after which a VM counts as recovered.
const RECOVERY_UPTIME_SECS: u64 = 600;
const SHORT_RUN_SECS: u64 = 60;
/// The number of consecutive exits at which the backoff begins.
const BACKOFF_THRESHOLD: u32 = 5;
/// The initial delay, which doubles with each further exit up to the maximum.
const INITIAL_DELAY_SECS: u64 = 10;
const MAX_DELAY_SECS: u64 = 600;

/// A VM's consecutive exits. Stored as JSON in the run directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestartBackoff {
    pub in_a_row: u32,
    /// The time of the last exit, in Unix seconds.
    last: u64,
}

impl RestartBackoff {
    /// Returns the state after another exit at `now`.
    ///
    /// A successful exit resets the count after a run of only a minute, because some guests do their work and exit.
    /// A shorter successful run still counts, because a panic without console output also looks like a success.
    pub fn after_exit(previous: Option<Self>, now: u64, has_succeeded: bool) -> Self {
        let has_recovered = |previous: &Self| {
            previous.has_recovered(now)
                || (has_succeeded && now.saturating_sub(previous.last) > SHORT_RUN_SECS + previous.delay_secs())
        };
        let in_a_row = previous.filter(|previous| !has_recovered(previous)).map_or(0, |previous| previous.in_a_row);
        Self { in_a_row: in_a_row.saturating_add(1), last: now }
    }

    /// Returns whether the VM has run long enough since its last exit to count as recovered. A clock that was set
    /// back to before that exit also ends the crash loop, which would otherwise last until the clock has caught up.
    pub fn has_recovered(self, now: u64) -> bool {
        now.checked_sub(self.last).is_none_or(|elapsed| elapsed > RECOVERY_UPTIME_SECS + self.delay_secs())
    }

    /// Returns the time until the VM may start again.
    pub fn remaining(self, now: u64) -> Duration {
        // A clock that was set back must not keep the VM down.
        Duration::from_secs(now.checked_sub(self.last).map_or(0, |elapsed| self.delay_secs().saturating_sub(elapsed)))
    }

    fn delay_secs(self) -> u64 {
        let doubled = self.in_a_row.checked_sub(BACKOFF_THRESHOLD).map(|more| INITIAL_DELAY_SECS << more.min(10));
        doubled.unwrap_or_default().min(MAX_DELAY_SECS)
    }
}

/// Returns the current Unix time in seconds.
pub fn now() -> u64 {
    blixard_sys::wall_clock::now() / 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_grows_with_each_exit_until_the_vm_recovers() {
        let mut backoff = None;
        let mut now = 1000;
        let mut delays = Vec::new();
        for _ in 0..13 {
            let current = RestartBackoff::after_exit(backoff, now, now % 2 == 0);
            delays.push(current.remaining(now).as_secs());
            now += current.remaining(now).as_secs() + 3;
            assert!(current.remaining(now).is_zero());
            backoff = Some(current);
        }
        assert_eq!(delays, [0, 0, 0, 0, 10, 20, 40, 80, 160, 320, 600, 600, 600]);
        let backoff = backoff.unwrap();
        assert!(!backoff.has_recovered(now + 500) && backoff.has_recovered(now + 601));
        assert_eq!(RestartBackoff::after_exit(Some(backoff), now + 601, false).in_a_row, 1);
        assert_eq!(
            [false, true].map(|success| RestartBackoff::after_exit(Some(backoff), now + 100, success).in_a_row),
            [14, 1]
        );
        assert!(backoff.remaining(5).is_zero() && backoff.has_recovered(5), "the clock was set back");
    }
}
