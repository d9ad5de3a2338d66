//! Tasks: commands that run once.
//!
//! ```text
//!   submitted ──▶ pending ──▶ placed ──▶ running ──▶ finished ── retention period ──▶ pruned
//!                    ▲                                │
//!                    ╰──── a retry, as a new task, if it failed and has retries left
//! ```
//!
//! A schedule is a systemd timer on every host. Each host submits the task for the same scheduled time, and the first
//! submission wins; see [`ordering`].
//!
//! From feature level 7, a task that is cancelled or times out while it runs is finished at once, but stays *active*
//! until its host reports that its processes are gone. Until then it keeps its resources and holds back later runs.

use blixard_model::command::{MAX_MESSAGE_CHARS, MAX_TASK_COMMAND_BYTES, Reply, TaskPhase, TaskReport, TaskSpec};
use blixard_model::format::{self, VALUES_SINCE};
use blixard_model::refusal::Refusal;
use blixard_model::types::{Exit, NodeId, TaskId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::state::State;
use crate::state::replay::levels::{RECOVERY_SINCE, TASK_OPTIONS_SINCE};
use crate::state::replay::{LegacyText as _, STOP_TIMEOUT_MS};

pub(in crate::state) mod ordering;

/// Maximum number of stored tasks, including finished ones. The oldest finished task is evicted first.
pub const MAX_TASKS: usize = 100_000;
/// Maximum total size of all tasks' command lines and labels, from feature level 4 on.
const MAX_TOTAL_BYTES: usize = 64 << 20;
const MAX_RETRIES: u32 = 100;
/// How far the clocks of two hosts may differ. A recorded time that is further in the future stems from a wrong clock.
const MAX_CLOCK_SKEW_MS: u64 = 60_000;
/// The delay before the first retry. It doubles with each retry, up to `MAX_RETRY_DELAY_MS`.
const RETRY_DELAY_MS: u64 = 10_000;
const MAX_RETRY_DELAY_MS: u64 = 600_000;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Task {
    pub spec: TaskSpec,
    pub submitted_at: Timestamp,
    pub node: Option<NodeId>,
    /// `None` until the node reports on the task or the task is ended.
    pub phase: Option<TaskPhase>,
    pub phase_since: Timestamp,
    /// The message that the node reported or, below feature level 7, the reason for an abort. See [`Task::status_message`].
    pub message: String,
    #[serde(default, with = "format::since_4")]
    pub ordering: TaskOrdering,
    #[serde(default, with = "format::since_7")]
    pub aborted: Option<AbortReason>,
    /// Set while the processes of a cancelled or timed-out task may still exist.
    #[serde(default, with = "format::since_7")]
    pub stopping: Option<AfterStop>,
}

/// What happens to a task once its host has confirmed the stop.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AfterStop {
    Keep,
    /// A user has removed the task, so it is no longer listed.
    Remove,
}

/// Why the cluster ended a task. Append new variants at the end: the position is part of the encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AbortReason {
    /// The task exceeded its timeout of this many seconds.
    Timeout(u32),
    NodeConfirmedDead,
    NodeRemoved,
    /// A later run of the schedule needs other resources or labels.
    Superseded,
}

/// A task's ordering constraints and its link to its retry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TaskOrdering {
    /// The earliest time at which the task may be placed.
    pub not_before: Timestamp,
    /// The task that must stop first: the previous attempt or, below feature level 7, the previous run or its retry.
    pub after: Option<TaskId>,
    /// The retry of this task, if it failed and is retried.
    pub retry: Option<TaskId>,
}

impl Task {
    pub fn is_finished(&self) -> bool {
        matches!(self.phase, Some(TaskPhase::Ended(_)))
    }

    /// Returns whether the task waits to run, or may have processes.
    pub fn is_active(&self) -> bool {
        !self.is_finished() || self.stopping.is_some()
    }

    /// Returns whether a user has removed the task, which is kept only until it has stopped.
    pub fn is_removed(&self) -> bool {
        self.stopping == Some(AfterStop::Remove)
    }

