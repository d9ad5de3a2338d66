//! Examples of each rule of the handover. `tests/replication/migration` checks their combinations.

use blixard_model::command::{Command, InstancePhase};
use blixard_model::migration::MigrationStep;
use blixard_model::replication::CopyReport;
use blixard_model::types::Availability;

use super::*;
use crate::reconcile::migration_orders;
use crate::state::InitialNode;
use crate::state::tests::{DB, Fixture, assert_refused, db, id, vm};

const UNDECIDED: [AttemptPhase; 3] = [AttemptPhase::Checking, AttemptPhase::Preparing, AttemptPhase::Copying];

/// Returns three nodes, with `db-0` on its way from the first to the second.
fn migrating(phase: AttemptPhase) -> Fixture {
    let mut fixture = Fixture::with_mobile_db(3, &vm("db", 1));
    fixture.migrate_until(if phase == AttemptPhase::Aborting { AttemptPhase::Copying } else { phase });
    if phase == AttemptPhase::Aborting {
        fixture.migrate(DB, 1);
    }
    fixture
}

fn copying_replica() -> Fixture {
    let mut fixture = Fixture::with_mobile_db(3, &db(2));
    fixture.migrate_until(AttemptPhase::Copying);
    fixture
}

fn failed() -> MigrationReport {
    MigrationReport::Failed(MigrationFailure::TimedOut)
}

fn abort(fixture: &mut Fixture) {
    fixture.decide(Command::DecideMigration {
        instance: id(DB),
        decision: MigrationDecision::Abort(MigrationFailure::TimedOut),
    });
}

fn start(fixture: &mut Fixture, generation: u64, to: u64) -> Reply {
    let decision = MigrationDecision::Start { generation: Generation(generation), to: NodeId(to) };
    fixture.decide(Command::DecideMigration { instance: id(DB), decision })
}

fn refusal(why: MigrationRefusal) -> Reply {
    Reply::Refusal(Box::new(refuse(&id(DB), why)))
}

fn step(fixture: &Fixture, node: u64) -> Option<MigrationStep> {
    let view = fixture.state.assignment(NodeId(node), fixture.index).state().unwrap();
    migration_orders(NodeId(node), &view).remove(&id(DB)).map(|order| order.step)
}

fn used_cpus(fixture: &Fixture) -> [u32; 2] {
    [1, 2].map(|node| fixture.state.used(NodeId(node)).cpus)
}

#[test]
fn the_placement_moves_only_when_the_target_has_received_the_guest() {
    let mut fixture = migrating(AttemptPhase::Copying);
    let before = fixture.placement(DB).unwrap();
    let migration = fixture.migration();
    assert_eq!((before.node, migration.booted.as_ref()), (NodeId(1), Some(&before.unit.runner)));
    fixture.report_migration(2, MigrationReport::Received);
    let after = fixture.placement(DB).unwrap();
    assert_eq!((after.node, after.epoch, after.unit.generation), (NodeId(2), migration.epoch, Generation(2)));
    assert_eq!((after.phase, after.phase_since), (InstancePhase::Running, before.phase_since), "the guest stays ready");
    fixture.advance_migration(None);
    let last = fixture.state.last_migration(&id(DB));
    assert_eq!(last, Some(&MigrationOutcome::Completed { pause_ms: Some(40), total_ms: 4_000 }));
    assert!(!fixture.state.is_migrating(&id(DB)));
}

#[test]
fn each_host_finds_the_order_of_each_phase_in_its_assignment() {
    let steps = |phase| [1, 2, 3].map(|node| step(&migrating(phase), node));
    let receive = |is_ready| Some(MigrationStep::Receive { from: NodeId(1), is_ready });
    let address = "10.0.1.1:7424".parse().unwrap();
    let policy = vm("db", 1).migration;
    let send = MigrationStep::Send { to: NodeId(2), address, policy, bandwidth_mib: None };
    assert_eq!(steps(AttemptPhase::Checking), [Some(MigrationStep::Check), None, None]);
    assert_eq!(steps(AttemptPhase::Preparing), [None, receive(false), None]);
    assert_eq!(steps(AttemptPhase::Copying), [Some(send), receive(true), None]);
    assert_eq!(steps(AttemptPhase::Aborting), [Some(MigrationStep::Release), None, None]);
    assert_eq!(steps(AttemptPhase::Activating), [None, Some(MigrationStep::Activate { is_installed: true }), None]);
}

