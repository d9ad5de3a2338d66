//! Restores an instance's volumes from a backup, a snapshot or a set-aside copy.
//!
//! The copy is staged and verified next to the current volumes, which the guest may still be using. Only then does it
//! replace them, while the instance is stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::FlockOperation;

use super::catalog::{Backup, Catalog};
use super::error::OperationError;
use super::guest::RunState;
use super::operation::Operation;
use super::restore_points::room::make_room_in;
use super::targets::BackupStore;
use crate::account::AccountIds;
use crate::files::FileIdentity;
use crate::files::space::{HOST_RESERVE_BYTES, ensure_free};
use crate::run_dir::RunDir;
use crate::runner::Runner;
use crate::volumes::copy::{FileDisk, copy, disable_copy_on_write, verify_copy};
use crate::volumes::note::{Note, VolumeId};
use crate::volumes::progress::VolumeStep;
use crate::volumes::staging::{Replaced, Staged};

/// What the restored volumes are to the instance that gets them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreRole {
    /// An earlier state of the volumes that it has here, or had.
    Own,
    /// The successors of its volumes on a lost host.
    Moved,
    /// Another VM's volumes, which get new ids.
    Copy,
    /// Like `Copy`, in place of the volumes that it has here.
    Replacement,
}

impl RestoreRole {
    /// Returns whether the volumes take the place of the instance's on this host, and so keep their generation.
    pub const fn is_in_place(self) -> bool {
        matches!(self, Self::Own | Self::Replacement)
    }
}

/// Verified volumes that are ready to replace the current ones. Dropping this discards them.
#[derive(Debug)]
pub struct StagedRestore {
    staged: Staged,
    pub warnings: Vec<String>,
}

impl StagedRestore {
    pub fn path(&self) -> &Path {
        self.staged.path()
    }

    /// See [`Staged::id`].
    pub fn id(&self) -> u64 {
        self.staged.id()
    }

    /// Adds a warning for each volume that neither the backup nor the host has, and that the instance had or that
    /// `runner` declares.
    pub fn name_empty_volumes(&mut self, note: Option<&Note>, runner: Option<&Runner>) {
        let declared = runner.and_then(Runner::declared_volumes).or_else(|| note?.declared.clone());
        let expected: Vec<_> = match declared {
            Some(declared) => declared
                .into_iter()
                .filter(|volume| volume.is_local() && volume.auto_create)
                .map(|volume| volume.image)
                .collect(),
            None => note.into_iter().flat_map(|note| note.volumes.keys().cloned()).collect(),
        };
        let absent = expected.into_iter().filter(|image| self.staged.path().join(image).symlink_metadata().is_err());
        self.warnings
            .extend(absent.map(|image| format!("{image:?} is neither restored nor on this host, so it has no data")));
    }
}

