//! Examples of the scheduler's decisions about migrations.

use std::num::NonZeroU16;

use blixard_model::command::{InstancePhase, NodeInfo, Reply};
use blixard_model::manifest::{MigrationPolicy, VmSpec};
use blixard_model::migration::{Blocker, HostCpu, MigrationReport};
use blixard_model::replication::CopyReport;
use blixard_model::types::{Availability, NodeName, Timestamp};

use super::*;
use crate::predict::forecast::{DrainOutcome, DrainedVolumes};
use crate::schedule::maintenance::reboots;
use crate::schedule::{DrainWaits, schedule};
use crate::state::tests::{DB, Fixture, TERM, db, id, register, relay_host, vm};

fn mobile(nodes: u64) -> Fixture {
    Fixture::with_mobile_db(nodes, &vm("db", 1))
}

fn with_mode(live: LiveMode) -> VmSpec {
    VmSpec { migration: MigrationPolicy { live, ..MigrationPolicy::default() }, ..vm("db", 1) }
}

fn drain(fixture: &mut Fixture, mode: LiveMode) {
    fixture.propose(Command::DrainLive { node: Some(NodeId(1)), mode });
    fixture.set_node(1, Availability::Draining);
}

fn drain_wait(fixture: &Fixture) -> Option<DrainWait> {
    DrainWaits::new(&fixture.state, fixture.later().into()).of(&id(DB))
}

fn name(node: u64) -> NodeName {
    format!("node{node}").parse().unwrap()
}

/// Returns the source and the target of each migration.
fn routes(fixture: &Fixture) -> Vec<(u64, u64)> {
    let all = fixture.state.instances().keys().filter_map(|id| fixture.state.migration(id));
    all.map(|migration| (migration.from.0, migration.to.0)).collect()
}

/// Asserts that the scheduler waits until `delay_ms` after `since`, and applies what it decides then.
fn assert_waits(fixture: &mut Fixture, since: Timestamp, delay_ms: u64) {
    let due = Timestamp(since.0 + delay_ms);
    assert_eq!(schedule(&fixture.state, Timestamp(due.0 - 1)), []);
    let [decision] = &schedule(&fixture.state, due)[..] else { panic!("there is not one decision") };
    assert_eq!(fixture.apply_at(due, Some(TERM), decision.clone()), Reply::Done);
}

/// Lets the current migration fail, and returns when it did.
fn fail(fixture: &mut Fixture, failure: MigrationFailure) -> Timestamp {
    fixture.report_migration(1, MigrationReport::Failed(failure));
    fixture.log.last().unwrap().at
}

/// Returns a drain whose third migration has just failed, and the time of that.
fn after_three_failures(mode: LiveMode) -> (Fixture, Timestamp) {
    let mut fixture = mobile(2);
    drain(&mut fixture, mode);
    fixture.settle();
    for delay_ms in [2_000, 4_000] {
        let failed_at = fail(&mut fixture, MigrationFailure::NoQuorum);
        assert_waits(&mut fixture, failed_at, delay_ms);
    }
    let failed_at = fail(&mut fixture, MigrationFailure::NoQuorum);
    (fixture, failed_at)
}

#[test]
fn a_drain_migrates_a_guest_without_stopping_it() {
    let mut fixture = mobile(2);
    drain(&mut fixture, LiveMode::Auto);
    for phase in [AttemptPhase::Checking, AttemptPhase::Preparing, AttemptPhase::Copying] {
        fixture.settle();
        fixture.advance_migration(Some(phase));
        assert_eq!((drain_wait(&fixture), fixture.is_db_stopping()), (Some(DrainWait::Migration), false));
    }
    fixture.advance_migration(None);
    assert_eq!((fixture.node_of(DB), schedule(&fixture.state, fixture.later())), (Some(2), vec![]));
}

#[test]
fn the_mode_of_a_drain_overrides_that_of_the_vm() {
    use LiveMode::{Always, Auto, Never};
    for (own, requested, is_live) in [(Never, Auto, false), (Never, Always, true), (Always, Never, false)] {
        let mut fixture = Fixture::with_mobile_db(2, &with_mode(own));
        drain(&mut fixture, requested);
        fixture.settle();
        let outcome = (fixture.migration_phase().is_some(), fixture.is_db_stopping());
        assert_eq!(outcome, (is_live, !is_live), "{own:?}, {requested:?}");
    }
}

