//! File system abstraction for the store. Tests use an implementation that can lose unsynced data.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use blixard_sys::{durable, if_exists, ignore_missing};
use redb::StorageBackend;
use redb::backends::FileBackend;
use rustix::fs::Advice;

/// The files in a [`StoreDir`]. At most one of each exists.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum StoreFile {
    Store,
    /// A store that is still being built.
    Unfinished,
    /// A snapshot that is still being received.
    Incoming,
    /// An installed snapshot that is newer than the store.
    Snapshot,
}

/// Location of one store and its auxiliary files.
pub trait StoreDir: Clone + Send + 'static {
    type File: StorageBackend;

    /// Opens a file if it exists. Its contents come from the disk, not from the page cache.
    ///
    /// # Errors
    /// Returns the I/O error.
    fn open(&self, name: StoreFile) -> io::Result<Option<Self::File>>;
    /// Creates an empty file, which must not exist.
    ///
    /// # Errors
    /// Returns the I/O error.
    fn create(&self, name: StoreFile) -> io::Result<Self::File>;
    /// Renames a file durably, replacing any existing target.
    ///
    /// # Errors
    /// Returns the I/O error.
    fn rename(&self, from: StoreFile, to: StoreFile) -> io::Result<()>;
    /// Removes a file if it exists.
    ///
    /// # Errors
    /// Returns the I/O error.
    fn remove(&self, name: StoreFile) -> io::Result<()>;
    /// Syncs the directory, making creations, renames and removals durable.
    ///
    /// # Errors
    /// Returns the I/O error.
    fn sync(&self) -> io::Result<()>;
    /// Returns the file's path, for error messages.
    fn path(&self, name: StoreFile) -> PathBuf;
}

/// A [`StoreDir`] on the file system. Auxiliary files use the store's path plus a suffix.
#[derive(Clone, Debug)]
pub struct FsStoreDir(PathBuf);

impl FsStoreDir {
    pub fn new(store: &Path) -> Self {
        Self(store.to_owned())
    }
}

impl StoreDir for FsStoreDir {
    type File = FileBackend;

    fn open(&self, name: StoreFile) -> io::Result<Option<FileBackend>> {
        let Some(file) = if_exists(OpenOptions::new().read(true).write(true).open(self.path(name)))? else {
            return Ok(None);
        };
        // After a failed sync, the page cache may contain data that is not on disk.
        rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
        // The whole file will be read, so read ahead rather than page by page.
        rustix::fs::fadvise(&file, 0, None, Advice::WillNeed)?;
        Ok(Some(FileBackend::new(file)))
    }

    fn create(&self, name: StoreFile) -> io::Result<FileBackend> {
        OpenOptions::new().read(true).write(true).create_new(true).open(self.path(name)).map(FileBackend::new)
    }

    fn rename(&self, from: StoreFile, to: StoreFile) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to))?;
        self.sync()
    }

    fn remove(&self, name: StoreFile) -> io::Result<()> {
        ignore_missing(fs::remove_file(self.path(name)))
    }

    fn sync(&self) -> io::Result<()> {
        durable::sync_parent(&self.0)
    }

    fn path(&self, name: StoreFile) -> PathBuf {
        let suffix = match name {
            StoreFile::Store => "",
            StoreFile::Unfinished => ".unfinished",
            StoreFile::Incoming => ".incoming",
            StoreFile::Snapshot => ".snapshot",
        };
        let mut path = self.0.as_os_str().to_owned();
        path.push(suffix);
        PathBuf::from(path)
    }
}
