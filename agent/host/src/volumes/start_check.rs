//! The checks that precede every start of an instance with volumes.
//!
//! A runner creates any missing image, so a start without them would hide the loss of data behind an empty disk. The
//! agent checks before it starts the unit, and the launcher checks again because systemd also restarts it.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use blixard_model::types::{Generation, InstanceId};

use super::note::Note;
use super::set_aside::SetAsideReason;
use super::watch::WatchEvent;
use super::{VolumeDir, VolumesError};
use crate::runner::Runner;
use crate::runner::declared_volumes::{DeclaredVolume, find};
use crate::runner::script::Script;
use crate::shell::word;

impl VolumeDir {
    /// Ensures that an instance starts with the volumes created at generation `since`, or with none if they do not
    /// exist yet. Older volumes are set aside.
    ///
    /// # Errors
    /// `Missing` if the volumes should `exist` but are absent; `Renamed`.
    pub fn prepare(
        &self,
        instance: &InstanceId,
        since: Generation,
        exist: bool,
        runner: &Runner,
    ) -> Result<(), VolumesError> {
        let name = instance.to_string();
        self.resume_switch(&name)?;
        let notes = self.lock_notes()?;

        let mut note = self.read_note(&name);
        if let Some(earlier) = note.take_if(|note| note.predates(since)) {
            self.set_aside_locked(&notes, instance, earlier.since, SetAsideReason::Abandoned)?;
        }

        let declared = runner.declared_volumes();
        let images = self.images_of(&name, note.as_ref(), declared.as_deref())?;
        if exist && images.as_ref().is_some_and(BTreeSet::is_empty) {
            return Err(self.missing(&name, "no image found".to_owned()));
        }

        let is_recorded = note.as_ref().is_some_and(|note| note.since >= since);
        let mut note = note.unwrap_or_default();
        note.temporary = temporary_files(runner, declared.as_deref());
        if let Some(images) = &images {
            self.check(&name, &note, images, runner, declared.as_deref())?;

            // The start is recorded here, because the relay does not learn of it if there is no standby.
            let directory = self.path(&name);
            if note.watch.current_damage(&directory).is_some() {
                note.accept_truncations(&directory);
            }
            note.record_event(&directory, WatchEvent::Start);
            note.observe(&directory, images);
            note.forget_missing(images);
            if declared.is_some() {
                note.images.retain(|image| images.contains(image));
            }
        }

        // A full disk must not prevent a start. Once the generation is recorded, the launcher reaches the same verdict
        // with the previous note.
        let written = notes.write(&name, &Note { since: since.max(note.since), declared, set_aside: None, ..note });
        if is_recorded { Ok(()) } else { written }
    }

    /// Checks that the runner would not replace an image with an empty one, and returns the names of the images that have
    /// been volumes. This process must be in the group of the instance's directory.
    ///
    /// # Errors
    /// `Missing`, `Renamed`.
    pub fn verify(&self, instance: &InstanceId, runner: &Runner) -> Result<BTreeSet<String>, VolumesError> {
        let name = instance.to_string();
        let note = self.read_note(&name).unwrap_or_default();
        let declared = runner.declared_volumes();
        if let Some(images) = self.images_of(&name, Some(&note), declared.as_deref())? {
            self.check(&name, &note, &images, runner, declared.as_deref())?;
        }
        Ok(note.images)
    }

    fn check(
        &self,
        name: &str,
        note: &Note,
        images: &BTreeSet<String>,
        runner: &Runner,
        declared: Option<&[DeclaredVolume]>,
    ) -> Result<(), VolumesError> {
        let mut note = note.clone();
        let temporary = temporary_files(runner, declared);
        note.images.retain(|image| !temporary.contains(image));
        let note = &note;
        if images.is_empty()
            && let Some(image) = note.images.first()
        {
            return Err(self.missing(name, format!("{} not found", word(image))));
        }
        self.check_lengths(name, note, declared.unwrap_or_default())?;
        let script = runner.script();
        match declared {
            Some(declared) => self.check_declared(name, note, images, &script, declared),
            None => self.check_discovered(name, note, images, &script),
        }
    }

    /// Checks that the launcher would not hide a truncation by growing the image.
    fn check_lengths(&self, name: &str, note: &Note, declared: &[DeclaredVolume]) -> Result<(), VolumesError> {
        let directory = self.path(name);
        // The relay has reported this damage, and the standby sets its intact copy aside after the start.
        if note.watch.current_damage(&directory).is_some() {
            return Ok(());
        }

        for (image, earlier_bytes) in note.truncated_images(&directory) {
            if let Some(volume) = find(declared, &image)
                && volume.is_growable()
                && fs::metadata(directory.join(&image)).is_ok_and(|file| Some(file.len()) < volume.size_bytes())
            {
                return Err(
                    self.missing(name, format!("{} has been truncated from {earlier_bytes} bytes", word(image)))
                );
            }
        }
        Ok(())
    }

