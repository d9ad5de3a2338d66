//! Restore points: when a host takes one, and how they give way.

use std::fs::File;
use std::process::Command;

use blixard_host::backup::capture::bitmaps::PIECE_BYTES;
use blixard_host::backup::catalog::RecordedRelease;
use blixard_host::backup::error::OperationError;
use blixard_host::backup::guest::RunState;
use blixard_host::backup::restore_points::{MissingPoint, PointOccasion, PointRequest, room};
use blixard_host::backup::snapshots::MAX_SNAPSHOTS;
use blixard_model::manifest::{RestorePointPolicy, RestorePoints};
use blixard_model::types::StorePath;
use serde_json::json;

use crate::alone::is_alone_after_rerun;
use crate::host::{Host, new_host, text_of};
use crate::incremental::boot;
use crate::mounted::{Mount, run};
use crate::skip::report_skipped;
use crate::snapshots::host_without_reflinks;

const MIB: u64 = 1 << 20;
const HOURLY: PointRequest =
    PointRequest { occasion: PointOccasion::Schedule, policy: RestorePointPolicy::Default, floor_bytes: 0 };
const DECLARED: PointRequest =
    PointRequest { policy: RestorePointPolicy::Declared(RestorePoints { hourly: 200, daily: 0 }), ..HOURLY };
const BEFORE_UPDATE: PointRequest = PointRequest { occasion: PointOccasion::BeforeUpdate, ..HOURLY };

/// Takes a point an hour after the last, and returns its name, or why it is missing.
fn take(host: &Host, request: PointRequest) -> Result<Option<String>, MissingPoint> {
    host.now.set(host.now.get() + 3_600_000);
    match host.operation().take_restore_point(request) {
        Ok(made) => Ok(made.map(|made| made.entry.name)),
        Err(OperationError::MissingPoint(missing)) => Err(missing),
        Err(error) => panic!("{error:?}"),
    }
}

/// Overwrites the first `mib` of the volume with new random data, and takes a point.
fn take_after_writing(host: &Host, mib: u64, request: PointRequest) -> Result<Option<String>, MissingPoint> {
    host.write("data.img", "data");
    host.fill("data.img", 0..mib, host.now.get() / 3_600_000);
    take(host, request)
}

fn names(host: &Host) -> Vec<String> {
    host.names(&host.operation().snapshots())
}

#[test]
fn a_running_guest_is_synced_but_not_paused_and_gets_no_point_while_it_is_unchanged() {
    let Some((_dir, host)) = host_without_reflinks() else { return };
    let qemu = boot(&host, 3 * PIECE_BYTES);
    assert!(take(&host, HOURLY).unwrap().is_some());
    assert_eq!(take(&host, HOURLY), Ok(None));

    qemu.state().io("write -q 2M 4k");
    assert!(take(&host, HOURLY).unwrap().is_some());
    assert_eq!((host.syncs.get(), host.pauses.take()), (2, vec![]));
}

#[test]
fn a_guest_that_does_not_sync_still_gets_its_snapshot_with_a_warning() {
    let (_dir, mut host) = new_host();
    host.sync_failure = Some("timed out".to_owned());
    host.write("data.img", "data");
    assert_eq!(host.operation().snapshot(None).unwrap().warnings, [""; 0]);

    host.state.replace(RunState::Running { qmp_socket: None });
    assert!(host.operation().snapshot(None).unwrap().warnings[0].ends_with("latest files: timed out"));
}

#[test]
fn a_guest_that_a_point_would_pause_gets_one_only_on_request() {
    let Some((_dir, host)) = host_without_reflinks() else { return };
    host.write("data.img", "data");
    host.state.replace(RunState::Running { qmp_socket: None });
    assert_eq!((take(&host, HOURLY), host.pauses.take()), (Err(MissingPoint::WouldPause), vec![]));
    assert!(take(&host, DECLARED).unwrap().is_some());
}

