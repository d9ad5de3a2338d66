use blixard_model::manifest::VmSpec;
use blixard_model::migration::Mobility;
use blixard_model::types::{Failover, Resources};
use blixard_testkit::random::Random;
use blixard_testkit::sim::seeds::run_seeds;
use serde_json::json;

use super::*;
use crate::schedule::LossEstimator;
use crate::state::tests::{DB, Fixture, db, id, manifest, node_info, register, ruled, vm};

const SEEDS: u64 = 80;
const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn forecast(fixture: &Fixture, change: impl FnOnce(&mut Forecast)) -> Forecast {
    let mut forecast = fixture.forecast();
    change(&mut forecast);
    forecast.settle().unwrap();
    forecast
}

fn changes(fixture: &Fixture, change: impl FnOnce(&mut Forecast)) -> Vec<(String, u64, u64)> {
    let number = |node: Option<NodeId>| node.map_or(0, |node| node.0);
    let changes = forecast(fixture, change).changes_since(&fixture.state).into_iter();
    changes.map(|change| (change.instance.to_string(), number(change.from), number(change.to))).collect()
}

fn random_vm(random: &mut Random, number: usize) -> VmSpec {
    let spec = VmSpec {
        vcpus: 1 + u32::from(random.percent(30)),
        memory_mib: random.between(100, 1500),
        priority: random.one_of(&["100", "500", "900"]).unwrap().parse().unwrap(),
        failover: if random.percent(10) { Failover::Manual } else { Failover::Automatic },
        requires: random.percent(15).then(|| ("rack".to_owned(), "1".to_owned())).into_iter().collect(),
        ..vm(NAMES[number], 1 + random.index(3))
    };
    // A rule names only an earlier VM, so the rules have no cycles.
    let other = [NAMES[random.index(number.max(1))]];
    match random.below(12) {
        0 if number > 0 => ruled(spec, json!({ "affinity": other })),
        1 => ruled(spec, json!({ "antiAffinity": other })),
        2 => ruled(spec, json!({ "antiAffinity": [NAMES[number]] })),
        3 if number > 0 => ruled(spec, json!({ "preferredAffinity": other })),
        4 => ruled(spec, json!({ "preferredAntiAffinity": other, "preferredHosts": ["node2"] })),
        5 => ruled(spec, json!({ "spread": "rack" })),
        6 => ruled(spec, json!({ "everywhere": true })),
        _ => spec,
    }
}

/// Returns the instances that run on reachable nodes.
fn running(state: &State) -> Vec<(InstanceId, NodeId)> {
    let placed = state.instances().keys().filter_map(|id| Some((id.clone(), state.running_placement(id)?.node)));
    placed.filter(|(_, node)| state.is_alive(*node)).collect()
}

/// Compares both predictions with the loss of each node of a random cluster. Returns the number of outages.
fn check_predictions(seed: u64) -> usize {
    let random = &mut Random::new(seed);
    let mut fixture = Fixture::of_nodes(random.between(3, 5));
    let nodes: Vec<_> = fixture.state.nodes().keys().copied().collect();
    for node in &nodes {
        let resources =
            Resources { cpus: random.one_of(&[3, 4, 6]).unwrap(), memory_mib: random.between(2000, 5000), disk_mib: 0 };
        let labels = [("rack".to_owned(), (node.0 % 2).to_string())].into_iter().collect();
        fixture.propose(register(node.0, NodeInfo { resources, labels, ..node_info() }));
    }
    let vms: Vec<_> = NAMES.iter().enumerate().map(|(number, name)| (*name, random_vm(random, number))).collect();
    if Manifest::new(vms.iter().map(|(name, spec)| (name.parse().unwrap(), spec.clone())).collect()).is_err() {
        return 0;
    }
    fixture.declare_with(json!({ "strategy": if random.percent(30) { "pack" } else { "balance" } }), &vms);
    fixture.converge();
    for node in &nodes {
        let elsewhere =
            vms.iter().flat_map(|(name, spec)| fixture.nodes_of(name).into_iter().zip(spec.runners.clone()));
        let lacking = elsewhere.filter(|(host, _)| *host != node.0 && random.percent(15)).map(|(_, runner)| runner);
        fixture.lack_runners(node.0, &lacking.collect::<Vec<_>>());
    }
    let mut estimator = LossEstimator::new(&fixture.state, fixture.now().into());
    let mut outages = 0;
    for node in nodes {
        let mut real = fixture.clone();
        real.lose_node(node.0);
        real.converge_in_slices(random.one_of(&[1, 7, usize::MAX]).unwrap());
        let after = running(&real.state);
        let forecast = forecast(&fixture, |forecast| _ = forecast.lose(&[node].into()));
        assert_eq!(running(forecast.state()), after, "the forecast for node {node}");

        let loss = estimator.estimate(node);
        let is_down =
            |id: &&InstanceId| !real.state.runs_everywhere(&id.vm) && after.iter().all(|(other, _)| other != *id);
        let down: BTreeSet<_> = fixture.state.placed_on(node).filter(is_down).collect();
        assert_eq!(
            loss.outages.iter().map(|(id, _)| id).collect::<BTreeSet<_>>(),
            down,
            "the estimate for node {node}"
        );
        assert!(loss.moved.iter().all(|moved| after.contains(moved)), "node {node}: {:?} in {after:?}", loss.moved);
        outages += down.len();
    }
    outages
}

