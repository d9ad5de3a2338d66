//! The interface of a place that holds the backups or snapshots of one instance.

pub mod directory;
pub mod restic;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use blixard_model::types::Level;

use super::capture::Capture;
use super::capture::bitmaps::TrackingBitmaps;
use super::catalog::{Backup, BackupMetadata, Catalog, CatalogEntry};
use super::error::OperationError;
use crate::volumes::checksum::Checksum;
use crate::volumes::copy::ReadableDisk;
use crate::volumes::progress::VolumeProgress;

/// From this level, every agent of the cluster can read compressed pieces, in backups and in snapshots.
const COMPRESSION_SINCE: Level = Level(12);

/// How new pieces are stored. Either kind is always readable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PieceEncoding {
    /// Each changed piece is stored as it is, and snapshots have no pieces.
    Raw,
    Compressed,
}

impl PieceEncoding {
    /// Returns the best encoding that all agents of a cluster at `level` can read.
    pub fn at(level: Level) -> Self {
        if level >= COMPRESSION_SINCE { Self::Compressed } else { Self::Raw }
    }
}

/// The disk that a store is on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TargetDisk {
    /// Filling it would pause the guests.
    OfVolumes,
    Other,
}

/// When a new backup may share the data of an earlier one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reuse {
    IfUnchanged,
    /// The store has damage, so the data must also be read.
    IfIntact,
}

/// A store lists only complete backups. If a writer is killed, the next one removes what it left.
#[expect(clippy::missing_errors_doc, reason = "each method fails if the store cannot be read or written")]
pub trait BackupStore {
    /// Returns the store's path on this host, if it has one.
    fn local_path(&self) -> Option<&Path>;

    /// Returns where the store is, as shown to users.
    fn location(&self) -> String;

    /// Returns a name that the store has on every host, if it is known not to be this host's own.
    fn shared_name(&self) -> Option<String> {
        crate::volumes::mounts::network_name(self.local_path()?)
    }

    /// Returns where the backup `name` is, as shown to users.
    fn location_of(&self, name: &str) -> String;

    fn catalog(&self, progress: &VolumeProgress) -> Result<Catalog, OperationError>;

    /// Gets ready for [`Self::write`] and [`Self::remove`], and returns the catalog.
    fn open_for_writing(&mut self, progress: &VolumeProgress) -> Result<Catalog, OperationError>;

    /// Makes the next backup share data with `base`, if the store is incremental. Returns a warning if it cannot.
    fn build_on(&mut self, _base: Option<Backup<'_>>, _: Reuse, _: PieceEncoding) -> Option<String> {
        None
    }

    /// Returns the bitmaps that the capture for the next backup needs.
    fn tracking(&self) -> Option<&TrackingBitmaps> {
        None
    }

    /// Checks that there is room for a copy of `images`, or limits a copy whose size is unknown.
    fn ensure_space(&mut self, images: &[&File], disk: TargetDisk) -> Result<(), OperationError>;

    /// Stores the captured volumes under `name`, and returns the completed metadata. The backup is listed only after
    /// [`Capture::finish`] has succeeded.
    fn write(
        &mut self,
        name: &str,
        metadata: BackupMetadata,
        capture: &mut Capture<'_>,
        progress: &VolumeProgress,
    ) -> Result<BackupMetadata, OperationError>;

    /// Returns why a backup cannot be restored, if that shows without reading it.
    fn evident_damage(&self, _: Backup<'_>) -> Option<String> {
        None
    }

    /// Returns whether a backup shares damaged data that this value has read so far.
    fn shares_damage(&self, _: Backup<'_>) -> bool {
        false
    }

    /// Repairs the data that `damaged` has in common with `source`. Returns whether anything was repaired.
    fn repair(&self, _damaged: Backup<'_>, _source: Backup<'_>, _: &VolumeProgress) -> Result<bool, OperationError> {
        Ok(false)
    }

    /// Returns whether any backup may share data with any other. Any other store reads new data back in [`Self::write`].
    fn deduplicates(&self) -> bool;

    /// Returns the space that a restore needs on the file system of `volumes`.
    fn space_needed(&self, backup: Backup<'_>, volumes: &Path) -> u64;

    /// Reads an image, into the empty file `target` if one is given, and fails with `Damaged` unless it is intact.
    /// Returns the checksum that `target` must read back with, unless it is a reflink.
    fn read(
        &self,
        backup: Backup<'_>,
        image: &str,
        target: Option<&File>,
        progress: &VolumeProgress,
    ) -> Result<Option<Checksum>, OperationError>;

    /// Opens an image for random access, or returns `None` if it must be [read](Self::read) into a file first. Only pieces
    /// are compared with their checksums.
    fn open_in_place(
        &self,
        _: Backup<'_>,
        _image: &str,
    ) -> Result<Option<Box<dyn ReadableDisk + Send>>, OperationError> {
        Ok(None)
    }

    /// Returns the names of those of `backups` that the store's own policy keeps.
    fn kept_by_policy(&self, _backups: &[Backup<'_>], _: &VolumeProgress) -> Result<BTreeSet<String>, OperationError> {
        Ok(BTreeSet::new())
    }

    /// Removes entries of the last catalog.
    fn remove(&mut self, entries: &[&CatalogEntry], progress: &VolumeProgress) -> Result<(), OperationError>;
}
