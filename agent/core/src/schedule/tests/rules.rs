//! Tests of the placement rules of VMs.

use blixard_model::command::{Downtime, InstancePhase, NodeInfo, RelocationReason, Reply, SchedulingDecision};
use blixard_model::manifest::VmSpec;
use blixard_model::replication::CopyReport;
use blixard_model::types::{Availability, Labels};
use serde_json::json;

use crate::predict::forecast::{DrainOutcome, DrainedVolumes};
use crate::schedule::*;
use crate::state::tests::{DB, Fixture, NEXT_BOOT, assert_refused, db, id, node_info, register, ruled, vm};

fn reasons(fixture: &Fixture, instance: &str) -> Vec<Vec<String>> {
    let state = &fixture.state;
    let id = id(instance);
    let verdicts = Capacity::new(state).explain_fully(state, &id, &state.desired_spec(&id).unwrap());
    verdicts.into_iter().map(|(_, reasons)| reasons.iter().map(ToString::to_string).collect()).collect()
}

fn sized(name: &str, vcpus: u32) -> VmSpec {
    VmSpec { vcpus, ..vm(name, 1) }
}

fn start(nodes: u64, vms: &[(&str, VmSpec)]) -> Fixture {
    let mut fixture = Fixture::of_nodes(nodes);
    fixture.declare(vms);
    fixture.converge();
    fixture
}

fn move_to(fixture: &mut Fixture, instance: &str, to: u64) {
    let command = Command::Move { instance: id(instance), to: NodeId(to), abandon_volumes: false, force: false };
    assert_eq!(fixture.propose(command), Reply::Done);
}

fn last_reason(fixture: &Fixture, kind: &str) -> String {
    fixture.state.events_after(0).filter(|(_, event)| event.kind() == kind).last().unwrap().1.reason()
}

#[test]
fn anti_affinity_binds_both_vms_through_a_failover() {
    let web = ruled(vm("web", 3), json!({ "antiAffinity": ["db"] }));
    let mut fixture = start(3, &[("db", vm("db", 1)), ("web", web)]);
    assert_eq!((fixture.nodes_of("db"), fixture.nodes_of("web")), (vec![2], vec![1, 3, 3]));
    fixture.lose_node(2);
    fixture.converge();
    assert_eq!(fixture.nodes_of("db"), [0], "db declares nothing");
    let reasons = reasons(&fixture, DB);
    assert_eq!([&reasons[0], &reasons[2]], [&["runs web-0 (anti-affinity)"], &["runs web-1 (anti-affinity)"]]);
    let forced = Command::Place { instance: id(DB), node: NodeId(3), generation: Generation(2) };
    assert_refused(&fixture.decide(forced), &["must not share a host with web-1"]);
}

#[test]
fn a_vm_that_is_anti_affine_to_itself_has_one_replica_per_host() {
    let fixture = start(3, &[("web", ruled(vm("web", 4), json!({ "antiAffinity": ["web"] })))]);
    assert_eq!(fixture.nodes_of("web"), [1, 2, 3, 0]);
}

#[test]
fn a_rule_that_is_added_later_moves_the_vm_that_declares_it_within_its_budget() {
    let mut fixture = start(3, &[("api", vm("api", 1)), ("web", vm("web", 3))]);
    fixture.report("web-1", InstancePhase::Unready);
    let beside = format!("web-{}", fixture.nodes_of("web").iter().position(|node| *node == 1).unwrap());
    fixture.declare(&[("api", vm("api", 1)), ("web", ruled(vm("web", 3), json!({ "antiAffinity": ["api"] })))]);
    assert_eq!(violated_rule(&fixture.state, &id(&beside)).unwrap().to_string(), "runs api-0 (anti-affinity)");
    assert_eq!(violated_rule(&fixture.state, &id("api-0")), None);
    let mut pass = Pass::at(fixture.now());
    assert_eq!(pass.decide(&fixture.state, usize::MAX), [], "another replica is not ready");
    assert!(pass.has_postponed_move());
    fixture.report("web-1", InstancePhase::Running);
    fixture.converge();
    assert_eq!(fixture.nodes_of("api"), [1]);
    assert!(!fixture.nodes_of("web").contains(&1), "{:?}", fixture.nodes_of("web"));
    assert!(last_reason(&fixture, "relocating").ends_with("which satisfies a required placement rule"));
}

