//! Finds the images that have become shorter than they were. The invariants are:
//!
//! 1. A writable raw image never shrinks by itself. One that has is truncated, unless it now has its declared size.
//! 2. A length belongs to a file, so a restored, imported or otherwise replaced image may have any.
//! 3. An image that stays in use after it has shrunk is a new volume, so retention keeps its last backup from before.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::note::{Note, Volume};
use super::{BLOCK, MIN_IMAGE_BYTES};
use crate::files::FileIdentity;
use crate::runner::Runner;
use crate::runner::declared_volumes::{self, DeclaredVolume};

/// The formats whose files do not have the size of their disk. Compacting such a file shrinks it.
const CONTAINER_FORMATS: [&str; 6] = ["qcow2", "qcow", "vhd", "vhdx", "vmdk", "vdi"];

/// What is known about the length of an image's file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Length {
    /// The greatest length so far; 0 for a file that may shrink.
    bytes: u64,
    /// Whether the file has been found shorter since.
    was_truncated: bool,
}

impl Length {
    /// Returns the record of an intact file. One that cannot be a raw disk is something else, such as a log.
    fn of_intact(bytes: u64) -> Self {
        let is_disk = bytes >= MIN_IMAGE_BYTES && bytes.is_multiple_of(BLOCK);
        Self { bytes: if is_disk { bytes } else { 0 }, was_truncated: false }
    }
}

impl Volume {
    /// Returns the length of the file at `path`, if it is this volume's.
    fn length_at(&self, path: &Path) -> Option<u64> {
        let file = fs::metadata(path).ok()?;
        (FileIdentity::from(&file) == self.file).then_some(file.len())
    }

    /// Records that the volume is used with this length.
    fn accept_length(&mut self, bytes: u64) {
        if self.length.was_truncated || bytes < self.length.bytes {
            self.renew_id();
        }
        self.length = Length::of_intact(bytes);
    }
}

impl Note {
    /// Returns the volumes in use whose images in `directory` are truncated but not empty, each with its earlier length.
    pub fn truncated_images(&self, directory: &Path) -> BTreeMap<String, u64> {
        let truncated = self.lost_images(|image| {
            let length = self.volumes[image].length_at(&directory.join(image));
            length.is_some_and(|bytes| bytes > 0 && self.is_truncated_at(image, bytes))
        });
        truncated.iter().map(|image| (image.clone(), self.volumes[image].length.bytes)).collect()
    }

    /// Records the lengths of the images in `directory`.
    pub(super) fn observe_lengths(&mut self, directory: &Path) {
        for (image, mut volume) in self.volumes.clone() {
            let Some(bytes) = volume.length_at(&directory.join(&image)) else { continue };
            if volume.length == Length::of_intact(bytes) {
                continue;
            }

            if self.may_shrink(&image) {
                volume.length = Length::default();
            } else if self.is_truncated_at(&image, bytes) {
                volume.length.was_truncated = true;
            } else {
                volume.accept_length(bytes);
            }
            self.volumes.insert(image, volume);
        }
    }

    /// Records that the truncated images in `directory` are used as they are.
    pub(super) fn accept_truncations(&mut self, directory: &Path) {
        let truncated = self.truncated_images(directory);
        for (image, volume) in self.volumes.iter_mut().filter(|(image, _)| truncated.contains_key(*image)) {
            if let Some(bytes) = volume.length_at(&directory.join(image)) {
                volume.accept_length(bytes);
            }
        }
    }

    /// Marks the images in `directory` that are copies of truncated ones of the `source`.
    pub(crate) fn inherit_truncations(&mut self, source: &Self, directory: &Path) {
        for (image, volume) in &mut self.volumes {
            // A standby's copy is from before the truncation, and has the full length.
            if let Some(original) = source.volumes.values().find(|original| original.id == volume.id)
                && original.length.was_truncated
                && volume.length_at(&directory.join(image)).is_some_and(|bytes| bytes < original.length.bytes)
            {
                volume.length = original.length;
            }
        }
    }

    /// Returns whether the volume `image` is truncated if its file has this length.
    fn is_truncated_at(&self, image: &str, bytes: u64) -> bool {
        // An operator who shrinks a file system and its image also declares the new size.
        let declared_bytes = self.declaration_of(image).and_then(DeclaredVolume::size_bytes);
        bytes < self.volumes[image].length.bytes && declared_bytes != Some(bytes) && !self.may_shrink(image)
    }

    /// Returns whether an image may shrink without a loss of the guest's data.
    fn may_shrink(&self, image: &str) -> bool {
        if let Some(volume) = self.declaration_of(image) {
            return volume.read_only || !volume.is_raw();
        }

        // Without a declaration, only the file's name and the runner's script show a format.
        let extension = image.rsplit('.').next().unwrap_or_default();
        let script = self.runner.as_ref().map(|runner| Runner::of(runner).script());
        CONTAINER_FORMATS.contains(&extension)
            || script.is_some_and(|script| CONTAINER_FORMATS.iter().any(|format| script.mentions(format)))
    }

    fn declaration_of(&self, image: &str) -> Option<&DeclaredVolume> {
        declared_volumes::find(self.declared.as_deref()?, image)
    }
}
