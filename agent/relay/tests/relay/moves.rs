//! Moves of volumes whose guest is stopped, or cannot be mirrored.

use std::fs;
use std::num::NonZeroU32;
use std::os::unix::fs::symlink;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use blixard_model::replication::{CopyMode, CopyState};
use blixard_model::types::{Generation, Timestamp};

use crate::cluster::Cluster;
use crate::guest::Change;
use crate::host::{Images, allocated_bytes, edit, resize};
use crate::{DATA, MIB, pattern};

#[test]
fn a_move_keeps_the_data_its_holes_and_its_note_and_then_removes_the_source() {
    let mut cluster = Cluster::new(CopyMode::Move, 2);
    let source = cluster.primary();
    edit(&source.volume("sparse.img"), 70 * MIB - 100, &pattern(1, 5000));
    edit(&source.volume("sparse.img"), 3 * MIB, &vec![0; 2 << 20]);
    resize(&source.volume("sparse.img"), 72 * MIB + 17);
    let note = source.volumes.update_note("db-0", |note| note.backed_up = Timestamp(7)).unwrap();
    let images = cluster.volumes();
    cluster.wait_for_copy(CopyState::Sealed);
    assert!(cluster.network().traffic().bytes < 5 * MIB, "holes and zeros are not sent");
    assert_eq!(cluster.volumes(), images, "the source stays until the copy is installed");

    cluster.promote();
    assert_eq!(cluster.volumes(), images);
    assert!(allocated_bytes(&cluster.primary().volume("sparse.img")) < MIB);
    // A scan must recognise the new files as the same volumes.
    let moved = cluster.primary().volumes.update_note("db-0", |_| {}).unwrap();
    assert_eq!((moved.ids(), moved.backed_up, moved.since), (note.ids(), Timestamp(7), Generation(2)));
    assert_eq!(cluster.primary().volumes.standby_copies(), []);
    cluster.wait_for(|cluster| cluster.hosts[0].volumes.read_note("db-0").is_none());
    assert!(!cluster.hosts[0].volume("").exists());
}

#[test]
fn a_guest_without_mirrors_is_precopied_and_the_second_pass_sends_only_its_changes() {
    let mut cluster = Cluster::new(CopyMode::Move, 8);
    cluster.primary().guest.is_too_old.store(true, Ordering::Relaxed);
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::Precopied);
    assert!(cluster.primary().has_error("is not QEMU 10 or newer"));
    assert_eq!(cluster.record.complete_at, None, "a precopy is not a complete copy");
    cluster.write(5 * MIB, Change::Data(pattern(1, 4096)));
    cluster.write(MIB, Change::Zeros(MIB));
    let before = cluster.network().traffic().bytes;
    cluster.stop_guest();
    cluster.assert_equal();
    assert!(cluster.network().traffic().bytes - before < 2 * MIB);
}

#[test]
fn an_interrupted_move_continues_without_sending_everything_again() {
    for restarted in [None, Some(0), Some(1)] {
        let mut cluster = Cluster::new(CopyMode::Move, 16);
        cluster.network().hold_after(13 * MIB);
        cluster.wait_for(|cluster| {
            cluster.network().traffic().is_held() && allocated_bytes(&cluster.standby().copy(DATA)) >= 12 * MIB
        });
        cluster.network().cut();
        if let Some(host) = restarted {
            cluster.hosts[host].stop_relay();
            cluster.hosts[host].start_relay();
        }
        cluster.network().release();
        cluster.wait_for_copy(CopyState::Sealed);
        cluster.assert_equal();
        let bytes = cluster.network().traffic().bytes;
        assert!(bytes < 18 * MIB, "{bytes} bytes after a restart of {restarted:?}");
    }
}

#[test]
fn a_move_keeps_to_its_bandwidth_limit_and_shows_its_progress() {
    let mut cluster = Cluster::new(CopyMode::Move, 6);
    cluster.record.bandwidth_mib = NonZeroU32::new(4);
    let began = Instant::now();
    cluster.network().hold_after(3 * MIB);
    cluster.wait_for(|cluster| cluster.primary().status().progress.is_some());
    let progress = cluster.primary().status().progress.unwrap();
    assert!(progress.total_bytes == 6 * MIB && progress.remaining_bytes >= 3 * MIB, "{progress:?}");
    cluster.network().release();
    cluster.wait_for_copy(CopyState::Sealed);
    assert!(began.elapsed() >= Duration::from_millis(1400), "{:?}", began.elapsed());
    assert_eq!(cluster.primary().status().sent_bytes, 6 * MIB);
}

fn failure_of(mut cluster: Cluster) -> String {
    cluster.wait_for(|cluster| cluster.record.failure.is_some());
    cluster.wait_for(|cluster| cluster.hosts[1].volumes.standby_copies().is_empty());
    cluster.record.failure.unwrap()
}

#[test]
fn a_move_fails_rather_than_leave_data_behind_or_follow_a_symlink() {
    let cluster = Cluster::new(CopyMode::Move, 1);
    fs::create_dir(cluster.primary().volume("share")).unwrap();
    fs::write(cluster.primary().volume("share/notes"), "data").unwrap();
    assert!(failure_of(cluster).contains("share is a directory or a symlink"));

    let cluster = Cluster::new(CopyMode::Move, 1);
    let outside = cluster.primary().directory.path().join("outside");
    fs::write(&outside, "not a volume").unwrap();
    symlink(outside, cluster.primary().volume("link.img")).unwrap();
    assert!(failure_of(cluster).contains("link.img is a directory or a symlink"));

    let cluster = Cluster::new(CopyMode::Move, 1);
    fs::remove_file(cluster.primary().volume(DATA)).unwrap();
    assert!(failure_of(cluster).contains("data.img is missing"));
}

#[test]
fn a_cancelled_move_leaves_nothing_on_its_target() {
    let mut cluster = Cluster::new(CopyMode::Move, 1);
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.record.standby = None;
    cluster.wait_for(|cluster| cluster.hosts[1].volumes.standby_copies().is_empty());
    assert_eq!(cluster.hosts[1].volumes.instances(), []);
    assert_eq!(cluster.volumes(), Images([(DATA.to_owned(), pattern(0, MIB))].into()));
}

#[test]
fn the_copy_of_a_move_is_kept_once_its_primary_is_lost() {
    let mut cluster = Cluster::new(CopyMode::Move, 1);
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.record.mode = CopyMode::Replica;
    let record = cluster.standby().volumes.standby_path(&crate::instance()).join("copy.json");
    cluster.wait_for(|_| fs::read_to_string(&record).unwrap().contains(r#""is_temporary":false"#));
    cluster.record.standby = None;
    cluster.wait_for(|cluster| cluster.hosts[1].volumes.standby_copies().is_empty());
    assert_eq!(Images::of(&cluster.hosts[1].volumes.path("db-0.given-up-1")), cluster.volumes());
}
