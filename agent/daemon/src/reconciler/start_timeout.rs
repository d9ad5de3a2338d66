//! Start timeouts: a slow guest start is reported, and a guest that exceeds its timeout is killed.
//!
//! The agent enforces the timeout, not systemd, because only the agent knows whether a guest passes its check. The
//! timer starts when this agent first sees the start, so no guest is killed before it has had the full time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_host::systemd::HostUnits;
use blixard_model::types::{ExitCause, InstanceId};
use blixard_model::unit::{Observed, SLOW_START, VmUnit};

/// Interval between repeated kills while the guest is still running.
const KILL_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct StartTimers(BTreeMap<InstanceId, StartTimer>);

struct StartTimer {
    /// The restart count, which distinguishes this run from the next.
    restarts: u32,
    since: Instant,
    timeout: Option<Duration>,
    killed_at: Option<Instant>,
}

impl StartTimer {
    fn kill_at(&self) -> Option<Instant> {
        self.timeout.map(|timeout| self.killed_at.map_or(self.since + timeout, |at| at + KILL_INTERVAL))
    }
}

impl StartTimers {
    /// Updates the timers from the result of [`starting`](blixard_core::reconcile::starting): marks slow starts in
    /// `observed`, and kills guests that have exceeded their timeouts.
    pub fn enforce<U: HostUnits>(
        &mut self,
        starting: BTreeMap<InstanceId, Option<Duration>>,
        observed: &mut Observed,
        units: &Arc<U>,
    ) {
        let now = Instant::now();
        for unit in self.follow(starting, observed, now) {
            tracing::warn!(instance = %unit.instance, "killing a VM that exceeded its start timeout");
            let units = Arc::clone(units);
            tokio::spawn(async move {
                if let Err(error) = units.kill_for(&unit, ExitCause::StartTimeout).await {
                    tracing::error!(instance = %unit.instance, error = blixard_sys::error_chain(&error), "cannot kill a VM");
                }
            });
        }
        observed.slow = self.slow(now);
    }

    /// Returns the units to kill now.
    fn follow(
        &mut self,
        starting: BTreeMap<InstanceId, Option<Duration>>,
        observed: &Observed,
        now: Instant,
    ) -> Vec<VmUnit> {
        let mut before = std::mem::take(&mut self.0);
        let mut overdue = Vec::new();
        for (id, timeout) in starting {
            let Some(vm) = observed.vms.get(&id) else { continue };
            let known = before.remove(&id).filter(|start| start.restarts == vm.restarts);
            let (since, killed_at) = known.map_or((now, None), |start| (start.since, start.killed_at));
            let mut start = StartTimer { restarts: vm.restarts, since, timeout, killed_at };
            if start.kill_at().is_some_and(|at| at <= now) {
                start.killed_at = Some(now);
                overdue.extend(vm.installed.clone());
            }
            self.0.insert(id, start);
        }
        overdue
    }

    fn slow(&self, now: Instant) -> BTreeSet<InstanceId> {
        self.0.iter().filter(|(_, start)| start.since + SLOW_START <= now).map(|(id, _)| id.clone()).collect()
    }

    /// Returns the time until the next start becomes slow or overdue.
    pub fn next_deadline(&self, now: Instant) -> Option<Duration> {
        let deadlines = |start: &StartTimer| [Some(start.since + SLOW_START).filter(|at| *at > now), start.kill_at()];
        self.0.values().flat_map(deadlines).flatten().min().map(|at| at.saturating_duration_since(now))
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::unit::{ObservedVm, UnitPhase};

    use super::*;

    #[test]
    fn a_start_is_slow_after_five_minutes_and_killed_after_its_timeout() {
        let runner = format!("/nix/store/{}-web-0", "a".repeat(32)).parse().unwrap();
        let unit = VmUnit::new("web-0".parse().unwrap(), runner);
        let began = Instant::now();
        let mut starts = StartTimers::default();
        // Returns whether the start is slow, whether it is killed, and the seconds until the next deadline.
        let mut look = |second, restarts, timeout: Option<u64>| {
            let vm =
                ObservedVm { phase: UnitPhase::Starting, installed: Some(unit.clone()), restarts, last_exit: None };
            let observed = Observed { vms: [(unit.instance.clone(), vm)].into(), ..Observed::default() };
            let now = began + Duration::from_secs(second);
            let killed =
                starts.follow([(unit.instance.clone(), timeout.map(Duration::from_secs))].into(), &observed, now);
            (!starts.slow(now).is_empty(), !killed.is_empty(), starts.next_deadline(now).map(|left| left.as_secs()))
        };
        assert_eq!(look(0, 0, Some(900)), (false, false, Some(300)));
        assert_eq!(look(300, 0, Some(900)), (true, false, Some(600)));
        assert_eq!(look(900, 0, Some(900)), (true, true, Some(10)));
        assert_eq!(look(901, 0, Some(900)), (true, false, Some(9)));
        assert_eq!(look(903, 1, Some(900)), (false, false, Some(300)), "the next run has its own clock");
        assert_eq!(look(5000, 1, None), (true, false, None), "the VM has passed its readiness check");
    }
}
