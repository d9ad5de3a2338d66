//! No instance is placed on, or stopped for, a node on which it cannot start.

use blixard_model::command::{Downtime, InstancePhase, NodeInfo};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Availability, Exit};
use serde_json::json;

use crate::predict::forecast::{DrainOutcome, DrainedVolumes};
use crate::schedule::maintenance::reboots;
use crate::schedule::placement::prefetch::{self, Prefetch};
use crate::schedule::*;
use crate::state::tests::{DB, Fixture, db, id, node_info, register, ruled, vm};

fn running(nodes: u64, vms: &[(&str, VmSpec)]) -> Fixture {
    let mut fixture = Fixture::of_nodes(nodes);
    fixture.declare(vms);
    fixture.converge();
    fixture
}

fn outages(fixture: &Fixture, node: u64) -> Vec<String> {
    let loss = LossEstimator::new(&fixture.state, fixture.now().into()).estimate(NodeId(node));
    loss.outages.iter().map(|(id, outage)| outage.describe(&fixture.state, id)).collect()
}

fn sized(name: &str, vcpus: u32, priority: &str) -> VmSpec {
    VmSpec { vcpus, priority: priority.parse().unwrap(), ..vm(name, 1) }
}

fn pinned(spec: VmSpec, host: &str) -> VmSpec {
    VmSpec { host: Some(host.parse().unwrap()), ..spec }
}

#[test]
fn a_host_that_cannot_fetch_a_runner_is_avoided_by_the_scheduler_and_by_every_prediction() {
    let web = vm("web", 1);
    let mut fixture = running(3, &[("web", web.clone())]);
    fixture.lack_runners(2, &web.runners);
    assert_eq!(fixture.drain_outcomes(1, DrainedVolumes::Stay), [(id("web-0"), DrainOutcome::Moves(NodeId(3)))]);
    fixture.lack_runners(3, &web.runners);
    assert_eq!(fixture.drain_outcomes(1, DrainedVolumes::Stay), [(id("web-0"), DrainOutcome::DownNoHost)]);
    assert_eq!(outages(&fixture, 1), ["web has no other eligible host (node2: cannot fetch the runner)"]);
    fixture.set_node(1, Availability::Draining);
    fixture.converge();
    assert_eq!(fixture.nodes_of("web"), [1]);
    fixture.lack_runners(3, &[]);
    fixture.converge();
    assert_eq!(fixture.nodes_of("web"), [3]);
}

#[test]
fn each_replica_is_judged_by_its_own_runner() {
    let web = ruled(vm("web", 3), json!({ "antiAffinity": ["web"] }));
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", web.clone())]);
    (1..=3).for_each(|node| fixture.lack_runners(node, &web.runners[1..2]));
    fixture.converge();
    assert_eq!(fixture.nodes_of("web"), [1, 0, 2]);
}

#[test]
fn a_standby_without_the_runner_still_protects_the_data_but_is_no_failover_target() {
    let mut fixture = Fixture::with_replica(3);
    fixture.lack_runners(2, &db(2).runners);
    fixture.settle();
    assert_eq!(fixture.standby().node, NodeId(2));
    assert_eq!(outages(&fixture, 1), ["db has no other eligible host (node2: cannot fetch the runner)"]);
}

#[test]
fn no_instance_is_stopped_for_a_standby_whose_disk_is_full() {
    let mut fixture = Fixture::with_replica(3);
    let working = fixture.state.nodes()[&NodeId(2)].info.clone().unwrap();
    fixture.propose(register(2, NodeInfo { is_disk_full: true, ..working.clone() }));
    assert_eq!(outages(&fixture, 1), ["db has no other eligible host (node2: its disk is full)"]);
    fixture.set_node(3, Availability::Cordoned);
    assert_eq!(fixture.drain_outcomes(1, DrainedVolumes::Stay), [(id(DB), DrainOutcome::DownWithVolumes)]);
    fixture.set_node(1, Availability::Draining);
    fixture.settle();
    assert!(!fixture.is_db_stopping());
    fixture.propose(register(2, working));
    fixture.settle();
    assert!(fixture.is_db_stopping());
}

