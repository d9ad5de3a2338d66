//! After an orderly stop of both hosts, a resync reads only what the standby has missed. After any doubt it reads all.

use std::fs;
use std::path::{Path, PathBuf};

use blixard_host::run_dir;
use blixard_host::volumes::set_aside::SetAsideReason;
use blixard_host::volumes::watch::WatchEvent;
use blixard_model::replication::CopyState;
use blixard_model::types::Hash;
use blixard_relay::qemu::Activity;
use blixard_relay::wire::{AssumedContent, ReplicationResponse};
use serde_json::Value;

use crate::cluster::Cluster;
use crate::guest::Change;
use crate::host::{Host, edit, resize, rot};
use crate::peer::{Peer, as_member, hello};
use crate::{DATA, MIB, instance, pattern};

/// The offset of a difference that only a full comparison finds.
const MARKER: usize = 2 << 20;
/// The records' places in the primary's note and in the standby's `copy.json`.
const PRIMARY_RECORD: &str = "/watch/orderly_stop";
const STANDBY_RECORD: &str = "/closed";

type Step = fn(&mut Cluster);

/// Returns a cluster whose guest runs, with a difference at [`MARKER`].
fn marked() -> Cluster {
    let mut cluster = Cluster::replicated(3);
    edit(&cluster.primary().volume(DATA), MARKER as u64, b"a marker");
    cluster.write(0, Change::Data(pattern(1, 4096)));
    cluster
}

/// Returns such a cluster after an orderly stop of its guest and its hosts.
fn stopped() -> Cluster {
    let mut cluster = marked();
    cluster.stop_guest();
    shut_down(&mut cluster);
    cluster
}

/// Stops the relays, and returns once a change of a file gets a later time than any before.
fn stop_relays(cluster: &mut Cluster) {
    cluster.hosts.iter_mut().for_each(Host::stop_relay);
    let stopped_at = file_time();
    cluster.wait_for(|_| file_time() > stopped_at);
}

fn file_time() -> std::time::SystemTime {
    tempfile::tempfile().unwrap().metadata().unwrap().modified().unwrap()
}

fn shut_down(cluster: &mut Cluster) {
    stop_relays(cluster);
    for host in &mut cluster.hosts {
        run_dir::remove(&host.run_dir.relay_primary(&instance())).unwrap();
        host.boot = Hash::of(format!("the boot after {:?}", host.boot).as_bytes());
    }
}

fn power_on(cluster: &mut Cluster) {
    cluster.send_orders();
    cluster.hosts.iter_mut().for_each(Host::start_relay);
    cluster.wait_for(|cluster| cluster.primary().run_dir.relay_status(&instance()).exists());
}

/// Starts the hosts and the guest, and returns whether the resync has read everything. No other difference may remain.
fn start_compares_all(cluster: &mut Cluster) -> bool {
    let before = cluster.record.attempt;
    cluster.record.is_placed = true;
    power_on(cluster);
    cluster.launch_paused();
    cluster.primary().guest.boot();
    cluster.wait_for(|cluster| cluster.record.attempt != before && cluster.record.copy == CopyState::InSync);
    let volumes = cluster.volumes();
    let mut copy = cluster.copy();
    let is_equal = copy == volumes;
    copy.0.get_mut(DATA).unwrap()[MARKER..][..8].copy_from_slice(&volumes.0[DATA][MARKER..][..8]);
    assert_eq!(copy, volumes);
    is_equal
}

fn note_path(cluster: &Cluster) -> PathBuf {
    cluster.primary().volumes.root().join(".volumes/db-0.json")
}

fn copy_path(cluster: &Cluster) -> PathBuf {
    cluster.standby().copy("../copy.json")
}

fn read(path: &Path, pointer: &str) -> Value {
    let json: Value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
    json.pointer(pointer).cloned().unwrap_or_default()
}

fn set(path: &Path, pointer: &str, value: Value) {
    let mut json = read(path, "");
    *json.pointer_mut(pointer).unwrap() = value;
    fs::write(path, json.to_string()).unwrap();
}

#[test]
fn an_orderly_stop_of_both_hosts_needs_no_comparison() {
    let mut cluster = marked();
    let stops: [Step; 3] = [
        Cluster::stop_guest,
        // The hosts stop before the cluster has learnt of the exit.
        |cluster| cluster.primary().guest.quit(),
        // The guest does not run during one boot.
        |cluster| {
            cluster.stop_guest();
            shut_down(cluster);
            power_on(cluster);
        },
    ];
    for (seed, stop) in (2..).zip(stops) {
        cluster.write(MIB, Change::Data(pattern(seed, 4096)));
        stop(&mut cluster);
        shut_down(&mut cluster);
        assert!(!start_compares_all(&mut cluster), "stop {seed}");
    }
    assert_eq!(cluster.standby().set_aside(), []);
}

/// Returns a cluster whose standby has stopped first, and has missed a write.
fn stopped_out_of_sync() -> Cluster {
    let mut cluster = marked();
    cluster.hosts[1].stop_relay();
    cluster.invalidate();
    cluster.write(MIB, Change::Data(pattern(2, 4096)));
    // The relay sees the exit while the unit is still cleaning up.
    cluster.primary().guest.close_mirrors();
    cluster.primary().guest.set_activity(Activity::Other);
    cluster.wait_for(|cluster| read(&cluster.primary().run_dir.relay_primary(&instance()), "/mirrors").is_null());
    cluster.primary().guest.set_activity(Activity::Idle);
    shut_down(&mut cluster);
    cluster
}

