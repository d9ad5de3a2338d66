use blixard_model::command::{Command, InstancePhase, ManifestOrigin, VmReport};
use blixard_model::manifest::{DiskLimits, Manifest};
use blixard_model::types::{Exit, NodeId, Resources};

use super::*;
use crate::state::tests::{Fixture, assert_refused, id, vm};

/// Returns the same VM with different runners, as after a nixpkgs update.
fn version(version: &str, replicas: usize) -> VmSpec {
    vm(&format!("web-{version}"), replicas)
}

/// Returns a two-node cluster running `spec`.
fn running(spec: &VmSpec) -> Fixture {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", spec.clone())]);
    fixture.run();
    fixture
}

/// Returns the version of each placed replica.
fn versions(fixture: &Fixture) -> Vec<String> {
    let own = fixture.state.instances().iter().filter(|(id, _)| id.vm == name());
    let placed = own.filter_map(|(_, instance)| instance.placement.as_ref());
    let runner =
        |runner: String| runner.rsplit("web-").next().and_then(|rest| rest.split('-').next()).map(str::to_owned);
    placed.filter_map(|placement| runner(placement.unit.runner.to_string())).collect()
}

fn phase(fixture: &Fixture) -> Option<RolloutPhase> {
    fixture.state.rollouts().find(|(vm, _)| **vm == name()).map(|(_, rollout)| rollout.phase)
}

fn name() -> VmName {
    "web".parse().unwrap()
}

fn steer(fixture: &mut Fixture, back: bool) -> Reply {
    fixture.propose(Command::ControlRollout { vm: name(), back })
}

/// Reports this many restarts for an instance.
fn report_crashes(fixture: &mut Fixture, instance: &str, restarts: u32) {
    let placement = fixture.placement(instance).unwrap();
    let node = placement.node;
    let generation = placement.unit.generation;
    let instance = id(instance);
    let phase = InstancePhase::Starting;
    let message = String::new();
    let report = VmReport {
        instance,
        generation,
        phase,
        restarts,
        message,
        ends: 0,
        last_exit: None,
        mobility: None,
        finding: None,
    };
    fixture.propose(Command::Report { node, vms: vec![report], tasks: vec![] });
}

#[test]
fn replicas_are_replaced_one_after_the_other_each_ready_before_the_next() {
    let mut fixture = running(&version("a", 3));
    fixture.declare(&[("web", version("b", 3))]);
    for expected in [["b", "a", "a"], ["b", "b", "a"], ["b", "b", "b"]] {
        fixture.settle();
        assert_eq!(versions(&fixture), expected);
        let next = expected.iter().rposition(|version| *version == "b").unwrap();
        fixture.report(&format!("web-{next}"), InstancePhase::Running);
        let early = crate::schedule::schedule(&fixture.state, Timestamp(fixture.index * 1000 + 29_000));
        assert_eq!(early, [], "the replica has run for only 29 s");
    }
    fixture.settle();
    assert_eq!(phase(&fixture), None);
    fixture.run_after(300);
    assert!(fixture.state.instances().values().all(|instance| instance.replica_phase() == ReplicaPhase::Pending));
}

#[test]
fn after_the_first_replica_is_ready_as_many_update_as_min_available_allows() {
    let of = |version: &str| VmSpec { min_available: Some(1), notifies: true, ..self::version(version, 4) };
    let mut fixture = running(&of("a"));
    fixture.declare(&[("web", of("b"))]);
    fixture.settle();
    assert_eq!(versions(&fixture), ["b", "a", "a", "a"]);
    fixture.report("web-0", InstancePhase::Running);
    fixture.settle();
    assert_eq!(versions(&fixture), ["b", "b", "b", "b"]);
}

#[test]
fn a_crash_looping_update_is_rolled_back_and_not_retried_until_it_changes() {
    let mut fixture = running(&version("a", 3));
    fixture.declare(&[("web", version("b", 3))]);
    fixture.settle();
    report_crashes(&mut fixture, "web-0", 2);
    fixture.settle();
    assert_eq!(versions(&fixture), ["b", "a", "a"]);
    report_crashes(&mut fixture, "web-0", 3);
    fixture.run();
    assert_eq!(versions(&fixture), ["a", "a", "a"]);
    fixture.run();
    assert_eq!(phase(&fixture), Some(RolloutPhase::RolledBack));
    assert_eq!(fixture.state.rollouts.get(&name()).unwrap().reason, "web-0 exited 3 times");
    fixture.declare(&[("web", version("b", 3)), ("db", vm("db", 1))]);
    fixture.run();
    assert_eq!(versions(&fixture), ["a", "a", "a"], "another manifest with the same declaration");
    fixture.declare(&[("web", version("c", 3))]);
    (0..4).for_each(|_| fixture.run());
    assert_eq!((versions(&fixture), phase(&fixture)), (vec!["c".to_owned(); 3], None));
}

