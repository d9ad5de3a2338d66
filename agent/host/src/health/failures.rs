//! A guest's current run of failed liveness checks, and when it is long enough for a restart.
//!
//! The record is saved in the run directory with times of the boot clock, so neither a restart of the agent nor a
//! change of the wall clock affects it.

use std::time::Duration;

use blixard_model::types::{BootTime, CheckTiming};
use serde::{Deserialize, Serialize};

/// How long a guest may fail its check if it declares no threshold.
pub const DEFAULT_WINDOW: Duration = Duration::from_secs(30);
/// The shortest default timeout of the check that confirms such a long run of failures.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
/// The shortest timeout of a check whose predecessors were interrupted.
const MIN_RESUMED_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Failures {
    pub count: u32,
    /// The start of the first failed check, or of the first interrupted check before it.
    pub since: BootTime,
    /// The start of the last failed check.
    pub last: BootTime,
    /// How long earlier agents waited for checks that they did not finish.
    pub interrupted: Duration,
    /// How long the last successful check took.
    #[serde(default)]
    pub response_time: Duration,
}

impl Failures {
    /// Returns the record after a check has passed.
    pub fn after_success(response_time: Duration) -> Self {
        Self { response_time, ..Self::default() }
    }

    /// Returns the record after the check that started at `began` has failed.
    pub fn after_failure(self, began: BootTime) -> Self {
        Self { count: self.count.saturating_add(1), since: self.since_or(began), last: began, ..self }
    }

    /// Returns the record for the next agent, in case this one exits while the check that started at `began` is open.
    pub fn if_interrupted(self, began: BootTime, now: BootTime) -> Self {
        Self { since: self.since_or(began), interrupted: self.interrupted + began.until(now), ..self }
    }

    fn since_or(self, began: BootTime) -> BootTime {
        // One interrupted check says little: the guest may have been about to respond.
        if self.count > 0 || self.interrupted >= DEFAULT_WINDOW { self.since } else { began }
    }

    /// Returns the timeout of a check that starts at `now`. `is_first` is whether it is this agent's first.
    ///
    /// The first check is shortened once earlier agents have waited for more than a whole timeout. Otherwise an agent
    /// that keeps restarting would never finish a check of a guest that does not respond.
    pub fn timeout(self, timing: CheckTiming, now: BootTime, is_first: bool) -> Duration {
        let is_default = timing.timeout_seconds.is_none() && timing.failure_threshold.is_none();
        let confirms = is_default && self.count > 0 && self.since.until(now) >= DEFAULT_WINDOW;
        let confirmation = (self.response_time * 2).max(CONFIRMATION_TIMEOUT).min(timing.timeout());
        let timeout = if confirms { confirmation } else { timing.timeout() };
        let waited = if is_first { self.interrupted } else { Duration::ZERO };
        (timeout * 2).saturating_sub(waited).clamp(MIN_RESUMED_TIMEOUT.min(timeout), timeout)
    }

    /// Returns whether the guest has failed often and long enough for a restart. Time before `not_before` is ignored.
    ///
    /// A threshold also requires the time of its intervals, because each new agent runs a check at once.
    pub fn is_overdue(self, timing: CheckTiming, not_before: BootTime) -> bool {
        // By default, a single lost request never restarts a guest.
        let (count, window) =
            timing.threshold().map_or((2, DEFAULT_WINDOW), |count| (count, timing.interval() * (count - 1)));
        self.count >= count && self.last >= self.since.max(not_before).after(window)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEVER: u64 = u64::MAX;

    /// A guest that responds after `delay` seconds.
    #[derive(Clone, Copy)]
    struct SlowGuest {
        delay: u64,
        passes: bool,
    }

    const FAILING: SlowGuest = SlowGuest { delay: 0, passes: false };

    const fn passing_after(delay: u64) -> SlowGuest {
        SlowGuest { delay, passes: true }
    }

    /// Returns the second at which a guest is restarted. The agent restarts after every `agent_lifetime` seconds.
    fn restarted_at(timing: CheckTiming, SlowGuest { delay, passes }: SlowGuest, agent_lifetime: u64) -> Option<u64> {
        let at = |second| BootTime(1).after(Duration::from_secs(second));
        let mut failures = Failures::default();
        let mut now = 0;
        let mut exit = agent_lifetime;
        let mut is_first = true;
        while now < 3600 {
            let timeout = failures.timeout(timing, at(now), std::mem::take(&mut is_first)).as_secs();
            let end = now + delay.min(timeout);
            if end > exit {
                failures = failures.if_interrupted(at(now), at(exit));
            } else {
                failures =
                    if passes && delay < timeout { Failures::default() } else { failures.after_failure(at(now)) };
                if failures.is_overdue(timing, BootTime(0)) {
                    return Some(end);
                }
            }
            now = end + timing.interval().as_secs();
            if now >= exit {
                now = exit;
                exit += agent_lifetime;
                is_first = true;
            }
        }
        None
    }

    #[test]
    fn a_failing_or_unresponsive_guest_is_restarted_and_a_slow_one_is_not() {
        let restarted = |guest| restarted_at(CheckTiming::default(), guest, NEVER);
        assert_eq!(
            [FAILING, passing_after(NEVER), passing_after(3), passing_after(29)].map(restarted),
            [Some(30), Some(45), None, None]
        );
    }

    #[test]
    fn the_confirming_check_allows_twice_the_last_response_time() {
        let began = BootTime(1);
        let seconds = Duration::from_secs;
        let timeout = |response_time| {
            let failures = Failures::after_success(seconds(response_time)).after_failure(began);
            failures.timeout(CheckTiming::default(), began.after(seconds(35)), false).as_secs()
        };
        assert_eq!([0, 5, 12, 29].map(timeout), [10, 10, 24, 30]);
    }

    #[test]
    fn repeated_agent_restarts_neither_prevent_nor_cause_a_restart() {
        for lifetime in 6..60 {
            let restarted = |guest| restarted_at(CheckTiming::default(), guest, lifetime);
            assert!(restarted(FAILING).is_some_and(|at| (30..=35).contains(&at)), "{lifetime}");
            assert!(restarted(passing_after(NEVER)).is_some_and(|at| (30..=100).contains(&at)), "{lifetime}");
            assert_eq!(restarted(passing_after(lifetime.min(29) - 1)), None, "{lifetime}");
        }
    }

    #[test]
    fn the_declared_timeout_interval_and_threshold_apply() {
        let [timeout_seconds, interval_seconds, failure_threshold] = [50, 60, 3].map(|value| value.try_into().ok());
        let timing = CheckTiming { timeout_seconds, interval_seconds, failure_threshold };
        let restarted = |guest| restarted_at(timing, guest, NEVER);
        assert_eq!([FAILING, passing_after(NEVER), passing_after(49)].map(restarted), [Some(120), Some(270), None]);
        assert_eq!(restarted_at(timing, FAILING, 10), Some(120), "extra checks do not shorten the time");
    }
}
