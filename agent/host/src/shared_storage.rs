//! VMs whose volumes and shares are on a file system that several hosts mount, such as NFS.
//!
//! ```text
//!   launcher ── writes ──▶ unsynced record ◀── syncs, removes ── gate mount ── heartbeat ──▶ agent ──▶ scheduler
//!                             ▲        ▲
//!      agent: reports no stop ╯        ╰ fence: lets the watchdog reset the host
//! ```
//!
//! The invariants are:
//!
//! 1. Only the VM's unit and the mount's [`monitor`] touch the storage, because any access may block forever.
//! 2. A run has an [`unsynced`] record from before its first write until all of its writes have reached the storage.
//! 3. An instance is not released while it has a record. The agent does not report its stop, and a fence whose lease
//!    has expired treats the record like a process that cannot be killed.
//! 4. An image is created only on the mounted storage, and only for a new instance or at an operator's request.
//! 5. A run writes to an image only while no other instance has a [claim](claims) on it. A claim lasts as
//!    long as the record.
//! 6. A VM starts only on the storage with the [`identity`] that the cluster has recorded for its mount point.
//! 7. A runner starts only once the storage's [`runner_history`] has admitted it.

pub(crate) mod claims;
pub mod identity;
pub mod monitor;
pub(crate) mod runner_history;
pub(crate) mod start;

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use blixard_model::types::{Hash, InstanceId};
use rustix::fs::{Access, AtFlags, CWD};
use serde::{Deserialize, Serialize};

use crate::runner::{Runner, SHARED_STORAGE};
use crate::shell::word;

/// The directory below a mount point that has one directory for each instance. An operator creates it.
const ROOT: &str = "blixard";

/// What one instance uses of a shared file system. All paths are absolute.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SharedStorage {
    pub mount_point: PathBuf,
    pub images: Vec<SharedImage>,
    /// The sources of the instance's shares.
    pub directories: Vec<PathBuf>,
    /// The units of the virtiofs daemons that write to these directories.
    pub daemons: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SharedImage {
    pub path: PathBuf,
    /// Whether the runner creates and formats the image if it is missing.
    pub auto_create: bool,
    pub read_only: bool,
}

/// Why shared storage cannot be used on this host.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error("the runner's {SHARED_STORAGE} is damaged\nhint: build the runner again")]
    Damaged,
    #[error(
        "this host's configuration does not give the VM access to {}\n\
         hint: add it to services.blixard.sharedStorage.mountPoints, and switch this host to the configuration that \
         declares the VM",
        word(.0)
    )]
    NotGranted(PathBuf),
    #[error("no file system is mounted at {}\nhint: mount it", word(.0))]
    NotMounted(PathBuf),
    #[error(
        "the file system at {} is not the storage that the cluster's VMs have used\n\
         hint: mount the same one on all hosts; if the VMs' data has moved to this one, write {expected} to {}",
        word(mount_point),
        word(identity::path(mount_point))
    )]
    Foreign { mount_point: PathBuf, expected: Hash },
    #[error(
        "the VM user cannot write to {}: {cause}\n\
         hint: if this is the right file system, create the directory and give it to the VM user, whose uid must be the \
         same on all hosts",
        word(path)
    )]
    Root { path: PathBuf, cause: io::Error },
    #[error("cannot access {}: {cause}\nhint: check the storage, and that the VM user may use the path", word(path))]
    Access { path: PathBuf, cause: io::Error },
    #[error(
        "the image {path} is missing\nhint: put it back; for a new, empty volume, run `touch {path}` as the VM user",
        path = word(.0)
    )]
    Missing(PathBuf),
    #[error(
        "the runner history {path} is damaged\n\
         hint: check that the declared release can use the VM's data, and then run `rm {path}` as the VM user",
        path = word(.0)
    )]
    DamagedHistory(PathBuf),
    #[error(
        "the image {} is in use by {}\n\
         hint: wait until that instance has stopped; if its host was powered off or reset, run `rm {}` as the VM user",
        word(image),
        word(user),
        word(claim)
    )]
    InUse { image: PathBuf, user: String, claim: PathBuf },
    #[error(
        "the volume is still on this host\nhint: run `cp --sparse=always {} {}` as the VM user",
        word(local),
        word(shared)
    )]
    StillLocal { local: PathBuf, shared: PathBuf },
    #[error(
        "this host's fence cannot reset the host, which automatic failover on shared storage requires: {0}\n\
         hint: set fence.watchdog to a device that supports magic close, and reboot the host"
    )]
    NoReset(String),
}

