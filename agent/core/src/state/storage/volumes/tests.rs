use blixard_model::command::{Command, InstancePhase};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Exit, Timestamp};

use super::*;
use crate::reconcile::report_volumes;
use crate::state::tests::{Fixture, assert_refused, id, vm};

fn with_volume() -> VmSpec {
    VmSpec { disk_mib: 10, ..vm("db", 1) }
}

/// Returns a three-node cluster in which `db-0` runs with reported volumes, and the node of `db-0`.
fn running() -> (Fixture, u64) {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("db", with_volume())]);
    fixture.run();
    let home = fixture.node_of("db-0").unwrap();
    let began = since(&fixture);
    report(&mut fixture, home, &[("db-0", began)]);
    (fixture, home)
}

fn since(fixture: &Fixture) -> u64 {
    fixture.state.volumes_of(&id("db-0")).unwrap().since.0
}

fn report(fixture: &mut Fixture, node: u64, found: &[(&str, u64)]) {
    let directory = |(name, since): &(&str, u64)| VolumeDirectory {
        name: (*name).to_owned(),
        since: Generation(*since),
        written: Timestamp(node),
        ..VolumeDirectory::default()
    };
    let directories = found.iter().map(directory).collect();
    assert_eq!(fixture.propose(Command::ReportVolumes { node: NodeId(node), directories }), Reply::Done);
}

fn undeclare(fixture: &mut Fixture) {
    fixture.declare(&[]);
    fixture.report("db-0", InstancePhase::Stopped);
    assert!(fixture.state.instances().is_empty());
}

/// Excludes a node from new placements.
fn fill(fixture: &mut Fixture, node: u64) {
    let node = NodeId(node);
    let abandon_volumes = false;
    fixture.propose(Command::SetAvailability {
        node,
        availability: blixard_model::types::Availability::Cordoned,
        abandon_volumes,
    });
}

#[test]
fn a_redeclared_vm_is_placed_with_its_volumes_or_waits() {
    let (mut fixture, home) = running();
    let before = fixture.state.volumes_of(&id("db-0"));
    assert_eq!(before.map(|volumes| volumes.exist), Some(true));
    undeclare(&mut fixture);
    fill(&mut fixture, home);
    fixture.declare(&[("db", with_volume())]);
    fixture.run();
    assert_eq!((fixture.node_of("db-0"), fixture.state.volumes_on(&id("db-0"))), (None, Some(NodeId(home))));
    fixture.propose(Command::SetAvailability {
        node: NodeId(home),
        availability: blixard_model::types::Availability::Active,
        abandon_volumes: false,
    });
    fixture.run();
    assert_eq!((fixture.node_of("db-0"), fixture.state.volumes_of(&id("db-0"))), (Some(home), before));
}

#[test]
fn volumes_outlive_a_declaration_without_them() {
    let (mut fixture, home) = running();
    fixture.declare(&[("db", vm("db", 1))]);
    fixture.run();
    let kept = fixture.state.retained_volumes(&id("db-0")).map(|home| home.node);
    assert_eq!((fixture.state.volumes_on(&id("db-0")), kept), (None, Some(NodeId(home))));
    fixture.propose(Command::Move {
        instance: id("db-0"),
        to: NodeId(home % 3 + 1),
        abandon_volumes: false,
        force: false,
    });
    fixture.report("db-0", InstancePhase::Stopped);
    fixture.declare(&[("db", with_volume())]);
    fixture.run();
    assert_eq!(fixture.node_of("db-0"), Some(home));
}

#[test]
fn abandoned_volumes_are_set_aside_and_never_reused() {
    let (mut fixture, home) = running();
    let other = home % 3 + 1;
    let first = since(&fixture);
    let go = |to| Command::Move { instance: id("db-0"), to: NodeId(to), abandon_volumes: true, force: false };
    assert_eq!(fixture.propose(go(other)), Reply::Done);
    assert!(fixture.state.directories_on(NodeId(home))[0].abandoned);
    report(&mut fixture, home, &[("db-0", first)]);
    assert!(fixture.state.directories_on(NodeId(home))[0].abandoned, "the node doesn't know it");
    fixture.report("db-0", InstancePhase::Stopped);
    fixture.run();
    assert_eq!(fixture.node_of("db-0"), Some(other));
    assert!(since(&fixture) > first);
    assert_eq!(fixture.propose(go(home)), Reply::Done);
    fixture.report("db-0", InstancePhase::Stopped);
    fixture.run();
    assert_eq!(fixture.node_of("db-0"), Some(home));
    assert!(since(&fixture) > first, "its node can tell the two apart");
}

