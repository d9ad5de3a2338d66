//! Tests of drains that stop several instances at once.

use blixard_model::command::{InstancePhase, NodeInfo};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Availability, Resources};
use blixard_testkit::random::Random;
use serde_json::json;

use crate::predict::forecast::{Drain, DrainOutcome, DrainPlan, drain_plan};
use crate::schedule::*;
use crate::state::tests::{Fixture, id, node_info, register, ruled, vm};

pub(super) const DRAINED: NodeId = NodeId(1);

/// Returns a cluster that runs `vms` on its first node. The other nodes are empty, and have `cpus` CPUs.
pub(super) fn on_first_node(vms: &[(&str, VmSpec)], cpus: &[u32]) -> Fixture {
    let with_cpus =
        |cpus| NodeInfo { resources: Resources { cpus, memory_mib: 1 << 20, ..node_info().resources }, ..node_info() };
    let mut fixture = Fixture::of_nodes(1 + cpus.len() as u64);
    fixture.propose(register(1, with_cpus(64)));
    for (node, cpus) in (2..).zip(cpus) {
        fixture.propose(register(node, with_cpus(*cpus)));
        fixture.set_node(node, Availability::Cordoned);
    }
    fixture.declare(vms);
    fixture.converge();
    for node in (2..).take(cpus.len()) {
        fixture.set_node(node, Availability::Active);
    }
    fixture
}

/// Starts the drain of the first node as its plan has announced it.
fn drain(fixture: &mut Fixture) -> DrainPlan {
    let plan = drain_plan(&fixture.forecast(), &Drain::of(DRAINED)).unwrap();
    fixture.set_node(1, Availability::Draining);
    fixture.propose(Command::AcceptDowntime { node: Some(DRAINED), downtime: plan.downtime() });
    plan
}

/// Runs the scheduler and boots the guests, until only a shutdown can change anything. Returns the stopping instances.
fn await_stops(fixture: &mut Fixture) -> Vec<String> {
    loop {
        fixture.pass_time(61);
        let before = fixture.index;
        for decision in fixture.decisions() {
            fixture.decide(decision);
        }
        for name in fixture.state.instances().keys().map(ToString::to_string).collect::<Vec<_>>() {
            let placement = fixture.placement(&name);
            if placement.is_some_and(|it| it.phase == InstancePhase::Starting && !it.is_held && !it.stopping) {
                fixture.report(&name, InstancePhase::Running);
            }
        }
        if fixture.index == before {
            return fixture.state.stopping_instances().map(ToString::to_string).collect();
        }
    }
}

/// Lets the guests that are stopping finish together, until none is left. Returns the names in each such round.
fn rounds(fixture: &mut Fixture) -> Vec<String> {
    let mut rounds = Vec::new();
    loop {
        let stopping = await_stops(fixture);
        if stopping.is_empty() {
            return rounds;
        }
        for name in &stopping {
            fixture.report(name, InstancePhase::Stopped);
        }
        rounds.push(stopping.join(" "));
    }
}

fn rounds_of_drain(vms: &[(&str, VmSpec)]) -> Vec<String> {
    let mut fixture = on_first_node(vms, &[16, 16]);
    drain(&mut fixture);
    rounds(&mut fixture)
}

fn after(name: &str, earlier: &str) -> VmSpec {
    ruled(vm(name, 1), json!({ "after": [earlier] }))
}

fn pinned(spec: VmSpec) -> VmSpec {
    VmSpec { host: Some("node1".parse().unwrap()), ..spec }
}

#[test]
fn four_instances_stop_at_once_and_a_slow_one_delays_no_other() {
    let mut fixture = on_first_node(&["a", "b", "c", "d", "e", "f"].map(|name| (name, vm(name, 1))), &[16]);
    drain(&mut fixture);
    assert_eq!(await_stops(&mut fixture), ["a-0", "b-0", "c-0", "d-0"]);
    fixture.report("c-0", InstancePhase::Stopped);
    assert_eq!(await_stops(&mut fixture), ["a-0", "b-0", "d-0", "e-0"]);
}

