//! Examples of the scheduler's decisions about standbys. The fixture also reloads the state after each entry.

use blixard_model::command::{Command, InstancePhase, NodeInfo, Reply, VolumeDirectory};
use blixard_model::manifest::VmSpec;
use blixard_model::replication::{CopyReport, CopyState};
use blixard_model::types::{Availability, Failover, NodeId, Resources};
use blixard_model::unit::Observed;

use crate::predict::forecast::{DrainOutcome, DrainedVolumes, Forecast};
use crate::predict::plan::{PlannedAction, plan};
use crate::reconcile::should_reboot;
use crate::schedule::maintenance::reboots;
use crate::schedule::{DrainWait, DrainWaits, Pass};
use crate::state::tests::{Fixture, NEXT_BOOT, db, id, manifest, node_info, register, vm};

/// Returns three servers of which only two have capacity, with `db-0` on the first and its copy on the second.
fn two_data_hosts() -> Fixture {
    let mut fixture = Fixture::of_nodes(3);
    fixture.propose(register(3, NodeInfo { resources: Resources::default(), ..node_info() }));
    fixture.start_db(&db(2));
    fixture
}

fn drain_wait(fixture: &Fixture) -> Option<DrainWait> {
    DrainWaits::new(&fixture.state, fixture.later().into()).of(&id("db-0"))
}

fn failover(fixture: &Fixture) -> Failover {
    fixture.placement("db-0").unwrap().unit.failover
}

#[test]
fn a_standby_reserves_what_the_instance_needs_for_a_failover() {
    let mut fixture = two_data_hosts();
    assert_eq!((fixture.standby().node, fixture.state.used(NodeId(2))), (NodeId(2), fixture.state.request(&db(2))));
    fixture.report_copy(1, CopyReport::InSync);
    fixture.declare(&[("db", db(2)), ("web", vm("web", 8))]);
    fixture.run();
    assert_eq!(fixture.state.placed_on(NodeId(2)).count(), 3);
    fixture.lose_node(1);
    fixture.settle();
    assert_eq!(fixture.node_of("db-0"), None, "the copy is not sealed");
    fixture.report_copy(2, CopyReport::Sealed);
    fixture.settle();
    assert_eq!((fixture.node_of("db-0"), fixture.standby().node), (Some(2), NodeId(1)));
}

#[test]
fn without_a_host_that_fits_there_is_no_standby() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.set_node(2, Availability::Cordoned);
    fixture.start_db(&db(2));
    assert_eq!(fixture.state.standby(&id("db-0")), None);
    fixture.set_node(2, Availability::Active);
    fixture.settle();
    assert_eq!(fixture.standby().node, NodeId(2));
}

#[test]
fn an_unreachable_standby_is_replaced_after_its_timeout_unless_the_primary_is_unreachable_too() {
    let mut fixture = Fixture::with_replica(3);
    fixture.report_copy(1, CopyReport::Invalidate);
    fixture.set_alive(2, false);
    fixture.run_after(299);
    assert_eq!(fixture.standby().node, NodeId(2));
    fixture.set_alive(1, false);
    fixture.run_after(300);
    assert_eq!(fixture.standby().node, NodeId(2));
    fixture.set_alive(1, true);
    fixture.run_after(300);
    assert_eq!((fixture.standby().node, fixture.state.used(NodeId(2))), (NodeId(3), Resources::default()));
}

#[test]
fn an_instance_without_a_current_copy_waits_for_its_host() {
    let mut fixture = Fixture::with_db(3, &db(2));
    fixture.lose_node(1);
    fixture.report_copy(2, CopyReport::Sealed);
    fixture.settle();
    assert_eq!(fixture.node_of("db-0"), None);
    fixture.set_alive(1, true);
    fixture.arm(1);
    fixture.settle();
    assert_eq!(fixture.node_of("db-0"), Some(1));
}

#[test]
fn manual_failover_waits_for_the_confirmation() {
    let mut fixture = Fixture::with_db(3, &VmSpec { failover: Failover::Manual, ..db(2) });
    fixture.report_copy(1, CopyReport::InSync);
    fixture.lose_node(1);
    fixture.settle();
    assert_eq!(fixture.node_of("db-0"), Some(1));
    fixture.propose(Command::ConfirmDead { node: NodeId(1), abandon_volumes: true });
    fixture.report_copy(2, CopyReport::Sealed);
    fixture.settle();
    assert_eq!((fixture.node_of("db-0"), fixture.standby().node), (Some(2), NodeId(1)), "nothing was abandoned");
}

