//! Images that are deleted, shortened, replaced or edited on either host. No step destroys the other version.

use std::path::Path;
use std::time::{Duration, SystemTime};
use std::{fs, thread};

use blixard_host::relay::verify;
use blixard_host::volumes::set_aside::SetAsideReason;
use blixard_model::replication::{CopyMode, CopyState};
use blixard_model::types::Generation;

use crate::cluster::Cluster;
use crate::guest::{Change, SEED};
use crate::host::{edit, resize};
use crate::{DATA, MIB, instance, pattern};

fn replace(path: &Path) {
    let other = path.with_file_name(".new");
    fs::write(&other, pattern(7, fs::metadata(path).unwrap().len())).unwrap();
    fs::rename(other, path).unwrap();
}

type Damage = fn(&Path);

/// Each with the text that a primary reports.
const DAMAGES: [(Damage, &str); 3] = [
    (|path| fs::remove_file(path).unwrap(), "is missing"),
    (|path| resize(path, MIB), "was shortened"),
    (replace, "was replaced"),
];

fn wait_for_damage(cluster: &mut Cluster, text: &str) {
    cluster.wait_for(|cluster| cluster.primary().status().damage.is_some_and(|damage| damage.contains(text)));
}

#[test]
fn a_damaged_standby_is_noticed_while_its_connection_is_idle_and_gets_a_new_copy() {
    for (damage, _) in DAMAGES {
        let mut cluster = Cluster::replicated(2);
        damage(&cluster.standby().copy(DATA));
        cluster.wait_for_resync();
        cluster.assert_equal();
        assert_eq!(cluster.standby().set_aside(), []);
    }
}

#[test]
fn a_damaged_primary_is_reported_and_its_copy_stays_in_sync_until_it_is_promoted() {
    for (damage, text) in DAMAGES {
        let mut cluster = Cluster::replicated(2);
        let intact = cluster.volumes();
        let attempt = cluster.record.attempt;
        damage(&cluster.primary().volume(DATA));
        wait_for_damage(&mut cluster, text);
        cluster.stop_guest();
        assert_eq!(cluster.record.attempt, attempt, "{text}");
        cluster.promote();
        assert_eq!(cluster.volumes(), intact, "{text}");
    }
}

#[test]
fn a_restarted_relay_passes_on_the_writes_to_a_damaged_image() {
    for (damage, text) in DAMAGES {
        let mut cluster = Cluster::replicated(2);
        let mut expected = cluster.volumes();
        let guest = cluster.primary().guest.clone();
        let file = guest.open(DATA);
        damage(&cluster.primary().volume(DATA));
        wait_for_damage(&mut cluster, text);
        cluster.hosts[0].stop_relay();
        cluster.hosts[0].start_relay();
        assert!(cluster.join(thread::spawn(move || guest.write_to(&file, DATA, 0, &Change::Data(pattern(1, 4096))))));
        expected.0.get_mut(DATA).unwrap()[..4096].copy_from_slice(&pattern(1, 4096));
        assert_eq!(cluster.copy(), expected, "{text}");
        wait_for_damage(&mut cluster, text);
        cluster.stop_guest();
        assert_eq!(cluster.record.lapses, 0, "{text}");
        cluster.promote();
        assert_eq!(cluster.volumes(), expected, "{text}");
    }
}

#[test]
fn a_restarted_relay_does_not_compare_a_file_that_has_replaced_the_guests() {
    let mut cluster = Cluster::replicated(2);
    cluster.hosts[0].stop_relay();
    replace(&cluster.primary().volume(DATA));
    cluster.hosts[0].start_relay();
    wait_for_damage(&mut cluster, "was replaced");
    let run_dir = cluster.primary().run_dir.clone();
    let refusal = cluster.join(thread::spawn(move || verify(&run_dir, &instance(), |_| true))).unwrap_err();
    assert!(refusal.to_string().contains("was replaced"), "{refusal}");
    assert_eq!(cluster.record.lapses, 0);
}