#[test]
fn a_standby_that_has_stopped_first_gets_the_writes_that_it_has_missed() {
    let mut cluster = stopped_out_of_sync();
    // A placement begins a new attempt, possibly before the relay has started.
    cluster.invalidate();
    assert!(!start_compares_all(&mut cluster));
}

#[test]
fn a_start_that_the_agent_prepares_before_the_relay_runs_needs_no_comparison() {
    let mut cluster = stopped();
    cluster.primary().volumes.watch_images(&instance(), cluster.record.since, WatchEvent::Start).unwrap();
    assert!(!start_compares_all(&mut cluster));
}

#[test]
fn a_welcome_that_the_primary_has_missed_costs_no_comparison() {
    let mut cluster = stopped_out_of_sync();
    cluster.send_orders();
    cluster.hosts[1].start_relay();
    let mut hello = hello(&cluster);
    hello.images = serde_json::from_value(read(&copy_path(&cluster), "/images")).unwrap();
    hello.lineages[0] = serde_json::from_value(read(&copy_path(&cluster), "/closed/name")).unwrap();
    let note = fs::read(note_path(&cluster)).unwrap();
    cluster.wait_for(|cluster| {
        let greeted = Peer::greet_with_note(cluster, as_member(&cluster.primary().identity), &hello, &note);
        matches!(greeted, Ok((_, ReplicationResponse::Welcome(AssumedContent::Unknown))))
    });
    cluster.hosts[1].stop_relay();
    assert!(!start_compares_all(&mut cluster));
}

#[test]
fn a_killed_hypervisor_is_not_an_orderly_stop() {
    let mut cluster = marked();
    cluster.primary().guest.kill();
    shut_down(&mut cluster);
    assert!(start_compares_all(&mut cluster));
}

#[test]
fn any_change_after_an_orderly_stop_needs_a_comparison() {
    let changes: [(&str, Step); 7] = [
        ("an edit of the volumes that keeps their mtime", |cluster| rot(&cluster.primary().volume(DATA), MIB)),
        ("an edit of the copy that keeps its mtime", |cluster| rot(&cluster.standby().copy(DATA), MIB)),
        ("a resize", |cluster| resize(&cluster.primary().volume(DATA), 4 * MIB)),
        ("a new image", |cluster| edit(&cluster.primary().volume("added.img"), 0, &pattern(2, MIB))),
        ("a restore of the volumes", |cluster| {
            fs::copy(cluster.primary().volume(DATA), cluster.primary().volume(".new")).unwrap();
            fs::rename(cluster.primary().volume(".new"), cluster.primary().volume(DATA)).unwrap();
        }),
        ("a crashed or released primary", |cluster| set(&note_path(cluster), PRIMARY_RECORD, Value::Null)),
        ("a crashed or released standby", |cluster| set(&copy_path(cluster), STANDBY_RECORD, Value::Null)),
    ];
    for (name, change) in changes {
        let mut cluster = stopped();
        change(&mut cluster);
        assert!(start_compares_all(&mut cluster), "{name}");
    }
}

#[test]
fn a_guarantee_does_not_continue_on_the_record_of_the_primary_alone() {
    let mut cluster = marked();
    cluster.stop_guest();
    stop_relays(&mut cluster);
    rot(&cluster.standby().copy(DATA), MIB);
    assert!(start_compares_all(&mut cluster));
}

#[test]
fn a_host_that_was_rolled_back_to_an_earlier_orderly_stop_needs_a_comparison() {
    for is_primary in [true, false] {
        let mut cluster = stopped();
        let path = if is_primary { note_path(&cluster) } else { copy_path(&cluster) };
        let name = if is_primary { format!("{PRIMARY_RECORD}/lineage") } else { format!("{STANDBY_RECORD}/name") };
        let earlier = read(&path, &name);
        assert!(!start_compares_all(&mut cluster));
        cluster.stop_guest();
        shut_down(&mut cluster);
        // A rollback of a file system leaves a record that matches its images.
        set(&path, &name, earlier);
        assert!(start_compares_all(&mut cluster), "{name}");
    }
}

#[test]
fn both_records_are_withdrawn_before_a_write_so_that_a_crash_needs_a_comparison() {
    let mut cluster = stopped();
    assert!(read(&note_path(&cluster), PRIMARY_RECORD).is_object());
    power_on(&mut cluster);
    assert_eq!(read(&note_path(&cluster), PRIMARY_RECORD), Value::Null);
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    assert_eq!(read(&copy_path(&cluster), STANDBY_RECORD), Value::Null);
    shut_down(&mut cluster);
    cluster.primary().guest.kill();
    assert!(start_compares_all(&mut cluster));
}

#[test]
fn a_record_that_a_full_disk_cannot_remove_is_void_and_prevents_no_start() {
    let mut cluster = stopped();
    let obstacle = note_path(&cluster).with_extension("tmp");
    fs::create_dir(&obstacle).unwrap();
    power_on(&mut cluster);
    cluster.launch_paused();
    shut_down(&mut cluster);
    cluster.primary().guest.kill();
    fs::remove_dir(obstacle).unwrap();
    assert!(read(&note_path(&cluster), PRIMARY_RECORD).is_object());
    assert!(start_compares_all(&mut cluster));
}

#[test]
fn an_edit_or_a_promotion_after_the_next_boot_needs_a_comparison() {
    let mut cluster = stopped();
    let intact = cluster.copy();
    power_on(&mut cluster);
    edit(&cluster.primary().volume(DATA), MIB, b"a mistake");
    cluster.wait_for_copy(CopyState::OutOfSync);
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.assert_equal();
    assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::ImageEdited, intact)]);

    let mut cluster = stopped();
    power_on(&mut cluster);
    cluster.swap_roles();
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.assert_equal();
}
