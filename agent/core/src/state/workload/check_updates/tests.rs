use blixard_model::command::{Command, InstancePhase, Reply};
use blixard_model::health::Health;
use blixard_model::manifest::UpdatePolicy;
use blixard_model::unit::{Observed, ObservedVm, UnitChange, UnitPhase, Unready};

use super::*;
use crate::reconcile::{KnownAttempts, reconcile, starting};
use crate::state::RolloutPhase;
use crate::state::tests::{Fixture, NEXT_BOOT, id, vm};

const REPLICAS: [&str; 2] = ["web-0", "web-1"];

fn checked(port: u16) -> VmSpec {
    VmSpec { ready: Some(format!("tcp://:{port}").parse().unwrap()), disk_mib: 10, ..vm("web", 2) }
}

fn running(spec: &VmSpec) -> Fixture {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", spec.clone())]);
    fixture.run();
    fixture
}

fn declare(fixture: &mut Fixture, spec: &VmSpec) {
    fixture.declare(&[("web", spec.clone())]);
    fixture.settle();
}

/// Returns for each replica whether it is placed with `spec`.
fn reached(fixture: &Fixture, spec: &VmSpec) -> [bool; 2] {
    REPLICAS.map(|name| fixture.placement(name).unwrap().matches_spec(&id(name), spec))
}

fn phase(fixture: &Fixture) -> Option<RolloutPhase> {
    fixture.state.rollout(&id("web-0").vm).map(|rollout| rollout.phase)
}

#[test]
fn a_changed_check_reaches_one_replica_first_whatever_the_policy() {
    let mut slower = checked(80);
    slower.checks.ready.timeout_seconds = 1.try_into().ok();
    let specs = [checked(81), VmSpec { live: checked(80).ready, ..checked(80) }, slower];

    for changed in specs {
        for policy in [UpdatePolicy::Rolling, UpdatePolicy::OnRestart, UpdatePolicy::Manual] {
            let changed = VmSpec { update_policy: Some(policy), ..changed.clone() };
            let mut fixture = running(&checked(80));
            declare(&mut fixture, &changed);
            assert_eq!(reached(&fixture, &changed), [true, false], "{changed:?}");

            (0..3).for_each(|_| fixture.run());
            assert_eq!((reached(&fixture, &changed), phase(&fixture)), ([true; 2], Some(RolloutPhase::Probation)));
        }
    }
}

#[test]
fn a_check_that_never_passes_is_rolled_back_soon_although_the_vm_has_volumes() {
    let mut fixture = running(&checked(80));
    let untouched = fixture.placement("web-1");
    declare(&mut fixture, &checked(81));
    fixture.run_after(50);
    assert_eq!(phase(&fixture), Some(RolloutPhase::Progressing));

    fixture.run_after(61);
    fixture.settle();
    assert_eq!((reached(&fixture, &checked(80)), phase(&fixture)), ([true; 2], Some(RolloutPhase::RollingBack)));
    assert_eq!(fixture.state.health(&id("web-0")), Some(Health::Reconfiguring));

    fixture.report("web-0", InstancePhase::Running);
    fixture.settle();
    assert_eq!((phase(&fixture), fixture.placement("web-1")), (Some(RolloutPhase::RolledBack), untouched));
}

#[test]
fn a_guest_that_awaits_a_new_check_does_not_outlive_the_reboot_of_its_host() {
    let mut fixture = running(&checked(80));
    declare(&mut fixture, &checked(81));
    assert_eq!(fixture.state.health(&id("web-0")), Some(Health::Reconfiguring));

    fixture.start_agent(fixture.placement("web-0").unwrap().node.0, NEXT_BOOT);
    assert_eq!(fixture.state.health(&id("web-0")), Some(Health::Starting));
}

#[test]
fn a_check_that_comes_with_new_runners_still_halts_for_volumes() {
    let mut fixture = running(&checked(80));
    declare(&mut fixture, &VmSpec { runners: vm("newer", 2).runners, ..checked(81) });
    fixture.report_exits("web-0", 3);
    fixture.settle();
    assert_eq!(phase(&fixture), Some(RolloutPhase::Halted));

    // The data has met the new runner, so a corrected check must not take it back either.
    declare(&mut fixture, &VmSpec { runners: vm("newer", 2).runners, ..checked(82) });
    fixture.report_exits("web-0", 6);
    fixture.settle();
    assert_eq!(phase(&fixture), Some(RolloutPhase::Halted));
}

