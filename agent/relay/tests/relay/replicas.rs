//! A running guest's writes, while relays, hosts and networks fail.

use std::fs;
use std::io::Read as _;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use blixard_host::relay::{ControlRequest, write_line};
use blixard_host::runner::declared_volumes::DeclaredVolume;
use blixard_model::replication::{CopyMode, CopyReport, CopyState};
use blixard_model::types::Hash;
use blixard_relay::qemu::NBD_SOCKET;

use crate::cluster::Cluster;
use crate::guest::{Change, SEED};
use crate::host::{Images, allocated_bytes, edit};
use crate::{DATA, MIB, instance, pattern};

fn asks_to_diverge(cluster: &Cluster) -> bool {
    cluster.primary().status().report == Some((cluster.record.attempt, CopyReport::Invalidate))
}

#[test]
fn the_copy_has_each_write_when_it_completes() {
    let mut cluster = Cluster::replicated(8);
    let attempt = cluster.record.attempt;
    for (offset, change) in [
        (512, Change::Data(pattern(1, 512))),
        (MIB - 512, Change::Data(pattern(2, 4 * MIB))),
        (MIB + 512, Change::Zeros(2 * MIB)),
        (4 * MIB - 512, Change::Discard(4 * MIB + 512)),
        (0, Change::IgnoredDiscard(MIB)),
        (1024, Change::IgnoredDiscard(512)),
        (2 * MIB, Change::IgnoredDiscard(MIB + 1024)),
        (1024, Change::Discard(512)),
    ] {
        cluster.write(offset, change);
        cluster.assert_equal();
    }
    assert!(allocated_bytes(&cluster.standby().copy(DATA)) < 3 * MIB);
    assert_eq!(cluster.record.attempt, attempt);
}

#[test]
fn a_write_waits_for_a_silent_standby_until_the_cluster_has_ended_the_attempt() {
    let mut cluster = Cluster::new(CopyMode::Replica, 2);
    cluster.hosts[0].stop_relay();
    cluster.hosts[0].stall_timeout = Duration::from_millis(500);
    cluster.hosts[0].start_relay();
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    cluster.has_quorum = false;
    cluster.network().hold_after(0);
    let write = cluster.begin_write(0, Change::Data(pattern(1, 4096)));
    cluster.wait_for(|cluster| asks_to_diverge(cluster) && cluster.primary().status().writes_wait);
    assert!(!write.is_finished());

    cluster.has_quorum = true;
    assert!(cluster.join(write));
    assert_eq!(cluster.record.copy, CopyState::OutOfSync);
    cluster.write(MIB, Change::Data(pattern(2, 4096)));
    cluster.network().cut();
    cluster.network().release();
    cluster.wait_for_copy(CopyState::InSync);
    cluster.assert_equal();
}

#[test]
fn a_restart_of_either_relay_keeps_the_guarantee_and_the_write_in_progress() {
    for host in [0, 1] {
        let mut cluster = Cluster::replicated(2);
        let attempt = cluster.record.attempt;
        cluster.network().hold_after(100_000);
        let write = cluster.begin_write(0, Change::Data(pattern(1, MIB)));
        cluster.wait_for(|cluster| cluster.network().traffic().is_held());
        cluster.hosts[host].stop_relay();
        cluster.network().cut();
        cluster.network().release();
        assert!(!write.is_finished());
        cluster.hosts[host].start_relay();
        assert!(cluster.join(write));
        cluster.assert_equal();
        assert_eq!((cluster.record.attempt, cluster.record.copy), (attempt, CopyState::InSync), "host {host}");
    }
}

/// Restarts the standby's host, which has had no chance to close its copy.
fn cut_power_of_standby(cluster: &mut Cluster, lose_writes: impl FnOnce(&Cluster)) {
    let path = cluster.standby().volumes.standby_path(&instance()).join("copy.json");
    let record = fs::read(&path).unwrap();
    cluster.hosts[1].stop_relay();
    fs::write(path, record).unwrap();
    lose_writes(cluster);
    cluster.hosts[1].boot = Hash::of(b"the second boot");
    cluster.send_orders();
    cluster.hosts[1].start_relay();
}

