//! Delays the stop or the update of a replica until it has left its service and its open connections have ended or had
//! their time.
//!
//! A restart of the agent begins the delay again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use blixard_core::reconcile::{ChangeReason, UnitAction};
use blixard_model::service::{CONFIRMATION_TIMEOUT, StopDelay};
use blixard_model::types::InstanceId;
use blixard_model::unit::{Observed, UnitChange, UnitPhase};

#[derive(Default)]
pub struct StopDelays(BTreeMap<InstanceId, Wait>);

struct Wait {
    timeout_at: Instant,
    /// Since when all hosts have confirmed, or else the timeout.
    left_at: Instant,
    end: Instant,
}

impl Wait {
    fn new(now: Instant) -> Self {
        let timeout_at = now + CONFIRMATION_TIMEOUT;
        Self { timeout_at, left_at: timeout_at, end: timeout_at }
    }

    /// A host that returns without having confirmed prolongs the wait, unless that is over.
    fn update(&mut self, delay: StopDelay, now: Instant) {
        if now < self.end {
            self.left_at = if delay.is_confirmed { self.left_at.min(now) } else { self.timeout_at };
            self.end = self.left_at + Duration::from_secs(delay.leave_seconds.into());
        }
    }
}

impl StopDelays {
    /// Removes the changes that have to wait from `actions`.
    pub fn hold_back(
        &mut self,
        actions: &mut Vec<UnitAction>,
        observed: &Observed,
        delays: &BTreeMap<InstanceId, StopDelay>,
        now: Instant,
    ) {
        let mut before = std::mem::take(&mut self.0);
        for id in actions.iter().filter_map(interrupted) {
            let is_running = observed.vms.get(id).is_some_and(|vm| vm.phase == UnitPhase::Running);
            if is_running && let Some(delay) = delays.get(id) {
                let wait =
                    self.0.entry(id.clone()).or_insert_with(|| before.remove(id).unwrap_or_else(|| Wait::new(now)));
                wait.update(*delay, now);
            }
        }

        actions.retain(|action| interrupted(action).and_then(|id| self.0.get(id)).is_none_or(|wait| wait.end <= now));
    }

    pub fn next_deadline(&self, since: Instant) -> Option<Instant> {
        self.0.values().map(|wait| wait.end).filter(|end| *end > since).min()
    }
}

/// Returns the instance whose clients `action` interrupts, if it is running. A start then follows its stop.
fn interrupted(action: &UnitAction) -> Option<&InstanceId> {
    match &action.change {
        UnitChange::StopVm(id) => Some(id),
        UnitChange::StartVm(unit, ..) => Some(&unit.instance),
        UnitChange::UpdateVm(unit, _) if action.reason == ChangeReason::RunnerChanged => Some(&unit.instance),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::unit::ObservedVm;

    use super::*;

    /// Returns the second in which a unit in this phase is stopped, if the hosts confirm in these seconds.
    fn stopped_at(phase: UnitPhase, is_confirmed: impl Fn(u64) -> bool) -> Option<u64> {
        let id: InstanceId = "web-0".parse().unwrap();
        let vm = ObservedVm { phase, installed: None, restarts: 0, last_exit: None };
        let observed = Observed { vms: [(id.clone(), vm)].into(), ..Observed::default() };
        let began = Instant::now();
        let mut delays = StopDelays::default();
        (0..99).find(|second| {
            let mut actions =
                vec![UnitAction { change: UnitChange::StopVm(id.clone()), reason: ChangeReason::NotPlacedHere }];
            let delay = StopDelay { is_confirmed: is_confirmed(*second), leave_seconds: 10 };
            delays.hold_back(
                &mut actions,
                &observed,
                &[(id.clone(), delay)].into(),
                began + Duration::from_secs(*second),
            );
            !actions.is_empty()
        })
    }

    #[test]
    fn open_requests_get_their_time_after_the_confirmation_or_its_timeout() {
        for (confirmed, stopped) in [(0, 10), (3, 13), (40, 50), (65, 70), (99, 70)] {
            assert_eq!(stopped_at(UnitPhase::Running, |second| second >= confirmed), Some(stopped));
        }
        assert_eq!(stopped_at(UnitPhase::Inactive, |_| false), Some(0));
    }

    #[test]
    fn a_host_that_returns_is_awaited_again_within_the_timeout() {
        assert_eq!(stopped_at(UnitPhase::Running, |second| !(2..20).contains(&second)), Some(30));
        assert_eq!(stopped_at(UnitPhase::Running, |second| second % 2 == 0), Some(70));
    }
}
