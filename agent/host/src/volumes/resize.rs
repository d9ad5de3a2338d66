//! The launcher's changes to declared images before a start. No data is ever removed.
//!
//! They are made in the VM's view, so a path or symlink reaches only what the hypervisor could write itself.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, SeekFrom, seek};
use rustix::io::Errno;

use crate::runner::declared_volumes::DeclaredVolume;

/// A failed change of one image. The VM can still start with the image as it is.
#[derive(Debug, thiserror::Error)]
#[error("cannot resize {}", crate::shell::word(path))]
pub struct ResizeError {
    path: PathBuf,
    source: io::Error,
}

/// Grows the images that are smaller than declared, and removes blank ones so that the runner creates and formats them.
///
/// An image is blank if an operator asked for an empty volume with `touch`, or if its creation failed before the first
/// write. The images in `noted` have been volumes, and are never removed.
pub fn resize(directory: &Path, declared: &[DeclaredVolume], noted: &BTreeSet<String>) -> Vec<ResizeError> {
    let change = |volume: &DeclaredVolume| {
        let path = directory.join(&volume.image);
        // Notes cover only the files directly in the directory. A longer file elsewhere may have been a volume.
        let is_new = !noted.contains(&volume.image) && volume.is_local();
        let changed = match is_blank(&path, !volume.image.contains('/')) {
            Ok(true) if is_new && volume.auto_create => fs::remove_file(&path),
            _ if volume.is_growable() => grow(&path, volume.size_bytes().unwrap_or(0)),
            _ => Ok(()),
        };
        changed.err().filter(|error| error.kind() != io::ErrorKind::NotFound).map(|source| ResizeError { path, source })
    };
    declared.iter().filter_map(change).collect()
}

/// Returns whether `path` is a regular file that is empty or, if `may_be_hole`, consists of one hole.
fn is_blank(path: &Path, may_be_hole: bool) -> io::Result<bool> {
    let file = fs::symlink_metadata(path)?;
    let is_hole = || Ok::<_, io::Error>(seek(open(path)?, SeekFrom::Data(0)) == Err(Errno::NXIO));
    Ok(file.is_file() && (file.len() == 0 || may_be_hole && is_hole()?))
}

fn grow(path: &Path, bytes: u64) -> io::Result<()> {
    let is_too_small = |file: fs::Metadata| file.is_file() && file.len() < bytes;
    if !is_too_small(fs::metadata(path)?) {
        return Ok(());
    }
    let file = open(path)?;
    if is_too_small(file.metadata()?) {
        file.set_len(bytes)?;
        // The guest is about to record the new size in its file system.
        file.sync_all()?;
    }
    Ok(())
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::runner::tests::volume;

    const MIB: u64 = 1 << 20;

    #[test]
    fn only_raw_writable_images_of_the_runner_grow_and_none_shrinks() {
        let dir = tempfile::tempdir().unwrap();
        let declared = [
            volume("grown", 4, "/a"),
            volume("shrunk", 1, "/b"),
            DeclaredVolume { auto_create: false, ..volume("own", 4, "/c") },
            DeclaredVolume { read_only: true, ..volume("seed", 4, "/d") },
            DeclaredVolume { image_type: Some("qcow2".to_owned()), ..volume("qcow2", 4, "/e") },
            volume("linked", 4, "/f"),
            volume("/dev/null", 4, "/g"),
            volume("absent", 4, "/h"),
        ];
        let names = ["grown", "shrunk", "own", "seed", "qcow2", "target"];
        let data = vec![7; 2 << 20];
        for name in names {
            fs::write(dir.path().join(name), &data).unwrap();
        }
        symlink("target", dir.path().join("linked")).unwrap();
        assert!(resize(dir.path(), &declared, &BTreeSet::new()).is_empty());
        assert_eq!(names.map(|name| dir.path().join(name).metadata().unwrap().len() / MIB), [4, 2, 2, 2, 2, 4]);
        assert!(fs::read(dir.path().join("grown")).unwrap().starts_with(&data));
        assert!(!dir.path().join("absent").exists());
    }

    #[test]
    fn an_image_that_was_never_formatted_is_left_to_the_runner_unless_it_has_been_a_volume() {
        let dir = tempfile::tempdir().unwrap();
        let images = [("touched", 0), ("truncated", MIB), ("wiped", MIB)];
        for (name, bytes) in images {
            File::create(dir.path().join(name)).unwrap().set_len(bytes).unwrap();
        }
        let declared = images.map(|(name, _)| volume(name, 1, "/var"));
        assert!(resize(dir.path(), &declared, &["wiped".to_owned()].into()).is_empty());
        assert_eq!(images.map(|(name, _)| dir.path().join(name).exists()), [false, false, true]);
    }

    #[test]
    fn a_size_that_the_file_system_refuses_is_an_error_and_leaves_the_image() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("data.img"), "data").unwrap();
        let errors = resize(dir.path(), &[volume("data.img", u64::MAX, "/var")], &BTreeSet::new());
        assert!(errors[0].to_string().starts_with("cannot resize /"), "{errors:?}");
        assert_eq!(fs::read(dir.path().join("data.img")).unwrap(), b"data");
    }
}
