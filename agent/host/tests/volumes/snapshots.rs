//! Snapshots of pieces, which a file system without reflinks gets.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use blixard_host::backup::capture::bitmaps::PIECE_BYTES;
use blixard_host::backup::capture::{Capture, CapturePurpose};
use blixard_host::backup::catalog::Incremental;
use blixard_host::backup::error::OperationError;
use blixard_host::backup::guest::RunState;
use blixard_host::backup::snapshots::snapshot_for;
use blixard_host::backup::targets::directory::checksum_as_pieces;
use blixard_host::backup::targets::directory::chunks::ChunkReader;
use blixard_host::backup::targets::{BackupStore as _, PieceEncoding};
use blixard_host::volumes::copy::{FileDisk, supports_reflinks};
use blixard_model::types::StorePath;

use crate::host::{Host, new_host};
use crate::incremental::{back_up, boot, volume};
use crate::pieces::{assemble, files_of, flip_a_bit, suffixes};
use crate::qemu::Qemu;
use crate::skip::report_skipped;

pub fn host_without_reflinks() -> Option<(tempfile::TempDir, Host)> {
    let (dir, host) = new_host();
    if supports_reflinks(dir.path(), dir.path()) {
        report_skipped("snapshots without reflinks", "the temporary directory has reflinks");
        return None;
    }
    Some((dir, host))
}

fn snapshot(host: &Host, name: &str) -> Incremental {
    let made = host.operation().snapshot(Some(name)).unwrap();
    assert_eq!(made.warnings, [""; 0]);
    made.entry.metadata.unwrap().incremental.unwrap()
}

fn image(host: &Host, name: &str) -> PathBuf {
    host.volumes.path(".snapshots/db-0").join(name).join("data.img")
}

#[test]
fn snapshots_and_backups_each_read_only_what_has_changed_since_their_own_last_one() {
    let Some((_dir, host)) = host_without_reflinks() else { return };
    let qemu = boot(&host, 500 << 30);
    snapshot(&host, "one");
    qemu.state().io("write -q 0 4k");
    back_up(&host, 0);
    qemu.state().io("write -q 2M 4k");

    let made = snapshot(&host, "two");
    assert_eq!(made.read_bytes, 2 * PIECE_BYTES);
    assert!(made.stored_bytes < 4096, "{made:?}");
    assert_eq!(back_up(&host, 0).1.read_bytes, PIECE_BYTES);
}

#[test]
fn a_snapshot_is_a_plain_file_while_the_cluster_may_have_older_agents() {
    let (_dir, mut host) = new_host();
    host.encoding = PieceEncoding::Raw;
    host.write("data.img", "data");
    host.operation().snapshot(Some("one")).unwrap();
    assert!(image(&host, "one").is_file());
}

#[test]
fn a_paused_guest_does_not_wait_for_compression() {
    let Some((_dir, host)) = host_without_reflinks() else { return };
    host.write("data.img", "data");
    host.state.replace(RunState::Running { qmp_socket: None });
    snapshot(&host, "one");
    assert_eq!(suffixes(&image(&host, "one")), [""]);
}

#[test]
fn the_snapshot_after_a_failed_read_inherits_no_damage_and_repairs_it() {
    let roll_back = |host: &Host| {
        let running = host.state.replace(RunState::Stopped);
        let error = host.restore_from(&host.operation().snapshots(), None).unwrap_err();
        assert!(matches!(error, OperationError::Damaged { .. }), "{error}");
        host.state.replace(running);
    };
    let read_in_place = |host: &Host| {
        let store = host.operation().snapshots();
        let catalog = store.catalog(&host.progress).unwrap();
        let mut disk = store.open_in_place(catalog.backups().next().unwrap(), "data.img").unwrap().unwrap();
        disk.read(PIECE_BYTES, &mut [0]).unwrap_err();
    };
    for find_damage in [roll_back, read_in_place] {
        let Some((_dir, host)) = host_without_reflinks() else { return };
        let _qemu = boot(&host, 3 * PIECE_BYTES);
        snapshot(&host, "one");
        snapshot(&host, "two");
        flip_a_bit(&files_of(&image(&host, "two"))[1]);

        find_damage(&host);

        snapshot(&host, "three");
        assert_eq!(host.damage(&host.operation().snapshots()), [""; 0]);
        assert_eq!(snapshot(&host, "four").read_bytes, 0, "the bitmap is trusted again");
    }
}

#[test]
fn a_snapshot_before_an_update_builds_on_the_previous_one_and_keeps_that() {
    let Some((_dir, host)) = host_without_reflinks() else { return };
    host.write("data.img", "data");
    host.fill("data.img", 0..4, 1);
    let stored_bytes = ["a", "b"].map(|name| {
        let runner: StorePath = format!("/nix/store/{}-{name}", "a".repeat(32)).parse().unwrap();
        host.volumes.update_note("db-0", |note| note.runner = Some(runner.clone())).unwrap();
        let made = host.operation().snapshot_before_update(Some(&runner)).unwrap();
        made.entry.metadata.unwrap().incremental.unwrap().stored_bytes
    });
    assert!(stored_bytes[0] > 4 << 20 && stored_bytes[1] == 0, "{stored_bytes:?}");
    assert_eq!(host.names(&host.operation().snapshots()).len(), 2);
}

fn old_runner() -> StorePath {
    format!("/nix/store/{}-old", "a".repeat(32)).parse().unwrap()
}

