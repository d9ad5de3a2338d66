//! Delays the stop or the update of a replica until it has left its service and its open requests have had their time.
//!
//! A restart of the agent begins the delay again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use blixard_core::reconcile::{Reason, UnitAction, UnitChange};
use blixard_core::service::StopDelay;
use blixard_core::types::InstanceId;
use blixard_core::unit::{Observed, UnitPhase};

/// How long a stop waits for hosts that count as reachable, but do not report that the replica has left.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);

/// When each delay ends.
#[derive(Default)]
pub struct StopDelays(BTreeMap<InstanceId, Instant>);

impl StopDelays {
    /// Removes the changes that have to wait from `actions`.
    pub fn hold_back(
        &mut self,
        actions: &mut Vec<UnitAction>,
        observed: &Observed,
        delays: &BTreeMap<InstanceId, StopDelay>,
        now: Instant,
    ) {
        let before = std::mem::take(&mut self.0);
        for id in actions.iter().filter_map(interrupted) {
            let is_running = observed.vms.get(id).is_some_and(|vm| vm.phase == UnitPhase::Running);
            let Some(delay) = delays.get(id).filter(|_| is_running) else { continue };
            let left_at = if delay.is_confirmed { now } else { now + CONFIRMATION_TIMEOUT };
            let end = left_at + Duration::from_secs(delay.leave_seconds.into());
            self.0.insert(id.clone(), before.get(id).map_or(end, |known| end.min(*known)));
        }
        actions.retain(|action| interrupted(action).and_then(|id| self.0.get(id)).is_none_or(|end| *end <= now));
    }

    pub fn next_deadline(&self, since: Instant) -> Option<Instant> {
        self.0.values().copied().filter(|end| *end > since).min()
    }
}

/// Returns the instance whose clients `action` interrupts, if it is running. A start then follows its stop.
fn interrupted(action: &UnitAction) -> Option<&InstanceId> {
    match &action.change {
        UnitChange::StopVm(id) => Some(id),
        UnitChange::StartVm(unit, ..) => Some(&unit.instance),
        UnitChange::UpdateVm(unit, _) if action.reason == Reason::RunnerChanged => Some(&unit.instance),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use blixard_core::unit::ObservedVm;

    use super::*;

    /// Returns the second in which a unit in this phase is stopped, if the hosts confirm in the second `confirmed`.
    fn stopped_at(phase: UnitPhase, confirmed: u64) -> Option<u64> {
        let id: InstanceId = "web-0".parse().unwrap();
        let vm = ObservedVm { phase, installed: None, restarts: 0, last_exit: None };
        let observed = Observed { vms: [(id.clone(), vm)].into(), ..Observed::default() };
        let began = Instant::now();
        let mut delays = StopDelays::default();
        (0..60).find(|second| {
            let mut actions =
                vec![UnitAction { change: UnitChange::StopVm(id.clone()), reason: Reason::NotPlacedHere }];
            let delay = StopDelay { is_confirmed: *second >= confirmed, leave_seconds: 10 };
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
        assert_eq!([0, 3, 99].map(|confirmed| stopped_at(UnitPhase::Running, confirmed)), [10, 13, 15].map(Some));
        assert_eq!(stopped_at(UnitPhase::Inactive, 99), Some(0));
    }
}
