//! The ends of a VM's runs that follow each other soon, and the wait before the next start.
//!
//! systemd starts a VM again two seconds after its end, for as long as it takes. Its counter of restarts never goes back,
//! also for a VM that has run for months in between, so the gate counts by itself.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

/// A VM that has run for so long has recovered.
const RECOVERS_AFTER: u64 = 600;
const SHORT_RUN: u64 = 60;
/// The number of ends after which a VM begins to wait.
const AT_ONCE: u32 = 5;
/// The first wait, which doubles with each further end, and the longest one.
const FIRST_WAIT: u64 = 10;
const LONGEST_WAIT: u64 = 600;

/// The ends in a row, in a file of the run directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ends {
    pub in_a_row: u32,
    /// Unix time in seconds.
    last: u64,
}

impl Ends {
    /// The ends, with one more now. One without a failure follows soon only after a minute: some guests do their work and
    /// end. It counts all the same, since a panic on a silent console ends so, too.
    pub fn and_now(before: Option<Self>, now: u64, has_succeeded: bool) -> Self {
        let has_recovered = |before: &Self| {
            before.are_over(now) || (has_succeeded && now.saturating_sub(before.last) > SHORT_RUN + before.wait())
        };
        let in_a_row = before.filter(|before| !has_recovered(before)).map_or(0, |before| before.in_a_row);
        Self { in_a_row: in_a_row.saturating_add(1), last: now }
    }

    /// Whether the VM has run for so long since that it has recovered.
    pub fn are_over(self, now: u64) -> bool {
        now.saturating_sub(self.last) > RECOVERS_AFTER + self.wait()
    }

    /// The time until the VM may start again.
    pub fn left(self, now: u64) -> Duration {
        // A clock that was set back must not keep the VM down.
        Duration::from_secs((self.last + self.wait()).saturating_sub(now).min(self.wait()))
    }

    fn wait(self) -> u64 {
        let doubled = self.in_a_row.checked_sub(AT_ONCE).map(|more| FIRST_WAIT << more.min(10));
        doubled.unwrap_or_default().min(LONGEST_WAIT)
    }
}

/// This host's clock, in seconds of Unix time.
pub fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_further_end_has_a_longer_wait_until_the_vm_has_run_for_long() {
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
