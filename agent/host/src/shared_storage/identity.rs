//! The identity of a shared storage: a random id in `MOUNT/blixard/.id`, which the first host that mounts it creates.
//!
//! The cluster records the id with the first VM that uses a mount point. A host with another id there is not chosen, and
//! its launcher refuses a start, because every VM would look new on that storage and get empty volumes.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use blixard_model::limits;
use blixard_model::types::Hash;
use blixard_sys::durable::NewFile;
use blixard_sys::input;

use super::{ROOT, StorageError};
use crate::run_dir::{self, FileError, RunDir};
use crate::volumes::random_hex;

pub fn path(mount_point: &Path) -> PathBuf {
    mount_point.join(ROOT).join(".id")
}

/// Returns the id of the mounted storage. An invalid file counts as an id that no cluster expects.
fn read(mount_point: &Path) -> io::Result<Hash> {
    let file = input::read_file(path(mount_point), limits::MESSAGE)?;
    Ok(String::from_utf8_lossy(&file).trim().parse().unwrap_or_else(|_| Hash::of(&file)))
}

/// Returns the id of the mounted storage, after creating it if there is none.
pub(super) fn read_or_create(mount_point: &Path) -> io::Result<Hash> {
    match read(mount_point) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        found => return found,
    }
    let id = random_hex(32);
    let target = path(mount_point);
    let created = NewFile::beside(&target).and_then(|new| {
        // Some file systems have fixed modes.
        _ = new.file().set_permissions(Permissions::from_mode(0o644));
        writeln!(new.file(), "{id}")?;
        new.persist(&target)
    });
    // Another host may have been faster.
    read(mount_point).map_err(|error| created.err().unwrap_or(error))
}

/// Tells the launcher which storage the cluster expects at each mount point.
///
/// # Errors
/// The file cannot be written.
pub fn expect(run_dir: &RunDir, ids: &BTreeMap<String, Hash>) -> Result<(), FileError> {
    let path = expected_path(run_dir);
    if ids.is_empty() { run_dir::remove(&path) } else { run_dir::write(&path, ids) }
}

fn expected_path(run_dir: &RunDir) -> PathBuf {
    run_dir.mounts().join("identities.json")
}

/// Returns the id that the cluster expects at a mount point, once a VM has used it.
pub(crate) fn expected(run_dir: &RunDir, mount_point: &Path) -> Result<Option<Hash>, FileError> {
    let ids: BTreeMap<PathBuf, Hash> = run_dir::read(&expected_path(run_dir))?.unwrap_or_default();
    Ok(ids.get(mount_point).copied())
}

/// Checks that the mounted storage is the `expected` one. Call it as the VM user.
pub(crate) fn check(mount_point: &Path, expected: Hash) -> Result<(), StorageError> {
    match read(mount_point) {
        Ok(found) if found == expected => Ok(()),
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => {
            Err(StorageError::Access { path: path(mount_point), cause })
        }
        _ => Err(StorageError::Foreign { mount_point: mount_point.to_owned(), expected }),
    }
}

#[cfg(test)]
mod tests;
