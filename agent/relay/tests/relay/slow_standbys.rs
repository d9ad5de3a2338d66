//! What keeps a standby's syncs from delaying the guest.

use std::fs::{self, File};
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use blixard_host::volumes::note::Note;
use blixard_model::replication::{CopyMode, CopyState};
use blixard_relay::wire::{ImageExtent, ReplicationRequest, ReplicationResponse};
use rustix::fs::{CWD, FileType, Mode, mknodat};

use crate::cluster::Cluster;
use crate::guest::Change;
use crate::peer::{Peer, begin_resync, frame};
use crate::{DATA, MIB, pattern};

/// Returns a cluster whose standby has a complete copy, and the connection that has made it.
fn with_complete_copy() -> (Cluster, Peer) {
    let mut cluster = Cluster::new(CopyMode::Replica, 2);
    cluster.hosts[0].stop_relay();
    let mut peer = begin_resync(&mut cluster);
    assert_eq!(peer.exchange(&frame(&ReplicationRequest::Finish, &[])).unwrap(), ReplicationResponse::Done);
    (cluster, peer)
}

#[test]
fn the_first_commit_of_the_undo_log_covers_all_writes_that_have_arrived() {
    let (mut cluster, _) = with_complete_copy();
    let mut peer = begin_resync(&mut cluster);
    let [first, last] =
        [0, MIB].map(|offset| frame(&ReplicationRequest::Write(ImageExtent { image: 0, offset, bytes: 1 }), &[1]));
    // This ends the session before the last write can cause a commit of its own.
    let invalid = frame(&ReplicationRequest::Note, &[]);
    assert!(matches!(peer.exchange(&[first, invalid, last].concat()), Ok(ReplicationResponse::Failed(_))));
    let marks = fs::read(cluster.standby().copy("../undo/blocks").join(DATA)).unwrap();
    assert_eq!([marks[0], marks[1], marks[16]], [1, 0, 1]);
}

#[test]
fn a_note_is_acknowledged_while_its_write_hangs_and_is_written_again_after_a_failure() {
    let (mut cluster, mut peer) = with_complete_copy();
    let [temporary, moved, record] =
        ["../copy.tmp", "../pipe", "../copy.json"].map(|name| cluster.standby().copy(name));
    // Opening a pipe blocks until it has a reader, and syncing it fails.
    mknodat(CWD, &temporary, FileType::Fifo, Mode::RWXU, 0).unwrap();
    let note = serde_json::to_vec(&Note { checkpoint: 7, ..Note::default() }).unwrap();
    peer.0.sock.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let response = peer.exchange(&frame(&ReplicationRequest::Note, &note));
    fs::rename(temporary, &moved).unwrap();
    let _reader = File::options().read(true).write(true).open(moved).unwrap();
    assert_eq!(response.unwrap(), ReplicationResponse::Done);
    cluster.wait_for(|_| fs::read_to_string(&record).unwrap().contains(r#""checkpoint":7"#));
}

/// Holds the network back, and returns whether a write completes nevertheless. Releases the network otherwise.
fn completes_without_standby(cluster: &mut Cluster) -> bool {
    cluster.write(0, Change::Data(pattern(1, 4096)));
    cluster.network().hold_after(0);
    let write = cluster.begin_write(0, Change::Data(pattern(2, 4096)));
    let began = Instant::now();
    cluster.wait_for(|_| write.is_finished() || began.elapsed() > Duration::from_millis(500));
    let is_complete = write.is_finished();
    if !is_complete {
        cluster.network().release();
    }
    assert!(cluster.join(write));
    is_complete
}

#[test]
fn a_write_does_not_wait_for_a_partial_copy_and_is_sent_again_if_it_is_lost() {
    let mut cluster = Cluster::new(CopyMode::Replica, 24);
    cluster.record.bandwidth_mib = NonZeroU32::new(1);
    cluster.start_guest();
    cluster.wait_for(|cluster| cluster.network().traffic().bytes > MIB);
    // On a busy machine, the standby may be too slow for the guest to run ahead.
    assert!((0..10).any(|_| completes_without_standby(&mut cluster)));
    cluster.record.bandwidth_mib = None;
    cluster.invalidate();
    cluster.send_orders();
    cluster.network().cut();
    cluster.network().release();
    cluster.wait_for_copy(CopyState::InSync);
    cluster.assert_equal();
    assert!(!completes_without_standby(&mut cluster), "the copy is in sync");
}
