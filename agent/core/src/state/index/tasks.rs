//! The indexes of tasks by what they wait for.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use blixard_model::types::{TaskId, TaskName, Timestamp};

use super::{SortedIndex, set};
use crate::state::replay::levels::TASK_OPTIONS_SINCE;
use crate::state::workload::tasks::is_in_future;
use crate::state::{State, Task};

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct TaskQueues {
    pending: BTreeSet<TaskId>,
    /// Tasks with a deadline: a delayed retry or a timeout.
    deadlines: SortedIndex<TaskId, Timestamp>,
    /// The same tasks, by the time from which their deadline counts.
    deadline_origins: SortedIndex<TaskId, Timestamp>,
    /// Tasks that are no longer active, by finish time.
    finished: SortedIndex<TaskId, Timestamp>,
    /// The active tasks that have a name, by ID and by name.
    names: SortedIndex<TaskId, TaskName>,
    /// The size of each task's command line and labels, and the total.
    bytes: (BTreeMap<TaskId, usize>, usize),
}

impl TaskQueues {
    pub fn set(&mut self, id: TaskId, task: Option<&Task>) {
        let active = task.filter(|task| task.is_active());
        set(&mut self.pending, &id, active.is_some_and(|task| task.node.is_none()));
        let (bytes, sum) = &mut self.bytes;
        *sum -= bytes.remove(&id).unwrap_or_default();
        if let Some(task) = task {
            bytes.insert(id, task.bytes());
            *sum += task.bytes();
        }
        self.names.set(&id, active.and_then(|task| task.spec.terms.name.clone()));
        self.deadlines.set(&id, task.and_then(Task::due_at));
        self.deadline_origins.set(&id, task.filter(|task| task.due_at().is_some()).map(Task::deadline_origin));
        self.finished.set(&id, task.filter(|task| !task.is_active()).map(|task| task.phase_since));
    }

    /// Rebuilds the trees in bulk to save memory.
    pub fn compact(self) -> Self {
        Self {
            pending: self.pending.into_iter().collect(),
            deadlines: self.deadlines.compact(),
            deadline_origins: self.deadline_origins.compact(),
            finished: self.finished.compact(),
            names: self.names.compact(),
            bytes: (self.bytes.0.into_iter().collect(), self.bytes.1),
        }
    }
}

impl SortedIndex<TaskId, Timestamp> {
    fn until(&self, now: Timestamp) -> impl Iterator<Item = TaskId> {
        self.sorted.range(..=(now, TaskId(u64::MAX))).map(|(_, id)| *id)
    }

    /// Returns the tasks whose time is in the future by more than the tolerated clock skew.
    fn in_future(&self, now: Timestamp) -> impl Iterator<Item = TaskId> {
        self.sorted.iter().rev().take_while(move |(at, _)| is_in_future(*at, now)).map(|(_, id)| *id)
    }
}

impl State {
    /// Returns the unplaced tasks, starting after the cursor `after`.
    pub fn pending_tasks(&self, after: Option<TaskId>) -> impl Iterator<Item = TaskId> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.index.task_queues.pending.range(range).copied()
    }

    /// Returns the active tasks called `name`, oldest first, as of the previous entry.
    pub fn active_tasks_named(&self, name: &TaskName) -> impl Iterator<Item = (TaskId, &Task)> + use<'_> {
        let named =
            self.index.task_queues.names.sorted.range((name.clone(), TaskId(0))..=(name.clone(), TaskId(u64::MAX)));
        named.filter_map(|(_, id)| Some((*id, self.tasks.get(id)?)))
    }

    /// Returns the total size of all tasks' command lines and labels, as of the previous entry.
    pub(in crate::state) fn task_bytes(&self) -> usize {
        self.index.task_queues.bytes.1
    }

    /// Returns the tasks that have exceeded their timeout. Tasks on unreachable nodes cannot be stopped and are
    /// skipped.
    pub fn timed_out_tasks(&self, now: Timestamp) -> impl Iterator<Item = TaskId> {
        let is_alive = |node| self.is_alive(node);
        let is_running = move |id: &TaskId| self.tasks.get(id).and_then(|task| task.node).is_some_and(is_alive);
        self.index.task_queues.deadlines.until(now).filter(is_running)
    }

    /// Returns the running tasks whose timeout must restart, because the clock was set back to before their start.
    pub fn tasks_started_in_future(&self, now: Timestamp) -> impl Iterator<Item = TaskId> {
        let started = self.index.task_queues.deadline_origins.in_future(now);
        started.take_while(|_| self.recovers_tasks()).filter(|id| !self.is_unplaced_task(*id))
    }

    /// Returns the unplaced retries whose delay is over.
    pub fn due_retries(&self, now: Timestamp) -> impl Iterator<Item = TaskId> {
        let TaskQueues { deadlines, deadline_origins, .. } = &self.index.task_queues;
        deadlines.until(now).chain(deadline_origins.in_future(now)).filter(|id| self.is_unplaced_task(*id))
    }

    /// Returns the finished tasks whose retention period has expired.
    pub fn prunable_tasks(&self, now: Timestamp) -> impl Iterator<Item = TaskId> {
        let keep = u64::from(self.settings().keep_tasks_seconds.0) * 1000;
        let from = if self.level() >= Some(TASK_OPTIONS_SINCE) { now.0.checked_sub(keep) } else { None };
        from.into_iter().flat_map(|from| self.index.task_queues.finished.until(Timestamp(from)))
    }

    /// Returns whether any task is due for a timeout, a retry or pruning at `now`.
    pub fn has_due_tasks(&self, now: Timestamp) -> bool {
        let timeouts = self.timed_out_tasks(now).chain(self.tasks_started_in_future(now));
        timeouts.chain(self.due_retries(now)).chain(self.prunable_tasks(now)).next().is_some()
    }

    fn is_unplaced_task(&self, id: TaskId) -> bool {
        self.index.task_queues.pending.contains(&id)
    }
}
