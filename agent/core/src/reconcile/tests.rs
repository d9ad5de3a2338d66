use blixard_model::command::Command;
use blixard_model::manifest::{DiskLimits, UpdatePolicy, VmSpec};
use blixard_model::types::{Generation, NodeEpoch, RestartPolicy};
use blixard_model::unit::{ExitRecord, VmUnit};

use super::reports::DISK_FULL;
use super::*;
use crate::state::InitialNode;
use crate::state::tests::{Fixture, id, vm};

const HERE: NodeId = NodeId(1);

fn fixture() -> Fixture {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    fixture
}

fn observed(fixture: &Fixture, phase: UnitPhase) -> Observed {
    let installed = Some(fixture.placement("web-0").expect("the instance is placed").unit);
    let unit = ObservedVm { phase, installed, restarts: 0, last_exit: None };
    Observed { vms: [(id("web-0"), unit)].into(), ..Observed::default() }
}

fn changes(fixture: &Fixture, observed: &Observed) -> Vec<UnitChange> {
    reconcile(HERE, &fixture.state, observed, &KnownAttempts::default())
        .into_iter()
        .map(|action| action.change)
        .collect()
}

fn phases(fixture: &Fixture, observed: &Observed) -> Vec<InstancePhase> {
    let (vms, _) = report(HERE, &fixture.state, observed, &KnownAttempts::default());
    vms.into_iter().map(|report| report.phase).collect()
}

#[test]
fn a_placed_instance_is_started_and_then_left_alone() {
    let fixture = fixture();
    let unit = fixture.placement("web-0").unwrap().unit;
    assert_eq!(changes(&fixture, &Observed::default()), [UnitChange::StartVm(unit, NodeEpoch(1), None)]);
    for phase in [UnitPhase::Starting, UnitPhase::Running, UnitPhase::Stopping] {
        assert_eq!(changes(&fixture, &observed(&fixture, phase)), []);
    }
}

#[test]
fn an_automatic_instance_is_started_or_reported_stopped_only_in_the_fences_epoch() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    let placement = fixture.placement("web-0").unwrap();
    assert_eq!((placement.node, placement.unit.failover), (HERE, Failover::Automatic));
    let armed = |armed| Observed { armed, ..Observed::default() };
    let own = Some(placement.epoch);
    let others = [None, Some(placement.epoch.next())];
    assert_eq!(changes(&fixture, &armed(own)), [UnitChange::StartVm(placement.unit, placement.epoch, None)]);
    assert_eq!(others.map(|other| changes(&fixture, &armed(other))), [[], []]);
    fixture.declare(&[]);
    assert_eq!(
        others.map(|other| phases(&fixture, &armed(other))),
        [[], []],
        "the agent may run on a copy of the disk"
    );
    assert_eq!(phases(&fixture, &armed(own)), [InstancePhase::Stopped]);
}

#[test]
fn an_instance_placed_elsewhere_is_ignored() {
    let fixture = fixture();
    assert_eq!(reconcile(NodeId(2), &fixture.state, &Observed::default(), &KnownAttempts::default()), []);
}

#[test]
fn any_remnant_of_an_instance_not_placed_here_is_stopped() {
    let mut fixture = fixture();
    let mut units = observed(&fixture, UnitPhase::Running);
    fixture.declare(&[]);
    assert_eq!(changes(&fixture, &units), [UnitChange::StopVm(id("web-0"))]);
    assert_eq!(phases(&fixture, &units), [], "the VM is not reported as stopped while its unit remains");
    units.vms.get_mut(&id("web-0")).unwrap().phase = UnitPhase::Inactive;
    assert_eq!(changes(&fixture, &units), [UnitChange::StopVm(id("web-0"))]);
    assert_eq!(phases(&fixture, &Observed::default()), [InstancePhase::Stopped]);
}