/// Starts a guest with three pieces of data, takes the base for an update, and then changes the second piece.
fn begin_update(host: &Host) -> Qemu {
    let qemu = boot(host, 3 * PIECE_BYTES);
    host.volumes.update_note("db-0", |note| note.runner = Some(old_runner())).unwrap();
    host.operation().snapshot_before_stop(None).unwrap().unwrap();
    qemu.state().io("write -q 2M 4k");
    qemu
}

fn power_off(host: &Host, qemu: Qemu) {
    host.final_changes.replace(qemu.power_off());
    host.state.replace(RunState::Stopped);
}

/// Takes the snapshot before the update, compares it with the volume, and returns how many pieces it has read.
fn finish_update(host: &Host) -> u64 {
    let entry = host.operation().snapshot_before_update(Some(&old_runner())).unwrap().entry;
    let expected = fs::read(host.path("data.img")).unwrap();
    assert!(assemble(&image(host, &entry.name), expected.len()) == expected, "the snapshot differs");
    entry.metadata.unwrap().incremental.unwrap().read_bytes / PIECE_BYTES
}

#[test]
fn the_snapshot_of_a_stopped_guest_reads_only_what_has_changed_since_its_base_and_replaces_that() {
    let Some((_dir, host)) = host_without_reflinks() else { return };
    power_off(&host, begin_update(&host));
    let store = host.operation().snapshots();
    assert!(snapshot_for(&store.catalog(&host.progress).unwrap(), &old_runner()).is_none(), "the base lacks writes");

    assert_eq!(finish_update(&host), 1);
    assert_eq!(host.names(&store).len(), 1);
}

#[test]
fn all_is_read_if_an_image_is_written_after_the_power_off() {
    let Some((_dir, host)) = host_without_reflinks() else { return };
    power_off(&host, begin_update(&host));
    volume(&host).write_all_at(b"edited", 2 * PIECE_BYTES).unwrap();
    assert_eq!(finish_update(&host), 3);
}

#[test]
fn all_is_read_if_an_image_is_replaced_before_the_power_off() {
    let Some((_dir, host)) = host_without_reflinks() else { return };
    let qemu = begin_update(&host);
    fs::write(host.path("new"), b"replaced".repeat(3 << 18)).unwrap();
    fs::rename(host.path("new"), host.path("data.img")).unwrap();
    power_off(&host, qemu);
    assert_eq!(finish_update(&host), 3);
}

#[test]
fn a_later_snapshot_can_be_the_base_too() {
    let Some((_dir, host)) = host_without_reflinks() else { return };
    let qemu = begin_update(&host);
    snapshot(&host, "later");
    qemu.state().io("write -q 4M 4k");
    power_off(&host, qemu);
    assert_eq!(finish_update(&host), 1);
}

#[test]
fn the_bases_of_reverted_updates_do_not_accumulate() {
    let Some((_dir, host)) = host_without_reflinks() else { return };
    let qemu = begin_update(&host);
    let latest = host.operation().snapshot_before_stop(None).unwrap().unwrap().entry.name;
    assert_eq!(host.names(&host.operation().snapshots()), [latest]);

    power_off(&host, qemu);
    let kept = host.operation().snapshot_before_update(None).unwrap().entry.name;
    assert_eq!(host.names(&host.operation().snapshots()), [kept]);
}

#[test]
fn no_base_is_taken_of_a_guest_that_it_would_pause() {
    let (_dir, host) = new_host();
    host.write("data.img", "data");
    host.state.replace(RunState::Running { qmp_socket: None });
    assert!(host.operation().snapshot_before_stop(None).unwrap().is_none());
}

#[test]
fn another_host_gets_the_data_of_a_snapshot_without_its_holes_and_can_check_it() {
    let Some((_dir, host)) = host_without_reflinks() else { return };
    host.write("data.img", "data");
    host.fill("data.img", 6..7, 1);
    let metadata = host.operation().snapshot(Some("one")).unwrap().entry.metadata.unwrap();
    let expected = fs::read(host.path("data.img")).unwrap();

    let reader = ChunkReader::default();
    let read = |offset| reader.read(&host.operation().snapshots(), "one", "data.img", offset);
    let mut starts = Vec::new();
    let mut offset = 0;
    while offset < expected.len() as u64 {
        let (start, chunk) = read(offset).unwrap();
        assert!(expected[usize::try_from(start).unwrap()..].starts_with(&chunk));
        starts.push(start >> 20);
        offset = start + chunk.len() as u64;
    }
    assert_eq!(starts, [0, 1, 6, 7]);

    let volume = fs::File::open(host.path("data.img")).unwrap();
    let checksum = checksum_as_pieces(&mut FileDisk::whole(&volume).unwrap(), &host.progress).unwrap();
    assert_eq!(checksum, metadata.checksums["data.img"]);

    fs::remove_file(&files_of(&image(&host, "one"))[0]).unwrap();
    assert!(read(0).unwrap_err().to_string().contains("damaged"));
}

#[test]
fn a_guest_may_be_paused_while_qemu_preserves_its_disks() {
    let (_dir, host) = new_host();
    let _qemu = boot(&host, 3 * PIECE_BYTES);
    let files = [("data.img".to_owned(), volume(&host))].into();
    let mut capture =
        Capture::take(&host.path(""), files, &host, CapturePurpose::Backup, None, &host.progress).unwrap();

    host.state.replace(RunState::Paused);
    capture.finish().unwrap();
}
