//! Incremental backups in a directory. `BLIXARD_SEED=N` selects another history.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::Command;

use blixard_host::backup::capture::bitmaps::PIECE_BYTES;
use blixard_host::backup::catalog::Incremental;
use blixard_host::backup::guest::RunState;
use blixard_host::backup::targets::BackupStore as _;
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_host::backup::verify::BackupSelection;

use crate::faults::{Fault, child_root, run_child};
use crate::host::{DAY_MS, Host, new_host};
use crate::qemu::{Qemu, SOCKET};

fn store(host: &Host) -> DirectoryStore {
    DirectoryStore::incremental(&host.target(), &host.instance)
}

fn back_up(host: &Host, keep: usize) -> (String, Incremental) {
    host.now.set(host.now.get() + DAY_MS);
    let made = host.back_up_to(&mut store(host), keep).unwrap();
    assert!(made.warnings.iter().all(|warning| !warning.contains("not removed")), "{made:?}");
    (made.entry.name, made.entry.metadata.unwrap().incremental.unwrap())
}

fn volume(host: &Host) -> File {
    File::options().write(true).open(host.path("data.img")).unwrap()
}

/// Starts a guest whose volume of `bytes` has data in its first three pieces.
fn boot(host: &Host, bytes: u64) -> Qemu {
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
    fs::read_dir(image(host, backup)).unwrap().map(|piece| piece.unwrap().path()).min().unwrap()
}

fn corrupt(host: &Host, backup: &str) {
    File::options().write(true).open(first_piece(host, backup)).unwrap().write_all_at(b"rot", 100).unwrap();
}

fn known_damage(host: &Host) -> Vec<bool> {
    host.operation().list(&store(host)).unwrap().iter().map(|(_, damage)| damage.is_some()).collect()
}

/// Returns whether a backup has this data, when it is assembled as the manual says.
fn has_data(host: &Host, backup: &str, expected: &[u8]) -> bool {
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
    assert_eq!([made.read_bytes, made.stored_bytes], [PIECE_BYTES; 2]);
    drop(qemu);
    host.write("data.img", "edited");
    let _qemu = Qemu::start(&host.path(""));
    let (_, made) = back_up(&host, 0);
    assert_eq!([made.read_bytes, made.stored_bytes], [4 * PIECE_BYTES, PIECE_BYTES]);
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
    corrupt(&host, &second);
    // The piece has only zeros there.
    File::options().write(true).open(first_piece(&host, &second)).unwrap().write_all_at(b"rot", 1 << 20).unwrap();
    host.operation().verify(&store(&host), BackupSelection::Named(&second)).unwrap();
    assert_eq!(known_damage(&host), [false, true, true]);

    back_up(&host, 0);
    assert_eq!(known_damage(&host), [false; 4]);
    assert_eq!(host.damage(&store(&host)), [""; 0]);
}

#[test]
fn a_backup_finds_damage_and_repairs_only_what_the_volume_still_has() {
    let (_dir, host) = new_host();
    host.write("data.img", "old");
    let (first, _) = back_up(&host, 0);
    host.write("data.img", "new");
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
fn a_missing_piece_is_not_taken_for_zeros() {
    let (_dir, host) = new_host();
    let _qemu = boot(&host, 3 * PIECE_BYTES);
    let (first, _) = back_up(&host, 0);
    fs::remove_file(first_piece(&host, &first)).unwrap();
    let (second, _) = back_up(&host, 0);
    assert!(has_data(&host, &second, &fs::read(host.path("data.img")).unwrap()));
    assert_eq!(host.damage(&store(&host)), ["data.img has missing or extra pieces"]);
}

#[test]
fn a_backup_with_a_missing_piece_is_reported_and_displaces_no_intact_one() {
    let (_dir, host) = new_host();
    host.write("data.img", "data");
    let [first, second] = [(); 2].map(|()| back_up(&host, 2).0);
    fs::remove_file(first_piece(&host, &second)).unwrap();
    assert_eq!(known_damage(&host), [false, true]);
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

        let outcome = run_child(&host.root, "pwrite64", Some((fault, 1)), Some(&first_piece(&host, &first)));
        assert_eq!(outcome.succeeded, fault == Fault::NoSpace, "{}", outcome.trace);
        assert_eq!(known_damage(&host).iter().filter(|is_damaged| **is_damaged).count(), 1, "{fault:?}");

        back_up(&host, 0);
        assert_eq!(known_damage(&host), [false; 3], "{fault:?}");
        assert!(has_data(&host, &first, &fs::read(host.path("data.img")).unwrap()));
    }
}