#[test]
fn a_host_sends_one_guest_at_a_time() {
    let mut fixture = Fixture::with_mobile_db(3, &vm("db", 4));
    assert_eq!(fixture.node_of("db-3"), Some(1));
    fixture.migrate(DB, 2);
    fixture.migrate("db-3", 3);
    fixture.settle();
    assert_eq!(routes(&fixture), [(1, 2)]);
    fixture.advance_migration(None);
    fixture.settle();
    assert_eq!(routes(&fixture), [(1, 3)]);
}

#[test]
fn a_host_receives_one_guest_at_a_time_and_does_not_hold_up_others() {
    let mut fixture = Fixture::with_mobile_db(5, &vm("db", 5));
    for (instance, to) in [(DB, 2), ("db-2", 2), ("db-3", 5)] {
        fixture.migrate(instance, to);
    }
    fixture.settle();
    assert_eq!(routes(&fixture), [(1, 2), (4, 5)]);
    fixture.advance_migration(None);
    fixture.settle();
    assert_eq!(routes(&fixture), [(3, 2), (4, 5)]);
}

#[test]
fn drains_take_turns_at_a_common_target() {
    let mut fixture = Fixture::with_mobile_db(3, &vm("db", 4));
    drain(&mut fixture, LiveMode::Auto);
    fixture.set_node(2, Availability::Draining);
    fixture.settle();
    assert_eq!(routes(&fixture), [(1, 3)]);
    assert!(fixture.state.instances().keys().all(|id| fixture.state.running_placement(id).is_some()));
}

#[test]
fn a_drain_passes_over_hosts_that_cannot_receive_the_guest() {
    let mut fixture = mobile(4);
    fixture.propose(register(2, NodeInfo { relay: None, ..relay_host() }));
    fixture.propose(register(3, NodeInfo { relay: None, ..relay_host() }));
    assert_eq!(fixture.drain_outcomes(1, DrainedVolumes::Stay), [(id(DB), DrainOutcome::Migrates(NodeId(4)))]);
    drain(&mut fixture, LiveMode::Auto);
    fixture.settle();
    assert_eq!(routes(&fixture), [(1, 4)]);
}

#[test]
fn only_a_guest_that_sees_its_hosts_cpu_requires_the_same_model() {
    let mut fixture = mobile(3);
    for (node, model, level) in [(1, "a/1", 4), (2, "a/2", 3), (3, "a/1", 4)] {
        let cpu = Some(HostCpu { model: model.to_owned(), level });
        fixture.propose(register(node, NodeInfo { cpu, ..relay_host() }));
    }
    let reasons = |fixture: &Fixture| {
        [2, 3].map(|node| target_blocked_reason(&fixture.state, &fixture.placement(DB).unwrap(), NodeId(node)))
    };
    assert_eq!(reasons(&fixture), [None, None]);
    fixture.report_mobility(DB, Mobility::HostCpu);
    assert_eq!(reasons(&fixture), [Some(BlockedReason::Cpu(name(2), 3)), None]);
    drain(&mut fixture, LiveMode::Auto);
    fixture.settle();
    assert_eq!(routes(&fixture), [(1, 3)]);
}

#[test]
fn no_guest_migrates_to_a_cpu_of_another_vendor() {
    let mut fixture = mobile(2);
    for (node, model) in [(1, "a/1"), (2, "b/1")] {
        let cpu = Some(HostCpu { model: model.to_owned(), level: 3 });
        fixture.propose(register(node, NodeInfo { cpu, ..relay_host() }));
    }
    fixture.migrate(DB, 2);
    fixture.settle();
    assert_eq!(fixture.migration_failure(), Some(MigrationFailure::Blocked(BlockedReason::CpuVendor(name(2)))));
}