#[test]
fn a_drain_waits_for_the_replica_and_then_swaps_the_roles() {
    let mut fixture = two_data_hosts();
    let outcome = |fixture: &Fixture| fixture.drain_outcomes(1, DrainedVolumes::Stay).remove(0).1;
    assert_eq!(outcome(&fixture), DrainOutcome::MovesWithVolumes(NodeId(2)));
    fixture.set_node(1, Availability::Draining);
    fixture.settle();
    assert_eq!(drain_wait(&fixture), Some(DrainWait::Copy));
    fixture.report_copy(1, CopyReport::InSync);
    assert_eq!(outcome(&fixture), DrainOutcome::Moves(NodeId(2)));
    fixture.settle();
    fixture.stop_and_seal();
    fixture.report_copy(2, CopyReport::Installed);
    fixture.settle();
    assert_eq!((fixture.node_of("db-0"), fixture.standby().node), (Some(2), NodeId(1)));
    assert_eq!(fixture.standby().reserved, fixture.state.request(&db(2)));
}

#[test]
fn a_drain_moves_unreplicated_volumes_only_on_request() {
    let mut fixture = Fixture::with_db(3, &db(1));
    fixture.set_node(1, Availability::Draining);
    fixture.settle();
    assert_eq!((fixture.state.standby(&id("db-0")), drain_wait(&fixture)), (None, Some(DrainWait::NoHost)));
    fixture.propose(Command::DrainVolumes { node: Some(NodeId(1)) });
    fixture.settle();
    fixture.report_copy(1, CopyReport::Precopied);
    fixture.settle();
    fixture.report("db-0", InstancePhase::Stopped);
    fixture.set_alive(2, false);
    fixture.settle();
    fixture.set_alive(2, true);
    fixture.report_copy(1, CopyReport::InSync);
    fixture.report_copy(2, CopyReport::Sealed);
    fixture.settle();
    assert_eq!((fixture.node_of("db-0"), fixture.state.standby(&id("db-0"))), (Some(2), None));
}

#[test]
fn a_drain_with_volumes_goes_as_planned_although_its_eviction_waits_for_a_runner() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.set_node(2, Availability::Cordoned);
    fixture.set_node(3, Availability::Cordoned);
    fixture.start_db(&db(1));
    fixture.declare(&[("db", db(1)), ("web", vm("web", 1))]);
    fixture.run();
    fixture.set_node(2, Availability::Active);
    fixture.set_node(3, Availability::Active);
    let outcomes = fixture.drain_outcomes(1, DrainedVolumes::Move);
    let planned: Vec<_> = outcomes.iter().map(|(_, outcome)| outcome.target()).collect();

    fixture.set_node(1, Availability::Draining);
    fixture.propose(Command::DrainVolumes { node: Some(NodeId(1)) });
    let mut pass = Pass::at(fixture.later());
    while !pass.is_finished() {
        for decision in pass.decide(&fixture.state, usize::MAX) {
            if matches!(decision, Command::Unplace { .. }) {
                pass.postpone(&fixture.state, &decision);
            } else {
                fixture.decide(decision);
            }
        }
    }
    fixture.settle();

    assert_eq!(planned, [Some(fixture.standby().node), fixture.state.instances()[&id("web-0")].next_node()]);
}

#[test]
fn a_rolling_reboot_of_two_data_hosts_moves_the_instance_there_and_back() {
    let mut fixture = two_data_hosts();
    fixture.propose(Command::BeginReboots { nodes: [NodeId(1), NodeId(2)].into() });
    for (from, to) in [(1, 2), (2, 1)] {
        let decision = reboots::next(&fixture.state, NodeId(3), |_| true, fixture.later());
        assert_eq!(decision, Some(Command::RebootNode { node: NodeId(from) }));
        fixture.decide(decision.unwrap());
        fixture.settle();
        assert_eq!(drain_wait(&fixture), Some(DrainWait::Copy));
        fixture.report_copy(from, CopyReport::InSync);
        fixture.settle();
        fixture.stop_and_seal();
        fixture.report_copy(to, CopyReport::Installed);
        assert!(fixture.state.has_current_copy(&id("db-0")), "the roles swap in sync");
        // The guest writes while its standby reboots.
        fixture.report_copy(to, CopyReport::Invalidate);
        fixture.start_agent(from, NEXT_BOOT);
        fixture.arm(from);
        fixture.run();
        assert_eq!(fixture.node_of("db-0"), Some(to));
    }
    assert_eq!(fixture.state.rolling_reboot(), None);
}

