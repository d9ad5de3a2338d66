//! Tests whether a file system still stores data.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use blixard_sys::durable;
use rustix::fs::{FallocateFlags, StatVfsMountFlags, fallocate, statvfs};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::anonymous_file;

/// The errors of a failed device, a corrupt file system, or one that the kernel has shut down. Others, such as a lack of
/// memory or of permissions, say nothing about the disk.
const FAILURES: [Errno; 13] = [
    Errno::IO,
    Errno::ROFS,
    Errno::UCLEAN,
    Errno::BADMSG,
    Errno::NXIO,
    Errno::NODEV,
    Errno::NODATA,
    Errno::NOLINK,
    Errno::REMOTEIO,
    Errno::TIMEDOUT,
    Errno::STALE,
    Errno::NOTCONN,
    Errno::SHUTDOWN,
];

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Condition {
    /// No fault was found.
    #[default]
    Working,
    /// The file system or a quota is full.
    Full,
    /// With the error.
    Failed(String),
    /// A probe has not returned for a long time.
    Hanging,
}

impl Condition {
    pub const fn is_failed(&self) -> bool {
        matches!(self, Self::Failed(_))
    }

    fn of_error(error: &io::Error) -> Option<Self> {
        match Errno::from_io_error(error)? {
            Errno::NOSPC | Errno::DQUOT => Some(Self::Full),
            errno => FAILURES.contains(&errno).then(|| Self::Failed(error.to_string())),
        }
    }
}

/// Writes and syncs a page in an unnamed file in `directory`, and allocates `spare_bytes` there. Blocks for as long as the
/// file system does.
pub fn probe(directory: &Path, spare_bytes: u64) -> Condition {
    let write = || -> io::Result<()> {
        let file = anonymous_file(directory)?;
        file.write_all_at(&[1; 4096], 0)?;
        file.sync_data()?;
        if spare_bytes > 0 {
            fallocate(&file, FallocateFlags::empty(), 0, spare_bytes)?;
        }
        Ok(())
    };
    // The process may lack the permission to create a file, and NFS has no unnamed files.
    let inspect = || -> io::Result<()> {
        if statvfs(directory)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
            return Err(Errno::ROFS.into());
        }
        durable::sync_directory(directory)
    };
    let Err(error) = write() else { return Condition::Working };
    Condition::of_error(&error).or_else(|| Condition::of_error(&inspect().err()?)).unwrap_or_default()
}