    /// Returns the reason for an abort, or else the message that the node reported. The result is never stored.
    pub fn status_message(&self) -> String {
        match self.aborted {
            Some(AbortReason::Timeout(seconds)) => format!("the task exceeded its timeout of {seconds} s"),
            Some(AbortReason::NodeConfirmedDead) => "an operator confirmed that the host is dead".to_owned(),
            Some(AbortReason::NodeRemoved) => "the host was removed as dead".to_owned(),
            Some(AbortReason::Superseded) => "replaced by a later run with other requirements".to_owned(),
            None => self.message.clone(),
        }
    }

    /// Returns the size of the task's command line and labels.
    pub(in crate::state) fn bytes(&self) -> usize {
        bytes(&self.spec)
    }

    /// Returns the next deadline of an unfinished task: its delayed start or its timeout.
    pub(in crate::state) fn due_at(&self) -> Option<Timestamp> {
        let timeout = u64::from(self.spec.terms.timeout_seconds) * 1000;
        match self.phase {
            Some(TaskPhase::Running) if timeout > 0 => Some(Timestamp(self.phase_since.0.saturating_add(timeout))),
            None if self.node.is_none() && self.ordering.not_before > Timestamp(0) => Some(self.ordering.not_before),
            _ => None,
        }
    }

    /// Returns the time from which [`Self::due_at`] counts.
    pub(in crate::state) fn deadline_origin(&self) -> Timestamp {
        if self.phase.is_some() { self.phase_since } else { self.submitted_at }
    }
}

/// Returns whether `time` is later than any host's clock should be at `now`.
pub fn is_in_future(time: Timestamp, now: Timestamp) -> bool {
    time.0 > now.0.saturating_add(MAX_CLOCK_SKEW_MS)
}

impl State {
    /// Returns whether the feature level has confirmed stops, and schedules that recover by themselves.
    pub(in crate::state) fn recovers_tasks(&self) -> bool {
        self.level() >= Some(RECOVERY_SINCE)
    }

    /// Evicts the oldest finished tasks until a new task of `more` bytes fits within the count and size limits.
    fn evict_tasks(&mut self, more: usize) -> Result<(), Refusal> {
        if self.level() < Some(TASK_OPTIONS_SINCE) {
            return self.evict_tasks_legacy();
        }

        let mut count = self.tasks.len() + 1;
        let mut bytes = self.task_bytes() + more;
        let is_too_much = |count, bytes| count > MAX_TASKS || bytes > MAX_TOTAL_BYTES;
        let mut finished = self.tasks.iter().filter(|(_, task)| !task.is_active());
        let mut evicted = Vec::new();
        while is_too_much(count, bytes)
            && let Some((id, task)) = finished.next()
        {
            count -= 1;
            bytes -= task.bytes();
            evicted.push(*id);
        }
        if is_too_much(count, bytes) {
            return Err(Refusal::TaskQueueFull);
        }

        for id in evicted {
            self.tasks.remove(&id);
            self.dirty.tasks.insert(id);
        }
        Ok(())
    }

    fn add_task(&mut self, spec: TaskSpec, ordering: TaskOrdering, at: Timestamp) -> TaskId {
        self.counters.task += 1;
        self.dirty.counters = true;
        let id = TaskId(self.counters.task);
        let message = String::new();
        let task = Task {
            spec,
            submitted_at: at,
            node: None,
            phase: None,
            phase_since: at,
            message,
            ordering,
            aborted: None,
            stopping: None,
        };
        self.tasks.insert(id, task);
        self.dirty.tasks.insert(id);
        id
    }

    /// Ends a task without a report from its node.
    pub(in crate::state) fn abort_task(&mut self, id: TaskId, exit: Exit, reason: AbortReason, at: Timestamp) {
        if self.level() < Some(VALUES_SINCE) {
            return self.end_task(id, exit, &reason.legacy_text(), at);
        }
        self.tasks.get_mut(&id).expect("the caller checked that the task exists").aborted = Some(reason);
        self.end_task(id, exit, "", at);
    }