#[test]
fn a_changed_runner_is_stopped_before_the_new_one_starts() {
    let mut fixture = fixture();
    let units = observed(&fixture, UnitPhase::Running);
    fixture.declare(&[("web", vm("other", 1))]);
    fixture.settle();
    let unit = fixture.placement("web-0").unwrap().unit;
    assert_eq!(
        changes(&fixture, &units),
        [UnitChange::StopVm(id("web-0")), UnitChange::StartVm(unit, NodeEpoch(1), None)]
    );
    assert_eq!(phases(&fixture, &units), [], "the old generation's unit doesn't count as the new one running");
}

#[test]
fn a_live_update_switches_the_guests_system_without_a_restart() {
    let live = |runner| VmSpec { update_policy: Some(UpdatePolicy::Live), ..vm(runner, 1) };
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", live("web"))]);
    fixture.settle();
    let mut units = observed(&fixture, UnitPhase::Running);
    fixture.declare(&[("web", live("other"))]);
    fixture.settle();
    let unit = fixture.placement("web-0").unwrap().unit;
    assert_eq!(changes(&fixture, &units), [UnitChange::UpdateVm(unit.clone(), NodeEpoch(1))]);
    assert_eq!(phases(&fixture, &units), [InstancePhase::Starting], "with a message");
    let restart = [UnitChange::StopVm(id("web-0")), UnitChange::StartVm(unit.clone(), NodeEpoch(1), None)];
    let after = |units: &Observed, generation| {
        let restarts = [(id("web-0"), (generation, "another kernel".to_owned()))].into();
        let attempts = KnownAttempts { restarts, ..KnownAttempts::default() };
        let (vms, _) = report(HERE, &fixture.state, units, &attempts);
        let actions = reconcile(HERE, &fixture.state, units, &attempts).into_iter().map(|action| action.change);
        (actions.collect::<Vec<_>>(), vms.into_iter().map(|vm| vm.message).collect::<Vec<_>>())
    };
    let why = "restarting for an update: another kernel".to_owned();
    assert_eq!(after(&units, unit.generation), (restart.to_vec(), vec![why]));
    assert_eq!(after(&units, Generation(1)).0.len(), 1, "the result is for an earlier generation");
    units.paused.insert(id("web-0"));
    assert_eq!(changes(&fixture, &units), restart, "a paused VM cannot be updated in place");
}

#[test]
fn a_unit_with_the_wrong_failover_policy_is_stopped_even_if_nothing_may_start() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    let mut units = observed(&fixture, UnitPhase::Running);
    units.armed = Some(NodeEpoch(1));
    assert_eq!(changes(&fixture, &units), []);
    let installed = units.vms.get_mut(&id("web-0")).unwrap().installed.as_mut().unwrap();
    installed.failover = Failover::Manual;
    let unit = fixture.placement("web-0").unwrap().unit;
    let stop = UnitChange::StopVm(id("web-0"));
    assert_eq!(changes(&fixture, &units), [stop.clone(), UnitChange::StartVm(unit, NodeEpoch(1), None)]);
    fixture.begin_epoch(InitialNode::Survivor(NodeId(2))).unwrap();
    assert_eq!(changes(&fixture, &units), [stop]);
}

