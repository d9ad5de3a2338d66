//! Copies a disk from another machine into a new volume.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{AtFlags, CWD, linkat};

use super::copy::{CopyError, Progress, copy, is_equal};
use super::source_disk::{Disk, DiskError};
use super::{VolumeDir, anonymous_file};
use crate::launcher::account::{AccountError, AccountIds};

/// An error from a disk import. Nothing is left behind, unless the error says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("{0:?} is no name of an image: write it as the declaration does, with an ending such as .img")]
    Image(String),
    #[error(
        "{instance} has run already, or has volumes on {node}: a disk is brought in before its VM is declared. To begin anew, remove \
         the VM from the declaration, and on {node} its directory vms/{instance} below the agent's data directory"
    )]
    Taken { instance: String, node: String },
    #[error(
        "the cluster's feature level is 1, and it doesn't remember volumes yet: upgrade Blixard on all hosts first"
    )]
    FeatureLevelTooLow,
    #[error("{0} is there already: name another image by --image")]
    Exists(PathBuf),
    #[error(transparent)]
    Disk(DiskError),
    #[error("cannot read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot write {path}: is there room, and is this root?")]
    Write { path: PathBuf, source: io::Error },
    #[error("the copy of {0} differs from it: does something still write to it?")]
    Differs(PathBuf),
    #[error(transparent)]
    Account(AccountError),
    #[error(
        "{0} is there, and this host's agent hasn't told the cluster within a minute: see `journalctl -u blixard`, and declare the VM \
         only once `blixard vm volumes` lists it"
    )]
    NotReported(PathBuf),
}

/// Copies the disk into an unnamed file, which disappears if this process exits. Returns the file and its size.
///
/// # Errors
/// The target exists, the source is unusable, or the copy fails or differs from the source.
pub fn copy_disk(
    path: &Path,
    partition: Option<usize>,
    image: &str,
    target: &Path,
    ids: &AccountIds,
    progress: Progress,
) -> Result<(File, u64), ImportError> {
    let directory = target.parent().expect("it is in a directory");
    if target.exists() {
        return Err(ImportError::Exists(target.to_owned()));
    }
    let failed = |source| ImportError::Write { path: target.to_owned(), source };
    let create_temp = || anonymous_file(directory.parent().expect("it is below the data directory"));
    // Create the parent directory but not the instance's, because an empty one could be mistaken for its volumes.
    ids.make_dir(directory).and_then(|()| fs::remove_dir(directory)).or_else(ignore_not_empty).map_err(failed)?;
    let Disk { file, from, bytes } = Disk::find(path, partition, &create_temp).map_err(ImportError::Disk)?;
    if !VolumeDir::is_volume(image, bytes) {
        return Err(ImportError::Image(image.to_owned()));
    }
    let of = |error| match error {
        CopyError::Source(source) => ImportError::Read { path: path.to_owned(), source },
        CopyError::Copy(source) => failed(source),
    };
    let copied = create_temp().map_err(failed)?;
    copy(&file, from, bytes, &copied, progress("copied", bytes)).map_err(of)?;
    if !is_equal(&file, from, bytes, &copied, progress("compared", bytes)).map_err(of)? {
        return Err(ImportError::Differs(path.to_owned()));
    }
    Ok((copied, bytes))
}

/// Ignores `DirectoryNotEmpty`: the instance may already have another disk.
fn ignore_not_empty(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::DirectoryNotEmpty { Ok(()) } else { Err(error) }
}

/// Links the unnamed copy to `target`.
///
/// # Errors
/// The file cannot be linked, given to the VM user, or synced.
pub fn persist(copied: &File, target: &Path, ids: &AccountIds) -> Result<(), ImportError> {
    let directory = target.parent().expect("it is in a directory");
    let own = PathBuf::from(format!("/proc/self/fd/{}", copied.as_raw_fd()));
    let keep = || -> io::Result<()> {
        ids.make_dir(directory)?;
        linkat(CWD, &own, CWD, target, AtFlags::SYMLINK_FOLLOW)?;
        ids.chown(target)?;
        File::open(directory)?.sync_all()?;
        // The agent watches only this mtime, which is unchanged if the instance's directory already existed.
        File::open(directory.parent().expect("it is below that of all volumes"))?.set_modified(SystemTime::now())
    };
    keep().map_err(|source| ImportError::Write { path: target.to_owned(), source })
}