#[test]
fn each_reason_of_an_instance_is_named() {
    let of_spec = |spec| blocked_reason(&Fixture::with_mobile_db(2, &spec).state, &id(DB));
    assert_eq!(of_spec(vm("db", 1)), None);
    assert_eq!(of_spec(VmSpec { host: Some(name(1)), ..vm("db", 1) }), Some(BlockedReason::Pinned));
    let hypervisor = Hypervisor::Firecracker;
    assert_eq!(of_spec(VmSpec { hypervisor, ..vm("db", 1) }), Some(BlockedReason::Hypervisor(hypervisor)));
    let after = |change: fn(&mut Fixture)| {
        let mut fixture = mobile(2);
        change(&mut fixture);
        blocked_reason(&fixture.state, &id(DB))
    };
    assert_eq!(after(|fixture| fixture.report(DB, InstancePhase::Starting)), Some(BlockedReason::NotRunning));
    assert_eq!(after(|fixture| fixture.set_alive(1, false)), Some(BlockedReason::NotRunning));
    assert_eq!(after(|fixture| fixture.report(DB, InstancePhase::Running)), Some(BlockedReason::Unexamined));
    let update = |fixture: &mut Fixture| {
        fixture.declare(&[("db", vm("next", 1))]);
        let mut steps = schedule(&fixture.state, fixture.later());
        steps.retain(|decision| matches!(decision, Command::StepRollout { .. }));
        for step in steps {
            fixture.decide(step);
        }
    };
    assert_eq!(after(update), Some(BlockedReason::UpdatePending));
}

#[test]
fn a_guest_that_cannot_migrate_is_restarted_unless_the_drain_insists() {
    for mode in [LiveMode::Auto, LiveMode::Always] {
        let mut fixture = mobile(2);
        fixture.report_mobility(DB, Mobility::Blocked(Blocker::Passthrough));
        drain(&mut fixture, mode);
        let wait =
            (mode == LiveMode::Always).then_some(DrainWait::NotLive(BlockedReason::Runner(Blocker::Passthrough)));
        assert_eq!(drain_wait(&fixture), wait);
        fixture.settle();
        assert_eq!((fixture.migration_phase(), fixture.is_db_stopping()), (None, wait.is_none()));
    }
}

#[test]
fn a_drain_that_insists_still_stops_an_instance_that_is_not_running() {
    let mut fixture = mobile(2);
    fixture.report(DB, InstancePhase::Starting);
    drain(&mut fixture, LiveMode::Always);
    fixture.settle();
    assert!(fixture.is_db_stopping());
}

#[test]
fn a_drain_retries_after_growing_delays_and_then_restarts_the_instance() {
    let (mut fixture, _) = after_three_failures(LiveMode::Auto);
    fixture.run_after(0);
    assert_eq!((fixture.migration_phase(), fixture.is_db_stopping()), (None, true));
}

#[test]
fn a_drain_that_insists_keeps_retrying() {
    let (mut fixture, failed_at) = after_three_failures(LiveMode::Always);
    let wait = DrainWaits::new(&fixture.state, failed_at.into()).of(&id(DB));
    assert_eq!(wait, Some(DrainWait::NotLive(BlockedReason::Failed)));
    assert_waits(&mut fixture, failed_at, 6_000);
    assert_eq!(routes(&fixture), [(1, 2)]);
}

#[test]
fn a_permanent_failure_is_retried_only_by_the_next_drain() {
    for mode in [LiveMode::Auto, LiveMode::Always] {
        let mut fixture = mobile(2);
        drain(&mut fixture, mode);
        fixture.settle();
        fail(&mut fixture, MigrationFailure::NotConverged(900));
        let mut again = fixture.clone();
        fixture.run_after(3_600);
        assert_eq!((fixture.migration_phase(), fixture.is_db_stopping()), (None, mode == LiveMode::Auto));
        again.set_node(1, Availability::Active);
        drain(&mut again, mode);
        again.settle();
        assert_eq!(routes(&again), [(1, 2)]);
    }
}

#[test]
fn a_shutdown_migrates_a_guest_but_does_not_insist() {
    let mut fixture = Fixture::with_mobile_db(2, &with_mode(LiveMode::Always));
    fixture.set_node(1, Availability::Rebooting);
    fixture.propose(Command::AcceptDowntime { node: Some(NodeId(1)), downtime: Downtime::All });
    fixture.settle();
    assert_eq!(routes(&fixture), [(1, 2)]);
    fail(&mut fixture, MigrationFailure::NotConverged(900));
    fixture.settle();
    assert!(fixture.is_db_stopping());
}

#[test]
fn a_failed_request_is_neither_retried_nor_replaced_by_a_restart() {
    for spec in [vm("db", 1), db(2)] {
        let mut fixture = Fixture::with_mobile_db(2, &spec);
        fixture.migrate_until(AttemptPhase::Preparing);
        fail(&mut fixture, MigrationFailure::NoQuorum);
        assert_eq!(schedule(&fixture.state, fixture.later()), []);
    }
}

