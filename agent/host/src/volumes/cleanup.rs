//! The files in a working directory that are not volumes, and their deletion.
//!
//! A prebuilt runner has no list of its volumes, so everything that could be one is kept: see [`VolumeDir::leftovers`].

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use blixard_model::types::InstanceId;
use blixard_sys::if_exists;
use rustix::fs::{FlockOperation, flock};

use super::note::Note;
use super::{BLOCK, GIVEN_UP, IMAGE_EXTENSIONS, VolumeDir, is_image};
use crate::runner::RUNTIME_DISKS;

impl VolumeDir {
    /// Returns whether a file of this name is created for each run.
    pub fn is_runtime_disk(name: &str) -> bool {
        RUNTIME_DISKS.contains(&name)
    }

    /// Returns the files of an instance that a guest may use as disks although they are not volumes, such as a cloud-init
    /// seed or firmware variables.
    pub(super) fn small_disks(&self, instance: &InstanceId) -> Vec<String> {
        let entries = fs::read_dir(self.path(&instance.to_string())).into_iter().flatten().flatten();
        let disk = |entry: fs::DirEntry| {
            let name = entry.file_name().into_string().ok()?;
            let file = entry.metadata().ok()?;
            let is_disk = file.is_file() && file.blocks() > 0 && could_be_disk(&name, file.len());
            (is_disk && !name.starts_with('.') && !Self::is_runtime_disk(&name)).then_some(name)
        };
        entries.filter_map(disk).collect()
    }

    /// Returns the instances that have a directory here, current or set aside.
    pub fn instances(&self) -> Vec<InstanceId> {
        let names = self.names();
        names.iter().filter_map(|name| name.split(GIVEN_UP).next()?.parse().ok()).collect()
    }

    /// Returns whether [`Self::purge`] may have work to do. A directory that this process cannot read counts.
    pub fn has_leftovers(&self, instance: &InstanceId) -> bool {
        self.directories_of(instance).iter().any(|name| {
            let is_empty = fs::read_dir(self.path(name)).is_ok_and(|mut entries| entries.next().is_none());
            is_empty || !self.leftovers(name).is_ok_and(|found| found.is_empty())
        })
    }

    /// Deletes everything of an instance except its volumes, and its directory if that is empty afterwards.
    ///
    /// Symlinks inside the directory are never followed. The instance must not be running.
    ///
    /// # Errors
    /// Returns any file system error. A second call continues where the first stopped.
    pub fn purge(&self, instance: &InstanceId) -> io::Result<()> {
        for name in self.directories_of(instance) {
            for path in self.leftovers(&name)? {
                if fs::symlink_metadata(&path)?.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
            }
            // Fails if volumes remain, or if the directory is a mount point or a symlink.
            let is_gone = fs::remove_dir(self.path(&name)).is_ok();
            // A note that lists images keeps the VM from starting with empty volumes. One with a history may
            // be that of data in the host's directories.
            let is_needless = |note: Note| note.images.is_empty() && note.runner_history.is_none();
            if is_gone && self.read_note(&name).is_some_and(is_needless) {
                fs::remove_file(self.note_path(&name))?;
            }
        }
        Ok(())
    }

    /// Takes the lock that serialises a purge with the start of a VM. Only root can open the locked directory.
    ///
    /// # Errors
    /// Returns any file system error. A missing directory is not an error, and yields `None`.
    pub fn lock(&self, operation: FlockOperation) -> io::Result<Option<fs::File>> {
        let Some(directory) = if_exists(fs::File::open(&self.0))? else { return Ok(None) };
        flock(&directory, operation)?;
        Ok(Some(directory))
    }

    /// Returns the entries of a directory that cannot be volumes or other data of a guest.
    ///
    /// These are kept: declared images, files that look like disk images, files owned by root, subdirectories (a guest may share one)
    /// and symlinks (one may point to an unmounted disk).
    fn leftovers(&self, name: &str) -> io::Result<Vec<PathBuf>> {
        let Note { images: mut noted, declared, .. } = self.read_note(name).unwrap_or_default();
        noted.extend(declared.into_iter().flatten().map(|volume| volume.image));
        let mut found = Vec::new();
        for entry in fs::read_dir(self.path(name))? {
            let entry = entry?;
            let file_name = entry.file_name();
            let file = entry.metadata()?;
            let file_name = file_name.to_string_lossy();
            let is_kept = if file.is_file() {
                noted.contains(&*file_name) || file.uid() == 0 || could_be_disk(&file_name, file.len())
            } else {
                file.is_dir() || (file.is_symlink() && !crate::files::fd_link::is_link(&entry.path()))
            };
            if !is_kept || RUNTIME_DISKS.contains(&&*file_name) {
                found.push(entry.path());
            }
        }
        Ok(found)
    }

