//! Derives a guest's readiness, and the time of its next check, from a series of check results.

use std::time::{Duration, Instant};

use blixard_model::command::InstancePhase;
use blixard_model::types::{CheckTiming, HealthCheck};
use blixard_model::unit::{SLOW_START, Unready};

use super::CheckError;
use crate::guest::exec::ExecError;

/// The pause after a failure is an eighth of the time spent failing, between this and the check's interval.
const MIN_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// By default, a ready guest becomes unready after this many failures in a row, or after failing for this long.
const MAX_FAILURES: u32 = 3;
const MAX_FAILING: Duration = Duration::from_secs(30);
/// Minimum interval between changes of a guest's reported reason, because each change is a Raft log entry.
const REASON_INTERVAL: Duration = Duration::from_secs(10);
/// How long a guest that shows signs of life may still be booting.
const BOOT_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for a guest that shows none. It is shorter than a deployment waits by default.
const SILENT_BOOT_TIMEOUT: Duration = Duration::from_mins(3);

/// The readiness of one guest.
pub(super) struct GuestReadiness {
    /// The reported failure, or `None` while the guest is ready.
    pub unready: Option<Unready>,
    reported_at: Option<Instant>,
    /// Whether a check of this run is known to have passed.
    has_passed: bool,
    /// Whether a check of this run has found the guest booted and broken.
    has_been_broken: bool,
    /// Whether a command of this run has returned an exit status.
    has_logged_in: bool,
    /// When the current run of consecutive failures started, and its length.
    failing: Option<(Instant, u32)>,
    waiting: String,
    timing: CheckTiming,
}

/// Returns the readiness of a guest before its first check, from its last known phase.
pub(super) fn initial(check: &HealthCheck, phase: InstancePhase) -> Option<Unready> {
    (phase != InstancePhase::Running).then(|| Unready {
        why: waiting_for(check),
        was_ready: phase == InstancePhase::Unready,
        serves: None,
        is_unreached: false,
    })
}

fn waiting_for(check: &HealthCheck) -> String {
    format!("waiting for the readiness check {check}")
}

impl GuestReadiness {
    pub fn new(check: &HealthCheck, timing: CheckTiming, unready: Option<Unready>) -> Self {
        let has_passed = unready.as_ref().is_none_or(|unready| unready.was_ready);
        let waiting = waiting_for(check);
        Self {
            unready,
            reported_at: None,
            has_passed,
            has_been_broken: false,
            has_logged_in: has_passed,
            failing: None,
            waiting,
            timing,
        }
    }

    /// Returns whether the guest has finished starting, or has had longer than a boot takes.
    pub fn is_past_start(&self, now: Instant) -> bool {
        self.has_passed || self.has_been_broken || self.failing.is_some_and(|(since, _)| now - since >= BOOT_TIMEOUT)
    }

    /// Returns the phase from which [`initial`] restores this readiness.
    pub const fn phase(&self) -> InstancePhase {
        match self.unready {
            None => InstancePhase::Running,
            Some(Unready { was_ready: true, .. }) => InstancePhase::Unready,
            Some(_) => InstancePhase::Starting,
        }
    }

