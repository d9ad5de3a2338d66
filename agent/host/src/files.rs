//! File operations that no VM user can redirect, and checks of file systems.
//!
//! [`anonymous_file`] does not use `tempfile`, whose unnamed files have the mode 0666, and which creates a named one where
//! `O_TMPFILE` fails. A hypervisor could open that one in its directory.

pub mod fd_link;
pub mod fd_passing;
pub mod pinned;
pub mod probe;
pub mod resolve;
pub mod space;
pub(crate) mod tally;

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;
use std::{fs, io};

use blixard_sys::if_exists;
use rustix::fs::{Mode, OFlags, open};
use serde::{Deserialize, Serialize};

/// Tells a renamed file from a new one. File systems reuse inode numbers at once, so the creation time is needed too.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileIdentity {
    inode: u64,
    created_ns: Option<u64>,
}

impl FileIdentity {
    pub fn of(path: &Path) -> Option<Self> {
        fs::metadata(path).ok().as_ref().map(Self::from)
    }
}

impl From<&fs::Metadata> for FileIdentity {
    fn from(file: &fs::Metadata) -> Self {
        let created = file.created().ok().and_then(|created| created.duration_since(UNIX_EPOCH).ok());
        Self { inode: file.ino(), created_ns: created.and_then(|created| created.as_nanos().try_into().ok()) }
    }
}

/// Creates an unnamed file (`O_TMPFILE`) on the file system of `directory`. It is deleted on its last close.
///
/// # Errors
/// Returns any file system error.
pub fn anonymous_file(directory: &Path) -> io::Result<fs::File> {
    Ok(open(directory, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?.into())
}

/// Returns the UTF-8 names in a directory. A missing directory is empty, and any other error fails the whole listing.
///
/// # Errors
/// The directory cannot be read.
pub fn names_in(directory: &Path) -> io::Result<Vec<String>> {
    let entries = if_exists(fs::read_dir(directory))?.into_iter().flatten().collect::<io::Result<Vec<_>>>()?;
    Ok(entries.iter().filter_map(|entry| entry.file_name().into_string().ok()).collect())
}

/// Opens a regular file. A hypervisor may control the name, so this neither follows a symlink nor waits for a FIFO.
///
/// # Errors
/// Any file system error, or the entry is of another type.
pub fn open_file(path: &Path, flags: OFlags) -> io::Result<fs::File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = fs::File::from(open(path, flags, Mode::RUSR | Mode::WUSR)?);
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("it is not a regular file")) }
}
