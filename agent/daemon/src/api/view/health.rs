//! The problems that an instance's state alone does not show: a crash loop, a liveness check that is paused, and a
//! readiness check that is advisory.

use blixard_core::state::{Instance, Placement};
use blixard_model::health::Health;
use blixard_model::types::{Exit, HealthCheck};
use blixard_model::unit::CrashLoop;
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::InstanceState;

pub const fn is_in_crash_loop(placement: &Placement) -> bool {
    placement.consecutive_exits >= CrashLoop::REPORTED_EXITS
}

/// Returns the problem of an instance. `of_state` is the problem that follows from its state.
///
/// A crash loop has one code, whether the guest is up or down at the moment.
pub fn problem(shown: &proto::Instance, instance: &Instance, of_state: Option<Problem>) -> Option<Problem> {
    let Some(placement) = &instance.placement else { return of_state };
    let name = &shown.name;
    let exits = placement.consecutive_exits;
    let cause = instance.last_exit().map_or_default(|exit| format!(" (last exit: {exit})"));
    let problem = |code, message, hint| Some(Problem::new(code, Subject::Instance(name), message, hint));
    match shown.state() {
        Some(InstanceState::Running) if is_in_crash_loop(placement) => problem(
            ProblemCode::InstanceCrashLoop,
            format!("{name} is in a crash loop: it is running now, but has exited {exits} times in a row{cause}"),
            format!("see `blixard logs {name}`; the problem clears after ten minutes without an exit"),
        ),
        Some(InstanceState::Starting | InstanceState::Unready) if is_in_crash_loop(placement) => {
            of_state.and_then(|known| problem(ProblemCode::InstanceCrashLoop, known.message, known.hint))
        }
        // systemd reports a runner that exits at once only as a failed start.
        Some(InstanceState::Failed) if placement.health() == Health::Exited(Exit::NotStarted) => {
            of_state.map(|known| Problem { message: known.message + &cause, ..known })
        }
        Some(InstanceState::Paused) if placement.unit.live.is_some() && placement.health() == Health::Paused => {
            problem(
                ProblemCode::LivenessPaused,
                format!("{name} is paused, so its liveness check does not restart it"),
                format!("run `blixard vm resume {name}`"),
            )
        }
        Some(InstanceState::Running) if let Some(why) = placement.ignored_check_failure() => problem(
            ProblemCode::CheckIgnored,
            format!("{name} counts as running, but does not pass its readiness check: {why}"),
            format!(
                "see `blixard logs {name}`; until the guest passes the check, a broken update counts as a success. Fix \
                 the cause, list the unit in blixard.ignoredUnits, or set the VM's option ready"
            ),
        ),
        _ => of_state,
    }
}

/// Describes what decides whether an instance is ready. `declared` is the check of its VM.
pub fn explained(instance: &Instance, declared: Option<&HealthCheck>) -> String {
    let placement = instance.placement.as_deref();
    let Some(check) = placement.map_or(declared, |placement| placement.unit.ready.as_ref()) else {
        return "it has no readiness check, so a broken update counts as a success; a NixOS guest has one by default \
                only if its host can reach it and log in"
            .to_owned();
    };
    if !instance.has_advisory_check() {
        return format!("its readiness check is {check}");
    }

    let result = match placement.and_then(Placement::ignored_check_failure) {
        Some(why) => format!("; it fails now: {why}"),
        None => String::new(),
    };
    format!("its readiness check {check} is only advisory, because the guest has not proven that it can pass{result}")
}
