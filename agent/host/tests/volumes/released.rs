//! Compatibility with the volumes, snapshots, backups and run directories of the releases with feature levels 7 to 9.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_core::command::InstancePhase;
use blixard_core::network;
use blixard_core::types::{InstanceId, Timestamp};
use blixard_host::backup::catalog::BackupMetadata;
use blixard_host::backup::targets::Store as _;
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_host::guest_monitor::guest_io::IoRecord;
use blixard_host::guest_monitor::image::ImageFault;
use blixard_host::net::exchange;
use blixard_host::run_dir::{self, InstalledVm, RunDir, RunRecord};
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::backup_history::BackupSchedule;
use blixard_host::volumes::note::Note;
use blixard_host::volumes::progress::Progress;
use blixard_host::{migration, relay};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tempfile::{NamedTempFile, TempDir};

fn releases() -> [PathBuf; 3] {
    ["7", "8", "9"].map(|level| Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/released").join(level))
}

fn mail() -> InstanceId {
    "mail-0".parse().unwrap()
}

/// Returns a data directory with the primary's volumes, and with its backups in `backup`.
fn unpack_primary(release: &Path) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let mut tar = Command::new("tar");
    tar.args(["--no-same-owner", "-xzf"]).arg(release.join("primary.tar.gz"));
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
    let now = serde_json::to_value(run_dir::read::<T>(path).unwrap()).unwrap();
    assert!(extends(&now, &released), "{}\nwas {released}\nnow {now}", path.display());
}

#[test]
fn released_volumes_are_found_with_their_notes() {
    for release in releases() {
        let directory = unpack_primary(&release);
        assert_round_trip::<Note>(&directory.path().join("vms/.volumes/mail-0.json"));
        let found = VolumeDir::new(directory.path()).find(&BackupSchedule::default(), Timestamp(0)).unwrap();
        let mail = found.iter().find(|volumes| volumes.name == "mail-0").unwrap();
        assert_eq!((mail.since.0, mail.size_mib), (1, 32));
    }
}

#[test]
fn a_released_snapshot_and_backup_pass_their_checksums_and_have_the_volumes_data() {
    for release in releases() {
        let directory = unpack_primary(&release);
        let volumes = VolumeDir::new(directory.path());
        for store in [
            DirectoryStore::snapshots(&volumes, &mail()),
            DirectoryStore::backups(&directory.path().join("backup"), &mail()),
        ] {
            let catalog = store.catalog(&Progress::default()).unwrap();
            let backup = catalog.choose(None, &BTreeSet::new(), None).unwrap();
            assert_round_trip::<BackupMetadata>(&Path::new(&store.location_of(backup.name)).join("backup.json"));
            assert_eq!(backup.metadata.volume_ids(), volumes.read_note("mail-0").unwrap().ids());
            assert_eq!(backup.metadata.checksums.len(), 2);
            for image in ["disk0.img", "disk1.img"] {
                let restored = NamedTempFile::new().unwrap();
                store.read(backup, image, Some(restored.as_file()), &Progress::default()).unwrap();
                assert!(
                    fs::read(&restored).unwrap() == fs::read(volumes.path("mail-0").join(image)).unwrap(),
                    "{image}"
                );
            }
        }
    }
}

#[test]
fn the_files_of_released_run_directories_keep_their_paths_and_fields() {
    for release in releases() {
        let source = RunDir::new(release.join("run/source"));
        let target = RunDir::new(release.join("run/target"));
        for host in [&source, &target] {
            assert_round_trip::<InstalledVm>(&host.vm(&mail()));
            assert_round_trip::<RunRecord>(&host.vm_run(&mail()).run());
            assert_round_trip::<relay::OrdersFile>(&host.relay_orders());
            assert_round_trip::<migration::Status>(&host.migration_status(&mail()));
        }
        assert_round_trip::<relay::Status>(&source.relay_status(&mail()));
        assert_round_trip::<migration::MigrationHold>(&target.vm_hold(&mail()));
        assert_eq!(source.relay_primaries(), [mail()]);
    }
}

#[test]
fn the_disk_io_of_a_released_guest_monitor_is_read() {
    let [_, since_level_8 @ ..] = releases();
    for release in since_level_8 {
        assert_round_trip::<IoRecord>(&RunDir::new(release.join("run/source")).vm_disk_io(&mail()));
    }
}

#[test]
fn the_released_files_of_networks_services_and_firewalls_keep_their_paths_and_fields() {
    let [_, _, level_9] = releases();
    let host = RunDir::new(level_9.join("run/network"));
    let holder = RunDir::new(level_9.join("run/holder"));
    for files in [&host, &holder] {
        assert_round_trip::<network::Directory>(&files.network_directory());
        assert_round_trip::<exchange::Status>(&files.network_status());
    }
    for instance in ["router-0", "shop-0"] {
        assert_round_trip::<InstalledVm>(&host.vm(&instance.parse().unwrap()));
    }
}

#[test]
fn the_released_files_of_a_guest_from_a_disk_image_keep_their_paths_and_fields() {
    let [_, _, level_9] = releases();
    let host = RunDir::new(level_9.join("run/image"));
    let seeded: InstanceId = "seeded-0".parse().unwrap();
    assert_round_trip::<InstalledVm>(&host.vm(&seeded));
    assert_round_trip::<InstancePhase>(&host.vm_readiness(&seeded));
    assert_round_trip::<Vec<ImageFault>>(&host.vm_image_faults(&seeded));
}
