//! Lists and verifies backups. The host remembers what is wrong with them, whichever operation has found it.
//!
//! Deduplicated backups share their data. So after one is found damaged, none counts as good until it has been read back.
//! Incremental backups in a directory share known pieces, so their damage is recorded for exactly those that have it.

use std::collections::BTreeSet;

use super::catalog::{Backup, Catalog, CatalogEntry};
use super::error::OperationError;
use super::operation::Operation;
use super::targets::BackupStore;
use super::targets::restic::error::ResticError;
use crate::volumes::backup_history::BackupHistory;
use crate::volumes::progress::VolumeStep;

/// The backups to verify.
#[derive(Clone, Copy, Debug)]
pub enum BackupSelection<'a> {
    All,
    Latest,
    Named(&'a str),
}

/// A backup, and why it cannot be restored if that is known.
pub type BackupVerdict = (CatalogEntry, Option<String>);

impl Operation<'_> {
    /// Returns all backups, oldest first, with the damage that is known without reading their images.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn list(&self, store: &dyn BackupStore) -> Result<Vec<BackupVerdict>, OperationError> {
        let catalog = store.catalog(self.progress)?;
        // The name is probably mistyped.
        if self.volumes.read_note(&self.instance.to_string()).is_none() && catalog.entries().is_empty() {
            return Err(catalog.empty().into());
        }
        Ok(catalog.entries().iter().map(|entry| self.known_verdict(store, entry)).collect())
    }

    /// Returns an entry with the damage that is known without reading its images.
    pub fn known_verdict(&self, store: &dyn BackupStore, entry: &CatalogEntry) -> BackupVerdict {
        let has_failed = self.history().damaged.get(&store.location()).is_some_and(|all| all.contains(&entry.name));
        let damage = entry.readable().err().or(has_failed.then_some("it failed verification"));
        (entry.clone(), damage.map(str::to_owned).or_else(|| store.evident_damage(entry.readable().ok()?)))
    }

    /// Returns whether a backup may share the damage of another, and has not been read since that was found.
    pub fn is_unverified(&self, store: &dyn BackupStore, name: &str) -> bool {
        self.is_unverified_in(&self.history(), store, name)
    }

    pub(super) fn is_unverified_in(&self, history: &BackupHistory, store: &dyn BackupStore, name: &str) -> bool {
        let location = store.location();
        let is_suspect = self.is_target_damaged || history.damaged.contains_key(&location);
        store.deduplicates() && history.read_since_damage.get(&location).map_or(is_suspect, |read| !read.contains(name))
    }

    /// Reads backups in full, and returns them with their damage. Needs no lock, so a backup can run meanwhile.
    ///
    /// # Errors
    /// The store cannot be read, or has no such backup.
    pub fn verify(
        &self,
        store: &dyn BackupStore,
        selection: BackupSelection<'_>,
    ) -> Result<Vec<BackupVerdict>, OperationError> {
        let before = self.history();
        let catalog = store.catalog(self.progress);
        self.record_presence(store, &before, &catalog)?;
        if self.target.is_none() && catalog.as_ref().is_err_and(OperationError::is_missing_target) {
            // Nothing else would end the report of a disk that was thrown away.
            self.update_history(|history| history.retain(&store.location(), |_| false))?;
        }
        let catalog = catalog?;
        self.verify_entries(store, &catalog, &self.select(&catalog, selection)?)
    }

    /// Reads a backup that was just made, or that retention relies on.
    pub(super) fn read_back(&self, store: &dyn BackupStore, name: &str) -> Result<(), OperationError> {
        let catalog = store.catalog(self.progress)?;
        match self.verify_entries(store, &catalog, &[catalog.find(name)?])?.pop() {
            Some((entry, Some(reason))) if store.deduplicates() => {
                Err(OperationError::SharesDamage { name: entry.name, reason })
            }
            Some((entry, Some(reason))) => Err(OperationError::DamagedPiece { name: entry.name, reason }),
            _ => Ok(()),
        }
    }

    /// Repairs the damaged backups with the data of `source`. Only a verification then ends the report of their damage.
    pub(super) fn repair_from(
        &self,
        store: &dyn BackupStore,
        catalog: &Catalog,
        source: &CatalogEntry,
    ) -> Result<(), OperationError> {
        let Ok(source) = source.readable() else { return Ok(()) };
        let names = self.history().damaged.remove(&catalog.location).unwrap_or_default();
        let damaged: Vec<_> = names.iter().filter_map(|name| catalog.get(name)).collect();

        let mut is_repaired = false;
        for backup in damaged.iter().filter_map(|entry| entry.readable().ok()) {
            is_repaired |= store.repair(backup, source, self.progress)?;
        }
        if is_repaired {
            self.verify_entries(store, catalog, &damaged)?;
        }
        Ok(())
    }

    /// Remembers the damage that a read of `backup` has failed with, if any.
    pub(super) fn record_damage(
        &self,
        store: &dyn BackupStore,
        backup: Backup<'_>,
        error: &OperationError,
    ) -> Result<(), OperationError> {
        let OperationError::Damaged { reason, .. } = error else {
            return self.record_failed_read(store, backup, error);
        };
        // Retention may have removed the backup while it was read.
        let catalog = store.catalog(self.progress)?;
        let verdict = (catalog.find(backup.name)?.clone(), Some(reason.clone()));
        // A restore may be for another instance.
        Operation { instance: &backup.metadata.instance, ..*self }.record(store, &catalog, &[verdict])
    }

    /// Returns the value of [`BackupHistory::made_in`] for a backup in `store`.
    pub(super) fn scope_of(&self, store: &dyn BackupStore) -> String {
        store.shared_name().unwrap_or_else(|| self.node.to_string())
    }

    /// Remembers whether the backups that were made in the configured target have vanished. `before` is the history
    /// from before the listing, which may lack a backup that was made meanwhile.
    pub(super) fn record_presence(
        &self,
        store: &dyn BackupStore,
        before: &BackupHistory,
        listed: &Result<Catalog, OperationError>,
    ) -> Result<(), OperationError> {
        let Some(kind) = self.target else { return Ok(()) };
        let ids = self.volumes.read_note(&self.instance.to_string()).unwrap_or_default().ids();
        let entries = match listed {
            Ok(catalog) => catalog.entries(),
            Err(error) if error.is_missing_target() => &[],
            Err(_) => return Ok(()),
        };

        // Another cluster's backups of these volumes count too, because a new cluster may have taken over the hosts.
        let mut own = Vec::new();
        for entry in entries {
            if !self.is_foreign(entry)
                || entry.metadata.as_ref().is_ok_and(|metadata| !metadata.volume_ids().is_disjoint(&ids))
            {
                own.push((&entry.name, entry.sequence));
            }
        }

        self.update_history(|history| {
            // The volumes may have come from a host with another disk at the same path. Backups can only have vanished
            // from the target in which they were made.
            let is_same_target = history.made_in.get(&kind) == Some(&self.scope_of(store));
            if !own.is_empty() {
                history.vanished.remove(&kind);
            } else if is_same_target {
                history.vanished.insert(kind);
            }

            if let Some(latest) = history.latest.get_mut(&kind)
                && before.latest.get(&kind) == Some(latest)
            {
                if is_same_target {
                    latest.record_listing(&own);
                } else {
                    latest.vanished = None;
                }
            }
        })
    }

    fn select<'a>(
        &self,
        catalog: &'a Catalog,
        selection: BackupSelection<'_>,
    ) -> Result<Vec<&'a CatalogEntry>, OperationError> {
        let all = catalog.entries().iter();
        Ok(match selection {
            BackupSelection::All => {
                // Another cluster verifies its own, and only it can replace them.
                let has_own = all.clone().any(|entry| entry.metadata.is_ok() && !self.is_foreign(entry));
                all.filter(|entry| !has_own || !self.is_foreign(entry)).collect()
            }
            BackupSelection::Latest => {
                let own = all.clone().rfind(|entry| entry.metadata.is_ok() && !self.is_foreign(entry));
                let latest = own.or_else(|| all.clone().rfind(|entry| entry.metadata.is_ok()));
                // An entry without metadata may be the latest.
                all.filter(|entry| entry.metadata.is_err() || Some(*entry) == latest).collect()
            }
            BackupSelection::Named(name) => vec![catalog.find(name)?],
        })
    }

    fn verify_entries(
        &self,
        store: &dyn BackupStore,
        catalog: &Catalog,
        entries: &[&CatalogEntry],
    ) -> Result<Vec<BackupVerdict>, OperationError> {
        let sizes = entries.iter().filter_map(|entry| Some(entry.readable().ok()?.metadata.total_bytes()));
        self.progress.begin(VolumeStep::Verifying, sizes.fold(0, u64::saturating_add));
        let mut verdicts = Vec::new();
        for entry in entries {
            verdicts.push(((*entry).clone(), self.find_damage(store, entry)?));
        }
        // Backups may have been added and removed in the meantime.
        let catalog = if verdicts.is_empty() { catalog.clone() } else { store.catalog(self.progress)? };
        verdicts.retain(|(entry, _)| catalog.get(&entry.name).is_some());
        self.record(store, &catalog, &verdicts)?;
        if verdicts.is_empty() { Err(catalog.empty().into()) } else { Ok(verdicts) }
    }

    fn find_damage(&self, store: &dyn BackupStore, entry: &CatalogEntry) -> Result<Option<String>, OperationError> {
        let backup = match entry.readable() {
            Ok(backup) => backup,
            Err(reason) => return Ok(Some(reason.to_owned())),
        };
        let mut images = backup.metadata.images.keys();
        match images.try_for_each(|image| store.read(backup, image, None, self.progress).map(drop)) {
            Ok(()) => Ok(None),
            Err(OperationError::Damaged { reason, .. }) => Ok(Some(reason)),
            Err(error) => self.record_failed_read(store, backup, &error).and(Err(error)),
        }
    }

    /// Stops trusting deduplicated backups if restic cannot read one, for a reason that may or may not be damage.
    fn record_failed_read(
        &self,
        store: &dyn BackupStore,
        backup: Backup<'_>,
        error: &OperationError,
    ) -> Result<(), OperationError> {
        let has_note = self.volumes.read_note(&self.instance.to_string()).is_some();
        if !has_note || !matches!(error, OperationError::Restic(ResticError::Failed { .. })) {
            return Ok(());
        }
        self.update_history(|history| {
            _ = history.read_since_damage.entry(store.location()).or_default().remove(backup.name);
        })
    }

    /// Remembers `verdicts`, and which other backups share the damage that the store has found.
    pub(super) fn record(
        &self,
        store: &dyn BackupStore,
        catalog: &Catalog,
        verdicts: &[BackupVerdict],
    ) -> Result<(), OperationError> {
        let mut damaged = BTreeSet::new();
        let mut intact = BTreeSet::new();
        for (entry, damage) in verdicts {
            if damage.is_some() {
                damaged.insert(entry.name.clone());
            } else {
                intact.insert(entry.name.clone());
            }
        }
        for backup in catalog.backups() {
            if store.shares_damage(backup) {
                damaged.insert(backup.name.to_owned());
            }
        }
        intact.retain(|name| !damaged.contains(name));

        // A host without the volumes remembers only damage, because it may be about to restore them.
        if damaged.is_empty() && self.volumes.read_note(&self.instance.to_string()).is_none() {
            return Ok(());
        }

        let latest_intact = verdicts.iter().rfind(|(entry, damage)| damage.is_none() && !self.is_foreign(entry));
        let location = &catalog.location;
        self.update_history(|history| {
            let known_damaged = history.damaged.entry(location.clone()).or_default();
            let has_new_damage = !damaged.is_subset(known_damaged);
            known_damaged.extend(damaged.iter().cloned());

            // Deduplicated backups may share new damage, so their earlier reads no longer show that they are intact.
            if store.deduplicates() && (self.is_target_damaged || !known_damaged.is_empty()) {
                let read = history.read_since_damage.entry(location.clone()).or_default();
                if has_new_damage {
                    read.clear();
                }
            }

            known_damaged.retain(|name| !intact.contains(name));
            if let Some(read) = history.read_since_damage.get_mut(location) {
                read.extend(intact.iter().cloned());
            }
            if let Some((entry, _)) = latest_intact {
                history.verified.insert(location.clone(), entry.name.clone());
            }

            history.retain(location, |name| catalog.get(name).is_some());
        })
    }
}
