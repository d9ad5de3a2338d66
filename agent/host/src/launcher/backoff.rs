//! Crash loop detection and exponential restart backoff.
//!
//! systemd restarts a VM two seconds after it exits, indefinitely. Its restart counter never resets, even if the VM ran
//! for months in between, so the launcher keeps its own count.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

/// Uptime after which a VM counts as recovered.
const RECOVERS_AFTER: u64 = 600;
const SHORT_RUN: u64 = 60;
/// The number of consecutive exits at which the backoff begins.
const AT_ONCE: u32 = 5;
/// The initial delay, which doubles with each further exit up to the maximum.
const FIRST_WAIT: u64 = 10;
const LONGEST_WAIT: u64 = 600;

/// A VM's consecutive exits. Stored as JSON in the run directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ends {
    pub in_a_row: u32,
    /// The time of the last exit, in Unix seconds.
    last: u64,
}

impl Ends {
    /// Returns the state after another exit at `now`.
    ///
    /// A successful exit resets the count after a run of only a minute, because some guests do their work and exit.
    /// A shorter successful run still counts, because a panic without console output also looks like a success.
    pub fn and_now(before: Option<Self>, now: u64, has_succeeded: bool) -> Self {
        let has_recovered = |before: &Self| {
            before.are_over(now) || (has_succeeded && now.saturating_sub(before.last) > SHORT_RUN + before.wait())
        };
        let in_a_row = before.filter(|before| !has_recovered(before)).map_or(0, |before| before.in_a_row);
        Self { in_a_row: in_a_row.saturating_add(1), last: now }
    }

    /// Returns whether the VM has run long enough since its last exit to count as recovered.
    pub fn are_over(self, now: u64) -> bool {
        now.saturating_sub(self.last) > RECOVERS_AFTER + self.wait()
    }

    /// Returns the time until the VM may start again.
    pub fn left(self, now: u64) -> Duration {
        // A clock that was set back must not keep the VM down.
        Duration::from_secs((self.last + self.wait()).saturating_sub(now).min(self.wait()))
    }

    fn wait(self) -> u64 {
        let doubled = self.in_a_row.checked_sub(AT_ONCE).map(|more| FIRST_WAIT << more.min(10));
        doubled.unwrap_or_default().min(LONGEST_WAIT)
    }
}

/// Returns the current Unix time in seconds.
pub fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_grows_with_each_exit_until_the_vm_recovers() {
        let (mut ends, mut now, mut waits) = (None, 1000, Vec::new());
        for _ in 0..13 {
            let so_far = Ends::and_now(ends, now, now % 2 == 0);
            waits.push(so_far.left(now).as_secs());
            now += so_far.left(now).as_secs() + 3;
            assert!(so_far.left(now).is_zero());
            ends = Some(so_far);
        }
        assert_eq!(waits, [0, 0, 0, 0, 10, 20, 40, 80, 160, 320, 600, 600, 600]);
        let ends = ends.unwrap();
        assert!(!ends.are_over(now + 500) && ends.are_over(now + 601));
        assert_eq!(Ends::and_now(Some(ends), now + 601, false).in_a_row, 1);
        assert_eq!([false, true].map(|well| Ends::and_now(Some(ends), now + 100, well).in_a_row), [14, 1]);
        assert!(ends.left(5).as_secs() <= 600, "the clock was set back");
    }
}