fn run_shard(part: u64) {
    let mut outages = 0;
    let seeds = run_seeds(part, SEEDS, check_predictions, |count| outages += count as u64);
    assert!(seeds.is_none_or(|seeds| outages >= seeds), "too few instances stayed down: {outages}");
}

mod the_predicted_loss_of_a_host_equals_the_real_one {
    use super::run_shard;

    blixard_testkit::shard_tests!(run_shard);
}

#[test]
fn replicated_volumes_fail_over_and_unreplicated_ones_wait() {
    let lose = |forecast: &mut Forecast| assert!(!forecast.lose(&[NodeId(1)].into()));
    assert_eq!(changes(&Fixture::with_replica(3), lose), [(DB.to_owned(), 1, 2)]);
    assert_eq!(changes(&Fixture::with_db(3, &db(1)), lose), [(DB.to_owned(), 1, 0)]);
}

#[test]
fn the_loss_of_many_hosts_is_reported_to_freeze_failover() {
    let fixture = Fixture::of_nodes(5);
    forecast(&fixture, |forecast| assert!(forecast.lose(&[NodeId(4), NodeId(5)].into())));
}

#[test]
fn a_drain_completes_its_live_migrations_and_moves_of_volumes() {
    let moving =
        VmSpec { volumes: blixard_model::manifest::VolumePolicy { move_on_drain: true, ..db(1).volumes }, ..db(1) };
    for spec in [vm("db", 1), db(2), moving] {
        let mut fixture = Fixture::with_mobile_db(3, &spec);
        for mobility in [Mobility::NamedCpu, Mobility::HostCpu] {
            fixture.report_mobility(DB, mobility);
            assert_eq!(
                changes(&fixture, |forecast| *forecast = drain_plan(forecast, &Drain::of(NodeId(1))).unwrap().future),
                [(DB.to_owned(), 1, 2)]
            );
        }
    }
}

#[test]
fn a_new_host_takes_pending_instances_and_a_taken_name_is_refused() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 5))]);
    fixture.converge();
    let add = |forecast: &mut Forecast, name: &str| forecast.add(&name.parse().unwrap(), NodeRole::Auto, node_info());
    assert_eq!(changes(&fixture, |forecast| add(forecast, "extra").unwrap()), [("web-4".to_owned(), 0, 2)]);
    forecast(&fixture, |forecast| assert!(matches!(add(forecast, "node1"), Err(ForecastError::Refused(_)))));
}

#[test]
fn a_manifest_is_rolled_out_and_what_does_not_fit_stays_down() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("old", vm("old", 1)), ("web", vm("web", 2))]);
    fixture.converge();
    let next = manifest(&[("huge", VmSpec { vcpus: 9, ..vm("huge", 1) }), ("web", vm("next", 2))]);
    let expected = [("huge-0", 0, 0), ("old-0", 1, 0), ("web-0", 2, 2), ("web-1", 1, 1)];
    assert_eq!(
        changes(&fixture, |forecast| _ = forecast.apply(next).unwrap()),
        expected.map(|(name, from, to)| (name.to_owned(), from, to))
    );
}

#[test]
fn a_cluster_of_declared_hosts_gives_new_volumes_their_standby() {
    let hosts = ["alpha", "beta", "gamma"].map(|name| (name.parse().unwrap(), NodeRole::Auto, node_info()));
    let mut forecast = Forecast::of_hosts(hosts.to_vec()).unwrap();
    forecast.apply(manifest(&[("db", db(2))])).unwrap();
    forecast.settle().unwrap();
    assert!(forecast.state().has_current_copy(&id(DB)));
}

#[test]
fn a_need_that_no_host_has_checked_is_assumed_and_one_that_all_lack_is_not() {
    let needing = |name, need: &str| VmSpec { needs: vec![need.parse().unwrap()], ..vm(name, 1) };
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("db", needing("db", "bridge:br-none"))]);
    let next = manifest(&[("db", needing("db", "bridge:br-none")), ("web", needing("web", "file:/run/key"))]);
    let apply =
        |forecast: &mut Forecast| assert_eq!(forecast.apply(next).unwrap(), ["file:/run/key".parse().unwrap()].into());
    assert_eq!(changes(&fixture, apply), [("web-0".to_owned(), 0, 1)]);
}

#[test]
fn the_plan_for_a_dead_host_has_the_instance_that_was_to_restart_there() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", VmSpec { failover: Failover::Manual, ..vm("web", 1) })]);
    fixture.converge();
    let node = fixture.node_of("web-0").unwrap();
    fixture.set_alive(node, false);
    fixture.propose(Command::Restart { instance: id("web-0"), force: true });
    assert!(fixture.placement("web-0").unwrap().stopping);
    let drain =
        Drain { kind: DrainKind::ConfirmDead(NodeId(node)), volumes: DrainedVolumes::Abandon, live: <_>::default() };
    let departures = drain_plan(&fixture.forecast(), &drain).unwrap().departures;
    assert!(matches!(departures[..], [PlannedDeparture { outcome: DrainOutcome::Moves(_), .. }]));
}
