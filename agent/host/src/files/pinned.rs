//! Access to the entries of a VM's directory, whose hypervisor can replace any of them with a symlink at any time.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Mode, OFlags, open, openat, readlinkat};
use rustix::io::Errno;
use socket2::{Domain, SockAddr, Socket, Type};

const FLAGS: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// A directory entry that stays the same between its check and its use.
pub struct Pinned {
    descriptor: File,
    /// For a symlink, that of the link itself.
    pub metadata: Metadata,
}

impl Pinned {
    /// Pins the last component of `path`. This needs no permission for the entry, and opens no device.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn open(path: &Path) -> io::Result<Self> {
        let descriptor = File::from(open(path, FLAGS, Mode::empty())?);
        Ok(Self { metadata: descriptor.metadata()?, descriptor })
    }

    /// Pins an entry of this directory.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn open_entry(&self, name: &OsStr) -> io::Result<Self> {
        // Only a request for a directory triggers an automount.
        let descriptor = File::from(match openat(self, name, FLAGS | OFlags::DIRECTORY, Mode::empty()) {
            Err(Errno::NOTDIR) => openat(self, name, FLAGS, Mode::empty())?,
            opened => opened?,
        });
        Ok(Self { metadata: descriptor.metadata()?, descriptor })
    }

    /// # Errors
    /// The entry is no symlink.
    pub fn link_target(&self) -> io::Result<PathBuf> {
        Ok(OsString::from_vec(readlinkat(self, "", Vec::new())?.into_bytes()).into())
    }

    /// Pins the socket `name`, and follows no symlink below `directory`.
    ///
    /// # Errors
    /// Returns any file system error; a component is a symlink; the entry is no socket.
    pub fn socket(directory: &Path, name: &Path) -> io::Result<Self> {
        let start = if name.is_absolute() { name.parent().unwrap_or(name) } else { directory };
        let mut pinned = Self::open(&start.join("."))?;
        for component in name.trim_prefix(start) {
            if !pinned.metadata.is_dir() {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            pinned = Self::open(&pinned.path().join(component))?;
        }
        if pinned.metadata.file_type().is_socket() { Ok(pinned) } else { Err(io::Error::other("it is not a socket")) }
    }

    /// Connects to the pinned socket. The timeout also applies to each write.
    ///
    /// # Errors
    /// Nothing is listening, or the backlog stays full, as that of a hung hypervisor does.
    pub fn connect(&self, timeout: Duration) -> io::Result<UnixStream> {
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.set_write_timeout(Some(timeout))?;
        socket.connect(&SockAddr::unix(self.path())?)?;
        Ok(socket.into())
    }

    /// Returns a path to the entry, which is valid while this value exists. It always fits into a socket address.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.descriptor.as_raw_fd()).into()
    }
}

impl AsFd for Pinned {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }
}

#[cfg(test)]
mod tests;