#[test]
fn a_report_counts_only_from_the_host_and_in_the_phase_and_attempt_that_await_it() {
    let checked = MigrationReport::Checked(vm("db", 1).runners[0].clone());
    let activated = MigrationReport::Activated { pause_ms: None };
    let awaited = [
        (AttemptPhase::Checking, 1, checked),
        (AttemptPhase::Preparing, 2, MigrationReport::Ready),
        (AttemptPhase::Copying, 2, MigrationReport::Received),
        (AttemptPhase::Aborting, 1, MigrationReport::Released),
        (AttemptPhase::Activating, 2, activated),
    ];
    let reports: Vec<_> = awaited.iter().map(|(.., report)| report.clone()).chain([failed()]).collect();
    for (phase, sender, next) in awaited {
        let fixture = migrating(phase);
        let current = fixture.migration().attempt;
        for (node, attempt) in [1, 2, 3].into_iter().flat_map(|node| [(node, current), (node, Attempt(current.0 - 1))])
        {
            for report in reports.iter().cloned() {
                let is_failure = report == failed() && node != 3 && UNDECIDED.contains(&phase);
                let counts = attempt == current && (is_failure || (node, &report) == (sender, &next));
                let command = Command::ReportMigration { node: NodeId(node), instance: id(DB), attempt, report };
                let mut after = fixture.clone();
                assert_eq!(after.propose(command.clone()), Reply::Done);
                assert_eq!(after.state.instances != fixture.state.instances, counts, "{phase:?}: {command:?}");
            }
        }
    }
}

#[test]
fn an_abort_and_a_handover_exclude_each_other_by_their_order() {
    let aborts: [fn(&mut Fixture); 4] = [
        abort,
        |fixture| fixture.report_migration(1, failed()),
        |fixture| fixture.report_migration(2, failed()),
        |fixture| drop(fixture.propose(Command::Restart { instance: id(DB), force: true })),
    ];
    for abort in aborts {
        let mut early = migrating(AttemptPhase::Copying);
        let mut late = migrating(AttemptPhase::Activating);
        abort(&mut early);
        early.report_migration(2, MigrationReport::Received);
        assert_eq!((early.node_of(DB), early.migration_phase()), (Some(1), Some(AttemptPhase::Aborting)));
        abort(&mut late);
        assert_eq!((late.node_of(DB), late.migration_phase()), (Some(2), Some(AttemptPhase::Activating)));
        assert_eq!((step(&late, 1), late.migration_failure()), (None, None));
    }
}

#[test]
fn a_cancellation_waits_for_the_source_only_if_that_may_be_sending() {
    for (phase, after) in UNDECIDED.into_iter().zip([None, None, Some(AttemptPhase::Aborting)]) {
        let mut fixture = migrating(phase);
        assert_eq!(fixture.migrate(DB, 1), Reply::Done);
        assert_eq!(
            (fixture.migration_phase(), fixture.migration_failure()),
            (after, Some(MigrationFailure::Cancelled))
        );
        fixture.advance_migration(None);
        fixture.settle();
        let placement = fixture.placement(DB).unwrap();
        assert_eq!((placement.node, placement.unit.generation, placement.stopping), (NodeId(1), Generation(1), false));
        assert!(!fixture.state.is_migrating(&id(DB)));
    }
}

#[test]
fn the_target_is_reserved_from_the_start_until_the_decision() {
    let phases = UNDECIDED.into_iter().chain([AttemptPhase::Aborting, AttemptPhase::Activating]);
    let used: Vec<_> = phases.map(|phase| used_cpus(&migrating(phase))).collect();
    assert_eq!(used, [[1, 1], [1, 1], [1, 1], [1, 0], [0, 1]]);
    assert_eq!(used_cpus(&copying_replica()), [1, 1], "the standby's reservation covers the guest");
}

