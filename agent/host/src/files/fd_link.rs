//! Symlinks to `/proc/self/fd`, through which a runner opens a file that has no path that the VM user can reach. Such a
//! link holds no data, and means nothing once its process has exited.

use std::io::Write as _;
use std::os::fd::{AsFd, IntoRawFd as _};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use blixard_sys::ignore_missing;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::{FdFlags, fcntl_dupfd_cloexec, fcntl_setfd};

const DIRECTORY: &str = "/proc/self/fd";
/// Runners use lower file descriptors for their own files.
const MIN_FD: i32 = 100;

/// Keeps `file` open for the program that this process executes, and returns its path there.
///
/// # Errors
/// The process has too many open files.
pub fn inherit(file: impl AsFd) -> io::Result<PathBuf> {
    let file = fcntl_dupfd_cloexec(file, MIN_FD)?;
    fcntl_setfd(&file, FdFlags::empty())?;
    Ok(Path::new(DIRECTORY).join(file.into_raw_fd().to_string()))
}

/// Creates a link to `file`, for the program that this process executes.
///
/// # Errors
/// Any file system error, also if `link` exists.
pub fn create(link: &Path, file: impl AsFd) -> io::Result<()> {
    symlink(inherit(file)?, link)
}

/// Replaces `link` with a link to a file in memory, which has these contents and disappears with the process.
///
/// # Errors
/// Any file system error.
pub fn create_in_memory(link: &Path, contents: &[u8]) -> io::Result<()> {
    let mut file = fs::File::from(memfd_create(link.file_name().unwrap_or_default(), MemfdFlags::CLOEXEC)?);
    file.write_all(contents)?;
    ignore_missing(fs::remove_file(link))?;
    create(link, file)
}

pub fn is_link(path: &Path) -> bool {
    fs::read_link(path).is_ok_and(|target| is_target(&target))
}

pub fn is_target(target: &Path) -> bool {
    target.parent() == Some(Path::new(DIRECTORY))
}

/// Removes the links that earlier runs have left in a working directory.
///
/// # Errors
/// Any file system error.
pub fn remove_all(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if is_link(&path) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}
