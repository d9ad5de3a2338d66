//! Comparisons of a running guest's volumes with their copy.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use blixard_host::relay::{Comparison, RelayError, verify};
use blixard_host::volumes::set_aside::SetAsideReason;
use blixard_model::replication::{CopyMode, CopyState};
use blixard_model::types::Timestamp;

use crate::cluster::Cluster;
use crate::guest::Change;
use crate::host::{edit, rot};
use crate::{DATA, MIB, instance, pattern};

fn compare(cluster: &mut Cluster) -> Result<Comparison, RelayError> {
    let run_dir = cluster.primary().run_dir.clone();
    cluster.join(thread::spawn(move || verify(&run_dir, &instance(), |_| true))).map(Option::unwrap)
}

#[test]
fn a_copy_that_differs_is_reported_and_set_aside_before_it_is_repaired() {
    let mut cluster = Cluster::replicated(4);
    let equal = Comparison { total_bytes: 4 * MIB, ..Comparison::default() };
    assert_eq!(compare(&mut cluster).unwrap(), equal);
    let attempt = cluster.record.attempt;
    rot(&cluster.standby().copy(DATA), 2 * MIB);
    let other_version = cluster.copy();
    let differing = Comparison { differing_bytes: MIB, differing_images: [DATA.to_owned()].into(), ..equal };
    assert_eq!(compare(&mut cluster).unwrap(), differing);
    cluster.wait_for(|cluster| cluster.record.attempt != attempt && cluster.record.copy == CopyState::InSync);
    cluster.assert_equal();
    assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::CopiesDiffered, other_version)]);
}

#[test]
fn a_chunk_that_the_guest_keeps_writing_counts_as_busy() {
    let mut cluster = Cluster::replicated(2);
    // This makes the chunk differ in every round, as writes in progress do only by chance.
    edit(&cluster.standby().copy(DATA), MIB / 2, b"a write in progress");
    let attempt = cluster.record.attempt;
    let is_done = Arc::new(AtomicBool::new(false));
    let guest = cluster.primary().guest.clone();
    let stop = is_done.clone();
    let change = Change::Data(pattern(1, 512));
    let writer = thread::spawn(move || while !stop.load(Ordering::Relaxed) && guest.write(DATA, 0, &change) {});
    let comparison = compare(&mut cluster).unwrap();
    is_done.store(true, Ordering::Relaxed);
    cluster.join(writer);
    assert_eq!(comparison, Comparison { total_bytes: 2 * MIB, busy_bytes: MIB, ..Comparison::default() });
    assert_eq!(cluster.record.attempt, attempt);
}

#[test]
fn a_comparison_needs_a_running_guest_and_a_copy_that_is_in_sync() {
    let mut cluster = Cluster::new(CopyMode::Replica, 2);
    cluster.network().hold_after(MIB);
    cluster.start_guest();
    cluster.wait_for(|cluster| cluster.network().traffic().is_held());
    assert!(compare(&mut cluster).unwrap_err().to_string().contains("the copy is not in sync"));
    cluster.network().release();
    cluster.stop_guest();
    assert!(compare(&mut cluster).unwrap_err().to_string().contains("the VM is not running under QEMU"));
    let on_standby = verify(&cluster.standby().run_dir, &instance(), |_| true).unwrap_err();
    assert_eq!(on_standby.to_string(), "this host is not copying the volumes of db-0");
}

#[test]
fn a_scheduled_comparison_finds_a_difference_and_keeps_both_versions() {
    let mut cluster = Cluster::replicated(2);
    rot(&cluster.standby().copy(DATA), MIB);
    let other_version = cluster.copy();
    let compared_at = |cluster: &Cluster| cluster.primary().volumes.read_note("db-0").unwrap().compared_at;
    cluster.hosts[0].stop_relay();
    cluster.hosts[0].compare_interval = Some(Duration::from_secs(3600));
    cluster.primary().volumes.record_comparison(&instance(), cluster.record.since, Timestamp(1)).unwrap();
    cluster.hosts[0].start_relay();
    cluster.wait_for_resync();
    cluster.assert_equal();
    assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::CopiesDiffered, other_version)]);
    assert!(compared_at(&cluster) > Timestamp(1));
}

#[test]
fn a_move_to_a_damaged_copy_does_not_overwrite_the_good_version() {
    let mut cluster = Cluster::replicated(4);
    let good = cluster.volumes();
    rot(&cluster.standby().copy(DATA), 2 * MIB);
    cluster.stop_guest();
    cluster.swap_roles();
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    assert_eq!(cluster.copy(), good);
    assert_eq!(compare(&mut cluster).unwrap().differing_bytes, MIB);
    cluster.wait_for(|cluster| !cluster.standby().set_aside().is_empty());
    assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::CopiesDiffered, good)]);
}

#[test]
fn a_write_before_the_first_mirror_after_a_move_is_still_copied() {
    let mut cluster = Cluster::replicated(2);
    cluster.stop_guest();
    cluster.swap_roles();
    edit(&cluster.primary().volume(DATA), MIB, b"an early write");
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    cluster.assert_equal();
}

/// Promotes a copy in which a comparison has just found a difference, and makes the host `next` its standby.
fn fail_over_before_repair(next: usize) {
    let mut cluster = Cluster::replicated(2);
    let good = cluster.volumes();
    rot(&cluster.standby().copy(DATA), MIB);
    cluster.has_quorum = false;
    assert_eq!(compare(&mut cluster).unwrap().differing_bytes, MIB);
    cluster.wait_for(|cluster| cluster.primary().volumes.read_note("db-0").unwrap().fork.is_some());
    cluster.hosts[0].stop_relay();
    cluster.hosts[0].guest.kill();
    cluster.has_quorum = true;
    cluster.record.is_placed = false;
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.promote();
    cluster.record.standby = Some(next);
    cluster.send_orders();
    cluster.hosts[0].start_relay();
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    cluster.wait_for(|cluster| !cluster.hosts[0].volume("").exists());
    assert_eq!(cluster.hosts[0].set_aside(), [(SetAsideReason::CopiesDiffered, good)]);
}

#[test]
fn a_difference_survives_a_failover_before_its_repair() {
    fail_over_before_repair(0);
}

#[test]
fn a_difference_survives_the_removal_of_the_former_primary_s_volumes() {
    fail_over_before_repair(2);
}
