//! The volumes on this host. Each instance has a directory, in which its runner creates them, and a metadata note.
//!
//! ```text
//!   vms/db-0/data.img             the current volumes of db-0
//!   vms/db-0.given-up-1/data.img  abandoned volumes, which only an operator removes
//!   vms/.volumes/db-0.json        the note: the generation that created them, and the image names
//! ```
//!
//! A runner creates any missing image, so every start first verifies that the images of the last run still exist.

use std::collections::BTreeSet;
use std::os::unix::fs::{DirBuilderExt, MetadataExt as _, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use blixard_core::command::VolumeDirectory;
use blixard_core::types::{Generation, InstanceId, StorePath, Timestamp};
use rustix::fs::{CWD, Mode, OFlags, RenameFlags, open, renameat_with};
use serde::{Deserialize, Serialize};

pub mod adopt;
pub mod backup;
pub mod backup_store;
pub mod cleanup;
pub mod copy;
pub mod import;
pub mod qemu;
pub mod restore;
mod source_disk;
pub mod staging;

const NOTES: &str = ".volumes";
const GIVEN_UP: &str = ".given-up-";
/// Extensions of disk images. A file with another extension is an image if it is large enough for a file system.
const IMAGE_EXTENSIONS: &[&str] =
    &["img", "raw", "qcow2", "qcow", "vhd", "vhdx", "vmdk", "vdi", "ext4", "btrfs", "xfs"];
const MIN_IMAGE_BYTES: u64 = 1 << 20;
/// The unit of `st_blocks` on every file system.
const BLOCK: u64 = 512;

/// An error while preparing or listing volumes.
#[derive(Debug, thiserror::Error)]
pub enum VolumesError {
    #[error(
        "{instance} is waiting for its volumes: {what} in {}\n\
         hint: put the volumes back, or abandon them with `blixard vm move {instance} --to HOST --abandon-volumes`",
        path.display()
    )]
    Missing { instance: String, what: String, path: PathBuf },
    #[error("cannot scan for volumes in {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot record the volumes of {instance} in {}", path.display())]
    Note { instance: String, path: PathBuf, source: io::Error },
    #[error("cannot move the abandoned volumes in {} aside", path.display())]
    SetAside { path: PathBuf, source: io::Error },
}

/// The parent of all instances' volume directories.
#[derive(Clone, Debug)]
pub struct VolumeDir(PathBuf);

/// The metadata of an instance's volumes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Note {
    since: Generation,
    /// The directory's modification time when it was found without a note.
    written: Timestamp,
    /// All images seen so far.
    images: BTreeSet<String>,
    #[serde(default)]
    backed_up: Timestamp,
    #[serde(default)]
    backup_due: Timestamp,
}