    /// Records the result of a check that ran from `began` to `now`. Returns the pause before the next one.
    pub fn record(&mut self, result: Result<(), CheckError>, began: Instant, now: Instant) -> Duration {
        // A slow guest gets a pause as long as the last check took.
        let took = (now - began).min(MAX_PAUSE);
        let Err(error) = result else {
            self.unready = None;
            self.has_passed = true;
            self.has_logged_in = true;
            self.failing = None;
            return self.timing.interval().max(took);
        };

        let (since, failures) = self.failing.map_or((began, 1), |(since, failures)| (since, failures + 1));
        self.failing = Some((since, failures));
        let failing_for = now - since;

        let was_ready = match error {
            // A service may start slowly after it has failed a few times, and then needs its whole start timeout.
            CheckError::Starting(_) => self.has_passed,
            _ => error.is_broken() || self.unready.as_ref().is_none_or(|unready| unready.was_ready),
        };
        let serves = self.unready.as_ref().and_then(|unready| unready.serves);
        self.has_logged_in |= !matches!(error, CheckError::NotRun(..));
        let is_alive =
            serves == Some(true) || matches!(error, CheckError::NotRun(_, ExecError::Login(_) | ExecError::NoKey));
        let is_unreached =
            !self.has_logged_in && failing_for >= if is_alive { BOOT_TIMEOUT } else { SILENT_BOOT_TIMEOUT };

        // Until its start counts as slow, it is normal that a guest is unreachable.
        let is_booting = !was_ready && error.is_unreachable() && failing_for < SLOW_START;
        let why = if is_booting { self.waiting.clone() } else { error.to_string() };
        let next = Unready { why, was_ready, serves, is_unreached };
        self.has_been_broken |= error.is_broken();

        let is_due = match &self.unready {
            None => match self.timing.threshold() {
                Some(threshold) => failures >= threshold,
                None => failures >= MAX_FAILURES || failing_for >= MAX_FAILING,
            },
            Some(reported) if reported.was_ready != was_ready => true,
            Some(reported) => *reported != next && self.reported_at.is_none_or(|at| now - at >= REASON_INTERVAL),
        };
        if is_due {
            self.unready = Some(next);
            self.reported_at = Some(now);
        }

        // Quick retries would use up a declared threshold within seconds.
        let keeps_interval = self.unready.is_none() && self.timing.threshold().is_some();
        let interval = self.timing.interval();
        let pause = if keeps_interval { interval } else { (failing_for / 8).clamp(MIN_PAUSE, interval) };
        if error.is_unreachable() { pause } else { pause.max(took) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::{BROKEN, STARTING};

    /// A guest, and a clock that advances by the duration of each check and by the pause after it.
    struct Checked {
        readiness: GuestReadiness,
        now: Instant,
    }

    impl Checked {
        fn new(is_ready: bool) -> Self {
            let check = "exec:check".parse().unwrap();
            let unready = initial(&check, if is_ready { InstancePhase::Running } else { InstancePhase::Starting });
            Self { readiness: GuestReadiness::new(&check, CheckTiming::default(), unready), now: Instant::now() }
        }

        fn fail(&mut self, error: ExecError, seconds: u64) -> Duration {
            let error = CheckError::from_command(&"exec:check".parse().unwrap(), error);
            let ended = self.now + Duration::from_secs(seconds);
            let pause = self.readiness.record(Err(error), self.now, ended);
            self.now = ended + pause;
            pause
        }

        fn shown(&self) -> Option<(&str, bool)> {
            self.readiness.unready.as_ref().map(|unready| (unready.why.as_str(), unready.was_ready))
        }
    }

    fn exit(status: i32, line: &str) -> ExecError {
        ExecError::Failed { status, line: line.to_owned() }
    }

    #[test]
    fn a_booting_guest_shows_no_error_until_it_is_overdue() {
        let mut guest = Checked::new(false);
        let began = guest.now;
        let unreachable = || ExecError::Unreachable("no route".to_owned());
        while guest.now - began < SLOW_START {
            guest.fail(unreachable(), 0);
            assert_eq!(guest.shown(), Some(("waiting for the readiness check exec:check", false)));
        }
        guest.fail(unreachable(), 0);
        assert_eq!(guest.shown(), Some(("exec:check failed: the guest is unreachable: no route", false)));
        guest.fail(exit(STARTING, "the guest is booting"), 10);
        assert_eq!(guest.shown(), Some(("the guest is booting", false)));
    }

    #[test]
    fn a_guest_is_unreached_if_no_login_succeeds_within_the_time_of_a_boot() {
        let seconds_until_unreached = |first: ExecError, later: fn() -> ExecError| {
            let mut guest = Checked::new(false);
            let began = guest.now;
            guest.fail(first, 0);
            while guest.now - began < SLOW_START {
                guest.fail(later(), 0);
                if guest.readiness.unready.as_ref().unwrap().is_unreached {
                    return Some((guest.now - began).as_secs() / 60 * 60);
                }
            }
            None
        };
        assert_eq!(seconds_until_unreached(ExecError::NoAddress, || ExecError::NoAddress), Some(180));
        assert_eq!(seconds_until_unreached(ExecError::NoAddress, || ExecError::Login("denied".to_owned())), Some(60));
        assert_eq!(seconds_until_unreached(exit(STARTING, "the guest is booting"), || ExecError::NoAddress), None);
    }

    #[test]
    fn a_broken_guest_is_unready_although_it_never_was_ready() {
        let mut guest = Checked::new(false);
        guest.fail(exit(STARTING, "the guest is booting"), 0);
        guest.fail(exit(BROKEN, "caddy.service failed"), 0);
        assert_eq!(guest.shown(), Some(("caddy.service failed", true)));
    }

    #[test]
    fn a_guest_that_has_never_been_ready_is_starting_again_once_its_service_is() {
        for has_been_ready in [false, true] {
            let mut guest = Checked::new(has_been_ready);
            guest.fail(exit(BROKEN, "app.service is in a crash loop"), MAX_FAILING.as_secs());
            guest.fail(exit(STARTING, "app.service is starting"), REASON_INTERVAL.as_secs());
            assert_eq!(guest.shown(), Some(("app.service is starting", has_been_ready)));
        }
    }

    #[test]
    fn a_ready_guest_becomes_unready_after_three_failures_or_a_long_one() {
        let mut guest = Checked::new(true);
        for _ in 0..MAX_FAILURES {
            assert_eq!(guest.shown(), None);
            guest.fail(exit(1, ""), 0);
        }
        assert_eq!(guest.shown(), Some(("exec:check failed with exit status 1", true)));
        let mut guest = Checked::new(true);
        guest.fail(ExecError::TimedOut(MAX_FAILING), MAX_FAILING.as_secs());
        assert_eq!(guest.shown(), Some(("exec:check failed: timed out after 30 s", true)));
    }

    #[test]
    fn a_declared_threshold_counts_failures_at_the_declared_interval() {
        let mut guest = Checked::new(true);
        let interval_seconds = 20.try_into().ok();
        let failure_threshold = 5.try_into().ok();
        guest.readiness.timing = CheckTiming { timeout_seconds: None, interval_seconds, failure_threshold };
        for _ in 0..4 {
            assert_eq!(guest.fail(exit(1, ""), 0), Duration::from_secs(20));
            assert_eq!(guest.shown(), None);
        }
        guest.fail(exit(1, ""), 0);
        assert!(guest.shown().is_some());
    }

    #[test]
    fn checks_back_off_from_a_failing_or_slow_guest() {
        let mut guest = Checked::new(false);
        let pauses: Vec<_> = (0..40).map(|_| guest.fail(exit(1, ""), 0)).collect();
        assert!(pauses.is_sorted() && (pauses[0], pauses[39]) == (MIN_PAUSE, Duration::from_secs(5)), "{pauses:?}");
        assert_eq!(Checked::new(false).fail(exit(1, ""), 20), Duration::from_secs(20));
    }
}
