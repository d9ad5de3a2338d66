//! The flags of `blixard vm create` that set the timing of health checks.

use std::num::NonZeroU16;

use blixard_model::types::{CheckTiming, CheckTimings};
use clap::Args;

use super::create::timeout_seconds;

#[derive(Args, Debug)]
pub struct CheckOptions {
    /// Time that one readiness check may take [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = timeout_seconds, requires = "ready")]
    ready_timeout: Option<NonZeroU16>,
    /// Pause between readiness checks [default: 5s]
    #[arg(long, value_name = "TIME", value_parser = timeout_seconds, requires = "ready")]
    ready_interval: Option<NonZeroU16>,
    /// Consecutive failed checks after which the VM is unready [default: 3, or 30s of failures]
    #[arg(long, value_name = "N", value_parser = threshold, requires = "ready")]
    ready_failure_threshold: Option<NonZeroU16>,
    /// Time that one liveness check may take [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = timeout_seconds, requires = "live")]
    live_timeout: Option<NonZeroU16>,
    /// Pause between liveness checks [default: 5s]
    #[arg(long, value_name = "TIME", value_parser = timeout_seconds, requires = "live")]
    live_interval: Option<NonZeroU16>,
    /// Consecutive failed checks after which the VM is restarted [default: 30s of failures]
    #[arg(long, value_name = "N", value_parser = threshold, requires = "live")]
    live_failure_threshold: Option<NonZeroU16>,
}

fn threshold(text: &str) -> Result<NonZeroU16, String> {
    text.parse().map_err(|_| format!("the threshold must be between 1 and {}", u16::MAX))
}

impl CheckOptions {
    pub fn timings(&self) -> CheckTimings {
        CheckTimings {
            ready: CheckTiming {
                timeout_seconds: self.ready_timeout,
                interval_seconds: self.ready_interval,
                failure_threshold: self.ready_failure_threshold,
            },
            live: CheckTiming {
                timeout_seconds: self.live_timeout,
                interval_seconds: self.live_interval,
                failure_threshold: self.live_failure_threshold,
            },
        }
    }
}
