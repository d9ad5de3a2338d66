//! How a resync sends only the pages of a chunk that differ.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use blixard_model::replication::{CopyMode, CopyState};
use blixard_relay::wire::{ImageExtent, PageSet, ReplicationRequest, ReplicationResponse};
use fastrand::Rng;

use crate::cluster::Cluster;
use crate::guest::Change;
use crate::host::{allocated_bytes, resize};
use crate::peer::{ScriptedStandby, begin_resync, frame};
use crate::{DATA, MIB, pattern, seeded};

const PAGE: u64 = 4096;

/// Returns a cluster that is in sync, whose image has `mib` of data, and then a hole until `bytes`.
fn replicated_sparse(mib: u64, bytes: u64) -> Cluster {
    let mut cluster = Cluster::new(CopyMode::Replica, mib);
    resize(&cluster.primary().volume(DATA), bytes);
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    cluster
}

/// Makes writes that the standby misses. The resync begins once the network accepts connections again.
fn miss(cluster: &mut Cluster, changes: impl IntoIterator<Item = (u64, Change)>) {
    cluster.network().traffic().refuses_connections = true;
    cluster.invalidate();
    cluster.wait_for(|cluster| !cluster.network().traffic().is_connected());
    let guest = cluster.primary().guest.clone();
    let changes: Vec<_> = changes.into_iter().collect();
    let writer = thread::spawn(move || changes.iter().all(|(offset, change)| guest.write(DATA, *offset, change)));
    assert!(cluster.join(writer));
}

/// Runs the resync, checks its result, and returns its bytes in both directions.
fn resync(cluster: &mut Cluster) -> u64 {
    let before = cluster.network().traffic().bytes;
    cluster.network().traffic().refuses_connections = false;
    cluster.wait_for_copy(CopyState::InSync);
    cluster.assert_equal();
    cluster.network().traffic().bytes - before
}

#[test]
fn a_resync_of_scattered_pages_transfers_at_most_twice_their_size() {
    let mut random = seeded();
    let mut cluster = replicated_sparse(12, 23 * MIB + 100 * PAGE + 512);
    let mut offsets: Vec<_> = (0..23).map(|chunk| chunk * MIB + random.u64(..256) * PAGE).collect();
    // This covers the short last page of the short last chunk.
    offsets.push(23 * MIB + 99 * PAGE + 512);
    miss(&mut cluster, offsets.iter().map(|offset| (*offset, Change::Data(pattern(1, PAGE)))));

    let bytes = resync(&mut cluster);
    println!("{bytes} bytes for {} pages", offsets.len());
    assert!(bytes <= 2 * PAGE * offsets.len() as u64, "{bytes} bytes");
    assert!(allocated_bytes(&cluster.standby().copy(DATA)) < 13 * MIB, "the holes remain");
}

#[test]
fn a_page_whose_checksum_collides_is_sent_with_its_whole_chunk() {
    let mut cluster = Cluster::replicated(2);
    let original = pattern(0, PAGE);
    let mut colliding = original.clone();
    // Adding the polynomial of a CRC leaves it unchanged.
    for (byte, term) in colliding.iter_mut().zip(0x1_db71_0641_u64.to_le_bytes()) {
        *byte ^= term;
    }
    assert_eq!(crc32fast::hash(&colliding), crc32fast::hash(&original));

    miss(&mut cluster, [(0, Change::Data(colliding)), (9 * PAGE, Change::Data(pattern(1, PAGE)))]);
    let bytes = resync(&mut cluster);
    assert!((MIB..2 * MIB).contains(&bytes), "{bytes} bytes");
    assert!(!cluster.record.is_faulty && cluster.primary().status().error.is_none());
}

#[test]
fn one_commit_saves_only_the_blocks_that_a_batch_of_patches_overwrites() {
    let mut cluster = Cluster::replicated(8);
    let complete = cluster.copy();
    miss(&mut cluster, (0..8).map(|chunk| (chunk * MIB + MIB / 2, Change::Data(pattern(1, MIB / 4)))));
    cluster.network().hold_after(MIB / 2);
    cluster.network().traffic().refuses_connections = false;
    cluster.wait_for(|cluster| cluster.network().traffic().is_held() && cluster.copy() != complete);

    let marks = fs::read(cluster.standby().copy("../undo/blocks").join(DATA)).unwrap();
    assert_eq!(marks, [[0; 4], [0; 4], [1; 4], [0; 4]].concat().repeat(8));
    cluster.accept_older_copy();
    assert_eq!(cluster.copy(), complete);
}

/// Returns a write of a few sectors. Its data often repeats, so that a page may return to an earlier content.
fn small_write(random: &mut Rng, image_bytes: u64) -> (u64, Change) {
    let bytes = 512 * random.u64(1..24);
    let change = match random.u8(..6) {
        0 => Change::Zeros(bytes),
        1 => Change::Discard(bytes),
        _ => Change::Data(pattern(random.u64(..2), bytes)),
    };
    let offset = random.u64(..=image_bytes / MIB) * MIB + random.u64(..8) * 31 * PAGE + random.u64(..2) * 512;
    (offset.min(image_bytes - bytes), change)
}