#[test]
fn the_metadata_has_an_image_name_that_earlier_releases_refuse() {
    let (_dir, host) = new_host();
    host.write("data.img", "data");
    let (name, _) = back_up(&host, 0);
    let json = fs::read(image(&host, &name).with_file_name("backup.json")).unwrap();
    let stored: serde_json::Value = serde_json::from_slice(&json).unwrap();
    assert!(stored["images"].as_object().unwrap().keys().any(|name| name.starts_with('.')));
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Nothing,
    Restart,
    Resize,
    /// Another host's QEMU continues with the volumes.
    Migration,
    /// The job gets no further than this command to QEMU.
    Kill(&'static str),
    /// The backup ends after its capture, and is not listed.
    Failure,
    Snapshot,
    SecondTarget,
    Verification,
    Deletion,
}

const EVENTS: [Event; 12] = [
    Event::Nothing,
    Event::Restart,
    Event::Resize,
    Event::Migration,
    Event::Kill("blockdev-add"),
    Event::Kill("transaction"),
    Event::Kill("nbd-server-start"),
    Event::Failure,
    Event::Snapshot,
    Event::SecondTarget,
    Event::Verification,
    Event::Deletion,
];

/// Gives the volume any length under its current id, as a restore does. A shorter one would otherwise be a truncation.
fn resize(host: &Host, bytes: u64) {
    let id = host.volumes.update_note("db-0", |_| {}).unwrap().volumes["data.img"].id.clone();
    volume(host).set_len(bytes).unwrap();
    host.volumes.update_note("db-0", |note| note.set_id("data.img", &host.path("data.img"), id)).unwrap();
}

/// Returns a command for `qemu-io` that writes, zeroes or discards a range of the volume.
fn random_change(random: &mut fastrand::Rng, host: &Host) -> String {
    let sectors = volume(host).metadata().unwrap().len() / 512;
    let first = random.u64(..sectors);
    let limit = if random.bool() { 8 } else { 6000 };
    let count = random.u64(1..=limit).min(sectors - first);
    let command = match random.u8(..5) {
        0 => "discard".to_owned(),
        1 => "write -z".to_owned(),
        _ => format!("write -P {}", random.u8(1..)),
    };
    format!("{command} -q {} {}", first * 512, count * 512)
}

#[test]
fn every_listed_backup_equals_the_volume_at_its_moment() {
    let seed = std::env::var("BLIXARD_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = fastrand::Rng::with_seed(seed);
    let mut events = EVENTS.repeat(2);
    random.shuffle(&mut events);
    let (_dir, mut host) = new_host();
    let mut qemu = boot(&host, 6 * PIECE_BYTES);
    let mut moments = BTreeMap::from([(back_up(&host, 0).0, fs::read(host.path("data.img")).unwrap())]);
    let mut from_bitmap = 0;
    for (step, event) in events.into_iter().enumerate() {
        println!("BLIXARD_SEED={seed}, step {step}: {event:?}");
        qemu.state().io(&random_change(&mut random, &host));
        match event {
            Event::Nothing => {}
            Event::Restart | Event::Resize | Event::Migration => {
                drop(qemu);
                match event {
                    Event::Resize => resize(&host, 5 * PIECE_BYTES + 512 * random.u64(..8192)),
                    Event::Migration => host.node = format!("host{step}").parse().unwrap(),
                    _ => {}
                }
                qemu = Qemu::start(&host.path(""));
            }
            Event::Kill(command) => {
                qemu.state().kill_after = Some(command);
                host.back_up_to(&mut store(&host), 0).unwrap_err();
                assert!(std::mem::take(&mut qemu.state().is_job_killed));
            }
            Event::Failure => {
                let own = host.target().join("db-0");
                fs::rename(own.join(back_up(&host, 0).0), own.join("unfinished")).unwrap();
            }
            Event::Snapshot => {
                host.operation().snapshot(None).unwrap();
            }
            Event::SecondTarget => {
                let other = tempfile::tempdir().unwrap();
                host.back_up_to(&mut DirectoryStore::backups(other.path(), &host.instance), 0).unwrap();
            }
            Event::Verification => assert_eq!(host.damage(&store(&host)), [""; 0]),
            Event::Deletion => {
                let name = random.choice(host.names(&store(&host))).unwrap();
                fs::remove_dir_all(host.target().join("db-0").join(name)).unwrap();
            }
        }
        qemu.state().io(&random_change(&mut random, &host));
        qemu.state().during_backup = Some(random_change(&mut random, &host));
        let moment = fs::read(host.path("data.img")).unwrap();
        let (name, made) = back_up(&host, random.usize(1..4));
        from_bitmap += usize::from(!made.verified);
        moments.insert(name, moment);
        let listed = host.names(&store(&host));
        moments.retain(|name, _| listed.contains(name));
        for name in &listed {
            assert!(has_data(&host, name, &moments[name]), "{name} differs");
        }
    }
    assert!(from_bitmap > 0, "no backup has used a bitmap");
    drop(qemu);
    host.state.replace(RunState::Stopped);
    for (name, moment) in &moments {
        host.restore(Some(name)).unwrap();
        let is_equal = fs::read(host.path("data.img")).unwrap() == *moment;
        assert!(is_equal, "{name} differs after a restore");
    }
}