#[test]
fn a_guest_on_a_full_disk_is_paused_and_neither_checked_nor_updated_until_it_resumes() {
    let check = || Some("tcp://:80".parse().unwrap());
    let spec = VmSpec { ready: check(), live: check(), ..vm("web", 1) };
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", spec.clone())]);
    fixture.settle();
    let running = observed(&fixture, UnitPhase::Running);
    let booting = Observed { booting: [id("web-0")].into(), ..observed(&fixture, UnitPhase::Starting) };
    let [full, full_at_boot] = [running.clone(), booting].map(|units| Observed {
        paused: [id("web-0")].into(),
        disk_faults: [(id("web-0"), blixard_model::unit::DiskFault::Full)].into(),
        ..units
    });
    for units in [&full, &full_at_boot] {
        assert_eq!(phases(&fixture, units), [InstancePhase::Paused]);
        assert!(readiness_checks(HERE, &fixture.state, units).is_empty());
        assert!(liveness_checks(HERE, &fixture.state, units).is_empty());
        assert!(starting(HERE, &fixture.state, units).is_empty());
    }
    let (vms, tasks) = report(HERE, &fixture.state, &full, &KnownAttempts::default());
    fixture.propose(Command::Report { node: HERE, vms, tasks });
    assert_eq!(fixture.placement("web-0").unwrap().message, DISK_FULL);
    assert_eq!(
        readiness_checks(HERE, &fixture.state, &running)[&id("web-0")].1,
        blixard_model::health::Health::WaitingForDisk
    );
    fixture.declare(&[("web", VmSpec { runners: vm("new", 1).runners, ..spec })]);
    fixture.settle();
    assert_eq!(changes(&fixture, &full), []);
    assert_eq!(changes(&fixture, &running).first(), Some(&UnitChange::StopVm(id("web-0"))));
}

#[test]
fn changed_limits_leave_the_vm_running() {
    let mut fixture = fixture();
    let units = observed(&fixture, UnitPhase::Running);
    fixture.declare(&[("web", VmSpec { vcpus: 2, ..vm("web", 1) })]);
    fixture.settle();
    let unit = fixture.placement("web-0").unwrap().unit;
    assert_eq!(changes(&fixture, &units), [UnitChange::UpdateVm(unit, NodeEpoch(1))]);
}

#[test]
fn an_exited_vm_is_restarted_only_if_its_policy_says_so() {
    for (restart, exit, restarts) in [
        (RestartPolicy::Always, Exit::Exited(0), true),
        (RestartPolicy::OnFailure, Exit::Exited(0), false),
        (RestartPolicy::OnFailure, Exit::Exited(1), true),
        (RestartPolicy::OnFailure, Exit::Killed(9), true),
        (RestartPolicy::Never, Exit::Exited(1), false),
    ] {
        let mut fixture = Fixture::of_nodes(1);
        fixture.declare(&[("web", VmSpec { restart, ..vm("web", 1) })]);
        fixture.settle();
        let mut units = observed(&fixture, UnitPhase::Inactive);
        let generation = fixture.placement("web-0").unwrap().unit.generation;
        units.vms.get_mut(&id("web-0")).unwrap().last_exit = Some(ExitRecord { generation, exit });
        assert_eq!(!changes(&fixture, &units).is_empty(), restarts, "{restart:?} {exit:?}");
        let phase = if restarts { InstancePhase::Starting } else { InstancePhase::Ended(exit) };
        assert_eq!(phases(&fixture, &units), [phase], "{restart:?} {exit:?}");
        // The exit of an earlier generation says nothing about this one.
        units.vms.get_mut(&id("web-0")).unwrap().last_exit = Some(ExitRecord { generation: Generation(0), exit });
        assert!(!changes(&fixture, &units).is_empty(), "{restart:?} {exit:?}");
    }
}

#[test]
fn a_failed_start_is_reported_with_its_message_and_tried_again() {
    let fixture = fixture();
    let failures = BTreeMap::from([("web-0".to_owned(), "no such path".to_owned())]);
    let attempts = KnownAttempts { failures, ..KnownAttempts::default() };
    let (vms, _) = report(HERE, &fixture.state, &Observed::default(), &attempts);
    assert_eq!(vms[0].phase, InstancePhase::Ended(Exit::NotStarted));
    assert_eq!(vms[0].message, "no such path");
    assert_eq!(changes(&fixture, &Observed::default()).len(), 1);
    // The unit is running before the attempt that started it has finished.
    let (vms, _) = report(HERE, &fixture.state, &observed(&fixture, UnitPhase::Running), &attempts);
    assert_eq!((&vms[0].phase, &*vms[0].message), (&InstancePhase::Running, ""));
}

