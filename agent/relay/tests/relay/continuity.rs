//! A copy stays in sync through restarts, swaps of the roles and its replacement, and resyncs little after a crash.

use std::fs;
use std::time::{Duration, Instant};

use blixard_host::runner::script::qemu::StartMode;
use blixard_model::migration::{MigrationOrder, MigrationStep};
use blixard_model::replication::{CopyReport, CopyState};
use blixard_model::types::Hash;
use blixard_relay::qemu::Activity;

use crate::cluster::Cluster;
use crate::guest::Change;
use crate::host::{Host, Images, edit, resize, rot};
use crate::{DATA, MIB, instance, pattern};

impl Cluster {
    fn is_guest_running(&self) -> bool {
        self.primary().guest.qemu.machine().state == "running"
    }

    fn boot_paused(&mut self) {
        assert_eq!(self.launch_paused(), StartMode::Paused);
        self.primary().guest.boot();
    }

    /// Starts the guest paused, and writes as soon as it runs.
    fn restart_and_write(&mut self) {
        self.boot_paused();
        self.wait_for(Self::is_guest_running);
        self.write(MIB, Change::Data(pattern(9, 4096)));
    }

    /// Returns whether a difference that no guest has made is still there, so that no resync has read its chunk.
    fn is_chunk_unread(&self, offset: u64) -> bool {
        let at = usize::try_from(offset).unwrap();
        self.copy().0[DATA][at..at + 8] != self.volumes().0[DATA][at..at + 8]
    }

    /// Reboots the standby without a sync. `lose` undoes the writes that its disk lacks.
    fn crash_standby(&mut self, lose: impl FnOnce(&Self)) {
        let path = self.standby().volumes.standby_path(&instance()).join("copy.json");
        let record = fs::read(&path).unwrap();
        self.hosts[1].stop_relay();
        fs::write(path, record).unwrap();
        lose(self);
        self.hosts[1].boot = Hash::of(b"the second boot");
        self.send_orders();
        self.hosts[1].start_relay();
    }
}

#[test]
fn a_clean_restart_stays_in_sync_and_needs_no_quorum() {
    let mut cluster = Cluster::replicated(3);
    cluster.primary().guest.quit();
    cluster.has_quorum = false;
    cluster.restart_and_write();
    cluster.assert_equal();
}

#[test]
fn a_sealed_copy_is_reopened_for_the_next_start() {
    let mut cluster = Cluster::replicated(3);
    cluster.stop_guest();
    cluster.restart_and_write();
    assert_eq!((cluster.record.lapses, cluster.record.copy), (0, CopyState::InSync));
    cluster.assert_equal();
}

#[test]
fn a_connection_that_ends_after_its_guest_is_not_flapping() {
    let mut cluster = Cluster::replicated(3);
    cluster.network().cut();
    cluster.write(MIB, Change::Data(pattern(9, 4096)));
    // A standby that seals its copy closes the connection, possibly before the primary has noticed the exit.
    cluster.primary().guest.set_activity(Activity::Idle);
    cluster.network().cut();
    cluster.stop_guest();
    assert_eq!(cluster.record.lapses, 0);
}

#[test]
fn a_sealed_copy_is_not_reopened_during_a_migration() {
    let mut cluster = Cluster::replicated(3);
    cluster.stop_guest();
    cluster.has_quorum = false;
    cluster.boot_paused();
    cluster.wait_for(|cluster| cluster.primary().status().may_reopen);
    let attempt = cluster.record.attempt;
    cluster.migration = Some(MigrationOrder { attempt, copy: Some(attempt), step: MigrationStep::Release });
    cluster.wait_for(|cluster| !matches!(cluster.primary().status().report, Some((_, CopyReport::Invalidate))));
}

#[test]
fn a_start_that_fails_leaves_the_copy_in_sync() {
    let mut cluster = Cluster::replicated(3);
    cluster.primary().guest.quit();
    assert_eq!(cluster.launch_paused(), StartMode::Paused);
    cluster.primary().guest.set_activity(Activity::Idle);
    cluster.wait_for(|cluster| !cluster.primary().run_dir.vm_awaits_mirror(&instance()).exists());
    cluster.restart_and_write();
    assert_eq!(cluster.record.lapses, 0);
    cluster.assert_equal();
}

#[test]
fn a_guest_whose_volumes_may_differ_stays_paused_until_the_cluster_has_ended_the_attempt() {
    let differences: [fn(&mut Cluster); 2] = [
        |cluster| {
            edit(&cluster.primary().volume(DATA), 0, b"a write that never reached the relay");
            cluster.primary().guest.kill();
            assert_eq!(cluster.launch_paused(), StartMode::Paused);
        },
        |cluster| {
            cluster.primary().guest.quit();
            assert_eq!(cluster.launch_paused(), StartMode::Paused);
            edit(&cluster.primary().volume(DATA), 0, b"a write of the runner's script");
        },
    ];
    for make_difference in differences {
        let mut cluster = Cluster::replicated(3);
        cluster.has_quorum = false;
        make_difference(&mut cluster);
        cluster.primary().guest.boot();
        cluster.wait_for(|cluster| cluster.primary().status().report.is_some());
        // The hold outlasts the relay.
        cluster.hosts[0].stop_relay();
        cluster.hosts[0].stall_timeout = Duration::from_millis(100);
        cluster.hosts[0].start_relay();
        cluster.wait_for(|cluster| cluster.primary().status().writes_wait);
        assert!(!cluster.is_guest_running());
        cluster.has_quorum = true;
        cluster.wait_for(Cluster::is_guest_running);
        assert_ne!(cluster.record.lapses, 0);
        cluster.wait_for_copy(CopyState::InSync);
        cluster.assert_equal();
    }
}

