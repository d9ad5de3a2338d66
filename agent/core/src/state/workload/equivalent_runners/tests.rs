use blixard_model::command::{Command, InstancePhase, NodeInfo, RunnerInventory};
use blixard_model::manifest::{UpdatePolicy, VmSpec};
use blixard_model::migration::{AttemptPhase, MigrationFailure, MigrationReport};
use blixard_model::replication::CopyReport;
use blixard_model::types::Availability;

use super::*;
use crate::state::tests::{DB, Fixture, db, id, register, relay_host, vm};

/// The runners `db`, `new` and `newer` differ only in their hypervisors.
const RUNNERS: [(&str, u64); 4] = [("db", 1), ("new", 1), ("newer", 1), ("larger", 2)];

fn spec(runner: &str, policy: UpdatePolicy) -> VmSpec {
    VmSpec { runners: vm(runner, 1).runners, update_policy: Some(policy), ..db(2) }
}

/// Registers the digests of the first `count` runners on both hosts.
fn examine(fixture: &mut Fixture, count: usize) {
    let digests = RUNNERS.into_iter().zip(1..).take(count);
    let images =
        digests.map(|((name, guest), hypervisor)| (vm(name, 1).runners.remove(0), ImageDigest { guest, hypervisor }));
    let runners = Some(Box::new(RunnerInventory { images: images.collect(), ..RunnerInventory::default() }));
    for node in 1..=2 {
        fixture.propose(register(node, NodeInfo { runners: runners.clone(), ..relay_host() }));
    }
    fixture.settle();
}

fn declare(fixture: &mut Fixture, spec: VmSpec) {
    fixture.declare(&[("db", spec)]);
    fixture.settle();
}

/// Returns a cluster that has just been given `runner`, which no host has examined.
fn updating(runner: &str, policy: UpdatePolicy) -> Fixture {
    let mut fixture = Fixture::with_mobile_db(2, &spec("db", policy));
    examine(&mut fixture, 1);
    declare(&mut fixture, spec(runner, policy));
    fixture
}

fn outdated() -> Fixture {
    let mut fixture = updating("new", UpdatePolicy::Rolling);
    examine(&mut fixture, RUNNERS.len());
    fixture
}

/// Returns the node and the runner of an instance that is not stopping.
fn running(fixture: &Fixture) -> (u64, &'static str) {
    let placement = fixture.state.running_placement(&id(DB)).expect("it is running");
    (placement.node.0, RUNNERS.iter().find(|(name, _)| vm(name, 1).runners[0] == placement.unit.runner).unwrap().0)
}

#[test]
fn equivalent_runners_leave_the_unit_alone_under_every_policy() {
    for policy in [UpdatePolicy::Rolling, UpdatePolicy::Live, UpdatePolicy::OnRestart, UpdatePolicy::Manual] {
        let mut fixture = updating("new", policy);
        let unit = fixture.placement(DB).unwrap().unit;
        examine(&mut fixture, RUNNERS.len());
        declare(&mut fixture, spec("newer", policy));
        assert_eq!((running(&fixture), fixture.placement(DB).unwrap().unit), ((1, "db"), unit), "{policy:?}");
        assert!(fixture.state.rollout(&id(DB).vm).is_none() && fixture.state.has_outdated_hypervisor(&id(DB)));
    }
}

#[test]
fn other_hardware_restarts_a_guest_once_its_host_has_found_that() {
    let mut fixture = updating("larger", UpdatePolicy::Rolling);
    assert_eq!(running(&fixture), (1, "db"));
    examine(&mut fixture, RUNNERS.len());
    assert_eq!(running(&fixture), (1, "larger"));
}

#[test]
fn a_later_change_in_place_keeps_the_runner_and_a_drain_waits_for_it() {
    let mut fixture = outdated();
    declare(&mut fixture, VmSpec { ready: Some("tcp://:80".parse().unwrap()), ..spec("new", UpdatePolicy::Rolling) });
    assert_eq!(fixture.state.health(&id(DB)), Some(Health::Reconfiguring));
    fixture.set_node(1, Availability::Draining);
    assert_eq!(crate::schedule::schedule(&fixture.state, fixture.now()), []);
}