impl Operation<'_> {
    /// Chooses the backup with this name, or the latest.
    ///
    /// # Errors
    /// There is none, or it is unclear which is meant.
    pub fn choose<'a>(&self, catalog: &'a Catalog, name: Option<&str>) -> Result<Backup<'a>, OperationError> {
        Ok(catalog.choose(name, &self.history().replaced, self.cluster)?)
    }

    /// Copies a backup into the instance's staging directory. Volumes that the backup lacks keep their current data.
    ///
    /// # Errors
    /// There is no room, the backup is damaged, or the copy fails. Nothing is left behind.
    pub fn stage(
        &self,
        store: &dyn BackupStore,
        backup: Backup<'_>,
        role: RestoreRole,
        owner: &AccountIds,
    ) -> Result<StagedRestore, OperationError> {
        let own = self.instance.to_string();
        let metadata = backup.metadata;
        let staged = Staged::create(self.volumes, self.instance, owner)?;
        let needed = store.space_needed(backup, staged.path()).saturating_add(HOST_RESERVE_BYTES);
        make_room_in(staged.path(), self.volumes, needed, |point| point.name == backup.name);
        ensure_free(staged.path(), needed)?;

        let present = self.volumes.images(&own)?.unwrap_or_default();
        let current = if present.is_empty() {
            self.volumes.read_note(&own).unwrap_or_default()
        } else {
            self.update_note(|_| {})?
        };
        let ids = self.restored_ids(store, backup, &current)?;
        let names = current_names(&ids, &current);

        self.copy_and_verify(store, backup, &names, &staged)?;
        // Files that a host has under the name of a moved or copied instance are not its data, so they are not kept.
        if role.is_in_place() {
            staged.carry_over()?;
        }

        staged.seal(|note| {
            if !role.is_in_place() {
                // Without a generation, these count as volumes that an operator added, which the next start uses.
                let snapshots = std::mem::take(&mut note.snapshots);
                *note = Note { backups: note.backups.damage_only(), snapshots, ..Note::default() };
            }
            match role {
                RestoreRole::Own | RestoreRole::Moved => {
                    take_identity(note, names.iter().map(|(image, name)| (name, &ids[image])), &staged);
                    note.runner = metadata.runner.clone().or(note.runner.take());
                }
                RestoreRole::Replacement => {
                    for name in names.values() {
                        note.retire(name);
                    }
                }
                RestoreRole::Copy => {}
            }
        })?;

        let mut warnings = Vec::new();
        if role.is_in_place() {
            warnings.extend(self.warnings_for_present_images(&present, &names, backup));
        }
        warnings.extend(self.warnings_for_subdirectories(&staged));
        if metadata.sequence == 0 {
            warnings.push("the backup is from a release without checksums, so only its sizes were checked".to_owned());
        }
        Ok(StagedRestore { staged, warnings })
    }

    /// Copies each image of a backup into `staged`, under the name that `names` gives it, and then reads the copies
    /// back.
    fn copy_and_verify(
        &self,
        store: &dyn BackupStore,
        backup: Backup<'_>,
        names: &BTreeMap<String, String>,
        staged: &Staged,
    ) -> Result<(), OperationError> {
        self.progress.begin(VolumeStep::Copying, backup.metadata.total_bytes());
        let mut copies = Vec::new();
        for (image, name) in names {
            let file = staged.create_image(name)?;
            disable_copy_on_write(&file);
            match store.read(backup, image, Some(&file), self.progress) {
                Ok(checksum) => copies.push((image, checksum, file)),
                Err(error) => {
                    // Only backups have a history that records damage. An operation on snapshots has no cluster.
                    if self.cluster.is_some() {
                        self.record_damage(store, backup, &error)?;
                    }
                    return Err(error);
                }
            }
        }

        self.progress.begin(VolumeStep::Verifying, backup.metadata.total_bytes());
        for (image, checksum, file) in copies {
            // A reflink has no checksum to verify.
            if let Some(checksum) = checksum {
                verify_copy(&file, &checksum, self.progress).map_err(OperationError::copying(image))?;
            }
        }
        Ok(())
    }

    /// Returns a warning for each `present` image that the restore does not replace, or of which it replaces only a
    /// link.
    fn warnings_for_present_images(
        &self,
        present: &BTreeSet<String>,
        names: &BTreeMap<String, String>,
        backup: Backup<'_>,
    ) -> Vec<String> {
        let directory = self.volumes.path(&self.instance.to_string());
        let mut warnings = Vec::new();
        for image in present {
            if !names.values().any(|name| name == image) {
                warnings.push(format!("{image:?} is not in {}, and keeps its current data", backup.name));
            } else if let Ok(link) = std::fs::read_link(directory.join(image)) {
                let link = link.to_string_lossy();
                warnings.push(format!("{image:?} was a link to {link:?}, which is unchanged and no longer used"));
            }
        }
        warnings
    }

    /// Returns a warning for each subdirectory that was carried over while the guest can still add files to it.
    fn warnings_for_subdirectories(&self, staged: &Staged) -> Vec<String> {
        if self.guest.state() == RunState::Stopped {
            return Vec::new();
        }

        let mut warnings = Vec::new();
        for entry in std::fs::read_dir(staged.path()).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                let name = entry.file_name().to_string_lossy().into_owned();
                warnings.push(format!(
                    "files that the VM created in {name:?} during the restore stay with the previous volumes"
                ));
            }
        }
        warnings
    }

    /// Returns the name under which each image of a backup would be restored. Changes nothing.
    ///
    /// # Errors
    /// The volumes or the store cannot be read.
    pub fn restored_names(
        &self,
        store: &dyn BackupStore,
        backup: Backup<'_>,
    ) -> Result<BTreeMap<String, String>, OperationError> {
        let own = self.instance.to_string();
        let mut current = self.volumes.read_note(&own).unwrap_or_default();
        current.observe(&self.volumes.path(&own), &self.volumes.images(&own)?.unwrap_or_default());
        current.assign_legacy_ids(self.node);
        Ok(current_names(&self.restored_ids(store, backup, &current)?, &current))
    }

    /// Returns the id that each image of a backup gets.
    fn restored_ids(
        &self,
        store: &dyn BackupStore,
        backup: Backup<'_>,
        current: &Note,
    ) -> Result<BTreeMap<String, VolumeId>, OperationError> {
        let metadata = backup.metadata;
        let mut known = current.ids();
        if metadata.cluster.is_none() && self.cluster.is_some() && !metadata.volume_ids().is_subset(&known) {
            let own = store.catalog(self.progress)?.filtered(|other| other.cluster == self.cluster);
            known.extend(own.backups().flat_map(|other| other.metadata.volume_ids()));
        }
        Ok(metadata.images.keys().map(|image| (image.clone(), self.restored_id(metadata, image, &known))).collect())
    }

    /// Returns the images that a restore takes from the set-aside directory `name`.
    ///
    /// # Errors
    /// The directory does not exist or has none.
    pub fn images_to_restore(&self, name: &str, role: RestoreRole) -> Result<BTreeSet<String>, OperationError> {
        let source = self.volumes.set_aside_path(self.instance, name)?;
        let images = match role {
            RestoreRole::Own => self.volumes.replaced_images(self.instance, name)?,
            RestoreRole::Moved | RestoreRole::Copy | RestoreRole::Replacement => {
                self.volumes.images(name)?.unwrap_or_default()
            }
        };
        if images.is_empty() {
            return Err(OperationError::NoVolumes(source));
        }
        // Earlier releases do not record which images are only links to the current ones.
        let current = self.volumes.path(&self.instance.to_string());
        let mut changing = images.clone();
        changing.retain(|image| FileIdentity::of(&source.join(image)) != FileIdentity::of(&current.join(image)));
        Ok(if role == RestoreRole::Own && !changing.is_empty() { changing } else { images })
    }

    /// Links these images of the set-aside directory `name` into the instance's staging directory. One that another
    /// such directory preserves is copied instead, so that the guest does not change it there.
    ///
    /// # Errors
    /// The directory does not exist or has no images, or a link fails. The directory is unchanged.
    pub fn stage_set_aside(
        &self,
        name: &str,
        role: RestoreRole,
        owner: &AccountIds,
    ) -> Result<StagedRestore, OperationError> {
        let source = self.volumes.set_aside_path(self.instance, name)?;
        let images = self.images_to_restore(name, role)?;
        let source_note = self.volumes.read_note(name).unwrap_or_default();
        let staged = Staged::create(self.volumes, self.instance, owner)?;

        let mut shared = Vec::new();
        for image in &images {
            if self.volumes.is_preserved_elsewhere(self.instance, name, image)? {
                shared.push(image);
            }
        }

        // The whole directory is linked, so the images that are not restored must be removed again.
        staged.link_from(&source)?;
        for image in self.volumes.images(name)?.unwrap_or_default().difference(&images) {
            std::fs::remove_file(staged.path().join(image)).map_err(OperationError::writing(staged.path()))?;
        }
        for image in shared {
            self.replace_link_with_copy(&staged, image)?;
        }
        let ids = self.rename_to_current_names(&staged, &images, &source_note)?;

        let mut warnings = Vec::new();
        if role == RestoreRole::Own {
            staged.carry_over()?;
            let present = self.volumes.images(&self.instance.to_string())?.unwrap_or_default();
            for image in present.difference(&images).filter(|image| !ids.contains_key(*image)) {
                warnings.push(format!("{image:?} is not restored from {name}, and keeps its current data"));
            }
        }
        staged.seal(|note| {
            if role != RestoreRole::Own {
                *note = Note { snapshots: std::mem::take(&mut note.snapshots), ..Note::default() };
            }
            take_identity(note, ids.iter(), &staged);
            note.runner = source_note.runner.clone().or(note.runner.take());
            note.runner_history = source_note.runner_history.clone().or(note.runner_history.take());
            note.inherit_truncations(&source_note, staged.path());
        })?;

        if source_note.set_aside.is_some_and(|set_aside| set_aside.is_unclean) {
            warnings.push(format!("{name} may lack some of its last writes; check the guest's file systems and data"));
        }
        Ok(StagedRestore { staged, warnings })
    }

    /// Gives each of the staged `images` the name that its volume has been renamed to since, unless the copy has
    /// another file of that name. Returns the ids from `source_note` by their final names.
    fn rename_to_current_names(
        &self,
        staged: &Staged,
        images: &BTreeSet<String>,
        source_note: &Note,
    ) -> Result<BTreeMap<String, VolumeId>, OperationError> {
        let current = self.volumes.read_note(&self.instance.to_string()).unwrap_or_default();
        let mut ids = BTreeMap::new();
        for (image, volume) in source_note.volumes.iter().filter(|(image, _)| images.contains(*image)) {
            let name = match current.image_of(&volume.id) {
                Some(current_name) if !staged.path().join(current_name).exists() => current_name,
                _ => image,
            };
            std::fs::rename(staged.path().join(image), staged.path().join(name))
                .map_err(OperationError::writing(staged.path()))?;
            ids.insert(name.clone(), volume.id.clone());
        }
        Ok(ids)
    }

    fn replace_link_with_copy(&self, staged: &Staged, image: &str) -> Result<(), OperationError> {
        let path = staged.path().join(image);
        let source = std::fs::File::open(&path).map_err(OperationError::reading(&path))?;
        let metadata = source.metadata().map_err(OperationError::reading(&path))?;
        let mut disk = FileDisk::whole(&source).map_err(OperationError::reading(&path))?;
        ensure_free(staged.path(), (metadata.blocks() * 512).saturating_add(HOST_RESERVE_BYTES))?;
        std::fs::remove_file(&path).map_err(OperationError::writing(staged.path()))?;
        let target = staged.create_image(image)?;
        disable_copy_on_write(&target);
        self.progress.begin(VolumeStep::Copying, metadata.len());
        let checksum = copy(&mut disk, &target, self.progress).map_err(OperationError::copying(image))?;
        self.progress.begin(VolumeStep::Verifying, metadata.len());
        verify_copy(&target, &checksum, self.progress).map_err(OperationError::copying(image))
    }

    /// Stages the instance's volumes with a new `image`, which `link` creates at the given path. It gets a new id, so
    /// retention keeps the last backup of its predecessor.
    ///
    /// # Errors
    /// A link fails. The volumes are unchanged.
    pub fn stage_new_image(
        &self,
        image: &str,
        owner: &AccountIds,
        link: impl FnOnce(&Path) -> std::io::Result<()>,
    ) -> Result<StagedRestore, OperationError> {
        let staged = Staged::create(self.volumes, self.instance, owner)?;
        link(&staged.path().join(image)).map_err(OperationError::writing(staged.path()))?;
        staged.carry_over()?;
        staged.seal(|note| note.retire(image))?;
        Ok(StagedRestore { staged, warnings: Vec::new() })
    }

    /// Replaces the volumes of a stopped instance with the staged ones. Returns `None` if the agent already has.
    ///
    /// The agent writes an instance's file before it starts the unit, and the launcher waits for the lock. A start
    /// therefore either prevents the replacement or runs after it.
    ///
    /// # Errors
    /// `Running`, `Volumes`.
    pub fn replace_stopped(&self, run_dir: &RunDir) -> Result<Option<Replaced>, OperationError> {
        let _lock =
            self.volumes.lock(FlockOperation::LockExclusive).map_err(OperationError::reading(self.volumes.root()))?;
        if run_dir.vm(self.instance).exists() || self.guest.state() != RunState::Stopped {
            return Err(OperationError::Running { instance: self.instance.clone(), state: "starting".to_owned() });
        }
        let replaced = self.volumes.replace_with_staged(self.instance)?;
        self.volumes.notify_agent();
        Ok(replaced)
    }
}

/// Returns the name that each image of a backup gets. A volume that was renamed since is restored under its new name.
fn current_names(ids: &BTreeMap<String, VolumeId>, current: &Note) -> BTreeMap<String, String> {
    let name = |(image, id): (&String, &VolumeId)| {
        let renamed = current.image_of(id);
        (image.clone(), renamed.unwrap_or(image).clone())
    };
    let names: BTreeMap<_, _> = ids.iter().map(name).collect();
    if names.values().collect::<BTreeSet<_>>().len() == names.len() {
        return names;
    }
    names.into_keys().map(|image| (image.clone(), image)).collect()
}

/// Gives the staged images their `ids`, and notes the volumes that they replace.
fn take_identity<'a>(note: &mut Note, ids: impl Iterator<Item = (&'a String, &'a VolumeId)>, staged: &Staged) {
    let before = note.ids();
    for (image, id) in ids {
        note.set_id(image, &staged.path().join(image), id.clone());
    }
    note.backups.replaced = &(&note.backups.replaced | &before) - &note.ids();
}