#[test]
fn the_end_of_a_drain_cancels_its_migration() {
    let mut fixture = mobile(2);
    drain(&mut fixture, LiveMode::Auto);
    fixture.settle();
    fixture.set_node(1, Availability::Active);
    fixture.settle();
    assert_eq!((fixture.migration_phase(), fixture.migration_failure()), (None, Some(MigrationFailure::Cancelled)));
}

#[test]
fn each_undecided_phase_has_a_timeout() {
    let migration = MigrationPolicy { timeout_seconds: NonZeroU16::new(100), ..MigrationPolicy::default() };
    for (phase, seconds) in [(AttemptPhase::Checking, 60), (AttemptPhase::Preparing, 900), (AttemptPhase::Copying, 160)]
    {
        let mut fixture = Fixture::with_mobile_db(2, &VmSpec { migration, ..vm("db", 1) });
        fixture.migrate_until(phase);
        let since = fixture.migration().phase_since;
        assert_waits(&mut fixture, since, seconds * 1000);
        assert_eq!(fixture.migration_failure(), Some(MigrationFailure::TimedOut), "{phase:?}");
    }
}

#[test]
fn a_migration_and_its_rolling_reboot_wait_for_a_backup_that_makes_progress() {
    let mut fixture = mobile(2);
    fixture.migrate_until(AttemptPhase::Copying);
    fixture.propose(Command::BeginReboots { nodes: [NodeId(1)].into() });
    assert_eq!(fixture.decide(Command::RebootNode { node: NodeId(1) }), Reply::Done);
    let clock = LeaderClock::from(Timestamp(3 * 3_600_000));
    let migration = fixture.state.migration(&id(DB)).unwrap();
    for (instance, idle_ms, waits) in [(DB, 959_000, true), (DB, 960_000, false), ("web-0", 0, false)] {
        let jobs = [JobProgress { instance: id(instance), is_snapshot: false, started_at: Timestamp(0), idle_ms }];
        let found = failure(&fixture.state, &id(DB), migration, clock, Some(jobs.as_slice()));
        assert_eq!(found, (!waits).then_some(MigrationFailure::TimedOut), "{instance}, {idle_ms}");
    }
    assert_eq!(reboots::wait(&fixture.state, &[], clock), Some(reboots::RebootWait::Drain(NodeId(1))));
}

#[test]
fn a_decided_migration_has_no_timeout() {
    let mut aborted = mobile(2);
    aborted.migrate_until(AttemptPhase::Copying);
    let mut handed_over = aborted.clone();
    fail(&mut aborted, MigrationFailure::NoQuorum);
    handed_over.report_migration(2, MigrationReport::Received);
    for fixture in [aborted, handed_over] {
        assert_eq!(schedule(&fixture.state, Timestamp(86_400_000)), []);
    }
}

#[test]
fn a_migration_is_aborted_as_soon_as_one_of_its_hosts_is_unreachable() {
    for (node, failure) in [(1, MigrationFailure::Stopped), (2, MigrationFailure::TargetUnavailable)] {
        let mut fixture = mobile(3);
        fixture.migrate_until(AttemptPhase::Copying);
        fixture.set_alive(node, false);
        fixture.run_after(0);
        assert_eq!(fixture.migration_failure(), Some(failure));
    }
}

#[test]
fn a_guest_with_volumes_migrates_only_once_their_copy_is_in_sync() {
    let mut requested = Fixture::with_mobile_db(2, &db(1));
    let mut drained = Fixture::with_mobile_db(2, &db(1));
    requested.migrate(DB, 2);
    drain(&mut drained, LiveMode::Always);
    assert_eq!(drain_wait(&drained), Some(DrainWait::NotLive(BlockedReason::LocalVolumes)));
    drained.propose(Command::DrainVolumes { node: Some(NodeId(1)) });
    for mut fixture in [requested, drained] {
        fixture.settle();
        assert_eq!((fixture.migration_phase(), fixture.is_db_stopping()), (None, false));
        fixture.report_copy(1, CopyReport::InSync);
        fixture.settle();
        assert_eq!((fixture.migration().copy, fixture.is_db_stopping()), (Some(fixture.standby().attempt), false));
    }
}
