//! The submission of tasks, and the order in which the runs of a schedule and the attempts of a task are placed.
//!
//! From feature level 7, these invariants hold:
//!
//! 1. A scheduled run is placed only while no other task of its name may have processes.
//! 2. A retry is placed only once the previous attempt has no processes.
//! 3. An occurrence is accepted once, unless the clock was set back to before the last accepted occurrence.
//! 4. No time that a wrong clock recorded delays a schedule, a retry or a timeout once the clock is correct.

use blixard_model::command::{Reply, ScheduledRun, TaskSpec};
use blixard_model::format;
use blixard_model::refusal::Refusal;
use blixard_model::types::{Exit, Hash, TaskId, TaskName, Timestamp};
use serde::{Deserialize, Serialize};

use super::{AbortReason, Task, TaskOrdering, bytes, is_in_future, validate_spec};
use crate::state::State;

/// Maximum number of runs of one schedule that wait behind an active run. Below feature level 7, one run waits.
pub const MAX_QUEUED_RUNS: usize = 100;
/// Maximum age of an occurrence that takes a schedule back in time. An older one comes from a clock that is behind.
const MAX_REWIND_AGE_MS: u64 = 300_000;

/// The last submitted run of a schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LastRun {
    /// The scheduled time.
    pub at: Timestamp,
    /// See [`ScheduledRun::calendar`].
    #[serde(default, with = "format::since_7")]
    pub calendar: Option<Hash>,
}

impl State {
    /// Returns the last submitted run of each scheduled task.
    pub fn last_scheduled(&self) -> impl Iterator<Item = (&TaskName, LastRun)> {
        self.last_scheduled.iter().map(|(name, last)| (name, *last))
    }

    /// Returns whether the task's ordering constraints allow placing it at `now`.
    pub fn is_task_eligible(&self, id: TaskId, now: Timestamp) -> bool {
        let Some(task) = self.tasks.get(&id) else { return false };
        // After the clock was set back, the rest of the delay is unknown.
        let is_delay_over = task.ordering.not_before <= now || is_in_future(task.submitted_at, now);
        is_delay_over && self.task_blocker(id).is_none() && !self.awaits_unconfirmed_stop(task, now)
    }

    /// Returns the active task for which the unplaced task `id` waits.
    pub fn task_blocker(&self, id: TaskId) -> Option<TaskId> {
        let task = self.tasks.get(&id)?;
        if let Some(before) = task.ordering.after
            && self.tasks.get(&before).is_some_and(Task::is_active)
        {
            return Some(before);
        }

        // Only the run of a schedule also waits for the other tasks of its name.
        let is_scheduled = task.spec.terms.due.is_some();
        if !is_scheduled {
            return None;
        }
        let name = task.spec.terms.name.as_ref()?;

        // A retry belongs to an earlier run than any task that has not been tried yet, so it ranks before them.
        let rank = |id: TaskId, task: &Task| (task.node.is_none(), task.spec.terms.failed == 0, id);
        let (blocker, _) =
            self.active_tasks_named(name).find(|(other_id, other)| rank(*other_id, other) < rank(id, task))?;
        Some(blocker)
    }

    pub(in crate::state) fn run_task(&mut self, spec: &TaskSpec, at: Timestamp) -> Result<Reply, Refusal> {
        validate_spec(spec)?;
        let occurrence = spec.terms.name.as_ref().zip(spec.terms.due);
        if let Some((name, due)) = occurrence {
            self.check_occurrence(name, due, at)?;
        }
        self.evict_tasks(bytes(spec))?;

        let ordering = match occurrence {
            Some((name, due)) => self.accept_occurrence(name, due, spec, at),
            None => Some(TaskOrdering::default()),
        };

        let id = self.add_task(spec.clone(), ordering.unwrap_or_default(), at);
        if ordering.is_none() {
            self.end_task(id, Exit::Skipped, "", at);
        }
        Ok(Reply::Task(id))
    }

    /// Records an occurrence of a schedule. Returns the ordering of its run, or `None` if the run is skipped.
    fn accept_occurrence(
        &mut self,
        name: &TaskName,
        due: ScheduledRun,
        spec: &TaskSpec,
        at: Timestamp,
    ) -> Option<TaskOrdering> {
        self.last_scheduled.insert(name.clone(), LastRun { at: due.at, calendar: due.calendar });
        self.dirty.last_scheduled.insert(name.clone());

        if !self.recovers_tasks() {
            return self.legacy_ordering(name, due.waits);
        }

        let ahead = self.supersede_runs(name, spec, at);
        let may_queue = due.waits && ahead <= MAX_QUEUED_RUNS;
        if ahead == 0 || may_queue { Some(TaskOrdering::default()) } else { None }
    }

    fn check_occurrence(&self, name: &TaskName, due: ScheduledRun, at: Timestamp) -> Result<(), Refusal> {
        let last = self.last_scheduled.get(name).copied().unwrap_or_default().at;
        let rewinds =
            self.recovers_tasks() && is_in_future(last, at) && due.at.0.saturating_add(MAX_REWIND_AGE_MS) >= at.0;
        if due.last != last || (due.at <= last && !rewinds) {
            return Err(Refusal::TaskAlreadySubmitted { name: name.clone() });
        }
        if is_in_future(due.at, at) {
            return Err(Refusal::TaskNotDue { name: name.clone() });
        }
        Ok(())
    }

    /// Ends the unplaced runs of a schedule whose requirements differ from those of `spec`, because no host may ever
    /// meet them. Returns the number of active tasks of that name that remain.
    fn supersede_runs(&mut self, name: &TaskName, spec: &TaskSpec, at: Timestamp) -> usize {
        let is_outdated = |task: &Task| {
            task.node.is_none()
                && task.spec.terms.due.is_some()
                && (task.spec.request, &task.spec.terms.requires) != (spec.request, &spec.terms.requires)
        };
        let outdated: Vec<_> =
            self.active_tasks_named(name).filter(|(_, task)| is_outdated(task)).map(|(id, _)| id).collect();
        for id in outdated {
            self.abort_task(id, Exit::Skipped, AbortReason::Superseded, at);
        }
        self.active_tasks_named(name).filter(|(_, task)| task.is_active()).count()
    }
}