#[test]
fn no_other_instance_takes_the_reservation_on_the_target() {
    let mut fixture = Fixture::with_mobile_db(2, &vm("db", 1));
    fixture.migrate_until(AttemptPhase::Copying);
    fixture.declare(&[("db", vm("db", 1)), ("web", vm("web", 8))]);
    fixture.settle();
    assert_eq!(fixture.state.placed_on(NodeId(2)).count(), 3);
    fixture.advance_migration(None);
    assert_eq!((fixture.node_of(DB), used_cpus(&fixture)), (Some(2), [3, 4]));
}

#[test]
fn a_target_that_has_become_unavailable_gets_no_handover() {
    let faults: [fn(&mut Fixture); 4] = [
        |fixture| fixture.set_alive(2, false),
        |fixture| fixture.set_node(2, Availability::Draining),
        |fixture| drop(fixture.arm(2)),
        |fixture| {
            fixture.lose_node(2);
            fixture.set_alive(2, true);
        },
    ];
    for fault in faults {
        let mut fixture = migrating(AttemptPhase::Copying);
        fault(&mut fixture);
        fixture.report_migration(2, MigrationReport::Received);
        assert_eq!(
            (fixture.node_of(DB), fixture.migration_failure()),
            (Some(1), Some(MigrationFailure::TargetUnavailable))
        );
        assert_eq!(step(&fixture, 1), Some(MigrationStep::Release));
    }
}

#[test]
fn the_loss_of_the_source_ends_the_migration_without_a_handover() {
    let mut fixture = migrating(AttemptPhase::Copying);
    let node = NodeId(2);
    let attempt = fixture.migration().attempt;
    fixture.lose_node(1);
    fixture.propose(Command::ReportMigration { node, instance: id(DB), attempt, report: MigrationReport::Received });
    assert_eq!((fixture.node_of(DB), step(&fixture, 2), used_cpus(&fixture)), (None, None, [0, 0]));
    fixture.settle();
    assert_eq!(fixture.placement(DB).unwrap().unit.generation, Generation(3), "the target has stopped generation 2");
}

#[test]
fn each_attempt_has_a_generation_of_its_own() {
    let mut fixture = migrating(AttemptPhase::Preparing);
    let first = fixture.migration();
    abort(&mut fixture);
    fixture.migrate_until(AttemptPhase::Checking);
    assert_eq!([first.generation, fixture.migration().generation], [Generation(2), Generation(3)]);
    assert_ne!(first.attempt, fixture.migration().attempt);
}

#[test]
fn the_handover_promotes_the_copy() {
    let mut fixture = copying_replica();
    fixture.report_migration(2, MigrationReport::Received);
    assert_eq!((fixture.state.volumes_on(&id(DB)), fixture.standby().node), (Some(NodeId(2)), NodeId(1)));
    assert_eq!(step(&fixture, 2), Some(MigrationStep::Activate { is_installed: false }));
    fixture.report_copy(2, CopyReport::Installed);
    assert_eq!(step(&fixture, 2), Some(MigrationStep::Activate { is_installed: true }));
}

#[test]
fn a_copy_that_was_out_of_sync_in_between_gets_no_handover() {
    let mut fixture = copying_replica();
    fixture.report_copy(1, CopyReport::Invalidate);
    fixture.report_copy(1, CopyReport::InSync);
    fixture.report_migration(2, MigrationReport::Received);
    assert_eq!((fixture.node_of(DB), fixture.migration_failure()), (Some(1), Some(MigrationFailure::CopyOutOfSync)));
    assert_eq!(fixture.state.volumes_on(&id(DB)), Some(NodeId(1)));
}

#[test]
fn an_abort_ends_the_attempt_of_a_copy_that_may_be_sealed() {
    let mut fixture = copying_replica();
    let attempt = fixture.standby().attempt;
    abort(&mut fixture);
    fixture.advance_migration(None);
    assert_eq!((fixture.standby().copy, fixture.standby().handover), (CopyState::OutOfSync, None));
    assert_ne!(fixture.standby().attempt, attempt);
}

#[test]
fn a_failure_drops_the_copy_that_was_made_for_the_move() {
    let mut fixture = Fixture::with_mobile_db(2, &db(1));
    fixture.migrate(DB, 2);
    fixture.report_copy(1, CopyReport::InSync);
    fixture.settle();
    fixture.report_migration(1, failed());
    fixture.settle();
    assert_eq!((fixture.state.standby(&id(DB)), fixture.is_db_stopping(), used_cpus(&fixture)), (None, false, [1, 0]));
}