#[test]
fn the_copies_are_equal_after_random_writes_to_chunks_that_are_being_patched() {
    const IMAGE_BYTES: u64 = 5 * MIB + 70 * PAGE + 512;
    let mut random = seeded();
    let mut cluster = replicated_sparse(3, IMAGE_BYTES);
    for round in 0..6 {
        miss(&mut cluster, (0..20).map(|_| small_write(&mut random, IMAGE_BYTES)));
        let is_done = Arc::new(AtomicBool::new(false));
        let stop = is_done.clone();
        let guest = cluster.primary().guest.clone();
        let mut random = random.fork();
        cluster.network().traffic().refuses_connections = false;
        cluster.wait_for(|cluster| cluster.network().traffic().is_connected());
        let writer = thread::spawn(move || {
            // These writes spare the second half of each chunk, where they would otherwise hide the loss of a page.
            while !stop.load(Ordering::Relaxed) {
                let (offset, change) = small_write(&mut random, IMAGE_BYTES);
                assert!(offset % MIB >= MIB / 2 || guest.write(DATA, offset, &change));
            }
        });
        cluster.wait_for_copy(CopyState::InSync);
        is_done.store(true, Ordering::Relaxed);
        cluster.join(writer);
        assert_eq!(cluster.copy(), cluster.volumes(), "round {round}");
    }
}

#[test]
fn a_standby_writes_a_patch_only_if_the_chunk_then_has_its_digest() {
    let mut cluster = Cluster::new(CopyMode::Replica, 2);
    cluster.hosts[0].stop_relay();
    let mut peer = begin_resync(&mut cluster);
    let blank = cluster.copy();
    let page = pattern(1, PAGE);
    let mut patched = vec![0; 1 << 20];
    patched[4096..8192].copy_from_slice(&page);
    let digest = *blake3::hash(&patched).as_bytes();
    let mut patch = |number| {
        let mut pages = PageSet::default();
        pages.insert(number);
        let chunk = ImageExtent { image: 0, offset: MIB, bytes: MIB };
        peer.exchange(&frame(&ReplicationRequest::Patch(chunk, digest, pages), &page)).unwrap()
    };

    assert_eq!(patch(2), ReplicationResponse::Differs);
    assert_eq!(cluster.copy(), blank);
    assert_eq!(patch(1), ReplicationResponse::Done);
    assert!(cluster.copy().0[DATA][1 << 20..] == patched);
}

#[test]
fn a_primary_that_sends_no_summary_gets_no_checksums() {
    let mut cluster = Cluster::new(CopyMode::Replica, 2);
    cluster.hosts[0].stop_relay();
    let mut peer = begin_resync(&mut cluster);
    let chunk = ImageExtent { image: 0, offset: 0, bytes: MIB };
    peer.exchange(&frame(&ReplicationRequest::Write(chunk), &vec![7; 1 << 20])).unwrap();
    let compare = ReplicationRequest::Compare(chunk, Some([1; 32]));
    assert_eq!(peer.exchange(&frame(&compare, &[])).unwrap(), ReplicationResponse::Differs);
    let checksums = vec![crc32fast::hash(&[7; 4096]).to_le_bytes(); 256];
    assert_eq!(peer.exchange(&frame(&compare, &[0; 32])).unwrap(), ReplicationResponse::PagesDiffer(checksums));
}

/// Returns the requests and payloads with which a primary repairs four chunks, after `respond` has answered for each one.
///
/// The standby responds only to whole batches, so this hangs if the primary takes a round trip for each chunk.
fn repairs_after(respond: fn(&[u8]) -> ReplicationResponse) -> Vec<(ReplicationRequest, Vec<u8>)> {
    let mut cluster = Cluster::new(CopyMode::Replica, 4);
    let standby = ScriptedStandby::spawn(&mut cluster, move |mut standby| {
        let mut chunks = pattern(0, 4 * MIB).into_iter();
        standby.serve(4, |_| respond(&chunks.by_ref().take(1 << 20).collect::<Vec<_>>()));
        standby.serve(4, |_| ReplicationResponse::Done)
    });
    cluster.join(standby)
}

#[test]
fn a_primary_patches_several_chunks_in_one_round_trip() {
    let repairs = repairs_after(|chunk| {
        let mut checksums: Vec<_> = chunk.chunks(4096).map(|page| crc32fast::hash(page).to_le_bytes()).collect();
        checksums[7][0] ^= 1;
        ReplicationResponse::PagesDiffer(checksums)
    });
    for (request, payload) in repairs {
        assert!(matches!(request, ReplicationRequest::Patch(_, _, pages) if pages.pages().eq([7])), "{request:?}");
        assert_eq!(payload.len(), 4096);
    }
}

#[test]
fn a_chunk_is_sent_whole_if_all_its_pages_differ_or_the_standby_sends_no_checksums() {
    let wholly_different = repairs_after(|_| ReplicationResponse::PagesDiffer(vec![[0; 4]; 256]));
    let released = repairs_after(|_| ReplicationResponse::Differs);
    for (request, _) in [wholly_different, released].concat() {
        assert!(matches!(request, ReplicationRequest::Repair(..)), "{request:?}");
    }
}
