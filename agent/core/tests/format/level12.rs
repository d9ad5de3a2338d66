//! Golden encoding of level 12: root volumes, advisory checks, held updates, and saved files that outlive their instance.

use blixard_model::author::{Author, Revision};
use blixard_model::command::{AuditAction, DiskReport, RequestIdentity, User};
use blixard_model::command::{CheckFinding, Command, InstancePhase, LogEntry, ManifestOrigin, SavedFiles, VmReport};
use blixard_model::format::{encode_row, level_of};
use blixard_model::manifest::{Manifest, RestorePoints, VmSpec};
use blixard_model::runner_history::{ChoiceNumber, HoldCause, HoldReport};
use blixard_model::types::{ClientId, Hash, Timestamp, TokenId, UserRole};
use blixard_model::types::{Generation, Hypervisor, InstanceId, Level, NodeId};
use blixard_model::unit::VmUnit;
use blixard_testkit::samples::{TERM, entry, samples};

use super::{assert_golden_encoding, plain_report};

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

fn apply(vms: &[(&str, VmSpec)]) -> LogEntry {
    entry(Command::OfferManifest { manifest: manifest(vms), from: ManifestOrigin::User("ada".to_owned()) })
}

fn id(name: &str) -> InstanceId {
    name.parse().unwrap()
}

fn place(name: &str) -> LogEntry {
    LogEntry {
        decided_in: Some(TERM),
        ..entry(Command::Place { instance: id(name), node: NODE, generation: Generation(1) })
    }
}

fn report(name: &str, phase: InstancePhase, finding: Option<CheckFinding>) -> LogEntry {
    let report = VmReport { finding: finding.map(Box::new), ..plain_report(name, phase) };
    entry(Command::Report { node: NODE, vms: vec![report], tasks: Vec::new() })
}

/// Returns entries that record the author of a manifest, and the creator of a user and of a token.
fn authored() -> Vec<LogEntry> {
    let deployed = manifest(&[("web", plain("web2"))]);
    let hash = deployed.hash();
    let bytes = encode_row(&deployed);
    let vms = ["web".parse().unwrap()].into();
    let author = Author { revision: Revision::parse("3849b1c52e-dirty"), vms, ..Author::default() };
    let offer = Command::OfferManifestHash { hash, from: ManifestOrigin::User("ada".to_owned()), author };
    let user = User {
        role: UserRole::Viewer,
        certificate: Hash::of(b"certificate"),
        password: Hash::of(b"password"),
        expires: Timestamp(9),
        vms: <_>::default(),
        creator: String::new(),
    };

    let commands = [
        offer.clone(),
        Command::ListManifestParts { hash, parts: vec![Hash::of(&bytes)], level: Level::OLDEST },
        Command::PutManifestPart { hash, bytes },
        offer,
        Command::AddUser { name: "bob".parse().unwrap(), user },
        Command::CreateToken { token: TokenId(1), secret: Hash::of(b"secret"), ttl_ms: 60_000, role: None },
    ];
    let mut entries = Vec::new();
    for (sequence, command) in (1..).zip(commands) {
        let action = Some(Box::new(AuditAction { user: "ada".to_owned(), ..AuditAction::default() }));
        let request = RequestIdentity { action, ..RequestIdentity::new(ClientId(12), sequence, 0, 1000) };
        entries.push(LogEntry { request: Some(request), ..entry(command) });
    }
    entries
}

fn hold(name: &str) -> LogEntry {
    let data_runner = plain("newer").runners.remove(0);
    let running = Some(VmUnit::new(id(name), data_runner.clone()));
    let report =
        HoldReport { cause: HoldCause::EarlierRunner, data_runner, data_number: ChoiceNumber(1 << 50), running };
    entry(Command::ReportHold { node: NODE, instance: id(name), generation: Generation(1), report: Box::new(report) })
}

/// Returns entries that recall a start from a node whose disk hangs.
fn recalled() -> Vec<LogEntry> {
    let hang = Command::ReportDisk { node: NODE, report: DiskReport::Hanging { launched: [id("web-0")].into() } };
    let request = Some(RequestIdentity::new(ClientId(13), 1, 0, 1000));
    let place = entry(Command::Place { instance: id("new-0"), node: NODE, generation: Generation(2) });
    vec![
        apply(&[("new", plain("new")), ("web", plain("web2"))]),
        LogEntry { decided_in: Some(TERM), ..place },
        LogEntry { request, ..entry(hang) },
    ]
}

/// Returns entries that declare restore points, and return a VM to a release that the state has never had.
fn rolled_back() -> Vec<LogEntry> {
    let restore_points = Some(RestorePoints { hourly: 3, daily: 2 });
    let store = |name| VmSpec { disk_mib: 1, restore_points, ..plain(name) };
    let request = Some(RequestIdentity::new(ClientId(14), 1, 0, 1000));
    let rollback = Command::RollBackToRelease { vm: "store".parse().unwrap(), release: Box::new(store("store1")) };
    vec![
        apply(&[("store", store("store2"))]),
        apply(&[("store", store("store3"))]),
        LogEntry { request, ..entry(rollback) },
    ]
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
        hold("db-0"),
    ];
    let is_setup = |entry: &LogEntry| {
        matches!(entry.command, Command::Bootstrap { .. } | Command::RegisterNode { node: NODE, .. })
    };
    let setup = samples().into_iter().filter(is_setup).take(2);
    let entries: Vec<_> = setup.chain(added).chain(authored()).chain(recalled()).chain(rolled_back()).collect();
    assert_golden_encoding(include_str!("golden/12.txt"), Level(12), 1, &entries);
}

#[test]
fn a_manifest_with_the_guest_module_or_a_root_volume_waits_for_level_12() {
    let root_volume = VmSpec { root_volume: true, disk_mib: 1, ..plain("db") };
    assert_eq!([checked("db"), root_volume].map(|spec| level_of(&manifest(&[("db", spec)]))), [Level(12); 2]);
}
