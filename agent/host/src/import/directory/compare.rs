//! Compares a new ext4 volume with its source, because `mke2fs` can drop or alter an entry and still succeed.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, major, minor};

use super::ext4::{Ext4, Inode, ROOT_INODE, stored_acl};
use super::survey::{attributes, names};
use crate::files::open_file;
use crate::import::error::ImportSourceError;
use crate::volumes::copy::{FileDisk, checksum};
use crate::volumes::progress::VolumeProgress;

/// Checks that `image` has exactly the entries of `root`, with their contents and attributes.
pub fn compare(root: &Path, image: &File, progress: &VolumeProgress) -> Result<(), ImportSourceError> {
    let volume = Ext4::open(image).map_err(ImportSourceError::Write)?;
    let mut pending = vec![(root.to_owned(), ROOT_INODE)];
    let mut linked = HashMap::new();
    while let Some((path, number)) = pending.pop() {
        progress.check()?;
        let entry = fs::symlink_metadata(&path).map_err(unreadable(&path))?;
        let inode = volume.inode(number).map_err(ImportSourceError::Write)?;

        // All links to one file must share an inode in the volume too, which is then compared only once.
        if entry.is_file() && entry.nlink() > 1 {
            match linked.insert((entry.dev(), entry.ino()), number) {
                Some(first) if first == number => continue,
                Some(_) => return Err(ImportSourceError::NotPreserved { path, property: "hard link" }),
                None => {}
            }
        }

        if let Some(property) = differing_property(&volume, &inode, &path, &entry).map_err(unreadable(&path))? {
            return Err(ImportSourceError::NotPreserved { path, property });
        }

        if entry.is_file() {
            compare_data(&volume, &inode, &path, progress)?;
        } else if entry.is_dir() {
            pending.extend(compare_entries(&volume, &inode, &path, number == ROOT_INODE)?);
        }
    }
    Ok(())
}

/// Checks that `inode` has the data of the file at `path`.
fn compare_data(
    volume: &Ext4<'_>,
    inode: &Inode,
    path: &Path,
    progress: &VolumeProgress,
) -> Result<(), ImportSourceError> {
    let file = open_file(path, OFlags::RDONLY).map_err(unreadable(path))?;
    let expected = checksum(&mut FileDisk::whole(&file).map_err(unreadable(path))?, progress)?;

    // The copy is read without `progress`, so that each file counts only once.
    let found = checksum(&mut volume.contents(inode).map_err(ImportSourceError::Write)?, &VolumeProgress::default())?;
    if found != expected {
        return Err(ImportSourceError::NotPreserved { path: path.to_owned(), property: "data" });
    }
    Ok(())
}

/// Checks that `inode` has the same names as the directory at `path`. Returns the path and inode number of each entry.
fn compare_entries(
    volume: &Ext4<'_>,
    inode: &Inode,
    path: &Path,
    is_root: bool,
) -> Result<Vec<(PathBuf, u64)>, ImportSourceError> {
    let mut unmatched = volume.entries(inode).map_err(ImportSourceError::Write)?;
    let mut children = Vec::new();
    for name in names(path).map_err(unreadable(path))? {
        let Some(number) = unmatched.remove(&name) else {
            return Err(ImportSourceError::NotPreserved { path: path.join(name), property: "directory entry" });
        };
        children.push((path.join(name), number));
    }

    // `mke2fs` creates this directory even if the source has none.
    if is_root {
        unmatched.remove(OsStr::new("lost+found"));
    }
    if !unmatched.is_empty() {
        return Err(ImportSourceError::NotPreserved { path: path.to_owned(), property: "list of entries" });
    }
    Ok(children)
}

fn unreadable(path: &Path) -> impl Fn(io::Error) -> ImportSourceError {
    move |source| ImportSourceError::ReadEntry { path: path.to_owned(), source }
}

fn differing_property(
    volume: &Ext4<'_>,
    inode: &Inode,
    path: &Path,
    entry: &Metadata,
) -> io::Result<Option<&'static str>> {
    let mut expected = attributes(path)?;
    for (_, value) in expected.iter_mut().filter(|(name, _)| name.starts_with(b"system.posix_acl_")) {
        *value = stored_acl(value);
    }
    let device = (u64::from(major(entry.rdev())), u64::from(minor(entry.rdev())));
    let modified = i32::try_from(entry.mtime()).map(|seconds| u64::from(seconds.cast_unsigned()));
    Ok(if inode.mode() != u64::from(entry.mode()) {
        Some("mode")
    } else if inode.owner() != (entry.uid().into(), entry.gid().into()) {
        Some("owner")
    } else if modified.is_ok_and(|modified| modified != inode.modified()) {
        Some("modification time")
    } else if volume.attributes(inode)? != expected {
        Some("extended attributes")
    } else if entry.is_symlink() && volume.link_target(inode)? != fs::read_link(path)?.as_os_str().as_bytes() {
        Some("target")
    } else if entry.rdev() != 0 && inode.device() != device {
        Some("device number")
    } else {
        None
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};
    use std::time::SystemTime;

    use rustix::fs::{XattrFlags, setxattr};

    use super::*;
    use crate::import::directory::build;
    use crate::import::workspace::Workspace;

    /// A Nix builder cannot set the setuid bit or extended attributes.
    #[test]
    fn as_root_every_kind_of_difference_is_found() {
        type Change = fn(&Path) -> io::Result<()>;
        let changes: [(&str, Change); 6] = [
            ("data", |root| fs::write(root.join("a"), "DATA")),
            ("mode", |root| fs::set_permissions(root.join("a"), fs::Permissions::from_mode(0o4711))),
            ("extended attributes", |root| Ok(setxattr(root.join("a"), "user.x", b"", XattrFlags::empty())?)),
            ("directory entry", |root| fs::write(root.join("new"), "")),
            ("list of entries", |root| fs::remove_file(root.join("a"))),
            ("hard link", |root| fs::remove_file(root.join("b")).and(fs::hard_link(root.join("a"), root.join("b")))),
        ];
        for (expected, change) in changes {
            let [root, volumes] = [(); 2].map(|()| tempfile::tempdir().unwrap());
            let root = root.path();
            let progress = VolumeProgress::default();
            for name in ["a", "b"] {
                fs::write(root.join(name), "data").unwrap();
            }
            symlink("a", root.join("link")).unwrap();
            let reset_times = || {
                let time = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(1000);
                for name in ["", "a", "b"] {
                    _ = File::open(root.join(name)).and_then(|file| file.set_modified(time));
                }
            };
            reset_times();
            let directory = volumes.path();
            let workspace = Workspace::new(directory, &progress);
            let image = workspace.create_file().unwrap();
            build(&workspace, root, Some(16), &image).unwrap();
            change(root).unwrap();
            reset_times();
            let error = compare(root, &image, &progress).unwrap_err();
            assert!(
                matches!(error, ImportSourceError::NotPreserved { property, .. } if property == expected),
                "{error}"
            );
        }
    }
}
