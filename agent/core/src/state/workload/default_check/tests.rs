use blixard_model::command::Command;
use blixard_model::types::Availability;
use blixard_model::unit::{Observed, ObservedVm, UnitPhase, Unready};

use super::*;
use crate::reconcile::{KnownAttempts, ignore_advisory_checks, readiness_checks, report};
use crate::state::tests::{Fixture, id, vm};

/// The result of a guest's check.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Guest {
    Passing,
    FailedUnit,
    NoLogin,
}

fn checked(release: &str) -> VmSpec {
    VmSpec { ready: Some("exec:blixard-ready".parse().unwrap()), min_healthy_seconds: Some(30), ..vm(release, 2) }
}

/// Applies what the hosts report if the checks of all their guests have this result.
fn observe(fixture: &mut Fixture, guest: Guest) {
    for node in fixture.state.nodes().keys().copied().collect::<Vec<_>>() {
        let mut observed = Observed { armed: Some(fixture.state.nodes()[&node].lease.epoch), ..Observed::default() };
        for id in fixture.state.placed_on(node) {
            let Some(placement) = fixture.state.running_placement(id) else { continue };
            let installed = Some(placement.unit.clone());
            observed
                .vms
                .insert(id.clone(), ObservedVm { phase: UnitPhase::Running, installed, restarts: 0, last_exit: None });
            if guest != Guest::Passing && placement.has_default_check() {
                let unready = Unready {
                    why: format!("{guest:?}"),
                    was_ready: guest == Guest::FailedUnit,
                    serves: None,
                    is_unreached: guest == Guest::NoLogin,
                };
                observed.unready.insert(id.clone(), unready);
            }
        }
        ignore_advisory_checks(node, &fixture.state, &mut observed);
        let (vms, tasks) = report(node, &fixture.state, &observed, &KnownAttempts::default());
        fixture.propose(Command::Report { node, vms, tasks });
    }
}

fn run(fixture: &mut Fixture, guest: Guest) {
    for _ in 0..6 {
        fixture.settle();
        observe(fixture, guest);
    }
}

/// Lets time pass. The fixture's clock advances by a second with each entry.
fn wait(fixture: &mut Fixture, seconds: u64, guest: Guest) {
    fixture.index += seconds;
    run(fixture, guest);
}

fn running(spec: VmSpec, guest: Guest) -> Fixture {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", spec)]);
    run(&mut fixture, guest);
    fixture
}

/// Declares `spec`, and returns whether both replicas get it without a failure.
fn update(fixture: &mut Fixture, spec: &VmSpec, guest: Guest) -> bool {
    fixture.declare(&[("web", spec.clone())]);
    run(fixture, guest);
    fixture.state.rollouts().next().is_none()
        && ["web-0", "web-1"].iter().all(|name| fixture.placement(name).unwrap().has_runner_of(spec))
}

#[test]
fn a_new_check_that_fails_stops_neither_an_update_nor_a_drain() {
    for guest in [Guest::FailedUnit, Guest::NoLogin] {
        let mut fixture = running(vm("unchecked", 2), guest);
        for release in ["first", "second"] {
            assert!(update(&mut fixture, &checked(release), guest), "{guest:?} in the {release} release");
            wait(&mut fixture, 600, guest);
            assert_eq!(fixture.state.rollout(&id("web-0").vm), None, "the probation is over");
        }

        let drained = fixture.node_of("web-0").unwrap();
        fixture.set_node(drained, Availability::Draining);
        run(&mut fixture, guest);
        let moved = fixture.placement("web-0").unwrap();
        assert_ne!(moved.node.0, drained);
        assert_eq!(moved.phase, InstancePhase::Running);
        assert_eq!(moved.ignored_check_failure(), Some(&*format!("{guest:?}")));
    }
}

#[test]
fn a_failed_unit_fails_an_update_only_if_the_previous_release_had_passed() {
    for (earlier, succeeds) in [(Guest::FailedUnit, true), (Guest::Passing, false)] {
        let mut always_checked = running(checked("first"), earlier);
        observe(&mut always_checked, Guest::FailedUnit);
        assert_eq!(update(&mut always_checked, &checked("second"), Guest::FailedUnit), succeeds, "{earlier:?}");

        let mut upgraded = running(vm("unchecked", 2), earlier);
        assert!(update(&mut upgraded, &checked("first"), earlier));
        assert_eq!(update(&mut upgraded, &checked("second"), Guest::FailedUnit), succeeds, "{earlier:?}");
    }
}