#[test]
fn more_than_32_gib_get_no_point_by_default() {
    let Some((_dir, host)) = host_without_reflinks() else { return };
    host.write("data.img", "data");
    // The blocks are only reserved, which takes no time.
    let volume = File::options().write(true).open(host.path("data.img")).unwrap();
    if rustix::fs::fallocate(volume, rustix::fs::FallocateFlags::empty(), 0, 33 << 30).is_err() {
        return report_skipped("the limit on the default restore points", "the disk has no room for 33 GiB");
    }
    assert_eq!(take(&host, HOURLY), Err(MissingPoint::TooLarge));
}

#[test]
fn points_do_not_count_towards_the_limit_of_snapshots() {
    let (_dir, host) = new_host();
    for hour in 0..MAX_SNAPSHOTS {
        host.write("data.img", &hour.to_string());
        take(&host, DECLARED).unwrap();
    }
    host.operation().snapshot(Some("manual")).unwrap();
    assert!(names(&host).len() > MAX_SNAPSHOTS);
}

#[test]
fn a_point_records_its_release_even_after_the_cluster_has_forgotten_that() {
    let (_dir, host) = new_host();
    let runner: StorePath = format!("/nix/store/{}-db", "a".repeat(32)).parse().unwrap();
    let release = RecordedRelease { origin: None, spec: Some(json!({ "runners": [runner] })) };
    host.write("data.img", "data");
    host.volumes.update_note("db-0", |note| note.runner = Some(runner.clone())).unwrap();
    host.releases.borrow_mut().insert(runner, release.clone());

    let backup = host.back_up_to(&mut host.store(), 0).unwrap().entry.metadata.unwrap();
    assert_eq!(backup.release, None, "a backup has no declaration");
    take(&host, HOURLY).unwrap();
    host.releases.borrow_mut().clear();
    let made = host.operation().take_restore_point(BEFORE_UPDATE).unwrap().unwrap();
    assert_eq!(made.entry.metadata.unwrap().release, Some(release));
}

/// Checks the limit of twice the data, on a file system that `host` has to itself.
fn check_size_limit(host: &Host, disk: &Mount) {
    host.write("data.img", "data");
    host.fill("data.img", 0..24, 1);
    let free_mib = || {
        rustix::fs::syncfs(File::open(host.volumes.root()).unwrap()).unwrap();
        disk.free_mib()
    };
    let before = free_mib();

    let points: Vec<_> = (0..8).map(|_| take_after_writing(host, 8, HOURLY).unwrap().unwrap()).collect();
    assert!((3..8).contains(&names(host).len()) && points.ends_with(&names(host)), "{:?}", names(host));
    assert!(before - free_mib() <= 48, "{} MiB", before - free_mib());
}

#[test]
fn as_root_default_points_take_at_most_twice_the_data() {
    let (_dir, host) = new_host();
    let disk = Mount::tmpfs(host.volumes.root(), 200);
    check_size_limit(&host, &disk);
}

#[test]
fn as_root_the_same_limit_holds_for_clones() {
    if !is_alone_after_rerun() {
        return;
    }
    for kind in ["btrfs", "xfs"] {
        let (dir, host) = new_host();
        let image = dir.path().join("disk");
        File::create(&image).unwrap().set_len(400 * MIB).unwrap();
        run(Command::new(format!("mkfs.{kind}")).arg("-q").arg(&image));
        match Mount::image(&image, kind, host.volumes.root()) {
            Ok(disk) => check_size_limit(&host, &disk),
            Err(why) => report_skipped(&format!("the test of restore points on {kind}"), why),
        }
    }
}

