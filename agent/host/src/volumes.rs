//! The volumes on this host. Each instance has a directory, in which its runner creates them, and a metadata note.
//!
//! ```text
//!   vms/db-0/data.img             the current volumes of db-0
//!   vms/db-0.given-up-1/data.img  volumes that were set aside, which only an operator deletes
//!   vms/.volumes/db-0.json        the note: the generation that created them, their ids and their backups
//!   vms/.volumes/db-0.spare       the note's list of volumes again, for when the note is damaged
//!   vms/.gathered-db-0/           new volumes that are being restored or adopted
//!   vms/.adopted/db               the name in the cluster of a VM that was adopted from microvm.nix
//!   vms/.standby/db-0/            the copy of volumes whose primary is another host
//!   vms/.snapshots/db-0/NAME/     a snapshot
//! ```
//!
//! An instance whose directory is a file system of its own has another layout: see [`dedicated`].

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use blixard_model::command::VolumeDirectory;
use blixard_model::types::{InstanceId, StorePath, Timestamp};
use ring::rand::{SecureRandom as _, SystemRandom};

pub mod backup_history;
pub mod changes;
pub mod checksum;
pub mod cleanup;
pub mod copy;
pub mod dedicated;
pub mod label;
mod links;
pub mod lock;
mod missing;
pub mod mounts;
pub mod note;
pub mod orderly_stop;
pub mod progress;
pub mod resize;
pub mod runner_history;
pub mod set_aside;
pub mod staging;
mod standby;
mod start_check;
mod truncation;
pub mod watch;

use crate::files::names_in;
use crate::runner::declared_volumes::{self, DeclaredVolume};
use crate::shell::word;
use backup_history::BackupSchedule;
use note::Note;

const GIVEN_UP: &str = ".given-up-";
/// Extensions of disk images. A file with another extension is an image if it is large enough for a file system.
const IMAGE_EXTENSIONS: &[&str] =
    &["img", "raw", "qcow2", "qcow", "vhd", "vhdx", "vmdk", "vdi", "ext4", "btrfs", "xfs"];
const MIN_IMAGE_BYTES: u64 = 1 << 20;
/// The unit of `st_blocks` on every file system.
pub(crate) const BLOCK: u64 = 512;
/// The number of files in an instance's directory up to which periodic checks look at each.
const MAX_POLLED_FILES: usize = 1000;

/// An error while preparing or listing volumes.
#[derive(Debug, thiserror::Error)]
pub enum VolumesError {
    #[error(
        "{instance} is waiting for its volumes: {what} in {}\n\
         hint: put the volumes back, move the VM to its standby if that is in sync, or restore a copy or a backup; \
         `blixard volume ls` lists the copies",
        path.display()
    )]
    Missing { instance: String, what: String, path: PathBuf },
    #[error(
        "cannot start {instance}: its volume {} does not exist, and {} may hold its data\nhint: {}",
        word(new), word(old), start_check::rename_hint(path, old, new, *may_start_empty)
    )]
    Renamed { instance: String, old: String, new: String, path: PathBuf, may_start_empty: bool },
    #[error(
        "cannot start {runner} on the data of {instance}: a later release has used that data\nhint: see `blixard status`"
    )]
    EarlierRunner { instance: InstanceId, runner: StorePath },
    #[error("cannot scan for volumes in {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot write {}\nhint: check free space, and that you are running as root", path.display())]
    Note { path: PathBuf, source: io::Error },
    #[error(
        "another operation on the volumes of {instance} is in progress\nhint: `blixard volume jobs` shows its progress"
    )]
    Busy { instance: InstanceId },
    #[error("cannot write {}\nhint: check free space, and that you are running as root", path.display())]
    Stage { path: PathBuf, source: io::Error },
    #[error("the volumes in {} were replaced, but cannot be synced\nhint: check the disk", path.display())]
    Unsynced { path: PathBuf, source: io::Error },
    #[error("cannot finish exchanging the files in {}\nhint: check the disk; the exchange then continues", path.display())]
    Switch { path: PathBuf, source: io::Error },
    #[error("cannot move the abandoned volumes in {} aside", path.display())]
    SetAside { path: PathBuf, source: io::Error },
    #[error("this host has no set-aside copy {}\nhint: `blixard volume ls` lists them as given-up", word(.0))]
    NotSetAside(String),
    #[error("cannot delete {}\nhint: check the disk, and that nothing is mounted there", path.display())]
    Delete { path: PathBuf, source: io::Error },
}

/// The parent of all instances' volume directories.
#[derive(Clone, Debug)]
pub struct VolumeDir(PathBuf);

