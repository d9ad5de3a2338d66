//! The directories of standby copies, and their exchange with an instance's volumes when the roles swap.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use blixard_model::types::{Generation, InstanceId};
use blixard_sys::{durable, ignore_missing};

use super::note::Note;
use super::set_aside::SetAsideReason;
use super::staging::Staged;
use super::watch::Watch;
use super::{VolumeDir, VolumesError};
use crate::account::AccountIds;
use crate::files::fd_link;

const STANDBY: &str = ".standby";

impl VolumeDir {
    /// Returns the directory of this host's copy of an instance's volumes. Only root can enter it.
    pub fn standby_path(&self, instance: &InstanceId) -> PathBuf {
        self.locate(&instance.to_string(), &format!("{STANDBY}/{instance}"))
    }

    /// Returns the bytes allocated to the images of that copy, or `None` if they cannot be read.
    pub fn standby_usage(&self, instance: &InstanceId) -> Option<u64> {
        let images = blixard_sys::if_exists(std::fs::read_dir(self.standby_images(instance))).ok()?;
        images.into_iter().flatten().map(|image| Some(image.ok()?.metadata().ok()?.blocks() * super::BLOCK)).sum()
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
        if self.disks(instance)?.is_some_and(|disks| disks.is_empty()) {
            return Ok(());
        }
        self.set_aside(instance, self.read_note(&name).unwrap_or_default().since)
    }

    /// Returns the instances of which this host has a standby copy.
    pub fn standby_copies(&self) -> Vec<InstanceId> {
        let list = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
        let areas = list(&self.0).filter_map(|entry| self.area(entry.file_name().to_str()?));
        let entries = areas.chain([self.0.clone()]).flat_map(|parent| list(&parent.join(STANDBY)));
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
        note.images.extend(self.disks(instance).ok().flatten().unwrap_or_default());
        Some(note)
    }

    /// Records all declared images of generation `since` as volumes. Call it only while their hypervisor runs: until
    /// then, a blank image may be one that the runner has yet to format.
    ///
    /// # Errors
    /// `Read`, `Note`.
    pub fn record_blank_images(&self, instance: &InstanceId, since: Generation) -> Result<(), VolumesError> {
        let name = instance.to_string();
        let directory = self.path(&name);
        let Some(mut images) = self.images(&name)? else { return Ok(()) };
        let declared = self.note_since(instance, since).and_then(|note| note.declared).unwrap_or_default();
        let mut has_blank = false;
        for volume in declared.into_iter().filter(|volume| volume.auto_create && !volume.image.contains('/')) {
            if fs::symlink_metadata(directory.join(&volume.image)).is_ok_and(|file| file.is_file() && file.len() > 0) {
                has_blank |= images.insert(volume.image);
            }
        }
        if has_blank {
            self.update_note(&name, |note| note.observe(&directory, &images))?;
        }
        Ok(())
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
        let name = instance.to_string();
        let is_dedicated = self.create_area(instance, owner)?;
        self.resume_switch(&name)?;

        if !self.is_beside(instance, images) {
            // The copy predates the instance's own file system, so it must first be brought onto that file system.
            let staged = Staged::create(self, instance, owner)?;
            staged.link_from(images)?;
            return self.install_copy(instance, staged.path(), note, owner);
        }

        let notes = self.lock_notes()?;
        // An empty directory is removed, so that it is not set aside. The removal of any other one fails.
        _ = fs::remove_dir(self.path(&name));
        let names = file_names(images).map_err(|source| VolumesError::Stage { path: images.to_owned(), source })?;

        let has_begun = self.note_since(instance, note.since).is_some();
        // A guest that has migrated here has its hypervisor running in the directory, which must therefore stay.
        let is_in_use = has_begun || names.iter().any(|image| fd_link::is_link(&self.path(&name).join(image)));
        if !is_in_use {
            self.set_aside_locked(
                &notes,
                instance,
                self.read_note(&name).unwrap_or_default().since,
                SetAsideReason::Replaced,
            )?;
        }

        // The note comes first, so that a scan never finds the volumes without it.
        notes.write(&name, &self.note_of_copy(&name, images, note, owner)?)?;
        let path = self.path(&name);
        let installed =
            if is_in_use || is_dedicated { link_all(images, &names, &path) } else { hand_over(images, &path, owner) };
        self.notify_agent();
        installed.map_err(|source| VolumesError::Stage { path, source })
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
        let notes = self.lock_notes()?;
        let name = self.next_aside_name(&instance.to_string());
        let names = file_names(images).map_err(|source| VolumesError::Stage { path: images.to_owned(), source })?;
        let own = self.note_of_copy(&name, images, note, owner)?;
        notes.write(&name, &Note { watch: Watch::of(images, &names), ..own })?;
        let path = if self.is_beside(instance, images) { self.path(&name) } else { self.0.join(&name) };
        let moved = hand_over(images, &path, owner);
        self.notify_agent();
        moved.map_err(|source| VolumesError::Stage { path, source })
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
        own.inherit_truncations(note, images);
        Ok(own)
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

/// Durably renames a directory that only root could enter, and gives it to the VM user.
fn hand_over(from: &Path, to: &Path, owner: &AccountIds) -> io::Result<()> {
    fs::set_permissions(from, Permissions::from_mode(0o750))?;
    owner.chown(from)?;
    fs::rename(from, to)?;
    durable::sync_parent(to)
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
    to.ancestors().take(2).try_for_each(durable::sync_directory)
}

fn file_names(directory: &Path) -> io::Result<BTreeSet<String>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}