#[test]
fn the_host_of_stopped_volumes_and_a_standby_stay_free_of_anti_affine_vms() {
    let mut fixture = Fixture::with_replica(3);
    fixture.propose(Command::SetVmRunning { name: id(DB).vm, running: false });
    fixture.obey();
    fixture.declare(&[("db", db(2)), ("web", ruled(vm("web", 2), json!({ "antiAffinity": ["db"] })))]);
    fixture.converge();
    assert_eq!(fixture.nodes_of("web"), [3, 3]);
    let expected = [["is the only host of db-0 (anti-affinity)"], ["is the standby of db-0 (anti-affinity)"]];
    assert_eq!(reasons(&fixture, "web-0")[..2], expected);
}

#[test]
fn a_standby_avoids_anti_affine_vms_and_is_replaced_if_the_rule_comes_later() {
    let mut fixture = Fixture::with_replica(3);
    let web = VmSpec { host: Some("node2".parse().unwrap()), ..vm("web", 1) };
    fixture.declare(&[("db", db(2)), ("web", web.clone())]);
    fixture.converge();
    assert_eq!(fixture.standby().node, NodeId(2));
    fixture.declare(&[("db", ruled(db(2), json!({ "antiAffinity": ["web"] }))), ("web", web)]);
    fixture.converge();
    assert_eq!((fixture.node_of(DB), fixture.standby().node), (Some(1), NodeId(3)));
}

#[test]
fn an_anchor_goes_where_its_dependents_fit_and_they_follow_a_failover_and_a_move() {
    let mut fixture = Fixture::of_nodes(4);
    fixture.label("gpu", &["no", "yes", "yes", "yes"]);
    let requires: Labels = [("gpu".to_owned(), "yes".to_owned())].into_iter().collect();
    let app = ruled(VmSpec { requires, ..sized("app", 2) }, json!({ "affinity": ["cache"] }));
    let pinned = VmSpec { host: Some("node3".parse().unwrap()), ..sized("big", 2) };
    fixture.declare(&[("app", app), ("big", pinned), ("cache", vm("cache", 1))]);
    let nodes = |fixture: &mut Fixture| {
        fixture.converge();
        (fixture.node_of("cache-0"), fixture.node_of("app-0"))
    };
    assert_eq!(nodes(&mut fixture), (Some(2), Some(2)), "node 1 lacks the dependent's label");
    move_to(&mut fixture, "cache-0", 4);
    assert_eq!(nodes(&mut fixture), (Some(4), Some(4)));
    fixture.lose_node(4);
    assert_eq!(nodes(&mut fixture), (Some(2), Some(2)));
    assert_eq!(reasons(&fixture, "app-0")[0], [r#"label gpu is "no", needs "yes""#, "does not run cache (affinity)"]);
}

#[test]
fn an_affinity_to_a_stopped_vm_does_not_apply_and_that_vm_joins_its_dependent() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("app", ruled(vm("app", 1), json!({ "affinity": ["cache"] }))), ("cache", vm("cache", 1))]);
    for running in [false, true] {
        fixture.propose(Command::SetVmRunning { name: id("cache-0").vm, running });
        fixture.converge();
        assert_eq!((fixture.node_of("app-0"), fixture.node_of("cache-0")), (Some(1), running.then_some(1)));
    }
}

#[test]
fn a_drain_moves_a_anchor_and_then_its_dependent_as_planned() {
    let app = ruled(vm("app", 1), json!({ "affinity": ["cache"] }));
    let mut fixture = start(3, &[("app", app), ("cache", vm("cache", 1))]);
    let plan = fixture.drain_outcomes(1, DrainedVolumes::Stay);
    assert_eq!(plan, ["app-0", "cache-0"].map(|name| (id(name), DrainOutcome::Moves(NodeId(2)))));
    fixture.set_node(1, Availability::Draining);
    let wait = DrainWaits::new(&fixture.state, fixture.now().into()).of(&id("app-0"));
    assert_eq!(wait, Some(DrainWait::Anchor(id("cache-0").vm)));
    fixture.converge();
    assert_eq!((fixture.node_of("cache-0"), fixture.node_of("app-0")), (Some(2), Some(2)));
}