#[test]
fn a_stop_waits_for_the_runner_on_its_target() {
    let web = ruled(vm("web", 1), json!({ "preferredHosts": ["node2"], "failback": true }));
    let mut fixture = Fixture::of_nodes(2);
    fixture.set_node(2, Availability::Cordoned);
    fixture.declare(&[("web", web.clone())]);
    fixture.converge();
    let needed = |fixture: &Fixture| {
        let [decision] = &fixture.decisions()[..] else { panic!("{:?}", fixture.decisions()) };
        prefetch::needed_for(&fixture.state, decision)
    };
    let expected =
        |is_required| Some(Prefetch { node: NodeId(2), runner: web.runners[0].clone(), is_required, updates: None });
    fixture.set_node(2, Availability::Active);
    assert_eq!(needed(&fixture), expected(true), "failback");
    fixture.set_node(1, Availability::Draining);
    assert_eq!(needed(&fixture), expected(true), "drain");
    let mut reported = fixture.clone();
    reported.lack_runners(2, &[]);
    assert_eq!(needed(&reported), expected(true), "the target may have failed since its report");
    fixture.propose(Command::AcceptDowntime { node: Some(NodeId(1)), downtime: Downtime::All });
    assert_eq!(needed(&fixture), expected(false), "shutdown");
    fixture.lack_runners(2, &[]);
    assert_eq!(needed(&fixture), None);
}

#[test]
fn nothing_is_preempted_for_an_instance_that_cannot_start_there() {
    let top = sized("top", 4, "900");
    let mut fixture = running(1, &[("web", vm("web", 1))]);
    fixture.declare_with(json!({ "preemption": true }), &[("top", top.clone()), ("web", vm("web", 1))]);
    let needed = prefetch::needed_for(&fixture.state, &fixture.decisions()[0]);
    assert_eq!(
        needed,
        Some(Prefetch { node: NodeId(1), runner: top.runners[0].clone(), is_required: true, updates: None })
    );
    fixture.lack_runners(1, &top.runners);
    assert_eq!(fixture.decisions(), []);
}

#[test]
fn preemption_prefers_a_victim_that_can_run_elsewhere() {
    let on_first = |spec| ruled(spec, json!({ "preferredHosts": ["node1"] }));
    let mut vms = vec![("db", on_first(VmSpec { vcpus: 2, ..db(1) })), ("web", on_first(sized("web", 2, "500")))];
    let mut fixture = running(2, &vms);
    vms.push(("top", pinned(sized("top", 2, "900"), "node1")));
    fixture.declare_with(json!({ "preemption": true }), &vms);
    fixture.converge();
    assert_eq!(["db", "top", "web"].map(|vm| fixture.nodes_of(vm)[0]), [1, 1, 2]);
}

#[test]
fn the_room_of_an_evicted_instance_is_kept_until_it_has_started_there() {
    let mut vms = vec![("db", sized("db", 3, "100"))];
    let mut fixture = running(2, &vms);
    fixture.set_node(1, Availability::Draining);
    fixture.settle();
    vms.push(("test", sized("test", 3, "900")));
    fixture.declare(&vms);
    assert_eq!(fixture.decisions(), []);
    let verdicts = Capacity::new(&fixture.state).explain_if_infeasible(&fixture.state, &id("test-0"), &vms[1].1);
    assert!(verdicts.is_some(), "`explain` counts the reservation too");
    fixture.converge();
    assert_eq!(["db", "test"].map(|vm| fixture.nodes_of(vm)[0]), [2, 0]);
}

#[test]
fn an_update_does_not_take_the_room_of_an_instance_that_has_just_stopped_for_it() {
    let mut fixture = running(2, &[("db", sized("db", 3, "500")), ("web", vm("web", 1))]);
    fixture.set_node(1, Availability::Draining);
    fixture.settle();
    fixture.declare(&[("db", sized("db", 3, "500")), ("web", sized("web", 2, "500"))]);
    fixture.converge();
    assert_eq!(["db", "web"].map(|vm| fixture.nodes_of(vm)[0]), [2, 2]);
}

