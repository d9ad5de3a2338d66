use blixard_model::command::{Command, InstancePhase};
use blixard_model::types::Priority;

use super::*;
use crate::state::tests::{Fixture, assert_refused, id, vm};

fn db(version: u32) -> VmSpec {
    VmSpec { disk_mib: 10, memory_mib: 128 + u64::from(version), ..vm(&format!("db{version}"), 1) }
}

fn name() -> VmName {
    "db".parse().unwrap()
}

fn finish_rollout(fixture: &mut Fixture) {
    for _ in 0..5 {
        fixture.run();
    }
}

/// Returns a cluster in which `db` has run the versions from 1 to `last`.
fn updated_to(last: u32) -> Fixture {
    let mut fixture = Fixture::of_nodes(1);
    for version in 1..=last {
        fixture.declare(&[("db", db(version))]);
        finish_rollout(&mut fixture);
    }
    fixture
}

fn roll_back(fixture: &mut Fixture, release: VmSpec) -> Reply {
    fixture.propose(Command::RollBackToRelease { vm: name(), release: Box::new(release) })
}

fn assert_runs(fixture: &Fixture, version: u32) {
    let placement = fixture.placement("db-0").unwrap();
    assert!(placement.matches_spec(&id("db-0"), &db(version)), "{placement:?}");
}

#[test]
fn a_vm_returns_to_a_release_that_the_state_has_forgotten_until_its_next_change() {
    let mut fixture = updated_to(6);
    assert_eq!(fixture.state.release_of_runner(&id("db-0"), &db(1).runners[0]), None);

    assert_eq!(roll_back(&mut fixture, db(1)), Reply::Done);
    finish_rollout(&mut fixture);
    assert_runs(&fixture, 1);
    assert_eq!(fixture.state.release_of_runner(&id("db-0"), &db(1).runners[0]).unwrap().spec, Some(db(1)));

    fixture.declare(&[("db", VmSpec { priority: Priority::MAX, ..db(6) })]);
    finish_rollout(&mut fixture);
    assert_runs(&fixture, 1);

    fixture.declare(&[("db", db(7))]);
    finish_rollout(&mut fixture);
    assert_runs(&fixture, 7);
}

#[test]
fn a_repeated_request_changes_nothing_and_another_release_may_follow() {
    let mut fixture = updated_to(3);
    roll_back(&mut fixture, db(1));
    finish_rollout(&mut fixture);
    let rollout = fixture.state.rollout(&name()).cloned();
    roll_back(&mut fixture, db(1));
    assert_eq!(fixture.state.rollout(&name()).cloned(), rollout);

    for version in [2, 3] {
        roll_back(&mut fixture, db(version));
        finish_rollout(&mut fixture);
        assert_runs(&fixture, version);
    }
    assert_eq!(fixture.state.rollouts().count(), 0, "the declared release is no rollback");
}

#[test]
fn a_stopped_vm_starts_with_the_release_that_it_has_returned_to() {
    let mut fixture = updated_to(3);
    for version in [1, 3] {
        fixture.propose(Command::SetVmRunning { name: name(), running: false });
        fixture.report("db-0", InstancePhase::Stopped);
        assert_eq!(fixture.placement("db-0"), None);
        assert_eq!(roll_back(&mut fixture, db(version)), Reply::Done);

        fixture.propose(Command::SetVmRunning { name: name(), running: true });
        fixture.settle();
        assert_runs(&fixture, version);
    }
}

#[test]
fn the_release_of_a_failed_update_is_known_when_its_fix_arrives() {
    let mut fixture = updated_to(1);
    fixture.declare(&[("db", db(2))]);
    fixture.settle();
    fixture.declare(&[("db", db(3))]);

    let release = fixture.state.release_of_runner(&id("db-0"), &db(2).runners[0]).unwrap();
    assert_eq!((release.spec, release.origin.is_some()), (Some(db(2)), true));
}

#[test]
fn a_release_is_refused_if_it_is_invalid_or_another_vm_has_its_runner() {
    let mut fixture = updated_to(2);
    fixture.declare(&[("db", db(2)), ("other", db(1))]);
    assert_refused(&roll_back(&mut fixture, db(1)), &["other"]);
    assert_refused(&roll_back(&mut fixture, VmSpec { vcpus: 0, ..db(3) }), &["vcpus"]);
}