#[test]
fn instances_that_stay_down_stop_at_once_too() {
    let vms = ["a", "b", "c", "d", "e"].map(|name| (name, pinned(vm(name, 1))));
    assert_eq!(rounds_of_drain(&vms), ["a-0 b-0 c-0 d-0", "e-0"]);
}

#[test]
fn replicas_stop_together_only_within_their_budget() {
    let vms = [("api", vm("api", 2)), ("web", VmSpec { min_available: Some(1), ..vm("web", 3) })];
    assert_eq!(rounds_of_drain(&vms), ["api-0 web-0 web-1", "api-1 web-2"]);
}

#[test]
fn a_replica_keeps_its_room_while_another_is_stopping() {
    let web = VmSpec { priority: "900".parse().unwrap(), ..vm("web", 2) };
    let mut fixture = on_first_node(&[("batch", vm("batch", 1)), ("web", web)], &[2]);
    drain(&mut fixture);
    assert_eq!(rounds(&mut fixture), ["web-0", "batch-0 web-1"]);
    assert_eq!((fixture.nodes_of("web"), fixture.node_of("batch-0")), (vec![2, 2], None));
}

#[test]
fn a_vm_stops_only_after_those_that_list_it_in_after() {
    let chain = [("a", vm("a", 1)), ("b", after("b", "a")), ("c", after("c", "b")), ("other", vm("other", 1))];
    assert_eq!(rounds_of_drain(&chain), ["c-0 other-0", "b-0", "a-0"]);
    let pairs = [("a", vm("a", 1)), ("b", vm("b", 1)), ("x", after("x", "a")), ("y", after("y", "b"))];
    assert_eq!(rounds_of_drain(&pairs), ["x-0 y-0", "a-0 b-0"]);

    let mut fixture = on_first_node(&chain, &[16]);
    drain(&mut fixture);
    let wait = DrainWaits::new(&fixture.state, fixture.later().into()).of(&id("a-0"));
    assert_eq!(wait, Some(DrainWait::StopOrder(id("b-0"))));
}

#[test]
fn a_vm_that_waits_for_the_stop_order_keeps_its_priority_for_capacity() {
    let with_priority = |spec, priority: &str| VmSpec { priority: priority.parse().unwrap(), ..spec };
    let app = with_priority(after("app", "db"), "100");
    let vms = [("app", app), ("batch", vm("batch", 1)), ("db", with_priority(vm("db", 1), "900"))];
    let mut fixture = on_first_node(&vms, &[2]);
    drain(&mut fixture);
    assert_eq!(rounds(&mut fixture), ["app-0", "batch-0 db-0"]);
    assert_eq!(["app-0", "batch-0", "db-0"].map(|name| fixture.node_of(name)), [Some(2), None, Some(2)]);
}

#[test]
fn the_stop_order_wins_over_the_rules_that_would_make_a_vm_leave_later() {
    let follower = ruled(vm("app", 1), json!({ "after": ["db"], "affinity": ["db"] }));
    for app in [follower, pinned(after("app", "db"))] {
        assert_eq!(rounds_of_drain(&[("app", app), ("db", vm("db", 1))]), ["app-0", "db-0"]);
    }
}

#[test]
fn the_stop_order_yields_where_it_would_block_the_drain() {
    let replicas = ruled(vm("app", 2), json!({ "after": ["db"], "affinity": ["db"] }));
    assert_eq!(rounds_of_drain(&[("app", replicas), ("db", vm("db", 1))]), ["db-0", "app-0", "app-1"]);

    let monitor = ruled(vm("monitor", 1), json!({ "after": ["db"], "everywhere": true }));
    let vms = [("db", vm("db", 1)), ("monitor", monitor), ("pet", pinned(vm("pet", 1)))];
    assert_eq!(rounds_of_drain(&vms), ["db-0 pet-0", "monitor-0"]);
}