impl VolumeDir {
    /// Returns the volume directory under the agent's `node.data_dir`.
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("vms"))
    }

    /// Returns the directory with an instance's volumes.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Returns whether a file with this name and size counts as a volume.
    pub fn is_volume(name: &str, bytes: u64) -> bool {
        !name.starts_with('.') && !name.contains('/') && is_image(name, bytes)
    }

    /// Returns when a directory was last added or removed.
    pub fn changed_at(&self) -> Option<SystemTime> {
        fs::metadata(&self.0).ok()?.modified().ok()
    }

    fn create_notes_dir(&self) -> io::Result<()> {
        if !self.0.exists() {
            fs::create_dir_all(&self.0)?;
            // Each instance's user must be able to traverse to its own directory.
            fs::set_permissions(&self.0, fs::Permissions::from_mode(0o711))?;
        }
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.0.join(NOTES))
    }

    fn note_path(&self, name: &str) -> PathBuf {
        self.0.join(NOTES).join(format!("{name}.json"))
    }

    /// Ensures that an instance starts with the volumes created at generation `since`, or with none if they do not
    /// exist yet. Older volumes are set aside.
    ///
    /// # Errors
    /// `Missing` if the volumes should `exist` but are absent.
    pub fn prepare(
        &self,
        instance: &InstanceId,
        since: Generation,
        exist: bool,
        runner: &StorePath,
    ) -> Result<(), VolumesError> {
        let name = instance.to_string();
        let mut note = self.read_note(&name);
        // Volumes without a note were added by an operator or predate notes. Volumes newer than the cluster's record
        // were created before the cluster was restored.
        let is_earlier = |note: &Note| note.since > Generation(0) && note.since < since;
        if let Some(earlier) = note.take_if(|note| is_earlier(note)) {
            self.set_aside(instance, earlier.since)?;
        }
        let images = self.images(&name)?;
        let is_empty = images.as_ref().is_some_and(BTreeSet::is_empty);
        if exist && is_empty {
            return Err(self.missing(&name, "no image found".to_owned()));
        }
        let noted = note.unwrap_or_default();
        self.check(&name, &noted, images.as_ref(), runner)?;
        let images = noted.images.iter().cloned().chain(images.into_iter().flatten()).collect();
        self.write_note(&name, &Note { since: since.max(noted.since), images, ..noted })
    }

    /// Checks that no image from the instance's last run is missing that its runner would re-create. This process must
    /// be in the group of the instance's directory.
    ///
    /// # Errors
    /// `Missing`.
    pub fn verify(&self, instance: &InstanceId, runner: &StorePath) -> Result<(), VolumesError> {
        let name = instance.to_string();
        let Some(note) = self.read_note(&name) else { return Ok(()) };
        self.check(&name, &note, self.images(&name)?.as_ref(), runner)
    }

    fn check(
        &self,
        name: &str,
        note: &Note,
        images: Option<&BTreeSet<String>>,
        runner: &StorePath,
    ) -> Result<(), VolumesError> {
        let gone: Vec<_> = note.images.iter().filter(|noted| images.is_some_and(|now| !now.contains(*noted))).collect();
        if gone.is_empty() {
            return Ok(());
        }
        // An operator may have removed an image that the VM no longer declares.
        let script = fs::read(Path::new(runner.as_str()).join("bin/microvm-run")).unwrap_or_default();
        let script = String::from_utf8_lossy(&script);
        let all_gone = gone.len() == note.images.len();
        match gone.into_iter().find(|image| all_gone || script.contains(image.as_str())) {
            Some(image) => Err(self.missing(name, format!("{image} not found"))),
            None => Ok(()),
        }
    }

    fn missing(&self, name: &str, what: String) -> VolumesError {
        VolumesError::Missing { instance: name.to_owned(), what, path: self.path(name) }
    }

    /// Returns every directory that contains volumes, sorted by name. Writes any missing notes.
    ///
    /// # Errors
    /// `Read`, `Note`.
    pub fn find(&self) -> Result<Vec<VolumeDirectory>, VolumesError> {
        let read = |source| VolumesError::Read { path: self.0.clone(), source };
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(read)?,
        };
        let mut found = Vec::new();
        for entry in entries {
            let entry = entry.map_err(read)?;
            let Ok(name) = entry.file_name().into_string() else { continue };
            if !is_known(&name) || !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                continue;
            }
            let before = self.read_note(&name);
            // After a change of the VM group's gid, the directory is unreadable until the VM's next start.
            let images = self.images(&name)?.or_else(|| Some(before.as_ref()?.images.clone())).unwrap_or_default();
            if images.is_empty() {
                continue;
            }
            let mut note = before.clone().unwrap_or_else(|| Note { written: changed_at(&entry), ..Note::default() });
            note.images.extend(images);
            if before.as_ref() != Some(&note) {
                self.write_note(&name, &note)?;
            }
            let Note { since, written, backed_up, backup_due, .. } = note;
            found.push(VolumeDirectory { name, since, written, abandoned: false, backed_up, backup_due });
        }
        found.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(found)
    }

    /// Sets aside the volumes created at generation `since`, if they exist.
    ///
    /// # Errors
    /// `SetAside`.
    pub fn set_aside(&self, instance: &InstanceId, since: Generation) -> Result<(), VolumesError> {
        let name = instance.to_string();
        let path = self.path(&name);
        if self.read_note(&name).unwrap_or_default().since != since || !path.exists() {
            return Ok(());
        }
        let aside = self.next_aside_name(&name);
        let moved = fs::rename(&path, self.path(&aside)).and_then(|()| {
            match fs::rename(self.note_path(&name), self.note_path(&aside)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            }
        });
        moved.map_err(|source| VolumesError::SetAside { path, source })
    }

    /// Records the time of a backup, if any, and the deadline for the next (0 for none). The agent reports both to the
    /// cluster.
    ///
    /// # Errors
    /// `Note`.
    pub fn record_backup(&self, name: &str, at: Option<Timestamp>, due: Timestamp) -> Result<(), VolumesError> {
        let note = self.read_note(name).unwrap_or_default();
        if at.is_none() && note.backup_due > Timestamp(0) {
            return Ok(());
        }
        self.write_note(name, &Note { backed_up: at.unwrap_or(note.backed_up), backup_due: due, ..note })?;
        self.notify_agent(name)
    }

    /// Triggers a rescan by touching the parent directory, whose mtime is all that the agent watches.
    fn notify_agent(&self, name: &str) -> Result<(), VolumesError> {
        let touched = fs::File::open(&self.0).and_then(|all| all.set_modified(SystemTime::now()));
        touched.map_err(|source| VolumesError::Note { instance: name.to_owned(), path: self.note_path(name), source })
    }

    /// Makes `by` the instance's volume directory and sets the previous directory aside. Returns that directory's new
    /// name.
    ///
    /// # Errors
    /// `SetAside`, `Note`.
    pub fn replace(&self, name: &str, by: &Path) -> Result<Option<String>, VolumesError> {
        let path = self.path(name);
        let aside = self.next_aside_name(name);
        let swap = || -> io::Result<Option<String>> {
            if !path.exists() {
                fs::rename(by, &path)?;
                return Ok(None);
            }
            // Swap atomically, so that the volumes are never reported as missing.
            renameat_with(CWD, by, CWD, &path, RenameFlags::EXCHANGE)?;
            fs::rename(by, self.path(&aside))?;
            Ok(Some(aside))
        };
        let aside = swap().map_err(|source| VolumesError::SetAside { path, source })?;
        let (note, images) = (self.read_note(name).unwrap_or_default(), self.images(name)?.unwrap_or_default());
        self.write_note(name, &Note { images, ..note })?;
        self.notify_agent(name)?;
        Ok(aside)
    }

    /// Returns the next free name for an instance's set-aside volumes.
    fn next_aside_name(&self, name: &str) -> String {
        let mut names = (1_u32..).map(|number| format!("{name}{GIVEN_UP}{number}"));
        names.find(|aside| !self.path(aside).exists()).expect("a directory has finitely many entries")
    }

    /// Returns the bytes allocated to an instance's files, excluding holes, or `None` if they cannot be read.
    pub fn disk_usage(&self, instance: &InstanceId) -> Option<u64> {
        let files = fs::read_dir(self.path(&instance.to_string())).ok()?;
        files.map(|file| Some(file.ok()?.metadata().ok()?.blocks() * BLOCK)).sum()
    }

    /// Returns the images in a directory, or `None` if permission is denied.
    ///
    /// # Errors
    /// `Read`.
    pub fn images(&self, name: &str) -> Result<Option<BTreeSet<String>>, VolumesError> {
        let path = self.path(name);
        let look = || -> io::Result<BTreeSet<String>> {
            let mut images = BTreeSet::new();
            for entry in fs::read_dir(&path)? {
                let entry = entry?;
                let Ok(name) = entry.file_name().into_string() else { continue };
                // A symlink may point to another disk, but the credentials link resolves to a file of this process.
                if fs::read_link(entry.path()).is_ok_and(|to| to.starts_with("/proc")) {
                    continue;
                }
                if fs::metadata(entry.path()).is_ok_and(|file| file.is_file() && is_image(&name, file.len())) {
                    images.insert(name);
                }
            }
            Ok(images)
        };
        match look() {
            Ok(images) => Ok(Some(images)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Some(BTreeSet::new())),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
            Err(source) => Err(VolumesError::Read { path, source }),
        }
    }

    /// An unreadable note counts as missing.
    fn read_note(&self, name: &str) -> Option<Note> {
        serde_json::from_slice(&fs::read(self.note_path(name)).ok()?).ok()
    }

    fn write_note(&self, name: &str, note: &Note) -> Result<(), VolumesError> {
        let path = self.note_path(name);
        let attempt = || -> io::Result<()> {
            self.create_notes_dir()?;
            let tmp = path.with_extension("tmp");
            fs::write(&tmp, serde_json::to_vec(note)?)?;
            fs::rename(&tmp, &path)
        };
        attempt().map_err(|source| VolumesError::Note { instance: name.to_owned(), path: path.clone(), source })
    }
}

