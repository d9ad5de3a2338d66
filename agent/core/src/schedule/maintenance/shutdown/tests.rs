use blixard_model::command::{InstancePhase, Reply};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Hash, Priority};
use serde_json::json;

use super::*;
use crate::schedule::ClockMonitor;
use crate::state::InitialNode;
use crate::state::tests::{BOOT, Fixture, NEXT_BOOT, ruled, vm};

/// Returns a cluster whose shutdown has just begun, with a timeout of 1000 s.
fn shutting_down() -> Fixture {
    let with_priority = |name, priority| VmSpec { priority: Priority::try_from(priority).unwrap(), ..vm(name, 1) };
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[
        ("app", ruled(with_priority("app", 900), json!({ "after": ["db"] }))),
        ("db", with_priority("db", 100)),
        ("web", vm("web", 2)),
    ]);
    fixture.converge();
    assert_eq!(fixture.propose(Command::BeginShutdown { timeout_seconds: 1000 }), Reply::Done);
    fixture
}

/// Applies the step that is due `seconds` into the shutdown, and returns it.
fn step(fixture: &mut Fixture, seconds: u64) -> Option<ShutdownStep> {
    let now = Timestamp(fixture.state.shutdown()?.began.0 + seconds * 1000);
    let decision = next(&fixture.state, now.into())?;
    fixture.decide(decision.clone());
    let Command::StepShutdown { step, .. } = decision else { panic!("{decision:?}") };
    Some(step)
}

fn stopped_by(fixture: &mut Fixture, seconds: u64) -> Vec<String> {
    let Some(ShutdownStep::Stop(instances)) = step(fixture, seconds) else { panic!("no instance is stopped") };
    let mut names: Vec<_> = instances.iter().map(ToString::to_string).collect();
    names.sort();
    names
}

fn should_power_off(fixture: &Fixture, node: NodeId, boot: Hash) -> bool {
    fixture.state.shutdown_of(node, boot).is_some_and(|shutdown| shutdown.phase == ShutdownPhase::PoweringOff)
}

fn placed(fixture: &Fixture) -> usize {
    fixture.state.instances().values().filter(|instance| instance.placement.is_some()).count()
}

fn powering_off() -> Fixture {
    let mut fixture = shutting_down();
    for tier in [&["web-0", "web-1"][..], &["app-0"], &["db-0"]] {
        assert_eq!(stopped_by(&mut fixture, 1), tier);
        assert_eq!(step(&mut fixture, 1), None, "the next VM waits until these have stopped");
        assert!(!should_power_off(&fixture, NodeId(1), BOOT));
        for name in tier {
            fixture.report(name, InstancePhase::Stopped);
        }
        fixture.settle();
    }
    assert_eq!(step(&mut fixture, 1), Some(ShutdownStep::PowerOff));
    fixture
}

#[test]
fn instances_stop_in_reverse_order_and_start_once_all_hosts_are_back() {
    let mut fixture = powering_off();
    assert!(should_power_off(&fixture, NodeId(1), BOOT));
    assert!(!should_power_off(&fixture, NodeId(1), NEXT_BOOT), "the host has been off");
    for node in 1..=3 {
        fixture.start_agent(node, NEXT_BOOT);
        assert!(!should_power_off(&fixture, NodeId(node), NEXT_BOOT));
        assert_eq!(step(&mut fixture, 1), None);
        fixture.arm(node);
        fixture.settle();
        assert_eq!(placed(&fixture), 0);
    }
    assert_eq!(step(&mut fixture, 1), Some(ShutdownStep::Finish));
    fixture.converge();
    assert_eq!(placed(&fixture), 4);
}

