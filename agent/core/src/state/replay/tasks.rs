//! How tasks are limited, ordered and aborted at feature levels 1 to 6.

use blixard_model::command::TaskPhase;
use blixard_model::refusal::Refusal;
use blixard_model::types::{Exit, TaskName, Timestamp};

use super::LegacyText;
use crate::state::{AbortReason, State, Task, TaskOrdering, is_in_future};

/// The task limit before feature level 4.
const LEGACY_MAX_TASKS: usize = 1_000;
/// Below feature level 7, the time for a cancelled or timed-out task to stop: the unit's stop timeout plus a margin.
pub(in crate::state) const STOP_TIMEOUT_MS: u64 = 40_000;

impl State {
    /// Makes room for a task below feature level 4.
    pub(in crate::state) fn evict_tasks_legacy(&mut self) -> Result<(), Refusal> {
        if self.tasks.len() < LEGACY_MAX_TASKS {
            return Ok(());
        }
        let finished = self.tasks.iter().find(|(_, task)| task.is_finished()).map(|(id, _)| *id);
        let Some(finished) = finished else {
            return Err(Refusal::TooManyTasks { max: LEGACY_MAX_TASKS });
        };
        self.tasks.remove(&finished);
        self.dirty.tasks.insert(finished);
        Ok(())
    }

    /// Returns the ordering of a new run below feature level 7, or `None` if the run is skipped.
    pub(in crate::state) fn legacy_ordering(&self, name: &TaskName, waits: bool) -> Option<TaskOrdering> {
        let is_unfinished = |task: &Task| !task.is_finished() && task.spec.terms.name.as_ref() == Some(name);
        match self.tasks.iter().rfind(|(_, task)| is_unfinished(task)) {
            Some((_, before)) if !waits || before.ordering.after.is_some() => None,
            before => Some(TaskOrdering { after: before.map(|(id, _)| *id), ..TaskOrdering::default() }),
        }
    }

    /// Returns whether the previous run may still be stopping, at a feature level at which hosts do not confirm stops.
    pub(in crate::state) fn awaits_unconfirmed_stop(&self, task: &Task, now: Timestamp) -> bool {
        let before = task.ordering.after.and_then(|before| self.tasks.get(&before));
        before.filter(|before| before.node.is_some() && !self.recovers_tasks()).is_some_and(|before| {
            matches!(before.phase, Some(TaskPhase::Ended(Exit::TimedOut | Exit::Cancelled)))
                && now.0 < before.phase_since.0.saturating_add(STOP_TIMEOUT_MS)
                && !is_in_future(before.phase_since, now)
        })
    }
}

impl LegacyText for AbortReason {
    fn legacy_text(&self) -> String {
        match self {
            Self::Timeout(seconds) => format!("it ran for more than {seconds} s"),
            Self::NodeConfirmedDead => "a person has said that its node is dead".to_owned(),
            Self::NodeRemoved => "its node was removed as dead".to_owned(),
            Self::Superseded => unreachable!("runs are superseded only from feature level 7 on"),
        }
    }
}
