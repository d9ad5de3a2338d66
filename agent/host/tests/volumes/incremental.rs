//! Incremental backups in a directory.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::Command;

use blixard_host::backup::capture::bitmaps::PIECE_BYTES;
use blixard_host::backup::catalog::Incremental;
use blixard_host::backup::guest::RunState;
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_host::backup::targets::{BackupStore as _, PieceEncoding};
use blixard_host::backup::verify::BackupSelection;

use crate::faults::{Fault, child_root, run_child};
use crate::host::{DAY_MS, Host, new_host};
use crate::pieces::{assemble, files_of, flip_a_bit, suffixes};
use crate::qemu::{Qemu, SOCKET};

pub fn store(host: &Host) -> DirectoryStore {
    DirectoryStore::incremental(&host.target(), &host.instance)
}

pub fn back_up(host: &Host, keep: usize) -> (String, Incremental) {
    host.now.set(host.now.get() + DAY_MS);
    let made = host.back_up_to(&mut store(host), keep).unwrap();
    assert!(made.warnings.iter().all(|warning| !warning.contains("not removed")), "{made:?}");
    (made.entry.name, made.entry.metadata.unwrap().incremental.unwrap())
}

pub fn volume(host: &Host) -> File {
    File::options().write(true).open(host.path("data.img")).unwrap()
}

/// Starts a guest whose volume of `bytes` has data in its first three pieces.
pub fn boot(host: &Host, bytes: u64) -> Qemu {
    host.write("data.img", "data");
    for number in 1..3 {
        volume(host).write_all_at(b"data", number * PIECE_BYTES).unwrap();
    }
    volume(host).set_len(bytes).unwrap();
    host.state.replace(RunState::Running { qmp_socket: Some(SOCKET.to_owned()) });
    Qemu::start(&host.path(""))
}

fn image(host: &Host, backup: &str) -> PathBuf {
    host.target().join("db-0").join(backup).join("data.img")
}

fn first_piece(host: &Host, backup: &str) -> PathBuf {
    files_of(&image(host, backup)).remove(0)
}

fn corrupt(host: &Host, backup: &str) {
    flip_a_bit(&first_piece(host, backup));
}

fn known_damage(host: &Host) -> Vec<bool> {
    host.operation().list(&store(host)).unwrap().iter().map(|(_, damage)| damage.is_some()).collect()
}

fn has_data(host: &Host, backup: &str, expected: &[u8]) -> bool {
    assemble(&image(host, backup), expected.len()) == expected
}

/// Returns whether a backup has this data, when it is assembled as the manual of release 0.5.0 says.
fn has_raw_data(host: &Host, backup: &str, expected: &[u8]) -> bool {
    let output = host.root.join("assembled");
    File::create(&output).unwrap().set_len(expected.len() as u64).unwrap();
    let script = r#"for piece in $(ls); do dd if="$piece" of="$0" bs=2M seek="$(expr "${piece%-*}" + 0)" conv=notrunc status=none; done"#;
    let status = Command::new("sh").args(["-ec", script]).arg(&output).current_dir(image(host, backup)).status();
    status.unwrap().success() && fs::read(output).unwrap() == expected
}

#[test]
fn only_changes_are_read_and_after_a_restart_only_they_are_stored() {
    let (_dir, host) = new_host();
    let qemu = boot(&host, 500 << 30);
    back_up(&host, 0);
    qemu.state().io("write -q 400G 4k");
    let (_, made) = back_up(&host, 0);
    assert!(made.read_bytes == PIECE_BYTES && (1..4096).contains(&made.stored_bytes), "{made:?}");
    drop(qemu);
    host.write("data.img", "edited");
    let _qemu = Qemu::start(&host.path(""));
    let (_, made) = back_up(&host, 0);
    assert!(made.read_bytes == 4 * PIECE_BYTES && (1..4096).contains(&made.stored_bytes), "{made:?}");
}

#[test]
fn scattered_writes_cost_their_pages_until_a_quarter_of_a_piece_differs() {
    let (_dir, host) = new_host();
    host.write("data.img", "data");
    host.fill("data.img", 0..1, 1);
    volume(&host).set_len(PIECE_BYTES).unwrap();
    back_up(&host, 0);

    let mut page = [0; 4096];
    let mut change = |pages: std::ops::Range<u64>| {
        for number in pages {
            fastrand::Rng::with_seed(number).fill(&mut page);
            volume(&host).write_all_at(&page, number * 3 * 4096).unwrap();
        }
        let (name, made) = back_up(&host, 1);
        assert!(has_data(&host, &name, &fs::read(host.path("data.img")).unwrap()));
        (suffixes(&image(&host, &name)).concat(), made.stored_bytes / 4096)
    };
    assert_eq!(change(0..2), (".base.zst.patch.zst".to_owned(), 2));
    assert_eq!(change(0..0), (".base.zst.patch.zst".to_owned(), 0));
    assert_eq!(change(2..128), (".base.zst.patch.zst".to_owned(), 128));
    assert_eq!(change(128..129).0, ".zst");
    assert_eq!(change(129..130), (".base.zst.patch.zst".to_owned(), 1));
}

