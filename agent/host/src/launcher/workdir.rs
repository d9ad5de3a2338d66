//! Privileged operations on a VM's working directory: ownership repair before a start, and cleanup after the VM leaves.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;
use std::{fs, io};

use blixard_model::types::InstanceId;
use blixard_sys::if_exists;
use rustix::fs::{AtFlags, FileType, FlockOperation, Gid, Mode, OFlags, Uid};

use super::error::{LauncherError, RefusedStart};
use crate::account::AccountIds;
use crate::files::probe::{Condition, probe};
use crate::guest::saved_files;
use crate::run_dir::{InstalledVm, RunDir};
use crate::runner::SCRATCH;
use crate::volumes::VolumeDir;

/// The bits of a mode for users other than the owner and the group.
const OTHERS: u32 = 0o007;

/// Deletes all of an instance's files except its volumes, unless the instance has been placed on this host again.
///
/// The agent writes an instance's file before it starts the unit, and `repair_ownership` waits for the lock. A start
/// therefore either cancels the purge or runs after it.
///
/// # Errors
/// Any file system error.
pub fn purge(run_dir: &RunDir, data_dir: &Path, instance: &InstanceId) -> io::Result<()> {
    let volumes = VolumeDir::new(data_dir);
    let _lock = volumes.lock(FlockOperation::LockExclusive)?;
    if run_dir.vm(instance).try_exists()? { Ok(()) } else { volumes.purge(instance) }
}

/// Refuses a start on a file system that has failed.
pub fn check_disk(installed: &InstalledVm, ids: &AccountIds) -> Result<(), LauncherError> {
    let name = installed.unit.instance.to_string();
    match ids.with_user(|| probe(&installed.work_dir, 0)) {
        Ok(Condition::Failed(cause)) => Err(RefusedStart::DiskFailed { name, cause }.into()),
        Ok(_) => Ok(()),
        Err(source) => Err(LauncherError::Account { name, source }),
    }
}

/// Transfers an existing working directory and its files to the VM user, whose uid or gid may have changed, and closes the
/// directory to other users.
///
/// Requires `CAP_CHOWN` and membership of the user's group.
pub fn repair_ownership(work_dir: &Path, ids: &AccountIds) -> io::Result<()> {
    if let Some(data_dir) = work_dir.ancestors().nth(2) {
        VolumeDir::new(data_dir).lock(FlockOperation::LockShared)?;
    }
    let Some(before) = if_exists(fs::metadata(work_dir))? else { return Ok(()) };
    let is_open = before.mode() & OTHERS != 0;
    let is_outdated = before.uid() != 0 && (is_open || (before.uid(), before.gid()) != (ids.uid, ids.gid));
    if is_outdated {
        // Root owns the directory meanwhile, so that its previous owner cannot change it.
        chown(work_dir, Some(0), Some(ids.gid))?;
    }
    if is_open {
        fs::set_permissions(work_dir, fs::Permissions::from_mode(before.mode() & !OTHERS))?;
    }
    let transferred = match fs::read_dir(work_dir) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        entries => entries?.try_for_each(|entry| transfer(&entry?.path(), before.uid(), ids)),
    };
    if is_outdated {
        chown(work_dir, Some(ids.uid), Some(ids.gid))?;
    }
    transferred
}

/// Transfers one entry of a directory that belonged to `previous_uid`.
///
/// A hypervisor can put anything there, so the entry is opened once, without following symlinks, and then used only
/// through its descriptor. Subdirectories are not entered: in a shared directory, the guest controls ownership.
fn transfer(path: &Path, previous_uid: u32, ids: &AccountIds) -> io::Result<()> {
    let entry = rustix::fs::open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    let stat = rustix::fs::fstat(&entry)?;
    let was_owned_by_vm_user = stat.st_uid == previous_uid;
    let is_transferred = match FileType::from_raw_mode(stat.st_mode) {
        // A hard link may lead to a file of another user elsewhere.
        FileType::RegularFile => was_owned_by_vm_user || stat.st_nlink == 1,
        FileType::Directory => stat.st_uid != ids.uid && (was_owned_by_vm_user || path.ends_with(SCRATCH)),
        _ => false,
    };
    // The saved files have the agent's group, and the VM's group must not read them.
    let gid = if path.ends_with(saved_files::DISK) { stat.st_gid } else { ids.gid };
    if is_transferred && stat.st_uid != 0 && (stat.st_uid, stat.st_gid) != (ids.uid, gid) {
        let uid = Uid::from_raw(ids.uid);
        let gid = Gid::from_raw(gid);
        rustix::fs::chownat(&entry, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run_dir;

    #[test]
    fn purge_leaves_an_instance_that_is_placed_here_again() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(dir.path().join("run"));
        let web = "web-0".parse().unwrap();
        let disk = dir.path().join("vms/web-0/.saved-files");
        run_dir::write_bytes(&disk, b"key").unwrap();
        run_dir::write(&run_dir.vm(&web), &()).unwrap();
        purge(&run_dir, dir.path(), &web).unwrap();
        assert!(disk.exists());
        run_dir::remove(&run_dir.vm(&web)).unwrap();
        purge(&run_dir, dir.path(), &web).unwrap();
        assert!(!dir.path().join("vms/web-0").exists());
    }
}
