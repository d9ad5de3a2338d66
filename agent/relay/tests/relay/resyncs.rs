//! What a resync compares and sends.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use blixard_model::replication::{CopyMode, CopyState};

use crate::cluster::Cluster;
use crate::guest::Change;
use crate::host::{edit, resize, rot};
use crate::{DATA, MIB, pattern, seeded};

#[test]
fn the_copies_are_equal_after_random_writes_during_interrupted_resyncs() {
    let mut random = seeded();
    let mut cluster = Cluster::new(CopyMode::Replica, 8);
    cluster.record.bandwidth_mib = NonZeroU32::new(40);
    edit(&cluster.primary().volume("log.img"), 0, b"a header");
    resize(&cluster.primary().volume("log.img"), 8 * MIB);
    cluster.start_guest();
    for round in 0..4 {
        let is_done = Arc::new(AtomicBool::new(false));
        let guest = cluster.primary().guest.clone();
        let stop = is_done.clone();
        let mut random = random.fork();
        let writer = thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                let bytes = 512 * random.u64(1..200);
                let change = match random.u8(..8) {
                    0 => Change::Zeros(bytes),
                    1 => Change::Discard(bytes),
                    _ => Change::Data(pattern(random.u64(..), bytes)),
                };
                let offset = random.u64(..=8 * MIB - bytes) / 512 * 512;
                assert!(guest.write([DATA, "log.img"][random.usize(..2)], offset, &change));
            }
        });
        // Each new attempt ends the connection, and the guest writes alone until the next.
        cluster.network().hold_after(MIB);
        cluster.invalidate();
        cluster.wait_for(|cluster| cluster.network().traffic().is_held());
        cluster.invalidate();
        cluster.send_orders();
        cluster.network().release();
        cluster.wait_for_copy(CopyState::InSync);
        is_done.store(true, Ordering::Relaxed);
        cluster.join(writer);
        cluster.wait_for_copy(CopyState::InSync);
        assert_eq!(cluster.copy(), cluster.volumes(), "round {round}");
    }
}

/// Returns whether the start after `stop` compares a chunk that the guest has not written.
fn is_compared_after(stop: impl FnOnce(&mut Cluster)) -> bool {
    let mut cluster = Cluster::replicated(3);
    cluster.write(0, Change::Data(pattern(1, 4096)));
    rot(&cluster.standby().copy(DATA), 2 * MIB);
    stop(&mut cluster);
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    cluster.copy() == cluster.volumes()
}

#[test]
fn a_clean_stop_needs_no_checksum_pass() {
    assert!(!is_compared_after(|cluster| cluster.primary().guest.quit()));
    assert!(!is_compared_after(Cluster::stop_guest));
}

#[test]
fn an_unclean_stop_needs_a_checksum_pass() {
    assert!(is_compared_after(|cluster| {
        edit(&cluster.primary().volume(DATA), MIB, b"a write that never reached the relay");
        cluster.primary().guest.kill();
    }));
}

#[test]
fn an_image_that_is_edited_or_replaced_while_its_guest_is_stopped_ends_the_attempt_and_is_compared() {
    let changes: [fn(&Cluster); 2] = [
        |cluster| edit(&cluster.primary().volume(DATA), MIB, b"an operator's change"),
        |cluster| {
            fs::write(cluster.primary().volume(".new"), pattern(0, 3 * MIB)).unwrap();
            fs::rename(cluster.primary().volume(".new"), cluster.primary().volume(DATA)).unwrap();
        },
    ];
    for change in changes {
        let mut cluster = Cluster::new(CopyMode::Replica, 3);
        cluster.wait_for_copy(CopyState::Sealed);
        rot(&cluster.standby().copy(DATA), 2 * MIB);
        change(&cluster);
        cluster.wait_for_copy(CopyState::OutOfSync);
        cluster.wait_for_copy(CopyState::Sealed);
        cluster.assert_equal();
    }
}

#[test]
fn a_resync_after_a_change_of_one_percent_transfers_at_most_three_percent() {
    let mut random = seeded();
    let mut cluster = Cluster::replicated(100);
    edit(&cluster.primary().volume(DATA), random.u64(..99 * MIB), &pattern(1, MIB));
    cluster.primary().guest.kill();
    let before = cluster.network().traffic().bytes;
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    let bytes = cluster.network().traffic().bytes - before;
    assert!((MIB..=3 * MIB).contains(&bytes), "{bytes} bytes");
    cluster.assert_equal();
}

#[test]
fn an_image_that_is_removed_from_a_partial_copy_is_sent_again() {
    let mut cluster = Cluster::new(CopyMode::Move, 12);
    cluster.network().hold_after(10 * MIB);
    cluster.wait_for(|cluster| cluster.network().traffic().is_held());
    fs::remove_file(cluster.standby().copy(DATA)).unwrap();
    cluster.network().cut();
    cluster.network().release();
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.assert_equal();
}

#[test]
fn a_complete_copy_that_has_lost_an_image_is_neither_resumed_nor_sealed() {
    let mut cluster = Cluster::replicated(2);
    fs::remove_file(cluster.standby().copy(DATA)).unwrap();
    cluster.network().cut();
    cluster.write(0, Change::Data(pattern(1, 4096)));
    cluster.wait_for_copy(CopyState::InSync);
    cluster.assert_equal();

    resize(&cluster.standby().copy(DATA), MIB);
    cluster.stop_guest();
    cluster.assert_equal();
}
