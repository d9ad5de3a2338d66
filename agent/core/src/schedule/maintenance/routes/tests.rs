use blixard_model::command::{Command, DiskReport, ManifestOrigin, NodeInfo, Reply};
use blixard_model::service::ServiceReport;
use blixard_model::service::floating::FloatingDecision;
use blixard_model::types::{Availability, Failover, Timestamp};
use serde_json::json;

use super::*;
use crate::schedule::ClockMonitor;
use crate::schedule::floating::successor;
use crate::state::tests::{Fixture, manifest, node_info, register, vm};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 10);
const OLD: NodeId = NodeId(1);
const NEW: NodeId = NodeId(2);
const DRAIN: Command =
    Command::SetAvailability { node: OLD, availability: Availability::Draining, abandon_volumes: false };
const REMOVE: Command = Command::RemoveNode { node: OLD, dead: false, abandon_volumes: false };

/// Returns three hosts after `command`. No host has the address, and the first `attached` hosts can get it.
fn after(command: Command, attached: u64) -> Fixture {
    let mut fixture = Fixture::of_nodes(3);
    let mut web = vm("web", 1);
    web.ready = Some("tcp://192.0.2.1:80".parse().unwrap());
    let mut manifest = manifest(&[("web", web)]);
    let service = json!({"publish": [{"address": ADDRESS, "port": 80, "guestPort": 80}]});
    manifest.services = serde_json::from_value(json!({"web": service})).unwrap();
    let offer = Command::OfferManifest { manifest, from: ManifestOrigin::User("admin".to_owned()) };
    assert_eq!(fixture.propose(offer).refusal(), None);

    for node in 1..=attached {
        let services = Some(Box::new(ServiceReport { attached: [ADDRESS].into(), ..<_>::default() }));
        fixture.propose(register(node, NodeInfo { services, ..node_info() }));
    }
    assert_eq!(fixture.propose(command), Reply::Done);
    fixture
}

fn assign(fixture: &mut Fixture, failover: Failover) -> Attempt {
    let decision = FloatingDecision::Assign(NEW, failover);
    assert_eq!(fixture.decide(Command::DecideFloating { address: ADDRESS, decision }), Reply::Done);
    fixture.state.holders()[&ADDRESS].attempt
}

fn set_alive(fixture: &mut Fixture, node: NodeId, alive: bool) {
    assert_eq!(fixture.decide(Command::SetNodeAlive { node, alive }), Reply::Done);
}

fn report(attempt: Attempt, is_routed: bool, error: Option<&str>) -> RouteReports {
    let route = RouteReport { attempt, is_routed, error: error.map(str::to_owned) };
    [(NEW, [(ADDRESS, route)].into())].into()
}

fn wait_after(fixture: &Fixture, reports: &RouteReports, ms: u64) -> Option<RouteWait> {
    awaited(&fixture.state, reports, OLD, Timestamp(fixture.index * 1000 + ms).into()).remove(&ADDRESS)
}

/// Returns the wait after eight seconds, and after the timeout.
fn early_and_late(fixture: &Fixture) -> [Option<RouteWait>; 2] {
    [8000, ABSENCE_TIMEOUT_MS].map(|ms| wait_after(fixture, &RouteReports::new(), ms))
}

#[test]
fn a_drain_waits_until_the_new_holder_reports_the_route_of_its_assignment() {
    assert_eq!(early_and_late(&after(DRAIN, 1)), [None, None], "no other host can get the address");
    let mut fixture = after(DRAIN, 2);
    assert_eq!(wait_after(&fixture, &RouteReports::new(), 0), Some(RouteWait::Unassigned));

    let attempt = assign(&mut fixture, Failover::Manual);
    let on_lan = |node| RouteReports::from([(node, HostRoutes::new())]);
    let failed = RouteWait::CallFailed { holder: NEW, error: "refused".to_owned() };
    for (reports, expected) in [
        (RouteReports::new(), Some(RouteWait::Unreported(NEW))),
        (report(Attempt(attempt.0 - 1), true, Some("refused")), Some(RouteWait::Unrouted(NEW))),
        (report(attempt, false, None), Some(RouteWait::Unrouted(NEW))),
        (report(attempt, false, Some("refused")), Some(failed)),
        (report(attempt, true, Some("refused")), None),
        (on_lan(NEW), None),
        (on_lan(OLD), None),
    ] {
        assert_eq!(wait_after(&fixture, &reports, 0), expected, "{reports:?}");
    }

    assert!(awaited(&fixture.state, &RouteReports::new(), NodeId(3), fixture.later().into()).is_empty());
    fixture.propose(Command::BeginShutdown { timeout_seconds: 60 });
    assert_eq!(early_and_late(&fixture), [None, None]);
}

