//! The directories of standby copies, and their exchange with an instance's volumes when the roles swap.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use blixard_core::types::{Generation, InstanceId};

use super::fd_link;
use super::note::Note;
use super::set_aside::Reason;
use super::staging::ignore_missing;
use super::watch::Watch;
use super::{VolumeDir, VolumesError};
use crate::launcher::account::AccountIds;

const STANDBY: &str = ".standby";

impl VolumeDir {
    /// Returns the directory of this host's copy of an instance's volumes. Only root can enter it.
    pub fn standby_path(&self, instance: &InstanceId) -> PathBuf {
        self.0.join(STANDBY).join(instance.to_string())
    }

    /// Returns the directory with the images of that copy.
    pub fn standby_images(&self, instance: &InstanceId) -> PathBuf {
        self.standby_path(instance).join("images")
    }

    /// Sets aside any volumes that this host has of an instance whose guest is about to arrive with a copy.
    ///
    /// # Errors
    /// `Read`, `SetAside`, `Note`.
    pub fn make_way(&self, instance: &InstanceId) -> Result<(), VolumesError> {
        let name = instance.to_string();
        if self.images(&name)?.is_some_and(|images| images.is_empty()) && self.small_disks(instance).is_empty() {
            return Ok(());
        }
        self.set_aside(instance, self.read_note(&name).unwrap_or_default().since)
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
        let names = file_names(images).map_err(|source| VolumesError::Stage { path: images.to_owned(), source })?;
        let has_begun = self.note_since(instance, note.since).is_some();
        if has_begun || names.iter().any(|image| fd_link::is_link(&self.path(&name).join(image))) {
            // A guest has migrated here, and its hypervisor runs in the directory.
            notes.write(&name, &self.note_of_copy(&name, images, note, owner)?)?;
            let linked = link_all(images, &names, &self.path(&name));
            self.notify_agent();
            return linked.map_err(|source| VolumesError::Stage { path: self.path(&name), source });
        }
        self.set_aside_locked(&notes, instance, self.read_note(&name).unwrap_or_default().since, Reason::Replaced)?;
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
        let names = file_names(images).map_err(|source| VolumesError::Stage { path: images.to_owned(), source })?;
        let write = |own: &Note| notes.write(&name, &Note { watch: Watch::of(images, &names), ..own.clone() });
        self.adopt_copy(&name, images, note, owner, write)
    }

    /// Gives the images of a copy to their owner, and returns their note on this host.
    fn note_of_copy(&self, name: &str, images: &Path, note: &Note, owner: &AccountIds) -> Result<Note, VolumesError> {
        let failed = |source| VolumesError::Stage { path: self.path(name), source };
        let names = file_names(images).map_err(failed)?;
        let mut own =
            Note { images: names.intersection(&note.images).cloned().collect(), volumes: [].into(), ..note.clone() };
        own.watch = Watch::default();
        for image in &names {
            owner.chown(&images.join(image)).map_err(failed)?;
            if let Some(volume) = note.volumes.get(image) {
                own.set_id(image, &images.join(image), volume.id.clone());
            }
        }
        Ok(own)
    }

    fn adopt_copy(
        &self,
        name: &str,
        images: &Path,
        note: &Note,
        owner: &AccountIds,
        write_note: impl FnOnce(&Note) -> Result<(), VolumesError>,
    ) -> Result<(), VolumesError> {
        // The note comes first, so that a scan never finds the volumes without it.
        write_note(&self.note_of_copy(name, images, note, owner)?)?;
        let moved = fs::set_permissions(images, Permissions::from_mode(0o750))
            .and_then(|()| owner.chown(images))
            .and_then(|()| fs::rename(images, self.path(name)))
            .and_then(|()| File::open(&self.0)?.sync_all());
        moved.map_err(|source| VolumesError::Stage { path: self.path(name), source })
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

/// Durably makes the files `names` of the directory `from` appear in `to`. They also stay in `from`, which is therefore
/// complete after an interruption.
fn link_all(from: &Path, names: &BTreeSet<String>, to: &Path) -> io::Result<()> {
    let temporary = to.join(".installing");
    for name in names {
        ignore_missing(fs::remove_file(&temporary))?;
        fs::hard_link(from.join(name), &temporary)?;
        fs::rename(&temporary, to.join(name))?;
    }
    // A rename between two links to one file does nothing.
    ignore_missing(fs::remove_file(&temporary))?;
    to.ancestors().take(2).try_for_each(|directory| File::open(directory)?.sync_all())
}

fn file_names(directory: &Path) -> io::Result<BTreeSet<String>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}