#[test]
fn volumes_that_were_replaced_before_a_start_end_the_attempt_before_the_launcher_continues() {
    let mut cluster = Cluster::replicated(3);
    cluster.stop_guest();
    cluster.primary().guest.set_activity(Activity::Other);
    edit(&cluster.primary().volume(DATA), 0, b"a restored backup");
    cluster.launch_paused();
    assert_eq!(cluster.record.lapses, 1);
}

#[test]
fn a_held_guest_is_resumed_if_it_cannot_be_mirrored_or_loses_its_standby() {
    let obstacles: [fn(&mut Cluster); 2] = [
        |cluster| cluster.primary().guest.is_too_old.store(true, std::sync::atomic::Ordering::Relaxed),
        |cluster| cluster.record.standby = None,
    ];
    for obstacle in obstacles {
        let mut cluster = Cluster::replicated(3);
        cluster.primary().guest.quit();
        assert_eq!(cluster.launch_paused(), StartMode::Paused);
        obstacle(&mut cluster);
        cluster.send_orders();
        cluster.primary().guest.boot();
        cluster.wait_for(Cluster::is_guest_running);
        assert!(cluster.record.lapses == 1 || cluster.record.standby.is_none());
    }
}

#[test]
fn a_planned_move_swaps_the_roles_in_sync_there_and_back() {
    let mut cluster = Cluster::replicated(3);
    for _ in 0..2 {
        cluster.stop_guest();
        cluster.swap_in_sync();
        cluster.restart_and_write();
        cluster.assert_equal();
    }
    assert_eq!(cluster.record.lapses, 0);
}

#[test]
fn a_move_fails_if_its_target_does_not_seal_the_copy() {
    let mut cluster = Cluster::replicated(3);
    cluster.primary().guest.quit();
    cluster.hosts.iter_mut().for_each(Host::stop_relay);
    cluster.record.is_placed = false;
    cluster.is_moving = true;
    cluster.send_orders();
    cluster.hosts[0].stall_timeout = Duration::from_millis(50);
    cluster.hosts[0].start_relay();
    cluster.wait_for(|cluster| matches!(cluster.primary().status().report, Some((_, CopyReport::Failed(_)))));
    assert_eq!(cluster.record.lapses, 0);
}

#[test]
fn a_comparison_waits_for_the_connection_to_a_copy_in_sync() {
    let mut cluster = Cluster::replicated(3);
    cluster.hosts[0].stop_relay();
    cluster.network().hold_after(0);
    cluster.hosts[0].start_relay();
    let run_dir = cluster.primary().run_dir.clone();
    let comparing = std::thread::spawn(move || blixard_host::relay::verify(&run_dir, &instance(), |_| true));
    let began = Instant::now();
    cluster.wait_for(|_| began.elapsed() > Duration::from_millis(500));
    cluster.network().release();
    cluster.join(comparing).unwrap();
}

#[test]
fn a_former_primary_whose_unit_is_slow_to_stop_stays_in_sync() {
    let mut cluster = Cluster::replicated(3);
    cluster.stop_guest();
    cluster.hosts[0].guest.set_activity(Activity::Other);
    cluster.swap_in_sync();
    let began = Instant::now();
    cluster.wait_for(|_| began.elapsed() > Duration::from_millis(500));
    cluster.hosts[0].guest.set_activity(Activity::Idle);
    cluster.wait_for_copy(CopyState::Sealed);
    assert_eq!(cluster.record.lapses, 0);
}

#[test]
fn a_former_primary_keeps_its_volumes_if_turning_them_into_a_copy_is_interrupted() {
    let mut cluster = Cluster::replicated(3);
    cluster.stop_guest();
    let volumes = cluster.volumes();
    cluster.hosts[0].guest.set_activity(Activity::Other);
    cluster.swap_in_sync();
    cluster.wait_for(|cluster| !cluster.hosts[0].run_dir.relay_primary(&instance()).exists());
    cluster.hosts[0].stop_relay();
    cluster.hosts[1].stop_relay();
    // The images are moved first, and cannot be synced with this among them.
    let pipe = cluster.hosts[0].copy("pipe");
    fs::create_dir_all(cluster.hosts[0].copy("")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, 0o600.into()).unwrap();
    cluster.hosts[0].guest.set_activity(Activity::Idle);
    cluster.send_orders();
    cluster.hosts[0].start_relay();
    cluster.wait_for(|cluster| cluster.hosts[0].has_error("cannot write the copy"));
    cluster.hosts[0].stop_relay();
    assert!(!cluster.hosts[0].volume(DATA).exists());
    fs::remove_file(pipe).unwrap();
    cluster.record.standby = None;
    cluster.send_orders();
    cluster.hosts[0].start_relay();
    cluster.wait_for(|cluster| !cluster.hosts[0].copy("").exists());
    assert_eq!(cluster.hosts[0].set_aside().into_iter().map(|(_, images)| images).collect::<Vec<_>>(), [volumes]);
}