#[test]
fn a_guest_that_keeps_failing_gets_its_declared_runner() {
    let mut fixture = outdated();
    fixture.report_exits(DB, blixard_model::unit::CrashLoop::REPORTED_EXITS);
    fixture.settle();
    assert_eq!(running(&fixture), (1, "new"));
}

#[test]
fn a_drain_migrates_a_guest_whose_new_runner_is_never_examined() {
    let mut fixture = updating("new", UpdatePolicy::OnRestart);
    fixture.set_node(1, Availability::Draining);
    assert_eq!(crate::schedule::schedule(&fixture.state, fixture.now()), []);
    fixture.run_after(60);
    fixture.advance_migration(None);
    assert_eq!(running(&fixture), (2, "db"));
}

#[test]
fn a_handover_has_the_runner_of_its_start_although_another_is_declared_meanwhile() {
    for declared in ["new", "newer"] {
        let mut fixture = outdated();
        fixture.migrate_until(AttemptPhase::Copying);
        declare(&mut fixture, spec(declared, UpdatePolicy::Rolling));
        fixture.advance_migration(None);
        fixture.settle();
        assert_eq!(
            (running(&fixture), fixture.state.has_outdated_hypervisor(&id(DB))),
            ((2, "new"), declared != "new")
        );
    }
}

#[test]
fn a_request_outlasts_a_failure_of_the_new_hypervisor_but_no_second_one() {
    let failed = || MigrationReport::Failed(MigrationFailure::Error("cannot load the guest".to_owned()));
    let mut fixture = outdated();
    fixture.migrate_until(AttemptPhase::Copying);
    fixture.report_migration(2, failed());
    fixture.report_migration(1, failed());
    fixture.advance_migration(None);
    fixture.report_copy(1, CopyReport::InSync);
    fixture.settle();
    fixture.advance_migration(Some(AttemptPhase::Preparing));
    assert_eq!(fixture.migration().next_runner, None);
    fixture.report_migration(2, failed());
    assert!(!fixture.state.is_migrating(&id(DB)));
    fixture.migrate_until(AttemptPhase::Preparing);
    assert!(fixture.migration().next_runner.is_some());
}

#[test]
fn a_rollback_restarts_a_guest_that_has_the_new_hypervisor() {
    let mut fixture = outdated();
    fixture.migrate_until(AttemptPhase::Activating);
    fixture.advance_migration(None);
    fixture.propose(Command::ControlRollout { vm: id(DB).vm, back: true });
    fixture.settle();
    assert_eq!((running(&fixture), fixture.placement(DB).unwrap().phase), ((2, "db"), InstancePhase::Starting));
}

#[test]
fn a_rollback_returns_to_the_runner_that_has_run() {
    let mut fixture = outdated();
    declare(&mut fixture, spec("larger", UpdatePolicy::Rolling));
    assert_eq!(fixture.state.rollback_spec(&id(DB).vm).unwrap().runners, vm("db", 1).runners);
}

#[test]
fn a_rollback_cancels_a_migration_to_the_new_hypervisor() {
    let mut fixture = outdated();
    fixture.migrate_until(AttemptPhase::Copying);
    fixture.propose(Command::ControlRollout { vm: id(DB).vm, back: true });
    fixture.advance_migration(None);
    assert_eq!(running(&fixture), (1, "db"));
}

#[test]
fn a_target_needs_only_the_declared_runner() {
    let mut fixture = outdated();
    fixture.lack_runners(2, &vm("db", 1).runners);
    fixture.migrate_until(AttemptPhase::Activating);
    assert_eq!(running(&fixture), (2, "new"));
}

#[test]
fn a_hypervisor_stays_outdated_while_other_hardware_waits_for_a_restart() {
    let mut fixture = outdated();
    declare(&mut fixture, spec("larger", UpdatePolicy::OnRestart));
    assert!(fixture.state.has_outdated_hypervisor(&id(DB)));
    declare(&mut fixture, spec("db", UpdatePolicy::OnRestart));
    assert!(!fixture.state.has_outdated_hypervisor(&id(DB)));
}
