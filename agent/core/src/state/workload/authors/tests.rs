use blixard_model::author::Revision;
use blixard_model::command::{InstancePhase, ManifestOrigin, ManifestReply, Reply};
use blixard_model::manifest::{AdoptionPolicy, Manifest, UpdatePolicy};
use blixard_model::runner_history::ChoiceNumber;
use blixard_model::types::{Level, NodeId};

use super::*;
use crate::state::StateTable;
use crate::state::tests::{Fixture, id, manifest, vm};

fn web(version: u32) -> VmSpec {
    vm(&format!("web{version}"), 2)
}

fn versions(web_version: u32, db_version: u32) -> Manifest {
    manifest(&[("web", web(web_version)), ("db", vm(&format!("db{db_version}"), 1))])
}

fn by(person: &str, revision: &str) -> Author {
    Author { revision: Revision::parse(revision), ..Author::named(person) }
}

fn only(vm: &str, author: Author) -> Author {
    Author { vms: [vm.parse().unwrap()].into(), ..author }
}

/// Uploads a manifest, and offers it after a switch of `node`.
fn offer(fixture: &mut Fixture, node: u64, manifest: &Manifest, author: Author) -> ManifestReply {
    let hash = manifest.hash();
    let number = ChoiceNumber::default();
    let from = ManifestOrigin::Host { node: NodeId(node), activated: true, authority: false, carried: 0, number };
    let offer = Command::OfferManifestHash { hash, from, author };

    let mut reply = fixture.propose(offer.clone());
    if reply.awaits_manifest_content() {
        let bytes = format::encode_row(manifest);
        fixture.propose(Command::ListManifestParts { hash, parts: vec![Hash::of(&bytes)], level: Level::OLDEST });
        fixture.propose(Command::PutManifestPart { hash, bytes });
        reply = fixture.propose(offer);
    }
    let Reply::Manifest { result, .. } = reply else { panic!("{reply:?}") };
    result
}

/// Deploys only `web`, at the revision `revision`.
fn deploy(fixture: &mut Fixture, spec: VmSpec, revision: &str) {
    assert_eq!(offer(fixture, 1, &manifest(&[("web", spec)]), by("ann", revision)), ManifestReply::Applied);
}

fn finish_rollout(fixture: &mut Fixture) {
    for _ in 0..5 {
        fixture.run();
    }
}

fn running(spec: VmSpec) -> Fixture {
    let mut fixture = Fixture::of_nodes(3);
    deploy(&mut fixture, spec, "a");
    finish_rollout(&mut fixture);
    fixture
}

fn record(fixture: &Fixture, vm: &str) -> ReleaseRecord {
    fixture.state.release_record(&vm.parse().unwrap()).unwrap()
}

fn revision(release: &Release) -> String {
    release.revision.as_ref().map_or_else(|| "unknown".to_owned(), ToString::to_string)
}

/// Returns the declared releases of `web` and `db`.
fn declared(fixture: &Fixture) -> [String; 2] {
    ["web", "db"].map(|vm| {
        let record = record(fixture, vm);
        format!("{} {}", revision(record.declared()), record.declared().person).trim_end().to_owned()
    })
}

/// Returns the revision that each replica of `web` runs.
fn runs(fixture: &Fixture) -> [String; 2] {
    let record = record(fixture, "web");
    let spec = fixture.state.vm(&"web".parse().unwrap()).unwrap().spec;
    ["web-0", "web-1"].map(|instance| match fixture.state.other_release(&id(instance), &spec, &record) {
        Some(OtherRelease::Recorded(release)) => revision(&release),
        Some(OtherRelease::Unknown) => "unknown".to_owned(),
        None => revision(record.declared()),
    })
}

fn set_level(fixture: &mut Fixture, level: Level) {
    fixture.state.cluster.as_mut().unwrap().level = level;
    fixture
        .store_changes(fixture.state.all_rows().into_iter().filter(|row| row.table == StateTable::Cluster).collect());
}