#[test]
fn no_room_is_kept_for_a_move_whose_source_or_target_is_unreachable() {
    for lost in [1, 2] {
        let mut fixture = running(3, &[("db", sized("db", 3, "500"))]);
        fixture.set_node(1, Availability::Draining);
        fixture.settle();
        assert_eq!(fixture.state.arrivals().map(|(node, _)| node).collect::<Vec<_>>(), [NodeId(2)]);
        fixture.set_alive(lost, false);
        assert_eq!(fixture.state.arrivals().count(), 0);
    }
}

#[test]
fn an_inventory_outlives_the_restart_of_its_agent() {
    let web = vm("web", 1);
    let mut fixture = running(2, &[("web", web.clone())]);
    fixture.lack_runners(2, &web.runners);
    fixture.propose(register(2, node_info()));
    assert_eq!(*fixture.state.hosts_without(&web.runners[0]), [NodeId(2)].into());
}

#[test]
fn an_instance_whose_host_cannot_fetch_its_runner_tries_another_even_with_new_volumes() {
    for spec in [vm("db", 1), db(1)] {
        let mut fixture = Fixture::of_nodes(2);
        fixture.declare(&[("db", spec.clone())]);
        fixture.settle();
        fixture.report(DB, InstancePhase::Ended(Exit::NotStarted));
        assert_eq!(fixture.decisions(), []);
        fixture.lack_runners(1, &spec.runners);
        fixture.converge();
        assert_eq!(fixture.nodes_of("db"), [2]);
        assert_eq!(
            fixture.state.instances()[&id(DB)].crash_loop(),
            None,
            "the host is not avoided once it has the runner"
        );
    }
}

#[test]
fn an_instance_never_leaves_volumes_that_exist() {
    let mut fixture = Fixture::with_db(2, &db(1));
    fixture.report(DB, InstancePhase::Ended(Exit::NotStarted));
    fixture.lack_runners(1, &db(1).runners);
    fixture.converge();
    assert_eq!((fixture.nodes_of("db"), fixture.state.volumes_on(&id(DB))), (vec![1], Some(NodeId(1))));
}

#[test]
fn an_instance_that_fails_for_lack_of_a_bridge_moves_and_one_that_runs_does_not() {
    let web = VmSpec { needs: vec!["bridge:br-dmz".parse().unwrap()], ..vm("web", 1) };
    let mut fixture = Fixture::of_nodes(2);
    for node in [1, 2] {
        fixture.propose(register(node, NodeInfo { capabilities: web.needs.iter().cloned().collect(), ..node_info() }));
    }
    fixture.declare(&[("web", web)]);
    fixture.converge();
    fixture.propose(register(1, node_info()));
    assert_eq!(fixture.decisions(), []);
    fixture.report_exits("web-0", 1);
    fixture.converge();
    assert_eq!(fixture.nodes_of("web"), [2]);
}

#[test]
fn a_start_that_fails_for_an_unknown_cause_is_tried_on_one_other_host() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    let host_after_failure = |fixture: &mut Fixture| {
        fixture.report("web-0", InstancePhase::Ended(Exit::NotStarted));
        assert_eq!(fixture.decisions(), [], "the host retries first");
        // Each entry takes a second.
        fixture.index += 60;
        fixture.settle();
        fixture.report("web-0", InstancePhase::Stopped);
        fixture.settle();
        fixture.node_of("web-0")
    };
    assert_eq!(host_after_failure(&mut fixture), Some(2));
    assert_eq!(host_after_failure(&mut fixture), Some(2));
    fixture.report("web-0", InstancePhase::Running);
    assert_eq!(host_after_failure(&mut fixture), Some(1), "no host is avoided for good");
}

