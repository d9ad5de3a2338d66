//! Examples of each guarantee of maintenance. `tests/maintenance` checks their combinations.

use std::collections::BTreeSet;

use blixard_model::command::{Downtime, InstancePhase, Reply, RolloutStep, TaskSpec, VmReport};
use blixard_model::manifest::{UpdatePolicy, VmSpec};
use blixard_model::types::{Availability, Exit, Priority, Resources, VmName};
use blixard_model::unit::Observed;

use crate::reconcile::should_reboot;
use crate::schedule::maintenance::admission::check_request;
use crate::schedule::maintenance::reboots;
use crate::schedule::placement::prefetch;
use crate::schedule::*;
use crate::state::tests::{Fixture, NEXT_BOOT, id, vm};
use crate::state::{RolloutPhase, StartBlocker};

fn running(nodes: u64, vms: &[(&str, VmSpec)]) -> Fixture {
    let mut fixture = Fixture::of_nodes(nodes);
    fixture.declare(vms);
    fixture.run();
    fixture
}

fn set(fixture: &mut Fixture, node: u64, availability: Availability) {
    fixture.propose(Command::SetAvailability { node: NodeId(node), availability, abandon_volumes: false });
}

fn stopping(fixture: &Fixture) -> Vec<String> {
    let ids = fixture.state.instances().keys().map(ToString::to_string);
    ids.filter(|id| fixture.placement(id).is_some_and(|placement| placement.stopping)).collect()
}

/// Returns the release of each replica of `web`, or `-` if it is not placed.
fn releases(fixture: &Fixture) -> String {
    let release = |placement: &Placement| placement.unit.runner.as_str().rsplit('-').nth(1).unwrap().to_owned();
    let name = web();
    let replicas = fixture.state.instances_of(&name).map(|(_, instance)| instance.placement.as_deref());
    replicas.map(|placement| placement.map_or("-".to_owned(), release)).collect()
}

fn web() -> VmName {
    "web".parse().unwrap()
}

fn phase(fixture: &Fixture) -> Option<RolloutPhase> {
    fixture.state.rollout(&web()).map(|rollout| rollout.phase)
}

fn wait(fixture: &Fixture) -> Option<RolloutWait> {
    rollout_wait(&fixture.state, &Capacity::new(&fixture.state), &web(), fixture.later().into())
}

fn report_exit(fixture: &mut Fixture, instance: &str, exit: Exit) {
    let placement = fixture.placement(instance).unwrap();
    let generation = placement.unit.generation;
    let phase = InstancePhase::Running;
    let last_exit = Some(exit);
    let report = VmReport {
        instance: id(instance),
        generation,
        phase,
        restarts: 1,
        message: String::new(),
        ends: 0,
        last_exit,
        mobility: None,
        finding: None,
    };
    fixture.propose(Command::Report { node: placement.node, vms: vec![report], tasks: vec![] });
}

/// Returns a cluster that has completed the update of `web` from release `a` to `spec`.
fn updated(spec: &VmSpec) -> Fixture {
    let mut fixture = running(2, &[("web", VmSpec { runners: vm("a", 2).runners, ..spec.clone() })]);
    fixture.declare(&[("web", spec.clone())]);
    (0..3).for_each(|_| fixture.run());
    assert_eq!((&*releases(&fixture), fixture.state.rollouts().count()), ("bb", 0));
    fixture
}

#[test]
fn a_drain_stops_a_replica_that_is_down_first_and_keeps_the_one_that_serves() {
    let mut fixture = running(2, &[("web", vm("a", 4))]);
    fixture.report("web-2", InstancePhase::Unready);
    set(&mut fixture, 1, Availability::Draining);
    fixture.settle();
    assert_eq!(stopping(&fixture), ["web-2"]);
    fixture.report("web-2", InstancePhase::Stopped);
    fixture.run();
    fixture.run_after(10);
    assert_eq!(stopping(&fixture), [""; 0], "web-2 has run for less than minHealthySeconds");
    fixture.run_after(30);
    assert_eq!(stopping(&fixture), ["web-0"]);
}