#[test]
fn a_restarted_relay_resyncs_an_image_that_was_put_back() {
    let mut cluster = Cluster::replicated(2);
    let image = cluster.primary().volume(DATA);
    let elsewhere = cluster.primary().directory.path().join(DATA);
    cluster.hosts[0].stop_relay();
    fs::rename(&image, &elsewhere).unwrap();
    cluster.invalidate();
    cluster.send_orders();
    cluster.hosts[0].start_relay();
    cluster.wait_for(|cluster| cluster.primary().has_error("is missing"));
    fs::rename(&elsewhere, &image).unwrap();
    cluster.write(0, Change::Data(pattern(1, 4096)));
    cluster.wait_for_copy(CopyState::InSync);
    cluster.assert_equal();
}

#[test]
fn a_restarted_relay_ends_its_guarantee_if_an_image_without_a_mirror_is_gone() {
    let mut cluster = Cluster::new(CopyMode::Replica, 2);
    edit(&cluster.primary().volume(SEED), 0, &pattern(1, 4096));
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    cluster.hosts[0].stop_relay();
    fs::remove_file(cluster.primary().volume(SEED)).unwrap();
    cluster.hosts[0].start_relay();
    cluster.wait_for_copy(CopyState::OutOfSync);
}

#[test]
fn a_replaced_image_is_set_aside_when_the_vm_has_moved_to_its_copy() {
    for standby in [None, Some(0)] {
        let mut cluster = Cluster::replicated(2);
        replace(&cluster.primary().volume(DATA));
        let replacement = cluster.volumes();
        wait_for_damage(&mut cluster, "was replaced");
        cluster.stop_guest();
        cluster.promote();
        cluster.record.standby = standby;
        cluster.wait_for(|cluster| {
            cluster.hosts[0].set_aside() == [(SetAsideReason::DamagedPrimary, replacement.clone())]
        });
    }
}

#[test]
fn an_image_that_is_shortened_while_its_host_is_down_does_not_replace_the_copy() {
    let mut cluster = Cluster::replicated(3);
    let intact = cluster.volumes();
    cluster.hosts[0].stop_relay();
    cluster.primary().guest.kill();
    fs::remove_file(cluster.primary().run_dir.relay_primary(&instance())).unwrap();
    resize(&cluster.primary().volume(DATA), MIB);
    cluster.hosts[0].start_relay();
    cluster.launch();
    // The launcher grows the image to its declared size.
    resize(&cluster.primary().volume(DATA), 3 * MIB);
    cluster.primary().guest.boot();
    cluster.wait_for_copy(CopyState::InSync);
    cluster.assert_equal();
    assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::ImageShortened, intact)]);
    assert_eq!(cluster.primary().status().damage, None);
}

#[test]
fn the_version_from_before_an_edit_is_kept_once() {
    let mut cluster = Cluster::replicated(2);
    let intact = cluster.volumes();
    cluster.stop_guest();
    for seed in 1..=3 {
        edit(&cluster.primary().volume(DATA), MIB, &pattern(seed, 4096));
        cluster.wait_for_copy(CopyState::OutOfSync);
        cluster.wait_for_copy(CopyState::Sealed);
        cluster.assert_equal();
    }
    assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::ImageEdited, intact)]);
}

#[test]
fn stops_crashes_and_failovers_set_nothing_aside() {
    let mut cluster = Cluster::replicated(2);
    let stops: [fn(&mut Cluster); 4] = [
        Cluster::stop_guest,
        |cluster| cluster.primary().guest.quit(),
        |cluster| cluster.primary().guest.kill(),
        |cluster| {
            cluster.stop_guest();
            cluster.promote();
            cluster.record.standby = Some(0);
        },
    ];
    for (seed, stop) in (1..).zip(stops) {
        cluster.write(0, Change::Data(pattern(seed, 4096)));
        stop(&mut cluster);
        cluster.start_guest();
        cluster.wait_for_copy(CopyState::InSync);
    }
    assert!(cluster.hosts.iter().all(|host| host.set_aside().is_empty()));
}

