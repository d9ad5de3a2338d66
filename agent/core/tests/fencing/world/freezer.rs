//! The cgroup freezer, as the fence's process uses it.

use blixard_model::fence::SliceState;
use blixard_model::types::Failover;

use super::units::GROUP_KILL;
use super::{Caller, Event, HostId, MILLISECOND, Time, World};
use crate::host::UnitName;
use crate::mutations::Mutation;

/// Maximum time for a process that is not stuck to freeze.
const FREEZE_TIME: Time = 50 * MILLISECOND;

impl World {
    pub(super) fn slice_state(&self, id: HostId) -> SliceState {
        let host = &self.hosts[&id];
        let is_freezing = host.fence.as_ref().is_some_and(|process| process.freezing.is_some());
        let is_frozen = is_freezing && (self.unfrozen(id).is_empty() || self.mutation == Mutation::TrustsTheFreezer);
        if host.is_slice_empty() || (is_frozen && self.mutation == Mutation::ArmsWhileSuspended) {
            SliceState::Empty
        } else if host.has_shared_storage && self.mutation != Mutation::SuspendsUnsyncedWrites {
            SliceState::Unsynced
        } else if is_frozen {
            SliceState::Frozen
        } else {
            SliceState::Running
        }
    }

    fn freezing(&self, id: HostId) -> &[(UnitName, u64)] {
        self.hosts[&id].fence.as_ref().and_then(|process| process.freezing.as_deref()).unwrap_or_default()
    }

    fn unfrozen(&self, id: HostId) -> Vec<UnitName> {
        let is_unfrozen =
            |(name, run): &&(UnitName, u64)| self.unit(id, name, *run).is_some_and(|unit| !unit.is_frozen);
        self.freezing(id).iter().filter(is_unfrozen).map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn freeze_slice(&mut self, id: HostId) {
        let automatic = self.hosts[&id].units.iter().filter(|((_, failover), _)| *failover == Failover::Automatic);
        let runs: Vec<_> = automatic.map(|(name, unit)| (name.clone(), unit.run)).collect();
        for (name, run) in runs.clone() {
            let soon = self.random.below(FREEZE_TIME);
            self.schedule(soon, id, Event::Freezes { name, run });
        }
        self.host(id).fence.as_mut().expect("the fence is running").freezing = Some(runs);
    }

    pub(super) fn unit_freezes(&mut self, id: HostId, name: UnitName, run: u64) {
        let stuck = self.hosts[&id].stuck_until.saturating_sub(self.now);
        if stuck > 0 {
            return self.schedule(stuck, id, Event::Freezes { name, run });
        }
        if self.freezing(id).contains(&(name.clone(), run)) && self.unit(id, &name, run).is_some() {
            self.note(|| format!("{id:?} suspends {}", name.0));
            self.host(id).units.get_mut(&name).expect("the unit is running").is_frozen = true;
        }
    }

    pub(super) fn kill_unfrozen(&mut self, id: HostId) {
        for name in self.unfrozen(id) {
            self.kill_unit(id, &name, GROUP_KILL);
        }
    }

    pub(super) fn thaw_slice(&mut self, id: HostId) {
        let runs = self.host(id).fence.as_mut().and_then(|process| process.freezing.take());
        for (name, _) in runs.unwrap_or_default() {
            self.thaw_unit(id, &name);
        }
    }

    pub(super) fn thaw_unit(&mut self, id: HostId, name: &UnitName) {
        let Some(unit) = self.host(id).units.get_mut(name).filter(|unit| unit.is_frozen) else { return };
        unit.is_frozen = false;
        self.facts.counts.resumed += 1;
        self.note(|| format!("{id:?} resumes {}", name.0));
        self.facts.no_instance_has_two_live_units(&name.0, &self.alive(&name.0), self.now, || self.describe());
    }

    pub(super) fn is_for_frozen_launcher(&self, id: HostId, event: &Event) -> bool {
        match event {
            Event::LauncherReads { name, run }
            | Event::Executes { name, run }
            | Event::LauncherTimesOut { name, run }
            | Event::FenceResponse { asker: Caller::Launcher { name, run }, .. } => {
                self.unit(id, name, *run).is_some_and(|unit| unit.is_frozen)
            }
            _ => false,
        }
    }
}
