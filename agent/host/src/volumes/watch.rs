//! Notices changes of replicated images that no guest has made, so that a resync does not destroy the other version.
//!
//! The primary's relay keeps a fingerprint of each image in the note, where it survives a reboot. Before changed images
//! are used or copied, the note gets a new [`Fork`]. A standby whose copy lacks that fork sets the copy aside.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{fmt, io};

use blixard_model::types::{Generation, InstanceId, Timestamp};
use serde::{Deserialize, Serialize};

use super::note::Note;
use super::orderly_stop::OrderlyStop;
use super::set_aside::SetAsideReason;
use super::{VolumeDir, VolumesError, random_hex};
use crate::files::FileIdentity;
use crate::files::pinned::Pinned;
use crate::shell::word;

/// A power loss may set the mtime of a running guest's image back by this much.
const MAX_LOST_SECONDS: i64 = 120;

/// The point from which the volumes no longer continue their earlier copies.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fork {
    id: String,
    pub reason: SetAsideReason,
}

impl Fork {
    pub fn new(reason: SetAsideReason) -> Self {
        Self { id: random_hex(16), reason }
    }
}

/// What is known about a directory's images. It is empty from each start, because a runner may create and replace them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Watch {
    /// The images as they were before any damage.
    images: BTreeMap<String, Fingerprint>,
    /// A change that has been neither used nor copied.
    pub(super) damage: Option<Damage>,
    /// Whether a change has been copied since the guest last ran. Further edits belong to it, so that a long edit sets
    /// only one copy aside.
    has_forked: bool,
    /// Whether a comparison has found a difference, and the standby may still be promoted with the other version.
    pub(super) is_disputed: bool,
    /// The images' latest mtime in seconds, as of the last checkpoint.
    written_at: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) orderly_stop: Option<Box<OrderlyStop>>,
}

/// A change of an image that no guest has made.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Damage {
    pub image: String,
    pub reason: SetAsideReason,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let change = match self.reason {
            SetAsideReason::ImageShortened => "shortened",
            SetAsideReason::ImageReplaced => "replaced",
            _ => "changed",
        };
        write!(f, "{} was {change}", word(&self.image))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fingerprint {
    file: FileIdentity,
    bytes: u64,
    /// Absent while a guest may write the image.
    times: Option<Times>,
}

/// A file's mtime and ctime, as seconds and nanoseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Times {
    modified: (i64, i64),
    changed: (i64, i64),
}

/// What happens to the watched volumes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WatchEvent {
    /// The guest runs, and its writes are mirrored.
    Running,
    /// No guest runs, and none starts without [`WatchEvent::Start`].
    Stopped,
    /// A guest may run without either of these events.
    Unwatched,
    /// It is unknown whether a runner has begun, so no new fingerprints are taken.
    Inspection,
    /// A runner is about to use the volumes.
    Start,
    /// A resync is about to read the files that a running guest has open.
    LiveResync,
    /// A resync is about to read the files in the directory.
    Resync,
    /// A comparison has found a difference from the copy.
    Difference,
}

impl Fingerprint {
    fn of(file: &Metadata) -> Self {
        let times = Times { modified: (file.mtime(), file.mtime_nsec()), changed: (file.ctime(), file.ctime_nsec()) };
        Self { file: FileIdentity::from(file), bytes: file.len(), times: Some(times) }
    }

    /// Returns how the image has changed, unless a guest could have done that.
    fn change(&self, now: &Self) -> Option<SetAsideReason> {
        let is_same_file = self.file == now.file;
        match self.times.zip(now.times) {
            _ if is_same_file && now.bytes < self.bytes => Some(SetAsideReason::ImageShortened),
            None => (!is_same_file).then_some(SetAsideReason::ImageReplaced),
            Some((before, after)) => {
                // A new link changes only the ctime. A rollback turns both back.
                (after.modified != before.modified || !is_same_file).then_some(SetAsideReason::ImageEdited)
            }
        }
    }
}