#[test]
fn an_updated_replica_that_stays_unready_fails_the_update() {
    let mut fixture = running(&version("a", 3));
    fixture.declare(&[("web", version("b", 3))]);
    fixture.settle();
    let placement = fixture.placement("web-0").unwrap();
    let generation = placement.unit.generation;
    let phase = InstancePhase::Unready;
    let message = "caddy.service failed".to_owned();
    let report = VmReport {
        instance: id("web-0"),
        generation,
        phase,
        restarts: 0,
        message,
        ends: 0,
        last_exit: None,
        mobility: None,
        finding: None,
    };
    fixture.propose(Command::Report { node: placement.node, vms: vec![report], tasks: vec![] });
    fixture.run_after(10);
    assert_eq!(phase_and_reason(&fixture), (RolloutPhase::Progressing, ""), "the replica may still recover");
    fixture.run_after(30);
    assert_eq!(phase_and_reason(&fixture), (RolloutPhase::RollingBack, "web-0 is not ready: caddy.service failed"));
    fixture.settle();
    assert_eq!(versions(&fixture), ["a", "a", "a"]);
}

fn phase_and_reason(fixture: &Fixture) -> (RolloutPhase, &str) {
    let rollout = fixture.state.rollouts.get(&name()).unwrap();
    (rollout.phase, &rollout.reason)
}

#[test]
fn healthy_replicas_are_rolled_back_one_at_a_time() {
    let mut fixture = running(&version("a", 3));
    fixture.declare(&[("web", version("b", 3))]);
    fixture.run();
    fixture.run();
    fixture.settle();
    assert_eq!(versions(&fixture), ["b", "b", "b"]);
    fixture.report("web-2", InstancePhase::Ended(Exit::NotStarted));
    report_crashes(&mut fixture, "web-2", 3);
    fixture.settle();
    assert_eq!(versions(&fixture), ["b", "b", "a"]);
    fixture.run();
    fixture.settle();
    assert_eq!(versions(&fixture).iter().filter(|version| *version == "a").count(), 2);
}

#[test]
fn a_vm_with_volumes_halts_and_is_rolled_back_only_by_a_user() {
    let of = |version: &str| VmSpec { disk_mib: 10, ..self::version(version, 2) };
    let mut fixture = running(&of("a"));
    fixture.declare(&[("web", of("b"))]);
    fixture.settle();
    report_crashes(&mut fixture, "web-0", 3);
    fixture.settle();
    assert_eq!(
        (versions(&fixture), phase(&fixture)),
        (vec!["b".to_owned(), "a".to_owned()], Some(RolloutPhase::Halted))
    );
    fixture.declare(&[("web", of("c"))]);
    let generation = fixture.placement("web-0").unwrap().unit.generation;
    fixture.decide(Command::Unplace { instance: id("web-0"), generation, to: None });
    fixture.report("web-0", InstancePhase::Stopped);
    fixture.settle();
    assert_eq!(versions(&fixture), ["c", "a"], "its data has seen b, so it is never started by a");
    assert_eq!(steer(&mut fixture, true), Reply::Done);
    (0..3).for_each(|_| fixture.run());
    assert_eq!((versions(&fixture), phase(&fixture)), (vec!["a".to_owned(); 2], Some(RolloutPhase::RolledBack)));
}

#[test]
fn an_instance_placed_again_before_its_update_uses_the_good_spec() {
    let mut fixture = running(&version("a", 3));
    fixture.declare(&[("web", version("b", 3))]);
    fixture.settle();
    let generation = fixture.placement("web-2").unwrap().unit.generation;
    fixture.decide(Command::Unplace { instance: id("web-2"), generation, to: None });
    fixture.report("web-2", InstancePhase::Stopped);
    fixture.settle();
    assert_eq!(versions(&fixture), ["b", "a", "a"]);
}

