//! The free space of a file system.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The space that a copy must leave on the file system of the volumes, which also holds the Raft log.
pub const HOST_RESERVE_BYTES: u64 = 16 << 20;

/// The size of a file system and what is left of it, not counting what is reserved for root.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Space {
    pub device: u64,
    pub bytes: u64,
    pub free_bytes: u64,
    /// Zero if the file system has no fixed number.
    pub inodes: u64,
    pub free_inodes: u64,
}

impl Space {
    /// Measures the file system of `path`. Blocks for as long as that does.
    ///
    /// # Errors
    /// The path does not exist, or the file system has failed.
    pub fn of(path: &Path) -> io::Result<Self> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(Self {
            device: rustix::fs::stat(path)?.st_dev,
            bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
            free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            inodes: stat.f_files,
            free_inodes: stat.f_favail,
        })
    }

    /// Like [`Self::of`], on a thread of its own: the runtime would wait for one of its blocking threads at shutdown.
    pub(crate) async fn in_background(path: PathBuf) -> Option<Self> {
        let (sender, result) = tokio::sync::oneshot::channel();
        std::thread::Builder::new().spawn(move || sender.send(Self::of(&path).ok())).ok()?;
        result.await.ok()?
    }
}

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
    let space = Space::of(path).map_err(|source| SpaceError::Read { path: path.to_owned(), source })?;
    // Some FUSE file systems report no size at all.
    if needed > space.free_bytes && space.bytes > 0 {
        return Err(SpaceError::Insufficient { path: path.to_owned(), needed, free: space.free_bytes });
    }
    Ok(())
}