#[test]
fn a_drain_leaves_a_vm_down_only_after_that_was_accepted() {
    let whole_host = |name| VmSpec { vcpus: 4, ..vm(name, 1) };
    let mut fixture = running(2, &[("db", whole_host("db")), ("web", whole_host("a"))]);
    let accept = |fixture: &mut Fixture, vm: &str| {
        let downtime = Downtime::Vms([vm.parse().unwrap()].into());
        fixture.propose(Command::AcceptDowntime { node: Some(NodeId(2)), downtime });
    };
    set(&mut fixture, 2, Availability::Draining);
    accept(&mut fixture, "web");
    set(&mut fixture, 2, Availability::Active);
    set(&mut fixture, 2, Availability::Draining);
    fixture.settle();
    assert_eq!(DrainWaits::new(&fixture.state, fixture.later().into()).of(&id("web-0")), Some(DrainWait::NoHost));
    accept(&mut fixture, "db");
    fixture.settle();
    assert_eq!(stopping(&fixture), [""; 0], "neither a cancelled drain's plan nor another VM counts");
    accept(&mut fixture, "web");
    fixture.settle();
    assert_eq!(stopping(&fixture), ["web-0"]);
}

#[test]
fn a_drain_does_not_promise_one_free_place_to_two_instances() {
    let half = |name| (name, VmSpec { vcpus: 2, ..vm(name, 1) });
    let mut fixture = running(2, &[half("a"), half("b"), half("c")]);
    set(&mut fixture, 1, Availability::Draining);
    fixture.settle();
    fixture.report("a-0", InstancePhase::Stopped);
    fixture.run();
    assert_eq!((fixture.node_of("a-0"), fixture.node_of("c-0"), stopping(&fixture)), (Some(2), Some(1), vec![]));
}

#[test]
fn a_restart_or_move_is_refused_below_min_available_unless_it_is_forced() {
    let mut fixture = running(2, &[("web", vm("a", 2))]);
    let code = |fixture: &Fixture, instance, force, now: Timestamp| {
        let restart = Command::Restart { instance: id(instance), force };
        let moved = Command::Move { instance: id(instance), to: NodeId(2), abandon_volumes: false, force };
        let [restart, moved] = [restart, moved].map(|command| check_request(&fixture.state, &command, now.into()));
        assert_eq!(restart, moved);
        restart.err().map(|refusal| refusal.code())
    };
    assert_eq!(code(&fixture, "web-0", false, Timestamp(fixture.index * 1000)), Some("replica-warming-up"));
    assert_eq!(code(&fixture, "web-0", false, fixture.later()), None);
    fixture.report("web-1", InstancePhase::Paused);
    assert_eq!(code(&fixture, "web-0", false, fixture.later()), Some("below-min-available"));
    assert_eq!(code(&fixture, "web-0", true, fixture.later()), None);
    assert_eq!(code(&fixture, "web-1", false, fixture.later()), None);
}

#[test]
fn a_restart_is_refused_if_the_pending_update_fits_on_no_host() {
    let spec = |name, vcpus| VmSpec { vcpus, update_policy: Some(UpdatePolicy::OnRestart), ..vm(name, 1) };
    let mut fixture = running(2, &[("web", spec("a", 1))]);
    fixture.declare(&[("web", spec("b", 5))]);
    let restart = Command::Restart { instance: id("web-0"), force: false };
    assert_eq!(check_request(&fixture.state, &restart, fixture.later().into()).unwrap_err().code(), "would-stay-down");
}

#[test]
fn an_update_starts_with_a_replica_that_is_down() {
    let mut fixture = running(2, &[("web", vm("a", 2))]);
    fixture.report("web-1", InstancePhase::Ended(Exit::NotStarted));
    fixture.declare(&[("web", vm("b", 2))]);
    fixture.settle();
    assert_eq!((&*releases(&fixture), wait(&fixture)), ("ab", Some(RolloutWait::Ready(id("web-1")))));
}

