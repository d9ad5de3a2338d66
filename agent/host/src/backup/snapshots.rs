//! Snapshots: copies of an instance's volumes on their own file system. They are restored like backups.

use blixard_model::types::StorePath;

use super::capture::CapturePurpose;
use super::capture::qemu_snapshot::QemuSnapshot;
use super::catalog::{Backup, BackupMetadata, Catalog};
use super::error::OperationError;
use super::guest::RunState;
use super::operation::{Made, Operation, allocated_bytes};
use super::restore_points::retention::beyond_count;
use super::restore_points::room::make_room;
use super::snapshot_index::Listings;
use super::targets::directory::{DirectoryStore, is_snapshot_name};
use super::targets::{BackupStore as _, Reuse, TargetDisk};
use crate::files::space::{HOST_RESERVE_BYTES, SpaceError, ensure_free};

/// Maximum number of snapshots that users take of an instance. The automatic ones do not count.
pub const MAX_SNAPSHOTS: usize = 100;
pub(super) const BEFORE_UPDATE_PREFIX: &str = "before-update-";
pub(super) const BEFORE_STOP_PREFIX: &str = "before-stop-";

impl Operation<'_> {
    pub fn snapshots(&self) -> DirectoryStore {
        DirectoryStore::snapshots(self.volumes, self.instance)
    }

    /// Takes a snapshot, by default named after the time.
    ///
    /// # Errors
    /// No snapshot was taken.
    pub fn snapshot(&self, name: Option<&str>) -> Result<Made, OperationError> {
        self.displacing_points(|| self.take_snapshot(name))
    }

    /// Repeats an `attempt` that has lacked room, if dropping restore points makes enough for a full copy.
    fn displacing_points<T>(&self, attempt: impl Fn() -> Result<T, OperationError>) -> Result<T, OperationError> {
        let result = attempt();
        if result.as_ref().is_err_and(OperationError::lacks_room) {
            let needed = allocated_bytes(&self.open_volumes()?).saturating_add(HOST_RESERVE_BYTES);
            if make_room(self.volumes, needed, |_| false) {
                return attempt();
            }
        }
        result
    }

    fn take_snapshot(&self, name: Option<&str>) -> Result<Made, OperationError> {
        let mut store = self.snapshots();
        let catalog = store.open_for_writing(self.progress)?;
        let automatic = catalog.backups().filter(|snapshot| snapshot.metadata.is_automatic()).count();
        let name = match name {
            Some(name) if !is_snapshot_name(name) => return Err(OperationError::InvalidName(name.to_owned())),
            Some(name) if catalog.get(name).is_some() => return Err(OperationError::NameTaken(name.to_owned())),
            _ if catalog.entries().len() - automatic >= MAX_SNAPSHOTS => {
                return Err(OperationError::TooManySnapshots(MAX_SNAPSHOTS));
            }
            Some(name) => name.to_owned(),
            None => catalog.free_name(self.now, ""),
        };
        let mut made = self.add_snapshot(&mut store, &catalog, &name, CapturePurpose::Snapshot, |_| {})?;
        self.index_own_snapshots();

        if let Ok(source) = made.entry.readable() {
            let damaged = self.repair_snapshots(&store, &catalog, source);
            made.warnings.extend(damaged.iter().map(|name| format!("snapshot {name} is damaged")));
        }
        Ok(made)
    }

    /// Adds a snapshot to the `catalog` of an open store.
    pub(super) fn add_snapshot(
        &self,
        store: &mut DirectoryStore,
        catalog: &Catalog,
        name: &str,
        purpose: CapturePurpose,
        describe: impl FnOnce(&mut BackupMetadata),
    ) -> Result<Made, OperationError> {
        let warning = store.build_on(base_in(catalog), Reuse::IfUnchanged, self.encoding);
        let mut made = self.copy_to(store, name, purpose, |metadata| {
            metadata.sequence = catalog.last_sequence() + 1;
            complete_release(metadata, catalog);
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
        match self.displacing_points(|| self.take_base()) {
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
        let describe = |metadata: &mut BackupMetadata| metadata.before_stop = true;
        let made = self.add_snapshot(&mut store, &catalog, &name, CapturePurpose::Snapshot, describe)?;
        let removed = self.remove_replaced_bases(&mut store, &made);
        self.index_own_snapshots();
        removed.map(|()| Some(made))
    }

    /// Checks that [`Self::snapshot_before_update`] fits even if all data have changed. The snapshots that it may remove
    /// count as free space, and the restore points of other instances give way. This needs no lock.
    ///
    /// # Errors
    /// It may not fit, or the volumes or snapshots cannot be opened.
    pub fn ensure_room_for_update(&self, rollback_runner: Option<&StorePath>) -> Result<(), OperationError> {
        let files = self.open_volumes()?;
        let mut store = self.snapshots();
        let catalog = store.open_for_writing(self.progress)?;

        match store.ensure_space(&files.values().collect::<Vec<_>>(), TargetDisk::OfVolumes) {
            Err(OperationError::Space(SpaceError::Insufficient { path, needed, .. })) => {
                let freed = store.exclusive_bytes(&catalog, &dispensable(&catalog, rollback_runner)).into_iter().sum();
                let needed = needed.saturating_sub(freed);
                make_room(self.volumes, needed, |point| point.metadata.instance == *self.instance);
                Ok(ensure_free(&path, needed)?)
            }
            checked => checked,
        }
    }

    /// Returns whether the guest runs, and would keep running while its volumes are copied.
    pub(super) fn is_captured_without_pause(&self) -> Result<bool, OperationError> {
        let RunState::Running { qmp_socket: Some(socket) } = self.guest.state() else { return Ok(false) };
        Ok(QemuSnapshot::is_possible(&self.volumes.path(&self.instance.to_string()), &socket)?)
    }

    /// Takes the snapshot that precedes an update. The earlier ones become restore points, except for the one that a
    /// rollback to `rollback_runner` needs, or for all if that runner is unknown.
    ///
    /// # Errors
    /// No snapshot was taken, or an old one cannot be removed.
    pub fn snapshot_before_update(&self, rollback_runner: Option<&StorePath>) -> Result<Made, OperationError> {
        match self.displacing_points(|| self.add_update_snapshot(rollback_runner)) {
            Err(error) if error.lacks_room() => {}
            made => return made,
        }

        // The VM cannot start without the new snapshot, so it gets the space of all that a rollback does not need.
        let mut store = self.snapshots();
        let catalog = store.open_for_writing(self.progress)?;
        store.remove_unless_in_use(&catalog, &dispensable(&catalog, rollback_runner))?;
        drop(store);
        self.add_update_snapshot(rollback_runner)
    }

    fn add_update_snapshot(&self, rollback_runner: Option<&StorePath>) -> Result<Made, OperationError> {
        let mut store = self.snapshots();
        let before = store.open_for_writing(self.progress)?;
        let name = before.free_name(self.now, BEFORE_UPDATE_PREFIX);
        let made = self.add_snapshot(&mut store, &before, &name, CapturePurpose::Snapshot, |metadata| {
            metadata.before_update = true;
            metadata.rollback_runner = rollback_runner.cloned();
        })?;

        // The index must list the new snapshot even if an old one cannot be removed.
        let removed = self.remove_replaced_bases(&mut store, &made).and_then(|()| {
            let catalog = store.catalog(self.progress)?;
            store.remove_unless_in_use(&catalog, &beyond_count(&catalog))
        });
        self.index_own_snapshots();
        removed.map(|()| made)
    }

    /// Removes the bases that `made` replaces, if it precedes an update. The base of another runner stays, because the
    /// snapshot that was to follow it may have failed.
    pub(super) fn remove_replaced_bases(&self, store: &mut DirectoryStore, made: &Made) -> Result<(), OperationError> {
        let made = made.entry.readable().expect("a new snapshot has its metadata");
        if made.metadata.is_scheduled_point() {
            return Ok(());
        }
        let catalog = store.catalog(self.progress)?;
        let earlier = catalog.backups().rev().filter(|snapshot| snapshot.name != made.name);
        let of_runner = earlier.take_while(|snapshot| snapshot.metadata.runner == made.metadata.runner);
        let bases: Vec<_> = of_runner.filter(|snapshot| snapshot.metadata.before_stop).collect();
        store.remove_unless_in_use(&catalog, &bases)
    }

    /// # Errors
    /// The snapshot does not exist, or cannot be removed.
    pub fn delete_snapshot(&self, name: &str) -> Result<(), OperationError> {
        let mut store = self.snapshots();
        let catalog = store.open_for_writing(self.progress)?;
        store.remove(&[catalog.find(name)?], self.progress).inspect(|()| self.index_own_snapshots())
    }

    pub(super) fn index_own_snapshots(&self) {
        self.volumes.index_snapshots(self.instance, self.node, &Listings::new());
    }
}

/// Returns the automatic snapshots that a rollback to `rollback_runner` does not need. If that runner is unknown, it may
/// need any that `snapshotBeforeUpdate` has asked for.
fn dispensable<'c>(catalog: &'c Catalog, rollback_runner: Option<&StorePath>) -> Vec<Backup<'c>> {
    let needed = rollback_runner.and_then(|runner| snapshot_for(catalog, runner));
    let is_candidate =
        |metadata: &BackupMetadata| metadata.is_implicit() || metadata.before_update && rollback_runner.is_some();
    catalog.backups().filter(|snapshot| is_candidate(snapshot.metadata) && Some(*snapshot) != needed).collect()
}

/// Adds what the cluster has forgotten about the release of a new snapshot, from the last one with the same runner.
fn complete_release(metadata: &mut BackupMetadata, catalog: &Catalog) {
    let same_runner = catalog.backups().rev().filter(|earlier| earlier.metadata.runner == metadata.runner);
    let mut recorded = same_runner.filter_map(|earlier| earlier.metadata.release.as_ref());
    if let Some(earlier) = recorded.next()
        && let Some(release) = &mut metadata.release
    {
        release.origin = release.origin.take().or_else(|| earlier.origin.clone());
        release.spec = release.spec.take().or_else(|| earlier.spec.clone());
    }
}

/// Returns the snapshot with which a new one can share pieces.
fn base_in(catalog: &Catalog) -> Option<Backup<'_>> {
    catalog.backups().rfind(|old| old.metadata.incremental.is_some())
}

/// Returns the snapshot with the data as `runner` left it before an update.
pub fn snapshot_for<'a>(catalog: &'a Catalog, runner: &StorePath) -> Option<Backup<'a>> {
    catalog.backups().rfind(|found| found.metadata.before_update && found.metadata.runner.as_ref() == Some(runner))
}
