//! Comparisons of a running guest's volumes with their copy.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use blixard_core::replication::{CopyMode, CopyState};
use blixard_host::relay::{Comparison, RelayError, verify};
use blixard_host::volumes::set_aside::Reason;

use crate::cluster::Cluster;
use crate::guest::Change;
use crate::host::edit;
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
    edit(&cluster.standby().copy(DATA), 2 * MIB, b"a flipped bit");
    let other_version = cluster.copy();
    let differing = Comparison { differing_bytes: MIB, differing_images: [DATA.to_owned()].into(), ..equal };
    assert_eq!(compare(&mut cluster).unwrap(), differing);
    cluster.wait_for(|cluster| cluster.record.attempt != attempt && cluster.record.copy == CopyState::InSync);
    cluster.assert_equal();
    assert_eq!(cluster.standby().set_aside(), [(Reason::CopiesDiffered, other_version)]);
}

#[test]
fn a_chunk_that_the_guest_keeps_writing_counts_as_busy() {
    let mut cluster = Cluster::replicated(2);
    // This makes the chunk differ in every round, as writes in progress do only by chance.
    edit(&cluster.standby().copy(DATA), MIB / 2, b"a write in progress");
    let (attempt, is_done) = (cluster.record.attempt, Arc::new(AtomicBool::new(false)));
    let (guest, stop, change) = (cluster.primary().guest.clone(), is_done.clone(), Change::Data(pattern(1, 512)));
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
