//! The dirty bitmaps of the snapshots, saved when a guest has powered off, so that they outlast its QEMU.
//!
//! A bitmap cannot know what else has written to a raw image since. It therefore counts only while the image is still
//! the file that QEMU had open, with the same time of last change.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::process::Pid;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::bitmaps::{self, BitmapSeries};
use super::qemu_snapshot::{NBD_SOCKET, start_nbd_server};
use crate::hypervisor::drives::{self, Drive};
use crate::hypervisor::qmp::{Monitor, MonitorError, connect};
use crate::volumes::random_hex;

/// What a guest has changed up to its power-off, by image. An image about which nothing is known is absent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct FinalChanges(BTreeMap<String, ImageChanges>);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct ImageChanges {
    version: FileVersion,
    /// The offsets of the changed pieces, by the id of the bitmap.
    since: BTreeMap<String, BTreeSet<u64>>,
}

/// Any write to a file, and its replacement, change this.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct FileVersion {
    inode: u64,
    bytes: u64,
    changed_at_seconds: i64,
    changed_at_nanoseconds: i64,
}

impl FileVersion {
    fn of(file: &Metadata) -> Self {
        Self {
            inode: file.ino(),
            bytes: file.len(),
            changed_at_seconds: file.ctime(),
            changed_at_nanoseconds: file.ctime_nsec(),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum FinalChangesError {
    #[error(transparent)]
    Monitor(#[from] MonitorError),
    #[error("cannot read a dirty bitmap, or the state of its image")]
    Read(#[from] io::Error),
}

impl FinalChanges {
    /// Returns whether a snapshot has left a bitmap in QEMU.
    ///
    /// # Errors
    /// QEMU does not respond or refuses.
    pub fn are_tracked(monitor: &mut Monitor) -> Result<bool, MonitorError> {
        Ok(bitmaps::list(monitor)?.iter().any(|bitmap| bitmap.id_in(BitmapSeries::Snapshots).is_some()))
    }

    /// Reads the bitmaps from the process `qemu`, whose guest must never run again. Its images are in `directory`.
    ///
    /// # Errors
    /// QEMU does not respond or refuses, or an image is inaccessible.
    pub fn read(monitor: &mut Monitor, qemu: Pid, directory: &Path) -> Result<Self, FinalChangesError> {
        // QEMU has one NBD server. A backup that uses it would fail anyway, when QEMU exits.
        _ = monitor.execute("nbd-server-stop", &json!({}));
        start_nbd_server(monitor, directory)?;
        let changes = Self::read_exported(monitor, qemu, directory);
        monitor.execute("nbd-server-stop", &json!({}))?;
        changes
    }

    fn read_exported(monitor: &mut Monitor, qemu: Pid, directory: &Path) -> Result<Self, FinalChangesError> {
        let mut images = BTreeMap::new();
        for Drive { image, file_node, .. } in drives::list(monitor, directory)? {
            let Some(node) = file_node else { continue };
            let file = fs::metadata(directory.join(&image))?;
            // If an image was replaced while the guest ran, the bitmaps describe the old file.
            if has_open(qemu, &file)? {
                let since = read_bitmaps(monitor, directory, &node)?;
                images.insert(image, ImageChanges { version: FileVersion::of(&file), since });
            }
        }
        Ok(Self(images))
    }

    /// Returns the offsets of the pieces of `image` that have changed since the start of a bitmap, if that is known.
    pub(super) fn since(&self, bitmap_id: &str, image: &str, file: &File) -> Option<BTreeSet<u64>> {
        let changes = self.0.get(image)?;
        let is_current = FileVersion::of(&file.metadata().ok()?) == changes.version;
        if is_current { changes.since.get(bitmap_id).cloned() } else { None }
    }
}

/// Returns the changed pieces in each bitmap that a snapshot has left on a block node.
fn read_bitmaps(
    monitor: &mut Monitor,
    directory: &Path,
    node: &str,
) -> Result<BTreeMap<String, BTreeSet<u64>>, FinalChangesError> {
    let mut since = BTreeMap::new();
    for bitmap in bitmaps::list(monitor)?.iter().filter(|bitmap| bitmap.node == node && bitmap.is_recording) {
        let Some(id) = bitmap.id_in(BitmapSeries::Snapshots) else { continue };

        // QEMU does not export a bitmap that is recording.
        monitor.execute("block-dirty-bitmap-disable", &json!({ "node": node, "name": bitmap.name }))?;
        let export = format!("blixard-final-{}", random_hex(8));
        let options =
            json!({ "type": "nbd", "id": export, "name": export, "node-name": node, "bitmaps": [bitmap.name] });
        monitor.execute("block-export-add", &options)?;

        since.insert(id.to_owned(), bitmaps::dirty_pieces(connect(directory, NBD_SOCKET)?, &export, &bitmap.name)?);
    }
    Ok(since)
}

/// Returns whether a process has a descriptor for this file.
fn has_open(process: Pid, file: &Metadata) -> io::Result<bool> {
    let descriptors = fs::read_dir(format!("/proc/{}/fd", process.as_raw_nonzero()))?;
    let mut open_files = descriptors.flatten().filter_map(|descriptor| fs::metadata(descriptor.path()).ok());
    Ok(open_files.any(|open| (open.dev(), open.ino()) == (file.dev(), file.ino())))
}
