//! Tasks: commands that run once.
//!
//! ```text
//!   submitted ──▶ pending ──▶ placed ──▶ running ──▶ finished ── retention period ──▶ pruned
//!                    ▲                                │
//!                    ╰──── a retry, as a new task, if it failed and has retries left
//! ```
//!
//! A schedule is a systemd timer on every host. Each host submits the task for the same scheduled time, and the first
//! submission wins.

use serde::{Deserialize, Serialize};

use crate::command::{MAX_MESSAGE_CHARS, Reply, ScheduledRun, TaskPhase, TaskReport, TaskSpec};
use crate::format::{self, VALUES_SINCE};
use crate::refusal::Refusal;
use crate::state::State;
use crate::types::{Exit, Level, NodeId, TaskId, TaskName, Timestamp};

mod legacy;

/// Maximum number of stored tasks, including finished ones. The oldest finished task is evicted first.
pub const MAX_TASKS: usize = 100_000;
/// The task limit before feature level 4.
const LEGACY_MAX_TASKS: usize = 1_000;
/// The feature level that introduced `TaskOptions`.
pub const SINCE: Level = Level(4);
/// Maximum size of a task's command line.
pub const MAX_COMMAND_BYTES: usize = 64 << 10;
/// Maximum total size of all tasks' command lines and labels, from feature level 4 on.
const MAX_TOTAL_BYTES: usize = 64 << 20;
const MAX_RETRIES: u32 = 100;
/// How far ahead the clock of a host that submits a scheduled task may be.
const MAX_CLOCK_SKEW_MS: u64 = 60_000;
/// Time for a cancelled or timed-out task to stop before its next run: the unit's stop timeout plus a margin.
const STOP_TIMEOUT_MS: u64 = 40_000;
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
}

/// Why the cluster ended a task. Append new variants at the end: the position is part of the encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AbortReason {
    /// The task exceeded its timeout of this many seconds.
    Timeout(u32),
    NodeConfirmedDead,
    NodeRemoved,
}

/// A task's ordering constraints and its link to its retry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TaskOrdering {
    /// The earliest time at which the task may be placed.
    pub not_before: Timestamp,
    /// The task that must finish first. If that task is retried, this points to the retry.
    pub after: Option<TaskId>,
    /// The retry of this task, if it failed and is retried.
    pub retry: Option<TaskId>,
}

impl Task {
    pub fn is_finished(&self) -> bool {
        matches!(self.phase, Some(TaskPhase::Ended(_)))
    }

    /// Returns the reason for an abort, or else the message that the node reported. The result is never stored.
    pub fn status_message(&self) -> String {
        match self.aborted {
            Some(AbortReason::Timeout(seconds)) => format!("the task exceeded its timeout of {seconds} s"),
            Some(AbortReason::NodeConfirmedDead) => "an operator confirmed that the host is dead".to_owned(),
            Some(AbortReason::NodeRemoved) => "the host was removed as dead".to_owned(),
            None => self.message.clone(),
        }
    }