impl VolumeDir {
    /// Returns the volume directory under the agent's `node.data_dir`.
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("vms"))
    }

    /// Returns the directory with an instance's current, staged or set-aside volumes.
    pub fn path(&self, name: &str) -> PathBuf {
        match name.strip_prefix(staging::STAGED_PREFIX).or_else(|| Some(name.split_once(GIVEN_UP)?.0)) {
            Some(instance) => self.locate(instance, name),
            None => self.0.join(name),
        }
    }

    /// Returns the names that [`Self::path`] accepts.
    fn try_names(&self) -> io::Result<BTreeSet<String>> {
        let mut names = names_in(&self.0)?;
        let areas: Vec<_> = names.iter().filter_map(|name| self.area(name)).collect();
        // The failed file system of one instance must not hide the others.
        names.extend(areas.iter().flat_map(|area| names_in(area).unwrap_or_default()));
        Ok(names.into_iter().collect())
    }

    fn names(&self) -> BTreeSet<String> {
        self.try_names().unwrap_or_default()
    }

    /// Returns whether a file with this name and size counts as a volume.
    pub fn is_volume(name: &str, bytes: u64) -> bool {
        !name.starts_with('.') && !name.contains('/') && is_image(name, bytes)
    }

    /// Returns when a directory was last added or removed.
    pub fn changed_at(&self) -> Option<SystemTime> {
        fs::metadata(&self.0).ok()?.modified().ok()
    }

    /// Returns the directory that contains all volume directories. It may not exist yet.
    pub fn root(&self) -> &Path {
        &self.0
    }

    /// Creates the directory that contains all volume directories.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn create(&self) -> io::Result<()> {
        // Each instance's user must be able to traverse to its own directory.
        if !fs::metadata(&self.0).is_ok_and(|all| all.permissions().mode() & 0o011 == 0o011) {
            fs::create_dir_all(&self.0)?;
            fs::set_permissions(&self.0, fs::Permissions::from_mode(0o711))?;
        }
        Ok(())
    }

    /// Triggers a rescan by touching the parent directory, whose mtime is all that the agent watches. If that fails, the
    /// agent's periodic scan finds the change.
    pub fn notify_agent(&self) {
        _ = fs::File::open(&self.0).and_then(|all| all.set_modified(SystemTime::now()));
    }

    /// Returns every directory that contains volumes, sorted by name, and brings their notes up to date.
    ///
    /// # Errors
    /// `Read`, `Note`.
    pub fn find(&self, schedule: &BackupSchedule, now: Timestamp) -> Result<Vec<VolumeDirectory>, VolumesError> {
        let names = self.try_names().map_err(|source| VolumesError::Read { path: self.0.clone(), source })?;
        let mut found = Vec::new();
        for name in names.into_iter().filter(|name| is_known(name)) {
            let directory = fs::symlink_metadata(self.path(&name)).ok();
            if directory.as_ref().is_some_and(|directory| !directory.is_dir()) {
                continue;
            }
            self.resume_switch(&name)?;
            let Some(note) = self.scan(&name, changed_at(directory), schedule, now)? else { continue };
            let Note { since, written, backed_up, .. } = &note;
            let backup_due = note.next_backup_due(schedule, now);
            found.push(VolumeDirectory {
                size_mib: self.size_mib(&name, &note),
                name,
                since: *since,
                written: *written,
                backed_up: *backed_up,
                backup_due,
                ..VolumeDirectory::default()
            });
        }
        Ok(found)
    }

    /// Returns the space that a directory's images can take on this disk. Images that were set aside no longer fill up.
    fn size_mib(&self, name: &str, note: &Note) -> u64 {
        let declared = note.declared.iter().flatten().filter(|volume| volume.is_local()).map(|volume| &volume.image);
        let images: BTreeSet<_> = note.images.iter().chain(declared).collect();
        let files = images.into_iter().filter_map(|image| fs::symlink_metadata(self.path(name).join(image)).ok());
        let bytes = |file: fs::Metadata| match name.contains(GIVEN_UP) {
            false => file.len(),
            // A restore links the images that it does not replace into the instance's new directory.
            true if file.nlink() > 1 => 0,
            true => file.blocks() * BLOCK,
        };
        files.filter(fs::Metadata::is_file).map(bytes).fold(0, u64::saturating_add).div_ceil(1 << 20)
    }

    /// Returns the updated note of a directory, or `None` if it has no volumes.
    fn scan(
        &self,
        name: &str,
        changed_at: Timestamp,
        schedule: &BackupSchedule,
        now: Timestamp,
    ) -> Result<Option<Note>, VolumesError> {
        let update = || -> Result<_, VolumesError> {
            let before = self.read_note(name);
            let images = match self.images_of(name, before.as_ref(), None) {
                // The directory's own file system has failed. Its volumes still count.
                Err(_) if before.is_some() => None,
                images => images?,
            };
            let mut note = before.clone().unwrap_or_else(|| Note { written: changed_at, ..Note::default() });
            // After a change of the VM group's gid, the directory is unreadable until the VM's next start.
            let has_volumes = !images.as_ref().unwrap_or(&note.images).is_empty();
            if let Some(images) = &images {
                note.observe(&self.path(name), images);
            }
            if !name.contains(GIVEN_UP) {
                note.expect_backups(schedule, now);
            }
            Ok(has_volumes.then_some((note, before)))
        };
        // Most scans change nothing, and need no lock.
        match update()? {
            None => return Ok(None),
            Some((note, Some(before))) if note == before => return Ok(Some(note)),
            Some(_) => {}
        }
        let notes = self.lock_notes()?;
        let Some((note, before)) = update()? else { return Ok(None) };
        match (notes.write(name, &note), before) {
            (Ok(()), _) => Ok(Some(note)),
            // The disk may be full. The cluster must still learn about the other directories.
            (Err(_), Some(before)) => Ok(Some(before)),
            (Err(error), None) => Err(error),
        }
    }

    /// Returns the current directories that have volumes and a note. Unlike [`Self::find`], this changes nothing.
    ///
    /// # Errors
    /// `Read`.
    pub fn generations(&self) -> Result<Vec<VolumeDirectory>, VolumesError> {
        let mut found = Vec::new();
        for name in self.names().into_iter().filter(|name| name.parse::<InstanceId>().is_ok()) {
            let Some(note) = self.read_note(&name) else { continue };
            if !self.images(&name)?.unwrap_or(note.images).is_empty() {
                found.push(VolumeDirectory { name, since: note.since, ..VolumeDirectory::default() });
            }
        }
        Ok(found)
    }

    /// Returns the bytes allocated to an instance's files, excluding holes, or `None` if they cannot be read. Of more than
    /// `MAX_POLLED_FILES`, only the images count.
    pub fn disk_usage(&self, instance: &InstanceId) -> Option<u64> {
        let name = instance.to_string();
        let directory = self.path(&name);
        let allocated = |path: PathBuf| Some(fs::symlink_metadata(path).ok()?.blocks() * BLOCK);
        match self.images_if_crowded(&name) {
            Some(images) => images.iter().map(|image| allocated(directory.join(image))).sum(),
            None => fs::read_dir(&directory).ok()?.map(|file| allocated(file.ok()?.path())).sum(),
        }
    }

    /// Like [`Self::images`], for checks that run every few seconds. A directory with more than `MAX_POLLED_FILES` is
    /// not searched again: its note has the images that the last [`Self::find`] saw.
    ///
    /// # Errors
    /// `Read`.
    pub fn poll_images(&self, name: &str) -> Result<Option<BTreeSet<String>>, VolumesError> {
        match self.images_if_crowded(name) {
            Some(images) => Ok(Some(images)),
            None => self.images(name),
        }
    }

    /// Returns whether a directory has so many files that looking at each is too expensive for a periodic check.
    pub fn is_crowded(&self, name: &str) -> bool {
        fs::read_dir(self.path(name)).is_ok_and(|mut files| files.nth(MAX_POLLED_FILES).is_some())
    }

    fn images_if_crowded(&self, name: &str) -> Option<BTreeSet<String>> {
        let directory = self.path(name);
        self.is_crowded(name).then(|| {
            let noted = self.read_note(name).unwrap_or_default().images;
            noted.into_iter().filter(|image| directory.join(image).exists()).collect()
        })
    }

    /// Returns the images in a directory, or `None` if permission is denied.
    ///
    /// These are the files that the instance's last start declared, that have been volumes, or that look like images.
    ///
    /// # Errors
    /// `Read`.
    pub fn images(&self, name: &str) -> Result<Option<BTreeSet<String>>, VolumesError> {
        // Staged volumes have the declaration of the instance that they are for.
        let note = self.read_note(name.trim_prefix(staging::STAGED_PREFIX));
        self.images_of(name, note.as_ref(), None)
    }

    /// Returns the disks of an instance, or `None` if permission is denied. Backups, snapshots, moves and replication all
    /// copy exactly these: its images, and the small files that a guest may use as disks, such as firmware variables.
    ///
    /// # Errors
    /// `Read`.
    pub fn disks(&self, instance: &InstanceId) -> Result<Option<BTreeSet<String>>, VolumesError> {
        let Some(mut disks) = self.images(&instance.to_string())? else { return Ok(None) };
        disks.extend(self.small_disks(instance));
        Ok(Some(disks))
    }

    /// Like [`Self::images`], with the list of a runner that is about to start.
    fn images_of(
        &self,
        name: &str,
        note: Option<&Note>,
        next: Option<&[DeclaredVolume]>,
    ) -> Result<Option<BTreeSet<String>>, VolumesError> {
        let next = next.unwrap_or_default();
        let previous = note.and_then(|note| note.declared.as_deref()).unwrap_or_default();
        let is_staged = name.starts_with('.');

        let path = self.path(name);
        let images = Self::matching_files(&path, |image, file| {
            if note.is_some_and(|note| note.images.contains(image)) {
                return file.len() > 0;
            }
            match declared_volumes::find(next, image).or_else(|| declared_volumes::find(previous, image)) {
                // The runner has not formatted it yet; see `resize`. ZFS counts one block for an empty file.
                Some(volume) if volume.auto_create && file.blocks() <= 1 && !is_staged => false,
                Some(_) => file.len() > 0,
                None => is_image(image, file.len()),
            }
        });

        match images {
            Ok(images) => Ok(Some(images)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Some(BTreeSet::new())),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
            Err(source) => Err(VolumesError::Read { path, source }),
        }
    }

    /// Returns the names of the regular files in `directory` for which `is_match` is true. Follows symlinks, and skips
    /// runtime disks and credentials.
    fn matching_files(
        directory: &Path,
        is_match: impl Fn(&str, &fs::Metadata) -> bool,
    ) -> io::Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else { continue };

            // A symlink may point to another disk, but the credentials link resolves to a file of this process.
            let is_link = entry.file_type().is_ok_and(|kind| kind.is_symlink());
            let is_credentials = is_link && fs::read_link(entry.path()).is_ok_and(|to| to.starts_with("/proc"));
            if Self::is_runtime_disk(&name) || is_credentials {
                continue;
            }

            let file = if is_link { fs::metadata(entry.path()) } else { entry.metadata() };
            if file.is_ok_and(|file| file.is_file() && is_match(&name, &file)) {
                names.insert(name);
            }
        }
        Ok(names)
    }
}

