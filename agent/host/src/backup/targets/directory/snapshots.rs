//! What only the directories of snapshots have: their place among the volumes, and the space that each snapshot takes.

use std::io;
use std::time::SystemTime;

use blixard_model::types::InstanceId;

use super::{Contents, DirectoryStore, REMOVING, UNFINISHED};
use crate::backup::catalog::{Backup, Catalog};
use crate::backup::error::OperationError;
use crate::backup::targets::BackupStore as _;
use crate::files::names_in;
use crate::files::tally::SpaceTally;
use crate::volumes::VolumeDir;
use crate::volumes::progress::VolumeProgress;

const SNAPSHOTS: &str = ".snapshots";

impl DirectoryStore {
    pub fn snapshots(volumes: &VolumeDir, instance: &InstanceId) -> Self {
        Self::new(volumes.path(SNAPSHOTS), instance, Contents::Snapshots)
    }

    /// Like [`Self::snapshots`], for writing a restore point that leaves `floor_bytes` free.
    pub(crate) fn restore_points(volumes: &VolumeDir, instance: &InstanceId, floor_bytes: u64) -> Self {
        let mut store = Self::snapshots(volumes, instance);
        store.floor_bytes = Some(floor_bytes);
        store
    }

    /// Returns the instances that have or had snapshots on this host.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn instances_with_snapshots(volumes: &VolumeDir) -> io::Result<Vec<InstanceId>> {
        Ok(names_in(&volumes.path(SNAPSHOTS))?.into_iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// Returns the instances with a snapshot that is being written or removed.
    pub fn unfinished_snapshots(volumes: &VolumeDir) -> Vec<InstanceId> {
        let mut instances = Self::instances_with_snapshots(volumes).unwrap_or_default();
        instances.retain(|instance| {
            let store = Self::snapshots(volumes, instance);
            [UNFINISHED, REMOVING].iter().any(|name| store.path(name).exists())
        });
        instances
    }

    /// Returns when a snapshot was last added or removed.
    pub fn changed_at(&self) -> Option<SystemTime> {
        self.own_path().metadata().and_then(|directory| directory.modified()).ok()
    }

    /// Returns for each of `listed` the space that it shares neither with those before it, nor with the rest of the
    /// `catalog` or the volumes. That much is freed by its removal, once those after it are gone.
    pub fn exclusive_bytes(&self, catalog: &Catalog, listed: &[Backup<'_>]) -> Vec<u64> {
        if listed.is_empty() {
            return Vec::new();
        }
        let mut tally = SpaceTally::default();
        if listed.iter().any(|snapshot| snapshot.metadata.incremental.is_none()) {
            tally.add_originals(&self.root.with_file_name(self.instance.to_string()));
        }
        for entry in catalog.entries() {
            if !listed.iter().any(|snapshot| snapshot.name == entry.name) {
                tally.add(&self.path(&entry.name));
            }
        }
        listed.iter().map(|snapshot| tally.add(&self.path(snapshot.name))).collect()
    }

    /// Removes snapshots from an open store, except those that a rollback or a test copy reads.
    pub(crate) fn remove_unless_in_use(
        &mut self,
        catalog: &Catalog,
        snapshots: &[Backup<'_>],
    ) -> Result<(), OperationError> {
        let entries: Vec<_> = snapshots.iter().filter_map(|snapshot| catalog.get(snapshot.name)).collect();
        match self.remove(&entries, &VolumeProgress::default()) {
            Err(OperationError::BeingRestored(_)) => Ok(()),
            removed => removed,
        }
    }
}
