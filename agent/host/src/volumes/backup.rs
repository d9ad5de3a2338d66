//! Backs up an instance's volumes, and then applies retention.
//!
//! Nothing is removed before the new backup is complete, and a backup that has been read back always stays. A failure
//! at any step therefore leaves the earlier backups in place.

use std::num::NonZeroUsize;
use std::path::Path;
use std::time::Duration;

use blixard_sys::ErrorText;

use super::backup_history::TargetKind;
use super::capture::Purpose;
use super::catalog::{Backup, BackupMetadata, Catalog};
use super::error::OperationError;
use super::note::Note;
use super::operation::{Made, Operation};
use super::progress::Step;
use super::store::Store;
use super::verify::Selection;

#[derive(Clone, Copy, Debug, Default)]
pub struct BackupOptions<'a> {
    /// The number of backups to keep; `None` keeps all.
    pub keep: Option<NonZeroUsize>,
    /// The kind of the target, if it is one that this host's configuration names.
    pub configured: Option<TargetKind>,
    /// A new interval within which each next backup is expected; zero for none.
    pub next_within: Option<Duration>,
    /// The configured mount point.
    pub mount_point: Option<&'a Path>,
    pub allow_unmounted: bool,
}

impl Operation<'_> {
    /// Makes a backup. A failure after it is complete is a warning.
    ///
    /// # Errors
    /// No backup was made.
    pub fn back_up(&self, store: &mut dyn Store, options: BackupOptions<'_>) -> Result<Made, OperationError> {
        // Record the deadline first, so that a first backup that fails is also noticed.
        let note = self.update_note(|note| {
            if let Some(interval) = options.next_within {
                note.request_backups(interval, self.now);
            }
        })?;
        let local = store.local_path().map(Path::to_owned);
        if let Some(path) = &local {
            self.volumes.check_mounts(path, options.mount_point, options.allow_unmounted)?;
        }
        let catalog = store.open_for_writing(self.progress)?;
        self.ensure_not_superseded(&catalog, &note)?;
        let (name, sequence) =
            (catalog.free_name(self.now, ""), catalog.last_sequence().max(note.backups.sequence).saturating_add(1));
        let mut made = self.copy_to(store, &name, Purpose::Backup, |metadata| metadata.sequence = sequence)?;
        let mut warn = |what: &str, error: Option<OperationError>| {
            made.warnings.extend(error.map(|error| format!("{what}: {}", ErrorText::of(&error))));
        };
        let backup = made.entry.readable().expect("the metadata was just written");
        let pruned = options.keep.map(|keep| self.prune(store, &catalog, backup, keep)).transpose();
        let removed = pruned.as_ref().ok().cloned().flatten().unwrap_or_default();
        warn("old backups were not removed", pruned.err());
        let is_present = |old: &String| *old == name || catalog.get(old).is_some() && !removed.contains(old);
        let recorded = self.update_note(|note| {
            note.backups.sequence = sequence;
            note.record_backup(options.configured, self.now);
            note.backups.retain_damage(&catalog.location, is_present);
        });
        let remembered = local.as_ref().map(|path| self.volumes.remember_mount(path)).transpose();
        warn("the backup was not recorded on its host", recorded.err().or(remembered.err().map(Into::into)));
        if local.is_some_and(|path| self.volumes.shares_file_system(self.instance, &path)) {
            made.warnings.push(
                "the backup is on the same file system or pool as the volumes, and would be lost with them".to_owned(),
            );
        }
        Ok(made)
    }

    /// Removes the surplus among the `earlier` backups, and returns their names.
    fn prune(
        &self,
        store: &mut dyn Store,
        earlier: &Catalog,
        made: Backup<'_>,
        keep: NonZeroUsize,
    ) -> Result<Vec<String>, OperationError> {
        self.progress.begin(Step::Pruning, 0);
        let mut history = self.volumes.read_note(&self.instance.to_string()).unwrap_or_default().backups;
        let damaged = history.damaged.remove(&earlier.location).unwrap_or_default();
        let is_intact = |backup: Backup<'_>, image: &str| store.read(backup, image, None, self.progress).is_ok();
        let surplus = earlier.surplus(made, keep.get(), &damaged, is_intact);
        // Deduplicated backups share their damage, so one that has been read must stay.
        let verified =
            history.verified.get(&earlier.location).filter(|name| !surplus.contains(name) && !damaged.contains(*name));
        let verified = verified.and_then(|name| earlier.get(name)?.readable().ok());
        let is_covered =
            verified.is_some_and(|kept| kept.metadata.volume_ids().is_superset(&made.metadata.volume_ids()));
        if !surplus.is_empty() && !store.verifies_writes() && !is_covered {
            if let Some((entry, Some(reason))) = self.verify(store, Selection::Named(made.name))?.pop() {
                return Err(OperationError::Damaged { name: entry.name, reason });
            }
            self.progress.begin(Step::Pruning, 0);
        }
        store.remove(&surplus, self.progress).map(|()| surplus)
    }

    /// Refuses a backup of volumes that were restored on another host, which would otherwise become the latest.
    fn ensure_not_superseded(&self, catalog: &Catalog, note: &Note) -> Result<(), OperationError> {
        let is_successor = |backup: &Backup<'_>| {
            let BackupMetadata { node, sequence, .. } = backup.metadata;
            node != self.node
                && *sequence > note.backups.sequence
                && !backup.metadata.volume_ids().is_disjoint(&note.ids())
        };
        match catalog.backups().rfind(is_successor) {
            Some(later) if !self.guest.is_home() => Err(OperationError::Superseded(later.metadata.node.clone())),
            _ => Ok(()),
        }
    }
}