#[test]
fn an_update_passes_an_unreachable_host_and_then_waits_for_it() {
    let spec = |name| VmSpec { failover: Failover::Manual, min_available: Some(1), ..vm(name, 3) };
    let mut fixture = running(3, &[("web", spec("a"))]);
    fixture.decide(Command::SetNodeAlive { node: NodeId(1), alive: false });
    fixture.declare(&[("web", spec("b"))]);
    (0..3).for_each(|_| fixture.run());
    assert_eq!((&*releases(&fixture), wait(&fixture)), ("abb", Some(RolloutWait::Host(id("web-0"), NodeId(1)))));
}

#[test]
fn updates_that_hang_give_up_their_hosts_slots() {
    let declare = |fixture: &mut Fixture, release: &str| {
        let small = |name| VmSpec { vcpus: 1, memory_mib: 64, ..vm(&format!("{name}-{release}"), 1) };
        let mut manifest = crate::state::tests::manifest(&[("db", small("db")), ("web", small("web"))]);
        manifest.cluster.updates_per_host.0 = 1;
        fixture.propose(Command::OfferManifest {
            manifest,
            from: blixard_model::command::ManifestOrigin::User(String::new()),
        });
    };
    let mut fixture = Fixture::of_nodes(1);
    declare(&mut fixture, "a");
    fixture.run();
    declare(&mut fixture, "b");
    fixture.settle();
    assert_eq!(wait(&fixture), Some(RolloutWait::Slot(id("web-0"), NodeId(1))));
    (0..2).for_each(|_| fixture.run_after(300));
    assert_eq!(releases(&fixture), "b");
}

#[test]
fn a_crash_fails_a_release_only_during_its_probation() {
    let after = |probation_seconds, seconds, exit| {
        let mut fixture = updated(&VmSpec { probation_seconds, ..vm("b", 2) });
        fixture.run_after(seconds);
        report_exit(&mut fixture, "web-1", exit);
        (0..4).for_each(|_| fixture.run());
        releases(&fixture)
    };
    assert_eq!(after(None, 0, Exit::Exited(1)), "aa");
    assert_eq!(after(None, 0, Exit::Exited(0)), "bb", "a guest may reboot");
    assert_eq!(after(None, 301, Exit::Exited(1)), "bb");
    assert_eq!(after(Some(600), 301, Exit::Exited(1)), "aa");
    assert_eq!(after(Some(0), 0, Exit::Exited(1)), "bb");
}

/// Reports `web-0` as running after this many exits in a row, of which the last was `exit`.
fn report_recovery(fixture: &mut Fixture, restarts: u32, ends: u32, exit: Exit) {
    let placement = fixture.placement("web-0").unwrap();
    let report = VmReport {
        instance: id("web-0"),
        generation: placement.unit.generation,
        phase: InstancePhase::Running,
        restarts,
        message: String::new(),
        ends,
        last_exit: Some(exit),
        mobility: None,
        finding: None,
    };
    fixture.propose(Command::Report { node: placement.node, vms: vec![report], tasks: vec![] });
}

#[test]
fn a_replica_that_has_crashed_in_its_update_must_run_for_the_probation_before_the_next_follows() {
    let after = |exit| {
        let mut fixture = running(2, &[("web", vm("a", 2))]);
        fixture.declare(&[("web", vm("b", 2))]);
        fixture.settle();
        report_recovery(&mut fixture, 1, 1, exit);
        fixture.settle();
        fixture
    };
    assert_eq!(releases(&after(Exit::Exited(0))), "bb", "a guest may reboot");

    let mut fixture = after(Exit::Exited(1));
    assert_eq!((&*releases(&fixture), wait(&fixture)), ("ba", Some(RolloutWait::Recovery(id("web-0")))));
    fixture.index += 300;
    fixture.settle();
    assert_eq!(releases(&fixture), "bb");
}

#[test]
fn a_retried_update_does_not_complete_during_a_crash_loop() {
    let with_volume = |release| [("web", VmSpec { disk_mib: 8, probation_seconds: Some(0), ..vm(release, 1) })];
    let mut retried = running(1, &with_volume("a"));
    retried.declare(&with_volume("b"));
    retried.settle();
    report_recovery(&mut retried, 3, 3, Exit::Exited(1));
    retried.settle();
    assert_eq!(phase(&retried), Some(RolloutPhase::Halted));

    assert_eq!(retried.propose(Command::ControlRollout { vm: web(), back: false }), Reply::Done);
    retried.settle();
    assert_eq!(wait(&retried), Some(RolloutWait::Recovery(id("web-0"))));

    for (restarts, ends, expected) in [(6, 6, Some(RolloutPhase::Halted)), (3, 0, None)] {
        let mut fixture = retried.clone();
        report_recovery(&mut fixture, restarts, ends, Exit::Exited(1));
        fixture.settle();
        assert_eq!(phase(&fixture), expected, "after {restarts} restarts");
    }
}

