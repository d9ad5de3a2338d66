//! A staging directory, in which new volumes are assembled and verified before they replace an instance's volumes.
//!
//! Until the replacement, the current volumes are not touched. It is one atomic exchange of two directories, or a switch
//! of the files in a [dedicated](super::dedicated) one. The previous volumes are set aside and never deleted.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown, lchown,
};
use std::path::{Path, PathBuf};

use blixard_model::types::InstanceId;
use blixard_sys::{durable, ignore_missing};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::dedicated::link_or_copy;
use super::note::{Note, Notes};
use super::set_aside::SetAsideReason;
use super::watch::{Fork, Watch};
use super::{VolumeDir, VolumesError, random_hex};
use crate::account::AccountIds;
use crate::files::FileIdentity;
use crate::files::pinned::Pinned;
use crate::runner::SCRATCH;

pub(super) const STAGED_PREFIX: &str = ".gathered-";
/// Maximum depth of the subdirectories that are carried over.
const MAX_DEPTH: usize = 16;

/// New volumes for an instance. Dropping this removes them, unless they have replaced the current ones.
#[derive(Debug)]
pub struct Staged {
    volumes: VolumeDir,
    instance: InstanceId,
    owner: AccountIds,
    path: PathBuf,
    /// Whether the instance's directory stays, with its subdirectories, and only receives the staged files.
    is_dedicated: bool,
    id: u64,
}

impl Staged {
    /// Creates the staging directory, replacing one that a killed operation left. The caller must have locked the
    /// instance with [`VolumeDir::lock_instance`].
    ///
    /// # Errors
    /// `Stage`.
    pub fn create(volumes: &VolumeDir, instance: &InstanceId, owner: &AccountIds) -> Result<Self, VolumesError> {
        volumes.discard_staged(instance)?;
        let is_dedicated = volumes.create_area(instance, owner)?;
        let staged = Self {
            volumes: volumes.clone(),
            instance: instance.clone(),
            owner: owner.clone(),
            path: volumes.path(&staged_name(instance)),
            is_dedicated,
            id: u64::from_str_radix(&random_hex(8), 16).expect("eight bytes fit"),
        };
        // Only root has access until it is sealed, so that no hypervisor can plant a symlink in it.
        volumes.create().and_then(|()| DirBuilder::new().mode(0o700).create(&staged.path)).map_err(staged.error())?;
        Ok(staged)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the [`Note::restore_id`] that the instance's volumes have after the replacement.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Creates an empty image that belongs to the VM user.
    ///
    /// # Errors
    /// `Stage`.
    pub fn create_image(&self, image: &str) -> Result<File, VolumesError> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(self.path.join(image));
        let own = |file: File| fchown(&file, Some(self.owner.uid), Some(self.owner.gid)).map(|()| file);
        file.and_then(own).map_err(self.error())
    }

    /// Hard-links everything in the instance's current directory that has no replacement here, so that it keeps its data.
    ///
    /// # Errors
    /// `Stage`.
    pub fn carry_over(&self) -> Result<(), VolumesError> {
        let current = self.volumes.path(&self.instance.to_string());
        if current.exists() { self.link_from(&current) } else { Ok(()) }
    }

    /// Hard-links everything in `directory` that has no replacement here.
    pub(crate) fn link_from(&self, directory: &Path) -> Result<(), VolumesError> {
        let depth = (!self.is_dedicated).then_some(MAX_DEPTH);
        link_missing(directory, &self.path, depth).map_err(self.error())
    }

    /// Makes the staged volumes durable and ready to replace the current ones. `describe` completes their note, which
    /// starts as a copy of the current note.
    ///
    /// # Errors
    /// `Stage`, `Read`, `Note`.
    pub fn seal(&self, describe: impl FnOnce(&mut Note)) -> Result<(), VolumesError> {
        if !self.is_dedicated {
            let opened_up = fs::set_permissions(&self.path, Permissions::from_mode(0o750));
            opened_up.and_then(|()| self.owner.chown(&self.path)).map_err(self.error())?;
        }
        durable::sync_directory(&self.path).map_err(self.error())?;
        let name = staged_name(&self.instance);
        let images = self.volumes.images(&name)?.unwrap_or_default();
        let current = self.volumes.read_note(&self.instance.to_string()).unwrap_or_default();
        let mut note =
            Note { images: BTreeSet::new(), carried_over: BTreeSet::new(), watch: Watch::default(), ..current.clone() };
        describe(&mut note);
        note.restore_id = self.id;
        note.rewind_history();
        if let Some(reason) = self.fork_reason(&current, &note) {
            note.fork = Some(Fork::new(reason));
        }
        note.forget_missing(&images);
        note.observe(&self.path, &images);
        self.volumes.lock_notes()?.write(&name, &note)
    }