#[test]
fn an_instance_holds_no_capacity_on_a_host_without_its_runner() {
    let web = sized("web", 3, "500");
    let mut fixture = running(2, &[("db", pinned(sized("db", 3, "500"), "node2"))]);
    fixture.declare(&[("db", pinned(sized("db", 3, "500"), "node2")), ("web", web.clone())]);
    fixture.settle();
    fixture.lack_runners(1, &web.runners);
    fixture.report("web-0", InstancePhase::Ended(Exit::NotStarted));
    fixture.converge();
    assert_eq!(fixture.nodes_of("web"), [0]);
}

#[test]
fn an_instance_is_not_stopped_for_a_move_while_it_could_not_start_in_its_order() {
    let web = ruled(vm("web", 1), json!({ "after": ["db"], "preferredHosts": ["node1", "node2"], "failback": true }));
    let mut fixture = Fixture::of_nodes(3);
    fixture.set_node(1, Availability::Cordoned);
    fixture.declare(&[("db", pinned(vm("db", 1), "node3")), ("web", web)]);
    fixture.converge();
    fixture.report(DB, InstancePhase::Unready);
    fixture.set_node(1, Availability::Active);
    assert_eq!(fixture.decisions(), [], "failback");
    let outcomes = fixture.drain_outcomes(2, DrainedVolumes::Stay);
    assert_eq!(outcomes, [(id("web-0"), DrainOutcome::DownUntilStartOrder(NodeId(1)))]);
    fixture.set_node(2, Availability::Draining);
    assert_eq!(fixture.decisions(), [], "drain");
}

#[test]
fn an_instance_grows_in_place_once_its_neighbour_has_shrunk() {
    let sizes = |a, b| [("a", sized("a", a, "500")), ("b", sized("b", b, "500"))];
    let mut fixture = Fixture::of_nodes(2);
    fixture.set_node(2, Availability::Cordoned);
    fixture.declare(&sizes(1, 3));
    fixture.converge();
    fixture.set_node(2, Availability::Active);
    fixture.declare(&sizes(3, 1));
    fixture.converge();
    assert_eq!(["a", "b"].map(|vm| fixture.nodes_of(vm)[0]), [1, 1]);
}

#[test]
fn predictions_include_an_instance_that_is_stopping_for_the_host() {
    let mut fixture = running(2, &[("web", vm("web", 1))]);
    fixture.set_node(1, Availability::Draining);
    fixture.settle();
    assert_eq!(fixture.drain_outcomes(2, DrainedVolumes::Stay), [(id("web-0"), DrainOutcome::DownNoHost)]);
    let mut future = fixture.forecast();
    future.lose(&[NodeId(2)].into());
    future.settle().unwrap();
    assert_eq!(future.changes_since(&fixture.state).iter().map(|change| change.to).collect::<Vec<_>>(), [None]);
}

#[test]
fn the_first_host_to_report_a_new_need_does_not_get_all_replicas() {
    let need: blixard_model::types::Need = "bridge:br0".parse().unwrap();
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", VmSpec { needs: [need.clone()].into(), ..vm("web", 2) })]);
    let applied = fixture.now();
    let report = |node| register(node, NodeInfo { capabilities: [need.clone()].into(), ..node_info() });
    fixture.apply_at(applied, None, report(1));
    assert_eq!(schedule(&fixture.state, applied), []);
    assert_eq!(schedule(&fixture.state, Timestamp(applied.0 + 1000)).len(), 2);
    fixture.apply_at(applied, None, report(2));
    assert_eq!(schedule(&fixture.state, applied).len(), 2);
}

#[test]
fn waiting_instances_are_sorted_by_size_unless_hosts_are_packed() {
    let vms = [("a", VmSpec { memory_mib: 8000, ..vm("a", 1) }), ("b", VmSpec { memory_mib: 9000, ..vm("b", 1) })];
    let mut fixture = Fixture::of_nodes(1);
    for (strategy, first) in [("balance", "b-0"), ("pack", "a-0"), ("balance", "b-0")] {
        fixture.declare_with(json!({ "strategy": strategy }), &vms);
        assert_eq!(fixture.state.unplaced_instances(None).next().unwrap().1, &id(first), "{strategy}");
    }
}