#[test]
fn a_user_can_roll_back_a_changed_check_after_its_probation() {
    let mut fixture = running(&checked(80));
    let name = id("web-0").vm;
    let can_roll_back = |fixture: &Fixture| fixture.state.check_rollback(&name, &fixture.state.vm(&name).unwrap());
    assert!(can_roll_back(&fixture).is_err());

    declare(&mut fixture, &checked(81));
    (0..3).for_each(|_| fixture.run());
    fixture.run_after(400);
    assert_eq!((phase(&fixture), can_roll_back(&fixture)), (None, Ok(())));

    assert_eq!(fixture.propose(Command::ControlRollout { vm: name.clone(), back: true }), Reply::Done);
    (0..3).for_each(|_| fixture.run());
    assert_eq!((reached(&fixture, &checked(80)), phase(&fixture)), ([true; 2], Some(RolloutPhase::RolledBack)));
    assert!(can_roll_back(&fixture).is_err());
}

#[test]
fn a_check_that_changes_on_probation_is_rolled_out_too() {
    let newer = |port| VmSpec { runners: vm("newer", 2).runners, ..checked(port) };
    let mut fixture = running(&checked(80));
    declare(&mut fixture, &newer(80));
    (0..3).for_each(|_| fixture.run());
    assert_eq!(phase(&fixture), Some(RolloutPhase::Probation));

    declare(&mut fixture, &newer(81));
    assert_eq!(reached(&fixture, &newer(81)), [true, false]);
    fixture.run_after(61);
    (0..2).for_each(|_| fixture.run());
    assert_eq!(reached(&fixture, &newer(80)), [true; 2]);
}

#[test]
fn a_guest_is_neither_restarted_nor_killed_for_a_new_check_unless_it_has_restarted_since() {
    let timed = |port| VmSpec { start_timeout_seconds: 5.try_into().ok(), ..checked(port) };
    let mut fixture = running(&timed(80));
    fixture.report_restarts("web-0", 1);
    let before = fixture.placement("web-0").unwrap();
    declare(&mut fixture, &timed(81));
    // The host's count continues, and includes the restart from before the change.
    fixture.report_exits("web-0", 1);

    let unit = ObservedVm { phase: UnitPhase::Running, installed: Some(before.unit), restarts: 1, last_exit: None };
    let unready = Unready { why: "no response".to_owned(), was_ready: false, serves: None, is_unreached: false };
    let observed = Observed {
        armed: Some(before.epoch),
        vms: [(id("web-0"), unit)].into(),
        unready: [(id("web-0"), unready)].into(),
        ..Observed::default()
    };
    let actions = reconcile(before.node, &fixture.state, &observed, &KnownAttempts::default());
    let is_in_place = |change: &UnitChange| matches!(change, UnitChange::UpdateVm(..) | UnitChange::RecordRunner(..));
    assert!(actions.iter().all(|action| is_in_place(&action.change)), "{actions:?}");
    assert_eq!(starting(before.node, &fixture.state, &observed)[&id("web-0")], None);

    fixture.report_exits("web-0", 2);
    assert!(starting(before.node, &fixture.state, &observed)[&id("web-0")].is_some());
}

#[test]
fn an_unready_guest_is_not_killed_for_another_check_that_fails_too() {
    let timed = |port| VmSpec { start_timeout_seconds: 5.try_into().ok(), ..checked(port) };
    let mut fixture = running(&timed(80));
    fixture.report("web-0", InstancePhase::Unready);
    let before = fixture.placement("web-0").unwrap();
    declare(&mut fixture, &timed(81));
    assert_eq!(
        (reached(&fixture, &timed(81)), fixture.state.health(&id("web-0"))),
        ([true, false], Some(Health::Starting))
    );

    let unready = Unready { why: "no response".to_owned(), was_ready: false, serves: None, is_unreached: false };
    let observed = Observed { unready: [(id("web-0"), unready)].into(), ..Observed::default() };
    assert_eq!(starting(before.node, &fixture.state, &observed)[&id("web-0")], None);

    fixture.run_after(61);
    assert_eq!(phase(&fixture), Some(RolloutPhase::RollingBack));
}