    /// Returns whether the task's processes are presumed to have exited.
    fn has_stopped(&self, now: Timestamp) -> bool {
        match self.phase {
            Some(TaskPhase::Ended(Exit::TimedOut | Exit::Cancelled)) if self.node.is_some() => {
                now.0 >= self.phase_since.0.saturating_add(STOP_TIMEOUT_MS)
            }
            _ => self.is_finished(),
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
}

impl State {
    /// Returns the scheduled time of the last submitted run of each scheduled task.
    pub fn last_scheduled(&self) -> impl Iterator<Item = (&TaskName, Timestamp)> {
        self.last_scheduled.iter().map(|(name, at)| (name, *at))
    }

    /// Returns whether the task's ordering constraints allow placing it at `now`.
    pub fn is_task_eligible(&self, task: &Task, now: Timestamp) -> bool {
        let before = task.ordering.after.and_then(|before| self.tasks.get(&before));
        task.ordering.not_before <= now && before.is_none_or(|before| before.has_stopped(now))
    }

    pub(in crate::state) fn run_task(&mut self, spec: &TaskSpec, at: Timestamp) -> Result<Reply, Refusal> {
        validate_spec(spec)?;
        let terms = &spec.terms;
        let occurrence = terms.name.as_ref().zip(terms.due);
        if let Some((name, due)) = occurrence {
            let last = self.last_scheduled.get(name).copied().unwrap_or_default();
            if due.last != last || due.at <= last {
                return Err(Refusal::TaskAlreadySubmitted { name: name.clone() });
            }
            if due.at.0 > at.0.saturating_add(MAX_CLOCK_SKEW_MS) {
                return Err(Refusal::TaskNotDue { name: name.clone() });
            }
        }
        self.evict_tasks(bytes(spec))?;
        let mut ordering = TaskOrdering::default();
        let mut skips = false;
        if let Some((name, ScheduledRun { at: due, waits, .. })) = occurrence {
            self.last_scheduled.insert(name.clone(), due);
            self.dirty.last_scheduled.insert(name.clone());
            let is_unfinished = |task: &&Task| !task.is_finished() && task.spec.terms.name.as_ref() == Some(name);
            let before =
                self.tasks.iter().rfind(|(_, task)| is_unfinished(task)).map(|(id, task)| (*id, task.ordering.after));
            // At most one run is queued.
            skips = before.is_some_and(|(_, after)| !waits || after.is_some());
            ordering.after = before.map(|(id, _)| id).filter(|_| !skips);
        }
        let id = self.add_task(spec.clone(), ordering, at);
        if skips {
            self.end_task(id, Exit::Skipped, "", at);
        }
        Ok(Reply::Task(id))
    }

    /// Evicts the oldest finished tasks until a new task of `more` bytes fits within the count and size limits.
    fn evict_tasks(&mut self, more: usize) -> Result<(), Refusal> {
        if self.level() < Some(SINCE) {
            return self.evict_tasks_legacy();
        }
        let (mut count, mut bytes) = (self.tasks.len() + 1, self.task_bytes() + more);
        let is_too_much = |count, bytes| count > MAX_TASKS || bytes > MAX_TOTAL_BYTES;
        let (mut finished, mut evicted) = (self.tasks.iter().filter(|(_, task)| task.is_finished()), Vec::new());
        while is_too_much(count, bytes)
            && let Some((id, task)) = finished.next()
        {
            (count, bytes) = (count - 1, bytes - task.bytes());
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

    fn evict_tasks_legacy(&mut self) -> Result<(), Refusal> {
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

    fn add_task(&mut self, spec: TaskSpec, ordering: TaskOrdering, at: Timestamp) -> TaskId {
        self.counters.task += 1;
        self.dirty.counters = true;
        let id = TaskId(self.counters.task);
        let message = String::new();
        let task =
            Task { spec, submitted_at: at, node: None, phase: None, phase_since: at, message, ordering, aborted: None };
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
        let task = self.tasks.get_mut(&id).expect("the caller checked that the task exists");
        (task.phase, task.phase_since) = (Some(TaskPhase::Ended(exit)), at);
        task.message = reason.chars().take(MAX_MESSAGE_CHARS).collect();
        self.dirty.tasks.insert(id);
        let mut spec = task.spec.clone();
        let has_failed = !exit.is_success() && !matches!(exit, Exit::Cancelled | Exit::Skipped);
        if !has_failed || spec.terms.retries == 0 {
            return;
        }
        // The failed task is finished, so it may itself be evicted for its retry.
        if self.evict_tasks(bytes(&spec)).is_err() {
            return;
        }
        let least = if exit == Exit::TimedOut { STOP_TIMEOUT_MS } else { 0 };
        let wait = RETRY_DELAY_MS.saturating_mul(1 << spec.terms.failed.min(10)).clamp(least, MAX_RETRY_DELAY_MS);
        spec.terms.retries -= 1;
        spec.terms.failed += 1;
        let ordering = TaskOrdering { not_before: Timestamp(at.0.saturating_add(wait)), ..TaskOrdering::default() };
        let retry = self.add_task(spec, ordering, at);
        if let Some(task) = self.tasks.get_mut(&id) {
            task.ordering.retry = Some(retry);
        }
        if self.tasks[&retry].spec.terms.due.is_some() {
            let waiting = self.tasks.iter().filter(|(_, task)| task.ordering.after == Some(id)).map(|(id, _)| *id);
            for waiting in waiting.collect::<Vec<_>>() {
                self.tasks.get_mut(&waiting).expect("the task was looked up above").ordering.after = Some(retry);
                self.dirty.tasks.insert(waiting);
            }
        }
    }

    pub(in crate::state) fn place_task(&mut self, id: TaskId, node: NodeId, at: Timestamp) -> Result<Reply, Refusal> {
        let Some(task) = self.tasks.get(&id) else { return Err(Refusal::PlaceUnknownTask { task: id }) };
        if task.node.is_some() || (task.is_finished() && self.level() >= Some(SINCE)) {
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

    /// Ends a task that has exceeded its timeout.
    pub(in crate::state) fn expire_task(&mut self, id: TaskId, at: Timestamp) -> Result<Reply, Refusal> {
        let task = self.tasks.get(&id).ok_or_else(|| unknown(id))?;
        if task.phase != Some(TaskPhase::Running) || task.due_at().is_none_or(|due| due > at) {
            return Err(Refusal::TaskNotTimedOut { task: id });
        }
        let reason = AbortReason::Timeout(task.spec.terms.timeout_seconds);
        self.abort_task(id, Exit::TimedOut, reason, at);
        Ok(Reply::Done)
    }

    pub(in crate::state) fn remove_task(&mut self, id: TaskId) -> Result<Reply, Refusal> {
        if !self.tasks.get(&id).ok_or_else(|| unknown(id))?.is_finished() {
            return Err(Refusal::TaskNotFinished { task: id });
        }
        self.tasks.remove(&id);
        self.dirty.tasks.insert(id);
        Ok(Reply::Done)
    }

    /// Applies a node's report on one task. A report for an unknown task or another node's task is ignored.
    pub(in crate::state) fn report_task(&mut self, node: NodeId, report: &TaskReport, at: Timestamp) {
        let Some(task) = self.tasks.get_mut(&report.task) else { return };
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
    if spec.command.iter().map(String::len).sum::<usize>() > MAX_COMMAND_BYTES {
        return Err(Refusal::TaskCommandTooLong { max: MAX_COMMAND_BYTES });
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
    if bytes(spec) > 2 * MAX_COMMAND_BYTES {
        return Err(Refusal::TaskLabelsTooLong { max: MAX_COMMAND_BYTES });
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
mod tests {
    use super::*;
    use crate::command::{Command, TaskOptions};
    use crate::state::tests::{Fixture, assert_refused};
    use crate::types::Resources;

    #[test]
    fn a_queued_or_running_task_can_be_cancelled_and_then_removed() {
        let mut fixture = Fixture::of_nodes(1);
        let request = Resources { cpus: 3, memory_mib: 1, disk_mib: 0 };
        for _ in 0..2 {
            fixture.propose(Command::RunTask(TaskSpec::new(vec!["true".to_owned()], request)));
        }
        fixture.settle();
        let [runs, waits] = [1, 2].map(TaskId);
        let cancel = |fixture: &mut Fixture, task| fixture.propose(Command::CancelTask { task });
        assert_refused(
            &fixture.propose(Command::RemoveTask { task: runs }),
            &["task-1 has not finished", "blixard task cancel task-1"],
        );
        assert_eq!(cancel(&mut fixture, waits), Reply::Done);
        assert_eq!(cancel(&mut fixture, runs), Reply::Done);
        assert_refused(&cancel(&mut fixture, runs), &["task-1 has already finished: cancelled by a user"]);
        fixture.settle();
        assert_eq!((fixture.state.workload_count(NodeId(1)), fixture.state.tasks()[&waits].node), (0, None));
        assert_eq!(fixture.propose(Command::RemoveTask { task: runs }), Reply::Done);
        assert_refused(&fixture.propose(Command::RemoveTask { task: runs }), &["there is no task-1"]);
    }

    /// Returns a one-node cluster that supports task terms.
    fn fixture() -> Fixture {
        let mut fixture = Fixture::of_nodes(1);
        fixture.settle();
        fixture
    }

    fn run(fixture: &mut Fixture, terms: TaskOptions) -> Reply {
        let request = Resources { cpus: 1, memory_mib: 1, disk_mib: 0 };
        fixture.propose(Command::RunTask(TaskSpec { terms, ..TaskSpec::new(vec!["true".to_owned()], request) }))
    }

    fn end(fixture: &mut Fixture, task: u64, exit: Exit) {
        for phase in [TaskPhase::Running, TaskPhase::Ended(exit)] {
            let report = TaskReport { task: TaskId(task), phase, message: String::new() };
            fixture.propose(Command::Report { node: NodeId(1), vms: vec![], tasks: vec![report] });
        }
    }

    #[test]
    fn a_failed_task_is_retried_as_a_new_task_after_a_delay() {
        let mut fixture = fixture();
        run(&mut fixture, TaskOptions { retries: 1, ..TaskOptions::default() });
        fixture.settle();
        end(&mut fixture, 1, Exit::Exited(3));
        assert_eq!(fixture.state.tasks()[&TaskId(1)].ordering.retry, Some(TaskId(2)));
        fixture.run_after(1);
        assert_eq!(fixture.state.tasks()[&TaskId(2)].node, None, "not at once");
        fixture.run_after(60);
        assert_eq!(fixture.state.tasks()[&TaskId(2)].node, Some(NodeId(1)));
        end(&mut fixture, 2, Exit::Exited(3));
        assert_eq!(fixture.state.tasks().len(), 2, "no attempts remain");
        run(&mut fixture, TaskOptions { retries: 1, ..TaskOptions::default() });
        fixture.settle();
        fixture.propose(Command::CancelTask { task: TaskId(3) });
        assert_eq!(fixture.state.tasks().len(), 3, "a cancelled task is not retried");
    }

    #[test]
    fn a_task_times_out_and_is_pruned_after_the_retention_period() {
        let mut fixture = fixture();
        run(&mut fixture, TaskOptions { timeout_seconds: 60, ..TaskOptions::default() });
        fixture.settle();
        let report = TaskReport { task: TaskId(1), phase: TaskPhase::Running, message: String::new() };
        fixture.propose(Command::Report { node: NodeId(1), vms: vec![], tasks: vec![report] });
        fixture.run_after(30);
        assert_refused(&fixture.decide(Command::ExpireTask { task: TaskId(1) }), &["has not exceeded its timeout"]);
        fixture.run_after(90);
        assert_eq!(fixture.state.tasks()[&TaskId(1)].phase, Some(TaskPhase::Ended(Exit::TimedOut)));
        assert_eq!(fixture.state.tasks()[&TaskId(1)].status_message(), "the task exceeded its timeout of 60 s");
        fixture.run_after(6 * 24 * 3600);
        assert_eq!(fixture.state.tasks().len(), 1);
        fixture.run_after(8 * 24 * 3600);
        assert_eq!(fixture.state.tasks().len(), 0);
    }

    #[test]
    fn a_scheduled_task_runs_once_per_occurrence_and_overlapping_runs_are_queued_or_skipped() {
        let mut fixture = fixture();
        let due = |last, at, waits| TaskOptions {
            name: Some("backup".parse().unwrap()),
            due: Some(ScheduledRun { at: Timestamp(at), last: Timestamp(last), waits }),
            ..TaskOptions::default()
        };
        assert_eq!(run(&mut fixture, due(0, 10, false)), Reply::Task(TaskId(1)));
        assert_refused(&run(&mut fixture, due(0, 10, false)), &["run of backup was already submitted"]);
        fixture.settle();
        assert_eq!(run(&mut fixture, due(10, 20, false)), Reply::Task(TaskId(2)));
        assert_eq!(fixture.state.tasks()[&TaskId(2)].phase, Some(TaskPhase::Ended(Exit::Skipped)));
        assert_eq!(run(&mut fixture, due(20, 30, true)), Reply::Task(TaskId(3)));
        assert_eq!(run(&mut fixture, due(30, 40, true)), Reply::Task(TaskId(4)));
        assert_eq!(
            fixture.state.tasks()[&TaskId(4)].phase,
            Some(TaskPhase::Ended(Exit::Skipped)),
            "a task is already queued"
        );
        assert_refused(&run(&mut fixture, due(40, 9_000_000_000, true)), &["the clock of the host", "is ahead"]);
        fixture.settle();
        assert_eq!(fixture.state.tasks()[&TaskId(3)].node, None);
        end(&mut fixture, 1, Exit::Exited(0));
        fixture.settle();
        assert_eq!(fixture.state.tasks()[&TaskId(3)].node, Some(NodeId(1)));
        assert_eq!(fixture.state.last_scheduled().map(|(_, at)| at).collect::<Vec<_>>(), [Timestamp(40)]);
    }
}
