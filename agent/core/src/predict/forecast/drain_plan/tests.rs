use blixard_model::command::InstancePhase;
use blixard_model::manifest::VmSpec;
use blixard_model::replication::CopyReport;
use serde_json::json;

use super::*;
use crate::state::tests::{DB, Fixture, db, id, ruled, vm};

fn large<'a>(name: &'a str, priority: &str, host: &str) -> (&'a str, VmSpec) {
    let spec = VmSpec { vcpus: 3, priority: priority.parse().unwrap(), ..vm(name, 1) };
    (name, ruled(spec, json!({ "preferredHosts": [host] })))
}

#[test]
fn the_plan_counts_the_capacity_that_earlier_moves_take() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", vm("web", 9))]);
    fixture.run();
    let outcomes: Vec<_> =
        fixture.drain_outcomes(1, DrainedVolumes::Stay).into_iter().map(|(_, outcome)| outcome).collect();
    assert_eq!(outcomes, [DrainOutcome::Moves(NodeId(2)), DrainOutcome::Moves(NodeId(3)), DrainOutcome::DownNoHost]);
}

#[test]
fn an_instance_with_volumes_moves_only_if_they_are_abandoned() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("db", VmSpec { disk_mib: 10, ..vm("db", 1) })]);
    fixture.run();
    let plan = |volumes| fixture.drain_outcomes(1, volumes);
    assert_eq!(plan(DrainedVolumes::Stay), [(id("db-0"), DrainOutcome::DownWithVolumes)]);
    assert_eq!(plan(DrainedVolumes::Abandon), [(id("db-0"), DrainOutcome::MovesWithoutVolumes(NodeId(2)))]);
}

#[test]
fn the_plan_names_the_victim_of_a_preemption_on_another_host() {
    let mut fixture = Fixture::of_nodes(3);
    let vms = [large("db", "900", "node1"), large("mail", "500", "node2"), large("wiki", "400", "node3")];
    fixture.declare_with(json!({ "preemption": true }), &vms);
    fixture.converge();
    let plan = drain_plan(&fixture.forecast(), &Drain::of(NodeId(1))).unwrap();
    let [db, wiki] = &plan.departures[..] else { panic!("{:?}", plan.departures) };
    assert_eq!(db.outcome, DrainOutcome::DownUntilPreempting(NodeId(3)));
    assert_eq!((&wiki.instance, &wiki.outcome), (&id("wiki-0"), &DrainOutcome::DownNoHost));
    assert_eq!(wiki.preempted_by, Some(id("db-0")));
}

#[test]
fn a_stop_that_the_budget_postpones_is_planned_with_its_wait() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", vm("web", 2))]);
    fixture.converge();
    fixture.report("web-1", InstancePhase::Unready);
    let plan = drain_plan(&fixture.forecast(), &Drain::of(NodeId(1))).unwrap();
    let [web] = &plan.departures[..] else { panic!("{:?}", plan.departures) };
    assert_eq!(web.outcome, DrainOutcome::Moves(NodeId(3)));
    assert_eq!(web.shortfall.as_ref().map(|shortfall| &shortfall.awaited), Some(&id("web-1")));
    assert!(plan.down.is_empty());
}

#[test]
fn a_rolling_reboot_follows_an_instance_from_host_to_host() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.converge();
    let reboot = Drain { kind: DrainKind::Reboot(vec![NodeId(1), NodeId(2)]), ..Drain::of(NodeId(1)) };
    let plan = drain_plan(&fixture.forecast(), &reboot).unwrap();
    let routes: Vec<_> = plan.departures.iter().map(|departure| (departure.from, departure.outcome.target())).collect();
    assert_eq!(routes, [(NodeId(1), Some(NodeId(2))), (NodeId(2), Some(NodeId(1)))]);
}

#[test]
fn a_reboot_is_planned_beyond_a_host_that_is_being_removed() {
    let mut fixture = Fixture::of_nodes(4);
    fixture.declare(&[large("db", "500", "node3")]);
    fixture.converge();
    let hosts = vec![NodeId(4), NodeId(3)];
    fixture.propose(Command::BeginReboots { nodes: hosts.iter().copied().collect() });
    fixture.decide(Command::RebootNode { node: NodeId(4) });
    fixture.propose(Command::RemoveNode { node: NodeId(4), dead: false, abandon_volumes: false });
    let reboot = Drain { kind: DrainKind::Reboot(hosts), ..Drain::of(NodeId(3)) };
    assert_eq!(drain_plan(&fixture.forecast(), &reboot).unwrap().departures[0].instance, id("db-0"));
}

#[test]
fn a_reboot_that_takes_too_long_to_predict_is_planned_for_its_first_hosts() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", vm("web", 3))]);
    fixture.converge();
    let reboot = Drain { kind: DrainKind::Reboot([2, 3, 1].map(NodeId).into()), ..Drain::of(NodeId(1)) };
    let plan = drain_plan(&fixture.forecast().with_work_limit(30), &reboot).unwrap();
    assert_eq!(plan.departures[0].drained, NodeId(2));
    assert_eq!(plan.unplanned.last(), Some(&NodeId(1)));
}

#[test]
fn no_migration_is_planned_from_an_unreachable_host_or_to_one_that_cannot_fetch_the_runner() {
    for spec in [vm("db", 1), db(2)] {
        let migrates = |change: &dyn Fn(&mut Fixture)| {
            let mut fixture = Fixture::with_mobile_db(2, &spec);
            change(&mut fixture);
            matches!(fixture.drain_outcomes(1, DrainedVolumes::Stay)[0].1, DrainOutcome::Migrates(_))
        };
        assert!(migrates(&|_| {}));
        assert!(!migrates(&|fixture| fixture.set_alive(1, false)));
        assert!(!migrates(&|fixture| fixture.lack_runners(2, &spec.runners)));
    }
}

#[test]
fn a_migration_completes_although_the_copy_is_still_sealed_from_a_start() {
    let mut fixture = Fixture::with_mobile_db(2, &db(2));
    fixture.report_copy(2, CopyReport::Sealed);
    fixture.migrate(DB, 2);
    let mut future = fixture.forecast();
    future.settle().unwrap();
    assert_eq!(future.state().placement(&id(DB)).unwrap().node, NodeId(2));
}
