//! Compatibility with the volumes, snapshots and backups of every release, and with the run directories of the previous one.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_host::backup::catalog::BackupMetadata;
use blixard_host::backup::targets::BackupStore as _;
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_host::confinement::Gap;
use blixard_host::guest_monitor::guest_io::IoRecord;
use blixard_host::guest_monitor::image::ImageFault;
use blixard_host::net::exchange;
use blixard_host::run_dir::{self, InstalledVm, RunDir, RunRecord};
use blixard_host::runner::Runner;
use blixard_host::runner::data_directories::DataDirectory;
use blixard_host::trial::{self, SandboxPlan, SandboxReport, Symptom, Test};
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::backup_history::{BackupSchedule, LatestBackup};
use blixard_host::volumes::note::Note;
use blixard_host::volumes::progress::VolumeProgress;
use blixard_host::{migration, relay};
use blixard_model::command::InstancePhase;
use blixard_model::network;
use blixard_model::types::{InstanceId, Timestamp};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tempfile::{NamedTempFile, TempDir};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixListener;

/// Returns the fixture directory of each release from this feature level on.
fn releases_since(level: u8) -> impl Iterator<Item = PathBuf> {
    (level..=11).map(|level| Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../tests/released/{level}")))
}

/// Returns a fixture of the previous release, the only one whose programs can still be running.
fn previous_release(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/released/11").join(path)
}

fn mail() -> InstanceId {
    "mail-0".parse().unwrap()
}

fn unpack(archive: &Path) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let mut tar = Command::new("tar");
    tar.args(["--no-same-owner", "-xzf"]).arg(archive);
    assert!(tar.current_dir(&directory).status().unwrap().success());
    directory
}

/// Returns whether `now` differs from `released` only by additional fields.
fn extends(now: &Value, released: &Value) -> bool {
    match (now, released) {
        (Value::Object(now), Value::Object(released)) => {
            released.iter().all(|(name, value)| now.get(name).is_some_and(|now| extends(now, value)))
        }
        (Value::Array(now), Value::Array(released)) => {
            now.len() == released.len() && now.iter().zip(released).all(|(now, value)| extends(now, value))
        }
        _ => now == released,
    }
}

/// Asserts that a file is read, and written again with all of its fields: a released process may be the next reader.
#[track_caller]
fn assert_round_trip<T: Serialize + DeserializeOwned>(path: &Path) {
    let released: Value = run_dir::read(path).unwrap().unwrap_or_else(|| panic!("no {}", path.display()));
    assert_keeps_fields::<T>(&released, &path.display().to_string());
}

#[track_caller]
fn assert_keeps_fields<T: Serialize + DeserializeOwned>(released: &Value, source: &str) {
    let read = T::deserialize(released).unwrap_or_else(|error| panic!("{source}: {error}"));
    let now = serde_json::to_value(read).unwrap();
    assert!(extends(&now, released), "{source}\nwas {released}\nnow {now}");
}

#[test]
fn released_volumes_are_found_with_their_notes() {
    for release in releases_since(7) {
        let directory = unpack(&release.join("primary.tar.gz"));
        assert_round_trip::<Note>(&directory.path().join("vms/.volumes/mail-0.json"));
        let found = VolumeDir::new(directory.path()).find(&BackupSchedule::default(), Timestamp(0)).unwrap();
        let mail = found.iter().find(|volumes| volumes.name == "mail-0").unwrap();
        assert_eq!((mail.since.0, mail.size_mib), (1, 32));
    }
}

#[test]
fn a_released_snapshot_and_backup_pass_their_checksums_and_have_the_volumes_data() {
    for release in releases_since(7) {
        let directory = unpack(&release.join("primary.tar.gz"));
        let volumes = VolumeDir::new(directory.path());
        for store in [
            DirectoryStore::snapshots(&volumes, &mail()),
            DirectoryStore::backups(&directory.path().join("backup"), &mail()),
        ] {
            let catalog = store.catalog(&VolumeProgress::default()).unwrap();
            let backup = catalog.choose(None, &BTreeSet::new(), None).unwrap();
            assert_round_trip::<BackupMetadata>(&Path::new(&store.location_of(backup.name)).join("backup.json"));
            assert_eq!(backup.metadata.volume_ids(), volumes.read_note("mail-0").unwrap().ids());
            assert_eq!(backup.metadata.checksums.len(), 2);
            for image in ["disk0.img", "disk1.img"] {
                let restored = NamedTempFile::new().unwrap();
                store.read(backup, image, Some(restored.as_file()), &VolumeProgress::default()).unwrap();
                assert!(
                    fs::read(&restored).unwrap() == fs::read(volumes.path("mail-0").join(image)).unwrap(),
                    "{image}"
                );
            }
        }
    }
}

