//! Views of rollouts and rolling reboots, and the problems of those that need an operator.

use blixard_core::schedule::reboots::{missing_server, missing_vm};
use blixard_core::state::{Instance, ReplicaPhase, Rollout, RolloutPhase, State};
use blixard_core::types::{InstanceId, VmName};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::Label as _;

use super::count;

pub fn rollouts(state: &State) -> Vec<proto::Rollout> {
    let shown = |(vm, rollout): (&VmName, &Rollout)| {
        let replicas = state.replicas(vm);
        let ready = |(id, instance): &(&InstanceId, &Instance)| {
            usize::from(id.replica) < replicas && matches!(instance.replica_phase(), ReplicaPhase::Ready { .. })
        };
        proto::Rollout {
            vm: vm.to_string(),
            state: rollout.phase.label().to_owned(),
            replicas: count(replicas),
            ready: count(state.instances_of(vm).filter(ready).count()),
            since: rollout.started_at.0,
            reason: rollout.reason.clone(),
        }
    };
    state.rollouts().map(shown).collect()
}

/// Returns the progress of a rolling reboot. Only the leader knows whether a server is lagging, so that is ignored.
pub fn reboots(state: &State) -> Option<proto::Reboots> {
    let reboots = state.rolling_reboot()?;
    let awaits = || missing_server(state, |_| true).or_else(|| missing_vm(state)).filter(|_| reboots.current.is_none());
    Some(proto::Reboots {
        now: reboots.current.map(|node| state.name_of(node)).unwrap_or_default(),
        left: reboots.pending.iter().map(|node| state.name_of(*node)).collect(),
        reason: reboots.halted.clone().or_else(awaits).unwrap_or_default(),
        halted: reboots.halted.is_some(),
    })
}

/// Returns a problem if a rolling reboot has halted.
pub fn halted_reboots(state: &State) -> Option<Problem> {
    let why = state.rolling_reboot()?.halted.as_ref()?;
    Some(Problem::new(
        ProblemCode::RollingRebootHalted,
        Subject::Cluster,
        format!("the rolling reboot has halted: {why}"),
        "resume it with `blixard rollout reboot`, or cancel it with `blixard rollout end`",
    ))
}

/// Returns a problem for each VM whose latest declaration failed to roll out.
pub fn problems(state: &State) -> impl Iterator<Item = Problem> {
    state.rollouts().filter(|(_, rollout)| !rollout.reason.is_empty()).map(|(vm, Rollout { phase, reason, .. })| {
        let (code, what, hint) = match phase {
            RolloutPhase::Halted => (
                ProblemCode::UpdateHalted,
                "has halted",
                format!("run `blixard vm rollback {vm}` to start the previous one on the same volumes"),
            ),
            _ => (ProblemCode::UpdateRolledBack, "was rolled back", format!("retry with `blixard vm update {vm}`")),
        };
        let message = format!("the update of {vm} {what}: {reason}");
        Problem::new(code, Subject::Vm(vm.as_str()), message, format!("fix its configuration, or {hint}"))
    })
}
