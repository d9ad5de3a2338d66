//! Tests of the cluster's scheduling policies, and of `rebalance`.

use std::collections::BTreeMap;

use blixard_model::command::{InstancePhase, NodeInfo, RelocationReason};
use blixard_model::manifest::VmSpec;
use blixard_model::types::Availability;
use serde_json::json;

use crate::schedule::*;
use crate::state::tests::{Fixture, id, node_info, register, ruled, vm};

fn of(name: &str, replicas: usize, vcpus: u32, priority: u16) -> (&str, VmSpec) {
    (name, VmSpec { vcpus, memory_mib: 64, priority: priority.to_string().parse().unwrap(), ..vm(name, replicas) })
}

fn stopping(fixture: &Fixture) -> Vec<String> {
    fixture.state.stopping_instances().map(ToString::to_string).collect()
}

fn counts(fixture: &Fixture) -> Vec<usize> {
    fixture.state.nodes().keys().map(|node| fixture.state.placed_on(*node).count()).collect()
}

#[test]
fn preemption_is_off_by_default_and_stops_the_fewest_instances_of_the_lowest_priority() {
    let low = [of("a", 1, 2, 100), of("b", 1, 1, 50), of("c", 1, 1, 300)];
    let all = [&low[..], &[of("urgent", 1, 2, 900)]].concat();
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&low);
    fixture.converge();
    fixture.declare(&all);
    assert_eq!(fixture.decisions(), []);
    fixture.declare_with(json!({ "preemption": true }), &all);
    fixture.settle();
    assert_eq!(stopping(&fixture), ["a-0"], "b has the lowest priority, but a must stop in any case");
    fixture.converge();
    assert_eq!(["a", "b", "c", "urgent"].map(|vm| fixture.nodes_of(vm)[0]), [0, 1, 1, 1]);
}

#[test]
fn preemption_spares_what_a_more_important_vm_must_be_with() {
    let shop = ruled(of("shop", 1, 2, 1000).1, json!({ "affinity": ["cache"] }));
    let running = [of("cache", 1, 1, 100), of("wiki", 1, 1, 500), ("shop", shop)];
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&running);
    fixture.converge();
    fixture.declare_with(json!({ "preemption": true }), &[&running[..], &[of("batch", 1, 1, 600)]].concat());
    fixture.settle();
    assert_eq!(stopping(&fixture), ["wiki-0"]);
}

#[test]
fn a_victim_that_stops_first_does_not_take_the_room_back() {
    let low = [of("a", 1, 2, 100), of("b", 1, 2, 100)];
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&low);
    fixture.converge();
    fixture.declare_with(json!({ "preemption": true }), &[&low[..], &[of("urgent", 1, 4, 900)]].concat());
    fixture.settle();
    fixture.report("a-0", InstancePhase::Stopped);
    let mut pass = Pass::at(fixture.now());
    while !pass.is_finished() {
        assert_eq!(pass.decide(&fixture.state, 1), []);
    }
    fixture.converge();
    assert_eq!(["a", "b", "urgent"].map(|vm| fixture.nodes_of(vm)[0]), [0, 0, 1]);
}

#[test]
fn preemption_respects_the_disruption_budget_and_equal_priorities() {
    for (min_available, priority, expected) in [(None, 100, 0), (Some(2), 900, 0), (Some(2), 100, 2)] {
        let web = ("web", VmSpec { min_available, ..of("web", 4, 1, priority).1 });
        let mut fixture = Fixture::of_nodes(1);
        fixture.declare(std::slice::from_ref(&web));
        fixture.converge();
        fixture.declare_with(json!({ "preemption": true }), &[web, of("urgent", 1, 2, 900)]);
        fixture.settle();
        assert_eq!(stopping(&fixture).len(), expected, "{min_available:?}, {priority}");
    }
}