#[test]
fn a_request_that_ends_with_a_stop_does_not_move_the_next_boot() {
    let mut fixture = copying_replica();
    fixture.propose(Command::Restart { instance: id(DB), force: true });
    assert_eq!((fixture.migration_failure(), fixture.standby().handover), (Some(MigrationFailure::Stopped), None));
    let mut fixture = copying_replica();
    fixture.lose_node(1);
    assert_eq!((fixture.standby().copy, fixture.standby().handover), (CopyState::InSync, None));
    let mut fixture = Fixture::with_mobile_db(2, &db(1));
    fixture.migrate(DB, 2);
    fixture.propose(Command::Restart { instance: id(DB), force: true });
    fixture.report(DB, InstancePhase::Stopped);
    fixture.run();
    assert_eq!((fixture.node_of(DB), fixture.state.standby(&id(DB))), (Some(1), None));
}

#[test]
fn a_request_is_idempotent_and_excludes_others() {
    let mut fixture = migrating(AttemptPhase::Copying);
    let migration = fixture.migration();
    assert_eq!(fixture.migrate(DB, 2), Reply::Done);
    assert_eq!(fixture.migrate(DB, 3), refusal(MigrationRefusal::InProgress));
    assert_eq!(fixture.migration(), migration);
    assert_eq!(migrating(AttemptPhase::Aborting).migrate(DB, 2), refusal(MigrationRefusal::InProgress));
    assert_eq!(migrating(AttemptPhase::Activating).migrate(DB, 1), refusal(MigrationRefusal::InProgress));
}

#[test]
fn a_request_requires_a_running_instance_and_another_open_host() {
    let mut fixture = Fixture::with_mobile_db(2, &vm("db", 1));
    assert_refused(&fixture.migrate(DB, 1), &["already", "node1"]);
    fixture.set_node(2, Availability::Cordoned);
    assert_refused(&fixture.migrate(DB, 2), &["node2", "cordoned"]);
    assert!(!fixture.state.is_migrating(&id(DB)));
    fixture.propose(Command::Restart { instance: id(DB), force: true });
    assert_eq!(fixture.migrate(DB, 2), refusal(MigrationRefusal::NotRunning));
}

#[test]
fn a_start_that_was_decided_for_an_earlier_state_is_refused() {
    let mut fixture = Fixture::with_mobile_db(3, &vm("db", 1));
    let stale = refusal(MigrationRefusal::Stale);
    assert_eq!(start(&mut fixture, 2, 2), stale, "another generation");
    assert_eq!(start(&mut fixture, 1, 1), stale, "the instance is there already");
    fixture.migrate(DB, 3);
    assert_eq!(start(&mut fixture, 1, 2), stale, "a user has requested another target");
    assert_eq!(start(&mut fixture, 1, 3), Reply::Done);
    assert_eq!(start(&mut fixture, 1, 3), stale, "it has started");
    let mut fixture = Fixture::with_mobile_db(3, &db(2));
    assert_eq!(start(&mut fixture, 1, 3), stale, "the copy is elsewhere");
    fixture.report_copy(1, CopyReport::Invalidate);
    assert_eq!(start(&mut fixture, 1, 2), stale, "the copy is out of sync");
}

#[test]
fn an_update_waits_for_the_end_of_a_migration() {
    let mut fixture = migrating(AttemptPhase::Copying);
    fixture.declare(&[("db", vm("next", 1))]);
    fixture.settle();
    let place = Command::Place { instance: id(DB), node: NodeId(1), generation: Generation(3) };
    assert_eq!(fixture.decide(place), refusal(MigrationRefusal::InProgress));
    fixture.advance_migration(None);
    fixture.settle();
    let placement = fixture.placement(DB).unwrap();
    assert_eq!((placement.node, &placement.unit.runner), (NodeId(2), &vm("next", 1).runners[0]));
}

#[test]
fn a_recovered_cluster_forgets_its_migrations() {
    let mut fixture = migrating(AttemptPhase::Copying);
    fixture.begin_epoch(InitialNode::Survivor(NodeId(1))).unwrap();
    assert_eq!((fixture.state.instances[&id(DB)].migrations(), used_cpus(&fixture)[1]), (None, 0));
}
