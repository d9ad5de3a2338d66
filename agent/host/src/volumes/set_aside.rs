//! The directories of volumes that are no longer used, and that may still hold the only good version of some data.
//!
//! Only an operator deletes one. A former standby's copy may instead become the start of a new copy of the same volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use blixard_model::types::{Generation, InstanceId, Timestamp};
use blixard_sys::{durable, ignore_missing, wall_clock};
use serde::{Deserialize, Serialize};

use super::lock::VolumeLock;
use super::note::{Note, Notes};
use super::watch::Watch;
use super::{GIVEN_UP, VolumeDir, VolumesError};
use crate::files::FileIdentity;

/// Why volumes were set aside.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SetAsideReason {
    Abandoned,
    Replaced,
    FormerStandby,
    DamagedStandby,
    DamagedPrimary,
    PrimaryRestored,
    ImageShortened,
    ImageReplaced,
    ImageEdited,
    ImageMissing,
    CopiesDiffered,
    PrimaryOlder,
    StandbyEdited,
    /// An older release has recorded no reason, or a newer one another reason.
    #[serde(other)]
    Unknown,
}

impl SetAsideReason {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Abandoned => "abandoned",
            Self::Replaced => "replaced",
            Self::FormerStandby => "former-standby",
            Self::DamagedStandby => "damaged-standby",
            Self::DamagedPrimary => "damaged-primary",
            Self::PrimaryRestored => "primary-restored",
            Self::ImageShortened => "image-shortened",
            Self::ImageReplaced => "image-replaced",
            Self::ImageEdited => "image-edited",
            Self::ImageMissing => "image-missing",
            Self::CopiesDiffered => "copies-differed",
            Self::PrimaryOlder => "primary-older",
            Self::StandbyEdited => "standby-edited",
            Self::Unknown => "unknown",
        }
    }

    /// Describes the cause, if an operator has to decide whether this version or the primary's is the right one.
    pub fn conflict(self) -> Option<&'static str> {
        match self {
            Self::ImageShortened => Some("an image was shortened on the primary"),
            Self::ImageReplaced => Some("an image was replaced on the primary"),
            Self::ImageEdited => Some("an image was changed on the primary while the VM was stopped"),
            Self::ImageMissing => Some("an image was lost on the primary, and restored to an earlier state"),
            Self::CopiesDiffered => Some("a comparison found a difference between the copies"),
            Self::PrimaryOlder => Some("the primary's volumes are older than the standby's copy"),
            Self::StandbyEdited => Some("an image was changed on the standby"),
            Self::Abandoned
            | Self::Replaced
            | Self::FormerStandby
            | Self::DamagedStandby
            | Self::DamagedPrimary
            | Self::PrimaryRestored
            | Self::Unknown => None,
        }
    }
}

/// What the note of a set-aside directory says about it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetAside {
    pub reason: SetAsideReason,
    /// When a standby's copy was last current, or when a primary's volumes were set aside.
    pub at: Timestamp,
    /// Whether a power loss or a disk error may have cost the copy some of its last writes.
    pub is_unclean: bool,
}

/// A former standby's copy that a resync can start from.
#[derive(Debug)]
pub struct Reusable {
    name: String,
    pub path: PathBuf,
    /// The size of each image.
    pub images: BTreeMap<String, u64>,
    pub note: Note,
    pub set_aside: SetAside,
    _lock: VolumeLock,
}

/// Returns the instance of a set-aside directory, or `None` for any other name.
pub fn instance_of(name: &str) -> Option<InstanceId> {
    let (instance, number) = name.split_once(GIVEN_UP)?;
    let is_number = !number.is_empty() && number.bytes().all(|digit| digit.is_ascii_digit());
    instance.parse().ok().filter(|id: &InstanceId| is_number && id.to_string() == instance)
}

