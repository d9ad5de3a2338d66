//! The note that a host keeps about each volume directory: which volumes it has, their ids, and their backups.
//!
//! The agent and the volume commands both update notes, under one lock. An older release drops the fields that it does
//! not know. The volumes then get new ids, which is safe: retention never removes the last backup of an id.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use blixard_model::types::{Generation, InstanceId, NodeName, StorePath, Timestamp};
use blixard_sys::durable;
use serde::{Deserialize, Serialize};

use super::backup_history::BackupHistory;
use super::runner_history::NotedHistory;
use super::set_aside::SetAside;
use super::truncation::Length;
use super::watch::{Fork, Watch};
use super::{VolumeDir, VolumesError, random_hex};
use crate::files::FileIdentity;
use crate::runner::declared_volumes::DeclaredVolume;

const NOTES: &str = ".volumes";
const SMALL_DISK_PREFIX: &str = "with:";

/// The identity of one volume. It survives a rename and a restore, and a volume that starts empty gets a new one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct VolumeId(pub String);

impl VolumeId {
    /// Returns the id of a volume that `node` backed up with a release that had no ids.
    pub fn legacy(node: &NodeName, image: &str) -> Self {
        Self(format!("legacy:{node}:{image}"))
    }

    /// Returns the id under which a small disk is backed up with this volume. It has no identity of its own, because a
    /// runner may create it anew at each start.
    #[must_use]
    pub fn of_small_disk(&self, name: &str) -> Self {
        Self(format!("{SMALL_DISK_PREFIX}{}:{name}", self.0))
    }

    pub fn is_small_disk(&self) -> bool {
        self.0.starts_with(SMALL_DISK_PREFIX)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Note {
    pub since: Generation,
    /// The directory's modification time when it was found without a note.
    pub written: Timestamp,
    /// All image names seen so far.
    pub images: BTreeSet<String>,
    /// The time of the last backup to any target.
    #[serde(default)]
    pub backed_up: Timestamp,
    /// The deadline that `--next-within` set; 0 for none.
    #[serde(default)]
    pub backup_due: Timestamp,
    /// The volumes by image name, including those that are missing.
    #[serde(default)]
    pub volumes: BTreeMap<String, Volume>,
    #[serde(default)]
    pub backups: BackupHistory,
    /// The runner that last used the volumes.
    #[serde(default)]
    pub runner: Option<StorePath>,
    /// The runners that have been chosen for the data. It changes before an update, and `runner` only at its start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runner_history: Option<NotedHistory>,
    /// The volumes that the runner of the last start listed.
    #[serde(default)]
    pub declared: Option<Vec<DeclaredVolume>>,
    #[serde(default)]
    pub watch: Watch,
    /// The latest change that must not overwrite an earlier copy.
    #[serde(default)]
    pub fork: Option<Fork>,
    #[serde(default)]
    pub set_aside: Option<SetAside>,
    /// The images that a replacement has left in use. The set-aside directory has further links to them, and so
    /// whatever the guest has written until it left this host.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub carried_over: BTreeSet<String>,
    /// The files that the runner of the last start renames or removes. They count as images only while they exist.
    #[serde(default)]
    pub temporary: BTreeSet<String>,
    /// When the volumes were last compared with their standby's copy.
    #[serde(default)]
    pub compared_at: Timestamp,
    /// Grows as a guest's writes reach the standby. A copy with a higher number shows that this storage was rolled back.
    #[serde(default)]
    pub checkpoint: u64,
    /// A random number of the last restore, by which its job recognises that it has taken effect.
    #[serde(default)]
    pub restore_id: u64,
    /// The snapshots of these volumes on any host, so that one on an unreachable host can be named.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<IndexEntry>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Volume {
    pub id: VolumeId,
    pub(super) file: FileIdentity,
    #[serde(default)]
    pub(super) length: Length,
    /// The name under which a release without ids has backed up this file, until the volume gets that legacy id.
    #[serde(default)]
    legacy_image: Option<String>,
}

impl Volume {
    fn new(id: VolumeId, file: FileIdentity) -> Self {
        Self { id, file, length: Length::default(), legacy_image: None }
    }

    /// Makes this another volume than the one in its earlier backups.
    pub(super) fn renew_id(&mut self) {
        self.id = VolumeId(random_hex(16));
        self.legacy_image = None;
    }
}

/// What is known of a snapshot without its host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IndexEntry {
    pub host: NodeName,
    pub name: String,
    /// The position among that host's snapshots.
    pub(crate) sequence: u64,
    pub(crate) generation: Option<Generation>,
    /// Zero if the snapshot's metadata is unreadable.
    pub created_at: Timestamp,
    /// For a snapshot from before an update, the runner that had written its data.
    pub updated_from: Option<StorePath>,
    /// Whether nobody has asked for the snapshot, so that a command uses it only by its name or time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_implicit: bool,
}

impl Note {
    /// Returns whether the volumes are older than those of generation `since`, and so are not the instance's.
    ///
    /// Volumes without a generation were added by an operator or predate notes. Those that are newer than the cluster's
    /// record were created before the cluster was restored.
    pub(super) fn predates(&self, since: Generation) -> bool {
        self.since > Generation(0) && self.since < since
    }