/// Returns `bytes` random bytes in hexadecimal.
pub fn random_hex(bytes: usize) -> String {
    let mut random = vec![0; bytes];
    SystemRandom::new().fill(&mut random).expect("the kernel provides random numbers");
    data_encoding::HEXLOWER.encode(&random)
}

/// Returns whether `name` is a current or set-aside directory of an instance.
fn is_known(name: &str) -> bool {
    let of = name.split_once(GIVEN_UP).map_or(name, |(of, _)| of);
    of.parse::<InstanceId>().is_ok_and(|id| id.to_string() == of)
}

pub(crate) fn is_image(name: &str, bytes: u64) -> bool {
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    IMAGE_EXTENSIONS.contains(&extension) && bytes > 0 || bytes >= MIN_IMAGE_BYTES && extension != "log"
}

fn changed_at(directory: Option<fs::Metadata>) -> Timestamp {
    let changed = directory.and_then(|directory| directory.modified().ok());
    let since = changed.and_then(|changed| changed.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use blixard_model::types::Generation;

    use super::*;
    use crate::runner::Runner;

    struct Host {
        dir: tempfile::TempDir,
        volumes: VolumeDir,
        runner: Runner,
    }

    const NOW: Generation = Generation(5);

    impl Host {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let runner = Runner::new(dir.path().join("runner"));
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
            let found = self.volumes.find(&BackupSchedule::default(), Timestamp(1)).unwrap();
            found.into_iter().map(|found| (found.name, found.since.0)).collect()
        }

        fn remove(&self, path: &str) {
            let path = self.dir.path().join("vms").join(path);
            if path.is_dir() { fs::remove_dir_all(path).unwrap() } else { fs::remove_file(path).unwrap() }
        }
    }

    #[test]
    fn periodic_checks_of_a_crowded_directory_look_only_at_the_images_of_the_last_scan() {
        let root = tempfile::tempdir().unwrap();
        let volumes = VolumeDir::new(root.path());
        let directory = volumes.path("web-0");
        fs::create_dir_all(&directory).unwrap();
        let write = |name: &str| fs::write(directory.join(name), [1; 4096]).unwrap();
        (0..MAX_POLLED_FILES).for_each(|number| write(&number.to_string()));
        write("first.img");
        volumes.find(&BackupSchedule::default(), Timestamp(1)).unwrap();

        write("second.img");
        assert_eq!(volumes.poll_images("web-0").unwrap().unwrap().len(), 1);
        assert!(volumes.disk_usage(&"web-0".parse().unwrap()).unwrap() < 1 << 20);
        assert_eq!(volumes.images("web-0").unwrap().unwrap().len(), 2, "a backup finds both");
        volumes.find(&BackupSchedule::default(), Timestamp(2)).unwrap();
        assert_eq!(volumes.poll_images("web-0").unwrap().unwrap().len(), 2);
    }

    #[test]
    fn holes_do_not_count_as_disk_usage() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = VolumeDir::new(dir.path());
        let web = "web-0".parse().unwrap();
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
                assert!(error.contains("db-0 is waiting") && error.contains("put the volumes back"), "{error}");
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
