//! Free space checks, which precede every copy.

use std::io;
use std::path::{Path, PathBuf};

/// The space that a copy must leave on the file system of the volumes, which also holds the Raft log.
pub const HOST_RESERVE_BYTES: u64 = 16 << 20;

#[derive(Debug, thiserror::Error)]
pub enum SpaceError {
    #[error(
        "{} MiB are required, but {} has only {} MiB free\nhint: free some space there, and run the command again",
        needed.div_ceil(1 << 20), path.display(), free >> 20
    )]
    Insufficient { path: PathBuf, needed: u64, free: u64 },
    #[error("cannot read the free space of {}", path.display())]
    Read { path: PathBuf, source: io::Error },
}

/// Checks that the file system of `path` has `needed` bytes free, not counting the blocks reserved for root.
///
/// # Errors
/// `Insufficient`, `Read`.
pub fn ensure_free(path: &Path, needed: u64) -> Result<(), SpaceError> {
    let stat = rustix::fs::statvfs(path);
    let stat = stat.map_err(|error| SpaceError::Read { path: path.to_owned(), source: error.into() })?;
    let free = stat.f_bavail.saturating_mul(stat.f_frsize);
    // Some FUSE file systems report no size at all.
    if needed > free && stat.f_blocks > 0 {
        return Err(SpaceError::Insufficient { path: path.to_owned(), needed, free });
    }
    Ok(())
}
