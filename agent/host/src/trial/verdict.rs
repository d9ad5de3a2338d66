//! Decides from a series of readiness checks whether a copy is ready.
//!
//! A service may start, and only then fail on its data. So a single passed check is not enough.

use std::time::Duration;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CheckResult {
    Passed,
    /// The guest may still be booting.
    Failed,
    /// The guest reports a fault.
    Broken,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BootVerdict {
    Ready,
    Unready,
}

/// All times count from the start of the copy.
pub struct Judge {
    /// How long the check must keep passing. A broken service has as long to succeed after a restart.
    settle: Duration,
    /// From this time on, a failed check is final.
    deadline: Duration,
    has_passed: bool,
    /// The latest result, and since when all checks have had it.
    streak: (CheckResult, Duration),
}

impl Judge {
    pub const fn new(settle: Duration, start_timeout: Duration) -> Self {
        Self { settle, deadline: start_timeout, has_passed: false, streak: (CheckResult::Failed, Duration::ZERO) }
    }

    /// Records a check that has ended at `now`. Returns `None` if more checks are needed.
    pub fn record(&mut self, result: CheckResult, now: Duration) -> Option<BootVerdict> {
        if result != self.streak.0 {
            self.streak = (result, now);
        }
        let is_settled = now >= self.streak.1 + self.settle;

        if result == CheckResult::Passed {
            if !std::mem::replace(&mut self.has_passed, true) {
                self.deadline = now + self.settle;
            }
            return is_settled.then_some(BootVerdict::Ready);
        }
        (now >= self.deadline || result == CheckResult::Broken && is_settled).then_some(BootVerdict::Unready)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict on one check per second, which is passed (p), failed (f) or broken (b), and its time.
    fn verdict(settle_seconds: u64, checks: &str) -> Option<(usize, BootVerdict)> {
        let mut judge = Judge::new(Duration::from_secs(settle_seconds), Duration::from_secs(6));
        checks.chars().enumerate().find_map(|(second, check)| {
            let result = match check {
                'p' => CheckResult::Passed,
                'f' => CheckResult::Failed,
                _ => CheckResult::Broken,
            };
            Some((second, judge.record(result, Duration::from_secs(second as u64))?))
        })
    }

    #[test]
    fn a_copy_must_stay_ready() {
        assert_eq!(verdict(3, "ffpppp"), Some((5, BootVerdict::Ready)));
        assert_eq!(verdict(3, "ffppfffff"), Some((5, BootVerdict::Unready)), "it fails soon after its start");
        assert_eq!(verdict(3, "pfpfpfpfpf"), Some((3, BootVerdict::Unready)), "it is in a crash loop");
        assert_eq!(verdict(3, "bbpppp"), Some((5, BootVerdict::Ready)), "a restart has helped");
    }

    #[test]
    fn only_a_copy_that_has_not_booted_gets_its_whole_start_timeout() {
        assert_eq!(verdict(3, "fffffff"), Some((6, BootVerdict::Unready)));
        assert_eq!(verdict(3, "fbbbb"), Some((4, BootVerdict::Unready)));
        assert_eq!(verdict(3, "bbfffpppp"), Some((8, BootVerdict::Ready)), "its service starts slowly after a restart");
        assert_eq!(verdict(3, "fffffpfpppp"), Some((10, BootVerdict::Ready)));
        assert_eq!(
            [verdict(0, "fb"), verdict(0, "fp")],
            [Some((1, BootVerdict::Unready)), Some((1, BootVerdict::Ready))]
        );
    }
}