    /// Checks the images of a runner without a list. Only one that the script still uses must not be gone.
    fn check_discovered(
        &self,
        name: &str,
        note: &Note,
        images: &BTreeSet<String>,
        script: &Script,
    ) -> Result<(), VolumesError> {
        let Some(gone) = note.images.difference(images).find(|image| script.mentions(image)) else { return Ok(()) };
        Err(match images.iter().find(|image| !script.mentions(image)) {
            Some(unused) => self.renamed(name, unused, gone, false),
            None => self.missing(name, format!("{} not found", word(gone))),
        })
    }

    /// Checks the images of a runner with a list. A volume that is not among `images` must be neither lost nor renamed.
    fn check_declared(
        &self,
        name: &str,
        note: &Note,
        images: &BTreeSet<String>,
        script: &Script,
        declared: &[DeclaredVolume],
    ) -> Result<(), VolumesError> {
        let directory = self.path(name);
        let mut earlier: Vec<_> = note.declared.iter().flatten().collect();
        earlier.retain(|old| old.is_local() && !old.read_only && !is_absent(&directory.join(&old.image)));

        // An image that is no longer used may be a volume under its old name. One that only the script mentions is
        // still in use, because `preStart` makes it.
        let mut unused: Vec<_> = earlier.iter().map(|old| &old.image).collect();
        unused.extend(images.iter().filter(|image| !script.mentions(image)));
        unused.retain(|image| find(declared, image).is_none());

        for volume in declared.iter().filter(|volume| volume.is_local() && !images.contains(&volume.image)) {
            let is_lost = note.images.contains(&volume.image) && is_expected(note, images, declared, volume);
            // An operator confirms a new, empty volume by creating its file.
            let starts_empty = is_absent(&directory.join(&volume.image)) && !volume.read_only;
            let replaced = earlier.iter().find(|old| old.image != volume.image && old.shares_mount_point(volume));
            // A guest gets a root volume without declaring one, so the file of a removed volume must not keep it from
            // starting. Only a volume without a known mount point may have been its root.
            let unused_name = if volume.is_root() && note.declared.is_some() && !is_lost {
                let unmounted = earlier.iter().find(|old| old.mount_point.is_none() && unused.contains(&&old.image));
                unmounted.map(|old| &old.image)
            } else {
                unused.first().copied()
            };
            let old_name = replaced.map(|old| &old.image).or(unused_name);

            if starts_empty && let Some(old_name) = old_name {
                return Err(self.renamed(name, old_name, &volume.image, !is_lost));
            }
            if is_lost {
                return Err(self.missing(name, format!("{} not found", word(&volume.image))));
            }
        }
        Ok(())
    }

    fn renamed(&self, name: &str, old: &str, new: &str, may_start_empty: bool) -> VolumesError {
        let instance = name.to_owned();
        let old = old.to_owned();
        let new = new.to_owned();
        VolumesError::Renamed { instance, old, new, path: self.path(name), may_start_empty }
    }

    fn missing(&self, name: &str, what: String) -> VolumesError {
        VolumesError::Missing { instance: name.to_owned(), what, path: self.path(name) }
    }
}

/// Returns whether there is certainly no file at `path`. After any other error, the launcher decides: it checks again,
/// and can see more.
fn is_absent(path: &Path) -> bool {
    fs::metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Returns the files whose absence is no loss, because the runner itself consumes them.
fn temporary_files(runner: &Runner, declared: Option<&[DeclaredVolume]>) -> BTreeSet<String> {
    let mut files = runner.script().temporary_files();
    files.retain(|name| find(declared.unwrap_or_default(), name).is_none());
    files
}

/// Returns whether an image that once existed should still exist: the last start used it, and no new image has taken
/// over its mount point.
fn is_expected(note: &Note, images: &BTreeSet<String>, declared: &[DeclaredVolume], volume: &DeclaredVolume) -> bool {
    let Some(previous) = &note.declared else { return true };
    find(previous, &volume.image).is_some_and(|old| {
        let is_successor = |new: &DeclaredVolume| {
            new.shares_mount_point(old) && images.contains(&new.image) && find(previous, &new.image).is_none()
        };
        !declared.iter().any(is_successor)
    })
}

/// Returns the next step for [`VolumesError::Renamed`].
pub(super) fn rename_hint(directory: &Path, old: &str, new: &str, may_start_empty: bool) -> String {
    let old = word(directory.join(old));
    let new = word(directory.join(new));
    let otherwise = if may_start_empty {
        format!("for a new, empty volume, run `touch {new}`")
    } else {
        "otherwise put it back".into()
    };
    format!("if the volume was renamed, run `mv {old} {new}` on its host; {otherwise}")
}

#[cfg(test)]
mod tests;