impl Note {
    /// Returns why a resync from the volumes of `primary` must not overwrite the copy that has this note.
    pub fn reason_to_keep(&self, primary: &Self) -> Option<SetAsideReason> {
        // A former primary has the later fork if the VM has failed over before that reached its standby.
        if self.fork != primary.fork
            && let Some(fork) = primary.fork.as_ref().or(self.fork.as_ref())
        {
            return Some(fork.reason);
        }

        let has_ids = !self.volumes.is_empty() && !primary.volumes.is_empty();
        if (primary.since, primary.checkpoint) < (self.since, self.checkpoint) {
            Some(SetAsideReason::PrimaryOlder)
        } else if !has_ids || !self.ids().is_disjoint(&primary.ids()) {
            None
        } else if primary.since == self.since {
            Some(SetAsideReason::ImageReplaced)
        } else {
            Some(SetAsideReason::Abandoned)
        }
    }
}

impl VolumeDir {
    /// Sets aside the volumes created at generation `since`, if they exist.
    ///
    /// # Errors
    /// `SetAside`, `Note`.
    pub fn set_aside(&self, instance: &InstanceId, since: Generation) -> Result<(), VolumesError> {
        self.resume_switch(&instance.to_string())?;
        self.set_aside_locked(&self.lock_notes()?, instance, since, SetAsideReason::Abandoned)
    }

    /// Sets aside superseded volumes if they have a change that their successors lack. Returns whether they have.
    ///
    /// # Errors
    /// `SetAside`, `Note`.
    pub fn set_aside_if_damaged(&self, instance: &InstanceId, note: &Note) -> Result<bool, VolumesError> {
        let reason = match note.watch {
            Watch { damage: Some(_), .. } => SetAsideReason::DamagedPrimary,
            Watch { is_disputed: true, .. } => SetAsideReason::CopiesDiffered,
            _ => return Ok(false),
        };
        self.set_aside_locked(&self.lock_notes()?, instance, note.since, reason).map(|()| true)
    }

    pub(super) fn set_aside_locked(
        &self,
        notes: &Notes<'_>,
        instance: &InstanceId,
        since: Generation,
        reason: SetAsideReason,
    ) -> Result<(), VolumesError> {
        let name = instance.to_string();
        let path = self.path(&name);
        let note = self.read_note(&name).unwrap_or_default();
        if note.since != since || !path.exists() {
            return Ok(());
        }
        if let Some(area) = self.area(&name) {
            if let Some(aside) = self.switch_files(notes, &name, &area, None)? {
                self.record_reason(notes, &aside, note, reason);
            }
            return Ok(());
        }
        let aside = self.next_aside_name(&name);
        fs::rename(&path, self.path(&aside))
            .and_then(|()| ignore_missing(fs::rename(self.note_path(&name), self.note_path(&aside))))
            .map_err(|source| VolumesError::SetAside { path, source })?;
        self.record_reason(notes, &aside, note, reason);
        Ok(())
    }

    /// Writes the note of a directory that has just been set aside. On a full disk, its reason stays unknown.
    pub(super) fn record_reason(&self, notes: &Notes<'_>, name: &str, note: Note, reason: SetAsideReason) {
        let set_aside = SetAside { reason, at: Timestamp(wall_clock::now()), is_unclean: false };
        _ = notes.write(name, &Note { set_aside: Some(set_aside), watch: Watch::default(), ..note });
        self.notify_agent();
    }

    /// Returns the next free name for an instance's set-aside volumes.
    pub fn next_aside_name(&self, name: &str) -> String {
        let mut names = (1_u32..).map(|number| format!("{name}{GIVEN_UP}{number}"));
        names.find(|aside| !self.path(aside).exists()).expect("a directory has finitely many entries")
    }

    /// Returns all set-aside directories, by name.
    pub fn set_aside_directories(&self) -> BTreeMap<String, SetAside> {
        let describe = |name: String| {
            let directory = fs::symlink_metadata(self.path(&name)).ok().filter(fs::Metadata::is_dir)?;
            // The rename is normally the last change of the directory.
            let at = Timestamp(u64::try_from(directory.ctime()).unwrap_or_default().saturating_mul(1000));
            let recorded = self.read_note(&name).and_then(|note| note.set_aside);
            Some((name, recorded.unwrap_or(SetAside { reason: SetAsideReason::Unknown, at, is_unclean: false })))
        };
        self.names().into_iter().filter(|name| instance_of(name).is_some()).filter_map(describe).collect()
    }