#[test]
fn an_attempt_to_repair_an_update_does_not_displace_the_point_from_before_it() {
    let Some((_dir, host)) = host_without_reflinks() else { return };
    let good = take_after_writing(&host, 12, BEFORE_UPDATE).unwrap().unwrap();
    for request in [BEFORE_UPDATE, HOURLY, BEFORE_UPDATE] {
        _ = take_after_writing(&host, 12, request);
    }
    assert_eq!(take_after_writing(&host, 12, HOURLY), Err(MissingPoint::TooMuchChange));
    assert_eq!(names(&host)[0], good);
}

#[test]
fn a_rewrite_of_all_data_leaves_the_earlier_points_for_a_day() {
    let Some((_dir, host)) = host_without_reflinks() else { return };
    take_after_writing(&host, 12, HOURLY).unwrap();
    take_after_writing(&host, 1, HOURLY).unwrap();
    let before = names(&host);
    assert_eq!((take_after_writing(&host, 12, HOURLY), names(&host)), (Err(MissingPoint::TooMuchChange), before));

    host.now.set(host.now.get() + crate::host::DAY_MS);
    let later = take(&host, HOURLY).unwrap().unwrap();
    assert_eq!(names(&host), [later]);
}

#[test]
fn as_root_points_leave_the_floor_free_and_the_oldest_give_way() {
    let (_dir, host) = new_host();
    let disk = Mount::tmpfs(host.volumes.root(), 100);
    let request = PointRequest { floor_bytes: 40 * MIB, ..DECLARED };
    host.write("data.img", "data");
    host.operation().snapshot(Some("manual")).unwrap();

    let points: Vec<_> = (0..9).map(|_| take_after_writing(&host, 10, request).unwrap().unwrap()).collect();
    assert!(disk.free_mib() >= 40 && points.ends_with(&names(&host)[1..]), "{:?}", names(&host));
    let count = names(&host).len();

    assert_eq!(room::restore_floor(&host.volumes, 40 * MIB), [].into());
    assert_eq!(room::restore_floor(&host.volumes, (disk.free_mib() + 5) * MIB), [host.instance.clone()].into());
    assert!(names(&host).len() == count - 1 && points.ends_with(&names(&host)[1..]));

    // A point that cannot fit drops no other.
    assert_eq!(
        take_after_writing(&host, 1, PointRequest { floor_bytes: 95 * MIB, ..request }),
        Err(MissingPoint::NoRoom)
    );
    assert_eq!(names(&host).len(), count - 1);

    room::restore_floor(&host.volumes, 100 * MIB);
    assert_eq!(names(&host), ["manual"]);
}

#[test]
fn as_root_a_restore_and_a_snapshot_take_the_space_of_points_but_not_of_the_one_in_use() {
    let (_dir, host) = new_host();
    let _disk = Mount::tmpfs(host.volumes.root(), 140);
    let points: Vec<_> = (0..5).map(|_| take_after_writing(&host, 20, DECLARED).unwrap().unwrap()).collect();
    host.write("data.img", "mistake");

    let store = host.operation().snapshots();
    host.restore_from(&store, Some(&points[0])).unwrap();
    assert_eq!(text_of(&host.path("data.img")), "data");
    assert_eq!(names(&host)[..2], [points[0].clone(), points[2].clone()]);

    host.operation().snapshot(Some("manual")).unwrap();
    room::restore_floor(&host.volumes, 140 * MIB);
    assert_eq!(names(&host), [points[0].as_str(), "manual"], "the first store still reads its point");
    drop(store);
}

#[test]
fn as_root_points_give_way_when_the_inodes_run_low() {
    let (_dir, host) = new_host();
    let _disk = Mount::tmpfs(host.volumes.root(), 100);
    take_after_writing(&host, 4, HOURLY).unwrap();
    let used = rustix::fs::statvfs(host.volumes.root()).map(|stat| stat.f_files - stat.f_ffree).unwrap();
    run(Command::new("mount").args(["-o", &format!("remount,nr_inodes={}", used + 1)]).arg(host.volumes.root()));

    room::restore_floor(&host.volumes, 0);
    assert_eq!(names(&host), [""; 0]);
}