#[test]
fn a_rolling_reboot_neither_times_out_nor_reboots_while_volumes_are_copied() {
    let mut fixture = Fixture::with_db(3, &db(1));
    let node = NodeId(1);
    fixture.propose(Command::BeginReboots { nodes: [node].into() });
    fixture.propose(Command::DrainVolumes { node: None });
    fixture.decide(Command::RebootNode { node });
    fixture.settle();
    fixture.report_copy(1, CopyReport::Precopied);
    fixture.settle();
    fixture.report("db-0", InstancePhase::Stopped);
    // Each entry takes a second.
    fixture.index += 3_600;
    let next_steps = |fixture: &Fixture| {
        let decision = reboots::next(&fixture.state, NodeId(3), |_| true, fixture.later());
        (decision, should_reboot(node, &fixture.state, &[], &Observed::default()))
    };
    assert_eq!(next_steps(&fixture), (None, false));
    fixture.report_copy(1, CopyReport::InSync);
    assert_eq!(next_steps(&fixture), (None, false), "the copy is usable only while the primary's relay is connected");
    fixture.settle();
    fixture.report_copy(fixture.standby().node.0, CopyReport::Sealed);
    fixture.run();
    assert_eq!(fixture.node_of("db-0"), Some(2));
    assert_eq!(next_steps(&fixture), (None, true));
}

#[test]
fn switching_replication_restarts_the_instance_once_as_planned() {
    let mut fixture = Fixture::with_db(3, &db(1));
    for (copies, expected) in [(2, Failover::Automatic), (1, Failover::Manual)] {
        let mut future = Forecast::new(fixture.state.clone(), fixture.index, fixture.now());
        future.apply(manifest(&[("db", db(copies))])).unwrap();
        future.settle().unwrap();
        assert_eq!(future.state().running_placement(&id("db-0")).unwrap().unit.failover, expected);
        fixture.declare(&[("db", db(copies))]);
        fixture.settle();
        fixture.report("db-0", InstancePhase::Stopped);
        fixture.run();
        let placement = fixture.placement("db-0");
        fixture.run_after(3_600);
        fixture.settle();
        assert_eq!((fixture.placement("db-0"), failover(&fixture)), (placement, expected));
        assert_eq!(fixture.state.standby(&id("db-0")).is_some(), copies == 2);
    }
}

#[test]
fn switching_replication_needs_no_restart_with_manual_failover() {
    let spec = |copies| VmSpec { failover: Failover::Manual, ..db(copies) };
    let mut fixture = Fixture::with_db(3, &spec(1));
    assert_eq!(plan(&fixture.state, &manifest(&[("db", spec(2))])).unwrap()[0].action, PlannedAction::Update);
    fixture.declare(&[("db", spec(2))]);
    fixture.settle();
    assert!(!fixture.is_db_stopping());
    assert_eq!((fixture.standby().copy, failover(&fixture)), (CopyState::OutOfSync, Failover::Manual));
}

#[test]
fn a_move_stops_the_instance_within_the_disruption_budget_unless_it_is_forced() {
    let mut fixture = Fixture::with_db(3, &VmSpec { runners: vm("db", 2).runners, ..db(1) });
    fixture.report("db-1", InstancePhase::Unready);
    assert_eq!(fixture.move_db(3), Reply::Done);
    fixture.report_copy(1, CopyReport::InSync);
    fixture.settle();
    assert!(!fixture.is_db_stopping());

    let mut forced = fixture.clone();
    forced.propose(Command::MoveVolumes { instance: id("db-0"), to: NodeId(3), force: true, bandwidth_mib: None });
    fixture.report("db-1", InstancePhase::Running);
    for mut fixture in [forced, fixture] {
        fixture.settle();
        assert!(fixture.is_db_stopping());
    }
}