#[test]
fn a_few_changed_bytes_in_every_page_need_no_new_base() {
    let (_dir, host) = new_host();
    host.write("data.img", "data");
    host.fill("data.img", 0..2, 1);
    volume(&host).set_len(PIECE_BYTES).unwrap();
    back_up(&host, 0);

    for offset in (0..PIECE_BYTES).step_by(4096) {
        volume(&host).write_all_at(b"a new row", offset).unwrap();
    }
    let (name, made) = back_up(&host, 0);
    assert!(made.stored_bytes < PIECE_BYTES / 7, "{made:?}");
    assert!(has_data(&host, &name, &fs::read(host.path("data.img")).unwrap()));
}

#[test]
fn pieces_stay_raw_for_older_agents_and_later_backups_share_them() {
    let (_dir, mut host) = new_host();
    host.encoding = PieceEncoding::Raw;
    let qemu = boot(&host, 3 * PIECE_BYTES);
    let (first, made) = back_up(&host, 0);
    assert!(!made.compressed && has_raw_data(&host, &first, &fs::read(host.path("data.img")).unwrap()));

    host.encoding = PieceEncoding::Compressed;
    qemu.state().io("write -q 2M 4k");
    let (second, _) = back_up(&host, 0);
    assert_eq!(suffixes(&image(&host, &second)), ["", ".zst", ""]);
    assert!(has_data(&host, &second, &fs::read(host.path("data.img")).unwrap()));

    corrupt(&host, &first);
    host.operation().verify(&store(&host), BackupSelection::Named(&first)).unwrap();
    back_up(&host, 0);
    assert_eq!((known_damage(&host), suffixes(&image(&host, &first)).concat()), (vec![false; 3], String::new()));

    // A restore of the cluster's state may lower its level again.
    host.encoding = PieceEncoding::Raw;
    assert!(has_raw_data(&host, &back_up(&host, 0).0, &fs::read(host.path("data.img")).unwrap()));
}

#[test]
fn retention_keeps_the_last_backup_that_was_read_in_full() {
    let (_dir, host) = new_host();
    let _qemu = boot(&host, 3 * PIECE_BYTES);
    let [first, _, third] = [(); 3].map(|()| back_up(&host, 1).0);
    assert_eq!(host.names(&store(&host)), [first, third.clone()]);
    assert_eq!(host.damage(&store(&host)), [""; 0]);
    let (fourth, _) = back_up(&host, 1);
    assert_eq!(host.names(&store(&host)), [third, fourth]);
}

#[test]
fn retention_leaves_a_backup_to_the_job_that_restores_it() {
    let (_dir, host) = new_host();
    host.write("data.img", "data");
    let (first, _) = back_up(&host, 1);
    let other_job = store(&host);
    host.restore_from(&other_job, None).unwrap();
    host.now.set(host.now.get() + DAY_MS);
    let made = host.back_up_to(&mut store(&host), 1).unwrap();
    assert_eq!(host.names(&store(&host)), [first, made.entry.name]);
    drop(other_job);
    let (third, _) = back_up(&host, 1);
    assert_eq!(host.names(&store(&host)), [third]);
}

#[test]
fn a_damaged_piece_is_reported_wherever_it_is_shared_and_the_next_backup_repairs_it() {
    let (_dir, host) = new_host();
    let qemu = boot(&host, 3 * PIECE_BYTES);
    back_up(&host, 0);
    qemu.state().io("write -q 0 4k");
    let [second, _] = [(); 2].map(|()| back_up(&host, 0).0);
    flip_a_bit(&files_of(&image(&host, &second))[1]);
    host.operation().verify(&store(&host), BackupSelection::Named(&second)).unwrap();
    assert_eq!(known_damage(&host), [false, true, true]);

    back_up(&host, 0);
    assert_eq!(known_damage(&host), [false; 4]);
    assert_eq!(host.damage(&store(&host)), [""; 0]);
}

#[test]
fn a_lost_or_damaged_base_is_reported_for_all_its_patches_which_then_repair_their_backups() {
    for is_deleted in [false, true] {
        let (_dir, host) = new_host();
        let nights = ["monday", "tuesday", "wednesday"].map(|text| {
            host.write("data.img", text);
            (back_up(&host, 0).0, fs::read(host.path("data.img")).unwrap())
        });
        if is_deleted {
            for (name, _) in &nights {
                fs::remove_file(first_piece(&host, name)).unwrap();
            }
        } else {
            corrupt(&host, &nights[0].0);
            host.operation().verify(&store(&host), BackupSelection::Named(&nights[0].0)).unwrap();
        }
        assert_eq!(known_damage(&host), [true; 3]);

        // Only the base had Monday's pages.
        host.write("data.img", "thursday");
        back_up(&host, 0);
        assert_eq!(known_damage(&host), [true, false, false, false]);
        assert!(nights[1..].iter().all(|(name, data)| has_data(&host, name, data)));
    }
}