/// Returns the fingerprints of those `images` that exist.
pub fn fingerprints<'a>(
    directory: &Path,
    images: impl IntoIterator<Item = &'a String>,
) -> BTreeMap<String, Fingerprint> {
    let fingerprint =
        |image: &String| Some((image.clone(), Fingerprint::of(&fs::metadata(directory.join(image)).ok()?)));
    images.into_iter().filter_map(fingerprint).collect()
}

fn sync_image(path: &Path) -> io::Result<()> {
    let pinned = Pinned::open(path)?;
    if pinned.metadata.is_file() { File::open(pinned.path())?.sync_all() } else { Ok(()) }
}

/// Returns the latest mtime in seconds, and its image.
fn last_modified(images: &BTreeMap<String, Fingerprint>) -> Option<(i64, &String)> {
    images.iter().filter_map(|(image, found)| Some((found.times?.modified.0, image))).max()
}

fn forget_times(images: &mut BTreeMap<String, Fingerprint>) {
    for fingerprint in images.values_mut() {
        fingerprint.times = None;
    }
}

/// Returns the most severe change.
fn find_damage(before: &BTreeMap<String, Fingerprint>, now: &BTreeMap<String, Fingerprint>) -> Option<Damage> {
    let damage = |(image, known): (&String, &Fingerprint)| {
        Some(Damage { image: image.clone(), reason: known.change(now.get(image)?)? })
    };
    let rank = |damage: &Damage| {
        (damage.reason != SetAsideReason::ImageShortened, damage.reason != SetAsideReason::ImageReplaced)
    };
    before.iter().filter_map(damage).min_by_key(rank)
}

impl Watch {
    /// Begins to watch `images`, which nothing should change.
    pub(super) fn of<'a>(directory: &Path, images: impl IntoIterator<Item = &'a String>) -> Self {
        Self { images: fingerprints(directory, images), ..Self::default() }
    }

    /// Returns whether damage is recorded that has been neither used nor copied.
    pub fn is_damaged(&self) -> bool {
        self.damage.is_some()
    }

    /// Returns the size of each watched image, if all exist and none has changed.
    pub(super) fn intact_images(&self, directory: &Path) -> Option<BTreeMap<String, u64>> {
        let now = fingerprints(directory, self.images.keys());
        let is_intact = now.len() == self.images.len() && find_damage(&self.images, &now).is_none();
        is_intact.then(|| now.into_iter().map(|(image, found)| (image, found.bytes)).collect())
    }

    /// Returns the damage that is recorded, or that the images show now. A missing image may still be put back.
    pub(super) fn current_damage(&self, directory: &Path) -> Option<Damage> {
        self.damage_in(&fingerprints(directory, self.images.keys()))
    }

    /// Finds a rollback of a file system that has the images but not their note, to a time at which the guest ran.
    fn rollback_in(&self, now: &BTreeMap<String, Fingerprint>) -> Option<Damage> {
        let (modified, image) = last_modified(now)?;
        let is_older = modified.saturating_add(MAX_LOST_SECONDS) < self.written_at? && now.len() == self.images.len();
        is_older.then(|| Damage { image: image.clone(), reason: SetAsideReason::ImageEdited })
    }

    fn damage_in(&self, now: &BTreeMap<String, Fingerprint>) -> Option<Damage> {
        // A guest's write can regrow a shortened image. Without a guest, that is an edit, such as `cp` makes.
        let is_final = |damage: &Damage| {
            damage.reason == SetAsideReason::ImageShortened
                && self.images.get(&damage.image).is_none_or(|known| known.times.is_none())
        };
        let damage = self
            .damage
            .clone()
            .filter(is_final)
            .or_else(|| find_damage(&self.images, now))
            .or_else(|| self.rollback_in(now))
            .or_else(|| self.damage.clone());
        damage.filter(|damage| !self.has_forked || damage.reason != SetAsideReason::ImageEdited)
    }
}

impl Note {
    /// Returns the images that have been volumes, and that the last start has used.
    pub fn used_images(&self) -> impl Iterator<Item = &String> {
        let is_used =
            |image: &&String| self.declared.as_ref().is_none_or(|all| all.iter().any(|volume| volume.image == **image));
        self.images.difference(&self.temporary).filter(is_used)
    }