impl SharedStorage {
    /// Returns the declaration of a runner, or `None` if it does not use shared storage.
    ///
    /// # Errors
    /// `Damaged`. Ignoring such a list would start the VM without any of the checks.
    pub fn of_runner(runner: &Runner) -> Result<Option<Self>, StorageError> {
        let Some(json) = runner.shared_storage_json() else { return Ok(None) };
        let parsed = serde_json::from_str::<Self>(&json).ok();
        parsed.filter(Self::is_valid).map(Some).ok_or(StorageError::Damaged)
    }

    /// Returns the directory in which an instance's runner creates its images.
    pub fn directory_of(&self, instance: &InstanceId) -> PathBuf {
        self.mount_point.join(ROOT).join(instance.to_string())
    }

    fn is_valid(&self) -> bool {
        self.mount_point.is_absolute()
            && self.paths().all(|path| path.starts_with(&self.mount_point))
            && self.daemons.iter().all(|unit| !unit.contains('/'))
    }

    fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.images.iter().map(|image| &image.path).chain(&self.directories)
    }
}

/// Checks that a file system is mounted at `mount_point`, responds, and is prepared for the effective user. Blocks for
/// as long as the storage does.
fn check_mount(mount_point: &Path) -> Result<(), StorageError> {
    // The final dot triggers an automount. Devices are compared, because a sandbox turns even a bare directory into a
    // bind mount.
    let device = |path: &Path| fs::metadata(path.join(".")).map(|found| found.dev());
    match (device(mount_point), device(mount_point.parent().unwrap_or(mount_point))) {
        (Ok(own), Ok(parent)) if own != parent => check_root(mount_point),
        (Err(cause), _) | (_, Err(cause)) if cause.kind() != io::ErrorKind::NotFound => {
            Err(StorageError::Access { path: mount_point.to_owned(), cause })
        }
        _ => Err(StorageError::NotMounted(mount_point.to_owned())),
    }
}

fn check_root(mount_point: &Path) -> Result<(), StorageError> {
    let path = mount_point.join(ROOT);
    rustix::fs::accessat(CWD, &path, Access::WRITE_OK | Access::EXEC_OK, AtFlags::EACCESS)
        // Unlike attributes and permissions, the free space does not come from a cache.
        .and_then(|()| rustix::fs::statvfs(&path).map(drop))
        .map_err(|errno| StorageError::Root { path, cause: errno.into() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::tests::runner_with;

    #[test]
    fn a_damaged_or_straying_declaration_is_refused() {
        let read = |json: &str| {
            SharedStorage::of_runner(&runner_with("bin/blixard-shared-storage", &format!("#: storage {json}\n")))
        };
        let valid = read(r#"{"mountPoint":"/mnt","images":[{"path":"/mnt/a","autoCreate":true}],"later":1}"#);
        assert_eq!(
            valid.unwrap().unwrap().images,
            [SharedImage { path: "/mnt/a".into(), auto_create: true, read_only: false }]
        );
        for json in [
            "{",
            "{}",
            r#"{"mountPoint":"/mnt","directories":["/mnt2"]}"#,
            r#"{"mountPoint":"/mnt","daemons":["../a"]}"#,
        ] {
            assert!(matches!(read(json), Err(StorageError::Damaged)), "{json}");
        }
        assert_eq!(SharedStorage::of_runner(&runner_with("bin/microvm-run", "")).unwrap(), None);
    }

    #[test]
    fn a_bare_mount_point_and_an_unprepared_file_system_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let bare = dir.path().join("bare");
        fs::create_dir_all(bare.join(ROOT)).unwrap();
        check_root(&bare).unwrap();
        for path in [bare, dir.path().join("absent")] {
            assert!(matches!(check_mount(&path), Err(StorageError::NotMounted(_))), "{}", path.display());
        }
        assert!(matches!(check_mount(Path::new("/proc")), Err(StorageError::Root { .. })));
    }
}
