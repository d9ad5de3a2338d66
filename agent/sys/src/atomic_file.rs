//! Replaces a file so that readers see either its old or its new content. Unlike [`crate::durable`], it syncs nothing.
//!
//! The temporary name is `PATH.tmp`, and not a random one of `tempfile`. A writer that is killed then leaves at most one
//! file, which the next write removes. Others would fill the run directory, or count as volumes in a VM's directory.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use tempfile::TempPath;

use crate::ignore_missing;

/// Who may read a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Readers {
    Owner,
    /// Regardless of the umask.
    Everyone,
}

/// Creates or replaces a file. The caller must be its only writer.
///
/// A hypervisor may control both names, so this opens nothing that exists, whether a symlink, a hard link or a FIFO.
///
/// # Errors
/// Any file system error. The file then has its old content.
pub fn replace(path: &Path, bytes: &[u8], readers: Readers) -> io::Result<()> {
    let temporary = path.with_added_extension("tmp");
    ignore_missing(fs::remove_file(&temporary))?;
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    let temporary = TempPath::try_from_path(temporary)?;

    file.write_all(bytes)?;
    if readers == Readers::Everyone {
        file.set_permissions(Permissions::from_mode(0o644))?;
    }
    Ok(temporary.persist(path)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leftover_is_removed_and_not_written_through() {
        let dir = tempfile::tempdir().unwrap();
        let [path, leftover, volume] = ["key.pub", "key.pub.tmp", "volume"].map(|name| dir.path().join(name));
        fs::write(&volume, "rows").unwrap();

        for (readers, mode) in [(Readers::Everyone, 0o644), (Readers::Owner, 0o600)] {
            fs::hard_link(&volume, &leftover).unwrap();
            replace(&path, b"new", readers).unwrap();
            assert_eq!([&path, &volume].map(|file| fs::read_to_string(file).unwrap()), ["new", "rows"]);
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, mode);
            assert!(!leftover.exists());
        }
    }

    #[test]
    fn a_failed_replacement_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("directory");
        fs::create_dir(&path).unwrap();
        assert_eq!(replace(&path, b"new", Readers::Owner).unwrap_err().kind(), io::ErrorKind::IsADirectory);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}