#[test]
fn a_restarting_vm_reports_its_last_exit() {
    let fixture = fixture();
    let generation = fixture.placement("web-0").unwrap().unit.generation;
    let told = |phase, generation, exit| {
        let mut units = observed(&fixture, phase);
        units.vms.get_mut(&id("web-0")).unwrap().last_exit = Some(ExitRecord { generation, exit });
        let (vms, _) = report(HERE, &fixture.state, &units, &KnownAttempts::default());
        vms.into_iter().map(|report| report.message).collect::<String>()
    };
    let there = "; hint: see `blixard logs web-0`";
    let exit = Exit::Exited(1);
    assert_eq!(told(UnitPhase::Starting, generation, exit), format!("last exit: exit status 1{there}"));
    assert_eq!(told(UnitPhase::Starting, generation, Exit::NotStarted), format!("last start failed{there}"));
    assert_eq!(told(UnitPhase::Running, generation, exit), "");
    assert_eq!(told(UnitPhase::Starting, Generation(0), exit), "", "the exit belongs to the previous configuration");
}

#[test]
fn a_stop_is_not_confirmed_while_a_start_is_in_progress() {
    let mut fixture = fixture();
    fixture.declare(&[]);
    let under_way = BTreeSet::from(["web-0".to_owned()]);
    let attempts = KnownAttempts { in_progress: under_way, ..KnownAttempts::default() };
    let (vms, _) = report(HERE, &fixture.state, &Observed::default(), &attempts);
    assert_eq!(vms, []);
    assert_eq!(phases(&fixture, &Observed::default()), [InstancePhase::Stopped]);
}

#[test]
fn a_start_reports_that_it_is_waiting_for_its_runner() {
    let names = || BTreeSet::from(["web-0".to_owned()]);
    let told = |lacking| {
        let attempts = KnownAttempts { in_progress: names(), fetching: lacking, ..KnownAttempts::default() };
        let (vms, _) = report(HERE, &fixture().state, &Observed::default(), &attempts);
        vms.into_iter().map(|vm| vm.message).collect::<String>()
    };
    assert_eq!(told(BTreeSet::new()), "");
    assert_eq!(told(names()), "fetching the runner");
}

#[test]
fn a_long_error_message_is_reported_once() {
    let mut fixture = fixture();
    let failures = BTreeMap::from([("web-0".to_owned(), "é".repeat(3 * MAX_MESSAGE_CHARS))]);
    let attempts = KnownAttempts { failures, ..KnownAttempts::default() };
    let (vms, tasks) = report(HERE, &fixture.state, &Observed::default(), &attempts);
    assert_eq!(vms.len(), 1);
    fixture.propose(Command::Report { node: HERE, vms, tasks });
    let (vms, _) = report(HERE, &fixture.state, &Observed::default(), &attempts);
    assert_eq!(vms, []);
}

#[test]
fn a_vm_that_its_policy_does_not_restart_stays_stopped_after_a_reboot() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", VmSpec { restart: RestartPolicy::OnFailure, ..vm("web", 1) })]);
    fixture.settle();
    fixture.report("web-0", InstancePhase::Ended(Exit::Exited(0)));
    assert_eq!(changes(&fixture, &Observed::default()), []);
    fixture.report("web-0", InstancePhase::Ended(Exit::NotStarted));
    assert_eq!(changes(&fixture, &Observed::default()).len(), 1, "a failed start is tried again");
}

#[test]
fn a_failed_change_of_limits_is_not_a_failed_start() {
    let mut fixture = fixture();
    let units = observed(&fixture, UnitPhase::Running);
    fixture.report("web-0", InstancePhase::Running);
    fixture.declare(&[("web", VmSpec { vcpus: 2, ..vm("web", 1) })]);
    fixture.settle();
    let failures = BTreeMap::from([("web-0".to_owned(), "no limits".to_owned())]);
    let (vms, _) = report(HERE, &fixture.state, &units, &KnownAttempts { failures, ..KnownAttempts::default() });
    assert_eq!((vms[0].phase, vms[0].message.as_str()), (InstancePhase::Starting, "no limits"));
}