#[test]
fn a_guest_with_a_long_stop_timeout_leaves_the_order_in_time() {
    let slow = |name, seconds: u16| VmSpec { stop_timeout_seconds: seconds.try_into().ok(), ..vm(name, 1) };
    let mut fixture = Fixture::of_nodes(3);
    let app = ruled(vm("app", 1), json!({ "after": ["db", "endless"] }));
    fixture.declare(&[("app", app), ("db", slow("db", 800)), ("endless", slow("endless", 1001))]);
    fixture.converge();
    fixture.propose(Command::BeginShutdown { timeout_seconds: 1000 });
    assert_eq!(stopped_by(&mut fixture, 1), ["app-0"]);
    assert_eq!(step(&mut fixture, 199), None);
    assert_eq!(stopped_by(&mut fixture, 200), ["db-0"]);
    assert_eq!(stopped_by(&mut fixture, 500), ["endless-0"]);
}

#[test]
fn a_host_that_stays_off_delays_the_start_by_a_minute() {
    let mut fixture = powering_off();
    fixture.start_agent(1, NEXT_BOOT);
    assert_eq!(step(&mut fixture, 50), None);
    assert_eq!(step(&mut fixture, 70), Some(ShutdownStep::Finish));
}

#[test]
fn guests_that_do_not_stop_delay_neither_the_others_nor_the_power_off_beyond_the_timeout() {
    let mut fixture = shutting_down();
    assert_eq!(stopped_by(&mut fixture, 1), ["web-0", "web-1"]);
    assert_eq!(step(&mut fixture, 499), None);
    assert_eq!(stopped_by(&mut fixture, 500), ["app-0", "db-0"]);
    assert_eq!(step(&mut fixture, 999), None);
    assert_eq!(step(&mut fixture, 1000), Some(ShutdownStep::PowerOff));
}

#[test]
fn an_election_does_not_restart_the_timeout() {
    let fixture = shutting_down();
    let began = fixture.state.shutdown().unwrap().began;
    let clock = ClockMonitor::default().read(Timestamp(began.0 + 1_000_000), 0);
    assert_eq!(next(&fixture.state, clock), Some(Command::StepShutdown { began, step: ShutdownStep::PowerOff }));
}

#[test]
fn an_unreachable_host_is_waited_for_until_it_is_fenced() {
    let mut fixture = shutting_down();
    for node in (1..=3).map(NodeId) {
        fixture.decide(Command::SetNodeAlive { node, alive: false });
    }
    assert_eq!(stopped_by(&mut fixture, 1), ["web-0", "web-1"]);
    for node in (1..=3).map(NodeId) {
        fixture.decide(Command::Fence { node, epoch: fixture.state.nodes()[&node].lease.epoch });
    }
    assert_eq!(step(&mut fixture, 1), Some(ShutdownStep::PowerOff));
}

#[test]
fn a_single_host_that_reboots_stays_in_the_shutdown() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.propose(Command::BeginShutdown { timeout_seconds: 1000 });
    fixture.start_agent(3, NEXT_BOOT);
    assert_eq!(step(&mut fixture, 1), Some(ShutdownStep::PowerOff));
    assert!(should_power_off(&fixture, NodeId(3), NEXT_BOOT));
}

#[test]
fn a_shutdown_does_not_continue_after_a_power_cut_a_cancellation_or_a_recovery() {
    let interruptions: [fn(&mut Fixture); 3] = [
        |fixture| (2..=3).for_each(|node| fixture.start_agent(node, NEXT_BOOT)),
        |fixture| _ = fixture.propose(Command::CancelShutdown),
        |fixture| _ = fixture.begin_epoch(InitialNode::Survivor(NodeId(1))).unwrap(),
    ];
    for interrupt in interruptions {
        let mut fixture = shutting_down();
        let overdue = Timestamp(fixture.later().0 + 3_600_000);
        let power_off = next(&fixture.state, overdue.into()).unwrap();
        interrupt(&mut fixture);
        fixture.decide(power_off);
        assert!(!should_power_off(&fixture, NodeId(1), BOOT));
        assert_ne!(step(&mut fixture, 3600), Some(ShutdownStep::PowerOff));
        assert_eq!(fixture.state.shutdown(), None);
    }
}
