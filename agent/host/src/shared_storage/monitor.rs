//! The monitor of one shared mount (`gate mount`). It reports that the mount is usable, syncs the writes of runs
//! that have ended, and records the runners that are chosen for running guests.
//!
//! It has one thread and no timeouts. If the storage hangs, so does the monitor: its heartbeat grows stale and the
//! records stay, which is the right answer to both questions.

use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_model::types::{BootTime, Hash};
use blixard_sys::boot_time::now;
use rustix::fs::{Mode, OFlags};

use super::{SharedStorage, StorageError, check_mount, claims, identity, runner_history};
use crate::account::{AccountIds, KVM_GROUP};
use crate::fence::{cgroup_root, is_empty, unit_groups, unsynced, vms_slice};
use crate::files::space::Space;
use crate::run_dir::{self, Account, RunDir};

/// Interval between looks at the records. It is part of the time in which a fenced host must sync or be reset.
const RECORD_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The age at which a heartbeat no longer counts.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns whether the mount was usable a moment ago. Never touches the mount.
pub fn is_usable(run_dir: &RunDir, mount_point: &Path, now: BootTime) -> bool {
    matches!(run_dir::read::<BootTime>(&heartbeat(run_dir, mount_point)), Ok(Some(at)) if now < at.after(HEARTBEAT_TIMEOUT))
}

/// Returns the [`identity`] of the storage that is mounted.
pub fn mounted_id(run_dir: &RunDir, mount_point: &Path) -> Option<Hash> {
    run_dir::read::<Option<Hash>>(&heartbeat(run_dir, mount_point).with_extension("id")).ok()??
}

/// Returns the last measurement of the storage.
pub fn space(run_dir: &RunDir, mount_point: &Path) -> Option<Space> {
    run_dir::read(&heartbeat(run_dir, mount_point).with_extension("space")).ok()?
}

/// Publishes a measurement of the storage, unless it is missing or unchanged.
fn publish_space(run_dir: &RunDir, mount_point: &Path, measured: Option<Space>) -> Result<(), run_dir::FileError> {
    let Some(measured) = measured else { return Ok(()) };
    if space(run_dir, mount_point) == Some(measured) {
        return Ok(());
    }
    run_dir::write(&heartbeat(run_dir, mount_point).with_extension("space"), &measured)
}

/// Publishes the storage's id and then the heartbeat, so that no host offers a mount whose id is not known yet.
fn publish(run_dir: &RunDir, mount_point: &Path, id: Option<Hash>) -> Result<(), run_dir::FileError> {
    let path = heartbeat(run_dir, mount_point);
    if id != mounted_id(run_dir, mount_point) {
        run_dir::write(&path.with_extension("id"), &id)?;
    }
    run_dir::write(&path, &now())
}

fn heartbeat(run_dir: &RunDir, mount_point: &Path) -> PathBuf {
    run_dir.mounts().join(format!("{}.json", Hash::of(mount_point.as_os_str().as_bytes())))
}

/// Runs the monitor until it is killed. With `once`, syncs the runs whose hypervisors have exited, and returns.
///
/// # Errors
/// The account does not exist, or the run directory is inaccessible.
pub fn run(run_dir: &RunDir, mount_point: &Path, account: &Account, once: bool) -> io::Result<()> {
    let ids = AccountIds::lookup(account, Some(KVM_GROUP)).map_err(io::Error::other)?;
    ids.join_groups().map_err(io::Error::other)?;

    if once {
        // At shutdown, a share's daemon exits a moment after its hypervisor, and nobody would sync afterwards.
        while sync_ended(run_dir, mount_point, &ids)? == Pending::Daemons {
            std::thread::sleep(RECORD_INTERVAL);
        }
        return Ok(());
    }

    let mut next_probe = now();
    let mut probe_log = FailureLog::default();
    let mut sync_log = FailureLog::default();
    let mut history_log = FailureLog::default();
    loop {
        sync_log.note("sync writes to", mount_point, sync_ended(run_dir, mount_point, &ids).map(drop));

        if now() >= next_probe {
            let probed = as_user(&ids, || check_mount(mount_point));
            let written = if probed.is_ok() {
                // A full storage may have no id. The launcher then refuses it if the cluster expects one.
                let id = ids.with_user(|| identity::read_or_create(mount_point)).map_err(io::Error::other)?;
                let space = ids.with_user(|| Space::of(&mount_point.join(super::ROOT))).map_err(io::Error::other)?;
                publish(run_dir, mount_point, id.ok()).and(publish_space(run_dir, mount_point, space.ok()))
            } else {
                run_dir::remove(&heartbeat(run_dir, mount_point))
            };
            if probed.is_ok() {
                history_log.note("record runners on", mount_point, record_runners(run_dir, mount_point, &ids));
            }
            probe_log.note("use", mount_point, probed.and(written.map_err(io::Error::other)));
            next_probe = now().after(PROBE_INTERVAL);
        }

        std::thread::sleep(RECORD_INTERVAL);
    }
}