#[test]
fn unchanged_state_is_not_reported_again() {
    let mut fixture = fixture();
    let units = observed(&fixture, UnitPhase::Running);
    assert_eq!(phases(&fixture, &units), [InstancePhase::Running]);
    fixture.report("web-0", InstancePhase::Running);
    assert_eq!(phases(&fixture, &units), []);
}

/// A cluster with a task that is placed here.
fn placed_task() -> Fixture {
    let mut fixture = Fixture::of_nodes(1);
    let request = blixard_model::types::Resources { cpus: 1, memory_mib: 64, disk_mib: 0 };
    fixture.propose(Command::RunTask(blixard_model::command::TaskSpec::new(vec!["true".to_owned()], request)));
    fixture.settle();
    fixture
}

/// Reports this node's tasks to the cluster, and returns the phases that it reported.
fn report_tasks(fixture: &mut Fixture, observed: &Observed, attempts: &KnownAttempts) -> Vec<TaskPhase> {
    let (_, tasks) = report(HERE, &fixture.state, observed, attempts);
    let phases = tasks.iter().map(|report| report.phase).collect();
    fixture.propose(Command::Report { node: HERE, vms: vec![], tasks });
    phases
}

fn reported_running() -> KnownAttempts {
    KnownAttempts { reported_running: BTreeSet::from([TaskId(1)]), ..KnownAttempts::default() }
}

fn starts(fixture: &Fixture, observed: &Observed, attempts: &KnownAttempts) -> bool {
    let actions = reconcile(HERE, &fixture.state, observed, attempts);
    matches!(&actions[..], [UnitAction { change: UnitChange::StartTask(_), .. }])
}

fn observed_task(phase: UnitPhase, exit: Option<Exit>) -> Observed {
    let last_exit = exit.map(|exit| ExitRecord { generation: Generation(0), exit });
    let task = ObservedTask { phase, installed: None, last_exit };
    Observed { tasks: [(TaskId(1), task)].into(), ..Observed::default() }
}

#[test]
fn a_task_is_started_only_after_it_is_reported_as_running() {
    let mut fixture = placed_task();
    assert!(!starts(&fixture, &Observed::default(), &reported_running()));
    assert_eq!(report_tasks(&mut fixture, &Observed::default(), &KnownAttempts::default()), [TaskPhase::Running]);
    assert!(starts(&fixture, &Observed::default(), &reported_running()));
    assert!(
        starts(&fixture, &observed_task(UnitPhase::Inactive, None), &reported_running()),
        "a start that failed early"
    );
}

#[test]
fn a_task_that_an_earlier_agent_may_have_started_is_not_started_again() {
    let mut fixture = placed_task();
    report_tasks(&mut fixture, &Observed::default(), &KnownAttempts::default());
    assert!(!starts(&fixture, &Observed::default(), &KnownAttempts::default()));
    let told = report_tasks(&mut fixture, &Observed::default(), &KnownAttempts::default());
    assert_eq!(told, [TaskPhase::Ended(Exit::HostRestarted)]);
}

#[test]
fn a_task_is_cleaned_up_once_the_cluster_has_recorded_its_exit() {
    let mut fixture = placed_task();
    report_tasks(&mut fixture, &Observed::default(), &KnownAttempts::default());
    let over = observed_task(UnitPhase::Inactive, Some(Exit::Exited(3)));
    assert_eq!(changes(&fixture, &over), [], "not before its exit is known");
    assert_eq!(report_tasks(&mut fixture, &over, &KnownAttempts::default()), [TaskPhase::Ended(Exit::Exited(3))]);
    assert_eq!(changes(&fixture, &over), [UnitChange::StopTask(TaskId(1))]);
    assert!(!starts(&fixture, &Observed::default(), &reported_running()), "the task has already run");
}

