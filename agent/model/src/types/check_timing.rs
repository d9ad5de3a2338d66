//! The timeout, interval and failure threshold of health checks.

use std::num::NonZeroU16;
use std::time::Duration;

use serde::{Deserialize, Serialize};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_INTERVAL: Duration = Duration::from_secs(5);

/// The timings of a VM's readiness check and liveness check.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CheckTimings {
    pub ready: CheckTiming,
    pub live: CheckTiming,
}

/// The declared timing of one health check.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct CheckTiming {
    pub timeout_seconds: Option<NonZeroU16>,
    pub interval_seconds: Option<NonZeroU16>,
    /// The number of consecutive failures after which the host acts. The default differs between the checks.
    pub failure_threshold: Option<NonZeroU16>,
}

impl CheckTiming {
    /// Returns how long one check may take.
    pub fn timeout(self) -> Duration {
        self.timeout_seconds.map_or(DEFAULT_TIMEOUT, |seconds| Duration::from_secs(seconds.get().into()))
    }

    /// Returns the pause between the end of one check and the start of the next.
    pub fn interval(self) -> Duration {
        self.interval_seconds.map_or(DEFAULT_INTERVAL, |seconds| Duration::from_secs(seconds.get().into()))
    }

    pub fn threshold(self) -> Option<u32> {
        self.failure_threshold.map(|failures| failures.get().into())
    }
}
