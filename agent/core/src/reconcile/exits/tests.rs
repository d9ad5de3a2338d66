use std::num::NonZeroU16;
use std::time::Duration;

use blixard_model::command::{Command, NewNode};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{ClusterId, ExitCause, Level, NodeId, RestartPolicy};
use blixard_model::unit::{ExitRecord, ObservedVm, UnitPhase, Unready};

use super::super::{KnownAttempts, UnitChange, readiness_checks, reconcile, report, starting};
use super::*;
use crate::state::tests::{Fixture, id, new_node, vm};

const HERE: NodeId = NodeId(1);
const PANIC: Exit = Exit::Cause(ExitCause::KernelPanic);
const STOP_TIMEOUT: Exit = Exit::Cause(ExitCause::StopTimeout);

/// A cluster of one node at the previous release's level, with `web-0` placed.
pub fn cluster(spec: VmSpec) -> Fixture {
    cluster_at(Level::PREVIOUS_RELEASE, spec)
}

pub fn cluster_at(level: Level, spec: VmSpec) -> Fixture {
    let mut fixture = Fixture::default();
    let first = NewNode { understands: level, ..new_node(1) };
    let cluster = ClusterId::from_bytes([7; 16]);
    let role = first.role;
    fixture.decide(Command::Bootstrap {
        cluster,
        ca_certificate: vec![1],
        sealed_ca_key: vec![2],
        first,
        listed_servers: 1,
    });
    fixture.register(1, role);
    fixture.declare(&[("web", spec)]);
    fixture.settle();
    fixture
}

pub fn observed(fixture: &Fixture, phase: UnitPhase, restarts: u32, exit: Option<Exit>) -> Observed {
    let unit = fixture.placement("web-0").unwrap().unit;
    let last_exit = exit.map(|exit| ExitRecord { generation: unit.generation, exit });
    let vm = ObservedVm { phase, installed: Some(unit), restarts, last_exit };
    Observed { vms: [(id("web-0"), vm)].into(), ..Observed::default() }
}

/// Applies the node's report, checks that it leaves nothing to report, and returns the events that it causes.
pub fn events(fixture: &mut Fixture, observed: &Observed) -> Vec<String> {
    let before = fixture.state.newest_event();
    let news = |fixture: &Fixture| report(HERE, &fixture.state, observed, &KnownAttempts::default());
    let (vms, tasks) = news(fixture);
    fixture.propose(Command::Report { node: HERE, vms, tasks });
    assert_eq!(news(fixture).0, []);
    fixture.state.events_after(before).map(|(_, event)| format!("{}: {}", event.kind(), event.reason())).collect()
}

fn last_exit(fixture: &Fixture) -> Option<Exit> {
    fixture.state.instances()[&id("web-0")].last_exit()
}

#[test]
fn on_failure_restarts_after_every_cause_but_a_shutdown_and_a_reboot() {
    use ExitCause::{KernelPanic, OutOfMemory, Reboot, Reset, Shutdown, StartTimeout};
    let restarts = |cause| RestartPolicy::OnFailure.restarts_after(&Exit::Cause(cause));
    assert_eq!([Shutdown, Reboot].map(restarts), [false; 2]);
    assert_eq!([KernelPanic, Reset, OutOfMemory, StartTimeout].map(restarts), [true; 4]);
}

#[test]
fn a_restart_names_its_cause() {
    let mut fixture = cluster(vm("web", 1));
    let units = observed(&fixture, UnitPhase::Starting, 1, Some(PANIC));
    assert_eq!(events(&mut fixture, &units), ["restarted: kernel panic (restart 1)"]);
    assert_eq!(last_exit(&fixture), Some(PANIC));
}

#[test]
fn a_forced_stop_is_one_event() {
    let mut fixture = cluster(vm("web", 1));
    let last = ExitRecord { generation: fixture.placement("web-0").unwrap().unit.generation, exit: STOP_TIMEOUT };
    let gone = Observed { stopped: [(id("web-0"), last)].into(), ..Observed::default() };
    fixture.decide(Command::Unplace { instance: id("web-0"), generation: last.generation, to: None });
    assert_eq!(events(&mut fixture, &gone), ["stopped: killed after the stop timeout"]);
    fixture.settle();
    assert_eq!(events(&mut fixture, &gone), [""; 0], "the next placement does not report it again");
}

