//! The task view for `blixard task ls`.

use blixard_core::schedule::Capacity;
use blixard_core::state::{State, Task};
use blixard_model::command::{TaskPhase, TaskSpec};
use blixard_model::types::{Exit, Labels, Resources, TaskId, TaskName, Timestamp};
use blixard_proto::api as proto;
use blixard_proto::state::TaskState;

use super::{is_about_to_be_placed, pending_reason};

/// Returns the tasks that match `request`, ordered by id.
pub fn tasks(state: &State, request: &proto::ListTasksRequest) -> proto::ListTasksReply {
    // No string is both a valid id and a valid name, so at most one of these is set.
    let wanted_id = request.task.parse::<TaskId>().ok();
    let wanted_name = request.task.parse::<TaskName>().ok();
    let limit = match request.newest {
        _ if !request.task.is_empty() => 1,
        0 => usize::MAX,
        newest => newest as usize,
    };

    let newest_first = state.tasks().iter().rev().filter(|(id, task)| {
        let has_wanted_name = wanted_name.is_some() && task.spec.terms.name == wanted_name;
        !task.is_removed() && (request.task.is_empty() || wanted_id == Some(**id) || has_wanted_name)
    });

    let capacity = Capacity::new(state);
    let mut reasons = Reasons::new();
    let mut tasks = Vec::new();
    for (id, inner) in newest_first.take(limit) {
        tasks.push(task(state, &capacity, &mut reasons, *id, inner));
    }
    tasks.reverse();

    let occasions = state.last_scheduled().map(|(name, last)| (name.to_string(), last.at.0)).collect();
    let calendars =
        state.last_scheduled().filter_map(|(name, last)| Some((name.to_string(), last.calendar?.to_string())));
    proto::ListTasksReply { tasks, occasions, calendars: calendars.collect() }
}

/// Why a task is pending.
#[derive(Clone)]
struct Pending {
    reason: String,
    /// Whether any host can run the task.
    fits: bool,
    is_about_to_be_placed: bool,
}

/// Caches the pending reason per set of requirements. Many tasks share requirements.
type Reasons = Vec<((Resources, Labels), Pending)>;
/// Maximum distinct sets of requirements to evaluate. Each requires a scan of all hosts.
const MAX_REASONS: usize = 100;

fn reason(state: &State, capacity: &Capacity, reasons: &mut Reasons, spec: &TaskSpec) -> Pending {
    let kind = (spec.request, spec.terms.requires.clone());
    if let Some((_, known)) = reasons.iter().find(|(known, _)| *known == kind) {
        return known.clone();
    }
    if reasons.len() >= MAX_REASONS {
        return Pending { reason: "queued behind other tasks".to_owned(), fits: false, is_about_to_be_placed: false };
    }
    let verdicts = capacity.explain_task(state, spec);
    let reason = Pending {
        reason: pending_reason(state, &verdicts),
        fits: verdicts.iter().any(|(_, obstacle)| obstacle.is_none()),
        is_about_to_be_placed: is_about_to_be_placed(state, &verdicts),
    };
    reasons.push((kind, reason.clone()));
    reason
}

fn task(state: &State, capacity: &Capacity, reasons: &mut Reasons, id: TaskId, task: &Task) -> proto::Task {
    let (shown, exit) = match (task.node, task.phase) {
        (_, Some(TaskPhase::Ended(exit @ Exit::Cancelled))) => (TaskState::Cancelled, Some(exit)),
        (_, Some(TaskPhase::Ended(exit @ Exit::Skipped))) => (TaskState::Skipped, Some(exit)),
        (None, _) => (TaskState::Pending, None),
        (Some(_), None) => (TaskState::Placed, None),
        (Some(_), Some(TaskPhase::Running)) => (TaskState::Running, None),
        (Some(_), Some(TaskPhase::Ended(exit))) if exit.is_success() => (TaskState::Done, Some(exit)),
        (Some(_), Some(TaskPhase::Ended(exit))) => (TaskState::Failed, Some(exit)),
    };
    let turn = task.ordering;
    let again = turn.retry.map_or_default(|again| again.to_string());
    let (reason, is_imminent) = if shown != TaskState::Pending {
        (task.status_message(), false)
    } else if let Some(before) = state.task_blocker(id) {
        (format!("waiting for the previous run, {before}"), false)
    } else {
        match reason(state, capacity, reasons, &task.spec) {
            Pending { fits: true, .. } if turn.not_before > Timestamp(0) => {
                ("waiting to retry after a failed attempt".to_owned(), false)
            }
            pending => (pending.reason, pending.is_about_to_be_placed),
        }
    };
    proto::Task {
        name: id.to_string(),
        command: task.spec.command.clone(),
        state: shown.to_string(),
        node: task.node.map_or_default(|node| state.name_of(node)),
        since: task.phase_since.0,
        exit: exit.map_or_default(|exit| exit.to_string()),
        status: exit.and_then(|exit| if let Exit::Exited(status) = exit { Some(status) } else { None }),
        reason,
        cpus: task.spec.request.cpus,
        memory_mib: task.spec.request.memory_mib,
        title: task.spec.terms.name.as_ref().map_or_default(ToString::to_string),
        again,
        about_to_be_placed: Some(is_imminent),
    }
}
