//! The last complete copy, which the standby keeps until a resync has ended.

use std::fs;

use blixard_model::replication::{CopyMode, CopyState};
use blixard_model::types::Hash;

use crate::cluster::Cluster;
use crate::host::{Host, Images, edit, resize};
use crate::{DATA, MIB, pattern};

/// Returns a cluster with a sealed copy, and that copy. Its resync after `change` is held after 2.5 MiB.
fn interrupt_resync(change: impl FnOnce(&Host)) -> (Cluster, Images) {
    let mut cluster = Cluster::new(CopyMode::Replica, 6);
    resize(&cluster.primary().volume(DATA), 16 * MIB + 512);
    edit(&cluster.primary().volume("log.img"), 0, &pattern(1, MIB + 512));
    cluster.wait_for_copy(CopyState::Sealed);
    let complete = cluster.copy();
    cluster.hosts[0].stop_relay();
    edit(&cluster.primary().volume(DATA), 0, &vec![0; 1 << 20]);
    edit(&cluster.primary().volume(DATA), MIB, &pattern(2, 15 * MIB));
    change(cluster.primary());
    cluster.primary().expect_edits();
    cluster.network().hold_after(2 * MIB + MIB / 2);
    cluster.invalidate();
    cluster.send_orders();
    cluster.hosts[0].start_relay();
    cluster.wait_for(|cluster| {
        cluster.network().traffic().is_held()
            && cluster.copy().0[DATA][..2 << 20] == cluster.volumes().0[DATA][..2 << 20]
    });
    (cluster, complete)
}

fn assert_restored_after(change: impl FnOnce(&Host)) {
    let (mut cluster, complete) = interrupt_resync(change);
    cluster.accept_older_copy();
    cluster.promote();
    assert_eq!(cluster.volumes(), complete);
}

#[test]
fn the_complete_copy_is_restored_after_an_image_has_grown_or_shrunk() {
    assert_restored_after(|host| resize(&host.volume(DATA), 20 * MIB));
    assert_restored_after(|host| resize(&host.volume(DATA), 4 * MIB + 512));
}

#[test]
fn the_complete_copy_is_restored_after_an_image_was_added_or_removed() {
    assert_restored_after(|host| edit(&host.volume("added.img"), 0, &pattern(3, MIB)));
    assert_restored_after(remove_log);
}

fn remove_log(host: &Host) {
    fs::remove_file(host.volume("log.img")).unwrap();
    host.volumes.update_note("db-0", |note| _ = note.images.remove("log.img")).unwrap();
}

#[test]
fn the_complete_copy_survives_a_reboot_and_a_second_interrupted_resync() {
    let (mut cluster, complete) = interrupt_resync(|_| {});
    cluster.hosts[1].stop_relay();
    cluster.network().cut();
    cluster.hosts[1].boot = Hash::of(b"the second boot");
    cluster.send_orders();
    cluster.hosts[1].start_relay();
    cluster.network().release();
    cluster.network().hold_after(6 * MIB);
    cluster.wait_for(|cluster| cluster.network().traffic().is_held());
    cluster.accept_older_copy();
    assert_eq!(cluster.copy(), complete);
}

#[test]
fn a_release_that_cannot_read_the_undo_log_finds_no_complete_copy() {
    let (cluster, _) = interrupt_resync(|_| {});
    let stored: serde_json::Value =
        serde_json::from_slice(&fs::read(cluster.standby().copy("../copy.json")).unwrap()).unwrap();
    assert!(stored["record"]["complete_at"].is_null() && stored["undo_at"].is_u64(), "{stored}");
}

#[test]
fn a_resync_that_ends_drops_what_the_primary_no_longer_has() {
    let (mut cluster, _) = interrupt_resync(|host| {
        resize(&host.volume(DATA), 4 * MIB + 512);
        remove_log(host);
    });
    cluster.network().release();
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.assert_equal();
    assert!(!cluster.standby().copy("../undo").exists());
}

#[test]
fn a_complete_copy_without_an_order_is_restored_and_set_aside() {
    let (mut cluster, complete) = interrupt_resync(|_| {});
    cluster.record.standby = None;
    cluster.wait_for(|cluster| cluster.hosts[1].volumes.standby_copies().is_empty());
    assert_eq!(Images::of(&cluster.hosts[1].volumes.path("db-0.given-up-1")), complete);
}

#[test]
fn a_partial_copy_without_an_order_is_removed_when_the_relay_starts() {
    let mut cluster = Cluster::new(CopyMode::Replica, 4);
    cluster.network().hold_after(2 * MIB);
    cluster.wait_for(|cluster| cluster.network().traffic().is_held());
    cluster.hosts[1].stop_relay();
    assert_eq!((cluster.record.complete_at, cluster.standby().volumes.standby_copies().len()), (None, 1));
    cluster.record.standby = None;
    cluster.send_orders();
    cluster.hosts[1].start_relay();
    cluster.wait_for(|cluster| cluster.hosts[1].volumes.standby_copies().is_empty());
    assert_eq!(cluster.hosts[1].volumes.instances(), []);
}

#[test]
fn a_resync_whose_source_was_edited_meanwhile_does_not_replace_the_complete_copy() {
    let (mut cluster, complete) = interrupt_resync(|_| {});
    edit(&cluster.primary().volume(DATA), 0, b"too late for this pass");
    edit(&cluster.primary().volume(DATA), 15 * MIB, b"in time for this pass");
    cluster.network().traffic().refuses_connections = true;
    cluster.network().release();
    cluster.wait_for(|cluster| !cluster.network().traffic().is_connected());
    cluster.accept_older_copy();
    assert_eq!(cluster.copy(), complete);
}

#[test]
fn an_image_that_is_edited_after_a_reboot_of_the_primary_is_resynced() {
    let mut cluster = Cluster::new(CopyMode::Replica, 2);
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.hosts[0].stop_relay();
    let state = cluster.primary().run_dir.relay_primary(&crate::instance());
    fs::remove_file(&state).unwrap();
    cluster.hosts[0].start_relay();
    cluster.wait_for(|_| state.exists());
    edit(&cluster.primary().volume(DATA), 0, &pattern(9, 4096));
    cluster.wait_for(|cluster| cluster.record.copy == CopyState::Sealed && cluster.copy() == cluster.volumes());
}
