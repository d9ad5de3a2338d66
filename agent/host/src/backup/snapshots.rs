//! Snapshots: copies of an instance's volumes on their own file system. They are restored like backups.

use blixard_model::types::StorePath;

use super::capture::CapturePurpose;
use super::catalog::{Backup, BackupMetadata, Catalog};
use super::error::OperationError;
use super::operation::{Made, Operation};
use super::snapshot_index::Listings;
use super::targets::BackupStore as _;
use super::targets::directory::{DirectoryStore, is_snapshot_name};

/// Maximum number of snapshots of an instance. One before an update is taken even beyond it.
pub const MAX_SNAPSHOTS: usize = 100;
const BEFORE_UPDATE_PREFIX: &str = "before-update-";

impl Operation<'_> {
    pub fn snapshots(&self) -> DirectoryStore {
        DirectoryStore::snapshots(self.volumes, self.instance)
    }

    /// Takes a snapshot, by default named after the time.
    ///
    /// # Errors
    /// No snapshot was taken.
    pub fn snapshot(&self, name: Option<&str>) -> Result<Made, OperationError> {
        let mut store = self.snapshots();
        let catalog = store.open_for_writing(self.progress)?;
        let name = match name {
            Some(name) if !is_snapshot_name(name) => return Err(OperationError::InvalidName(name.to_owned())),
            Some(name) if catalog.get(name).is_some() => return Err(OperationError::NameTaken(name.to_owned())),
            _ if catalog.entries().len() >= MAX_SNAPSHOTS => {
                return Err(OperationError::TooManySnapshots(MAX_SNAPSHOTS));
            }
            Some(name) => name.to_owned(),
            None => catalog.free_name(self.now, ""),
        };
        let describe = |metadata: &mut BackupMetadata| metadata.sequence = catalog.last_sequence() + 1;
        self.copy_to(&mut store, &name, CapturePurpose::Snapshot, describe).inspect(|_| self.index_own_snapshots())
    }

    /// Takes the snapshot that precedes an update. Of the earlier ones, keeps only the one that a rollback to
    /// `rollback_runner` needs, or all if that runner is unknown.
    ///
    /// # Errors
    /// No snapshot was taken, or an old one cannot be removed.
    pub fn snapshot_before_update(&self, rollback_runner: Option<&StorePath>) -> Result<Made, OperationError> {
        // Free the space first, because the VM cannot start without the new snapshot.
        let mut store = self.snapshots();
        let catalog = self.prune_update_snapshots(&mut store, rollback_runner, None)?;

        let name = catalog.free_name(self.now, BEFORE_UPDATE_PREFIX);
        let made = self.copy_to(&mut store, &name, CapturePurpose::Snapshot, |metadata| {
            metadata.sequence = catalog.last_sequence() + 1;
            metadata.before_update = true;
        })?;

        // The index must list the new snapshot even if an old one cannot be removed.
        let pruned = self.prune_update_snapshots(&mut store, rollback_runner, Some(&name));
        self.index_own_snapshots();
        pruned?;
        Ok(made)
    }

    /// Removes the snapshots from before updates, except the one just `made` and the one for `rollback_runner`. Removes
    /// none if that runner is unknown. Returns the catalog from before the removal.
    fn prune_update_snapshots(
        &self,
        store: &mut DirectoryStore,
        rollback_runner: Option<&StorePath>,
        made: Option<&str>,
    ) -> Result<Catalog, OperationError> {
        let catalog = store.open_for_writing(self.progress)?;
        let Some(runner) = rollback_runner else { return Ok(catalog) };

        let needed = [made, snapshot_for(&catalog, runner).map(|snapshot| snapshot.name)];
        let surplus: Vec<_> = catalog
            .backups()
            .filter(|snapshot| snapshot.metadata.before_update && !needed.contains(&Some(snapshot.name)))
            .filter_map(|snapshot| catalog.get(snapshot.name))
            .collect();
        store.remove(&surplus, self.progress)?;
        Ok(catalog)
    }

    /// # Errors
    /// The snapshot does not exist, or cannot be removed.
    pub fn delete_snapshot(&self, name: &str) -> Result<(), OperationError> {
        let mut store = self.snapshots();
        let catalog = store.open_for_writing(self.progress)?;
        store.remove(&[catalog.find(name)?], self.progress).inspect(|()| self.index_own_snapshots())
    }

    fn index_own_snapshots(&self) {
        self.volumes.index_snapshots(self.instance, self.node, &Listings::new());
    }
}

/// Returns the snapshot with the data as `runner` left it before an update.
pub fn snapshot_for<'a>(catalog: &'a Catalog, runner: &StorePath) -> Option<Backup<'a>> {
    catalog.backups().rfind(|found| found.metadata.before_update && found.metadata.runner.as_ref() == Some(runner))
}
