//! Backups that lack a volume.

use std::fs;

use blixard_host::backup::targets::BackupStore;
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_host::runner::declared_volumes::DeclaredVolume;
use blixard_host::volumes::backup_history::TargetKind;

use crate::faults::{CALLS, Fault, child_root, run_child, steps};
use crate::host::{DAY_MS, Host, new_host, volumes};

/// Makes the next day's backup, and returns its name and the volumes that it lacks.
pub fn back_up(host: &Host, store: &mut dyn BackupStore, keep: usize) -> (String, Vec<String>) {
    host.now.set(host.now.get() + DAY_MS);
    let entry = host.back_up_to(store, keep).unwrap().entry;
    (entry.name, entry.metadata.unwrap().lacking.into_keys().collect())
}

fn declare(host: &Host, images: &[&str]) {
    let volume = |image: &&str| DeclaredVolume { image: (*image).to_owned(), auto_create: true, ..<_>::default() };
    host.volumes.update_note("db-0", |note| note.declared = Some(images.iter().map(volume).collect())).unwrap();
}

/// Checks retention in a store that has no backups yet.
pub fn assert_partial_backups_displace_none(host: &Host, store: &mut dyn BackupStore) {
    host.write("data.img", "monday");
    host.write("logs.img", "monday");
    let mut expected = vec![back_up(host, store, 0).0, back_up(host, store, 0).0, back_up(host, store, 0).0];

    fs::rename(host.path("logs.img"), host.root.join("away")).unwrap();
    for _ in 0..2 {
        let (name, lacking) = back_up(host, store, 2);
        assert_eq!(lacking, ["logs.img"]);
        expected.push(name);
        assert_eq!(host.names(store), expected, "not even the surplus from before is removed");
    }

    fs::rename(host.root.join("away"), host.path("logs.img")).unwrap();
    expected.push(back_up(host, store, 2).0);
    assert_eq!(host.names(store), expected[2..], "two complete backups stay");
    expected.push(back_up(host, store, 2).0);
    assert_eq!(host.names(store), expected[5..]);
}

#[test]
fn a_partial_backup_removes_none_and_does_not_count_later() {
    for store_of in [DirectoryStore::backups, DirectoryStore::incremental] {
        let (_dir, host) = new_host();
        assert_partial_backups_displace_none(&host, &mut store_of(&host.target(), &host.instance));
    }
}

#[test]
fn a_partial_backup_stays_unfinished_and_postpones_no_deadline() {
    let (_dir, host) = new_host();
    host.configured.set(Some(TargetKind::Directory));
    host.write("logs.img", "monday");
    host.back_up("monday", 0);
    let before = host.volumes.read_note("db-0").unwrap();
    fs::write(host.path("logs.img"), "").unwrap();
    assert_eq!(back_up(&host, &mut host.store(), 0).1, ["logs.img"]);

    let note = host.volumes.read_note("db-0").unwrap();
    assert_eq!(Vec::from_iter(note.missing_images(&host.path(""))), ["logs.img"]);
    assert!(note.backups.unfinished.contains(&TargetKind::Directory));
    assert_eq!((note.backed_up, note.backups.expected_since), (before.backed_up, before.backups.expected_since));
}

#[test]
fn a_partial_backup_is_restored_only_by_name_and_completes_an_earlier_one() {
    let (_dir, host) = new_host();
    host.write("logs.img", "monday");
    let complete = host.back_up("monday", 1);
    fs::remove_file(host.path("logs.img")).unwrap();
    let partial = host.back_up("tuesday", 1);

    let error = host.restore(None).unwrap_err().to_string();
    assert!(error.contains(&format!("{complete} is the last with that volume")), "{error}");
    host.restore(Some(&complete)).unwrap();
    host.restore(Some(&partial)).unwrap();
    assert_eq!(host.contents(), volumes(&[("data.img", "tuesday"), ("logs.img", "monday")]));
    assert_eq!(back_up(&host, &mut host.store(), 1).1, [""; 0]);
}

#[test]
fn no_backup_lacks_a_volume_that_is_new_excluded_renamed_or_no_longer_declared() {
    let (_dir, mut host) = new_host();
    for image in ["data.img", "cache.img", "named.img", "old.img"] {
        host.write(image, "monday");
    }
    declare(&host, &["data.img", "cache.img", "named.img", "new.img"]);
    host.excluded = vec!["cache.img".to_owned()];
    fs::remove_file(host.path("cache.img")).unwrap();
    fs::remove_file(host.path("old.img")).unwrap();
    fs::rename(host.path("named.img"), host.path("renamed.img")).unwrap();
    assert_eq!(back_up(&host, &mut host.store(), 1).1, [""; 0]);
}

#[test]
fn a_volume_that_no_backup_can_contain_must_be_excluded() {
    let (_dir, mut host) = new_host();
    host.write("data.img", "monday");
    declare(&host, &["data.img", "disks/big.img", "/dev/disk/by-id/passed-through"]);
    let (_, lacking) = back_up(&host, &mut host.store(), 1);
    assert_eq!(lacking, ["/dev/disk/by-id/passed-through", "disks/big.img"]);
    host.restore(None).expect("no other backup has more");

    host.excluded = lacking;
    assert_eq!(back_up(&host, &mut host.store(), 1).1, [""; 0]);
}

#[test]
fn a_partial_backup_that_is_killed_or_fills_its_target_removes_none() {
    if let Some(root) = child_root() {
        let host = Host::new(&root);
        std::process::exit(i32::from(host.back_up_to(&mut host.store(), 1).is_err()));
    }
    let run = |calls: &str, fault| {
        // Thousands of syncs would take minutes on a disk.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let host = Host::new(dir.path());
        host.write("logs.img", "monday");
        let complete = [host.back_up("monday", 0), host.back_up("tuesday", 0)];
        fs::remove_file(host.path("logs.img")).unwrap();

        let trace = run_child(dir.path(), calls, fault, None).trace;
        assert!(fault.is_none() || trace.contains("(INJECTED)") || trace.contains("killed by SIGKILL"), "{trace}");
        assert!(host.names(&host.store()).starts_with(&complete), "{calls} {fault:?}");
        assert_eq!(back_up(&host, &mut host.store(), 1).1, ["logs.img"], "{calls} {fault:?}");
        assert!(host.names(&host.store()).starts_with(&complete), "{calls} {fault:?}");
        assert_eq!((host.damage(&host.store()), host.leftovers()), (vec![], vec![]), "{calls} {fault:?}");
        steps(&trace, dir.path())
    };
    let steps = run(CALLS, None);
    assert!(steps.len() >= 5, "{steps:?}");
    for (call, number) in &steps {
        for fault in [Fault::Kill, Fault::NoSpace] {
            run(call, Some((fault, *number)));
        }
    }
}