    /// Records the images that are now in `directory`. A renamed file keeps its id, and any other new file gets one.
    pub fn observe(&mut self, directory: &Path, images: &BTreeSet<String>) {
        let before = self.volumes.clone();
        for image in images {
            self.observe_image(directory, image, &before);
        }

        for gone in self.temporary.difference(images) {
            self.images.remove(gone);
            self.volumes.remove(gone);
        }

        self.observe_lengths(directory);

        let has_survivor = before.values().any(|known| self.image_of(&known.id).is_some());
        if !before.is_empty() && !has_survivor {
            self.forget_backups();
        }
    }

    /// Records which volume the file `image` is. `before` has the volumes from before any image was observed.
    fn observe_image(&mut self, directory: &Path, image: &str, before: &BTreeMap<String, Volume>) {
        let Some(file) = FileIdentity::of(&directory.join(image)) else { return };
        let is_new_name = self.images.insert(image.to_owned());
        if before.get(image).is_some_and(|known| known.file == file) {
            return;
        }

        // A known file that is no longer at its earlier name has been renamed.
        for (old_name, known) in before {
            if known.file == file && FileIdentity::of(&directory.join(old_name)) != Some(file) {
                // Another volume may already have been recorded under the earlier name.
                if self.volumes.get(old_name) == Some(known) {
                    self.volumes.remove(old_name);
                }
                self.volumes.insert(image.to_owned(), known.clone());
                return;
            }
        }

        // A note that has this image and a backup, but no ids, is from a release without ids.
        let has_legacy_backups = before.is_empty() && !is_new_name && self.backed_up.0 > 0;
        let legacy_image = if has_legacy_backups { Some(image.to_owned()) } else { None };
        self.volumes.insert(image.to_owned(), Volume { legacy_image, ..Volume::new(VolumeId(random_hex(16)), file) });
    }

    /// Forgets the volumes that are not among `images`, so that any that a runner creates again get new ids.
    pub fn forget_missing(&mut self, images: &BTreeSet<String>) {
        let had_volumes = !self.volumes.is_empty();
        self.volumes.retain(|image, _| images.contains(image));
        if had_volumes && self.volumes.is_empty() {
            self.forget_backups();
        }
    }

    /// Records that an operator replaces a volume with other data, so that a restore prefers the backups of that.
    pub fn retire(&mut self, image: &str) {
        self.backups.replaced.extend(self.volumes.remove(image).map(|volume| volume.id));
        if self.volumes.is_empty() {
            self.backed_up = Timestamp(0);
        }
    }

