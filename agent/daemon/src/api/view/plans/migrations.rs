//! The parts of plans that concern live migrations.

use blixard_core::manifest::LiveMode;
use blixard_core::migration::Obstacle;
use blixard_core::schedule::DrainOutcome;
use blixard_core::schedule::migrations::{live_mode, obstacle, planned_target, target_obstacle};
use blixard_core::types::{InstanceId, NodeId};

use super::{MOVE, Planner};
use crate::api::view::migrations::obstacle_text;

impl Planner<'_> {
    pub(super) fn migrate(&mut self, id: &InstanceId, to: NodeId) {
        if self.state.volumes_on(id).is_some() {
            self.replace_standby(id, to);
        }
        self.add_migration(id, to);
    }

    /// Plans the departure of an instance from a drained host, and returns true, unless it restarts with `outcome`.
    pub(super) fn leave_live(&mut self, id: &InstanceId, outcome: DrainOutcome, requested: LiveMode) -> bool {
        let mode = live_mode(self.state, id, requested);
        if mode == LiveMode::Never {
            return false;
        }
        match planned_target(self.state, id, outcome) {
            Ok(to) => self.add_migration(id, to),
            Err(obstacle) if mode == LiveMode::Always && obstacle != Obstacle::NotRunning => {
                let why = obstacle_text(&obstacle);
                self.plan.warnings.push(format!("the drain waits for {id}, which must migrate live but cannot: {why}"));
            }
            Err(obstacle) => {
                if !outcome.is_down() {
                    self.note_obstacle(id, &obstacle);
                }
                return false;
            }
        }
        true
    }

    /// Says why an instance that restarts on `to` does not migrate there.
    pub(super) fn explain_restart(&mut self, id: &InstanceId, to: NodeId) {
        let (state, placement) = (self.state, self.state.running_placement(id));
        if let Some(obstacle) = obstacle(state, id).or_else(|| target_obstacle(state, placement?, to)) {
            self.note_obstacle(id, &obstacle);
        }
    }

    fn note_obstacle(&mut self, id: &InstanceId, obstacle: &Obstacle) {
        let note = format!("{} cannot migrate live: {}", id.vm, obstacle_text(obstacle));
        if !matches!(obstacle, Obstacle::NotRunning | Obstacle::Unexamined) && self.noted.insert(id.vm.clone()) {
            self.plan.notes.push(note);
        }
    }

    fn add_migration(&mut self, id: &InstanceId, to: NodeId) {
        let state = self.state;
        let is_copied = state.standby(id).is_some_and(|standby| standby.node == to && standby.copy.is_current());
        let after = if state.volumes_on(id).is_some() && !is_copied { " after its volumes are copied" } else { "" };
        self.step(id, MOVE, format!("migrates live to {}{after}", state.name_of(to)));
    }
}