#[test]
fn a_former_primary_whose_hypervisor_was_killed_does_not_stay_in_sync() {
    let mut cluster = Cluster::replicated(3);
    edit(&cluster.primary().volume(DATA), 0, b"a write that never reached the relay");
    cluster.primary().guest.kill();
    cluster.stop_guest();
    cluster.swap_in_sync();
    cluster.wait_for(|cluster| cluster.record.lapses == 1);
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.assert_equal();
}

#[test]
fn a_previous_standby_gets_every_write_until_its_successor_is_in_sync() {
    let mut cluster = Cluster::replicated(8);
    cluster.replace_standby(2);
    cluster.record.bandwidth_mib = std::num::NonZeroU32::new(4);
    cluster.has_quorum = false;
    let has_guaranteed =
        |cluster: &Cluster| cluster.primary().status().report == Some((cluster.record.attempt, CopyReport::InSync));
    for round in 0.. {
        let was_guaranteed = has_guaranteed(&cluster);
        cluster.write(round % 8 * MIB, Change::Data(pattern(round, 4096)));
        assert_eq!(Images::of(&cluster.hosts[1].copy("")), cluster.volumes());
        if was_guaranteed {
            break;
        }
    }
    // Both guarantees outlast the relay.
    cluster.hosts[0].stop_relay();
    cluster.hosts[0].start_relay();
    cluster.write(0, Change::Data(pattern(1, 8192)));
    assert_eq!(Images::of(&cluster.hosts[1].copy("")), cluster.volumes());
    cluster.assert_equal();
    cluster.has_quorum = true;
    cluster.wait_for(|cluster| !cluster.hosts[1].set_aside().is_empty());
    cluster.write(0, Change::Data(pattern(2, 8192)));
    assert_eq!((cluster.record.lapses, cluster.record.copy), (0, CopyState::InSync));
    cluster.assert_equal();
}

#[test]
fn a_guest_does_not_wait_for_a_drained_standby_that_has_gone() {
    let mut cluster = Cluster::replicated(2);
    cluster.is_standby_draining = true;
    // The relay has read the order once it has served a client.
    cluster.send_orders();
    blixard_host::relay::verify(&cluster.primary().run_dir, &instance(), |_| true).unwrap();
    cluster.hosts[1].stop_relay();
    cluster.write(0, Change::Data(pattern(1, 4096)));
    assert_eq!(cluster.record.lapses, 1);
}

#[test]
fn a_resync_after_a_crash_of_the_standby_reads_only_the_last_writes() {
    let mut cluster = Cluster::new(blixard_model::replication::CopyMode::Replica, 4);
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    // A new relay does not count the first copy among the unsynced writes.
    cluster.hosts[0].stop_relay();
    cluster.hosts[0].start_relay();
    cluster.write(MIB, Change::Data(pattern(1, 4096)));
    // No confirmation of a sync arrives from here on.
    cluster.network().hold_after(0);
    cluster.crash_standby(|cluster| {
        rot(&cluster.standby().copy(DATA), MIB);
        rot(&cluster.standby().copy(DATA), 3 * MIB);
    });
    cluster.network().cut();
    cluster.network().release();
    cluster.wait_for_resync();
    assert_eq!([MIB, 3 * MIB].map(|offset| cluster.is_chunk_unread(offset)), [false, true]);
}

#[test]
fn a_standby_that_was_rolled_back_is_compared_in_full() {
    let mut cluster = Cluster::replicated(4);
    cluster.network().cut();
    cluster.write(MIB, Change::Data(pattern(1, 4096)));
    cluster.network().hold_after(0);
    cluster.primary().volumes.update_note("db-0", |note| note.checkpoint += 10).unwrap();
    cluster.crash_standby(|cluster| rot(&cluster.standby().copy(DATA), 3 * MIB));
    cluster.network().cut();
    cluster.network().release();
    cluster.wait_for_resync();
    cluster.assert_equal();
}

#[test]
fn damage_on_the_primary_does_not_cost_the_previous_standby_its_copy() {
    let mut cluster = Cluster::replicated(3);
    cluster.stop_guest();
    cluster.wait_for_copy(CopyState::Sealed);
    let intact = cluster.volumes();
    resize(&cluster.primary().volume(DATA), MIB);
    cluster.wait_for(|cluster| cluster.primary().status().damage.is_some());
    cluster.replace_standby(2);
    cluster.wait_for(|cluster| cluster.primary().has_error("the volumes are damaged"));
    assert_eq!((cluster.record.lapses, Images::of(&cluster.hosts[1].copy(""))), (0, intact));
}
