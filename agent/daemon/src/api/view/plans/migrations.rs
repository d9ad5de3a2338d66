//! The parts of plans that concern live migrations.

use blixard_core::manifest::LiveMode;
use blixard_core::migration::BlockedReason;
use blixard_core::schedule::DrainOutcome;
use blixard_core::schedule::migrations::{blocked_reason, live_mode, planned_target};
use blixard_core::types::{InstanceId, NodeId};

use super::{MOVE, Planner};
use crate::api::view::migrations::{reason_text, target_reason};

impl Planner<'_> {
    pub(super) fn migrate(&mut self, id: &InstanceId, to: NodeId) {
        if self.state.volumes_on(id).is_some() {
            self.replace_standby(id, to);
        }
        if let Some(reason) = target_reason(self.state, self.missing_runners, id, to) {
            self.plan.warnings.push(format!("the migration of {id} is likely to fail: {}", reason_text(&reason)));
        }
        self.add_migration(id, to);
    }

    /// Plans the departure of an instance from a drained host, and returns true, unless it restarts with `outcome`.
    pub(super) fn leave_live(&mut self, id: &InstanceId, outcome: DrainOutcome, requested: LiveMode) -> bool {
        let mode = live_mode(self.state, id, requested);
        if mode == LiveMode::Never || self.state.runs_everywhere(&id.vm) {
            return false;
        }
        let check = |to| target_reason(self.state, self.missing_runners, id, to).map_or(Ok(to), Err);
        match planned_target(self.state, id, outcome).and_then(check) {
            Ok(to) => self.add_migration(id, to),
            Err(reason) if mode == LiveMode::Always && reason != BlockedReason::NotRunning => {
                let why = reason_text(&reason);
                self.plan.warnings.push(format!("the drain waits for {id}, which must migrate live but cannot: {why}"));
            }
            Err(reason) => {
                if !outcome.is_down() {
                    self.note_reason(id, &reason);
                }
                return false;
            }
        }
        true
    }

    /// Says why an instance that restarts on `to` does not migrate there.
    pub(super) fn explain_restart(&mut self, id: &InstanceId, to: NodeId) {
        let state = self.state;
        if let Some(reason) = blocked_reason(state, id).or_else(|| target_reason(state, self.missing_runners, id, to)) {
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

    fn add_migration(&mut self, id: &InstanceId, to: NodeId) {
        let state = self.state;
        let is_copied = state.standby_on(id, to).is_some_and(|standby| standby.copy.is_current());
        let after = if state.volumes_on(id).is_some() && !is_copied { " after its volumes are copied" } else { "" };
        self.step(id, MOVE, format!("migrates live to {}{after}", state.name_of(to)));
    }
}