#[test]
fn a_drain_does_not_migrate_a_guest_to_an_anti_affine_one() {
    let mut fixture = Fixture::with_mobile_db(3, &vm("db", 1));
    let filler = VmSpec { host: Some("node3".parse().unwrap()), ..sized("filler", 3) };
    let web = ruled(vm("web", 1), json!({ "antiAffinity": ["db"] }));
    fixture.declare(&[("db", vm("db", 1)), ("filler", filler), ("web", web)]);
    fixture.converge();
    assert_eq!(fixture.node_of("web-0"), Some(2));
    fixture.set_node(1, Availability::Draining);
    fixture.settle();
    assert_eq!(fixture.migration().to, NodeId(3), "although node 2 is emptier");
    fixture.lose_node(2);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), None, "the target of a migration is taken");
}

#[test]
fn preferences_yield_to_capacity_and_to_the_spread_of_replicas() {
    let near = |name| ruled(sized(name, 2), json!({ "preferredAffinity": ["db"] }));
    let fixture = start(3, &[("db", vm("db", 1)), ("near1", near("near1")), ("near2", near("near2"))]);
    assert_eq!(["db", "near1", "near2"].map(|vm| fixture.nodes_of(vm)[0]), [1, 1, 2]);

    let away = ruled(vm("web", 3), json!({ "preferredAntiAffinity": ["db"] }));
    let others = |name| VmSpec { host: Some(format!("node{name}").parse().unwrap()), ..sized(name, 2) };
    let fixture = start(3, &[("a", others("2")), ("b", others("3")), ("db", vm("db", 1)), ("web", away)]);
    assert_eq!((fixture.nodes_of("db"), fixture.nodes_of("web")), (vec![1], vec![2, 3, 1]));

    let mut fixture = Fixture::of_nodes(4);
    fixture.label("disk", &["hdd", "hdd", "ssd", "hdd"]);
    let rules = json!({ "preferredHosts": ["node4", "gone"], "preferredLabels": { "disk": "ssd" } });
    fixture.declare(&[("web", ruled(vm("web", 3), rules))]);
    fixture.converge();
    assert_eq!(fixture.nodes_of("web"), [4, 3, 1]);
}

#[test]
fn only_a_vm_with_failback_returns_and_only_to_a_stable_host() {
    let prefers = |name, failback| ruled(vm(name, 1), json!({ "preferredHosts": ["node2"], "failback": failback }));
    let mut fixture = start(3, &[("back", prefers("back", true)), ("stay", prefers("stay", false))]);
    fixture.lose_node(2);
    fixture.converge();
    fixture.revive(2);
    fixture.pass_time(50);
    assert_eq!(fixture.decisions(), []);
    fixture.converge();
    assert_eq!((fixture.node_of("back-0"), fixture.node_of("stay-0")), (Some(2), Some(3)));

    move_to(&mut fixture, "back-0", 1);
    fixture.converge();
    fixture.pass_time(3600);
    assert_eq!((fixture.node_of("back-0"), fixture.decisions()), (Some(1), vec![]), "a user's choice stands");
    fixture.lose_node(1);
    fixture.converge();
    assert_eq!(fixture.state.scheduling_record(&id("back-0")).chosen_node, None);
}

#[test]
fn a_failback_migrates_live_and_restarts_the_guest_after_a_failure_and_a_delay() {
    let mut fixture = Fixture::with_mobile_db(3, &vm("db", 1));
    fixture.declare(&[("db", ruled(vm("db", 1), json!({ "preferredHosts": ["node3"], "failback": true })))]);
    fixture.pass_time(100);
    let generation = fixture.placement(DB).unwrap().unit.generation;
    let relocate = |is_live| {
        let decision =
            SchedulingDecision::Relocate { generation, to: NodeId(3), reason: RelocationReason::Preference, is_live };
        vec![Command::DecideScheduling { instance: id(DB), decision }]
    };
    assert_eq!(fixture.decisions(), relocate(true));
    fixture.settle();
    assert_eq!(fixture.migration().to, NodeId(3));
    let decision =
        blixard_model::migration::MigrationDecision::Abort(blixard_model::migration::MigrationFailure::TimedOut);
    fixture.decide(Command::DecideMigration { instance: id(DB), decision });
    assert_eq!(fixture.decisions(), []);
    fixture.pass_time(300);
    assert_eq!(fixture.decisions(), relocate(false));
}