fn roll_back(fixture: &mut Fixture) {
    assert_eq!(fixture.propose(Command::ControlRollout { vm: "web".parse().unwrap(), back: true }), Reply::Done);
    finish_rollout(fixture);
}

#[test]
fn a_record_changes_only_with_its_declaration() {
    let mut fixture = Fixture::of_nodes(3);
    offer(&mut fixture, 1, &versions(1, 1), by("ann", "a"));
    finish_rollout(&mut fixture);

    let before = fixture.state.clone();
    assert_eq!(offer(&mut fixture, 2, &versions(1, 1), by("bob", "b")), ManifestReply::Equal);
    assert_eq!(fixture.state, before, "a commit that changes no VM changes nothing");

    offer(&mut fixture, 1, &versions(2, 1), by("bob", "c-dirty"));
    fixture.propose(Command::SetVmRunning { name: "db".parse().unwrap(), running: false });
    assert_eq!(declared(&fixture), ["c-dirty bob", "a ann"]);
    assert_eq!(record(&fixture, "db"), before.release_record(&"db".parse().unwrap()).unwrap());

    fixture.declare(&[]);
    assert_eq!(fixture.state.vms_with_releases().count(), 0);
}

#[test]
fn each_replica_has_its_own_release_during_an_update_and_after_a_rollback() {
    let mut fixture = running(web(1));
    deploy(&mut fixture, web(2), "b");
    fixture.settle();
    assert_eq!(runs(&fixture), ["b", "a"]);
    finish_rollout(&mut fixture);
    assert_eq!(runs(&fixture), ["b", "b"]);

    roll_back(&mut fixture);
    assert_eq!(runs(&fixture), ["a", "a"]);
    assert_eq!(revision(record(&fixture, "web").declared()), "b");
}

#[test]
fn an_automatic_rollback_shows_the_release_that_it_has_returned_to() {
    let mut fixture = running(web(1));
    deploy(&mut fixture, web(2), "b");
    fixture.settle();
    fixture.report_exits("web-0", 3);
    assert_eq!(runs(&fixture), ["b", "a"]);
    finish_rollout(&mut fixture);
    assert_eq!(runs(&fixture), ["a", "a"]);
}

#[test]
fn a_guest_whose_update_waits_for_disk_space_keeps_its_release() {
    let mut fixture = running(web(1));
    deploy(&mut fixture, web(2), "b");
    fixture.settle();
    fixture.report("web-0", InstancePhase::Paused);

    let Some(LogEntry { command: Command::Report { node, mut vms, tasks }, .. }) = fixture.log.last().cloned() else {
        panic!("the last entry is the report");
    };
    vms[0].message = "the disk is full".to_owned();
    fixture.propose(Command::Report { node, vms, tasks });
    assert_eq!(runs(&fixture), ["a", "a"]);
}

#[test]
fn a_waiting_update_shows_the_running_release_after_many_changes_that_keep_the_runner() {
    let with_memory = |memory_mib| VmSpec { memory_mib, update_policy: Some(UpdatePolicy::Manual), ..web(1) };
    let mut fixture = running(with_memory(100));
    for memory_mib in 101..120 {
        deploy(&mut fixture, with_memory(memory_mib), &format!("v{memory_mib}"));
        fixture.run();
        assert_eq!(runs(&fixture), ["a", "a"]);
    }
    assert_eq!(record(&fixture, "web").replaced.len(), RECENT_RELEASES + 1);
}

#[test]
fn the_target_of_a_rollback_outlasts_changes_that_restart_nothing() {
    let mut fixture = running(web(1));
    for priority in 0..10_u16 {
        deploy(&mut fixture, VmSpec { priority: priority.try_into().unwrap(), ..web(2) }, &format!("v{priority}"));
        finish_rollout(&mut fixture);
        assert_eq!(runs(&fixture), [format!("v{priority}"), format!("v{priority}")]);
    }
    roll_back(&mut fixture);
    assert_eq!(runs(&fixture), ["a", "a"]);
}