#[test]
fn no_loss_is_survived_that_freezes_failover() {
    let mut fixture = running(5, &[("web", vm("web", 1))]);
    assert_eq!(outages(&fixture, 1), [""; 0]);
    fixture.set_alive(5, false);
    assert_eq!(outages(&fixture, 1), ["web waits for `blixard cluster resume`, because failover is then frozen"]);
}

#[test]
fn no_capacity_is_reserved_for_a_loss_that_ends_the_quorum() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.lose_node(3);
    fixture.declare_with(json!({ "reserveFailoverCapacity": true }), &[("web", vm("web", 6))]);
    fixture.converge();
    assert_eq!(fixture.nodes_of("web"), [1, 2, 1, 2, 1, 2]);
}

#[test]
fn the_reboot_of_a_server_admits_no_instance_that_the_reserve_has_deferred() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare_with(json!({ "reserveFailoverCapacity": true }), &[("web", vm("web", 9))]);
    fixture.converge();
    let before = fixture.nodes_of("web");
    assert_eq!(before[8], 0);
    fixture.set_alive(2, false);
    fixture.settle();
    assert_eq!(fixture.nodes_of("web"), before);
}

/// Reboots the third host in a rolling reboot, and checks that the next one waits for it.
fn reboot_third_host(while_down: impl FnOnce(&mut Fixture)) -> Fixture {
    let mut fixture = Fixture::with_replica(3);
    fixture.propose(Command::BeginReboots { nodes: [NodeId(2), NodeId(3)].into() });
    fixture.decide(Command::RebootNode { node: NodeId(3) });
    while_down(&mut fixture);
    let mut booted = register(3, fixture.state.nodes()[&NodeId(3)].info.clone().unwrap());
    if let Command::RegisterNode { boot, .. } = &mut booted {
        *boot = crate::state::tests::NEXT_BOOT;
    }
    fixture.index += 60;
    fixture.propose(booted);
    assert_eq!(reboots::wait(&fixture.state, &[], fixture.now().into()), Some(reboots::RebootWait::Boot(NodeId(3))));
    fixture
}

#[test]
fn a_rolling_reboot_waits_until_the_previous_host_can_take_automatic_instances() {
    let mut fixture = reboot_third_host(|fixture| fixture.lose_node(3));
    fixture.arm(3);
    assert_eq!(reboots::wait(&fixture.state, &[], fixture.now().into()), None);
}

#[test]
fn a_rolling_reboot_waits_for_a_host_that_has_booted_before_its_old_lease_expired() {
    let fixture = reboot_third_host(|_| {});
    assert!(fixture.state.nodes()[&NodeId(3)].lease.live_arming().is_some());
}

#[test]
fn an_instance_that_was_only_rebalanced_fails_back() {
    let web = ruled(vm("web", 1), json!({ "preferredHosts": ["node1"], "failback": true }));
    let mut fixture = running(2, &[("web", web)]);
    fixture.propose(Command::Move { instance: id("web-0"), to: NodeId(2), abandon_volumes: false, force: false });
    fixture.converge();
    assert_eq!(fixture.nodes_of("web"), [2]);
    fixture.propose(Command::ForgetChosenNode { instance: id("web-0") });
    fixture.converge();
    assert_eq!(fixture.nodes_of("web"), [1]);
}