    /// Returns why a standby must keep its copy: the volumes that are about to be set aside here may lack its data.
    fn fork_reason(&self, current: &Note, staged: &Note) -> Option<SetAsideReason> {
        let directory = self.volumes.path(&self.instance.to_string());
        let is_missing = |image: &String| !fs::metadata(directory.join(image)).is_ok_and(|file| file.len() > 0);
        if let Some(damage) = current.watch.current_damage(&directory) {
            Some(damage.reason)
        } else if current.used_images().any(is_missing) {
            Some(SetAsideReason::ImageMissing)
        } else {
            let has_ids = !staged.volumes.is_empty() || !current.volumes.is_empty();
            let has_other_ids = has_ids && staged.ids().is_disjoint(&current.ids());
            (has_other_ids || staged.since != current.since).then_some(SetAsideReason::PrimaryRestored)
        }
    }

    fn error(&self) -> impl Fn(io::Error) -> VolumesError {
        |source| VolumesError::Stage { path: self.path.clone(), source }
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        // If this fails, the next operation on the instance retries it.
        _ = self.volumes.discard_staged(&self.instance);
    }
}

/// The outcome of a replacement.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Replaced {
    /// The directory with the previous volumes, if there were any.
    pub previous: Option<PathBuf>,
}

impl VolumeDir {
    /// Replaces an instance's volumes with its sealed staging directory. Returns `None` if there is none. The instance
    /// must not be running.
    ///
    /// # Errors
    /// `Stage` or `Note`, which leave the current volumes unchanged; `Unsynced`; `Switch`.
    pub fn replace_with_staged(&self, instance: &InstanceId) -> Result<Option<Replaced>, VolumesError> {
        let notes = self.lock_notes()?;
        if !self.has_sealed(instance) {
            return Ok(None);
        }
        let name = instance.to_string();
        let staged = staged_name(instance);

        // The list of carried-over images is written first, because it must survive a crash during the replacement.
        let carried_over = self.carried_over_images(&staged, &name)?;
        let previous_note = Note { carried_over, ..self.read_note(&name).unwrap_or_default() };
        let aside_name = self.next_aside_name(&name);
        if !previous_note.carried_over.is_empty() {
            // A switch of files renames the current note to that of the set-aside directory. An exchange does not.
            let note_name = if self.area(&name).is_some() { &name } else { &aside_name };
            notes.write(note_name, &previous_note)?;
        }

        // The guest may have run since the seal. With a lower checkpoint, the standby would report a storage rollback.
        if let Some(note) = self.read_note(&staged)
            && note.checkpoint < previous_note.checkpoint
        {
            notes.write(&staged, &Note { checkpoint: previous_note.checkpoint, ..note })?;
        }

        let aside = match self.area(&name) {
            Some(area) => self.switch_files(&notes, &name, &area, Some(&self.path(&staged)))?,
            None => self.exchange_directories(&notes, instance, aside_name)?,
        };
        if let Some(aside) = &aside {
            self.record_reason(&notes, aside, previous_note, SetAsideReason::Replaced);
        }
        Ok(Some(Replaced { previous: aside.map(|aside| self.path(&aside)) }))
    }

    /// Returns the images of the directory `staged` that are the same files as in the directory `current`.
    fn carried_over_images(&self, staged: &str, current: &str) -> Result<BTreeSet<String>, VolumesError> {
        let mut images = self.images(staged)?.unwrap_or_default();
        images.retain(|image| {
            FileIdentity::of(&self.path(staged).join(image)) == FileIdentity::of(&self.path(current).join(image))
        });
        Ok(images)
    }

