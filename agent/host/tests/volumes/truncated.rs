//! Images that have become shorter than they were.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;

use blixard_host::backup::restore::RestoreRole;
use blixard_host::run_dir::RunDir;
use blixard_host::runner::declared_volumes::DeclaredVolume;
use blixard_host::volumes::backup_history::BackupSchedule;
use blixard_model::types::Timestamp;

use crate::host::{Host, new_host, text_of};
use crate::partial::back_up;

const MIB: u64 = 1 << 20;
const NONE: [&str; 0] = [];

fn set_len(host: &Host, image: &str, bytes: u64) {
    File::options().write(true).open(host.path(image)).unwrap().set_len(bytes).unwrap();
}

/// Gives the host a small `logs.img` and an `image` of 4 MiB, and returns the name of their backup.
fn set_up(host: &Host, image: &str) -> String {
    host.write("logs.img", "monday");
    host.write(image, "monday");
    set_len(host, image, 4 * MIB);
    back_up(host, &mut host.store(), 1).0
}

fn declare(host: &Host, data: DeclaredVolume) {
    let declared = vec![DeclaredVolume { image: "data.img".to_owned(), ..data }];
    host.volumes.update_note("db-0", |note| note.declared = Some(declared)).unwrap();
}

/// Makes a backup that keeps only one, and returns the volumes that it lacks. The status must report the same ones.
fn lacking(host: &Host) -> Vec<String> {
    let reported = host.volumes.read_note("db-0").unwrap().missing_images(&host.path(""));
    let (_, lacking) = back_up(host, &mut host.store(), 1);
    assert_eq!(Vec::from_iter(reported), lacking);
    lacking
}

#[test]
fn a_truncated_image_fails_backups_until_it_is_restored() {
    let (_dir, host) = new_host();
    let complete = set_up(&host, "data.img");
    set_len(&host, "data.img", 1024);
    assert_eq!(lacking(&host), ["data.img"]);
    // A guest's write extends the file again.
    set_len(&host, "data.img", 3 * MIB);
    assert_eq!(lacking(&host), ["data.img"]);
    let names = host.names(&host.store());
    assert_eq!((names.len(), &names[0]), (3, &complete));

    host.restore(Some(&names[2])).unwrap();
    assert_eq!(lacking(&host), ["data.img"], "a restore of the other volume repairs nothing");
    host.restore(Some(&complete)).unwrap();
    assert_eq!(text_of(&host.path("data.img")), "monday");
    assert_eq!(lacking(&host), NONE);
    assert_eq!(host.names(&host.store()).len(), 1);
}

#[test]
fn the_last_backup_from_before_a_truncation_stays_after_the_image_is_extended() {
    for bytes in [0, 1024] {
        let (_dir, host) = new_host();
        let complete = set_up(&host, "data.img");
        set_len(&host, "data.img", bytes);
        host.volumes.find(&BackupSchedule::default(), Timestamp(1)).unwrap();
        set_len(&host, "data.img", 4 * MIB);
        for _ in 0..2 {
            assert_eq!(lacking(&host), NONE);
        }
        let names = host.names(&host.store());
        assert_eq!((names.len(), &names[0]), (2, &complete));
    }
}

#[test]
fn a_truncation_is_not_forgotten_by_a_snapshot_a_move_or_an_undone_restore() {
    let (_dir, host) = new_host();
    let complete = set_up(&host, "data.img");
    set_len(&host, "data.img", MIB);
    let snapshot = host.operation().snapshot(None).unwrap();
    assert!(snapshot.warnings.iter().any(|warning| warning.contains("truncated")), "{snapshot:?}");
    assert_eq!(Vec::from_iter(snapshot.entry.metadata.unwrap().images.into_keys()), ["logs.img"]);

    let (_other_dir, other) = new_host();
    let copy = other.volumes.standby_images(&other.instance);
    fs::create_dir_all(&copy).unwrap();
    for image in ["data.img", "logs.img"] {
        fs::copy(host.path(image), copy.join(image)).unwrap();
    }
    let note = host.volumes.read_note("db-0").unwrap();
    other.volumes.install_copy(&other.instance, &copy, &note, &Host::owner()).unwrap();
    assert_eq!(lacking(&other), ["data.img"]);

    host.restore(Some(&complete)).unwrap();
    let _staged = host.operation().stage_set_aside("db-0.given-up-1", RestoreRole::Own, &Host::owner()).unwrap();
    host.operation().replace_stopped(&RunDir::new(host.root.join("run"))).unwrap().unwrap();
    assert_eq!(lacking(&host), ["data.img"]);
}

#[test]
fn a_restored_or_replaced_image_may_be_smaller() {
    let (_dir, host) = new_host();
    let small = set_up(&host, "data.img");
    set_len(&host, "data.img", 8 * MIB);
    back_up(&host, &mut host.store(), 0);
    host.restore(Some(&small)).unwrap();
    assert_eq!(host.path("data.img").metadata().unwrap().size(), 4 * MIB);
    assert_eq!(lacking(&host), NONE);

    fs::write(host.root.join("imported"), [7; 4096]).unwrap();
    fs::rename(host.root.join("imported"), host.path("data.img")).unwrap();
    assert_eq!(lacking(&host), NONE);
}

#[test]
fn an_image_may_await_its_growth_or_be_shrunk_to_its_declared_size() {
    let (_dir, host) = new_host();
    set_up(&host, "data.img");
    for size_mib in [8, 2] {
        declare(&host, DeclaredVolume { size_mib: Some(size_mib), ..<_>::default() });
        assert_eq!(lacking(&host), NONE);
    }
    set_len(&host, "data.img", 2 * MIB);
    assert_eq!(lacking(&host), NONE);
    assert_eq!(host.names(&host.store()).len(), 2, "the last backup of the larger image stays");
    set_len(&host, "data.img", MIB);
    assert_eq!(lacking(&host), ["data.img"]);
}

#[test]
fn a_file_that_is_no_writable_raw_disk_may_shrink() {
    let qcow2 = DeclaredVolume { image_type: Some("qcow2".to_owned()), ..<_>::default() };
    let read_only = DeclaredVolume { read_only: true, ..<_>::default() };
    for (image, declared) in [("data.qcow2", None), ("data.img", Some(qcow2)), ("data.img", Some(read_only))] {
        let (_dir, host) = new_host();
        set_up(&host, image);
        if let Some(declared) = declared {
            declare(&host, declared);
        }
        set_len(&host, image, 2 * MIB);
        assert_eq!(lacking(&host), NONE);
        assert_eq!(host.names(&host.store()).len(), 1);
    }
}

#[test]
fn a_damaged_note_hides_neither_a_missing_nor_a_truncated_image() {
    let (_dir, host) = new_host();
    host.write("gone.img", "monday");
    let complete = set_up(&host, "data.img");
    fs::remove_file(host.path("gone.img")).unwrap();
    set_len(&host, "data.img", 1024);
    for _ in 0..2 {
        fs::write(host.volumes.root().join(".volumes/db-0.json"), "garbage").unwrap();
        host.volumes.find(&BackupSchedule::default(), Timestamp(1)).unwrap();
        assert_eq!(lacking(&host), ["data.img", "gone.img"]);
    }
    assert_eq!(host.names(&host.store())[0], complete);
}
