//! The record with which a primary's relay passes what it knows of a copy on to its next process, also across a reboot.
//!
//! It is part of the note, so an older release drops it before it starts a guest.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;

use blixard_model::types::{Generation, InstanceId, NodeId};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::watch::{Fingerprint, fingerprints};
use super::{VolumeDir, VolumesError};
use crate::files::open_file;

/// States that `images` are on disk, and differ from the copy of `lineage` in no chunks other than `dirty`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OrderlyStop {
    pub standby: NodeId,
    /// It is derived from the attempt and the connection that last wrote to the copy.
    pub lineage: [u8; 16],
    pub images: BTreeMap<String, Fingerprint>,
    pub dirty: Vec<Range<u64>>,
}

impl OrderlyStop {
    /// Durably changes the ctime of the images, which voids the record and requires no disk space.
    fn void(&self, directory: &Path) -> io::Result<()> {
        for image in fingerprints(directory, self.images.keys()).keys() {
            let file = open_file(&directory.join(image), OFlags::RDONLY)?;
            file.set_modified(file.metadata()?.modified()?)?;
            file.sync_all()?;
        }
        let is_valid = fingerprints(directory, self.images.keys()) == self.images;
        if is_valid { Err(io::ErrorKind::Unsupported.into()) } else { Ok(()) }
    }
}

impl VolumeDir {
    /// Durably records an orderly stop of the volumes of generation `since`.
    ///
    /// # Errors
    /// `Note`.
    pub fn record_orderly_stop(
        &self,
        instance: &InstanceId,
        since: Generation,
        stop: OrderlyStop,
    ) -> Result<(), VolumesError> {
        self.set_orderly_stop(instance, since, Some(stop))
    }

    /// Durably withdraws that record. Returns it, unless there was none or the note cannot be written.
    ///
    /// # Errors
    /// `Note` if the record may still be valid, so that nothing may write to the images.
    pub fn withdraw_orderly_stop(
        &self,
        instance: &InstanceId,
        since: Generation,
    ) -> Result<Option<OrderlyStop>, VolumesError> {
        let Some(stop) = self.note_since(instance, since).and_then(|note| note.watch.orderly_stop) else {
            return Ok(None);
        };
        match self.set_orderly_stop(instance, since, None) {
            Ok(()) => Ok(Some(*stop)),
            // A full disk must not prevent a start.
            Err(_) if stop.void(&self.path(&instance.to_string())).is_ok() => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn set_orderly_stop(
        &self,
        instance: &InstanceId,
        since: Generation,
        stop: Option<OrderlyStop>,
    ) -> Result<(), VolumesError> {
        let notes = self.lock_notes()?;
        let Some(mut note) = self.note_since(instance, since) else { return Ok(()) };
        note.watch.orderly_stop = stop.map(Box::new);
        notes.write(&instance.to_string(), &note)
    }
}
