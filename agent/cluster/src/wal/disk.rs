//! File system abstraction for the WAL. Tests use an implementation that can lose unsynced data.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use blixard_sys::durable;

use super::WalError;

const LOCK: &str = "lock";
/// A file is extended by an eighth of its length, up to this many bytes.
const MAX_PADDING_BYTES: u64 = 64 << 10;

/// A directory of files.
pub trait WalDirectory {
    type File: DiskFile;

    /// # Errors
    /// Returns the I/O error.
    fn names(&self) -> io::Result<Vec<String>>;
    /// Reads an entire file.
    ///
    /// # Errors
    /// Returns the I/O error.
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;
    /// Creates an empty file, replacing any existing one.
    ///
    /// # Errors
    /// Returns the I/O error.
    fn create(&self, name: &str) -> io::Result<Self::File>;
    /// # Errors
    /// Returns the I/O error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// # Errors
    /// Returns the I/O error.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Syncs the directory, making creations, renames and removals durable.
    ///
    /// # Errors
    /// Returns the I/O error.
    fn sync(&self) -> io::Result<()>;
    /// Returns the file's path, for error messages.
    fn path(&self, name: &str) -> PathBuf;
    /// Returns a value unique to one segment, so that stale bytes from an old segment never pass as valid frames.
    fn salt(&self) -> u64;
}

/// An append-only file. Until it is trimmed, zeros may follow its content.
pub trait DiskFile {
    /// # Errors
    /// Returns the I/O error. Some of the bytes may have been written.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
    /// Makes all bytes durable.
    ///
    /// # Errors
    /// Returns the I/O error. The disk's contents are then unknown, and a retry would prove nothing.
    fn sync(&mut self) -> io::Result<()>;
    /// Durably removes the zeros after the content.
    ///
    /// # Errors
    /// As [`Self::sync`].
    fn trim(&mut self) -> io::Result<()>;
}

/// A file that is padded with zeros in advance. Most syncs then change neither its size nor its extents, and need not
/// wait for the file system's metadata. `fallocate` would not achieve that.
#[derive(Debug)]
pub struct PaddedFile {
    file: File,
    content_bytes: u64,
    file_bytes: u64,
}

/// A directory on the file system, locked against other agents.
#[derive(Debug)]
pub struct WalDir {
    path: PathBuf,
    handle: File,
    _lock: File,
}

impl WalDir {
    /// # Errors
    /// Fails if the directory cannot be created or read, or another process has locked it.
    pub fn open(path: &Path) -> Result<Self, WalError> {
        let path = path.to_owned();
        let open = || {
            let missing: Vec<&Path> = path.ancestors().take_while(|directory| !directory.exists()).collect();
            fs::create_dir_all(&path)?;
            missing.into_iter().filter(|made| made.parent().is_some()).try_for_each(durable::sync_parent)?;
            let lock = OpenOptions::new().create(true).truncate(false).write(true).open(path.join(LOCK))?;
            Ok((File::open(&path)?, lock))
        };
        let (handle, lock) = open().map_err(|source| WalError::OpenDirectory { path: path.clone(), source })?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { path, handle, _lock: lock }),
            Err(TryLockError::WouldBlock) => Err(WalError::Locked { path }),
            Err(TryLockError::Error(source)) => Err(WalError::OpenDirectory { path, source }),
        }
    }

    /// Deletes the WAL permanently.
    ///
    /// # Errors
    /// Fails if the directory cannot be removed.
    pub fn remove(self) -> Result<(), WalError> {
        let removed = fs::remove_dir_all(&self.path).and_then(|()| durable::sync_parent(&self.path));
        removed.map_err(|source| WalError::OpenDirectory { path: self.path.clone(), source })
    }
}

impl WalDirectory for WalDir {
    type File = PaddedFile;

    fn names(&self) -> io::Result<Vec<String>> {
        fs::read_dir(&self.path)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }
    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        fs::read(self.path(name))
    }
    fn create(&self, name: &str) -> io::Result<PaddedFile> {
        Ok(PaddedFile { file: File::create(self.path(name))?, content_bytes: 0, file_bytes: 0 })
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to))
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path(name))
    }
    fn sync(&self) -> io::Result<()> {
        self.handle.sync_all()
    }
    fn path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }
    fn salt(&self) -> u64 {
        RandomState::new().build_hasher().finish()
    }
}

impl DiskFile for PaddedFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.content_bytes)?;
        self.content_bytes += bytes.len() as u64;
        if self.content_bytes > self.file_bytes {
            let padding = (self.content_bytes / 8).min(MAX_PADDING_BYTES);
            let zeros = vec![0; usize::try_from(padding).expect("the padding is small")];
            self.file.write_all_at(&zeros, self.content_bytes)?;
            self.file_bytes = self.content_bytes + padding;
        }
        Ok(())
    }
    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()
    }
    fn trim(&mut self) -> io::Result<()> {
        self.file.set_len(self.content_bytes)?;
        self.file_bytes = self.content_bytes;
        self.file.sync_all()
    }
}
