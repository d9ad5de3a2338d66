//! The task view for `blixard task ls`.

use blixard_core::command::{TaskPhase, TaskSpec};
use blixard_core::schedule::Capacity;
use blixard_core::state::{State, Task};
use blixard_core::types::{Exit, Labels, Resources, TaskId, TaskName, Timestamp};
use blixard_proto::api as proto;

use super::pending_reason;

/// Returns the tasks that match `request`, ordered by id.
pub fn tasks(state: &State, request: &proto::ListTasksRequest) -> proto::ListTasksReply {
    let capacity = Capacity::new(state);
    // No string is both a valid id and a valid name.
    let (wanted, name) = (request.task.parse::<TaskId>().ok(), request.task.parse::<TaskName>().ok());
    let is_wanted = |(id, task): &(&TaskId, &Task)| {
        request.task.is_empty() || wanted == Some(**id) || (name.is_some() && task.spec.terms.name == name)
    };
    let most = match request.newest {
        _ if !request.task.is_empty() => 1,
        0 => usize::MAX,
        newest => newest as usize,
    };
    let newest = state.tasks().iter().rev().filter(is_wanted).take(most);
    let mut reasons = Reasons::new();
    let mut tasks: Vec<_> = newest.map(|(id, inner)| task(state, &capacity, &mut reasons, *id, inner)).collect();
    tasks.reverse();
    let occasions = state.last_scheduled().map(|(name, at)| (name.to_string(), at.0)).collect();
    proto::ListTasksReply { tasks, occasions }
}

/// Caches, per set of requirements, the pending reason and whether any host fits. Many tasks share requirements.
type Reasons = Vec<((Resources, Labels), (String, bool))>;
/// Maximum distinct sets of requirements to evaluate. Each requires a scan of all hosts.
const MAX_REASONS: usize = 100;

fn reason(state: &State, capacity: &Capacity, reasons: &mut Reasons, spec: &TaskSpec) -> (String, bool) {
    let kind = (spec.request, spec.terms.requires.clone());
    if let Some((_, known)) = reasons.iter().find(|(known, _)| *known == kind) {
        return known.clone();
    }
    if reasons.len() >= MAX_REASONS {
        return ("waits, as others before it".to_owned(), false);
    }
    let verdicts = capacity.explain_task(state, spec);
    let reason = (pending_reason(state, &verdicts), verdicts.iter().any(|(_, obstacle)| obstacle.is_none()));
    reasons.push((kind, reason.clone()));
    reason
}

fn task(state: &State, capacity: &Capacity, reasons: &mut Reasons, id: TaskId, task: &Task) -> proto::Task {
    let (shown, exit) = match (task.node, task.phase) {
        (_, Some(TaskPhase::Ended(exit @ Exit::Cancelled))) => ("cancelled", Some(exit)),
        (_, Some(TaskPhase::Ended(exit @ Exit::Skipped))) => ("skipped", Some(exit)),
        (None, _) => ("pending", None),
        (Some(_), None) => ("placed", None),
        (Some(_), Some(TaskPhase::Running)) => ("running", None),
        (Some(_), Some(TaskPhase::Ended(exit))) if exit.is_success() => ("done", Some(exit)),
        (Some(_), Some(TaskPhase::Ended(exit))) => ("failed", Some(exit)),
    };
    let turn = task.ordering;
    let again = turn.retry.map(|again| again.to_string()).unwrap_or_default();
    let before = turn.after.filter(|before| state.tasks().get(before).is_some_and(|before| !before.is_finished()));
    let reason = if shown != "pending" {
        task.message.clone()
    } else if let Some(before) = before {
        format!("waits for {before}, the run before it")
    } else {
        match reason(state, capacity, reasons, &task.spec) {
            (_, true) if turn.not_before > Timestamp(0) => "waits, since the attempt before it has failed".to_owned(),
            (reason, _) => reason,
        }
    };
    proto::Task {
        name: id.to_string(),
        command: task.spec.command.clone(),
        state: shown.to_owned(),
        node: task.node.map(|node| state.name_of(node)).unwrap_or_default(),
        since: task.phase_since.0,
        exit: exit.map(|exit| exit.to_string()).unwrap_or_default(),
        status: exit.and_then(|exit| if let Exit::Exited(status) = exit { Some(status) } else { None }),
        reason,
        cpus: task.spec.request.cpus,
        memory_mib: task.spec.request.memory_mib,
        title: task.spec.terms.name.as_ref().map(ToString::to_string).unwrap_or_default(),
        again,
    }
}