#[test]
fn volumes_of_an_earlier_generation_do_not_replace_the_copy() {
    let mut cluster = Cluster::new(CopyMode::Replica, 2);
    cluster.wait_for_copy(CopyState::Sealed);
    let newer = cluster.copy();
    cluster.hosts[0].stop_relay();
    cluster.primary().volumes.update_note("db-0", |note| note.since = Generation(0)).unwrap();
    cluster.record.since = Generation(0);
    cluster.invalidate();
    cluster.send_orders();
    cluster.hosts[0].start_relay();
    cluster.wait_for_copy(CopyState::Sealed);
    assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::PrimaryOlder, newer)]);
}

#[test]
fn what_damage_has_left_of_a_copy_is_set_aside_without_an_order() {
    for lost in ["log.img", "../copy.json"] {
        let mut cluster = Cluster::new(CopyMode::Replica, 2);
        edit(&cluster.primary().volume("log.img"), 0, &pattern(1, MIB));
        cluster.wait_for_copy(CopyState::Sealed);
        cluster.hosts[0].stop_relay();
        cluster.hosts[1].stop_relay();
        fs::remove_file(cluster.standby().copy(lost)).unwrap();
        let remains = cluster.copy();
        cluster.record.standby = None;
        cluster.send_orders();
        cluster.hosts[1].start_relay();
        cluster.wait_for(|cluster| cluster.hosts[1].volumes.standby_copies().is_empty());
        assert_eq!(cluster.hosts[1].set_aside(), [(SetAsideReason::DamagedStandby, remains)]);
    }
}

#[test]
fn a_former_standby_resyncs_its_earlier_copy_under_the_undo_log() {
    let mut cluster = Cluster::replicated(16);
    let earlier = cluster.volumes();
    cluster.record.standby = None;
    cluster.wait_for(|cluster| {
        cluster.hosts[1].volumes.standby_copies().is_empty() && cluster.primary().run_dir.relay_primaries().is_empty()
    });
    cluster.write(0, Change::Data(pattern(1, 4 * MIB)));
    cluster.record.standby = Some(1);
    cluster.invalidate();
    cluster.network().hold_after(2 * MIB + MIB / 2);
    cluster.wait_for(|cluster| cluster.network().traffic().is_held() && cluster.copy() != earlier);
    assert_eq!(cluster.standby().set_aside(), []);
    cluster.accept_older_copy();
    assert_eq!(cluster.copy(), earlier);
}

#[test]
fn a_former_standby_keeps_its_copy_after_an_older_one_was_accepted() {
    let mut cluster = Cluster::new(CopyMode::Replica, 2);
    cluster.wait_for_copy(CopyState::Sealed);
    let earlier = cluster.copy();
    cluster.record.standby = Some(2);
    cluster.invalidate();
    cluster.wait_for(|cluster| cluster.record.copy == CopyState::Sealed && !cluster.hosts[1].set_aside().is_empty());
    cluster.hosts[0].stop_relay();
    cluster.invalidate();
    cluster.accept_older_copy();
    cluster.promote();
    cluster.record.standby = Some(1);
    cluster.wait_for_copy(CopyState::Sealed);
    assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::FormerStandby, earlier)]);
}

#[test]
fn an_image_that_is_shortened_during_a_resync_does_not_replace_the_last_complete_copy() {
    let mut cluster = Cluster::replicated(64);
    let complete = cluster.copy();
    cluster.network().traffic().refuses_connections = true;
    cluster.invalidate();
    cluster.wait_for(|cluster| !cluster.network().traffic().is_connected());
    for offset in (0..64).step_by(4) {
        cluster.write(offset * MIB, Change::Data(pattern(1, 4 * MIB)));
    }
    cluster.network().hold_after(MIB);
    cluster.network().traffic().refuses_connections = false;
    cluster.wait_for(|cluster| cluster.network().traffic().is_held());
    resize(&cluster.primary().volume(DATA), 60 * MIB);
    cluster.network().release();
    cluster.wait_for_copy(CopyState::InSync);
    assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::ImageShortened, complete)]);
}

