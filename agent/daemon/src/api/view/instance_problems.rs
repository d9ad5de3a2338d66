//! The problems of an instance: the one of its state, and those of its update, its storage and its network.

use blixard_core::schedule::{Capacity, PlacementChange, UnfitReason};
use blixard_core::state::{CachedState, Instance, State};
use blixard_model::health::Health;
use blixard_model::types::{InstanceId, Need};
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::InstanceState;
use blixard_sys::ErrorText;

use super::condition::{Condition, ReportAs};
use super::pending_reason;

/// Returns a problem if an instance should be running but is not. A hint in its reason replaces the general hint.
pub(super) fn of_state(id: &InstanceId, condition: &Condition) -> Option<Problem> {
    let Condition { state, reason, report_as, .. } = condition;
    let (code, command) = match state {
        InstanceState::Running | InstanceState::Paused | InstanceState::Stopped => return None,
        InstanceState::Pending => (ProblemCode::InstancePending, "explain"),
        InstanceState::Unknown => (ProblemCode::InstanceUnknown, "explain"),
        InstanceState::Failed => (ProblemCode::InstanceFailed, "logs"),
        InstanceState::Unready => (ProblemCode::InstanceUnready, "logs"),
        InstanceState::Starting | InstanceState::Suspended | InstanceState::Stopping => {
            (ProblemCode::InstanceDown, "logs")
        }
    };
    let ErrorText { message: cause, hint } = match *report_as {
        ReportAs::Nothing => return None,
        ReportAs::State => ErrorText { message: String::new(), hint: None },
        ReportAs::StateAndReason => ErrorText::parse(reason),
        ReportAs::Hinted(hint) => ErrorText { message: reason.clone(), hint: Some(hint.to_owned()) },
    };
    let message = if cause.is_empty() { format!("{id} is {state}") } else { format!("{id} is {state}: {cause}") };
    let hint = hint.unwrap_or_else(|| format!("see `blixard {command} {id}`"));
    Some(Problem::new(code, Subject::Instance(&id.to_string()), message, hint))
}

/// Returns a problem if an instance still runs its previous declaration, because the new one cannot be placed.
pub(super) fn outdated_problem(
    state: &CachedState<'_>,
    capacity: &Capacity,
    id: &InstanceId,
    inner: &Instance,
) -> Option<Problem> {
    let placement = inner.placement.as_ref()?;
    if !state.is_outdated(id) {
        return None;
    }
    let spec = state.desired_spec(id)?;

    // An active rollout reports a runner in use itself, so report it only for an instance that no rollout is updating.
    if let Some(user) = state.runner_user(id, &spec)
        && state.update_start(id).is_none()
    {
        return Some(update_blocked(id, &format!("its new runner is still in use by {user}")));
    }

    let obstacle = match capacity.change(state, id, placement, &spec)? {
        PlacementChange::Blocked(obstacle) => obstacle,
        PlacementChange::Move(obstacle) if !obstacle.evicts() => {
            let why = pending_reason(state, &capacity.explain_if_infeasible(state, id, &spec)?);
            return Some(update_blocked(id, &why));
        }
        _ => return None,
    };

    let node = state.name_of(placement.node);
    let is_tied = placement.request.disk_mib > 0 && !obstacle.awaits_switch();
    let volumes = if is_tied { " (has the instance's volumes)" } else { "" };
    let mut problem = update_blocked(id, &format!("{node}{volumes}: {obstacle}"));
    if matches!(obstacle, UnfitReason::Lacks(Need::Network(_) | Need::Usb(_))) {
        problem.hint = obstacle.remedy(id, &node);
    }
    Some(problem)
}

fn update_blocked(id: &InstanceId, why: &str) -> Problem {
    Problem::new(
        ProblemCode::UpdateBlocked,
        Subject::Instance(&id.to_string()),
        format!("{id} still runs its previous configuration: {why}"),
        format!("change the configuration or the hosts; `blixard explain {id}` shows each host's reason"),
    )
}

/// Returns a problem if the shared storage of an instance is missing or hangs on its host.
pub(super) fn storage_problem(state: &State, id: &InstanceId, inner: &Instance) -> Option<Problem> {
    let placement = inner.placement.as_ref()?;
    let mount = Need::mount_point(&placement.constraints.needs)?;
    let offered = &state.nodes().get(&placement.node)?.info.as_ref()?.capabilities;
    (!offered.contains(&Need::Mount(mount.to_owned()))).then(|| {
        let host = state.name_of(placement.node);
        Problem::new(
            ProblemCode::SharedStorageUnavailable,
            Subject::Instance(&id.to_string()),
            format!("the shared storage of {id} at {mount} is missing or does not respond on {host}"),
            format!("restore the mount; see `journalctl -u 'blixard-mount-*'` on {host}"),
        )
    })
}

/// Returns a problem if the host of an instance can no longer read a directory that it shares with the guest.
pub(super) fn share_problem(state: &State, id: &InstanceId, inner: &Instance) -> Option<Problem> {
    let placement = inner.placement.as_ref().filter(|placement| !placement.stopping)?;
    let offered = &state.nodes().get(&placement.node)?.info.as_ref()?.capabilities;
    let directory = placement.constraints.needs.iter().find_map(|need| match need {
        Need::Directory(path) if !offered.contains(need) => Some(path),
        _ => None,
    })?;
    let host = state.name_of(placement.node);
    Some(Problem::new(
        ProblemCode::ShareUnavailable,
        Subject::Instance(&id.to_string()),
        format!("the shared directory {directory} of {id} is missing, unreadable or does not respond on {host}"),
        format!(
            "make it readable for the VM user on {host}; if it was replaced, run `blixard vm restart {id}` once \
             this problem has cleared"
        ),
    ))
}

/// Returns a problem if an instance is running but disconnected from the network.
pub(super) fn network_problem(state: &State, id: &InstanceId, inner: &Instance) -> Option<Problem> {
    let placement = inner.placement.as_ref()?;
    let is_off = placement.health() == Health::Ready && !placement.message.is_empty();
    is_off.then(|| {
        let host = state.name_of(placement.node);
        let ErrorText { message, hint } = ErrorText::parse(&placement.message);
        Problem::new(
            ProblemCode::InstanceDisconnected,
            Subject::Instance(&id.to_string()),
            format!("{id} is disconnected from the network on {host}: {message}"),
            hint.unwrap_or_else(|| format!("restore the bridge on {host}; the VM is then reattached automatically")),
        )
    })
}