#[test]
fn abandoning_volumes_recreates_an_instance_on_the_same_node() {
    let (mut fixture, home) = running();
    let first = since(&fixture);
    let go = |abandon_volumes| Command::Move { instance: id("db-0"), to: NodeId(home), abandon_volumes, force: false };
    assert_refused(&fixture.propose(go(false)), &["is already on"]);
    assert_eq!(fixture.propose(go(true)), Reply::Done);
    fixture.report("db-0", InstancePhase::Stopped);
    fixture.run();
    assert_eq!(fixture.node_of("db-0"), Some(home));
    assert!(since(&fixture) > first);
}

#[test]
fn untracked_volumes_are_discovered_and_the_newest_win() {
    let mut fixture = Fixture::of_nodes(3);
    for node in [2, 3, 1] {
        report(&mut fixture, node, &[("db-0", 0)]);
    }
    fixture.declare(&[("db", with_volume())]);
    fixture.run();
    assert_eq!(fixture.node_of("db-0"), Some(3), "the volumes on node 3 were written last");
    let found = Volumes { since: Generation(0), exist: true };
    assert_eq!(fixture.state.volumes_of(&id("db-0")), Some(found));
}

#[test]
fn deleted_volumes_are_forgotten_and_retained_volumes_block_node_removal() {
    let (mut fixture, home) = running();
    undeclare(&mut fixture);
    let remove = |abandon_volumes| Command::RemoveNode { node: NodeId(home), dead: false, abandon_volumes };
    assert_refused(&fixture.propose(remove(false)), &["the volumes of db-0", "--abandon-volumes"]);
    let mut removed = fixture.clone();
    assert_eq!(removed.propose(remove(true)), Reply::Done);
    assert_eq!(removed.state.retained_volumes(&id("db-0")), None);
    report(&mut fixture, home, &[]);
    assert_eq!(fixture.state.retained_volumes(&id("db-0")), None);
    assert_eq!(fixture.propose(remove(false)), Reply::Done);
}

#[test]
fn a_finished_instance_stays_finished_when_its_node_is_drained() {
    let spec = |name: &str| VmSpec { restart: blixard_model::types::RestartPolicy::OnFailure, ..vm(name, 1) };
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", spec("web"))]);
    fixture.run();
    fixture.report("web-0", InstancePhase::Ended(Exit::Exited(0)));
    let node = fixture.node_of("web-0").unwrap();
    let availability = blixard_model::types::Availability::Draining;
    fixture.propose(Command::SetAvailability { node: NodeId(node), availability, abandon_volumes: false });
    fixture.settle();
    fixture.report("web-0", InstancePhase::Stopped);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), None);
    assert!(fixture.state.instances()[&id("web-0")].final_exit(&id("web-0"), &spec("web")).is_some());
    fixture.declare(&[("web", spec("other"))]);
    fixture.settle();
    assert!(fixture.node_of("web-0").is_some(), "another runner is another VM");
}

#[test]
fn a_new_size_or_backup_is_reported() {
    let (fixture, home) = running();
    let node = NodeId(home);
    let known = fixture.state.directories_on(node)[0].clone();
    assert_eq!(report_volumes(node, &fixture.state, std::slice::from_ref(&known)), None);
    for found in
        [VolumeDirectory { size_mib: 5, ..known.clone() }, VolumeDirectory { backed_up: Timestamp(5), ..known }]
    {
        let directories = vec![found];
        let report = report_volumes(node, &fixture.state, &directories);
        assert_eq!(report, Some(Command::ReportVolumes { node, directories }));
    }
}

#[test]
fn volumes_are_undeclared_until_they_are_declared_again_or_deleted() {
    let (mut fixture, home) = running();
    assert_eq!(fixture.state.undeclared_volumes().count(), 0);
    undeclare(&mut fixture);
    assert_eq!(fixture.state.undeclared_volumes().collect::<Vec<_>>(), [(&id("db-0"), NodeId(home))]);
    fixture.declare(&[("db", with_volume())]);
    assert_eq!(fixture.state.undeclared_volumes().count(), 0);

    let (mut fixture, home) = running();
    undeclare(&mut fixture);
    report(&mut fixture, home, &[]);
    assert_eq!(fixture.state.undeclared_volumes().count(), 0);
}
