//! Standbys that run out of disk space.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use blixard_host::volumes::set_aside::SetAsideReason;
use blixard_model::replication::{CopyMode, CopyState};

use crate::cluster::Cluster;
use crate::guest::Change;
use crate::host::{edit, resize};
use crate::{DATA, MIB, instance, pattern};

/// A small file system for the volumes of the second host.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(cluster: &Cluster, mib: u64) -> Self {
        let disk = Self(cluster.hosts[1].volumes.root().to_owned());
        let options = format!("size={mib}m");
        assert!(
            Command::new("mount")
                .args(["-t", "tmpfs", "-o", &options, "test"])
                .arg(&disk.0)
                .status()
                .unwrap()
                .success()
        );
        disk
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn as_root_a_move_to_a_disk_without_room_fails_before_it_sends_anything() {
    let mut cluster = Cluster::new(CopyMode::Move, 8);
    let _disk = SmallDisk::mount(&cluster, 4);
    let network = cluster.network().clone();
    cluster.wait_for(|cluster| cluster.record.failure.is_some());
    assert!(cluster.record.failure.as_ref().unwrap().contains("8 MiB are required"), "{:?}", cluster.record);
    assert!(network.traffic().bytes < MIB);
}

#[test]
fn as_root_a_guest_continues_without_a_full_standby_which_catches_up_once_it_has_room() {
    let mut cluster = Cluster::new(CopyMode::Replica, 1);
    let disk = SmallDisk::mount(&cluster, 40);
    resize(&cluster.primary().volume(DATA), 8 * MIB);
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    fs::write(disk.0.join("filler"), vec![1; 40 << 20]).unwrap_err();
    cluster.write(4 * MIB, Change::Data(pattern(1, 2 * MIB)));
    assert_eq!(cluster.record.copy, CopyState::OutOfSync);
    cluster.wait_for(|cluster| cluster.primary().has_error("the standby has failed"));
    fs::remove_file(disk.0.join("filler")).unwrap();
    cluster.wait_for_copy(CopyState::InSync);
    cluster.assert_equal();
}

#[test]
fn as_root_a_resync_gives_up_the_older_copy_if_its_undo_log_does_not_fit() {
    const IMAGE_MIB: u64 = 96;
    let mut cluster = Cluster::new(CopyMode::Replica, IMAGE_MIB);
    let _disk = SmallDisk::mount(&cluster, IMAGE_MIB + 90);
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.hosts[0].stop_relay();
    edit(&cluster.primary().volume(DATA), 0, &pattern(1, IMAGE_MIB * MIB));
    cluster.primary().expect_edits();
    cluster.invalidate();
    cluster.wait_for(|cluster| cluster.record.complete_at.is_some());
    cluster.network().hold_after(80 * MIB);
    cluster.hosts[0].start_relay();
    cluster.wait_for(|cluster| cluster.record.complete_at.is_none());
    assert_eq!(cluster.record.copy, CopyState::OutOfSync, "a partial copy must not be offered as the older one");
    cluster.network().release();
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.assert_equal();
}

#[test]
fn as_root_a_repair_without_room_for_both_versions_waits_until_an_operator_deletes_one() {
    let mut cluster = Cluster::new(CopyMode::Replica, 8);
    let _disk = SmallDisk::mount(&cluster, 12);
    cluster.start_guest();
    cluster.stop_guest();
    let intact = cluster.volumes();
    edit(&cluster.primary().volume(DATA), MIB, b"a mistake");
    cluster.wait_for(|cluster| cluster.primary().has_error("blixard volume delete-copy"));
    assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::ImageEdited, intact)]);
    cluster.standby().volumes.delete_set_aside(&instance(), "db-0.given-up-1").unwrap();
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.assert_equal();
}