/// Creates an unnamed file (`O_TMPFILE`) on the file system of `directory`. It is deleted on its last close.
///
/// # Errors
/// Returns any file system error.
pub fn anonymous_file(directory: &Path) -> io::Result<fs::File> {
    Ok(open(directory, OFlags::TMPFILE | OFlags::RDWR, Mode::RUSR | Mode::WUSR)?.into())
}

/// Returns whether `name` is a current or set-aside directory of an instance.
fn is_known(name: &str) -> bool {
    let of = name.split_once(GIVEN_UP).map_or(name, |(of, _)| of);
    of.parse::<InstanceId>().is_ok_and(|id| id.to_string() == of)
}

fn is_image(name: &str, bytes: u64) -> bool {
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    IMAGE_EXTENSIONS.contains(&extension) && bytes > 0 || bytes >= MIN_IMAGE_BYTES && extension != "log"
}

fn changed_at(entry: &fs::DirEntry) -> Timestamp {
    let changed = entry.metadata().and_then(|entry| entry.modified()).ok();
    let since = changed.and_then(|changed| changed.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Host {
        dir: tempfile::TempDir,
        volumes: VolumeDir,
        runner: StorePath,
    }

    const NOW: Generation = Generation(5);

    impl Host {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let runner = format!("/nix/store/{}-db-0", "a".repeat(32)).parse().unwrap();
            Self { volumes: VolumeDir::new(dir.path()), dir, runner }
        }

        fn begin(&self, since: u64, exist: bool) -> Result<(), VolumesError> {
            self.volumes.prepare(&"db-0".parse().unwrap(), Generation(since), exist, &self.runner)
        }

        fn write(&self, directory: &str, image: &str) {
            let path = self.dir.path().join("vms").join(directory);
            fs::create_dir_all(&path).unwrap();
            fs::write(path.join(image), "customers").unwrap();
        }

        fn found(&self) -> Vec<(String, u64)> {
            self.volumes.find().unwrap().into_iter().map(|found| (found.name, found.since.0)).collect()
        }

        fn remove(&self, path: &str) {
            let path = self.dir.path().join("vms").join(path);
            if path.is_dir() { fs::remove_dir_all(path).unwrap() } else { fs::remove_file(path).unwrap() }
        }
    }

    #[test]
    fn holes_do_not_count_as_disk_usage() {
        let dir = tempfile::tempdir().unwrap();
        let (volumes, web) = (VolumeDir::new(dir.path()), "web-0".parse().unwrap());
        assert_eq!(volumes.disk_usage(&web), None);
        fs::create_dir_all(volumes.path("web-0")).unwrap();
        let image = fs::File::create(volumes.path("web-0").join("data.img")).unwrap();
        image.set_len(1 << 30).unwrap();
        std::io::Write::write_all(&mut &image, &vec![1; 1 << 16]).unwrap();
        image.sync_all().unwrap();
        let taken = volumes.disk_usage(&web).unwrap();
        assert!((1 << 16..1 << 20).contains(&taken), "{taken}");
    }

    #[test]
    fn volumes_are_created_once_and_missing_volumes_block_the_start() {
        let host = Host::new();
        host.begin(NOW.0, false).unwrap();
        assert_eq!(host.found(), [], "the runner has not created them yet");
        host.write("db-0", "data.img");
        host.write("db-0", "other.img");
        assert_eq!(host.found(), [("db-0".to_owned(), NOW.0)]);
        host.begin(NOW.0, true).unwrap();
        host.remove("db-0/other.img");
        host.begin(NOW.0, true).expect("the runner no longer uses the image");
        for missing in ["db-0/data.img", "db-0"] {
            host.remove(missing);
            for exist in [true, false] {
                let error = host.begin(NOW.0, exist).unwrap_err().to_string();
                assert!(error.contains("db-0 is waiting") && error.contains("--abandon-volumes"), "{error}");
            }
            host.volumes.verify(&"db-0".parse().unwrap(), &host.runner).unwrap_err();
        }
        host.write("db-0", "data.img");
        host.begin(NOW.0, true).unwrap();
        host.remove(".volumes");
        host.remove("db-0");
        host.begin(NOW.0, true).expect_err("the entire disk is missing");
    }

    #[test]
    fn abandoned_volumes_are_set_aside_and_listed() {
        let host = Host::new();
        host.write("db-0", "data.img");
        assert_eq!(host.found(), [("db-0".to_owned(), 0)], "the volumes are older than the notes");
        host.volumes.set_aside(&"db-0".parse().unwrap(), NOW).unwrap();
        assert_eq!(host.found().len(), 1, "other generations are not affected");
        host.volumes.set_aside(&"db-0".parse().unwrap(), Generation(0)).unwrap();
        host.begin(NOW.0, false).unwrap();
        host.write("db-0", "data.img");
        host.found();
        host.begin(NOW.0 + 4, false).unwrap();
        let aside = [("db-0.given-up-1".to_owned(), 0), ("db-0.given-up-2".to_owned(), NOW.0)];
        assert_eq!(host.found(), aside);
    }

    #[test]
    fn volumes_added_by_an_operator_are_adopted() {
        let host = Host::new();
        host.write("db-0", "data.img");
        host.found();
        host.begin(NOW.0, false).unwrap();
        assert_eq!(host.found(), [("db-0".to_owned(), NOW.0)]);
    }

    #[test]
    fn only_images_count() {
        let host = Host::new();
        for (directory, file) in
            [("db-0", "db.sock"), ("db-0", "db.pid"), ("lost+found", "data.img"), ("db", "data.img")]
        {
            host.write(directory, file);
        }
        assert_eq!(host.found(), []);
        assert!(
            is_image("root", MIN_IMAGE_BYTES) && !is_image("serial.log", MIN_IMAGE_BYTES) && !is_image("data.img", 0)
        );
    }
}
