use std::num::NonZeroU16;

use blixard_model::command::{Command, InstancePhase};
use blixard_model::manifest::{VmDifference, VmSpec};
use blixard_model::types::{CheckTiming, CheckTimings, Level};

use super::super::exits::tests::{cluster, cluster_at, events, observed};
use super::super::{KnownAttempts, UnitChange, reconcile};
use super::*;
use crate::state::tests::{Fixture, id, vm};

const HERE: NodeId = NodeId(1);

fn operations(fixture: &Fixture, observed: &Observed) -> Vec<&'static str> {
    let actions = reconcile(HERE, &fixture.state, observed, &KnownAttempts::default());
    actions.into_iter().map(|action| UnitChange::operation(&action.change)).collect()
}

/// Returns the restart counts of the placement and of the host.
fn counts(fixture: &Fixture) -> (u32, u32) {
    let instance = &fixture.state.instances()[&id("web-0")];
    (instance.placement.as_ref().map_or(0, |placement| placement.restarts), instance.restarts_on_host())
}

fn redeclare(fixture: &mut Fixture, spec: VmSpec) {
    fixture.declare(&[("web", spec)]);
    fixture.settle();
}

fn stop(fixture: &mut Fixture) {
    let generation = fixture.placement("web-0").unwrap().unit.generation;
    fixture.decide(Command::Unplace { instance: id("web-0"), generation, to: None });
    fixture.report("web-0", InstancePhase::Stopped);
}

#[test]
fn changed_check_options_reach_the_checks_without_a_restart() {
    let check = || "tcp://10.0.0.9:22".parse().ok();
    let spec = VmSpec { ready: check(), live: check(), ..vm("web", 1) };
    let live = CheckTiming { failure_threshold: NonZeroU16::new(9), ..CheckTiming::default() };
    let patient = VmSpec { checks: CheckTimings { live, ..CheckTimings::default() }, ..spec.clone() };
    assert_eq!(spec.differences(&patient, None), [VmDifference::Supervision]);
    assert!(blixard_model::format::level_of(&spec) < Level(7) && blixard_model::format::level_of(&patient) == Level(7));
    let mut fixture = cluster(spec);
    let units = observed(&fixture, UnitPhase::Running, 0, None);
    events(&mut fixture, &units);
    redeclare(&mut fixture, patient);
    assert_eq!(operations(&fixture, &units), ["update"]);
    assert_eq!(liveness_checks(HERE, &fixture.state, &units)[&id("web-0")].timing, live);
    assert_eq!(readiness_checks(HERE, &fixture.state, &units)[&id("web-0")].0.timing, CheckTiming::default());
}

#[test]
fn invalid_check_options_are_refused_with_their_path() {
    for option in ["\"timeoutSeconds\": 0", "\"intervalSeconds\": 65536", "\"failureThreshold\": -1", "\"period\": 1"] {
        let json = format!(r#"{{"checks": {{"live": {{{option}}}}}}}"#);
        let error = VmSpec::parse(json.as_bytes()).unwrap_err().to_string();
        assert!(error.contains("checks.live."), "{error}");
    }
}

#[test]
fn a_new_agent_trusts_the_known_readiness_only_for_the_same_run() {
    let mut fixture = cluster(VmSpec { ready: "tcp://10.0.0.9:22".parse().ok(), ..vm("web", 1) });
    fixture.run();
    let known = |restarts| {
        let units = observed(&fixture, UnitPhase::Running, restarts, None);
        readiness_checks(HERE, &fixture.state, &units)[&id("web-0")].1
    };
    assert_eq!([0, 1].map(known), [Health::Ready, Health::Starting]);
}

#[test]
fn the_backoff_delays_only_the_release_that_crashed() {
    for fixed in [vm("fixed", 1), VmSpec { memory_mib: 2000, ..vm("web", 1) }] {
        let mut fixture = cluster(vm("web", 1));
        let crash_loops = [(id("web-0"), CrashLoop { exits: 9, backoff_seconds: 160 })].into();
        let units = Observed { crash_loops, ..observed(&fixture, UnitPhase::Inactive, 8, None) };
        events(&mut fixture, &units);
        assert_eq!(operations(&fixture, &units), [""; 0]);
        redeclare(&mut fixture, fixed);
        assert_eq!(operations(&fixture, &units), ["start"]);
        events(&mut fixture, &units);
        assert_eq!(fixture.placement("web-0").unwrap().consecutive_exits, 0);
    }
}

#[test]
fn a_reboot_of_the_host_does_not_lower_the_restart_count() {
    let mut fixture = cluster(vm("web", 1));
    let units = observed(&fixture, UnitPhase::Running, 3, None);
    events(&mut fixture, &units);
    events(&mut fixture, &Observed::default());
    assert_eq!(counts(&fixture), (3, 3));
}

#[test]
fn from_level_7_the_restart_count_continues_in_the_next_placement_on_the_host() {
    for (level, expected) in [(6, [(0, 0), (0, 0), (0, 0), (0, 0)]), (7, [(3, 3), (0, 3), (0, 5), (0, 5)])] {
        let mut fixture = cluster_at(Level(level), vm("web", 1));
        fixture.report_restarts("web-0", 3);
        redeclare(&mut fixture, VmSpec { vcpus: 2, ..vm("web", 1) });
        let changed = counts(&fixture);
        redeclare(&mut fixture, vm("newer", 1));
        let updated = counts(&fixture);
        fixture.report_restarts("web-0", 2);
        stop(&mut fixture);
        let stopped = counts(&fixture);
        fixture.settle();
        assert_eq!([changed, updated, stopped, counts(&fixture)], expected, "level {level}");
    }
}

#[test]
fn an_exited_unit_of_an_earlier_placement_is_not_counted_twice() {
    let mut fixture = cluster(vm("web", 1));
    let units = observed(&fixture, UnitPhase::Inactive, 3, None);
    events(&mut fixture, &units);
    stop(&mut fixture);
    fixture.settle();
    events(&mut fixture, &units);
    assert_eq!(counts(&fixture), (0, 3));
}

#[test]
fn the_restart_count_starts_at_zero_on_another_host() {
    let mut fixture = cluster(vm("web", 1));
    fixture.join(2, fixture.state.nodes()[&HERE].role);
    fixture.report_restarts("web-0", 3);
    stop(&mut fixture);
    assert_eq!(counts(&fixture), (0, 3));
    let generation = blixard_model::types::Generation(2);
    fixture.decide(Command::Place { instance: id("web-0"), node: NodeId(2), generation });
    assert_eq!((fixture.node_of("web-0"), counts(&fixture)), (Some(2), (0, 0)));
}