    /// Records the end of a task, and queues a retry if it failed and has retries left.
    pub(in crate::state) fn end_task(&mut self, id: TaskId, exit: Exit, reason: &str, at: Timestamp) {
        let confirms_stops = self.recovers_tasks();
        let task = self.tasks.get_mut(&id).expect("the caller checked that the task exists");

        // A host starts a task only after it was recorded as running, so no other task has processes to stop.
        let is_stopping = confirms_stops
            && task.phase == Some(TaskPhase::Running)
            && matches!(exit, Exit::Cancelled | Exit::TimedOut);
        task.stopping = is_stopping.then_some(AfterStop::Keep);
        task.phase = Some(TaskPhase::Ended(exit));
        task.phase_since = at;
        task.message = reason.chars().take(MAX_MESSAGE_CHARS).collect();
        self.dirty.tasks.insert(id);

        let has_failed = !exit.is_success() && !matches!(exit, Exit::Cancelled | Exit::Skipped);
        if has_failed && task.spec.terms.retries > 0 {
            self.queue_retry(id, exit, at);
        }
    }

    /// Adds a retry of the task `failed`, which has ended with `exit`, unless the queue is full.
    fn queue_retry(&mut self, failed: TaskId, exit: Exit, at: Timestamp) {
        let confirms_stops = self.recovers_tasks();
        let is_stopping = self.tasks[&failed].stopping.is_some();
        let mut spec = self.tasks[&failed].spec.clone();

        // The failed task is finished, so it may itself be evicted for its retry.
        if self.evict_tasks(bytes(&spec)).is_err() {
            return;
        }

        // Without confirmed stops, only the delay keeps a retry from overlapping with an attempt that has timed out.
        let min_delay_ms = if exit == Exit::TimedOut && !confirms_stops { STOP_TIMEOUT_MS } else { 0 };
        let backoff_ms = RETRY_DELAY_MS.saturating_mul(1 << spec.terms.failed.min(10));
        let not_before = Timestamp(at.0.saturating_add(backoff_ms.clamp(min_delay_ms, MAX_RETRY_DELAY_MS)));

        spec.terms.retries -= 1;
        spec.terms.failed += 1;
        let ordering = TaskOrdering { not_before, after: is_stopping.then_some(failed), retry: None };
        let retry = self.add_task(spec, ordering, at);
        if let Some(task) = self.tasks.get_mut(&failed) {
            task.ordering.retry = Some(retry);
        }

        // Below feature level 7, the next run of a schedule waits for one particular task, which is now the retry.
        if !confirms_stops && self.tasks[&retry].spec.terms.due.is_some() {
            for (id, task) in &mut self.tasks {
                if task.ordering.after == Some(failed) {
                    task.ordering.after = Some(retry);
                    self.dirty.tasks.insert(*id);
                }
            }
        }
    }

    pub(in crate::state) fn place_task(&mut self, id: TaskId, node: NodeId, at: Timestamp) -> Result<Reply, Refusal> {
        let Some(task) = self.tasks.get(&id) else { return Err(Refusal::PlaceUnknownTask { task: id }) };
        if task.node.is_some() || (task.is_finished() && self.level() >= Some(TASK_OPTIONS_SINCE)) {
            return Err(Refusal::TaskAlreadyPlaced { task: id });
        }
        self.check_none_absent()?;
        self.check_schedulable(node)?;
        self.check_capacity(node, task.spec.request)?;
        let task = self.tasks.get_mut(&id).expect("the task was looked up above");
        task.node = Some(node);
        task.phase_since = at;
        self.dirty.tasks.insert(id);
        Ok(Reply::Done)
    }

    /// Returns to the queue the tasks that an unreachable node has not started.
    pub(in crate::state) fn requeue_unstarted_tasks(&mut self, node: NodeId, at: Timestamp) {
        if !self.recovers_tasks() {
            return;
        }
        for id in self.tasks_on(node).collect::<Vec<_>>() {
            if let Some(task) = self.tasks.get_mut(&id).filter(|task| task.phase.is_none()) {
                task.node = None;
                task.phase_since = at;
                self.dirty.tasks.insert(id);
            }
        }
    }

    /// Records that a stopping task has no processes any more. Returns whether the task was stopping.
    pub(in crate::state) fn confirm_task_stop(&mut self, id: TaskId) -> bool {
        let Some(after) = self.tasks.get_mut(&id).and_then(|task| task.stopping.take()) else { return false };
        if after == AfterStop::Remove {
            self.tasks.remove(&id);
        }
        self.dirty.tasks.insert(id);
        true
    }

