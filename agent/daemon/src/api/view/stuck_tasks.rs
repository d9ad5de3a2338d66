//! The problems of schedules and retries that cannot continue without an operator.

use std::collections::BTreeSet;

use blixard_core::schedule::{Capacity, UnfitReason};
use blixard_core::state::{LastRun, MAX_QUEUED_RUNS, State, Task, is_in_future};
use blixard_model::types::{TaskId, TaskName, Timestamp};
use blixard_model::untrusted::escape;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

use super::{is_about_to_be_placed, pending_reason};

/// Maximum number of retries that are examined, because each requires a scan of all hosts.
const MAX_RETRIES_EXAMINED: usize = 20;
/// How long a run may wait for busy hosts, unless a later run is due.
const CAPACITY_TIMEOUT_MS: u64 = 600_000;
/// How long a stop may take. systemd kills a task after 30 seconds.
const STOP_TIMEOUT_MS: u64 = 120_000;

pub fn problems(state: &State, now: Timestamp) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut examined = BTreeSet::new();
    for (name, last) in state.last_scheduled() {
        problems.extend(future_run(name, last, now));
        let Some((oldest, _)) = state.active_tasks_named(name).next() else { continue };
        let first = state.task_blocker(oldest).unwrap_or(oldest);
        examined.insert(first);
        problems.extend(stuck(state, first, Some(last), now).or_else(|| full_queue(state, name, first)));
    }
    let retries = state.due_retries(now).map(|retry| state.task_blocker(retry).unwrap_or(retry));
    let unreachable = state.nodes().keys().filter(|node| !state.is_alive(**node));
    let may_retry = |id: &TaskId| state.tasks().get(id).is_some_and(|task| task.spec.terms.retries > 0);
    let stranded = unreachable.flat_map(|node| state.tasks_on(*node)).filter(may_retry);
    for ids in [retries.take(MAX_RETRIES_EXAMINED).collect::<Vec<_>>(), stranded.take(MAX_RETRIES_EXAMINED).collect()] {
        problems.extend(ids.into_iter().filter(|id| examined.insert(*id)).filter_map(|id| stuck(state, id, None, now)));
    }
    problems
}

fn future_run(name: &TaskName, last: LastRun, now: Timestamp) -> Option<Problem> {
    if !is_in_future(last.at, now) {
        return None;
    }
    let name = name.to_string();
    let cause = "its last run is recorded in the future, so a clock is or was wrong";
    let message = format!("task {name} continues at its next scheduled time: {cause}");
    let hint = "check the clocks with `blixard doctor`";
    Some(Problem::new(ProblemCode::TaskClockSkew, Subject::Task(&name), message, hint))
}

fn full_queue(state: &State, name: &TaskName, first: TaskId) -> Option<Problem> {
    state.active_tasks_named(name).filter(|(_, task)| task.spec.terms.due.is_some()).nth(MAX_QUEUED_RUNS)?;
    Some(Problem::new(
        ProblemCode::TaskStuck,
        Subject::Task(&name.to_string()),
        format!("task {name} is stuck: {MAX_QUEUED_RUNS} runs are queued behind {first}, and further runs are skipped"),
        format!("run `blixard task cancel {first}` if it hangs, or schedule the task less often"),
    ))
}

/// Returns the problem of an active task that waits for no other task. `last` is the last run of its schedule.
fn stuck(state: &State, id: TaskId, last: Option<LastRun>, now: Timestamp) -> Option<Problem> {
    let task = state.tasks().get(&id)?;
    let (cause, hint) = match task.node.map(|node| (state.is_alive(node), state.name_of(node))) {
        Some((false, host)) => (
            format!("{id} may still be running on {host}, which is unreachable"),
            format!(
                "{}, or run `blixard node confirm-dead {host}` once you know that it is off",
                super::lost_host::return_step(state, task.node?)
            ),
        ),
        Some((true, host)) if task.stopping.is_some() && age_ms(task.phase_since, now) > STOP_TIMEOUT_MS => (
            format!("the processes of {id} on {host} have not exited"),
            format!("see `systemctl status blixard-task@{id}` on {host}, and reboot {host} if they cannot be killed"),
        ),
        Some(_) => return None,
        None => (
            format!("{id} cannot be placed: {}", unfit_reason(state, id, task, last, now)?),
            format!("provide a host that meets its requirements, or run `blixard task cancel {id}` and correct them"),
        ),
    };
    let name = task.spec.terms.name.as_ref().map_or_else(|| id.to_string(), ToString::to_string);
    let title = if task.spec.terms.name.is_some() { format!("task {name}") } else { name.clone() };
    Some(Problem::new(ProblemCode::TaskStuck, Subject::Task(&name), format!("{title} is stuck: {cause}"), hint))
}

/// Returns why no host takes a task, unless the hosts have only been busy for a short time.
fn unfit_reason(state: &State, id: TaskId, task: &Task, last: Option<LastRun>, now: Timestamp) -> Option<String> {
    if !state.is_task_eligible(id, now) {
        return None;
    }
    let verdicts = Capacity::new(state).explain_task(state, &task.spec);
    let is_busy = verdicts.iter().any(|(_, reason)| match reason {
        Some(UnfitReason::Cpus { needs, total, .. } | UnfitReason::OvercommittedCpus { needs, total, .. }) => {
            needs <= total
        }
        Some(UnfitReason::Memory { needs, total, .. }) => needs <= total,
        _ => false,
    });
    let is_overtaken = last.is_some_and(|last| task.spec.terms.due.is_none_or(|due| due.at != last.at));
    let may_wait = is_busy && !is_overtaken && age_ms(task.submitted_at, now) <= CAPACITY_TIMEOUT_MS;
    // The reason quotes the task's labels.
    (!may_wait && !is_about_to_be_placed(state, &verdicts)).then(|| escape(&pending_reason(state, &verdicts)))
}

/// Returns the distance between two times, in either direction, so that a wrong clock cannot hide a problem.
fn age_ms(since: Timestamp, now: Timestamp) -> u64 {
    now.0.abs_diff(since.0)
}