#[test]
fn a_stopped_instance_moves_without_starting() {
    let mut fixture = Fixture::with_db(3, &db(1));
    fixture.propose(Command::SetVmRunning { name: id("db-0").vm, running: false });
    fixture.move_db(3);
    fixture.report_copy(1, CopyReport::InSync);
    fixture.stop_and_seal();
    assert_eq!((fixture.node_of("db-0"), fixture.state.volumes_on(&id("db-0"))), (None, Some(NodeId(3))));
}

#[test]
fn an_instance_starts_on_its_primary_again_if_the_target_of_its_move_fails() {
    let mut fixture = Fixture::with_db(3, &db(1));
    fixture.move_db(2);
    fixture.report_copy(1, CopyReport::InSync);
    fixture.settle();
    fixture.report("db-0", InstancePhase::Stopped);
    fixture.set_alive(2, false);
    fixture.settle();
    assert_eq!((fixture.node_of("db-0"), fixture.state.standby(&id("db-0"))), (Some(1), None));
}

#[test]
fn an_instance_starts_on_its_primary_again_if_its_replica_is_not_sealed_in_time() {
    let mut fixture = Fixture::with_replica(3);
    let failure = || CopyReport::Failed("the target has not closed its copy".to_owned());
    fixture.move_db(2);
    fixture.settle();
    fixture.report_copy(1, failure());
    assert!(fixture.standby().handover.is_some(), "the instance has not stopped yet");
    fixture.report("db-0", InstancePhase::Stopped);
    fixture.settle();
    assert_eq!(fixture.node_of("db-0"), None);
    fixture.report_copy(1, failure());
    fixture.settle();
    assert_eq!((fixture.node_of("db-0"), fixture.standby().copy), (Some(1), CopyState::InSync));
}

#[test]
fn a_forced_move_waits_for_the_seal_however_long_that_takes() {
    let mut fixture = Fixture::with_replica(3);
    fixture.propose(Command::MoveVolumes { instance: id("db-0"), to: NodeId(2), force: true, bandwidth_mib: None });
    fixture.settle();
    fixture.report("db-0", InstancePhase::Stopped);
    fixture.report_copy(1, CopyReport::Failed("the target has not closed its copy".to_owned()));
    fixture.settle();
    assert_eq!(fixture.node_of("db-0"), None);
}

#[test]
fn a_standby_that_stays_faulty_is_replaced_and_does_not_hold_up_a_drain() {
    let mut fixture = Fixture::with_db(3, &db(2));
    fixture.report_copy(1, CopyReport::Faulty(true));
    let plan = |fixture: &Fixture| fixture.drain_outcomes(1, DrainedVolumes::Stay).remove(0).1;
    assert!(plan(&fixture).is_down());
    fixture.report_copy(1, CopyReport::Faulty(false));
    assert!(!plan(&fixture).is_down());
    fixture.run_after(400);
    assert_eq!(fixture.standby().node, NodeId(2));
    fixture.report_copy(1, CopyReport::Faulty(true));
    fixture.run_after(400);
    assert_eq!((fixture.standby().node, fixture.standby().faulty_since), (NodeId(3), None));
}

#[test]
fn an_instance_that_restarts_during_its_move_does_not_wait_for_the_copy() {
    let mut fixture = Fixture::with_db(2, &db(1));
    fixture.propose(Command::MoveVolumes { instance: id("db-0"), to: NodeId(2), force: false, bandwidth_mib: None });
    fixture.propose(Command::Restart { instance: id("db-0"), force: false });
    fixture.report("db-0", blixard_model::command::InstancePhase::Stopped);
    fixture.settle();
    assert_eq!(fixture.node_of("db-0"), Some(1));
    assert!(fixture.standby().handover.is_some(), "the move continues");
}

#[test]
fn a_copy_that_a_former_standby_has_set_aside_does_not_keep_it_from_being_chosen_again() {
    for (name, is_chosen) in [("db-0.given-up-1", true), ("other-0.given-up-1", false)] {
        let mut fixture = Fixture::of_nodes(2);
        let small = Resources { disk_mib: 150, ..node_info().resources };
        fixture.propose(register(2, NodeInfo { resources: small, ..node_info() }));
        let directory = VolumeDirectory { name: name.to_owned(), size_mib: 100, ..VolumeDirectory::default() };
        fixture.propose(Command::ReportVolumes { node: NodeId(2), directories: vec![directory] });
        fixture.start_db(&db(2));
        assert_eq!(fixture.state.standby(&id("db-0")).is_some(), is_chosen, "{name}");
    }
}
