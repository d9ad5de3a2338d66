//! Paces the requests of a client that waits for a task or a volume job.
//!
//! An agent holds each request for [`WAIT_MS`], unless the work ends earlier, so the client never has to sleep. A busy
//! agent responds at once, and so does one of release 0.5.0. The client then sleeps for the rest of that time.

use std::time::{Duration, Instant};

use crate::api::{VolumeJob, VolumeJobRef};

/// The `wait_ms` of each request, and so the interval at which a client learns of progress.
pub const WAIT_MS: u32 = 250;

/// Keeps successive requests [`WAIT_MS`] apart.
#[derive(Default)]
pub struct PollPacer {
    next_at: Option<Instant>,
}

impl PollPacer {
    /// Returns how long to sleep from `now` on before the next request.
    pub fn next_delay(&mut self, now: Instant) -> Duration {
        let due = self.next_at.map_or(now, |at| at.max(now));
        self.next_at = Some(due + Duration::from_millis(WAIT_MS.into()));
        due - now
    }
}

impl VolumeJob {
    /// Returns the request with which `ListVolumeJobs` waits for this job to finish.
    pub fn long_poll(&self) -> VolumeJobRef {
        VolumeJobRef { host: self.host.clone(), id: self.id.clone(), wait_ms: WAIT_MS }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_sleeps_only_for_the_time_that_the_agent_has_not_waited() {
        let start = Instant::now();
        let mut pacer = PollPacer::default();
        let delays = [0, 251, 252, 511, 5000].map(|ms| pacer.next_delay(start + Duration::from_millis(ms)).as_millis());
        assert_eq!(delays, [0, 0, 249, 240, 0]);
    }
}
