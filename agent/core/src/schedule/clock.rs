//! The age of stored timestamps, on a leader whose wall clock may jump.
//!
//! Timestamps in the state come from the wall clock of whichever server was the leader. A jump forward must not make a
//! booting replica count as ready, and a jump back must not postpone a timeout until the clock has caught up. The
//! leader therefore tracks for how long its wall clock has kept pace with its monotonic clock. Any timestamp that this
//! period cannot explain is at least as old as the period.

use blixard_model::types::Timestamp;

/// A larger difference between the progress of the two clocks is a jump.
const JUMP_MS: u64 = 500;

/// The leader's time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaderClock {
    pub now: Timestamp,
    /// The time since the leader's election or the last jump. `None` trusts the wall clock.
    steady_ms: Option<u64>,
}

impl From<Timestamp> for LeaderClock {
    fn from(now: Timestamp) -> Self {
        Self { now, steady_ms: None }
    }
}

impl LeaderClock {
    /// Returns the time since `then`, for timeouts. A jump forward counts as time that has passed.
    pub fn elapsed_ms(self, then: Timestamp) -> u64 {
        match self.steady_ms {
            Some(steady_ms) if then.0 > self.now.0.saturating_add(JUMP_MS) => steady_ms,
            _ => self.now.0.saturating_sub(then.0),
        }
    }

    /// Returns a lower bound on the time since `then`, for waits that protect availability.
    pub fn least_elapsed_ms(self, then: Timestamp) -> u64 {
        self.elapsed_ms(then).min(self.steady_ms.unwrap_or(u64::MAX))
    }
}

/// Detects jumps of one leader's wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClockMonitor {
    /// Both clocks at the last reading.
    last: Option<(Timestamp, u64)>,
    /// The monotonic time of the first reading or the last jump.
    steady_since_ms: u64,
}

impl ClockMonitor {
    /// Returns the leader's time, given a reading of its wall clock and of its monotonic clock.
    pub fn read(&mut self, now: Timestamp, monotonic_ms: u64) -> LeaderClock {
        let expected = self.last.map(|(wall, monotonic)| wall.0.saturating_add(monotonic_ms.saturating_sub(monotonic)));
        if expected.is_none_or(|expected| expected.abs_diff(now.0) > JUMP_MS) {
            self.steady_since_ms = monotonic_ms;
        }
        self.last = Some((now, monotonic_ms));
        LeaderClock { now, steady_ms: Some(monotonic_ms.saturating_sub(self.steady_since_ms)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_neither_shortens_a_wait_nor_postpones_a_timeout() {
        let mut monitor = ClockMonitor::default();
        let then = Timestamp(1_000_000);
        let mut ages = |now, monotonic_ms| {
            let clock = monitor.read(Timestamp(now), monotonic_ms);
            (clock.least_elapsed_ms(then), clock.elapsed_ms(then))
        };
        assert_eq!(ages(990_000, 0), (0, 0));
        assert_eq!(ages(999_900, 9_900), (0, 0), "a timestamp slightly ahead is new");
        assert_eq!(ages(1_005_000, 15_000), (5_000, 5_000));
        assert_eq!(ages(9_000_000, 16_000), (0, 8_000_000), "forward");
        assert_eq!(ages(9_002_000, 18_000), (2_000, 8_002_000));
        assert_eq!(ages(10_000, 19_000), (0, 0), "back");
        assert_eq!(ages(13_000, 22_000), (3_000, 3_000));
    }
}