    /// Returns the path of an instance's set-aside directory `name`.
    ///
    /// # Errors
    /// `NotSetAside`.
    pub fn set_aside_path(&self, instance: &InstanceId, name: &str) -> Result<PathBuf, VolumesError> {
        let path = self.path(name);
        let is_own = instance_of(name).as_ref() == Some(instance);
        if is_own && fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir()) {
            Ok(path)
        } else {
            Err(VolumesError::NotSetAside(name.to_owned()))
        }
    }

    /// Deletes a set-aside directory. The caller must have locked the instance with [`VolumeDir::lock_instance`].
    ///
    /// # Errors
    /// `NotSetAside`, `Delete`.
    pub fn delete_set_aside(&self, instance: &InstanceId, name: &str) -> Result<(), VolumesError> {
        let path = self.set_aside_path(instance, name)?;
        fs::remove_dir_all(&path)
            .and_then(|()| self.remove_orphaned_note(name))
            .map_err(|source| VolumesError::Delete { path, source })
    }

    /// Returns the images of a set-aside directory, without those that were never replaced and that the instance still has.
    ///
    /// # Errors
    /// `Read`.
    pub fn replaced_images(&self, instance: &InstanceId, name: &str) -> Result<BTreeSet<String>, VolumesError> {
        let own = instance.to_string();
        let mut images = self.images(name)?.unwrap_or_default();
        let kept = self
            .read_note(name)
            .filter(|note| note.set_aside.is_none_or(|found| found.reason == SetAsideReason::Replaced));
        let Some(kept) = kept else { return Ok(images) };
        let present = self.images(&own)?.unwrap_or_default();
        let current = self.read_note(&own).unwrap_or_default();
        for image in &kept.carried_over {
            let successor = match kept.volumes.get(image) {
                // An image of the same name may be an empty one, after the loss of the volume.
                Some(volume) if !current.backups.replaced.contains(&volume.id) => current.image_of(&volume.id),
                _ => Some(image),
            };
            if successor.is_some_and(|successor| present.contains(successor)) {
                images.remove(image);
            }
        }
        Ok(images)
    }

    /// Returns whether an image of the set-aside directory `name` has another hard link that may preserve its data. That is
    /// so if its volume was carried over at first, and replaced later.
    ///
    /// Only links that are known to preserve nothing are discounted, so a directory that cannot be read is protected.
    ///
    /// # Errors
    /// `Read`.
    pub fn is_preserved_elsewhere(&self, instance: &InstanceId, name: &str, image: &str) -> Result<bool, VolumesError> {
        let path = self.path(name).join(image);
        let file = fs::symlink_metadata(&path).map_err(|source| VolumesError::Read { path, source })?;
        let links_in = |directory: &str| {
            let mut images = self.images(directory).ok().flatten().unwrap_or_default();
            images.retain(|image| FileIdentity::of(&self.path(directory).join(image)) == Some((&file).into()));
            images
        };
        // Earlier releases do not record what they have carried over, so the file may still be a current volume.
        if file.is_symlink() || !links_in(&instance.to_string()).is_empty() {
            return Ok(false);
        }
        let others =
            self.names().into_iter().filter(|other| other != name && instance_of(other).as_ref() == Some(instance));
        let carried_over =
            others.flat_map(|other| &links_in(&other) & &self.read_note(&other).unwrap_or_default().carried_over);
        Ok(file.nlink() > 1 + carried_over.count() as u64)
    }

    /// Deletes a set-aside directory if all of its replaced images have become the instance's volumes.
    ///
    /// # Errors
    /// `Read`, `Delete`.
    pub fn release_set_aside(&self, instance: &InstanceId, name: &str) -> Result<(), VolumesError> {
        let files = |directory: &str, images: BTreeSet<String>| -> Vec<_> {
            images.iter().filter_map(|image| FileIdentity::of(&self.path(directory).join(image))).collect()
        };
        let own = instance.to_string();
        let kept = files(name, self.replaced_images(instance, name)?);
        let current = files(&own, self.images(&own)?.unwrap_or_default());
        if !kept.is_empty() && kept.iter().all(|file| current.contains(file)) {
            self.delete_set_aside(instance, name)
        } else {
            Ok(())
        }
    }

    /// Removes the note of a directory that is gone, unless another directory has taken its name.
    fn remove_orphaned_note(&self, name: &str) -> io::Result<()> {
        let _notes = self.lock_notes().map_err(io::Error::other)?;
        if !self.path(name).exists() {
            ignore_missing(fs::remove_file(self.note_path(name)))?;
        }
        self.notify_agent();
        durable::sync_directory(self.root())
    }

    /// Marks each former standby's copy as a conflict if the volumes of `primary` have been damaged since it was set aside.
    ///
    /// # Errors
    /// `Note`.
    pub fn mark_conflicts(&self, instance: &InstanceId, primary: &Note) -> Result<(), VolumesError> {
        for (name, found) in self.set_aside_directories() {
            let is_former =
                found.reason == SetAsideReason::FormerStandby && instance_of(&name).as_ref() == Some(instance);
            let Some(note) = self.read_note(&name).filter(|note| is_former && note.since == primary.since) else {
                continue;
            };
            if let Some(reason) = note.reason_to_keep(primary).filter(|reason| reason.conflict().is_some()) {
                self.lock_notes()?.write(&name, &Note { set_aside: Some(SetAside { reason, ..found }), ..note })?;
                self.notify_agent();
            }
        }
        Ok(())
    }

    /// Returns the latest former standby's copy that is an unchanged earlier state of the volumes of `primary`.
    pub fn reusable_copy(&self, instance: &InstanceId, primary: &Note) -> Option<Reusable> {
        let mut candidates: Vec<_> = self.set_aside_directories().into_iter().collect();
        candidates.retain(|(name, found)| {
            found.reason == SetAsideReason::FormerStandby && instance_of(name).as_ref() == Some(instance)
        });
        candidates.sort_by_key(|(_, found)| found.at);

        let mut latest_first = candidates.into_iter().rev();
        latest_first.find_map(|(name, set_aside)| self.lock_if_reusable(instance, primary, name, set_aside))
    }

    /// Locks the set-aside copy `name`, if it is an unchanged earlier state of the volumes of `primary`.
    fn lock_if_reusable(
        &self,
        instance: &InstanceId,
        primary: &Note,
        name: String,
        set_aside: SetAside,
    ) -> Option<Reusable> {
        let lock = self.lock_instance(instance).ok()?;
        let note = self.read_note(&name)?;
        let has_same_volumes = !note.volumes.is_empty() && note.ids().is_subset(&primary.ids());
        if !has_same_volumes || note.reason_to_keep(primary).is_some() {
            return None;
        }

        // The copy is reused by a rename, so it must be on the same file system as the standby's directory.
        let path = self.path(&name);
        if self.is_beside(instance, &path) != self.is_beside(instance, &self.standby_path(instance)) {
            return None;
        }

        // The directory must have only its images: an operator may have added files, and a link may be a volume in use.
        let images = note.watch.intact_images(&path)?;
        for entry in fs::read_dir(&path).ok()? {
            let entry = entry.ok()?;
            let is_image = entry.file_name().to_str().is_some_and(|name| images.contains_key(name));
            if !is_image || !entry.metadata().is_ok_and(|file| file.is_file() && file.nlink() == 1) {
                return None;
            }
        }

        let note = Note { set_aside: None, watch: Watch::default(), ..note };
        Some(Reusable { name, path, images, note, set_aside, _lock: lock })
    }

    /// Moves a reusable copy to the empty directory `images`.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn reuse_copy(&self, copy: &Reusable, images: &Path) -> io::Result<()> {
        fs::rename(&copy.path, images)?;
        durable::sync_parent(images)?;
        self.remove_orphaned_note(&copy.name)
    }
}

#[cfg(test)]
mod tests;
