//! Operations on file systems that fill up, disappear, or have reflinks.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_host::backup::create::BackupOptions;
use blixard_host::backup::error::OperationError;
use blixard_host::backup::guest::RunState;
use blixard_host::backup::restore::RestoreRole;
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_host::files::probe::{Condition, probe};
use blixard_host::files::space::SpaceError;
use blixard_host::volumes::backup_history::BackupSchedule;
use blixard_host::volumes::copy::disable_copy_on_write;
use blixard_model::types::{Generation, Timestamp};

use crate::alone::is_alone_after_rerun;
use crate::host::{Host, new_host, text_of};
use crate::skip::report_skipped;

const MIB: usize = 1 << 20;

/// A mounted file system, which is unmounted on drop.
pub struct Mount(PathBuf);

pub fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

impl Mount {
    pub fn tmpfs(path: &Path, mib: usize) -> Self {
        fs::create_dir_all(path).unwrap();
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "test"]).arg(path));
        Self(path.to_owned())
    }

    /// Mounts the file system of type `kind` in the file `disk`, or returns what this machine lacks for that.
    pub fn image(disk: &Path, kind: &str, path: &Path) -> Result<Self, &'static str> {
        fs::create_dir_all(path).unwrap();
        let output = Command::new("mount").args(["-o", "loop"]).arg(disk).arg(path).output().unwrap();
        if output.status.success() {
            return Ok(Self(path.to_owned()));
        }

        if !fs::exists("/dev/loop-control").unwrap() {
            return Err("there are no loop devices");
        }
        // This list includes a module only after a mount has loaded it.
        let supported = fs::read_to_string("/proc/filesystems").unwrap();
        if !supported.split_whitespace().any(|name| name == kind) {
            return Err("the kernel lacks this file system");
        }
        panic!("cannot mount {kind}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Mounts a new exFAT file system through FUSE, because many kernels lack the driver.
    fn exfat(disk: &Path, mib: u64, path: &Path) -> Result<Self, &'static str> {
        if !fs::exists("/dev/fuse").unwrap() || !fs::exists("/dev/loop-control").unwrap() {
            return Err("there is no FUSE or no loop device");
        }
        File::create(disk).unwrap().set_len(mib << 20).unwrap();
        run(Command::new("mkfs.exfat").arg(disk));
        fs::create_dir_all(path).unwrap();
        run(Command::new("mount").args(["-t", "exfat-fuse", "-o", "loop"]).arg(disk).arg(path));
        Ok(Self(path.to_owned()))
    }

    pub fn free_mib(&self) -> u64 {
        let stat = rustix::fs::statvfs(&self.0).unwrap();
        (stat.f_bavail * stat.f_frsize) >> 20
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // A process that another test has just forked may briefly hold a file there.
        run(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

fn fill(host: &Host, mib: usize) {
    host.write("data.img", "data");
    File::options().write(true).open(host.path("data.img")).unwrap().write_all_at(&vec![7; mib * MIB], 16_384).unwrap();
}

#[test]
fn as_root_an_operation_without_room_is_refused_before_it_fills_the_disk() {
    if !is_alone_after_rerun() {
        return;
    }
    let (_dir, host) = new_host();
    let disk = Mount::tmpfs(host.volumes.root(), 40);
    fill(&host, 14);
    host.state.replace(RunState::Running { qmp_socket: None });
    let made = host.back_up_to(&mut host.store(), 0).unwrap();
    assert!(made.warnings[0].contains("paused for the whole backup"), "{made:?}");
    assert_eq!(host.pauses.take(), [(true, 0), (false, 1)]);
    host.state.replace(RunState::Stopped);
    let free = disk.free_mib();
    for error in [host.restore(None).unwrap_err(), host.operation().snapshot(None).unwrap_err()] {
        assert!(matches!(error, OperationError::Space(SpaceError::Insufficient { .. })), "{error}");
    }
    assert_eq!((disk.free_mib(), host.leftovers()), (free, vec![]));
}

#[test]
fn as_root_a_snapshot_that_may_not_fit_leaves_half_of_the_free_space_to_the_guests() {
    let (_dir, host) = new_host();
    let disk = Mount::tmpfs(host.volumes.root(), 140);
    host.write("data.img", "data");
    host.operation().snapshot(None).unwrap();
    host.fill("data.img", 0..40, 1);
    let mut zeros = File::options().append(true).open(host.path("data.img")).unwrap();
    zeros.write_all(&vec![0; 32 * MIB]).unwrap();

    assert!((60..80).contains(&disk.free_mib()), "the data would fit, but a full copy would not");
    assert!(matches!(host.operation().snapshot(None), Err(OperationError::TargetFull(_))));
    assert!(host.leftovers().is_empty());
}

#[test]
fn as_root_an_update_needs_room_for_all_data_but_counts_on_the_snapshot_that_it_replaces() {
    let (_dir, host) = new_host();
    let _disk = Mount::tmpfs(host.volumes.root(), 110);
    host.write("data.img", "data");
    host.fill("data.img", 0..40, 1);
    let running = format!("/nix/store/{}-running", "a".repeat(32)).parse().unwrap();
    let has_room = || host.operation().snapshot_before_stop(Some(&running)).map_err(|error| error.lacks_room());

    host.operation().snapshot_before_update(None).unwrap();
    assert!(matches!(has_room(), Ok(None)));
    assert_eq!(host.names(&host.operation().snapshots()).len(), 1, "the update may still be reverted");

    host.operation().snapshot(Some("shares-its-pieces")).unwrap();
    assert!(matches!(has_room(), Err(true)));
}

#[test]
fn as_root_a_target_without_free_inodes_says_so() {
    let (_dir, host) = new_host();
    let _target = Mount::tmpfs(&host.target(), 100);
    run(Command::new("mount").args(["-o", "remount,nr_inodes=8"]).arg(host.target()));
    fill(&host, 14);
    let error = host.back_up_to(&mut DirectoryStore::incremental(&host.target(), &host.instance), 0).unwrap_err();
    assert!(matches!(error, OperationError::NoInodes(_)), "{error}");
}

#[test]
fn as_root_a_target_without_holes_needs_only_the_size_of_the_data() {
    for open in [DirectoryStore::backups, DirectoryStore::incremental] {
        let (dir, host) = new_host();
        let target = match Mount::exfat(&dir.path().join("exfat"), 1000, &host.target()) {
            Ok(target) => target,
            Err(why) => return report_skipped("backups to exFAT", why),
        };
        fill(&host, 4);
        File::options().write(true).open(host.path("data.img")).unwrap().set_len(50 << 30).unwrap();
        let free_mib = target.free_mib();

        for _ in 0..2 {
            host.back_up_to(&mut open(&host.target(), &host.instance), 0).unwrap();
        }
        assert!(free_mib - target.free_mib() < 20, "{free_mib} MiB were free, now {}", target.free_mib());
        host.write("data.img", "later");
        host.restore(None).unwrap();
        let mut start = [0; 4];
        File::open(host.path("data.img")).unwrap().read_exact_at(&mut start, 0).unwrap();
        assert_eq!(&start, b"data");
    }
}

#[test]
fn as_root_a_target_with_room_for_one_more_backup_is_enough_after_a_kill_and_must_stay_mounted() {
    if !is_alone_after_rerun() {
        return;
    }
    let (_dir, host) = new_host();
    let usb = Mount::tmpfs(&host.target(), 7);
    fill(&host, 2);
    for _ in 0..3 {
        host.back_up("data", 2);
        fs::create_dir(host.target().join("db-0/unfinished")).unwrap();
        fs::write(host.target().join("db-0/unfinished/data.img"), vec![7; 2 * MIB]).unwrap();
    }
    host.back_up("data", 3);
    assert!(matches!(host.back_up_to(&mut host.store(), 1), Err(OperationError::Space(_))));
    assert_eq!(host.names(&host.store()).len(), 3, "retention never makes room first");
    drop(usb);
    assert!(matches!(host.back_up_to(&mut host.store(), 2), Err(OperationError::Mount(_))));
    assert_eq!(fs::read_dir(host.target()).unwrap().count(), 0);
    let mut store = host.store();
    let catalog = host.operation().open_target(&mut store, BackupOptions { allow_unmounted: true, ..<_>::default() });
    host.operation().back_up(&mut store, &catalog.unwrap()).unwrap();
    drop(store);
    host.back_up("data", 2);
}

#[test]
fn as_root_partial_backups_that_fill_their_target_remove_none() {
    // An incremental backup leaves 16 MiB free.
    for (open, mib) in [DirectoryStore::backups, DirectoryStore::incremental].into_iter().zip([9, 23]) {
        let (_dir, host) = new_host();
        let _target = Mount::tmpfs(&host.target(), mib);
        host.write("data.img", "monday");
        host.write("logs.img", "monday");
        let mut store = open(&host.target(), &host.instance);
        let mut made = vec![host.back_up_to(&mut store, 1).unwrap().entry.name];
        fs::remove_file(host.path("logs.img")).unwrap();

        for night in 0..6 {
            host.fill("data.img", 0..2, night);
            made.extend(host.back_up_to(&mut store, 1).ok().map(|backup| backup.entry.name));
            assert_eq!(host.names(&store), made);
        }
        assert!((2..6).contains(&made.len()), "some fit, and then the target is full: {made:?}");
        assert_eq!(host.damage(&store), [""; 0]);
        host.restore_from(&store, Some(&made[0])).unwrap();
        assert_eq!(text_of(&host.path("logs.img")), "monday");
    }
}

#[test]
fn as_root_snapshots_and_rollbacks_share_blocks_on_btrfs_and_xfs() {
    if !is_alone_after_rerun() {
        return;
    }
    for kind in ["btrfs", "xfs"] {
        let (dir, host) = new_host();
        let disk = dir.path().join("disk");
        File::create(&disk).unwrap().set_len(300 << 20).unwrap();
        run(Command::new(format!("mkfs.{kind}")).arg("-q").arg(&disk));
        let mount = match Mount::image(&disk, kind, host.volumes.root()) {
            Ok(mount) => mount,
            Err(why) => {
                report_skipped(&format!("the test of snapshots on {kind}"), why);
                continue;
            }
        };
        fs::create_dir(host.path("")).unwrap();
        disable_copy_on_write(&File::create(host.path("data.img")).unwrap());
        fill(&host, 32);
        File::open(host.path("data.img")).unwrap().sync_all().unwrap();
        let free = mount.free_mib();
        // The socket does not exist, so this fails unless the guest is paused instead.
        host.state.replace(RunState::Running { qmp_socket: Some("qmp.sock".to_owned()) });
        host.operation().snapshot(None).unwrap();
        assert_eq!(host.pauses.take().len(), 2);
        host.state.replace(RunState::Stopped);
        host.write("data.img", "mistake");
        host.restore_from(&host.operation().snapshots(), None).unwrap();
        assert_eq!(text_of(&host.path("data.img")), "data");
        assert!(mount.free_mib() + 16 > free, "{kind}: {free} MiB were free, and {} are", mount.free_mib());
    }
}

#[test]
fn as_root_volumes_in_a_mount_of_their_own_are_restored_set_aside_and_taken_back() {
    let (_dir, host) = new_host();
    host.back_up("before the mount", 0);
    host.volumes.set_aside(&host.instance, Generation(0)).unwrap();
    let _mount = Mount::tmpfs(&host.path(""), 40);
    let name = host.back_up("monday", 0);
    host.write("data.img", "tuesday");
    fs::create_dir(host.path("share")).unwrap();
    host.restore(Some(&name)).unwrap();
    let found = || host.volumes.find(&BackupSchedule::default(), Timestamp(1)).unwrap();
    let texts = || found().iter().map(|found| host.contents_of(&found.name)["data.img"].clone()).collect::<Vec<_>>();
    assert_eq!(texts(), ["monday", "before the mount", "tuesday"]);
    assert!(host.path("share").exists() && host.path(".blixard/db-0.given-up-2").exists());

    host.volumes.set_aside(&host.instance, Generation(0)).unwrap();
    assert_eq!(texts(), ["before the mount", "tuesday", "monday"]);
    for (copy, text) in [("db-0.given-up-2", "tuesday"), ("db-0.given-up-1", "before the mount")] {
        let _staged = host.operation().stage_set_aside(copy, RestoreRole::Own, &Host::owner()).unwrap();
        host.volumes.replace_with_staged(&host.instance).unwrap().unwrap();
        assert_eq!(text_of(&host.path("data.img")), text);
    }
}

#[test]
fn as_root_an_area_that_the_vm_user_has_planted_is_not_used() {
    let (dir, host) = new_host();
    let _mount = Mount::tmpfs(&host.path(""), 40);
    host.back_up("monday", 0);
    std::os::unix::fs::symlink(dir.path(), host.path(".blixard")).unwrap();
    let error = blixard_sys::error_chain(&host.restore(None).unwrap_err());
    assert!(error.contains("not a directory that belongs to root"), "{error}");
}

#[test]
fn as_root_a_probe_tells_a_full_file_system_from_a_read_only_one() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Mount::tmpfs(dir.path(), 1);
    assert_eq!([probe(&disk.0, 0), probe(&disk.0.join("absent"), 0)], [Condition::Working, Condition::Working]);
    assert_eq!(probe(&disk.0, 2 << 20), Condition::Full);
    let read_only = dir.path().join("read-only");
    fs::create_dir(&read_only).unwrap();
    run(Command::new("mount").args(["-t", "tmpfs", "-o", "ro", "test"]).arg(&read_only));
    assert!(probe(&Mount(read_only).0, 0).is_failed());
    assert!(blixard_host::inventory::persistence::is_in_memory(&disk.0));
}