    /// Gives the image at `path` the id of the volume that it was restored from.
    pub fn set_id(&mut self, image: &str, path: &Path, id: VolumeId) {
        self.volumes.retain(|_, volume| volume.id != id);
        self.volumes.extend(FileIdentity::of(path).map(|file| (image.to_owned(), Volume::new(id, file))));
    }

    /// Lets the volumes that an older release has backed up on `node` continue those backups.
    pub fn assign_legacy_ids(&mut self, node: &NodeName) {
        for volume in self.volumes.values_mut() {
            if let Some(image) = volume.legacy_image.take() {
                volume.id = VolumeId::legacy(node, &image);
            }
        }
    }

    /// Returns the current name of a volume.
    pub fn image_of(&self, id: &VolumeId) -> Option<&String> {
        self.volumes.iter().find(|(_, volume)| volume.id == *id).map(|(name, _)| name)
    }

    pub fn ids(&self) -> BTreeSet<VolumeId> {
        self.volumes.values().map(|volume| volume.id.clone()).collect()
    }

    /// Returns the part of this note that shows whether an image is lost. It rarely changes, and has no generation, with
    /// which an outdated copy could get the volumes set aside.
    fn spare(&self) -> Self {
        Self {
            written: self.written,
            images: self.images.clone(),
            volumes: self.volumes.clone(),
            runner: self.runner.clone(),
            declared: self.declared.clone(),
            temporary: self.temporary.clone(),
            ..Self::default()
        }
    }

    /// Forgets the earlier backups. They are of other data once none of their volumes remains.
    fn forget_backups(&mut self) {
        self.backed_up = Timestamp(0);
        self.backups.forget_volumes();
    }
}

/// Exclusive access to all notes of this host. It is held only briefly.
#[derive(Debug)]
pub struct Notes<'a> {
    volumes: &'a VolumeDir,
    directory: File,
}

impl VolumeDir {
    /// Returns the path of a file among the notes.
    pub(super) fn notes_path(&self, file_name: &str) -> PathBuf {
        self.0.join(NOTES).join(file_name)
    }

    pub(super) fn note_path(&self, name: &str) -> PathBuf {
        self.notes_path(&format!("{name}.json"))
    }

    fn spare_path(&self, name: &str) -> PathBuf {
        self.notes_path(&format!("{name}.spare"))
    }

    /// Reads the note of a directory. An unreadable note is replaced by its spare, or else counts as missing.
    pub fn read_note(&self, name: &str) -> Option<Note> {
        match read_file(&self.note_path(name)) {
            Ok(note) => Some(note),
            // A spare stays when its note is removed or renamed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(_) => read_file(&self.spare_path(name)).ok(),
        }
    }

    /// Waits for exclusive access to the notes.
    ///
    /// # Errors
    /// `Note`.
    pub fn lock_notes(&self) -> Result<Notes<'_>, VolumesError> {
        let path = self.0.join(NOTES);
        let lock = || -> io::Result<File> {
            self.create()?;
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
            let directory = File::open(&path)?;
            directory.lock()?;
            Ok(directory)
        };
        let directory = lock().map_err(|source| VolumesError::Note { path: path.clone(), source })?;
        Ok(Notes { volumes: self, directory })
    }

    /// Updates the note of a directory with its current images, applies `change`, and notifies the agent.
    ///
    /// # Errors
    /// `Read`, `Note`.
    pub fn update_note(&self, name: &str, change: impl FnOnce(&mut Note)) -> Result<Note, VolumesError> {
        let notes = self.lock_notes()?;
        let mut note = self.read_note(name).unwrap_or_default();
        note.observe(&self.path(name), &self.images(name)?.unwrap_or_default());
        change(&mut note);
        notes.write(name, &note)?;
        self.notify_agent();
        Ok(note)
    }
}