/// Records the runners that the agent has chosen for the runs on this mount, and publishes their histories.
fn record_runners(run_dir: &RunDir, mount_point: &Path, ids: &AccountIds) -> io::Result<()> {
    // One failure must not hold back the other runs.
    let results: Vec<_> =
        unsynced::all(run_dir)?.iter().map(|run| record_runner(run_dir, mount_point, ids, run)).collect();
    results.into_iter().collect()
}

fn record_runner(
    run_dir: &RunDir,
    mount_point: &Path,
    ids: &AccountIds,
    run: &unsynced::UnsyncedRecord,
) -> io::Result<()> {
    let Some(chosen) = runner_history::pending(run_dir, &run.instance) else { return Ok(()) };
    let storage = run_dir::read::<SharedStorage>(&run.path).map_err(io::Error::other)?;
    if storage.is_none_or(|storage| storage.mount_point != mount_point) {
        return Ok(());
    }
    let history = as_user(ids, || runner_history::record(mount_point, &run.instance, &chosen.runner, Some(&chosen)))?;
    run_dir.vm_shared_history(&run.instance).set(history.as_ref()).map_err(io::Error::other)
}

/// Syncs the writes of the runs on this mount that have ended, and releases their claims and records.
fn sync_ended(run_dir: &RunDir, mount_point: &Path, ids: &AccountIds) -> io::Result<Pending> {
    release_ended(run_dir, &cgroup_root(), mount_point, |storage, run| {
        as_user(ids, || {
            check_mount(mount_point)?;
            sync(storage)?;
            claims::release(storage, run)
        })
    })
}

/// Runs `action` as the VM user, because the storage may map root to an unprivileged user.
fn as_user<T>(ids: &AccountIds, action: impl FnOnce() -> Result<T, StorageError>) -> io::Result<T> {
    ids.with_user(action).map_err(io::Error::other)?.map_err(io::Error::other)
}

/// Logs each failure once.
#[derive(Default)]
struct FailureLog(Option<String>);

impl FailureLog {
    fn note(&mut self, action: &str, mount_point: &Path, result: io::Result<()>) {
        let failure = result.err().map(|error| error.to_string());
        match &failure {
            _ if failure == self.0 => {}
            Some(cause) => eprintln!("blixard mount monitor: cannot {action} {}: {cause}", mount_point.display()),
            None => eprintln!("blixard mount monitor: can {action} {} again", mount_point.display()),
        }
        self.0 = failure;
    }
}

/// What the runs whose hypervisors have exited still wait for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Pending {
    Nothing,
    Daemons,
}

/// Removes the records of the runs on this mount that have no writer left, each after `sync` has succeeded for it.
///
/// The order matters. A record is written from within its unit, so if the unit is empty after the record was listed,
/// that run has ended, and a sync that starts afterwards covers all of its writes.
fn release_ended(
    run_dir: &RunDir,
    cgroups: &Path,
    mount_point: &Path,
    sync: impl Fn(&SharedStorage, &unsynced::UnsyncedRecord) -> io::Result<()>,
) -> io::Result<Pending> {
    let release = |record: unsynced::UnsyncedRecord| {
        if !unit_groups(cgroups, &record.instance).iter().all(|group| is_empty(group)) {
            return Ok(Pending::Nothing);
        }
        let storage = run_dir::read::<SharedStorage>(&record.path).map_err(io::Error::other)?;
        let Some(storage) = storage.filter(|storage| storage.mount_point == mount_point) else {
            return Ok(Pending::Nothing);
        };
        if storage.daemons.iter().any(|unit| !is_empty(&vms_slice(cgroups).join(unit))) {
            return Ok(Pending::Daemons);
        }
        sync(&storage, &record)?;
        run_dir::remove(&record.path).map(|()| Pending::Nothing).map_err(io::Error::other)
    };
    // One failure must not hold back the other records.
    let results: Vec<_> = unsynced::all(run_dir)?.into_iter().map(release).collect();
    results.into_iter().try_fold(Pending::Nothing, |all, one| Ok(all.max(one?)))
}