#[test]
fn packing_fills_one_host_after_another_and_those_with_more_labels_last() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.label("gpu", &["yes"]);
    let names = ["a", "b", "c", "d", "e"];
    fixture.declare_with(json!({ "strategy": "pack" }), &names.map(|name| of(name, 1, 1, 500)));
    fixture.converge();
    assert_eq!(counts(&fixture), [0, 4, 1]);
}

#[test]
fn the_reserve_defers_new_instances_and_is_used_by_a_failover() {
    for budget in [1, 40, usize::MAX] {
        let mut fixture = Fixture::of_nodes(3);
        fixture.declare_with(json!({ "reserveFailoverCapacity": true }), &[of("web", 10, 1, 500)]);
        fixture.converge_in_slices(budget);
        assert_eq!(counts(&fixture), [3, 3, 2], "{budget}");
        let spec = fixture.state.desired_spec(&id("web-9")).unwrap();
        let verdicts =
            Capacity::new(&fixture.state).explain_if_infeasible(&fixture.state, &id("web-9"), &spec).unwrap();
        assert!(
            verdicts[2].1.as_ref().unwrap().to_string().starts_with("its free capacity is reserved for the failure of")
        );
        fixture.lose_node(1);
        fixture.converge_in_slices(budget);
        assert_eq!(counts(&fixture), [0, 4, 4]);
        fixture.revive(1);
        fixture.join(4, blixard_model::types::NodeRole::Worker);
        fixture.converge_in_slices(budget);
        assert_eq!(counts(&fixture).iter().sum::<usize>(), 10);
    }
}

#[test]
fn the_reserve_admits_what_cannot_fail_over_anyway_and_small_vms_behind_a_large_one() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.label("gpu", &["yes"]);
    let picky =
        VmSpec { requires: [("gpu".to_owned(), "yes".to_owned())].into_iter().collect(), ..of("a", 1, 1, 900).1 };
    let vms = [("a", picky), of("b", 2, 2, 800), of("large", 1, 3, 700), of("small", 1, 1, 100)];
    fixture.declare_with(json!({ "reserveFailoverCapacity": true }), &vms);
    fixture.converge();
    assert_eq!(["a-0", "large-0", "small-0"].map(|name| fixture.node_of(name).is_some()), [true, false, true]);
}

/// Returns three nodes, of which the first runs all of `vms`.
fn lopsided(vms: &[(&str, VmSpec)]) -> Fixture {
    let mut fixture = Fixture::of_nodes(3);
    for availability in [Availability::Cordoned, Availability::Active] {
        (2..=3).for_each(|node| fixture.set_node(node, availability));
        fixture.declare(vms);
        fixture.converge();
    }
    fixture
}

fn proposed(fixture: &Fixture, usage: &[(&str, u64)], max_moves: usize) -> Vec<(String, u64, RelocationReason)> {
    let usage: BTreeMap<_, _> = usage.iter().map(|(name, load)| (id(name), *load)).collect();
    let moves = rebalance(&fixture.state, usage, max_moves, fixture.now().into());
    moves.into_iter().map(|found| (found.instance.to_string(), found.to.0, found.reason)).collect()
}

#[test]
fn rebalance_proposes_spread_before_balance_and_nothing_for_an_even_cluster() {
    let mut fixture = lopsided(&[of("a", 1, 1, 500), of("b", 1, 1, 500), of("web", 2, 1, 500)]);
    let moves = proposed(&fixture, &[], 5);
    assert_eq!(moves, [("web-0".into(), 2, RelocationReason::Spread), ("a-0".into(), 3, RelocationReason::Balance)]);
    assert_eq!(proposed(&fixture, &[], 1), moves[..1]);
    for (name, to, _) in moves {
        fixture.propose(Command::Move { instance: id(&name), to: NodeId(to), abandon_volumes: false, force: false });
        fixture.converge();
    }
    assert_eq!((counts(&fixture), proposed(&fixture, &[], 5)), (vec![2, 1, 1], vec![]));
}