#[test]
fn a_replica_that_stays_unready_on_probation_fails_the_release() {
    let mut fixture = updated(&vm("b", 2));
    fixture.report("web-0", InstancePhase::Unready);
    fixture.run_after(100);
    assert_eq!(phase(&fixture), Some(RolloutPhase::Probation));
    fixture.run_after(120);
    assert_eq!(phase(&fixture), Some(RolloutPhase::RollingBack));
}

#[test]
fn a_rolled_back_release_returns_only_with_new_runners_resources_or_checks() {
    let mut rolled_back = updated(&vm("b", 2));
    rolled_back.propose(Command::ControlRollout { vm: web(), back: true });
    (0..3).for_each(|_| rolled_back.run());
    let after = |spec: VmSpec| {
        let mut fixture = rolled_back.clone();
        fixture.declare(&[("web", spec)]);
        (0..4).for_each(|_| fixture.run());
        fixture
    };
    let reprioritised = after(VmSpec { priority: Priority::MAX, min_available: Some(0), ..vm("b", 2) });
    assert_eq!(releases(&reprioritised), "aa");
    assert_eq!(reprioritised.state.desired_spec(&id("web-0")).unwrap().priority, Priority::MAX);
    assert_eq!(releases(&after(vm("b", 1))).get(..1), Some("a"));
    let scaled = after(vm("b", 3));
    assert_eq!(releases(&scaled), "aa-");
    assert_eq!(scaled.state.start_blocker(&id("web-2"), &vm("b", 3)), Some(StartBlocker::FailedRelease));
    assert_eq!(releases(&after(vm("c", 2))), "cc");
    assert_eq!(releases(&after(VmSpec { vcpus: 2, ..vm("b", 2) })), "bb");
    assert_eq!(releases(&after(VmSpec { ready: Some("tcp://:80".parse().unwrap()), ..vm("b", 2) })), "bb");
}

#[test]
fn a_runner_is_passed_on_only_after_its_host_has_confirmed_the_replacement() {
    let manual = |name| VmSpec { update_policy: Some(UpdatePolicy::Manual), ..vm(name, 1) };
    let mut fixture = running(2, &[("web", manual("a"))]);
    fixture.declare(&[("web", manual("b")), ("legacy", vm("a", 1))]);
    fixture.run();
    fixture.propose(Command::ControlRollout { vm: web(), back: false });
    fixture.settle();
    assert_eq!((&*releases(&fixture), fixture.node_of("legacy-0")), ("b", None));
    fixture.report("web-0", InstancePhase::Running);
    fixture.settle();
    assert!(fixture.node_of("legacy-0").is_some());
}

#[test]
fn two_vms_can_exchange_their_runners() {
    let mut fixture = running(2, &[("db", vm("a", 1)), ("web", vm("b", 1))]);
    fixture.declare(&[("db", vm("b", 1)), ("web", vm("a", 1))]);
    fixture.settle();
    assert_eq!(stopping(&fixture), ["db-0"]);
    fixture.report("db-0", InstancePhase::Stopped);
    (0..3).for_each(|_| fixture.run());
    assert_eq!((&*releases(&fixture), fixture.state.rollouts().count()), ("a", 0));
}