    /// Durably puts the staging directory and its note in place of the instance's, and renames the previous directory
    /// to `aside_name`. Returns that name, unless there was no previous directory.
    fn exchange_directories(
        &self,
        notes: &Notes<'_>,
        instance: &InstanceId,
        aside_name: String,
    ) -> Result<Option<String>, VolumesError> {
        let name = instance.to_string();
        let staged = staged_name(instance);
        let path = self.path(&name);

        let has_previous = path.exists();
        let replaced = if has_previous {
            exchange(&self.path(&staged), &path, &self.path(&aside_name))
        } else {
            fs::rename(self.path(&staged), &path)
        };
        replaced.map_err(|source| VolumesError::Stage { path: path.clone(), source })?;

        // The replacement has happened. If the note is lost from here on, the volumes only get new ids.
        let finished = fs::rename(self.note_path(&staged), self.note_path(&name))
            .and_then(|()| notes.sync())
            .and_then(|()| durable::sync_directory(&self.0));
        finished.map_err(|source| VolumesError::Unsynced { path, source })?;
        Ok(if has_previous { Some(aside_name) } else { None })
    }

    /// Returns whether an instance has staged volumes that are ready to replace its current ones.
    pub fn has_sealed(&self, instance: &InstanceId) -> bool {
        let staged = staged_name(instance);
        self.note_path(&staged).exists() && self.path(&staged).exists()
    }

    /// Returns the note that an instance's staged volumes have once they are sealed.
    pub fn sealed_note(&self, instance: &InstanceId) -> Option<Note> {
        self.read_note(&staged_name(instance))
    }

    /// Returns whether the staged volumes with this [`Staged::id`] have become the instance's.
    pub fn has_taken_effect(&self, instance: &InstanceId, id: u64) -> bool {
        let name = instance.to_string();
        id != 0 && self.resume_switch(&name).is_ok() && self.read_note(&name).is_some_and(|note| note.restore_id == id)
    }

    /// Returns the instances that have a staging directory.
    pub fn instances_with_staged(&self) -> Vec<InstanceId> {
        self.names().iter().filter_map(|name| name.strip_prefix(STAGED_PREFIX)?.parse().ok()).collect()
    }

    /// Removes an instance's staging directory, if it has one.
    ///
    /// # Errors
    /// `Stage`, `Note`.
    pub fn discard_staged(&self, instance: &InstanceId) -> Result<(), VolumesError> {
        self.resume_switch(&instance.to_string())?;
        let name = staged_name(instance);
        let path = self.path(&staged_name(instance));
        let failed = |source| VolumesError::Stage { path: path.clone(), source };
        if self.note_path(&name).exists() {
            // Without its note, the directory can no longer replace the current volumes.
            let _notes = self.lock_notes()?;
            ignore_missing(fs::remove_file(self.note_path(&name))).map_err(failed)?;
        }
        ignore_missing(fs::remove_dir_all(&path)).map_err(failed)
    }
}

fn staged_name(instance: &InstanceId) -> String {
    format!("{STAGED_PREFIX}{instance}")
}

/// Moves the directory `staged` to `current`, and the one that was there to `aside`.
fn exchange(staged: &Path, current: &Path, aside: &Path) -> io::Result<()> {
    // The previous volumes must never have the staging directory's name, under which they would be deleted.
    fs::rename(staged, aside)?;

    // An exchange is atomic, so the volumes are never reported as missing.
    if let Err(error) = renameat_with(CWD, aside, CWD, current, RenameFlags::EXCHANGE) {
        _ = fs::rename(aside, staged);
        return Err(error.into());
    }
    Ok(())
}

/// Hard-links the files and symlinks of `from` that `to` lacks, and those in subdirectories down to `depth`, if there is
/// one. Symlinks are not followed.
fn link_missing(from: &Path, to: &Path, depth: Option<usize>) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let name = entry.file_name();
        let target = to.join(&name);
        if name == SCRATCH || target.symlink_metadata().is_ok() {
            continue;
        }

        let source = Pinned::open(&entry.path())?;
        let file = &source.metadata;
        if file.is_file() || file.is_symlink() {
            link_or_copy(&entry.path(), &target)?;
        } else if file.is_dir()
            && let Some(depth) = depth
        {
            let depth = depth.checked_sub(1).ok_or_else(|| io::Error::other("subdirectories are nested too deeply"))?;
            fs::create_dir(&target)?;
            link_missing(&source.path(), &target, Some(depth))?;
            fs::set_permissions(&target, file.permissions())?;
            lchown(&target, Some(file.uid()), Some(file.gid()))?;
        }
    }
    Ok(())
}