#[test]
fn reverting_a_change_mid_rollout_restarts_only_updated_replicas() {
    let mut fixture = running(&version("a", 3));
    fixture.declare(&[("web", version("b", 3))]);
    fixture.settle();
    fixture.declare(&[("web", version("a", 3))]);
    let generation = |fixture: &Fixture, of: &str| fixture.placement(of).unwrap().unit.generation;
    let before = ["web-1", "web-2"].map(|instance| generation(&fixture, instance));
    (0..4).for_each(|_| fixture.run());
    assert_eq!((versions(&fixture), phase(&fixture)), (vec!["a".to_owned(); 3], None));
    assert_eq!(["web-1", "web-2"].map(|instance| generation(&fixture, instance)), before);
}

#[test]
fn manual_and_on_restart_policies_wait_for_a_user() {
    let of = |version: &str, policy| VmSpec { update_policy: Some(policy), ..self::version(version, 2) };
    let mut fixture = running(&of("a", UpdatePolicy::Manual));
    fixture.declare(&[("web", of("b", UpdatePolicy::Manual))]);
    fixture.run();
    assert_eq!((versions(&fixture), phase(&fixture)), (vec!["a".to_owned(); 2], Some(RolloutPhase::Waiting)));
    assert_eq!(steer(&mut fixture, false), Reply::Done);
    (0..3).for_each(|_| fixture.run());
    assert_eq!((versions(&fixture), phase(&fixture)), (vec!["b".to_owned(); 2], None));
    assert_refused(&steer(&mut fixture, false), &["no pending update"]);
    fixture.declare(&[("web", of("c", UpdatePolicy::OnRestart))]);
    for expected in [["c", "b"], ["c", "c"]] {
        let next = format!("web-{}", expected.iter().rposition(|version| *version == "c").unwrap());
        fixture.run();
        assert_eq!(fixture.propose(Command::Restart { instance: id(&next), force: false }), Reply::Done);
        fixture.report(&next, InstancePhase::Stopped);
        fixture.run();
        assert_eq!(versions(&fixture), expected);
    }
    assert_eq!(phase(&fixture), None);
}

#[test]
fn a_rollback_keeps_the_declared_disk_limits() {
    let disk_limits = DiskLimits { iops: 100.try_into().ok(), bandwidth_mib: None };
    let shown = |fixture: &Fixture| (versions(fixture).concat(), fixture.placement("web-0").unwrap().unit.disk_limits);
    let mut fixture = running(&version("a", 1));
    fixture.declare(&[("web", VmSpec { disk_limits, ..version("b", 1) })]);
    (0..3).for_each(|_| fixture.run());
    assert_eq!(shown(&fixture), ("b".to_owned(), disk_limits));
    assert_eq!(steer(&mut fixture, true), Reply::Done);
    (0..3).for_each(|_| fixture.run());
    assert_eq!(shown(&fixture), ("a".to_owned(), disk_limits));
}

#[test]
fn a_user_can_roll_back_a_completed_rollout() {
    let mut fixture = running(&version("a", 2));
    assert_refused(&steer(&mut fixture, true), &["cannot roll back web"]);
    fixture.declare(&[("web", version("b", 2))]);
    (0..3).for_each(|_| fixture.run());
    fixture.declare(&[("web", version("broken", 2))]);
    fixture.declare(&[("web", version("b", 2))]);
    assert_eq!((versions(&fixture), phase(&fixture)), (vec!["b".to_owned(); 2], None));
    assert_eq!(steer(&mut fixture, true), Reply::Done);
    assert_refused(&steer(&mut fixture, true), &["already in progress or complete"]);
    (0..3).for_each(|_| fixture.run());
    assert_eq!((versions(&fixture), phase(&fixture)), (vec!["a".to_owned(); 2], Some(RolloutPhase::RolledBack)));
}