#[test]
fn a_replicated_vm_fails_back_to_its_standby_and_unreplicated_volumes_stay() {
    let rules = || json!({ "preferredHosts": ["node2"], "failback": true });
    let mut fixture = Fixture::with_replica(3);
    fixture.declare(&[("db", ruled(db(2), rules()))]);
    fixture.pass_time(100);
    fixture.settle();
    fixture.stop_and_seal();
    assert_eq!((fixture.node_of(DB), fixture.standby().node), (Some(2), NodeId(1)));

    let mut fixture = Fixture::with_db(3, &db(1));
    fixture.declare(&[("db", ruled(db(1), rules()))]);
    fixture.pass_time(100);
    assert_eq!(fixture.decisions(), []);
}

#[test]
fn replicas_and_volume_copies_are_spread_over_a_label() {
    let racks = |vms: &[(&str, VmSpec)]| {
        let mut fixture = Fixture::of_nodes(5);
        fixture.label("rack", &["a", "a", "a", "b", "c"]);
        fixture.declare(vms);
        fixture
    };
    let mut fixture = racks(&[("web", ruled(vm("web", 5), json!({ "spread": "rack" })))]);
    fixture.converge_in_slices(2);
    assert_eq!(fixture.nodes_of("web"), [1, 4, 5, 2, 4]);
    let mut fixture = racks(&[]);
    fixture.start_db(&ruled(db(2), json!({ "spread": "rack" })));
    assert_eq!((fixture.node_of(DB), fixture.standby().node), (Some(1), NodeId(4)));
}

#[test]
fn an_anchor_fails_over_to_the_standby_of_its_dependent() {
    let mut fixture = Fixture::with_replica(3);
    let filler = VmSpec { host: Some("node2".parse().unwrap()), ..vm("filler", 1) };
    fixture.declare(&[
        ("cache", vm("cache", 1)),
        ("db", ruled(db(2), json!({ "affinity": ["cache"] }))),
        ("filler", filler),
    ]);
    fixture.converge();
    assert_eq!(fixture.node_of("cache-0"), Some(1));
    fixture.lose_node(1);
    fixture.report_copy(2, CopyReport::Sealed);
    fixture.settle();
    assert_eq!((fixture.node_of("cache-0"), fixture.node_of(DB)), (Some(2), Some(2)));
}

fn agent(release: &str) -> VmSpec {
    ruled(vm(release, 5), json!({ "everywhere": true }))
}

#[test]
fn an_everywhere_vm_has_one_instance_on_each_host_up_to_its_replicas() {
    let mut fixture = start(3, &[("agent", agent("a"))]);
    let spare =
        |fixture: &Fixture| Capacity::new(&fixture.state).spare_replicas(&fixture.state, &id("agent-0"), &agent("a"));
    assert_eq!((fixture.nodes_of("agent"), spare(&fixture)), (vec![1, 2, 3, 0, 0], [3, 4].into()));
    fixture.lose_node(2);
    fixture.converge();
    assert_eq!((fixture.nodes_of("agent"), spare(&fixture)), (vec![1, 0, 3, 0, 0], [1, 3, 4].into()));
    fixture.revive(2);
    let resources = blixard_model::types::Resources { cpus: 1, ..<_>::default() };
    fixture.propose(register(2, NodeInfo { resources, ..node_info() }));
    assert_eq!(spare(&fixture), [3, 4].into(), "a full host is waiting for an instance");
    fixture.propose(register(2, node_info()));
    (4..=6).for_each(|node| _ = fixture.join(node, blixard_model::types::NodeRole::Worker));
    fixture.converge();
    assert_eq!(fixture.nodes_of("agent"), [1, 2, 3, 4, 5]);
}

#[test]
fn an_everywhere_vm_is_updated_without_its_spares_and_leaves_a_drained_host_last() {
    let mut fixture = start(3, &[("agent", agent("a")), ("web", vm("web", 1))]);
    fixture.declare(&[("agent", VmSpec { probation_seconds: Some(0), ..agent("b") }), ("web", vm("web", 1))]);
    fixture.converge();
    assert_eq!(fixture.state.rollouts().count(), 0);
    assert!(
        (0..3).all(|replica| fixture.placement(&format!("agent-{replica}")).unwrap().unit.runner
            == agent("b").runners[replica])
    );

    let plan = fixture.drain_outcomes(1, DrainedVolumes::Stay);
    assert_eq!(plan, [(id("agent-0"), DrainOutcome::Stops), (id("web-0"), DrainOutcome::Moves(NodeId(2)))]);
    fixture.set_node(1, Availability::Draining);
    fixture.propose(Command::AcceptDowntime { node: Some(NodeId(1)), downtime: Downtime::None });
    assert_eq!(
        fixture.decisions(),
        [Command::Unplace { instance: id("web-0"), generation: Generation(1), to: Some(NodeId(2)) }]
    );
    fixture.converge();
    assert_eq!(fixture.nodes_of("agent"), [0, 2, 3, 0, 0]);
}