impl Notes<'_> {
    /// Durably replaces a note. An unchanged note is not written, so that a full disk does not prevent a start.
    ///
    /// # Errors
    /// `Note`.
    pub fn write(&self, name: &str, note: &Note) -> Result<(), VolumesError> {
        self.write_if_changed(&self.volumes.note_path(name), note)?;
        // The note has taken effect, so a failure must not be reported. The next write tries again.
        if name.parse::<InstanceId>().is_ok() {
            _ = self.write_if_changed(&self.volumes.spare_path(name), &note.spare());
        }
        Ok(())
    }

    fn write_if_changed(&self, path: &Path, note: &Note) -> Result<(), VolumesError> {
        if read_file(path).is_ok_and(|stored| stored == *note) { Ok(()) } else { self.write_json(path, note) }
    }

    /// Makes renames among the notes durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.directory.sync_all()
    }

    #[expect(clippy::unused_self, reason = "it proves that the notes are locked")]
    pub(super) fn write_json(&self, path: &Path, value: &impl Serialize) -> Result<(), VolumesError> {
        let write = || durable::replace(path, &serde_json::to_vec(value)?);
        write().map_err(|source| VolumesError::Note { path: path.to_owned(), source })
    }
}

fn read_file(path: &Path) -> io::Result<Note> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Host(tempfile::TempDir);

    impl Host {
        fn with(images: &[&str]) -> Self {
            let host = Self(tempfile::tempdir().unwrap());
            fs::create_dir_all(host.path("")).unwrap();
            for image in images {
                fs::write(host.path(image), "data").unwrap();
            }
            host
        }

        fn path(&self, image: &str) -> PathBuf {
            self.0.path().join("vms/db-0").join(image)
        }

        fn rename(&self, from: &str, to: &str) {
            fs::rename(self.path(from), self.path(to)).unwrap();
        }

        fn ids(&self) -> BTreeMap<String, VolumeId> {
            let note = VolumeDir::new(self.0.path()).update_note("db-0", |_| {}).unwrap();
            note.volumes.into_iter().map(|(image, volume)| (image, volume.id)).collect()
        }
    }

    #[test]
    fn an_id_follows_its_file_through_writes_and_renames() {
        let host = Host::with(&["a.img", "b.img"]);
        let first = host.ids();
        assert_ne!(first["a.img"], first["b.img"]);
        fs::write(host.path("a.img"), "changed").unwrap();
        assert_eq!(host.ids(), first);
        for (from, to) in [("a.img", "swap"), ("b.img", "a.img"), ("swap", "b.img")] {
            host.rename(from, to);
        }
        assert_eq!(host.ids().into_values().collect::<Vec<_>>(), [first["b.img"].clone(), first["a.img"].clone()]);
        host.rename("b.img", "c.img");
        assert_eq!(
            host.ids(),
            [("a.img".into(), first["b.img"].clone()), ("c.img".into(), first["a.img"].clone())].into()
        );
    }

    #[test]
    fn another_file_under_the_same_name_gets_a_new_id_and_has_no_backup() {
        let host = Host::with(&["data.img", "new"]);
        let volumes = VolumeDir::new(host.0.path());
        let before = volumes.update_note("db-0", |note| note.backed_up = Timestamp(5)).unwrap();
        host.rename("new", "data.img");
        assert_ne!(host.ids()["data.img"], before.volumes["data.img"].id);
        assert_eq!(volumes.read_note("db-0").unwrap().backed_up, Timestamp(0));
    }

    #[test]
    fn a_volume_that_is_missing_for_a_while_keeps_its_id() {
        let host = Host::with(&["data.img"]);
        let first = host.ids();
        host.rename("data.img", "../away");
        assert_eq!(host.ids(), first);
        host.rename("../away", "data.img");
        assert_eq!(host.ids(), first);
    }

    #[test]
    fn concurrent_updates_are_not_lost() {
        let host = Host::with(&["data.img"]);
        let volumes = VolumeDir::new(host.0.path());
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..10).for_each(|_| drop(volumes.update_note("db-0", |note| note.since.0 += 1))));
            }
        });
        assert_eq!(volumes.read_note("db-0").unwrap().since, Generation(40));
    }
}