#[test]
fn no_mix_of_orders_affinities_and_replicas_blocks_a_drain() {
    let names = ["a", "b", "c", "d", "e"];
    for seed in 0..40 {
        let mut random = Random::new(seed);
        let mut vms = vec![("a", vm("a", 1)), ("pet", pinned(vm("pet", 1)))];
        for (position, name) in names.into_iter().enumerate().skip(1) {
            let [after, anchor] = [(); 2].map(|()| random.one_of(&names[..position]).unwrap());
            let rules = [json!({}), json!({ "after": [after] }), json!({ "after": [after], "affinity": [anchor] })];
            let replicas = random.one_of(&[1, 2]).unwrap();
            vms.push((name, ruled(vm(name, replicas), rules[random.index(rules.len())].clone())));
        }

        let mut fixture = on_first_node(&vms, &[16, 16]);
        drain(&mut fixture);
        let stopped = rounds(&mut fixture);
        let rules: Vec<_> = vms.iter().map(|(name, spec)| (name, spec.runners.len(), &spec.placement)).collect();
        assert_eq!(fixture.state.placed_on(DRAINED).count(), 0, "seed {seed}: only {stopped:?} of {rules:?}");
    }
}

#[test]
fn an_instance_that_stops_before_its_anchor_follows_it_without_announced_downtime() {
    let app = ruled(vm("app", 1), json!({ "after": ["db"], "affinity": ["db"] }));
    let plan = drain(&mut on_first_node(&[("app", app), ("db", vm("db", 1))], &[2, 2]));
    let outcomes: Vec<_> = plan.departures.into_iter().map(|departure| departure.outcome).collect();
    assert_eq!((outcomes, plan.down.len()), (vec![DrainOutcome::Moves(NodeId(2)); 2], 0));
}

#[test]
fn an_unready_vm_does_not_wait_for_the_vm_that_waits_for_it() {
    let mut fixture = on_first_node(&[("app", after("app", "db")), ("db", vm("db", 1))], &[16]);
    fixture.report("db-0", InstancePhase::Unready);
    fixture.set_node(1, Availability::Draining);
    assert_eq!(rounds(&mut fixture), ["db-0", "app-0"]);
}

/// Returns VMs with one replica each, whose rules name only earlier ones.
fn random_vms(random: &mut Random) -> Vec<(&'static str, VmSpec)> {
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
    let mut vms = Vec::new();
    for (position, name) in names.into_iter().enumerate() {
        let priority = random.one_of(&["100", "500", "900"]).unwrap().parse().unwrap();
        let spec = VmSpec { vcpus: random.one_of(&[1, 1, 2]).unwrap(), priority, ..vm(name, 1) };
        let earlier = random.one_of(&names[..position.max(1)]).filter(|_| position > 0);
        let spec = match (earlier, random.below(10)) {
            (Some(earlier), 0..3) => ruled(spec, json!({ "after": [earlier] })),
            (Some(earlier), 3) => ruled(spec, json!({ "affinity": [earlier] })),
            (Some(earlier), 4) => ruled(spec, json!({ "after": [earlier], "affinity": [earlier] })),
            (_, 5) => pinned(spec),
            _ => spec,
        };
        vms.push((name, spec));
    }
    vms
}

#[test]
fn a_drain_ends_as_planned_whichever_guest_shuts_down_first() {
    let nodes = |state: &State| -> Vec<_> {
        state.instances().keys().map(|id| state.placement(id).map_or(0, |placed| placed.node.0)).collect()
    };
    let mut failures = Vec::new();
    for seed in 0..100 {
        let mut random = Random::new(seed);
        let cpus = [(); 2].map(|()| random.one_of(&[3, 5, 8, 12]).unwrap());
        let vms = random_vms(&mut random);
        let mut fixture = on_first_node(&vms, &cpus);
        let planned = nodes(drain(&mut fixture).future.state());
        let mut stopped = Vec::new();
        while let stopping @ [_, ..] = &await_stops(&mut fixture)[..] {
            let first = &stopping[random.index(stopping.len())];
            fixture.report(first, InstancePhase::Stopped);
            stopped.push(first.clone());
        }

        let found = nodes(&fixture.state);
        if found != planned || found.contains(&DRAINED.0) {
            let vms: Vec<_> = vms.iter().map(|(_, it)| (it.vcpus, it.priority, &it.host, &it.placement)).collect();
            failures.push(format!("seed {seed}: {found:?}, not {planned:?}, after {stopped:?}: {cpus:?} {vms:?}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