/// Returns a cluster whose standby has lost a write with its power, and has reported that.
fn with_unclean_copy() -> Cluster {
    let mut cluster = Cluster::replicated(4);
    cluster.write(MIB, Change::Data(pattern(1, 4096)));
    cluster.network().traffic().refuses_connections = true;
    cut_power_of_standby(&mut cluster, |cluster| edit(&cluster.standby().copy(DATA), MIB, b"older data"));
    cluster.wait_for_copy(CopyState::OutOfSync);
    cluster.wait_for(|cluster| cluster.record.complete_at.is_some() && cluster.standby().status().is_unclean);
    cluster
}

#[test]
fn the_copy_of_a_standby_that_has_lost_power_is_unclean_until_it_is_compared() {
    let mut cluster = with_unclean_copy();
    cluster.network().traffic().refuses_connections = false;
    cluster.wait_for_copy(CopyState::InSync);
    cluster.assert_equal();
    cluster.wait_for(|cluster| !cluster.standby().status().is_unclean);
}

#[test]
fn an_unclean_copy_survives_an_interrupted_resync_and_can_be_accepted() {
    let mut cluster = with_unclean_copy();
    let unclean = cluster.copy();
    cluster.write(0, Change::Data(pattern(2, 4 * MIB)));
    cluster.network().hold_after(2 * MIB + MIB / 2);
    cluster.network().traffic().refuses_connections = false;
    cluster.wait_for(|cluster| cluster.network().traffic().is_held() && cluster.copy() != unclean);
    cluster.accept_older_copy();
    cluster.promote();
    assert_eq!(cluster.volumes(), unclean);
}

#[test]
fn an_unclean_copy_without_an_order_is_set_aside() {
    let mut cluster = with_unclean_copy();
    let unclean = cluster.copy();
    cluster.record.standby = None;
    cluster.wait_for(|cluster| cluster.hosts[1].volumes.standby_copies().is_empty());
    assert_eq!(Images::of(&cluster.hosts[1].volumes.path("db-0.given-up-1")), unclean);
    assert!(cluster.hosts[1].volumes.set_aside_directories()["db-0.given-up-1"].is_unclean);
}

#[test]
fn a_standby_that_syncs_every_write_can_take_over_after_both_hosts_have_lost_power() {
    let mut cluster = Cluster::new(CopyMode::SyncedReplica, 2);
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    cluster.write(MIB, Change::Data(pattern(1, 4096)));
    let images = cluster.volumes();
    cluster.hosts[0].stop_relay();
    cut_power_of_standby(&mut cluster, |_| {});
    cluster.record.is_placed = false;
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.promote();
    assert_eq!(cluster.volumes(), images);
}

#[test]
fn a_previous_primary_becomes_the_standby_and_receives_only_the_differences() {
    let mut cluster = Cluster::replicated(8);
    cluster.stop_guest();
    cluster.hosts[0].stop_relay();
    edit(&cluster.primary().volume(DATA), 7 * MIB, b"a write that was never acknowledged");
    cluster.promote();
    cluster.record.standby = Some(0);
    cluster.send_orders();
    cluster.hosts[0].start_relay();
    cluster.start_guest();
    cluster.write(0, Change::Data(pattern(1, 4096)));
    cluster.wait_for_copy(CopyState::InSync);
    cluster.assert_equal();
    assert!(cluster.network().traffic().bytes < 4 * MIB);
    assert!(!cluster.standby().volume("").exists());
}

#[test]
fn a_replaced_standby_sets_its_complete_copy_aside() {
    let mut cluster = Cluster::replicated(2);
    let images = cluster.volumes();
    cluster.record.standby = Some(2);
    cluster.invalidate();
    cluster.wait_for(|cluster| cluster.hosts[1].volumes.standby_copies().is_empty());
    assert_eq!(Images::of(&cluster.hosts[1].volumes.path("db-0.given-up-1")), images);
    cluster.write(0, Change::Data(pattern(1, 4096)));
    cluster.wait_for_copy(CopyState::InSync);
    cluster.assert_equal();
}

#[test]
fn switching_replication_off_completes_the_waiting_writes_and_removes_the_mirrors() {
    let mut cluster = Cluster::replicated(1);
    cluster.network().hold_after(1000);
    let write = cluster.begin_write(0, Change::Data(pattern(1, MIB)));
    cluster.wait_for(|cluster| cluster.network().traffic().is_held());
    cluster.record.standby = None;
    assert!(cluster.join(write));
    cluster.wait_for(|cluster| cluster.primary().run_dir.relay_primaries().is_empty());
    assert_eq!(cluster.primary().guest.jobs(), 0);
    assert!(!cluster.primary().volume(NBD_SOCKET).exists());
}

