//! Snapshots: copies of an instance's volumes on their own file system. They are restored like backups.

use blixard_model::types::StorePath;

use super::capture::qemu_snapshot::QemuSnapshot;
use super::capture::{CapturePurpose, open_images};
use super::catalog::{Backup, BackupMetadata, Catalog, CatalogEntry};
use super::error::OperationError;
use super::guest::RunState;
use super::operation::{Made, Operation};
use super::snapshot_index::Listings;
use super::targets::directory::{DirectoryStore, is_snapshot_name};
use super::targets::{BackupStore as _, Reuse, TargetDisk};
use crate::files::space::{SpaceError, bytes_freed_by_removing, ensure_free};

/// Maximum number of snapshots of an instance. One before an update is taken even beyond it.
pub const MAX_SNAPSHOTS: usize = 100;
const BEFORE_UPDATE_PREFIX: &str = "before-update-";
const BEFORE_STOP_PREFIX: &str = "before-stop-";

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
        let mut made = self.add_snapshot(&mut store, &catalog, &name, |_| {})?;
        self.index_own_snapshots();

        if let Ok(source) = made.entry.readable() {
            let damaged = self.repair_snapshots(&store, &catalog, source);
            made.warnings.extend(damaged.iter().map(|name| format!("snapshot {name} is damaged")));
        }
        Ok(made)
    }

    /// Adds a snapshot to the `catalog` of an open store.
    fn add_snapshot(
        &self,
        store: &mut DirectoryStore,
        catalog: &Catalog,
        name: &str,
        describe: impl FnOnce(&mut BackupMetadata),
    ) -> Result<Made, OperationError> {
        let warning = store.build_on(base_in(catalog), Reuse::IfUnchanged, self.encoding);
        let mut made = self.copy_to(store, name, CapturePurpose::Snapshot, |metadata| {
            metadata.sequence = catalog.last_sequence() + 1;
            describe(metadata);
        })?;
        made.warnings.extend(warning);
        Ok(made)
    }

    /// Repairs the snapshots in which the new one, `source`, has found damage. Returns those that remain damaged.
    fn repair_snapshots<'c>(&self, store: &DirectoryStore, catalog: &'c Catalog, source: Backup<'_>) -> Vec<&'c str> {
        // The others are checked only if the base is damaged, because that lists all their pieces.
        let is_damaged = |old: &Backup<'_>| store.shares_damage(*old) || store.evident_damage(*old).is_some();
        if !base_in(catalog).as_ref().is_some_and(is_damaged) {
            return Vec::new();
        }

        let mut remaining = Vec::new();
        for old in catalog.backups().filter(is_damaged) {
            if store.repair(old, source, self.progress).is_err() || is_damaged(&old) {
                remaining.push(old.name);
            }
        }
        remaining
    }

    /// Returns whether [`Self::snapshot_before_stop`] may take a snapshot. This needs no lock.
    pub fn may_take_base(&self) -> bool {
        self.snapshots().is_incremental(self.encoding)
            && matches!(self.guest.state(), RunState::Running { qmp_socket: Some(_) })
    }

    /// Takes a snapshot of the running guest, so that the one [after its stop](Self::snapshot_before_update) reads only
    /// what has changed. Returns `None` if that one could not build on it, is a clone, or only fits by itself.
    ///
    /// # Errors
    /// The snapshot after the stop may not fit either, the base has failed, or an earlier one cannot be removed.
    pub fn snapshot_before_stop(&self, rollback_runner: Option<&StorePath>) -> Result<Option<Made>, OperationError> {
        match self.take_base() {
            Ok(Some(made)) => Ok(Some(made)),
            Err(error) if !error.lacks_room() => Err(error),
            _ => self.ensure_room_for_update(rollback_runner).map(|()| None),
        }
    }

    fn take_base(&self) -> Result<Option<Made>, OperationError> {
        let mut store = self.snapshots();
        let catalog = store.open_for_writing(self.progress)?;
        if !self.may_take_base() || !self.is_captured_without_pause()? {
            return Ok(None);
        }

        let name = catalog.free_name(self.now, BEFORE_STOP_PREFIX);
        let made = self.add_snapshot(&mut store, &catalog, &name, |metadata| metadata.before_stop = true)?;
        let pruned = self.prune_update_snapshots(&mut store, None, Some(&name));
        self.index_own_snapshots();
        pruned.map(|()| Some(made))
    }

    /// Checks that [`Self::snapshot_before_update`] fits even if all data have changed. The snapshots that it may remove
    /// count as free space. This needs no lock.
    ///
    /// # Errors
    /// It may not fit, or the volumes or snapshots cannot be opened.
    pub fn ensure_room_for_update(&self, rollback_runner: Option<&StorePath>) -> Result<(), OperationError> {
        let images = self.volumes.disks(self.instance)?.unwrap_or_default();
        let files = open_images(self.volumes, self.instance, &images, self.guest)?;
        let mut store = self.snapshots();
        let catalog = store.open_for_writing(self.progress)?;

        match store.ensure_space(&files.values().collect::<Vec<_>>(), TargetDisk::OfVolumes) {
            Err(OperationError::Space(SpaceError::Insufficient { path, needed, .. })) => {
                let surplus = surplus_of_updates(&catalog, rollback_runner, None);
                let freed = bytes_freed_by_removing(surplus.iter().map(|entry| store.location_of(&entry.name).into()));
                Ok(ensure_free(&path, needed.saturating_sub(freed))?)
            }
            checked => checked,
        }
    }

    /// Returns whether the guest runs, and would keep running while its volumes are copied.
    fn is_captured_without_pause(&self) -> Result<bool, OperationError> {
        let RunState::Running { qmp_socket: Some(socket) } = self.guest.state() else { return Ok(false) };
        Ok(QemuSnapshot::is_possible(&self.volumes.path(&self.instance.to_string()), &socket)?)
    }

    /// Takes the snapshot that precedes an update. Of the earlier ones, keeps only the one that a rollback to
    /// `rollback_runner` needs, or all if that runner is unknown.
    ///
    /// # Errors
    /// No snapshot was taken, or an old one cannot be removed.
    pub fn snapshot_before_update(&self, rollback_runner: Option<&StorePath>) -> Result<Made, OperationError> {
        let mut store = self.snapshots();
        let before = store.open_for_writing(self.progress)?;
        let name = before.free_name(self.now, BEFORE_UPDATE_PREFIX);
        let mut attempt = |spared: Option<&str>| {
            self.prune_update_snapshots(&mut store, rollback_runner, spared)?;
            let remaining = store.catalog(self.progress)?;
            self.add_snapshot(&mut store, &remaining, &name, |metadata| {
                metadata.sequence = before.last_sequence() + 1;
                metadata.before_update = true;
            })
        };

        // The space is freed first, because the VM cannot start without the new snapshot. The base usually saves more
        // space than it takes, so it goes only if the snapshot fails beside it.
        let spared = base_in(&before)
            .filter(|base| base.metadata.before_update || base.metadata.before_stop)
            .map(|base| base.name);
        let made = match attempt(spared) {
            Err(_) if spared.is_some() && self.progress.check().is_ok() => attempt(None)?,
            made => made?,
        };

        // The index must list the new snapshot even if an old one cannot be removed.
        let pruned = self.prune_update_snapshots(&mut store, rollback_runner, Some(&name));
        self.index_own_snapshots();
        pruned?;
        Ok(made)
    }

    fn prune_update_snapshots(
        &self,
        store: &mut DirectoryStore,
        rollback_runner: Option<&StorePath>,
        spared: Option<&str>,
    ) -> Result<(), OperationError> {
        let catalog = store.catalog(self.progress)?;
        store.remove(&surplus_of_updates(&catalog, rollback_runner, spared), self.progress)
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

/// Returns the snapshots from before updates, except the `spared` one and the one for `rollback_runner`. If that runner is
/// unknown, returns only bases.
fn surplus_of_updates<'c>(
    catalog: &'c Catalog,
    rollback_runner: Option<&StorePath>,
    spared: Option<&str>,
) -> Vec<&'c CatalogEntry> {
    let for_rollback = rollback_runner.and_then(|runner| snapshot_for(catalog, runner));
    let needed = [spared, for_rollback.map(|snapshot| snapshot.name)];
    let is_expendable =
        |metadata: &BackupMetadata| metadata.before_stop || metadata.before_update && rollback_runner.is_some();
    catalog
        .backups()
        .filter(|snapshot| is_expendable(snapshot.metadata) && !needed.contains(&Some(snapshot.name)))
        .filter_map(|snapshot| catalog.get(snapshot.name))
        .collect()
}

/// Returns the snapshot with which a new one can share pieces.
fn base_in(catalog: &Catalog) -> Option<Backup<'_>> {
    catalog.backups().rfind(|old| old.metadata.incremental.is_some())
}

/// Returns the snapshot with the data as `runner` left it before an update.
pub fn snapshot_for<'a>(catalog: &'a Catalog, runner: &StorePath) -> Option<Backup<'a>> {
    catalog.backups().rfind(|found| found.metadata.before_update && found.metadata.runner.as_ref() == Some(runner))
}