#[test]
fn a_restarted_relay_does_not_copy_a_file_that_has_replaced_the_guests() {
    let mut cluster = Cluster::replicated(2);
    let intact = cluster.copy();
    cluster.hosts[0].stop_relay();
    replace(&cluster.primary().volume(DATA));
    cluster.invalidate();
    cluster.send_orders();
    cluster.hosts[0].start_relay();
    cluster.wait_for(|cluster| cluster.primary().has_error("was replaced while the VM was running"));
    assert_eq!(cluster.copy(), intact);
}

#[test]
fn an_edit_while_the_host_is_down_ends_the_attempt() {
    let mut cluster = Cluster::replicated(2);
    let intact = cluster.volumes();
    cluster.stop_guest();
    cluster.hosts[0].stop_relay();
    fs::remove_file(cluster.primary().run_dir.relay_primary(&instance())).unwrap();
    edit(&cluster.primary().volume(DATA), MIB, b"a change from a rescue system");
    cluster.hosts[0].start_relay();
    cluster.wait_for_copy(CopyState::OutOfSync);
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.assert_equal();
    assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::ImageEdited, intact)]);
}

#[test]
fn a_rollback_of_the_primary_s_file_system_does_not_overwrite_the_newer_copy() {
    let mut cluster = Cluster::replicated(2);
    let snapshot = cluster.primary().volumes.read_note("db-0").unwrap();
    let monday = fs::read(cluster.primary().volume(DATA)).unwrap();
    cluster.write(MIB, Change::Data(b"friday".to_vec()));
    cluster.stop_guest();
    let friday = cluster.volumes();
    cluster.hosts[0].stop_relay();
    edit(&cluster.primary().volume(DATA), 0, &monday);
    cluster.primary().volumes.lock_notes().unwrap().write("db-0", &snapshot).unwrap();
    cluster.invalidate();
    cluster.hosts[0].start_relay();
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::PrimaryOlder, friday)]);
}

#[test]
fn an_edited_copy_is_not_promoted_and_both_versions_survive() {
    for is_sealed in [false, true] {
        let mut cluster = Cluster::replicated(2);
        let good = cluster.volumes();
        if is_sealed {
            cluster.stop_guest();
            cluster.hosts[1].stop_relay();
        }
        let copy = cluster.standby().copy(DATA);
        edit(&copy, MIB, b"a mistake");
        // The edit may fall into the same tick of the clock as the relay's last write.
        let later = SystemTime::now() + Duration::from_secs(1);
        fs::File::open(&copy).unwrap().set_modified(later).unwrap();
        let edited = cluster.copy();
        if is_sealed {
            cluster.hosts[1].start_relay();
        } else {
            cluster.stop_guest();
        }
        cluster
            .wait_for(|cluster| cluster.record.copy == CopyState::Sealed && !cluster.standby().set_aside().is_empty());
        cluster.wait_for(|cluster| cluster.standby().copy(DATA).exists() && cluster.copy() == good);
        assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::StandbyEdited, edited)]);
    }
}

#[test]
fn a_copy_whose_record_is_garbage_is_set_aside() {
    let mut cluster = Cluster::replicated(2);
    let good = cluster.volumes();
    cluster.hosts[1].stop_relay();
    fs::write(cluster.standby().volumes.standby_path(&instance()).join("copy.json"), "").unwrap();
    cluster.hosts[1].start_relay();
    cluster.wait_for_resync();
    assert_eq!(cluster.standby().set_aside(), [(SetAsideReason::DamagedStandby, good)]);
}