#[test]
fn a_mirror_job_that_ends_ends_the_attempt() {
    let mut cluster = Cluster::replicated(2);
    cluster.primary().guest.close_mirrors();
    cluster.write(MIB, Change::Data(pattern(1, 4096)));
    cluster.wait_for_resync();
    cluster.assert_equal();
}

#[test]
fn a_hypervisor_does_not_start_until_the_cluster_has_ended_the_attempt() {
    let mut cluster = Cluster::replicated(1);
    cluster.primary().guest.quit();
    cluster.has_quorum = false;
    let run_dir = cluster.primary().run_dir.clone();
    let launcher = std::thread::spawn(move || blixard_host::relay::diverge(&run_dir, &instance()));
    cluster.wait_for(asks_to_diverge);
    assert!(!launcher.is_finished());
    cluster.has_quorum = true;
    cluster.join(launcher).unwrap();
    assert_eq!(cluster.record.copy, CopyState::OutOfSync);
}

#[test]
fn the_connection_of_a_launcher_that_has_given_up_is_closed() {
    let mut cluster = Cluster::replicated(1);
    cluster.has_quorum = false;
    let launcher = UnixStream::connect(cluster.primary().run_dir.relay_socket()).unwrap();
    write_line(&launcher, &ControlRequest::Diverge(instance())).unwrap();
    launcher.shutdown(Shutdown::Write).and_then(|()| launcher.set_nonblocking(true)).unwrap();
    cluster.wait_for(|_| matches!((&launcher).read(&mut [0]), Ok(0)));
}

#[test]
fn a_file_that_changes_without_a_mirror_ends_the_attempt_before_the_mirrors_are_removed() {
    let mut cluster = Cluster::new(CopyMode::Replica, 2);
    cluster.hosts[0].stop_relay();
    // The stall shows only after the relay's next request to QEMU is due.
    cluster.hosts[0].stall_timeout = blixard_relay::STALL_TIMEOUT;
    cluster.hosts[0].start_relay();
    edit(&cluster.primary().volume(SEED), 0, &pattern(1, 4096));
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    cluster.has_quorum = false;
    edit(&cluster.primary().volume(SEED), 0, &pattern(2, 4096));
    cluster.wait_for(|cluster| asks_to_diverge(cluster) && cluster.primary().has_error("is not a block device"));
    cluster.wait_for(|cluster| cluster.primary().status().writes_wait || cluster.primary().guest.jobs() == 0);
    assert_eq!(cluster.primary().guest.jobs(), 1);

    cluster.has_quorum = true;
    cluster.wait_for_copy(CopyState::Precopied);
    assert_eq!(cluster.primary().guest.jobs(), 0);
}

#[test]
fn an_unreachable_standby_is_reported_as_faulty_until_it_is_back() {
    let mut cluster = Cluster::replicated(2);
    cluster.hosts[1].stop_relay();
    cluster.invalidate();
    cluster.wait_for(|cluster| cluster.record.is_faulty);
    cluster.hosts[1].start_relay();
    cluster.wait_for_copy(CopyState::InSync);
    assert!(!cluster.record.is_faulty);
}

#[test]
fn a_declared_volume_that_is_still_blank_is_mirrored() {
    const BLANK: &str = "blank.img";
    let mut cluster = Cluster::new(CopyMode::Replica, 2);
    let declared =
        [DATA, BLANK].map(|image| DeclaredVolume { image: image.to_owned(), auto_create: true, ..<_>::default() });
    cluster.primary().volumes.update_note("db-0", |note| note.declared = Some(declared.into())).unwrap();
    fs::File::create(cluster.primary().volume(BLANK)).unwrap().set_len(MIB).unwrap();
    cluster.wait_for_copy(CopyState::Sealed);
    assert!(!cluster.primary().volumes.read_note("db-0").unwrap().images.contains(BLANK), "a runner may format it");

    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    let guest = cluster.primary().guest.clone();
    assert!(cluster.join(std::thread::spawn(move || guest.write(BLANK, 0, &Change::Data(pattern(1, 4096))))));
    cluster.assert_equal();
    assert_eq!(cluster.standby().set_aside(), []);
}