#[test]
fn rebalance_separates_busy_guests_but_does_not_move_a_hot_spot() {
    let mut fixture = Fixture::of_nodes(2);
    let larger = NodeInfo {
        resources: blixard_model::types::Resources { cpus: 8, ..node_info().resources },
        max_vcpus: Some(4),
        ..node_info()
    };
    (1..=2).for_each(|node| _ = fixture.propose(register(node, larger.clone())));
    fixture.declare(&["a", "b", "c", "d"].map(|name| of(name, 1, 2, 500)));
    fixture.converge();
    assert_eq!((fixture.nodes_of("a"), fixture.nodes_of("c")), (vec![1], vec![1]));
    let moves = proposed(&fixture, &[("a-0", 2000), ("c-0", 1500)], 1);
    assert_eq!(moves, [("a-0".into(), 2, RelocationReason::Load)]);
    assert_eq!(proposed(&fixture, &[("a-0", 3500)], 5), []);
}

#[test]
fn automatic_rebalancing_is_off_by_default_causes_no_outage_and_comes_to_rest() {
    let vms = [of("single", 1, 1, 500), ("web", ruled(of("web", 3, 1, 500).1, json!({})))];
    let mut fixture = lopsided(&vms);
    assert_eq!(counts(&fixture), [4, 0, 0]);
    fixture.declare_with(json!({ "rebalance": true }), &vms);
    assert_eq!(fixture.decisions().len(), 1, "one move at a time");
    fixture.converge();
    assert_eq!(
        (counts(&fixture), fixture.state.instances()[&id("single-0")].generation),
        (vec![2, 1, 1], Generation(1))
    );
    fixture.pass_time(7200);
    assert_eq!(fixture.decisions(), []);
}

#[test]
fn a_sweep_that_every_slice_interrupts_still_reaches_the_last_instance() {
    let prefers =
        |name, host| (name, ruled(of(name, 1, 1, 500).1, json!({ "preferredHosts": [host], "failback": true })));
    let mut fixture = lopsided(&[of("a", 1, 1, 500), of("b", 1, 1, 500), of("c", 1, 1, 500)]);
    fixture.declare(&[prefers("a", "node1"), prefers("b", "node1"), prefers("c", "node2")]);
    let mut pass = Pass::finished();
    let decided = (0..3).flat_map(|_| {
        assert!(pass.may_restart());
        pass.restart(fixture.now().into());
        pass.decide(&fixture.state, 1)
    });
    assert!(
        matches!(&decided.collect::<Vec<_>>()[..], [Command::DecideScheduling { instance, .. }] if *instance == id("c-0"))
    );
}

#[test]
fn a_large_cluster_packs_a_vm_beside_those_of_the_opposite_shape() {
    let mut fixture = Fixture::of_nodes(64);
    let shaped = |name: &'static str, vcpus, memory_mib, host: Option<&str>| {
        (name, VmSpec { vcpus, memory_mib, host: host.map(|host| host.parse().unwrap()), ..vm(name, 1) })
    };
    let vms =
        [shaped("cpu", 2, 64, Some("node1")), shaped("memory", 1, 2048, Some("node2")), shaped("new", 2, 64, None)];
    fixture.declare_with(json!({ "strategy": "pack" }), &vms);
    fixture.converge();
    assert_eq!(fixture.nodes_of("new"), [2], "node 1 would have memory left, and no CPU to use it");
}

#[test]
fn a_dependent_does_not_overtake_a_replica_of_its_anchor_that_would_preempt_it() {
    let web = ("web", ruled(of("web", 1, 2, 100).1, json!({ "affinity": ["api"] })));
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare_with(json!({ "preemption": true }), &[of("api", 2, 2, 900), web]);
    let decisions = fixture.decisions();
    let is_api =
        |decision: &Command| matches!(decision, Command::Place { instance, .. } if instance.vm.as_str() == "api");
    assert!(decisions.len() == 2 && decisions.iter().all(is_api), "{decisions:?}");
}
