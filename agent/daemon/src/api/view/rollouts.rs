//! Views of rollouts, and the problems of those that need an operator.

use blixard_core::schedule::{Capacity, LeaderClock, RolloutWait, UnfitReason, rollout_wait};
use blixard_core::state::{Instance, ReplicaPhase, Rollout, RolloutPhase, State};
use blixard_model::command::RunnerPresence;
use blixard_model::health::Health;
use blixard_model::types::{InstanceId, StorePath, VmName};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::RolloutPhase as ShownPhase;

use super::maintenance::shortfall_text;
use super::{count, held_updates};

/// Returns the unfinished rollouts, and a problem for each that has failed or cannot continue.
pub fn rollouts(state: &State, clock: LeaderClock) -> (Vec<proto::Rollout>, Vec<Problem>) {
    let capacity = Capacity::new(state);
    let mut shown = Vec::new();
    let mut problems = Vec::new();
    for (vm, rollout) in state.rollouts() {
        let wait = rollout_wait(state, &capacity, vm, clock);
        let (waiting_for, hint) = wait.map_or_default(|wait| describe(state, vm, &wait));
        let is_blocked = rollout.reason.is_empty() && hint.is_some();

        problems.extend(failure(state, vm, rollout));
        problems.extend(held_updates::problem(state, vm));
        problems.extend(unused_root_volume(state, vm));
        let drops_root_volume = state.awaits_root_volume_drop(vm);
        if drops_root_volume {
            let hint = root_volume_hint(vm);
            problems.push(Problem::new(
                ProblemCode::UpdateWaiting,
                Subject::Vm(vm.as_str()),
                root_volume_wait(vm),
                hint,
            ));
        }
        if let Some(hint) = hint {
            let operation = if rollout.phase == RolloutPhase::RollingBack { "rollback" } else { "update" };
            let message = format!("the {operation} of {vm} is waiting for {waiting_for}");
            problems.push(Problem::new(ProblemCode::UpdateWaiting, Subject::Vm(vm.as_str()), message, hint));
        }

        let replicas = state.replicas(vm);
        let needed = state.instances_of(vm).take(replicas).filter(|(id, _)| !state.is_spare(id));
        let ready =
            state.instances_of(vm).filter(|(id, instance)| usize::from(id.replica) < replicas && is_ready(instance));
        let reason = if let Some(hold) = state.update_hold(vm) {
            held_updates::reason(hold)
        } else if drops_root_volume {
            format!("it would drop the root volume; run `blixard vm update {vm}`")
        } else if is_blocked {
            format!("waiting for {waiting_for}")
        } else {
            rollout.reason.clone()
        };
        shown.push(proto::Rollout {
            vm: vm.to_string(),
            state: shown_phase(rollout.phase).to_string(),
            replicas: count(needed.count()),
            ready: count(ready.count()),
            since: rollout.started_at.0,
            reason,
            waiting_for,
        });
    }
    (shown, problems)
}

/// Returns a notice if a rollback leaves a VM without the root volume that it declares.
fn unused_root_volume(state: &State, vm: &VmName) -> Option<Problem> {
    state.is_rolled_back_without_root_volume(vm).then(|| {
        let message = format!(
            "{vm} is rolled back to a release without a root volume, so it runs without that data, and loses what it \
             writes to its root file system"
        );
        let hint = format!("the volume is kept; run `blixard vm update {vm}` to use it again");
        Problem::new(ProblemCode::UpdateWaiting, Subject::Vm(vm.as_str()), message, hint)
    })
}

/// Says that the update of a VM waits because of its root volume.
pub fn root_volume_wait(vm: &VmName) -> String {
    format!("the update of {vm} would drop its root volume, so it waits for `blixard vm update {vm}`")
}

pub fn root_volume_hint(vm: &VmName) -> String {
    format!(
        "to keep using the data, set stateless = false; to start without it, run `blixard vm update {vm}`, which leaves \
         the image on its host"
    )
}

/// Returns whether a replica has become ready with the rollout's target, and has not failed since.
fn is_ready(instance: &Instance) -> bool {
    let has_failed = instance.placement.as_deref().is_some_and(|placement| {
        placement.is_in_crash_loop()
            || matches!(placement.health(), Health::Starting | Health::Unready | Health::Exited(_))
    });
    matches!(instance.replica_phase(), ReplicaPhase::Ready { .. }) && !has_failed
}