#[test]
fn the_error_of_an_earlier_generation_is_not_reported_for_the_next() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    let phases = |generation| {
        let attempts = KnownAttempts {
            failures: [("web-0".to_owned(), "the volumes are missing".to_owned())].into(),
            failed_generations: [("web-0".parse().unwrap(), Generation(generation))].into(),
            ..KnownAttempts::default()
        };
        let (reports, _) = report(NodeId(1), &fixture.state, &Observed::default(), &attempts);
        reports.into_iter().map(|report| report.phase).collect::<Vec<_>>()
    };
    assert_eq!(phases(1), [InstancePhase::Ended(Exit::NotStarted)]);
    assert_eq!(phases(0), []);
}

#[test]
fn a_suspended_instance_is_left_alone_until_it_is_placed_elsewhere() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.run();
    let node = NodeId(fixture.node_of("web-0").unwrap());
    let installed = fixture.placement("web-0").map(|placement| placement.unit);
    let unit = ObservedVm { phase: UnitPhase::Running, installed, restarts: 0, last_exit: None };
    let web = || [id("web-0")].into();
    let suspended =
        Observed { vms: [(id("web-0"), unit)].into(), paused: web(), suspended: web(), ..Observed::default() };
    let changes = |fixture: &Fixture| {
        let actions = reconcile(node, &fixture.state, &suspended, &KnownAttempts::default());
        actions.into_iter().map(|action| action.change).collect::<Vec<_>>()
    };
    assert_eq!(report(node, &fixture.state, &suspended, &KnownAttempts::default()).0, [], "it is not paused by a user");
    fixture.propose(Command::SetVmRunning { name: id("web-0").vm, running: false });
    assert_eq!(changes(&fixture), [], "its guest can shut down once it has resumed");
    fixture.arm(node.0);
    assert_eq!(changes(&fixture), [UnitChange::StopVm(id("web-0"))]);
}

#[test]
fn disk_limits_do_not_wait_for_a_manual_update() {
    let mut fixture = fixture();
    fixture.report("web-0", InstancePhase::Running);
    let placed = fixture.placement("web-0").unwrap();
    let mut observed = observed(&fixture, UnitPhase::Running);
    for iops in [100, 0] {
        let disk_limits = DiskLimits { iops: iops.try_into().ok(), bandwidth_mib: None };
        fixture.declare(&[("web", VmSpec { disk_limits, update_policy: Some(UpdatePolicy::Manual), ..vm("new", 1) })]);
        fixture.settle();
        assert_eq!(fixture.placement("web-0").unwrap(), placed);
        let unit = VmUnit { disk_limits, ..placed.unit.clone() };
        assert_eq!(changes(&fixture, &observed), [UnitChange::UpdateVm(unit.clone(), placed.epoch)]);
        let of_worker = fixture.state.assignment(HERE, 9).state().unwrap();
        assert_eq!(of_worker.desired_unit(&placed), unit);
        observed.vms.get_mut(&id("web-0")).unwrap().installed = Some(unit);
        assert_eq!(changes(&fixture, &observed), []);
        assert_eq!(phases(&fixture, &observed), [], "it is still reported as running");
    }
}

#[test]
fn a_pause_during_the_boot_is_reported_without_a_message() {
    let mut fixture = fixture();
    let booting = observed(&fixture, UnitPhase::Starting);
    let paused = Observed { paused: [id("web-0")].into(), ..booting.clone() };
    let (vms, tasks) = report(HERE, &fixture.state, &paused, &KnownAttempts::default());
    fixture.propose(Command::Report { node: HERE, vms, tasks });
    assert_eq!(fixture.state.health(&id("web-0")), Some(blixard_model::health::Health::Paused));
    assert_eq!(phases(&fixture, &booting), [InstancePhase::Starting]);
}
