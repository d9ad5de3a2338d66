//! The problems that an instance's state alone does not show: a crash loop, a crash during an update, a liveness check
//! that is paused, and a readiness check that is advisory.

use blixard_core::state::{Instance, Placement, State};
use blixard_model::health::Health;
use blixard_model::types::{Exit, HealthCheck, InstanceId};
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::InstanceState;

use super::condition::Condition;
use super::instance_problems;

/// Returns the problem of an instance, which is that of its `condition` unless there is a more specific one.
///
/// A crash loop has one code, whether the guest is up or down at the moment.
pub(super) fn problem(state: &State, id: &InstanceId, instance: &Instance, condition: &Condition) -> Option<Problem> {
    let of_state = instance_problems::of_state(id, condition);
    let Some(placement) = &instance.placement else { return of_state };
    let exits = placement.consecutive_exits;
    let cause = instance.last_exit().map_or_default(|exit| format!(" (last exit: {exit})"));
    let problem = |code, message, hint| Some(Problem::new(code, Subject::Instance(&id.to_string()), message, hint));
    match condition.state {
        InstanceState::Running if placement.is_in_crash_loop() => problem(
            ProblemCode::InstanceCrashLoop,
            format!("{id} is in a crash loop: it is running now, but has exited {exits} times in a row{cause}"),
            format!("see `blixard logs {id}`; the problem clears after ten minutes without an exit"),
        ),
        InstanceState::Running if state.crashed_in_update(id).is_some() => problem(
            ProblemCode::InstanceCrashLoop,
            format!("{id} has crashed during its update, and is running again{cause}"),
            format!("see `blixard logs {id}`; to undo the update, run `blixard vm rollback {}`", id.vm),
        ),
        InstanceState::Starting | InstanceState::Unready if placement.is_in_crash_loop() => {
            of_state.and_then(|known| problem(ProblemCode::InstanceCrashLoop, known.message, known.hint))
        }
        // systemd reports a runner that exits at once only as a failed start.
        InstanceState::Failed if placement.health() == Health::Exited(Exit::NotStarted) => {
            of_state.map(|known| Problem { message: known.message + &cause, ..known })
        }
        InstanceState::Paused if placement.unit.live.is_some() && placement.health() == Health::Paused => problem(
            ProblemCode::LivenessPaused,
            format!("{id} is paused, so its liveness check does not restart it"),
            format!("run `blixard vm resume {id}`"),
        ),
        InstanceState::Running if let Some(why) = placement.ignored_check_failure() => problem(
            ProblemCode::CheckIgnored,
            format!("{id} counts as running, but does not pass its readiness check: {why}"),
            format!(
                "see `blixard logs {id}`; until the guest passes the check, a broken update counts as a success. Fix \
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

#[cfg(test)]
mod tests {
    use blixard_model::command::{Command, InstancePhase, ManifestOrigin, NodeInfo, RolloutStep, VmReport};
    use blixard_model::manifest::{Manifest, VmSpec};
    use blixard_model::types::{Failover, Generation, Hash, Hypervisor, NodeId, NodeRole, Resources, Timestamp};
    use blixard_testkit::fixture::{self, SEALED_KEY, store_path};

    use super::*;

    const NODE: NodeId = NodeId(1);

    fn declare(release: &str) -> Command {
        let plain = VmSpec::new(vec![store_path(release)], "x86_64-linux", Hypervisor::Qemu, 1, 128);
        let web = VmSpec { kvm: false, failover: Failover::Manual, ..plain };
        let manifest = Manifest::new([("web".parse().unwrap(), web)].into()).unwrap();
        Command::OfferManifest { manifest, from: ManifestOrigin::User("admin".to_owned()) }
    }

    /// Returns the problem of an updated replica that runs again after this many exits.
    fn problem_after(exits: u32, last_exit: Exit) -> Option<Problem> {
        let host = || fixture::host(1, NodeRole::Server);
        let resources = Resources { cpus: 4, memory_mib: 4096, disk_mib: 0 };
        let info = NodeInfo { hypervisors: vec![Hypervisor::Qemu], ..NodeInfo::new(resources, "x86_64-linux") };
        let id: InstanceId = "web-0".parse().unwrap();
        let place = |generation| Command::Place { instance: id.clone(), node: NODE, generation };
        let report = VmReport {
            instance: id.clone(),
            generation: Generation(2),
            phase: InstancePhase::Running,
            restarts: exits,
            message: String::new(),
            ends: exits,
            last_exit: Some(last_exit),
            mobility: None,
            finding: None,
        };

        let mut commands = fixture::found([host()].into_iter(), 1, &SEALED_KEY);
        commands.extend([
            fixture::register(NODE, host(), info, Hash::of(b"a boot")),
            declare("old"),
            place(Generation(1)),
            declare("new"),
            Command::StepRollout { vm: id.vm.clone(), began: Timestamp(0), step: RolloutStep::Update(0) },
            place(Generation(2)),
            Command::Report { node: NODE, vms: vec![report], tasks: Vec::new() },
        ]);
        let state = fixture::initial_state(commands);
        let running = Condition::new(InstanceState::Running, Timestamp(0), String::new());
        problem(&state, &id, &state.instances()[&id], &running)
    }

    #[test]
    fn an_updated_replica_is_a_problem_from_its_first_crash() {
        assert!(problem_after(1, Exit::Exited(1)).is_some_and(|found| found.is(ProblemCode::InstanceCrashLoop)));
        assert_eq!(problem_after(1, Exit::Exited(0)), None, "a guest may reboot");
    }
}
