//! A standby whose disk goes back to a snapshot is never in sync again without the writes that it has lost.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::SystemTime;

use blixard_model::replication::{CopyMode, CopyState};
use blixard_model::types::Hash;

use crate::cluster::Cluster;
use crate::guest::Change;
use crate::host::edit;
use crate::{DATA, MIB, pattern};

const MODES: [CopyMode; 2] = [CopyMode::Replica, CopyMode::SyncedReplica];

/// The files of a standby's copy, with their times.
struct Snapshot(Vec<(PathBuf, Vec<u8>, SystemTime)>);

impl Snapshot {
    fn take(cluster: &Cluster) -> Self {
        let mut files = Vec::new();
        for name in ["../position", "../copy.json", DATA] {
            let path = cluster.standby().copy(name);
            let modified = fs::metadata(&path).unwrap().modified().unwrap();
            files.push((path.clone(), fs::read(path).unwrap(), modified));
        }
        Self(files)
    }

    /// Like a file system, this keeps the identity of each file.
    fn restore(&self) {
        for (path, content, modified) in &self.0 {
            edit(path, 0, content);
            let file = File::options().write(true).open(path).unwrap();
            file.set_len(content.len() as u64).unwrap();
            file.set_modified(*modified).unwrap();
        }
    }
}

fn replicated(mode: CopyMode) -> Cluster {
    let mut cluster = Cluster::new(mode, 3);
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    cluster
}

/// Writes to the last chunk for so long that only the position reveals a loss of earlier writes.
fn outlast_syncs(cluster: &mut Cluster) {
    let path = cluster.standby().copy("../position");
    // The rest of the file also changes without a sync of the images.
    let read_position = || fs::read(&path).unwrap().first_chunk::<16>().copied();
    // The standby syncs once per second. The primary asks as often, and forgets a chunk after the second response.
    for seed in 10..15 {
        let before = read_position();
        cluster.write(2 * MIB, Change::Data(pattern(seed, 4096)));
        cluster.wait_for(|_| read_position() != before);
    }
}

fn stop_standby(cluster: &mut Cluster) {
    cluster.hosts[cluster.record.standby.unwrap()].stop_relay();
}

fn boot_standby(cluster: &mut Cluster) {
    let standby = cluster.record.standby.unwrap();
    cluster.hosts[standby].boot = Hash::of(format!("the boot after {:?}", cluster.hosts[standby].boot).as_bytes());
    cluster.send_orders();
    cluster.hosts[standby].start_relay();
}

/// Reboots the standby into the snapshot while its copy is out of sync, and waits for the resync.
fn roll_back_and_resync(cluster: &mut Cluster, snapshot: &Snapshot) {
    stop_standby(cluster);
    cluster.invalidate();
    snapshot.restore();
    boot_standby(cluster);
    cluster.wait_for_copy(CopyState::InSync);
}

#[test]
fn a_copy_that_was_closed_before_the_last_connection_is_compared() {
    let mut cluster = replicated(CopyMode::Replica);
    stop_standby(&mut cluster);
    let snapshot = Snapshot::take(&cluster);
    roll_back_and_resync(&mut cluster, &snapshot);

    cluster.write(0, Change::Data(pattern(1, 4096)));
    outlast_syncs(&mut cluster);
    roll_back_and_resync(&mut cluster, &snapshot);
    cluster.assert_equal();
}

#[test]
fn a_snapshot_from_within_the_last_connection_is_compared() {
    for mode in MODES {
        let mut cluster = replicated(mode);
        let snapshot = Snapshot::take(&cluster);
        cluster.write(0, Change::Data(pattern(1, 4096)));
        outlast_syncs(&mut cluster);
        roll_back_and_resync(&mut cluster, &snapshot);
        assert_eq!(cluster.copy(), cluster.volumes(), "{mode:?}");
    }
}

