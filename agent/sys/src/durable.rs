//! Writes files so that a crash or a power cut leaves either all of the new content or none of it.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};

/// Creates or replaces a file, by way of `path` with the extension `tmp`. The caller must be the only writer of both.
///
/// # Errors
/// Fails on a disk error. The file then has either its old or its new content.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    sync_parent(path)
}

/// A file that never replaces another. It is written under a temporary name, which is removed on drop.
pub struct NewFile {
    pub temporary: PathBuf,
    pub file: File,
}

impl NewFile {
    /// Creates an empty file that only its owner can access.
    ///
    /// # Errors
    /// Fails if `temporary` exists, or on a disk error.
    pub fn create(temporary: PathBuf) -> io::Result<Self> {
        let file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
        Ok(Self { temporary, file })
    }

    /// Gives the file its final name, in the same directory.
    ///
    /// # Errors
    /// Fails if `path` exists, or on a disk error.
    pub fn persist(self, path: &Path) -> io::Result<()> {
        self.file.sync_all()?;
        // NFS has only the first of these calls, and SMB only the second.
        fs::hard_link(&self.temporary, path)
            .or_else(|_| renameat_with(CWD, &self.temporary, CWD, path, RenameFlags::NOREPLACE))?;
        drop(self);
        sync_parent(path)
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        _ = fs::remove_file(&self.temporary);
    }
}

/// Makes the creation, renaming and removal of a directory's entries durable.
///
/// # Errors
/// Fails if the directory cannot be opened, or on a disk error.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Syncs the directory that contains `path`.
///
/// # Errors
/// As [`sync_directory`].
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync_directory(path.parent().filter(|parent| !parent.is_empty()).unwrap_or(Path::new(".")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_file_replaces_nothing_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("id");
        for (content, expected) in [("first", Ok(())), ("second", Err(io::ErrorKind::AlreadyExists))] {
            let mut new = NewFile::create(path.with_extension(content)).unwrap();
            new.file.write_all(content.as_bytes()).unwrap();
            assert_eq!(new.persist(&path).map_err(|error| error.kind()), expected);
            assert_eq!(fs::read_to_string(&path).unwrap(), "first");
            assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        }
    }
}