#[test]
fn replicas_wait_briefly_for_hosts_that_restarted_together_and_are_spread_later() {
    let mut fixture = Fixture::of_nodes(2);
    (1..=2).for_each(|node| set(&mut fixture, node, Availability::Rebooting));
    fixture.declare(&[("web", vm("a", 2))]);
    let boot = |fixture: &mut Fixture, node| {
        fixture.start_agent(node, NEXT_BOOT);
        fixture.arm(node);
    };
    boot(&mut fixture, 1);
    fixture.run_after(0);
    assert_eq!(releases(&fixture), "a-");
    (0..2).for_each(|_| fixture.run());
    assert_eq!((["web-0", "web-1"].map(|id| fixture.node_of(id)), stopping(&fixture)), ([Some(1); 2], vec![]));
    boot(&mut fixture, 2);
    fixture.settle();
    fixture.report("web-1", InstancePhase::Stopped);
    (0..2).for_each(|_| fixture.run());
    assert_eq!((["web-0", "web-1"].map(|id| fixture.node_of(id)), stopping(&fixture)), ([Some(1), Some(2)], vec![]));
}

/// Returns a cluster in which the rolling reboot has selected node 2, and that was `availability` before.
fn rebooting(availability: Availability) -> Fixture {
    let mut fixture = Fixture::of_nodes(3);
    set(&mut fixture, 2, availability);
    fixture.propose(Command::BeginReboots { nodes: BTreeSet::new() });
    assert_eq!(fixture.decide(Command::RebootNode { node: NodeId(2) }), Reply::Done);
    assert!(reboots_now(&fixture));
    fixture
}

fn reboots_now(fixture: &Fixture) -> bool {
    should_reboot(NodeId(2), &fixture.state, &[], &Observed::default())
}

#[test]
fn a_server_checks_the_quorum_just_before_it_reboots() {
    let mut fixture = rebooting(Availability::Active);
    fixture.decide(Command::SetNodeAlive { node: NodeId(3), alive: false });
    assert!(!reboots_now(&fixture));
    assert_eq!(
        reboots::wait(&fixture.state, &[], fixture.later().into()),
        Some(reboots::RebootWait::Server(NodeId(3)))
    );
    fixture.decide(Command::SetNodeAlive { node: NodeId(3), alive: true });
    assert!(reboots_now(&fixture));
    set(&mut fixture, 3, Availability::Rebooting);
    fixture.propose(Command::AcceptDowntime { node: Some(NodeId(3)), downtime: Downtime::All });
    assert!(!reboots_now(&fixture), "another server is shutting down");
}

#[test]
fn a_halted_reboot_is_disarmed_and_resumes_with_a_new_timeout_and_the_remaining_hosts() {
    let mut fixture = rebooting(Availability::Active);
    fixture.start_agent(3, NEXT_BOOT);
    let late = Timestamp(fixture.later().0 + 3_600_000);
    fixture.propose(reboots::next(&fixture.state, NodeId(1), |_| true, late).unwrap());
    assert!(!reboots_now(&fixture));
    fixture.apply_at(late, None, Command::BeginReboots { nodes: BTreeSet::new() });
    assert!(reboots_now(&fixture));
    assert_eq!(reboots::next(&fixture.state, NodeId(1), |_| true, late), None);
    assert_eq!(fixture.state.rolling_reboot().unwrap().pending, [NodeId(1)].into());
}

#[test]
fn an_uncordon_halts_the_reboot_and_a_cancellation_restores_a_cordon() {
    let mut fixture = rebooting(Availability::Active);
    set(&mut fixture, 2, Availability::Active);
    assert!(!reboots_now(&fixture));
    let decision = reboots::next(&fixture.state, NodeId(1), |_| true, fixture.later());
    assert!(matches!(decision, Some(Command::HaltReboots { why: Some(_) })), "{decision:?}");
    let mut fixture = rebooting(Availability::Cordoned);
    fixture.propose(Command::HaltReboots { why: None });
    assert_eq!(
        (fixture.state.nodes()[&NodeId(2)].availability, reboots_now(&fixture)),
        (Availability::Cordoned, false)
    );
}

#[test]
fn a_vm_that_is_declared_again_has_no_release_to_return_to() {
    let mut fixture = updated(&vm("b", 2));
    fixture.declare(&[]);
    fixture.report("web-0", InstancePhase::Stopped);
    fixture.report("web-1", InstancePhase::Stopped);
    fixture.declare(&[("web", vm("b", 2))]);
    fixture.run();
    report_exit(&mut fixture, "web-0", Exit::Exited(1));
    fixture.run();
    assert_eq!((&*releases(&fixture), fixture.state.rollback_spec(&web())), ("bb", None));
}