#[test]
fn a_snapshot_that_lacks_only_the_last_write_gets_it_again() {
    for mode in MODES {
        let mut cluster = replicated(mode);
        let snapshot = Snapshot::take(&cluster);
        cluster.write(0, Change::Data(pattern(1, 4096)));
        roll_back_and_resync(&mut cluster, &snapshot);
        assert_eq!(cluster.copy(), cluster.volumes(), "{mode:?}");
    }
}

#[test]
fn a_standby_that_returns_before_its_copy_is_out_of_sync_ends_the_guarantee() {
    for restarts_primary in [false, true] {
        let mut cluster = replicated(CopyMode::SyncedReplica);
        let snapshot = Snapshot::take(&cluster);
        cluster.write(0, Change::Data(pattern(1, 4096)));
        outlast_syncs(&mut cluster);

        stop_standby(&mut cluster);
        if restarts_primary {
            cluster.hosts[0].stop_relay();
            cluster.hosts[0].start_relay();
        }
        snapshot.restore();
        boot_standby(&mut cluster);
        cluster.wait_for_resync();
        cluster.assert_equal();
    }
}

#[test]
fn a_standby_that_returns_without_its_last_write_before_its_copy_is_out_of_sync_gets_it_again() {
    for (mode, restarts_primary) in [(MODES[0], false), (MODES[1], false), (MODES[1], true)] {
        let mut cluster = replicated(mode);
        outlast_syncs(&mut cluster);
        let snapshot = Snapshot::take(&cluster);
        cluster.write(0, Change::Data(pattern(1, 4096)));

        stop_standby(&mut cluster);
        if restarts_primary {
            cluster.hosts[0].stop_relay();
            cluster.hosts[0].start_relay();
        }
        snapshot.restore();
        cluster.hosts[cluster.record.standby.unwrap()].start_relay();
        cluster.wait_for_resync();
        assert_eq!(cluster.copy(), cluster.volumes(), "{mode:?}");
    }
}

#[test]
fn a_damaged_position_costs_a_comparison_and_no_data() {
    let mut cluster = replicated(CopyMode::Replica);
    outlast_syncs(&mut cluster);
    stop_standby(&mut cluster);
    fs::write(cluster.standby().copy("../position"), "cut").unwrap();
    boot_standby(&mut cluster);
    cluster.wait_for_resync();
    cluster.write(0, Change::Data(pattern(1, 4096)));
    outlast_syncs(&mut cluster);
    cluster.assert_equal();
}

#[test]
fn garbage_in_the_position_does_not_hide_a_rollback() {
    let mut cluster = replicated(CopyMode::SyncedReplica);
    let mut snapshot = Snapshot::take(&cluster);
    cluster.write(0, Change::Data(pattern(1, 4096)));
    outlast_syncs(&mut cluster);

    let (_, position, _) = snapshot.0.iter_mut().find(|(path, ..)| path.ends_with("position")).unwrap();
    *position = b"garbage!garbage!".to_vec();
    roll_back_and_resync(&mut cluster, &snapshot);
    cluster.assert_equal();
}

#[test]
fn a_rollback_under_a_running_relay_ends_the_guarantee() {
    let mut cluster = replicated(CopyMode::Replica);
    let snapshot = Snapshot::take(&cluster);
    cluster.write(0, Change::Data(pattern(1, 4096)));
    outlast_syncs(&mut cluster);

    snapshot.restore();
    cluster.wait_for_resync();
    cluster.assert_equal();
}

#[test]
fn a_previous_primary_that_returns_with_its_earlier_copy_is_compared() {
    let mut cluster = replicated(CopyMode::SyncedReplica);
    cluster.stop_guest();
    cluster.swap_in_sync();
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    let snapshot = Snapshot::take(&cluster);

    cluster.write(0, Change::Data(pattern(1, 4096)));
    cluster.stop_guest();
    for _ in 0..2 {
        cluster.swap_in_sync();
        cluster.wait_for_copy(CopyState::Sealed);
    }
    stop_standby(&mut cluster);
    snapshot.restore();
    cluster.invalidate();
    boot_standby(&mut cluster);
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.assert_equal();
}