#[test]
fn the_wait_outlasts_a_short_absence_of_the_leaving_agent() {
    for command in [DRAIN, REMOVE] {
        let mut fixture = after(command, 2);
        assign(&mut fixture, Failover::Automatic);
        set_alive(&mut fixture, OLD, false);
        assert_eq!(early_and_late(&fixture), [Some(RouteWait::Unreported(NEW)), None]);

        let mut monitor = ClockMonitor::default();
        monitor.read(fixture.later(), 0);
        let jumped = monitor.read(Timestamp(fixture.later().0 + ABSENCE_TIMEOUT_MS), 1);
        assert!(!awaited(&fixture.state, &RouteReports::new(), OLD, jumped).is_empty());

        assert_eq!(fixture.propose(Command::ConfirmDead { node: OLD, abandon_volumes: false }).refusal(), None);
        assert_eq!(early_and_late(&fixture), [None, None]);
    }
}

#[test]
fn a_short_absence_of_the_new_holders_agent_neither_ends_nor_fails_the_wait() {
    for failover in [Failover::Automatic, Failover::Manual] {
        let mut fixture = after(DRAIN, 2);
        let attempt = assign(&mut fixture, failover);
        set_alive(&mut fixture, NEW, false);

        let waits = early_and_late(&fixture).map(Option::unwrap);
        assert_eq!(waits, [RouteWait::HolderAway(NEW), RouteWait::HolderLost(NEW)]);
        assert_eq!(waits.map(|wait| wait.has_failed()), [false, true]);
        assert_eq!(wait_after(&fixture, &report(attempt, true, None), 0), None);
    }
}

#[test]
fn the_wait_outlasts_a_short_absence_of_the_only_successor_and_of_its_lease() {
    let mut fixture = after(DRAIN, 2);
    set_alive(&mut fixture, NEW, false);
    assert_eq!(early_and_late(&fixture), [Some(RouteWait::Unassigned), None]);

    fixture.propose(Command::ConfirmDead { node: NEW, abandon_volumes: false });
    assert_eq!(early_and_late(&fixture), [None, None]);

    set_alive(&mut fixture, NEW, true);
    assert_eq!(unfit(&fixture.state, NEW, ADDRESS), Some(Unfit::NoLease));
    assert_eq!(early_and_late(&fixture), [Some(RouteWait::Unassigned), None]);
}

#[test]
fn a_drain_hands_the_address_to_a_host_with_a_stalled_disk_only_as_a_last_resort() {
    for (attached, expected) in [(3, NodeId(3)), (2, NEW)] {
        let mut fixture = after(DRAIN, attached);
        assert_eq!(successor(&fixture.state, ADDRESS, None), Some(NEW));
        fixture.propose(Command::ReportDisk { node: NEW, report: DiskReport::Stalled });
        assert_eq!(successor(&fixture.state, ADDRESS, None), Some(expected));
    }
}

#[test]
fn a_host_that_has_just_booted_does_not_withdraw_its_routes() {
    let known = &report(Attempt(1), false, None)[&NEW];
    let routed = &report(Attempt(1), true, None)[&NEW];
    assert!(!replaces(Some(known), &HostRoutes::new(), false));
    assert!(replaces(Some(known), &HostRoutes::new(), true));
    assert!(replaces(Some(known), routed, false) && replaces(None, &HostRoutes::new(), false));
}