    fn directories_of(&self, instance: &InstanceId) -> BTreeSet<String> {
        let own = instance.to_string();
        let mut names = self.names();
        names.retain(|name| name.split(GIVEN_UP).next() == Some(&own) && self.path(name).is_dir());
        names
    }
}

/// Wider than [`is_image`]: it includes images that are still empty, and small ones such as a cloud-init seed.
fn could_be_disk(name: &str, bytes: u64) -> bool {
    let extension = Path::new(name).extension().and_then(OsStr::to_str).unwrap_or_default();
    let is_whole_sectors = bytes > 0 && bytes.is_multiple_of(BLOCK);
    is_image(name, bytes) || IMAGE_EXTENSIONS.contains(&extension) || is_whole_sectors && extension != "log"
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{lchown, symlink};
    use std::os::unix::net::UnixListener;

    use blixard_model::types::Timestamp;

    use super::*;
    use crate::runner::SCRATCH;
    use crate::volumes::backup_history::BackupSchedule;

    /// Writes a file owned by a non-root user, as a hypervisor does.
    fn write(path: &Path, bytes: usize) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, vec![1; bytes]).unwrap();
        if rustix::process::geteuid().is_root() {
            lchown(path, Some(990), None).unwrap();
        }
    }

    fn list(path: &Path) -> BTreeSet<String> {
        fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    #[test]
    fn purge_keeps_everything_that_could_be_a_volume() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = VolumeDir::new(dir.path());
        let db = "db-0".parse().unwrap();
        let kept = [("data.img", 9), ("new.img", 0), ("seed", 2048), ("root", (1 << 20) + 1), ("share/notes", 3)];
        let deleted = [(".saved-files", 32768), (".saved-files.generation", 1), ("login.pub", 4096), ("vm.log", 512)];
        for name in ["db-0", "db-0.given-up-1", "db-01", "db-1"] {
            for (file, bytes) in kept.into_iter().chain(deleted).chain([(".scratch/cache.img", 9)]) {
                write(&volumes.path(name).join(file), bytes);
            }
            UnixListener::bind(volumes.path(name).join("db.sock")).unwrap();
            symlink("/proc/self/fd/100", volumes.path(name).join("credentials.disk")).unwrap();
            symlink("/unmounted/linked", volumes.path(name).join("linked")).unwrap();
        }
        let before = list(&volumes.path("db-1"));
        assert!(volumes.has_leftovers(&db));
        volumes.purge(&db).unwrap();
        assert!(!volumes.has_leftovers(&db));
        for name in ["db-0", "db-0.given-up-1"] {
            let expected = ["data.img", "linked", "new.img", "root", "seed", "share"];
            assert_eq!(list(&volumes.path(name)), expected.map(str::to_owned).into());
        }
        assert_eq!([list(&volumes.path("db-01")), list(&volumes.path("db-1"))], [before.clone(), before]);
    }

    #[test]
    fn purge_does_not_follow_symlinks_and_removes_the_empty_directory() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = VolumeDir::new(dir.path());
        let web = "web-0".parse().unwrap();
        write(&volumes.path("db-0").join("data.img"), 9);
        write(&volumes.path("web-0").join("web.pid"), 3);
        symlink("../db-0", volumes.path("web-0").join(SCRATCH)).unwrap();
        symlink("../db-0/data.img", volumes.path("web-0").join(".saved-files")).unwrap();
        volumes.purge(&web).unwrap();
        assert_eq!(volumes.instances(), ["db-0".parse().unwrap()]);
        assert!(volumes.path("db-0").join("data.img").exists());
    }

    #[test]
    fn scratch_volumes_are_not_listed_or_backed_up() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = VolumeDir::new(dir.path());
        write(&volumes.path("web-0").join(SCRATCH).join("overlay.img"), 1 << 20);
        assert_eq!(volumes.find(&BackupSchedule::default(), Timestamp(1)).unwrap(), []);
        assert_eq!(volumes.images("web-0").unwrap(), Some(BTreeSet::new()));
    }
}
