//! Writes files so that a crash or a power cut leaves either all of the new content or none of it.
//!
//! `tempfile` renames the files and removes unfinished ones. It syncs neither a file nor its directory, so this module does.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use tempfile::{Builder, NamedTempFile, TempPath};

/// Creates or replaces a file, by way of `path` with the extension `tmp`. The caller must be the only writer of both.
///
/// The temporary name is fixed, so that repeated crashes leave at most one file.
///
/// # Errors
/// Fails on a disk error. The file then has either its old or its new content.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let new = NewFile(NamedTempFile::from_parts(File::create(&temporary)?, TempPath::try_from_path(temporary)?));
    new.file().write_all(bytes)?;
    new.replace(path)
}

/// A file that is written under a temporary name, which is removed on drop.
pub struct NewFile(NamedTempFile);

impl NewFile {
    /// Creates an empty file `PATH.RANDOM.unfinished` that only its owner can access. Several hosts can do so at once.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn beside(path: &Path) -> io::Result<Self> {
        let mut prefix = path.file_name().unwrap_or_default().to_owned();
        prefix.push(".");
        // `tempfile_in` would add the temporary name to the text of an error.
        let create = |temporary: &Path| File::options().write(true).create_new(true).mode(0o600).open(temporary);
        Builder::new().prefix(&prefix).suffix(".unfinished").make_in(parent(path), create).map(Self)
    }

    pub fn file(&self) -> &File {
        self.0.as_file()
    }

    pub fn temporary_path(&self) -> &Path {
        self.0.path()
    }

    /// Gives the file its final name, in the same directory.
    ///
    /// # Errors
    /// Fails if `path` exists, or on a disk error.
    pub fn persist(self, path: &Path) -> io::Result<()> {
        self.file().sync_all()?;
        // This works on NFS, which lacks `RENAME_NOREPLACE`, and on SMB, which lacks hard links.
        self.0.persist_noclobber(path)?;
        sync_parent(path)
    }

    /// Like [`Self::persist`], but replaces any file at `path`.
    ///
    /// # Errors
    /// Fails on a disk error. `path` then has either its old or its new content.
    pub fn replace(self, path: &Path) -> io::Result<()> {
        self.file().sync_all()?;
        self.0.persist(path)?;
        sync_parent(path)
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
    sync_directory(parent(path))
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_new_file_replaces_nothing_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("id");
        for (content, expected) in [("first", Ok(())), ("second", Err(io::ErrorKind::AlreadyExists))] {
            let new = NewFile::beside(&path).unwrap();
            new.file().write_all(content.as_bytes()).unwrap();
            assert_eq!(new.persist(&path).map_err(|error| error.kind()), expected);
            assert_eq!(fs::read_to_string(&path).unwrap(), "first");
            assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        }
    }

    #[test]
    fn a_failed_replacement_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("directory");
        fs::create_dir(&path).unwrap();
        assert_eq!(replace(&path, b"new").unwrap_err().kind(), io::ErrorKind::IsADirectory);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}
