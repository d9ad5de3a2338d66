//! Golden encoding of level 12: root volumes, advisory checks, and saved files that outlive their instance.

use blixard_model::command::{CheckFinding, Command, Entry, InstancePhase, ManifestOrigin, SavedFiles, VmReport};
use blixard_model::format::level_of;
use blixard_model::manifest::{Manifest, VmSpec};
use blixard_model::types::{Generation, Hypervisor, InstanceId, Level, NodeId};
use blixard_testkit::samples::{TERM, entry, samples};

use super::assert_golden_encoding;

const NODE: NodeId = NodeId(1);

fn plain(name: &str) -> VmSpec {
    let runner = format!("/nix/store/{}-{name}", "c".repeat(32)).parse().unwrap();
    let failover = blixard_model::types::Failover::Manual;
    VmSpec { kvm: false, failover, ..VmSpec::new(vec![runner], "x86_64-linux", Hypervisor::Qemu, 1, 128) }
}

fn checked(name: &str) -> VmSpec {
    VmSpec { ready: Some("exec:blixard-ready".parse().unwrap()), guest_module: true, ..plain(name) }
}

fn manifest(vms: &[(&str, VmSpec)]) -> Manifest {
    Manifest::new(vms.iter().map(|(name, spec)| (name.parse().unwrap(), spec.clone())).collect()).unwrap()
}

fn apply(vms: &[(&str, VmSpec)]) -> Entry {
    entry(Command::OfferManifest { manifest: manifest(vms), from: ManifestOrigin::User("ada".to_owned()) })
}

fn id(name: &str) -> InstanceId {
    name.parse().unwrap()
}

fn place(name: &str) -> Entry {
    Entry {
        decided_in: Some(TERM),
        ..entry(Command::Place { instance: id(name), node: NODE, generation: Generation(1) })
    }
}

fn report(name: &str, phase: InstancePhase, finding: Option<CheckFinding>) -> Entry {
    let report = VmReport {
        instance: id(name),
        generation: Generation(1),
        phase,
        restarts: 0,
        message: String::new(),
        ends: 0,
        last_exit: None,
        mobility: None,
        finding: finding.map(Box::new),
    };
    entry(Command::Report { node: NODE, vms: vec![report], tasks: Vec::new() })
}

#[test]
fn level_12_encoding_is_stable() {
    let db = VmSpec { root_volume: true, disk_mib: 1, ..checked("db") };
    let saved = SavedFiles { number: 1, archive: vec![1, 2, 3], refused_bytes: 0 };
    let added = [
        entry(Command::RaiseLevel { level: Level(12) }),
        apply(&[("db", plain("db")), ("old", plain("old")), ("web", checked("web"))]),
        apply(&[("db", db.clone()), ("old", plain("old")), ("web", checked("web"))]),
        place("db-0"),
        place("old-0"),
        place("web-0"),
        report("db-0", InstancePhase::Running, Some(CheckFinding::Ignored("a.service failed".to_owned()))),
        report("web-0", InstancePhase::Running, None),
        report("web-0", InstancePhase::Unready, Some(CheckFinding::StillServes)),
        entry(Command::SaveFiles { node: NODE, instance: id("old-0"), saved }),
        apply(&[("db", db), ("web", checked("web"))]),
        report("old-0", InstancePhase::Stopped, None),
        entry(Command::DeleteSavedFiles { instance: id("gone-0") }),
    ];
    let is_setup =
        |entry: &Entry| matches!(entry.command, Command::Bootstrap { .. } | Command::RegisterNode { node: NODE, .. });
    let entries: Vec<_> = samples().into_iter().filter(is_setup).take(2).chain(added).collect();
    assert_golden_encoding(include_str!("golden/12.txt"), Level(12), 0, &entries);
}

#[test]
fn a_manifest_with_the_guest_module_or_a_root_volume_waits_for_level_12() {
    let root_volume = VmSpec { root_volume: true, disk_mib: 1, ..plain("db") };
    assert_eq!([checked("db"), root_volume].map(|spec| level_of(&manifest(&[("db", spec)]))), [Level(12); 2]);
}