fn is_held(fixture: &Fixture, instance: &str) -> bool {
    fixture.placement(instance).unwrap().is_held
}

#[test]
fn an_instance_is_held_until_one_replica_of_each_vm_in_after_is_ready() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("app", ruled(vm("app", 1), json!({ "after": ["db"] }))), ("db", vm("db", 2))]);
    fixture.settle();
    let observed = blixard_model::unit::Observed { armed: Some(blixard_model::types::NodeEpoch(1)), ..<_>::default() };
    let starts =
        |fixture: &Fixture| crate::reconcile::reconcile(NodeId(1), &fixture.state, &observed, &<_>::default()).len();
    assert_eq!((fixture.node_of("app-0"), starts(&fixture)), (Some(1), 0));
    fixture.report("db-1", InstancePhase::Running);
    assert_eq!(awaited_vm(&fixture.state, &id("app-0"), fixture.now().into()), Some(&id(DB).vm), "it is warming up");
    fixture.run_after(31);
    assert_eq!((is_held(&fixture, "app-0"), starts(&fixture)), (false, 1));
}

#[test]
fn after_a_power_cut_stale_reports_release_nothing_and_the_wait_times_out() {
    let manual = |name| VmSpec { failover: Failover::Manual, ..vm(name, 1) };
    let app = ruled(manual("app"), json!({ "after": ["db"], "afterTimeoutSeconds": 120 }));
    let mut fixture = start(3, &[("app", app), ("db", manual("db"))]);
    assert_eq!((fixture.node_of("app-0"), fixture.node_of(DB), is_held(&fixture, "app-0")), (Some(1), Some(2), false));
    fixture.start_agent(1, NEXT_BOOT);
    assert!(is_held(&fixture, "app-0"));
    assert_eq!(fixture.decisions(), [], "the state still has db as running");
    fixture.set_alive(2, false);
    fixture.run_after(110);
    assert!(is_held(&fixture, "app-0"));
    let mut monitor = ClockMonitor::default();
    monitor.read(fixture.now(), 0);
    let jumped = monitor.read(Timestamp(fixture.now().0 + 3_600_000), 1000);
    assert_eq!(Pass::at(jumped).decide(&fixture.state, usize::MAX), [], "a jump of the clock is no timeout");
    fixture.run_after(120);
    assert!(!is_held(&fixture, "app-0"));
    assert_eq!(last_reason(&fixture, "start-order-timeout"), "starting although db is not ready");
}

#[test]
fn nothing_waits_for_a_vm_that_is_stopped() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("app", ruled(vm("app", 1), json!({ "after": ["db"] }))), ("db", vm("db", 1))]);
    fixture.propose(Command::SetVmRunning { name: id(DB).vm, running: false });
    fixture.settle();
    assert!(!is_held(&fixture, "app-0"));
}

#[test]
fn every_reason_against_a_host_is_listed_with_a_remedy() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.set_node(1, Availability::Cordoned);
    let requires: Labels = [("gpu".to_owned(), "yes".to_owned())].into_iter().collect();
    let spec = VmSpec { kvm: true, requires, vcpus: 6, memory_mib: 5000, ..vm("web", 1) };
    fixture.declare(&[("web", spec.clone())]);
    let verdicts = Capacity::new(&fixture.state).explain_fully(&fixture.state, &id("web-0"), &spec);
    assert_eq!(
        verdicts[0].1.iter().map(|reason| reason.remedy(&id("web-0"), "node1")).collect::<Vec<_>>(),
        [
            "run `blixard node uncordon node1`",
            "enable KVM on node1, or set kvm = false",
            r#"give node1 the label gpu = "yes", or change requires"#,
            "reduce the VM's memory by 1050 MiB, or add memory to node1",
            "free 2 more vCPUs on node1, or overcommit its CPUs",
        ]
    );
}