#[test]
fn released_incremental_backups_pass_their_checksums_and_keep_their_metadata() {
    let first = vec![b'B'; 16 << 20];
    let mut second = first.clone();
    second[..1 << 20].fill(b'C');
    for release in releases_since(10) {
        let directory = unpack(&release.join("incremental.tar.gz"));
        let store = DirectoryStore::backups(&directory.path().join("incremental"), &mail());
        let catalog = store.catalog(&VolumeProgress::default()).unwrap();
        assert_eq!(catalog.backups().count(), 2);
        for (backup, expected) in catalog.backups().zip([&first, &second]) {
            let restored = NamedTempFile::new().unwrap();
            store.read(backup, "disk0.img", Some(restored.as_file()), &VolumeProgress::default()).unwrap();
            assert!(fs::read(&restored).unwrap() == *expected, "{}", backup.name);
            store.read(backup, "disk1.img", None, &VolumeProgress::default()).unwrap();

            // This includes the image name for which older releases refuse the backup.
            let path = Path::new(&store.location_of(backup.name)).join("backup.json");
            let written = serde_json::from_slice(&backup.metadata.to_json()).unwrap();
            assert!(extends(&written, &run_dir::read(&path).unwrap().unwrap()), "{written}");
        }
    }
}

#[test]
fn a_released_note_keeps_its_orderly_stop_and_its_boot_test() {
    for release in releases_since(10) {
        assert_round_trip::<Note>(&release.join("stopped/note.json"));
    }
}

/// No recorded host has disks that take turns.
#[test]
fn the_absent_backups_of_level_11_keep_their_field() {
    let latest = json!({ "name": "b", "sequence": 2, "vanished": null, "absent": ["a"] });
    assert_keeps_fields::<LatestBackup>(&latest, "the latest backup");
}

#[test]
fn the_files_of_released_run_directories_keep_their_paths_and_fields() {
    let source = RunDir::new(previous_release("run/source"));
    let target = RunDir::new(previous_release("run/target"));
    for host in [&source, &target] {
        assert_round_trip::<InstalledVm>(&host.vm(&mail()));
        assert_round_trip::<RunRecord>(&host.vm_run(&mail()).run());
        assert_round_trip::<relay::OrdersFile>(&host.relay_orders());
        assert_round_trip::<migration::MigrationStatus>(&host.migration_status(&mail()));
    }
    assert_round_trip::<relay::ReplicationStatus>(&source.relay_status(&mail()));
    assert_round_trip::<migration::MigrationHold>(&target.vm_hold(&mail()));
    assert_eq!(source.relay_primaries(), [mail()]);
}

/// An unreadable list counts as empty, which would hide a gap from `blixard doctor`.
#[test]
fn the_released_files_of_confinement_keep_their_paths_and_fields() {
    let host = RunDir::new(previous_release("run/network"));
    for instance in ["router-0", "shop-0"].map(|name| name.parse().unwrap()) {
        assert_round_trip::<Vec<Gap>>(&host.vm_gaps(&instance));
    }
}

/// No recorded VM has a gap.
#[test]
fn the_gaps_of_level_11_keep_their_names() {
    let gaps = json!([
        { "files": "why" },
        "processes",
        "signals",
        "taps",
        { "unknown-paths": "no-script" },
        { "unknown-paths": { "program": "curl" } },
        { "unknown-paths": { "text": "$HOME" } },
        { "unknown-paths": { "format": "data.qcow2" } },
        { "unknown-paths": { "late": "/run/late" } },
        { "unknown-paths": "too-many" },
        { "directory": "/srv" },
        "unresponsive",
        "user-networking",
    ]);
    assert_keeps_fields::<Vec<Gap>>(&gaps, "all gaps");
}

/// An update compares the list of the running system, which an earlier release may have built.
#[test]
fn the_data_directories_of_a_runner_of_level_11_are_read() {
    let runner = tempfile::tempdir().unwrap();
    let list = r#"#: directory {"configured":true,"path":"/var/lib/db","persistent":true,"unit":"db.service"}"#;
    run_dir::write_bytes(&runner.path().join("bin/blixard-data-directories"), list.as_bytes()).unwrap();
    let listed = Runner::new(runner.path()).data_directories().unwrap();
    let [DataDirectory { unit, path, persistent: true, configured: true, .. }] = &listed[..] else {
        panic!("{listed:?}")
    };
    assert_eq!([unit, path], ["db.service", "/var/lib/db"]);
}

#[test]
fn the_disk_io_of_a_released_guest_monitor_is_read() {
    assert_round_trip::<IoRecord>(&RunDir::new(previous_release("run/source")).vm_disk_io(&mail()));
}