/// Writes back everything that this host's kernel holds of an instance's data.
fn sync(storage: &SharedStorage) -> Result<(), StorageError> {
    let open = |path: &Path| {
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        io::Result::Ok(File::from(rustix::fs::open(path, flags, Mode::empty())?))
    };
    // The files of a share are unknown, so its sync also waits for the other writers on the file system.
    let mut syncs_everything = !storage.directories.is_empty();
    for image in &storage.images {
        match open(&image.path).and_then(|file| file.sync_all()) {
            // The permissions may have changed since the hypervisor opened the image.
            Err(cause) if cause.kind() == io::ErrorKind::PermissionDenied => syncs_everything = true,
            Err(cause) if cause.kind() != io::ErrorKind::NotFound => {
                return Err(StorageError::Access { path: image.path.clone(), cause });
            }
            _ => {}
        }
    }
    if !syncs_everything {
        return Ok(());
    }
    let path = storage.mount_point.join(super::ROOT);
    open(&path).and_then(|root| Ok(rustix::fs::syncfs(root)?)).map_err(|cause| StorageError::Access { path, cause })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use blixard_model::types::{Failover, InstanceId};

    use super::*;
    use crate::shared_storage::SharedImage;

    fn populate(group: &Path, is_populated: bool) {
        fs::create_dir_all(group).unwrap();
        fs::write(group.join("cgroup.events"), format!("populated {}\n", u8::from(is_populated))).unwrap();
    }

    #[test]
    fn a_record_stays_until_its_writers_are_gone_and_a_later_sync_has_succeeded() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(dir.path());
        let db = "db-0".parse::<InstanceId>().unwrap();
        let storage = SharedStorage { mount_point: "/mnt".into(), daemons: vec!["d.service".into()], ..<_>::default() };
        let release = |mount: &str, sync: &dyn Fn(&SharedStorage) -> io::Result<()>| {
            let result = release_ended(&run_dir, dir.path(), Path::new(mount), |storage, _| sync(storage));
            (result.ok(), unsynced::is_synced(&run_dir, &db))
        };
        unsynced::add(&run_dir, &db, Failover::Manual, &storage).unwrap();
        assert!(unsynced::is_synced(&run_dir, &"db-1".parse().unwrap()));
        let [automatic, manual] = unit_groups(dir.path(), &db);
        let daemon = vms_slice(dir.path()).join("d.service");
        let nothing = Some(Pending::Nothing);
        for (writer, pending) in [(automatic, nothing), (manual, nothing), (daemon, Some(Pending::Daemons))] {
            populate(&writer, true);
            assert_eq!(release("/mnt", &|_| Ok(())), (pending, false), "{}", writer.display());
            populate(&writer, false);
        }
        assert_eq!(release("/other", &|_| Ok(())), (nothing, false));
        assert_eq!(release("/mnt", &|_| Err(io::Error::other("stale handle"))), (None, false));
        let restart = |_: &SharedStorage| {
            unsynced::add(&run_dir, &db, Failover::Manual, &storage).map(drop).map_err(io::Error::other)
        };
        assert_eq!(release("/mnt", &restart), (nothing, false), "a run that starts during the sync keeps its record");
        assert_eq!(release("/mnt", &|_| Ok(())), (nothing, true));
    }

    #[test]
    fn an_image_that_cannot_be_synced_is_an_error_unless_it_was_never_created() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("a.img"), "data").unwrap();
        let synced = |name: &str| {
            let images = vec![SharedImage { path: dir.path().join(name), ..SharedImage::default() }];
            sync(&SharedStorage { images, ..SharedStorage::default() }).is_ok()
        };
        assert_eq!(["a.img", "absent.img", "a.img/b"].map(synced), [true, true, false]);
    }

    #[test]
    fn a_mount_is_usable_until_its_heartbeat_is_stale() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(dir.path());
        let mount = Path::new("/mnt");
        let at = BootTime(5);
        run_dir::write(&heartbeat(&run_dir, mount), &at).unwrap();
        assert!(is_usable(&run_dir, mount, at.after(PROBE_INTERVAL)));
        assert!(!is_usable(&run_dir, mount, at.after(HEARTBEAT_TIMEOUT)));
        assert!(!is_usable(&run_dir, Path::new("/other"), at));
    }
}