    pub(super) fn record_event(&mut self, directory: &Path, event: WatchEvent) {
        let mut now = fingerprints(directory, self.used_images());
        let watch = &mut self.watch;
        if matches!(event, WatchEvent::Running | WatchEvent::Unwatched | WatchEvent::LiveResync) {
            forget_times(&mut watch.images);
            forget_times(&mut now);
            watch.has_forked = false;
        }

        watch.damage = watch.damage_in(&now);
        watch.is_disputed &= !matches!(event, WatchEvent::LiveResync | WatchEvent::Resync);

        match (event, watch.damage.as_ref().map(|damage| damage.reason)) {
            (WatchEvent::Running | WatchEvent::Stopped, None) => watch.images.append(&mut now),
            (WatchEvent::Difference, _) => {
                watch.is_disputed = true;
                self.fork = Some(Fork::new(SetAsideReason::CopiesDiffered));
            }
            (WatchEvent::Start, reason) => {
                if let Some(reason) = reason {
                    self.fork = Some(Fork::new(reason));
                }
                // The record of an orderly stop stays, because at boot the relay may not have read it yet.
                *watch = Watch { orderly_stop: watch.orderly_stop.take(), ..Watch::default() };
            }
            // A live resync does not copy a replaced image, because it reads the file that the guest still has open.
            (WatchEvent::LiveResync | WatchEvent::Resync, Some(reason))
                if event == WatchEvent::Resync || reason != SetAsideReason::ImageReplaced =>
            {
                self.fork = Some(Fork::new(reason));
                *watch =
                    Watch { images: now, damage: None, has_forked: event == WatchEvent::Resync, ..Watch::default() };
            }
            _ => {}
        }
    }
}

impl VolumeDir {
    /// Records that the volumes of generation `since` have been compared with their copy.
    ///
    /// # Errors
    /// `Note`.
    pub fn record_comparison(
        &self,
        instance: &InstanceId,
        since: Generation,
        at: Timestamp,
    ) -> Result<(), VolumesError> {
        let notes = self.lock_notes()?;
        let Some(note) = self.note_since(instance, since) else { return Ok(()) };
        notes.write(&instance.to_string(), &Note { compared_at: at, ..note })
    }

    /// Advances the [`Note::checkpoint`] of the volumes of generation `since`.
    ///
    /// # Errors
    /// `Note`.
    pub fn record_checkpoint(&self, instance: &InstanceId, since: Generation) -> Result<(), VolumesError> {
        let notes = self.lock_notes()?;
        let Some(mut note) = self.note_since(instance, since) else { return Ok(()) };
        let name = instance.to_string();
        note.checkpoint = note.checkpoint.saturating_add(1);
        note.watch.written_at = last_modified(&fingerprints(&self.path(&name), note.used_images())).map(|(at, _)| at);
        notes.write(&name, &note)
    }

    /// Records an event of the volumes of generation `since`. Returns any damage that has not been used or copied yet.
    ///
    /// # Errors
    /// `Note` if a fork cannot be recorded. Otherwise a full disk must prevent neither a start nor a move.
    pub fn watch_images(
        &self,
        instance: &InstanceId,
        since: Generation,
        event: WatchEvent,
    ) -> Result<Option<Damage>, VolumesError> {
        let name = instance.to_string();
        let directory = self.path(&name);
        let Some(before) = self.note_since(instance, since) else { return Ok(None) };

        // Most events change nothing, and need no lock.
        let mut after = before.clone();
        after.record_event(&directory, event);
        if after == before {
            return Ok(after.watch.damage);
        }

        // The images are synced first, because a power loss could otherwise turn their recorded times back.
        if event == WatchEvent::Stopped {
            for image in after.used_images() {
                _ = sync_image(&directory.join(image));
            }
        }

        // The event is applied again under the lock, where no restore is between replacing its images and its note.
        let written = self.lock_notes().and_then(|notes| {
            let Some(current) = self.note_since(instance, since) else { return Ok(()) };
            after = current;
            after.record_event(&directory, event);
            notes.write(&name, &after)
        });
        if after.fork != before.fork {
            written?;
        }
        Ok(after.watch.damage)
    }
}

#[cfg(test)]
mod tests;