#[test]
fn a_replica_on_a_host_that_has_just_returned_is_not_relied_on() {
    let mut fixture = running(2, &[("web", VmSpec { notifies: true, ..vm("a", 2) })]);
    fixture.decide(Command::SetNodeAlive { node: NodeId(2), alive: false });
    set(&mut fixture, 1, Availability::Draining);
    fixture.decide(Command::SetNodeAlive { node: NodeId(2), alive: true });
    fixture.run_after(1);
    assert_eq!(stopping(&fixture), [""; 0]);
    fixture.run_after(10);
    assert_eq!(stopping(&fixture), ["web-0"]);
}

#[test]
fn a_task_does_not_take_the_capacity_of_an_instance_that_is_being_evicted() {
    let mut fixture = running(2, &[("web", VmSpec { vcpus: 4, ..vm("a", 1) })]);
    set(&mut fixture, 1, Availability::Draining);
    fixture.settle();
    let request = Resources { cpus: 1, memory_mib: 1, disk_mib: 0 };
    fixture.propose(Command::RunTask(TaskSpec::new(vec!["true".to_owned()], request)));
    fixture.settle();
    fixture.report("web-0", InstancePhase::Stopped);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), Some(2));
}

#[test]
fn a_rollback_that_cannot_finish_can_be_retried_as_an_update() {
    let mut fixture = updated(&vm("b", 2));
    fixture.propose(Command::ControlRollout { vm: web(), back: true });
    fixture.settle();
    assert_eq!(fixture.propose(Command::ControlRollout { vm: web(), back: false }), Reply::Done);
    (0..3).for_each(|_| fixture.run());
    assert_eq!(releases(&fixture), "bb");
}

#[test]
fn a_replicas_new_runner_is_fetched_before_the_decision_to_restart_it() {
    let mut fixture = running(2, &[("web", vm("a", 2))]);
    fixture.declare(&[("web", vm("b", 2))]);
    fixture.run_after(30);
    let [decision] = schedule(&fixture.state, fixture.later()).try_into().unwrap();
    let expected = prefetch::Prefetch {
        node: NodeId(1),
        runner: vm("b", 2).runners[0].clone(),
        is_required: false,
        updates: None,
    };
    assert_eq!(prefetch::needed_for(&fixture.state, &decision), Some(expected));
}

#[test]
fn an_update_times_out_only_after_the_last_progress_of_its_snapshot() {
    const MINUTE_MS: u64 = 60_000;
    let with_volume = |release| [("web", VmSpec { disk_mib: 8, ..vm(release, 1) })];
    let mut fixture = running(1, &with_volume("a"));
    fixture.declare(&with_volume("b"));
    fixture.settle();
    assert_eq!(releases(&fixture), "b");
    let now = Timestamp(200 * MINUTE_MS);
    let fails = |clock: LeaderClock, snapshots| {
        let mut pass = Pass::at(clock);
        pass.set_jobs(snapshots);
        let decisions = pass.decide(&fixture.state, usize::MAX);
        decisions.iter().any(|one| matches!(one, Command::StepRollout { step: RolloutStep::Fail { .. }, .. }))
    };
    let snapshot = |instance: &str, start_minute: u64, idle_minutes: u64| {
        let started_at = Timestamp(start_minute * MINUTE_MS);
        vec![JobProgress { instance: id(instance), is_snapshot: true, started_at, idle_ms: idle_minutes * MINUTE_MS }]
    };
    assert!(!fails(now.into(), snapshot("web-0", 1, 29)));
    assert!(fails(now.into(), snapshot("web-0", 1, 30)), "the copy or the guest hangs");
    assert!(fails(now.into(), snapshot("web-0", 40, 0)), "a late retry");
    assert!(fails(now.into(), snapshot("db-0", 1, 0)));
    assert!(!fails(ClockMonitor::default().read(now, 0), Vec::new()), "a new leader");
    let shown = rollout_wait(&fixture.state, &Capacity::new(&fixture.state), &web(), now.into());
    assert_eq!(shown, Some(RolloutWait::Ready(id("web-0"))));
}
