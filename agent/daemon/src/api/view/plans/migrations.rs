//! The parts of plans that concern live migrations.

use blixard_core::predict::forecast::{DrainOutcome, PlannedDeparture};
use blixard_core::schedule::DrainWait;
use blixard_core::schedule::maintenance::migrations::blocked_reason;
use blixard_model::command::RunnerPresence;
use blixard_model::migration::BlockedReason;
use blixard_model::types::{InstanceId, NodeId};

use super::{MOVE, Planner};
use crate::api::view::maintenance;
use crate::api::view::migrations::{reason_text, target_reason};

impl Planner<'_> {
    pub(super) fn migrate(&mut self, id: &InstanceId, to: NodeId) {
        if self.state.volumes_on(id).is_some() {
            self.replace_standby(id, to);
        }
        if let Some(reason) = target_reason(self.state, id, to) {
            self.plan.warnings.push(format!("the migration of {id} is likely to fail: {}", reason_text(&reason)));
        }
        self.step(id, MOVE, self.describe_migration(id, to));
    }

    /// Says why an instance does not leave a drained host live, or not at all.
    pub(super) fn explain_departure(&mut self, departure: &PlannedDeparture) {
        let id = &departure.instance;
        match (&departure.outcome, &departure.not_live) {
            (DrainOutcome::Stays(DrainWait::NotLive(reason)), _) => {
                let why = reason_text(reason);
                self.plan.warnings.push(format!("the drain waits for {id}, which must migrate live but cannot: {why}"));
            }
            (DrainOutcome::Stays(wait), _) => {
                let (why, _) = maintenance::drain(self.state, id, departure.from, wait.clone());
                self.plan.warnings.push(format!("the drain waits for {id}, which {why}"));
            }
            (outcome, Some(reason)) if !outcome.is_down() && self.state.is_alive(departure.from) => {
                self.note_reason(id, reason);
            }
            _ => {}
        }
    }

    /// Says why an instance that restarts on `to` does not migrate there.
    pub(super) fn explain_restart(&mut self, id: &InstanceId, to: NodeId) {
        let state = self.state;
        if let Some(reason) = blocked_reason(state, id).or_else(|| target_reason(state, id, to)) {
            self.note_reason(id, &reason);
        }
    }

    fn note_reason(&mut self, id: &InstanceId, reason: &BlockedReason) {
        let note = format!("{} cannot migrate live: {}", id.vm, reason_text(reason));
        if !matches!(reason, BlockedReason::NotRunning | BlockedReason::Unexamined) && self.noted.insert(id.vm.clone())
        {
            self.plan.notes.push(note);
        }
    }

    pub(super) fn describe_migration(&self, id: &InstanceId, to: NodeId) -> String {
        let state = self.state;
        let is_copied = state.standby_on(id, to).is_some_and(|standby| standby.copy.is_current());
        let after = if state.volumes_on(id).is_some() && !is_copied { " after its volumes are copied" } else { "" };
        let presence = state
            .placement(id)
            .map(|placement| state.runner_presence(to, state.next_runner_on(id, to).unwrap_or(&placement.unit.runner)));
        let condition =
            if presence == Some(RunnerPresence::Absent) { ", if that host can fetch its runner" } else { "" };
        format!("migrates live to {}{after}{condition}", state.name_of(to))
    }
}