#[test]
fn a_backup_finds_damage_and_repairs_only_what_the_volume_still_has() {
    let (_dir, host) = new_host();
    host.write("data.img", "old");
    let (first, _) = back_up(&host, 0);
    host.fill("data.img", 0..1, 1);
    let (second, _) = back_up(&host, 0);
    corrupt(&host, &first);
    host.operation().verify(&store(&host), BackupSelection::Named(&first)).unwrap();
    corrupt(&host, &second);

    back_up(&host, 0);
    assert_eq!(known_damage(&host), [true, false, false]);
    assert_eq!(host.damage(&store(&host)).len(), 1);
}

#[test]
fn retention_leaves_a_backup_to_the_test_copy_that_reads_it() {
    let (_dir, host) = new_host();
    host.write("data.img", "data");
    let [first, _] = [(); 2].map(|()| back_up(&host, 2).0);
    let other_job = store(&host);
    let catalog = other_job.catalog(&host.progress).unwrap();
    let mut disk = other_job.open_in_place(catalog.backups().next().unwrap(), "data.img").unwrap().unwrap();

    host.now.set(host.now.get() + DAY_MS);
    let made = host.back_up_to(&mut store(&host), 1).unwrap();
    assert_eq!(host.names(&store(&host)), [first, made.entry.name]);
    disk.read(0, &mut [0; 4]).unwrap();
}

#[test]
fn a_missing_piece_is_not_taken_for_zeros_and_the_next_backup_repairs_it() {
    let (_dir, host) = new_host();
    let _qemu = boot(&host, 3 * PIECE_BYTES);
    let (first, _) = back_up(&host, 0);
    fs::remove_file(first_piece(&host, &first)).unwrap();
    assert_eq!(known_damage(&host), [true]);
    let (second, _) = back_up(&host, 0);
    for name in [first, second] {
        assert!(has_data(&host, &name, &fs::read(host.path("data.img")).unwrap()));
    }
    assert_eq!(known_damage(&host), [false; 2]);
}

#[test]
fn a_backup_with_a_missing_piece_is_reported_and_displaces_no_intact_one() {
    let (_dir, host) = new_host();
    host.write("data.img", "data");
    let [first, second] = [(); 2].map(|()| back_up(&host, 2).0);
    fs::remove_file(first_piece(&host, &second)).unwrap();
    assert_eq!(known_damage(&host), [false, true]);
    host.write("data.img", "later");
    host.now.set(host.now.get() + DAY_MS);
    let made = host.back_up_to(&mut store(&host), 2).unwrap();
    assert!(made.warnings.iter().any(|warning| warning.contains("are damaged")), "{made:?}");
    assert_eq!(host.names(&store(&host)), [first, second, made.entry.name]);
}

#[test]
fn a_target_without_hard_links_gets_a_full_copy_and_a_warning() {
    if let Some(root) = child_root() {
        let host = Host::new(&root);
        let made = host.back_up_to(&mut store(&host), 0).unwrap();
        assert!(made.warnings.iter().any(|warning| warning.contains("hard links")), "{made:?}");
        return;
    }
    let (_dir, host) = new_host();
    host.write("data.img", "data");
    let outcome = run_child(&host.root, "linkat", Some((Fault::NoSpace, 1)), None);
    assert!(outcome.succeeded, "{}", outcome.trace);
    assert!(has_data(&host, &host.names(&store(&host))[0], &fs::read(host.path("data.img")).unwrap()));
}

#[test]
fn a_repair_that_is_killed_or_lacks_space_is_completed_by_the_next_backup() {
    if let Some(root) = child_root() {
        let host = Host::new(&root);
        let made = host.back_up_to(&mut store(&host), 0).unwrap();
        assert!(made.warnings.iter().any(|warning| warning.contains("cannot repair")), "{made:?}");
        return;
    }
    for fault in [Fault::Kill, Fault::NoSpace] {
        let (_dir, host) = new_host();
        host.write("data.img", "data");
        let (first, _) = back_up(&host, 0);
        corrupt(&host, &first);

        let outcome = run_child(&host.root, "fsync", Some((fault, 1)), Some(&image(&host, &first).join(".repair")));
        assert_eq!(outcome.succeeded, fault == Fault::NoSpace, "{}", outcome.trace);
        assert_eq!(known_damage(&host).iter().filter(|is_damaged| **is_damaged).count(), 1, "{fault:?}");

        back_up(&host, 0);
        assert_eq!(known_damage(&host), [false; 3], "{fault:?}");
        assert!(has_data(&host, &first, &fs::read(host.path("data.img")).unwrap()));
    }
}

#[test]
fn the_metadata_has_an_image_name_that_earlier_releases_refuse() {
    let (_dir, mut host) = new_host();
    host.write("data.img", "data");
    let [raw, compressed] = [PieceEncoding::Raw, PieceEncoding::Compressed].map(|encoding| {
        host.encoding = encoding;
        let json = fs::read(image(&host, &back_up(&host, 0).0).with_file_name("backup.json")).unwrap();
        let stored: serde_json::Value = serde_json::from_slice(&json).unwrap();
        stored["images"].as_object().unwrap().keys().find(|name| name.starts_with('.')).unwrap().clone()
    });
    assert_ne!(raw, compressed, "release 0.5.0 accepts the first");
}