    /// Cancels a queued or running task. Its node then stops the unit.
    pub(in crate::state) fn cancel_task(&mut self, id: TaskId, at: Timestamp) -> Result<Reply, Refusal> {
        let task = self.tasks.get(&id).ok_or_else(|| unknown(id))?;
        if let Some(TaskPhase::Ended(exit)) = task.phase {
            return Err(Refusal::TaskFinished { task: id, exit });
        }
        let message = task.message.clone();
        self.end_task(id, Exit::Cancelled, &message, at);
        Ok(Reply::Done)
    }

    /// Ends a task that has exceeded its timeout. If the clock was set back to before its start, restarts the timeout.
    pub(in crate::state) fn expire_task(&mut self, id: TaskId, at: Timestamp) -> Result<Reply, Refusal> {
        let task = self.tasks.get(&id).ok_or_else(|| unknown(id))?;
        let is_running = task.phase == Some(TaskPhase::Running);
        if is_running && is_in_future(task.phase_since, at) && self.recovers_tasks() {
            self.tasks.get_mut(&id).expect("the task was looked up above").phase_since = at;
            self.dirty.tasks.insert(id);
            return Ok(Reply::Done);
        }
        if !is_running || task.due_at().is_none_or(|due| due > at) {
            return Err(Refusal::TaskNotTimedOut { task: id });
        }
        let reason = AbortReason::Timeout(task.spec.terms.timeout_seconds);
        self.abort_task(id, Exit::TimedOut, reason, at);
        Ok(Reply::Done)
    }

    pub(in crate::state) fn remove_task(&mut self, id: TaskId) -> Result<Reply, Refusal> {
        let task = self.tasks.get_mut(&id).filter(|task| !task.is_removed()).ok_or_else(|| unknown(id))?;
        if !task.is_finished() {
            return Err(Refusal::TaskNotFinished { task: id });
        }
        if task.stopping.is_some() {
            task.stopping = Some(AfterStop::Remove);
        } else {
            self.tasks.remove(&id);
        }
        self.dirty.tasks.insert(id);
        Ok(Reply::Done)
    }

    /// Applies a node's report on one task. A report for an unknown task or another node's task is ignored.
    pub(in crate::state) fn report_task(&mut self, node: NodeId, report: &TaskReport, at: Timestamp) {
        let Some(task) = self.tasks.get_mut(&report.task) else { return };
        if task.node == Some(node) && task.stopping.is_some() && matches!(report.phase, TaskPhase::Ended(_)) {
            self.confirm_task_stop(report.task);
            return;
        }
        if task.node != Some(node) || task.is_finished() || task.phase == Some(report.phase) {
            return;
        }
        if let TaskPhase::Ended(exit) = report.phase {
            return self.end_task(report.task, exit, &report.message, at);
        }
        task.phase = Some(report.phase);
        task.phase_since = at;
        task.message = report.message.chars().take(MAX_MESSAGE_CHARS).collect();
        self.dirty.tasks.insert(report.task);
    }
}

fn validate_spec(spec: &TaskSpec) -> Result<(), Refusal> {
    if spec.command.first().is_none_or(String::is_empty) {
        return Err(Refusal::TaskWithoutCommand);
    }
    if spec.command.iter().map(String::len).sum::<usize>() > MAX_TASK_COMMAND_BYTES {
        return Err(Refusal::TaskCommandTooLong { max: MAX_TASK_COMMAND_BYTES });
    }
    if spec.command.iter().any(|argument| argument.contains('\0')) {
        return Err(Refusal::TaskCommandContainsNul);
    }
    if spec.request.cpus == 0 || spec.request.memory_mib == 0 {
        return Err(Refusal::TaskWithoutResources);
    }
    if spec.terms.retries > MAX_RETRIES {
        return Err(Refusal::TooManyRetries { max: MAX_RETRIES });
    }
    if bytes(spec) > 2 * MAX_TASK_COMMAND_BYTES {
        return Err(Refusal::TaskLabelsTooLong { max: MAX_TASK_COMMAND_BYTES });
    }
    Ok(())
}

fn bytes(spec: &TaskSpec) -> usize {
    let labels = spec.terms.requires.iter().map(|(key, value)| key.len() + value.len());
    spec.command.iter().map(String::len).chain(labels).sum()
}

fn unknown(id: TaskId) -> Refusal {
    Refusal::TaskNotFound { task: id }
}

#[cfg(test)]
mod simulation_tests;
#[cfg(test)]
mod tests;
