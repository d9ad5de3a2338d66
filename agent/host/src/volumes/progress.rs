//! The progress of a volume operation, and its cancellation. The operation updates it, and another thread reads it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The rate is unknown until a step has run for this long.
const MIN_RATE_SAMPLE: Duration = Duration::from_millis(500);

/// A step of a volume operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum VolumeStep {
    #[default]
    Preparing,
    Copying,
    Verifying,
    Pruning,
    /// Waiting for the target, or for other replicas, which must be ready at the same time.
    Waiting,
    /// Waiting for the agent to exchange the volumes at a restart. This cannot be cancelled.
    Restarting,
    Starting,
    /// A test copy has booted.
    Running,
}

impl VolumeStep {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Preparing => "preparing",
            Self::Copying => "copying",
            Self::Verifying => "verifying",
            Self::Pruning => "pruning",
            Self::Waiting => "waiting",
            Self::Restarting => "restarting",
            Self::Starting => "starting",
            Self::Running => "running",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the operation was cancelled")]
pub struct Cancelled;

/// The progress of the current step.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ProgressReport {
    pub step: VolumeStep,
    pub done_bytes: u64,
    /// 0 if the size is unknown, or the step moves no data.
    pub total_bytes: u64,
    /// 0 while unknown.
    pub bytes_per_second: u64,
    pub seconds_left: Option<u64>,
    /// What delays the step; empty if nothing does.
    pub detail: String,
}

#[derive(Debug, Default)]
pub struct VolumeProgress {
    current: Mutex<Current>,
    cancelled: AtomicBool,
    interrupted: AtomicBool,
}

#[derive(Debug, Default)]
struct Current {
    step: VolumeStep,
    began: Option<Instant>,
    done_bytes: u64,
    total_bytes: u64,
    detail: String,
}

impl VolumeProgress {
    /// Starts a step of `total_bytes`, or of unknown size if that is 0.
    pub fn begin(&self, step: VolumeStep, total_bytes: u64) {
        *self.current() = Current { step, began: Some(Instant::now()), total_bytes, ..Current::default() };
    }

    /// Adds `bytes` to the current step.
    ///
    /// # Errors
    /// The operation was cancelled.
    pub fn advance(&self, bytes: u64) -> Result<(), Cancelled> {
        self.current().done_bytes += bytes;
        self.check()
    }

    /// Returns to an earlier point of the current step, from which work is repeated.
    pub fn rewind(&self, done_bytes: u64) {
        self.current().done_bytes = done_bytes;
    }

    /// Says what delays the current step.
    pub fn set_detail(&self, detail: String) {
        self.current().detail = detail;
    }

    /// Makes the operation fail at its next check.
    pub fn cancel(&self) {
        self.cancelled.store(true, Ordering::Relaxed);
    }

    /// Like [`Self::cancel`], until [`Self::take_interruption`] lets the operation try again.
    pub fn interrupt(&self) {
        self.interrupted.store(true, Ordering::Relaxed);
    }

    /// Ends an interruption, and returns whether there was one.
    pub fn take_interruption(&self) -> bool {
        self.interrupted.swap(false, Ordering::Relaxed)
    }

    /// # Errors
    /// The operation was cancelled or interrupted.
    pub fn check(&self) -> Result<(), Cancelled> {
        let must_end = self.cancelled.load(Ordering::Relaxed) || self.interrupted.load(Ordering::Relaxed);
        if must_end { Err(Cancelled) } else { Ok(()) }
    }

    pub fn report(&self) -> ProgressReport {
        let current = self.current();
        current.report(current.began.map_or(Duration::ZERO, |began| began.elapsed()))
    }

    fn current(&self) -> MutexGuard<'_, Current> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Current {
    fn report(&self, elapsed: Duration) -> ProgressReport {
        let Self { step, done_bytes, total_bytes, .. } = *self;
        let rate = if elapsed < MIN_RATE_SAMPLE { 0 } else { u128::from(done_bytes) * 1000 / elapsed.as_millis() };
        let bytes_per_second = u64::try_from(rate).unwrap_or(u64::MAX);
        let is_known = bytes_per_second > 0 && total_bytes > 0;
        let seconds_left = is_known.then(|| total_bytes.saturating_sub(done_bytes).div_ceil(bytes_per_second));
        ProgressReport { step, done_bytes, total_bytes, bytes_per_second, seconds_left, detail: self.detail.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_from_the_average_rate() {
        let estimate = |total_bytes, elapsed_ms| {
            let current = Current { done_bytes: 300, total_bytes, ..Current::default() };
            let report = current.report(Duration::from_millis(elapsed_ms));
            (report.bytes_per_second, report.seconds_left)
        };
        assert_eq!(estimate(1000, 3000), (100, Some(7)));
        assert_eq!(estimate(1000, 10), (0, None));
        assert_eq!(estimate(0, 3000), (100, None));
    }
}