#[test]
fn an_advisory_check_becomes_binding_after_a_lasting_pass_outside_the_update() {
    let mut fixture = running(vm("unchecked", 2), Guest::Passing);
    assert!(update(&mut fixture, &checked("first"), Guest::Passing));
    let phase_after_failure = |fixture: &mut Fixture| {
        run(fixture, Guest::FailedUnit);
        fixture.placement("web-0").unwrap().phase
    };

    wait(&mut fixture, 60, Guest::Passing);
    assert_eq!(phase_after_failure(&mut fixture), InstancePhase::Running, "the release is on probation");

    wait(&mut fixture, 600, Guest::FailedUnit);
    observe(&mut fixture, Guest::Passing);
    assert_eq!(phase_after_failure(&mut fixture), InstancePhase::Running, "it has passed for only a moment");

    observe(&mut fixture, Guest::Passing);
    wait(&mut fixture, 60, Guest::Passing);
    assert_eq!(phase_after_failure(&mut fixture), InstancePhase::Unready);
}

#[test]
fn the_check_is_advisory_for_a_vm_that_was_stopped_and_for_its_later_replicas() {
    let mut fixture = running(vm("unchecked", 1), Guest::NoLogin);
    let set_running = |running| Command::SetVmRunning { name: id("web-0").vm, running };
    fixture.propose(set_running(false));
    run(&mut fixture, Guest::NoLogin);
    fixture.declare(&[("web", VmSpec { runners: vm("first", 1).runners, ..checked("first") })]);
    fixture.declare(&[("web", checked("first"))]);
    fixture.propose(set_running(true));
    run(&mut fixture, Guest::NoLogin);
    assert_eq!(["web-0", "web-1"].map(|name| fixture.placement(name).unwrap().phase), [InstancePhase::Running; 2]);
}

#[test]
fn a_new_vm_that_its_host_cannot_log_in_to_has_no_check_unless_a_replica_has_passed() {
    let phases = |fixture: &Fixture| ["web-0", "web-1"].map(|name| fixture.placement(name).unwrap().phase);
    let unreached = running(checked("first"), Guest::NoLogin);
    assert_eq!(phases(&unreached), [InstancePhase::Running; 2]);
    assert!(unreached.state.instances().values().all(Instance::has_advisory_check));
    assert_eq!(phases(&running(checked("first"), Guest::FailedUnit)), [InstancePhase::Unready; 2]);

    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", checked("first"))]);
    fixture.settle();
    fixture.report("web-0", InstancePhase::Running);
    run(&mut fixture, Guest::NoLogin);
    assert_eq!(phases(&fixture), [InstancePhase::Starting; 2]);
}

#[test]
fn the_liveness_check_lifts_the_start_timeout_while_the_default_check_is_advisory() {
    let live: HealthCheck = "tcp://:80".parse().unwrap();
    let mut fixture = running(vm("unchecked", 2), Guest::Passing);
    fixture.declare(&[("web", VmSpec { notifies: true, live: Some(live.clone()), ..checked("first") })]);
    fixture.settle();

    let placement = fixture.placement("web-0").unwrap();
    let unit = ObservedVm { phase: UnitPhase::Starting, installed: Some(placement.unit), restarts: 0, last_exit: None };
    let observed = Observed { vms: [(id("web-0"), unit)].into(), booting: [id("web-0")].into(), ..Observed::default() };
    assert_eq!(readiness_checks(placement.node, &fixture.state, &observed)[&id("web-0")].0.check, live);
}

#[test]
fn a_declared_check_is_never_advisory() {
    let mut fixture = running(vm("unchecked", 2), Guest::Passing);
    fixture.declare(&[("web", VmSpec { ready: Some("exec:pg_isready".parse().unwrap()), ..vm("first", 2) })]);
    fixture.settle();
    assert!(!fixture.state.instances()[&id("web-0")].has_advisory_check());
}