#[test]
fn a_manifest_rollback_does_not_give_one_vm_the_revision_of_another() {
    let mut fixture = Fixture::of_nodes(3);
    offer(&mut fixture, 1, &versions(1, 1), by("ann", "a"));
    offer(&mut fixture, 1, &versions(1, 2), only("db", by("ann", "b")));
    offer(&mut fixture, 1, &versions(2, 2), only("web", by("bob", "c")));
    offer(&mut fixture, 1, &versions(3, 3), by("ann", "d"));

    fixture.propose(Command::RollBackManifest { from: "test".to_owned() });
    assert_eq!(declared(&fixture), ["c", "b"]);

    offer(&mut fixture, 1, &versions(4, 4), only("web", by("bob", "e")));
    assert_eq!(declared(&fixture), ["e bob", "unknown bob"]);
}

#[test]
fn a_pending_manifest_keeps_its_author_until_it_is_adopted_or_accepted() {
    let adopted_by_most = |version| {
        let mut manifest = versions(version, 1);
        manifest.cluster.adopt = AdoptionPolicy::MostHosts;
        manifest
    };
    let mut fixture = Fixture::of_nodes(3);
    offer(&mut fixture, 1, &adopted_by_most(1), by("ann", "a"));

    assert_eq!(offer(&mut fixture, 1, &adopted_by_most(2), by("bob", "b")), ManifestReply::Held);
    assert_eq!(declared(&fixture), ["a ann", "a ann"]);
    assert_eq!(offer(&mut fixture, 2, &adopted_by_most(2), Author::default()), ManifestReply::Applied);
    assert_eq!(declared(&fixture), ["b bob", "a ann"]);

    offer(&mut fixture, 1, &adopted_by_most(3), by("eve", "c"));
    fixture.propose(Command::AcceptManifest { node: NodeId(1) });
    assert_eq!(declared(&fixture), ["c eve", "a ann"]);

    assert_eq!(offer(&mut fixture, 3, &adopted_by_most(1), Author::named("ann")), ManifestReply::Held);
    fixture.propose(Command::AcceptManifest { node: NodeId(3) });
    assert_eq!(declared(&fixture), ["a", "a ann"], "ann has not asked to go back");
}

#[test]
fn nothing_is_recorded_below_level_12_and_a_release_from_then_stays_unknown() {
    let mut fixture = Fixture::of_nodes(3);
    set_level(&mut fixture, Level(11));
    fixture.declare(&[("web", web(1))]);
    finish_rollout(&mut fixture);
    assert_eq!(fixture.state.vms_with_releases().count(), 0);

    set_level(&mut fixture, AUTHORS_SINCE);
    deploy(&mut fixture, web(2), "b");
    assert_eq!(runs(&fixture), ["unknown", "unknown"]);
}

#[test]
fn a_record_stays_small() {
    let size = |fixture: &Fixture| fixture.rows[&(StateTable::Releases, b"web".to_vec())].len();
    let mut fixture = Fixture::of_nodes(3);
    for version in 0..20 {
        deploy(&mut fixture, web(version), &format!("{version:040}"));
        finish_rollout(&mut fixture);
        assert!(size(&fixture) <= if version == 0 { 64 } else { 256 }, "{} bytes", size(&fixture));
    }
}

#[test]
fn a_digest_is_not_taken_for_the_level_marker_of_its_row() {
    let release = Release { at: Timestamp(1), person: String::new(), revision: None };
    let declared = Declaration { spec: Digest([0xb8, 0, 0, 0, 0, 0]), release };
    let record = ReleaseRecord { replaced: Vec::new(), declared };
    assert_eq!(Packed::of(&record).value(), record);
}
