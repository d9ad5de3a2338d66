//! Shows another thread that the reconciler is able to act.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blixard_model::types::NodeName;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

const BEAT_INTERVAL: Duration = Duration::from_secs(2);
/// A reconciler that has neither completed a pass nor been idle for this long has stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// When the reconciler was last waiting for work; `None` until it has caught up with the cluster.
#[derive(Clone, Default)]
pub struct Pulse(Arc<Mutex<Option<Instant>>>);

impl Pulse {
    pub(super) fn beat(&self) {
        *self.0.lock().expect("no holder panics") = Some(Instant::now());
    }

    /// Beats for as long as it is polled. That ends if the reconciler's task or all threads of its runtime are blocked.
    pub(super) async fn keep_beating(&self) {
        loop {
            tokio::time::sleep(BEAT_INTERVAL).await;
            self.beat();
        }
    }

    /// Returns a problem if the reconciler has stalled.
    pub fn problem(&self, host: &NodeName, now: Instant) -> Option<Problem> {
        let last_beat = (*self.0.lock().expect("no holder panics"))?;
        (now.saturating_duration_since(last_beat) >= STALL_TIMEOUT).then(|| {
            Problem::new(
                ProblemCode::ReconcilerStalled,
                Subject::Host(host.as_str()),
                format!("the agent on {host} has stalled: its VMs keep running, but it starts, stops and reports none"),
                format!(
                    "look for a hanging disk in `journalctl -k` on {host}; if there is none, restart blixard.service"
                ),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reconciler_has_stalled_only_after_it_has_begun_and_then_stopped_beating() {
        let host = "alpha".parse().unwrap();
        let pulse = Pulse::default();
        assert_eq!(pulse.problem(&host, Instant::now() + STALL_TIMEOUT), None);
        let before = Instant::now();
        pulse.beat();
        assert_eq!(pulse.problem(&host, before + BEAT_INTERVAL), None);
        assert!(pulse.problem(&host, Instant::now() + STALL_TIMEOUT).is_some());
    }
}