fn shown_phase(phase: RolloutPhase) -> ShownPhase {
    match phase {
        RolloutPhase::Waiting => ShownPhase::Waiting,
        RolloutPhase::OnRestart => ShownPhase::OnRestart,
        RolloutPhase::Progressing | RolloutPhase::Probation => ShownPhase::Progressing,
        RolloutPhase::Halted => ShownPhase::Halted,
        RolloutPhase::RollingBack => ShownPhase::RollingBack,
        RolloutPhase::RolledBack => ShownPhase::RolledBack,
    }
}

/// Returns what a rollout is waiting for, and a next step unless the wait is part of its normal progress.
fn describe(state: &State, vm: &VmName, wait: &RolloutWait) -> (String, Option<String>) {
    let explain = |id| Some(format!("see `blixard explain {id}`"));
    match wait {
        RolloutWait::Ready(id) => state
            .desired_runner(id)
            .and_then(|runner| describe_fetch(state, id, runner.clone()).or_else(|| describe_base(state, id, &runner)))
            .unwrap_or_else(|| (format!("{id} to become ready"), None)),
        RolloutWait::Recovery(id) => (format!("{id} to keep running after its last crash"), None),
        RolloutWait::Comparison(id, runner) => describe_fetch(state, id, runner.clone())
            .unwrap_or_else(|| (format!("the host of {id} to examine its new runner"), None)),
        RolloutWait::Slot(_, node) => (format!("other updates on {}", state.name_of(*node)), None),
        RolloutWait::Probation => ("the end of the probation".to_owned(), None),
        RolloutWait::Budget(_, shortfall) => {
            let hint = format!("see `blixard explain {}`, or lower minAvailable", shortfall.awaited);
            (shortfall_text(shortfall), (!shortfall.is_temporary).then_some(hint))
        }
        RolloutWait::Host(id, node) => {
            let host = state.name_of(*node);
            let what = match state.is_alive(*node) {
                false => "is unreachable",
                true if state.is_evacuating(*node) => "is being drained",
                true => "has no lease",
            };
            (format!("{host}, the host of {id}, which {what}"), explain(id))
        }
        RolloutWait::Placement(id) => (format!("a host that can run {id}"), explain(id)),
        RolloutWait::Runner(id, user) => (
            format!("{user} to release the runner of {id}"),
            Some(format!("stop {user} or let it finish its update, or give {id} a runner of its own")),
        ),
        RolloutWait::VmStopped => (format!("{vm} to be started"), Some(format!("run `blixard vm start {vm}`"))),
    }
}

/// Like [`describe`], for an instance whose host lacks the runner of its update.
fn describe_fetch(state: &State, id: &InstanceId, runner: StorePath) -> Option<(String, Option<String>)> {
    let node = state.running_placement(id)?.node;
    let host = state.name_of(node);
    let hint = match state.runner_presence(node, &runner) {
        RunnerPresence::Unavailable => Some(UnfitReason::NoRunner(runner).remedy(id, &host)),
        RunnerPresence::Absent => None,
        RunnerPresence::Present | RunnerPresence::Unexamined => return None,
    };
    Some((format!("{host} to fetch the runner of {id}"), hint))
}

/// Like [`describe`], for an instance with volumes that runs on while its host may take the base of a snapshot.
fn describe_base(state: &State, id: &InstanceId, runner: &StorePath) -> Option<(String, Option<String>)> {
    let node = state.running_placement(id).filter(|placement| !placement.has_runner(runner))?.node;
    (state.volumes_on(id) == Some(node))
        .then(|| (format!("{} to prepare the update of {id}", state.name_of(node)), None))
}

/// Returns a problem if the VM's latest declaration failed to roll out.
fn failure(state: &State, vm: &VmName, rollout: &Rollout) -> Option<Problem> {
    let Rollout { phase, reason, .. } = rollout;
    let when = if state.can_resume(rollout) { "" } else { " once the rollback is complete" };
    let (code, what, hint) = match phase {
        _ if reason.is_empty() => return None,
        RolloutPhase::Halted
            if !rollout.last_good.root_volume && state.vm(vm).is_some_and(|vm| vm.spec.root_volume) =>
        {
            (
                ProblemCode::UpdateHalted,
                "has halted",
                format!("run `blixard vm rollback {vm}` to start the previous one, which does not use the root volume"),
            )
        }
        RolloutPhase::Halted => (
            ProblemCode::UpdateHalted,
            "has halted",
            format!("run `blixard vm rollback {vm}` to start the previous one on the same data"),
        ),
        _ => (ProblemCode::UpdateRolledBack, "was rolled back", format!("retry with `blixard vm update {vm}`{when}")),
    };
    let message = format!("the update of {vm} {what}: {reason}");
    Some(Problem::new(code, Subject::Vm(vm.as_str()), message, format!("fix its configuration, or {hint}")))
}
