//! A primary whose disk goes back to a snapshot does not overwrite the later writes, and a power loss is no such rollback.
//!
//! The note stays as it is, as if no checkpoint had followed the snapshot, or the images had a file system of their own.

use std::fs;
use std::path::PathBuf;

use blixard_host::volumes::set_aside::SetAsideReason;
use blixard_model::replication::{CopyMode, CopyState};

use crate::cluster::Cluster;
use crate::guest::Change;
use crate::host::{Host, Images, edit};
use crate::{DATA, MIB, instance, pattern};

fn watermark_path(host: &Host) -> PathBuf {
    host.volumes.work_area(&instance()).join(".watermarks/db-0")
}

/// Returns whether the standby has stored the watermark that the primary has.
fn is_watermark_stored(cluster: &Cluster) -> bool {
    let primary = fs::read(watermark_path(cluster.primary())).unwrap_or_default();
    let standby = fs::read(cluster.standby().copy("../position")).unwrap_or_default();
    primary.get(..16).is_some_and(|watermark| standby.get(16..32) == Some(watermark))
}

struct Snapshot {
    image: Vec<u8>,
    watermark: Vec<u8>,
}

impl Snapshot {
    fn take(cluster: &Cluster) -> Self {
        let host = cluster.primary();
        Self { image: fs::read(host.volume(DATA)).unwrap(), watermark: fs::read(watermark_path(host)).unwrap() }
    }

    fn restore(&self, host: &Host) {
        edit(&host.volume(DATA), 0, &self.image);
        edit(&watermark_path(host), 0, &self.watermark);
    }

    /// Waits until the standby has stored a later watermark.
    fn wait_until_outdated(&self, cluster: &mut Cluster) {
        cluster.wait_for(|cluster| {
            fs::read(watermark_path(cluster.primary())).unwrap() != self.watermark && is_watermark_stored(cluster)
        });
    }
}

fn replicated() -> Cluster {
    let mut cluster = Cluster::replicated(2);
    cluster.wait_for(is_watermark_stored);
    cluster
}

/// Takes a snapshot, and writes. Returns the snapshot, and the volumes with that write.
fn write_after_snapshot(cluster: &mut Cluster) -> (Snapshot, Images) {
    let snapshot = Snapshot::take(cluster);
    cluster.write(MIB, Change::Data(pattern(1, 4096)));
    snapshot.wait_until_outdated(cluster);
    (snapshot, cluster.volumes())
}

/// Crashes the primary, lets `change` alter its disk, and runs the guest again until its copy is in sync.
fn crash_primary(cluster: &mut Cluster, change: impl FnOnce(&Host)) {
    cluster.hosts[0].stop_relay();
    cluster.primary().guest.kill();
    fs::remove_file(cluster.primary().run_dir.relay_primary(&instance())).unwrap();
    change(cluster.primary());
    cluster.hosts[0].start_relay();
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    cluster.assert_equal();
}

#[test]
fn a_rollback_by_one_write_sets_the_copy_aside_once() {
    let mut cluster = replicated();
    let (snapshot, later) = write_after_snapshot(&mut cluster);
    crash_primary(&mut cluster, |host| snapshot.restore(host));
    crash_primary(&mut cluster, |_| {});
    assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::PrimaryOlder, later)]);
}

#[test]
fn a_primary_does_not_catch_up_by_writing_while_its_standby_is_down() {
    let mut cluster = replicated();
    let (snapshot, later) = write_after_snapshot(&mut cluster);
    cluster.hosts[0].stop_relay();
    cluster.hosts[1].stop_relay();
    cluster.primary().guest.kill();
    fs::remove_file(cluster.primary().run_dir.relay_primary(&instance())).unwrap();
    snapshot.restore(cluster.primary());

    cluster.hosts[0].start_relay();
    cluster.start_guest();
    cluster.wait_for(|cluster| cluster.primary().guest.jobs() > 0);
    cluster.write(0, Change::Data(pattern(2, 4096)));
    cluster.wait_for(|cluster| cluster.primary().has_error("cannot reach the standby"));
    assert_eq!(Snapshot::take(&cluster).watermark, snapshot.watermark);

    cluster.hosts[1].start_relay();
    cluster.wait_for_copy(CopyState::InSync);
    assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::PrimaryOlder, later)]);
}

#[test]
fn a_rollback_under_a_running_guest_ends_the_guarantee() {
    for restarts_relay in [false, true] {
        let mut cluster = replicated();
        let (snapshot, later) = write_after_snapshot(&mut cluster);
        if restarts_relay {
            cluster.hosts[0].stop_relay();
        }
        snapshot.restore(cluster.primary());
        if restarts_relay {
            cluster.hosts[0].start_relay();
        }
        cluster.wait_for_resync();
        cluster.assert_equal();
        assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::PrimaryOlder, later)]);
    }
}

#[test]
fn writes_that_only_a_resync_has_copied_are_kept() {
    for is_stopped in [false, true] {
        let mut cluster = replicated();
        cluster.hosts[1].stop_relay();
        cluster.invalidate();
        cluster.wait_for(|cluster| cluster.primary().has_error("cannot reach the standby"));
        let snapshot = Snapshot::take(&cluster);
        cluster.write(MIB, Change::Data(pattern(1, 4096)));
        let later = cluster.volumes();
        if is_stopped {
            cluster.primary().guest.quit();
            cluster.record.is_placed = false;
        }
        cluster.hosts[1].start_relay();
        cluster.wait_for(|cluster| cluster.record.copy.is_current());
        snapshot.wait_until_outdated(&mut cluster);

        crash_primary(&mut cluster, |host| {
            snapshot.restore(host);
            host.expect_edits();
        });
        assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::PrimaryOlder, later)]);
    }
}

#[test]
fn unflushed_writes_that_a_power_loss_has_cost_the_primary_set_nothing_aside() {
    let mut cluster = replicated();
    let (snapshot, _) = write_after_snapshot(&mut cluster);
    crash_primary(&mut cluster, |host| edit(&host.volume(DATA), 0, &snapshot.image));
    assert_eq!(cluster.standby().set_aside(), []);
}

#[test]
fn a_lost_or_damaged_watermark_sets_nothing_aside() {
    let damages: [fn(&Host); 2] =
        [|host| fs::remove_file(watermark_path(host)).unwrap(), |host| edit(&watermark_path(host), 8, &[0; 8])];
    let mut cluster = replicated();
    for damage in damages {
        write_after_snapshot(&mut cluster);
        crash_primary(&mut cluster, damage);
        cluster.wait_for(is_watermark_stored);
    }
    assert_eq!(cluster.standby().set_aside(), []);
}

#[test]
fn a_former_primary_removes_its_watermark() {
    let mut cluster = Cluster::new(CopyMode::Replica, 2);
    cluster.wait_for_copy(CopyState::Sealed);
    assert!(watermark_path(&cluster.hosts[0]).exists());
    cluster.swap_roles();
    cluster.wait_for(|cluster| !watermark_path(&cluster.hosts[0]).exists());
}