#[test]
fn rebalance_proposes_the_moves_after_which_a_pending_instance_starts() {
    let small = [("a", vm("a", 1)), ("b", vm("b", 1))];
    let pending = [
        sized("new", 4, "500"),
        pinned(sized("new", 4, "500"), "node2"),
        ruled(vm("new", 1), json!({ "affinity": ["a", "b"] })),
        ruled(vm("new", 1), json!({ "antiAffinity": ["a", "b"] })),
    ];
    for spec in pending {
        let mut fixture = running(2, &small);
        fixture.declare(&[small[0].clone(), small[1].clone(), ("new", spec.clone())]);
        fixture.converge();
        assert_eq!(fixture.nodes_of("new"), [0]);
        let moves = rebalance(&fixture.state, [].into(), 5, fixture.now().into());
        let [Relocation { instance, to, enables, .. }] = &moves[..] else { panic!("{spec:?}: {moves:?}") };
        assert_eq!(*enables, Some(id("new-0")));
        fixture.propose(Command::Move { instance: instance.clone(), to: *to, abandon_volumes: false, force: false });
        fixture.converge();
        assert!(["a", "b", "new"].iter().all(|vm| fixture.nodes_of(vm) != [0]), "{spec:?}");
    }
}

#[test]
fn a_primary_reboots_only_once_its_standby_has_sealed_the_copy() {
    let mut fixture = Fixture::with_replica(3);
    fixture.propose(Command::BeginReboots { nodes: [NodeId(1)].into() });
    fixture.decide(Command::RebootNode { node: NodeId(1) });
    fixture.settle();
    fixture.report(DB, InstancePhase::Stopped);
    let reboots = |fixture: &Fixture| {
        let on_worker = fixture.state.assignment(NodeId(1), fixture.index).state().unwrap();
        assert_eq!(on_worker.is_handing_over(NodeId(1)), fixture.state.is_handing_over(NodeId(1)));
        crate::reconcile::should_reboot(NodeId(1), &fixture.state, &[], &blixard_model::unit::Observed::default())
    };
    assert!(!reboots(&fixture), "the standby may yet find that its copy is not complete");
    fixture.report_copy(2, blixard_model::replication::CopyReport::Sealed);
    assert!(reboots(&fixture), "even if the standby can no longer start the instance");
}

#[test]
fn a_guest_keeps_its_placement_until_its_host_has_the_runner_of_its_update() {
    let mut fixture = running(1, &[("web", vm("old", 1))]);
    let new = vm("new", 1);
    fixture.declare(&[("web", new.clone())]);
    fixture.lack_runners(1, &new.runners);
    let [select] = fixture.decisions().try_into().unwrap();
    fixture.decide(select);
    let [place] = fixture.decisions().try_into().unwrap();
    let expected = Prefetch { node: NodeId(1), runner: new.runners[0].clone(), is_required: true, updates: None };
    assert_eq!(prefetch::needed_for(&fixture.state, &place), Some(expected));
    fixture.lack_runners(1, &[]);
    assert_eq!(prefetch::needed_for(&fixture.state, &place), None);
}

#[test]
fn a_guest_with_volumes_stays_in_service_until_its_host_has_prepared_the_snapshot_of_its_update() {
    // A second copy makes the failover automatic, which takes a new placement.
    for (copies, keeps_placement) in [(1, true), (2, false)] {
        let new = VmSpec { runners: vm("new", 1).runners, ..db(copies) };
        let mut fixture = Fixture::with_db(3, &db(1));
        fixture.declare(&[("db", new.clone())]);
        fixture.lack_runners(1, &[]);
        fixture.decide(fixture.decisions().remove(0));

        let stop = fixture.decisions().remove(0);
        assert_eq!(matches!(stop, Command::Place { .. }), keeps_placement, "{stop:?}");
        let needed = prefetch::needed_for(&fixture.state, &stop).unwrap();
        assert_eq!((needed.node, &needed.runner, needed.updates), (NodeId(1), &new.runners[0], Some(id("db-0"))));
    }
}

#[test]
fn a_move_with_volumes_waits_for_the_runner_on_its_target() {
    let mut fixture = Fixture::with_replica(3);
    fixture.move_db(2);
    fixture.pass_time(61);
    let [stop] = fixture.decisions().try_into().unwrap();
    let expected = Prefetch { node: NodeId(2), runner: db(2).runners[0].clone(), is_required: true, updates: None };
    assert_eq!(prefetch::needed_for(&fixture.state, &stop), Some(expected));
}