#[test]
fn the_released_files_of_networks_services_and_firewalls_keep_their_paths_and_fields() {
    let assert_network_files = |path: PathBuf| {
        let files = RunDir::new(path);
        assert_round_trip::<network::Directory>(&files.network_directory());
        assert_round_trip::<exchange::NetworkStatus>(&files.network_status());
    };
    assert_network_files(previous_release("run/network"));
    assert_network_files(previous_release("run/holder"));
    let host = RunDir::new(previous_release("run/network"));
    for instance in ["router-0", "shop-0"] {
        assert_round_trip::<InstalledVm>(&host.vm(&instance.parse().unwrap()));
    }
    assert_network_files(previous_release("run/provider"));
}

/// No recorded host has these faults.
#[test]
fn the_network_faults_of_level_11_keep_their_fields() {
    let status = json!({
        "dns_error": "why",
        "failed_probes": ["10.80.0.2:80"],
        "address_conflicts": { "192.168.1.80": "02:00:00:00:00:01" },
        "firewalls": { "overflowing": ["shop"] },
    });
    assert_keeps_fields::<exchange::NetworkStatus>(&status, "a status");
}

#[test]
fn the_released_files_of_a_guest_from_a_disk_image_keep_their_paths_and_fields() {
    let seeded: InstanceId = "seeded-0".parse().unwrap();
    let host = RunDir::new(previous_release("run/image"));
    assert_round_trip::<InstalledVm>(&host.vm(&seeded));
    assert_round_trip::<InstancePhase>(&host.vm_readiness(&seeded));
    assert_round_trip::<Vec<ImageFault>>(&host.vm_image_faults(&seeded));
}

/// A job outlives a switch, and then starts a sandbox of another release.
#[test]
fn the_released_messages_of_a_test_copy_keep_their_fields() {
    for messages in ["trial", "boot-test"].map(previous_release) {
        assert_round_trip::<SandboxPlan>(&messages.join("plan.json"));
        for line in fs::read_to_string(messages.join("reports.jsonl")).unwrap().lines() {
            assert_keeps_fields::<SandboxReport>(&serde_json::from_str(line).unwrap(), "a recorded report");
        }
    }
    let failure = json!({ "reason": "why", "units": ["db.service"], "log": ["a line"] });
    let unrecorded =
        json!(["Unchecked", { "Waiting": "why" }, { "Unready": failure }, { "Exited": failure }, { "Aborted": "why" }]);
    assert_keeps_fields::<Vec<SandboxReport>>(&unrecorded, "the reports of a copy that does not become ready");
}

/// The recorded boot test passes, and has nothing to excuse or migrate.
#[test]
fn the_messages_of_a_rehearsal_of_level_11_keep_their_fields() {
    let directory = json!({ "unit": "db.service", "path": "/db/17", "visible_at": "/db/17", "successors": ["/db/18"] });
    let test = json!({
        "excused_units": ["acme.service"],
        "grace": { "secs": 5, "nanos": 0 },
        "replaced_directories": [directory],
    });
    assert_keeps_fields::<Test>(&test, "a test");

    let failure = json!({ "reason": "why", "symptom": "Stuck", "detail": "a line", "units": [], "log": [] });
    let reports =
        json!([{ "ReadyDespite": ["acme.service"] }, { "NotShutDown": "kernel-panic" }, { "Exited": failure }]);
    assert_keeps_fields::<Vec<SandboxReport>>(&reports, "the reports of a rehearsal");

    let symptoms = json!([
        "NoStart",
        { "Exit": { "status": 256, "cause": "kernel-panic" } },
        "OutOfMemory",
        "Stuck",
        { "Check": "NoResponse" },
        { "Check": "InvalidResponse" },
        { "Check": { "HttpStatus": 500 } },
        { "Check": { "ExitStatus": 1 } },
        { "Check": "Units" },
        "DataLeftBehind",
    ]);
    assert_keeps_fields::<Vec<Symptom>>(&symptoms, "all symptoms");
}

#[tokio::test]
async fn the_agent_attaches_to_a_sandbox_of_level_11() {
    let directory = tempfile::tempdir().unwrap();
    let run_dir = RunDir::new(directory.path());
    let name = "db-0.0a1b".parse().unwrap();
    let files = directory.path().join("volume-jobs/db-0.0a1b.trial");
    run_dir::write_bytes(&files.join("login"), b"key").unwrap();
    assert_eq!(trial::login_key(&run_dir, &name).unwrap(), "key");

    let listener = UnixListener::bind(files.join("attach.sock")).unwrap();
    let sandbox = tokio::spawn(async move {
        let (mut agent, _) = listener.accept().await.unwrap();
        let port = agent.read_u16().await.unwrap();
        agent.write_all(b"\n").await.unwrap();
        port
    });
    trial::attach(&run_dir, &name, 22).await.unwrap();
    assert_eq!(sandbox.await.unwrap(), 22);
}