#[test]
fn a_forced_stop_for_an_update_is_an_event() {
    let mut fixture = cluster(vm("web", 1));
    let last = ExitRecord { generation: fixture.placement("web-0").unwrap().unit.generation, exit: STOP_TIMEOUT };
    fixture.run();
    fixture.declare(&[("web", vm("newer", 1))]);
    fixture.settle();
    let units = Observed { stopped: [(id("web-0"), last)].into(), ..observed(&fixture, UnitPhase::Starting, 0, None) };
    assert_eq!(events(&mut fixture, &units), ["killed: killed after the stop timeout"]);
}

#[test]
fn changing_a_timeout_does_not_restart_the_vm() {
    let mut fixture = cluster(vm("web", 1));
    fixture.run();
    let units = observed(&fixture, UnitPhase::Running, 0, None);
    fixture.declare(&[("web", VmSpec { stop_timeout_seconds: NonZeroU16::new(600), ..vm("web", 1) })]);
    fixture.settle();
    let actions = reconcile(HERE, &fixture.state, &units, &KnownAttempts::default());
    let [UnitChange::UpdateVm(unit, _)] = &actions.into_iter().map(|action| action.change).collect::<Vec<_>>()[..]
    else {
        panic!("the VM was not updated in place");
    };
    assert_eq!(unit.stop_timeout(), Duration::from_secs(600));
}

#[test]
fn the_start_timeout_spares_a_guest_that_passes_its_check_or_is_paused() {
    let check = || "tcp://10.0.0.9:22".parse().ok();
    let notifies = || VmSpec { notifies: true, ..vm("web", 1) };
    let checked = || VmSpec { ready: check(), ..vm("web", 1) };
    // Returns the timeout in seconds if the instance is starting. `fails` is whether its check has never passed.
    let timeout = |spec: VmSpec, fails: bool, paused: bool| {
        let booting = spec.notifies;
        let is_checked = spec.ready.is_some() || spec.live.is_some();
        let fixture = cluster(spec);
        let mut units = observed(&fixture, if booting { UnitPhase::Starting } else { UnitPhase::Running }, 0, None);
        units.booting.extend(booting.then(|| id("web-0")));
        units.paused.extend(paused.then(|| id("web-0")));
        units.unready.extend(fails.then(|| {
            (id("web-0"), Unready { why: String::new(), was_ready: false, serves: None, is_unreached: false })
        }));
        assert_eq!(readiness_checks(HERE, &fixture.state, &units).len(), usize::from(is_checked));
        starting(HERE, &fixture.state, &units).remove(&id("web-0")).map(|timeout| timeout.map(|time| time.as_secs()))
    };
    assert_eq!(timeout(notifies(), false, false), Some(Some(900)));
    assert_eq!(timeout(notifies(), false, true), None);
    assert_eq!(timeout(VmSpec { ready: check(), ..notifies() }, true, false), Some(Some(900)));
    assert_eq!(timeout(VmSpec { ready: check(), ..notifies() }, false, false), Some(None));
    assert_eq!(timeout(VmSpec { live: check(), ..notifies() }, false, false), Some(None));
    assert_eq!(timeout(checked(), true, false), Some(None));
    assert_eq!(
        timeout(VmSpec { start_timeout_seconds: NonZeroU16::new(60), ..checked() }, true, false),
        Some(Some(60))
    );
    assert_eq!(timeout(checked(), false, false), None);
}

#[test]
fn the_default_start_timeout_ends_with_the_boot_notification() {
    let fixture = cluster(VmSpec { notifies: true, ready: "tcp://10.0.0.9:22".parse().ok(), ..vm("web", 1) });
    let mut units = observed(&fixture, UnitPhase::Running, 0, None);
    units
        .unready
        .insert(id("web-0"), Unready { why: String::new(), was_ready: false, serves: None, is_unreached: false });
    assert_eq!(starting(HERE, &fixture.state, &units)[&id("web-0")], None);
    units.unnotified.insert(id("web-0"));
    assert_eq!(starting(HERE, &fixture.state, &units)[&id("web-0")], Some(Duration::from_secs(900)));
}

#[test]
fn a_slow_start_is_reported() {
    let mut fixture = cluster(VmSpec { notifies: true, ..vm("web", 1) });
    let web = || [id("web-0")].into();
    let units = Observed { slow: web(), booting: web(), ..observed(&fixture, UnitPhase::Starting, 0, None) };
    events(&mut fixture, &units);
    assert_eq!(
        fixture.placement("web-0").unwrap().message,
        "slow start: not ready after 5 minutes (start timeout: 900 s): the guest has not sent its boot notification"
    );
}
