//! Backs up an instance's volumes. Nothing is removed here, so a failure at any step leaves the earlier backups in place.

use std::path::Path;
use std::time::Duration;

use blixard_sys::ErrorText;

use super::capture::CapturePurpose;
use super::catalog::{Backup, BackupMetadata, Catalog, CatalogEntry};
use super::elsewhere::latest_elsewhere;
use super::error::OperationError;
use super::operation::{Made, Operation};
use super::targets::{BackupStore, Reuse};
use super::verify::BackupVerdict;
use crate::volumes::mounts::MountCheck;
use crate::volumes::note::Note;

#[derive(Clone, Copy, Debug, Default)]
pub struct BackupOptions<'a> {
    /// A new interval within which each next backup is expected; zero for none.
    pub next_within: Option<Duration>,
    /// The configured mount point.
    pub mount_point: Option<&'a Path>,
    pub allow_unmounted: bool,
}

impl Operation<'_> {
    /// Gets a target ready for [`Self::back_up`], and returns its catalog. Needs no lock.
    ///
    /// # Errors
    /// The target cannot be written. If the error has an [`OperationError::obstacle`], a later attempt may succeed.
    pub fn open_target(
        &self,
        store: &mut dyn BackupStore,
        options: BackupOptions<'_>,
    ) -> Result<Catalog, OperationError> {
        // Record the attempt first, so that one that fails or is interrupted is also noticed.
        self.update_note(|note| {
            note.backups.unfinished.extend(self.target);
            if let Some(interval) = options.next_within {
                note.request_backups(interval, self.now);
            }
        })?;
        if let Some(path) = store.local_path() {
            let check = if options.allow_unmounted { MountCheck::Configured } else { MountCheck::All };
            self.volumes.check_mounts(path, options.mount_point, check)?;
        }
        let before = self.history();
        let catalog = store.open_for_writing(self.progress);
        self.record_presence(store, &before, &catalog)?;
        catalog
    }

    /// Adds a backup to the `catalog` of an open target. A failure to record it is a warning.
    ///
    /// If a volume cannot be copied, the result is [partial](CatalogEntry::partial), which the caller must report as a failure.
    ///
    /// # Errors
    /// No backup was made, or none that can be restored.
    pub fn back_up(&self, store: &mut dyn BackupStore, catalog: &Catalog) -> Result<Made, OperationError> {
        let note = self.update_note(|_| {})?;
        self.ensure_not_superseded(catalog, &note)?;
        let name = catalog.free_name(self.now, "");
        let sequence = catalog.last_sequence().max(note.backups.sequence).saturating_add(1);
        let describe = |metadata: &mut BackupMetadata| {
            metadata.sequence = sequence;
            metadata.cluster = self.cluster;
            metadata.scheduled = Some(self.is_scheduled);
            if let Some(release) = &mut metadata.release {
                release.spec = None;
            }
        };
        let base =
            catalog.backups().rfind(|old| old.metadata.incremental.is_some() && old.metadata.cluster == self.cluster);
        let warning = store.build_on(base, self.reuse_in(catalog), self.encoding);
        let mut made = self.copy_to(store, &name, CapturePurpose::Backup, describe)?;
        made.warnings.extend(warning);

        self.check_shared_data(store, catalog, base, &mut made)?;

        let recorded = self.record_made(store, catalog, &made.entry);
        let remembered = store.local_path().map(|path| self.volumes.remember_mount(path)).transpose();
        if let Some(error) = recorded.err().or(remembered.err().map(Into::into)) {
            made.warnings.push(format!("the backup was not recorded on its host: {}", ErrorText::of(&error)));
        }

        made.warnings.extend(self.vanished_warning(&note, catalog));
        if store.local_path().is_some_and(|path| self.volumes.shares_file_system(self.instance, path)) {
            made.warnings.push(
                "the backup is on the same file system or pool as the volumes, and would be lost with them".to_owned(),
            );
        }
        Ok(made)
    }

    /// Records the damage that a new backup has found, makes sure that it has inherited none, and repairs
    /// the earlier backups.
    fn check_shared_data(
        &self,
        store: &mut dyn BackupStore,
        catalog: &Catalog,
        base: Option<Backup<'_>>,
        made: &mut Made,
    ) -> Result<(), OperationError> {
        let incomplete = self.newly_incomplete(store, catalog, base);
        let has_found_damage = !incomplete.is_empty() || base.is_some_and(|base| store.shares_damage(base));
        if has_found_damage {
            self.record(store, catalog, &incomplete)?;
        }

        // restic reuses damaged data. So may an incremental backup, if the damage was found while it ran.
        let name = &made.entry.name;
        let has_unread_pieces = is_verified(&made.entry) == Some(false);
        if self.is_unverified(store, name) || has_unread_pieces && self.reuse_in(catalog) == Reuse::IfIntact {
            self.read_back(store, name)?;
        }

        if let Err(error) = self.repair_from(store, catalog, &made.entry) {
            made.warnings.push(format!("cannot repair the earlier backups: {}", ErrorText::of(&error).message));
        }
        if has_found_damage {
            let remains = self.history().damaged.contains_key(&catalog.location);
            let state = if remains { "are damaged" } else { "were damaged, and have been repaired" };
            made.warnings.push(format!("earlier backups in {} {state}", catalog.location));
        }
        Ok(())
    }

    /// Returns the backups with missing pieces: the `base`, and any other that is not known to be damaged.
    fn newly_incomplete(
        &self,
        store: &dyn BackupStore,
        catalog: &Catalog,
        base: Option<Backup<'_>>,
    ) -> Vec<BackupVerdict> {
        let known = self.history().damaged.remove(&catalog.location).unwrap_or_default();
        let mut verdicts = Vec::new();
        for entry in catalog.entries().iter().filter(|entry| !self.is_foreign(entry)) {
            if let Ok(backup) = entry.readable()
                && backup.metadata.incremental.is_some()
                && (Some(backup) == base || !known.contains(backup.name))
                && let Some(damage) = store.evident_damage(backup)
            {
                verdicts.push((entry.clone(), Some(damage)));
            }
        }
        verdicts
    }

    /// Records a new backup in the note. `catalog` is from before it.
    fn record_made(
        &self,
        store: &dyn BackupStore,
        catalog: &Catalog,
        made: &CatalogEntry,
    ) -> Result<Note, OperationError> {
        let CatalogEntry { name, sequence, .. } = made;
        self.update_note(|note| {
            // A partial backup has failed, so it neither ends that problem nor postpones the deadline.
            if made.partial().is_none() {
                note.record_backup(self.target, self.now);
            }
            let history = &mut note.backups;
            history.sequence = *sequence;
            if is_verified(made) == Some(true) {
                history.verified.insert(catalog.location.clone(), name.clone());
            }

            if let Some(kind) = self.target {
                let scope = self.scope_of(store);
                if let Some((previous, _)) = latest_elsewhere(history, kind, &scope, catalog.entries()) {
                    history.left_in.entry(kind).or_default().insert(previous);
                }
                history.left_in.entry(kind).and_modify(|scopes| _ = scopes.remove(&scope));
                history.made_in.insert(kind, scope);
                let latest = history.latest.entry(kind).or_default();
                latest.record_backup(name, *sequence, |earlier| catalog.get(earlier).is_some());
            }

            history.retain(&catalog.location, |known| known == name || catalog.get(known).is_some());
            if store.deduplicates() {
                history.forget_other_repositories(&catalog.location);
            }
            if !self.is_target_damaged {
                let own = catalog.entries().iter().filter(|entry| !self.is_foreign(entry));
                history.end_suspicion(&catalog.location, own.map(|entry| &entry.name));
            }
        })
    }

    fn vanished_warning(&self, note: &Note, catalog: &Catalog) -> Option<String> {
        let kind = self.target?;
        if note.backups.vanished.contains(&kind) {
            return Some(format!("the earlier backups have vanished from {}", catalog.location));
        }
        let previous = note.backups.vanished_latest(kind)?;
        Some(format!("the previous backup, {previous}, has vanished from {}", catalog.location))
    }

    fn reuse_in(&self, catalog: &Catalog) -> Reuse {
        let has_damage = self.is_target_damaged || self.history().damaged.contains_key(&catalog.location);
        if has_damage { Reuse::IfIntact } else { Reuse::IfUnchanged }
    }

    /// Refuses a backup of volumes that were restored on another host, which would otherwise become the latest.
    fn ensure_not_superseded(&self, catalog: &Catalog, note: &Note) -> Result<(), OperationError> {
        let is_successor = |backup: &Backup<'_>| {
            let BackupMetadata { node, sequence, .. } = backup.metadata;
            node != self.node && *sequence > note.backups.sequence && self.continues(backup.metadata, note)
        };
        match catalog.backups().rfind(is_successor) {
            Some(later) if !self.guest.is_home() => Err(OperationError::Superseded(later.metadata.node.clone())),
            _ => Ok(()),
        }
    }
}

/// Returns whether all data of an incremental backup was read back when it was made, or `None` for another kind.
fn is_verified(entry: &CatalogEntry) -> Option<bool> {
    Some(entry.metadata.as_ref().ok()?.incremental.as_ref()?.verified)
}