#[test]
fn of_many_vms_on_a_node_only_a_few_are_restarted_at_a_time() {
    let mut fixture = Fixture::of_nodes(2);
    let names = ["a", "b", "c", "d", "e", "f"];
    let declare = |fixture: &mut Fixture, version: &str| {
        let vms = names.map(|name| (name, vm(&format!("{name}-{version}"), 1)));
        let json = serde_json::to_string(&crate::state::tests::manifest(&vms)).unwrap();
        let json = json.replace(r#""updatesPerHost":4"#, r#""updatesPerHost":1"#);
        let manifest = Manifest::parse(json.as_bytes()).unwrap();
        let from = ManifestOrigin::User("test".to_owned());
        fixture.propose(Command::OfferManifest { manifest, from });
    };
    declare(&mut fixture, "old");
    fixture.run();
    declare(&mut fixture, "new");
    for left in [4, 2, 0] {
        fixture.settle();
        let is_old =
            |name: &&&str| fixture.placement(&format!("{name}-0")).unwrap().unit.runner.to_string().contains("old");
        assert_eq!(names.iter().filter(is_old).count(), left);
        fixture.run();
        fixture.state.nodes().keys().for_each(|node| assert_eq!(fixture.state.workload_count(NodeId(node.0)), 3));
    }
}

#[test]
fn a_rolled_back_vm_with_volumes_is_updated_again_one_replica_at_a_time() {
    let of = |version: &str| VmSpec { disk_mib: 10, ..self::version(version, 3) };
    let mut fixture = running(&of("a"));
    fixture.declare(&[("web", of("b"))]);
    (0..4).for_each(|_| fixture.run());
    assert_eq!((versions(&fixture), phase(&fixture)), (vec!["b".to_owned(); 3], None));
    steer(&mut fixture, true);
    (0..4).for_each(|_| fixture.run());
    assert_eq!((versions(&fixture), phase(&fixture)), (vec!["a".to_owned(); 3], Some(RolloutPhase::RolledBack)));
    steer(&mut fixture, false);
    fixture.settle();
    assert_eq!(versions(&fixture), ["b", "a", "a"]);
}

#[test]
fn restarts_before_an_update_do_not_count_against_the_new_spec() {
    let mut fixture = running(&version("a", 2));
    report_crashes(&mut fixture, "web-0", 7);
    fixture.report_restarts("web-0", 7);
    fixture.declare(&[("web", VmSpec { vcpus: 2, ..version("a", 2) })]);
    fixture.settle();
    fixture.report_restarts("web-0", 7);
    fixture.settle();
    assert_ne!(phase(&fixture), Some(RolloutPhase::RollingBack), "the replica keeps running after 7 exits");
    let of = |version: &str| VmSpec { disk_mib: 10, ..self::version(version, 1) };
    let mut fixture = running(&of("a"));
    fixture.declare(&[("web", of("b"))]);
    fixture.settle();
    report_crashes(&mut fixture, "web-0", 3);
    fixture.settle();
    assert_eq!(phase(&fixture), Some(RolloutPhase::Halted));
    fixture.report_restarts("web-0", 3);
    steer(&mut fixture, false);
    fixture.settle();
    assert_eq!(phase(&fixture), None, "the replica has recovered");
}

#[test]
fn an_update_that_fits_on_no_host_is_rolled_back() {
    let mut fixture = running(&version("a", 2));
    let large = VmSpec { memory_mib: 5000, ..version("b", 2) };
    fixture.declare(&[("web", large)]);
    fixture.settle();
    assert_eq!(versions(&fixture), ["a", "a"], "both keep running");
    assert!(!fixture.placement("web-0").unwrap().stopping);
    assert_eq!(phase(&fixture), Some(RolloutPhase::Progressing));
    let later = Timestamp(fixture.later().0 + 300_000);
    for decision in crate::schedule::schedule(&fixture.state, later) {
        assert_eq!(fixture.decide(decision), Reply::Done);
    }
    fixture.run();
    assert_eq!(versions(&fixture), ["a", "a"]);
    assert!(fixture.state.rollouts.get(&name()).unwrap().reason.contains("does not fit on any host"));
}

#[test]
fn an_unplaced_replica_does_not_block_the_update_of_the_others() {
    let mut fixture = Fixture::of_nodes(1);
    let of = |version: &str| VmSpec { vcpus: 2, min_available: Some(1), ..self::version(version, 3) };
    fixture.declare(&[("web", of("a"))]);
    fixture.run();
    fixture.declare(&[("web", of("b"))]);
    for _ in 0..9 {
        let later = Timestamp(fixture.later().0 + 300_000);
        for decision in crate::schedule::schedule(&fixture.state, later) {
            fixture.decide(decision);
        }
        let placed: Vec<_> = fixture.state.placed_on(NodeId(1)).map(ToString::to_string).collect();
        for id in &placed {
            fixture.report(id, InstancePhase::Running);
        }
    }
    assert_eq!((versions(&fixture), phase(&fixture)), (vec!["b".to_owned(); 2], None));
    assert_eq!(fixture.state.used(NodeId(1)), Resources { cpus: 4, memory_mib: 2048, disk_mib: 0 });
}

#[test]
fn rollback_restores_the_spec_that_ran_last_if_the_vm_changed_while_stopped() {
    let mut fixture = running(&version("a", 1));
    fixture.declare(&[("web", version("b", 1))]);
    (0..2).for_each(|_| fixture.run());
    fixture.propose(Command::SetVmRunning { name: name(), running: false });
    fixture.report("web-0", InstancePhase::Stopped);
    fixture.declare(&[("web", version("c", 1))]);
    fixture.propose(Command::SetVmRunning { name: name(), running: true });
    fixture.run();
    steer(&mut fixture, true);
    fixture.run();
    assert_eq!(versions(&fixture), ["b"]);
}

#[test]
fn a_replica_that_cannot_be_updated_on_its_node_neither_fails_nor_blocks_the_rollout() {
    let of = |version: &str, vcpus| VmSpec { disk_mib: 10, vcpus, ..self::version(version, 2) };
    let mut fixture = running(&of("a", 1));
    fixture.declare(&[("web", of("b", 9))]);
    (0..3).for_each(|_| fixture.run());
    assert_eq!((versions(&fixture), phase(&fixture)), (vec!["a".to_owned(); 2], None), "no node has 9 CPUs");
    assert!(["web-0", "web-1"].iter().all(|instance| fixture.state.is_outdated(&id(instance))));
}

#[test]
fn a_halted_rollout_does_not_block_other_updates_on_its_host() {
    let mut fixture = Fixture::of_nodes(1);
    let with_volume = |version: &str| VmSpec { disk_mib: 10, ..self::version(version, 1) };
    let declare = |fixture: &mut Fixture, web: &str, db: &str| {
        let vms = [("web", with_volume(web)), ("db", vm(db, 1))];
        let json = serde_json::to_string(&crate::state::tests::manifest(&vms)).unwrap();
        let json = json.replace(r#""updatesPerHost":4"#, r#""updatesPerHost":1"#);
        let manifest = Manifest::parse(json.as_bytes()).unwrap();
        let from = ManifestOrigin::User("test".to_owned());
        fixture.propose(Command::OfferManifest { manifest, from });
    };
    declare(&mut fixture, "a", "db-a");
    fixture.run();
    declare(&mut fixture, "b", "db-a");
    fixture.settle();
    report_crashes(&mut fixture, "web-0", 3);
    fixture.settle();
    assert_eq!(phase(&fixture), Some(RolloutPhase::Halted));
    declare(&mut fixture, "b", "db-b");
    fixture.settle();
    assert_eq!(fixture.placement("db-0").unwrap().unit.runner, vm("db-b", 1).runners[0]);
}

#[test]
fn a_restarted_instance_keeps_its_capacity_while_others_wait() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", VmSpec { vcpus: 4, ..version("a", 1) })]);
    fixture.run();
    fixture.declare(&[("web", VmSpec { vcpus: 4, ..version("a", 1) }), ("aaa", VmSpec { vcpus: 4, ..vm("aaa", 1) })]);
    fixture.propose(Command::Restart { instance: id("web-0"), force: false });
    fixture.report("web-0", InstancePhase::Stopped);
    fixture.run();
    assert_eq!((fixture.node_of("web-0"), fixture.node_of("aaa-0")), (Some(1), None));
}

#[test]
fn replicas_added_by_the_newest_spec_are_placed_with_it() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    fixture.declare(&[("web", vm("web", 2))]);
    fixture.declare(&[("web", VmSpec { vcpus: 3, ..vm("newer", 3) })]);
    fixture.settle();
    let placed = ["web-0", "web-1", "web-2"].map(|id| fixture.node_of(id).is_some());
    assert_eq!(placed, [true, true, false], "3 CPUs are requested, and 2 are free");
}

#[test]
fn a_replica_being_updated_is_placed_with_the_newest_spec() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.run();
    fixture.declare(&[("web", vm("web", 2))]);
    fixture.declare(&[("web", VmSpec { vcpus: 5, ..vm("newer", 2) })]);
    fixture.settle();
    assert_eq!(fixture.node_of("web-1"), None, "no node has 5 CPUs");
}
