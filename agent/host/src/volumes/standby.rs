//! The directories of standby copies, and their exchange with an instance's volumes when the roles swap.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use blixard_core::types::{Generation, InstanceId};

use super::note::Note;
use super::staging::ignore_missing;
use super::{VolumeDir, VolumesError};
use crate::launcher::account::AccountIds;

const STANDBY: &str = ".standby";

impl VolumeDir {
    /// Returns the directory of this host's copy of an instance's volumes. Only root can enter it.
    pub fn standby_path(&self, instance: &InstanceId) -> PathBuf {
        self.0.join(STANDBY).join(instance.to_string())
    }

    /// Returns the instances of which this host has a standby copy.
    pub fn standby_copies(&self) -> Vec<InstanceId> {
        let entries = fs::read_dir(self.0.join(STANDBY)).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
    }

    /// Returns the note of an instance's volumes, if they exist and are of generation `since`.
    pub fn note_since(&self, instance: &InstanceId, since: Generation) -> Option<Note> {
        let name = instance.to_string();
        self.read_note(&name).filter(|note| note.since == since && self.path(&name).exists())
    }

    /// Like [`Self::note_since`], with all the files that a copy of the volumes has as its images.
    pub fn copied_files(&self, instance: &InstanceId, since: Generation) -> Option<Note> {
        let mut note = self.note_since(instance, since)?;
        note.images.extend(self.small_disks(instance));
        Some(note)
    }

    /// Turns the directory `images` into an instance's volumes, and sets any earlier ones aside. The volumes keep the
    /// ids and the backup history in `note`, which is their previous host's. A second call completes an interrupted one.
    ///
    /// # Errors
    /// `SetAside`, `Stage`, `Note`.
    pub fn install_copy(
        &self,
        instance: &InstanceId,
        images: &Path,
        note: &Note,
        owner: &AccountIds,
    ) -> Result<(), VolumesError> {
        let (notes, name) = (self.lock_notes()?, instance.to_string());
        // Fails unless the directory is empty.
        _ = fs::remove_dir(self.path(&name));
        self.set_aside_locked(&notes, instance, self.read_note(&name).unwrap_or_default().since)?;
        self.adopt_copy(&name, images, note, owner, |note| notes.write(&name, note))
    }

    /// Turns the directory `images` into set-aside volumes of an instance, which only an operator removes.
    ///
    /// # Errors
    /// `Stage`, `Note`.
    pub fn set_copy_aside(
        &self,
        instance: &InstanceId,
        images: &Path,
        note: &Note,
        owner: &AccountIds,
    ) -> Result<(), VolumesError> {
        let (notes, name) = (self.lock_notes()?, self.next_aside_name(&instance.to_string()));
        self.adopt_copy(&name, images, note, owner, |note| notes.write(&name, note))
    }

    fn adopt_copy(
        &self,
        name: &str,
        images: &Path,
        note: &Note,
        owner: &AccountIds,
        write_note: impl FnOnce(&Note) -> Result<(), VolumesError>,
    ) -> Result<(), VolumesError> {
        let failed = |source| VolumesError::Stage { path: self.path(name), source };
        let names = file_names(images).map_err(failed)?;
        let mut own =
            Note { images: names.intersection(&note.images).cloned().collect(), volumes: [].into(), ..note.clone() };
        for image in &names {
            owner.chown(&images.join(image)).map_err(failed)?;
            if let Some(volume) = note.volumes.get(image) {
                own.set_id(image, &images.join(image), volume.id.clone());
            }
        }
        // The note comes first, so that a scan never finds the volumes without it.
        write_note(&own)?;
        let moved = fs::set_permissions(images, Permissions::from_mode(0o750))
            .and_then(|()| owner.chown(images))
            .and_then(|()| fs::rename(images, self.path(name)))
            .and_then(|()| File::open(&self.0)?.sync_all());
        moved.map_err(failed)
    }

    /// Removes the images of an instance's superseded volumes, and then its directory unless anything else remains.
    /// With `keep_in`, the images are moved to that directory instead. The instance must not be running.
    ///
    /// # Errors
    /// Returns any file system error. A second call continues where the first stopped.
    pub fn remove_superseded(&self, instance: &InstanceId, note: &Note, keep_in: Option<&Path>) -> io::Result<()> {
        let name = instance.to_string();
        for image in &note.images {
            let path = self.path(&name).join(image);
            // A symlink leads to an operator's file.
            if fs::symlink_metadata(&path).is_ok_and(|file| file.is_file()) {
                keep_in.map_or_else(|| fs::remove_file(&path), |directory| fs::rename(&path, directory.join(image)))?;
            }
        }
        self.purge(instance)?;
        ignore_missing(fs::remove_file(self.note_path(&name)))?;
        self.notify_agent();
        Ok(())
    }
}

fn file_names(directory: &Path) -> io::Result<BTreeSet<String>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}
