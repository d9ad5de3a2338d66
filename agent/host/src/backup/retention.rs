//! Decides which of an instance's backups stay, and removes the others.
//!
//! Only backups of this cluster are removed, and one that has been read back always stays. Manual and scheduled backups
//! are counted apart, and each kind removes only its own.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;

use blixard_sys::ErrorText;

use super::catalog::{Backup, BackupMetadata, Catalog};
use super::error::OperationError;
use super::operation::Operation;
use super::restore_points::retention::daily;
use super::targets::BackupStore;
use crate::volumes::VolumesError;
use crate::volumes::backup_history::{BackupFailure, BackupHistory};
use crate::volumes::note::VolumeId;
use crate::volumes::progress::VolumeStep;

impl Operation<'_> {
    /// Removes all but the latest `keep` good backups, and returns how many that were. Needs no lock.
    ///
    /// # Errors
    /// Some surplus remains. If the error has an [`OperationError::obstacle`], a later attempt may succeed.
    pub fn apply_retention(&self, store: &mut dyn BackupStore, keep: NonZeroUsize) -> Result<usize, OperationError> {
        self.progress.begin(VolumeStep::Pruning, 0);
        let catalog = store.open_for_writing(self.progress)?;
        let surplus = self.surplus(store, &catalog, keep)?;
        if !surplus.is_empty() && self.volumes.instances_with_staged().contains(self.instance) {
            // A restore may be reading one of them.
            return Err(VolumesError::Busy { instance: self.instance.clone() }.into());
        }
        let entries: Vec<_> = surplus.iter().filter_map(|name| catalog.get(name)).collect();
        store.remove(&entries, self.progress)?;
        let remains = |name: &String| catalog.get(name).is_some() && !surplus.contains(name);
        self.update_history(|history| history.retain(&catalog.location, remains))?;
        Ok(surplus.len())
    }

    /// Remembers why retention fails in the configured target, or that it no longer does.
    ///
    /// # Errors
    /// The note cannot be written.
    pub fn record_retention(&self, error: Option<&OperationError>) -> Result<(), OperationError> {
        let Some(kind) = self.target else { return Ok(()) };
        self.update_history(|history| {
            history.retention_failures.remove(&kind);
            if let Some(ErrorText { message, hint }) = error.map(|error| ErrorText::of(error)) {
                history.retention_failures.insert(kind, BackupFailure { message, hint });
            }
        })
    }

    /// Returns whether a backup among `all` counts together with those that this operation makes.
    ///
    /// One of release 0.5.0 counts as scheduled if a schedule uses the target, and is then not displaced by manual ones.
    fn is_of_own_kind(&self, backup: &BackupMetadata, all: &Catalog) -> bool {
        let has_schedule =
            || self.target.is_some() || all.backups().any(|other| other.metadata.scheduled == Some(true));
        backup.scheduled.unwrap_or_else(has_schedule) == self.is_scheduled
    }

    /// Returns the names of the backups to remove. May read backups to confirm that those that stay are intact.
    fn surplus(
        &self,
        store: &dyn BackupStore,
        all: &Catalog,
        keep: NonZeroUsize,
    ) -> Result<Vec<String>, OperationError> {
        let note = self.volumes.read_note(&self.instance.to_string()).unwrap_or_default();
        let history = &note.backups;
        let own = all.filtered(|metadata| self.owns(metadata, &note));

        // The earlier backups may have the only copies of a volume that is missing now.
        if own.entries().last().is_some_and(|entry| entry.partial().is_some()) {
            return Ok(Vec::new());
        }

        // No damaged, unverified or partial backup counts towards `keep`.
        let damaged = known_damaged(history, store, &own);
        let mut doubtful = damaged.clone();
        for backup in own.backups() {
            if backup.metadata.is_partial() || self.is_unverified_in(history, store, backup.name) {
                doubtful.insert(backup.name.to_owned());
            }
        }

        // Nothing is removed without a good backup of the current volumes.
        let current_ids = note.ids();
        let candidates: Vec<_> = own
            .backups()
            .filter(|backup| !backup.metadata.volume_ids().is_disjoint(&current_ids) && !damaged.contains(backup.name))
            .collect();
        let of_kind = own.filtered(|metadata| self.is_of_own_kind(metadata, &own));
        let is_good = |backup: &&Backup<'_>| !doubtful.contains(backup.name) && of_kind.get(backup.name).is_some();
        let Some(&latest) = candidates.iter().rfind(is_good) else {
            return Ok(Vec::new());
        };
        let is_incremental = latest.metadata.incremental.is_some();
        let shares_data = is_incremental || store.deduplicates();

        let mut failure = None;
        let mut surplus = of_kind.surplus(latest, keep.get(), &doubtful, |backup, image| {
            let Err(error) = store.read(backup, image, None, self.progress) else { return true };
            failure = Some(self.record_damage(store, backup, &error).err().unwrap_or(error));
            false
        });
        // Backups that share data also share damage, so the others may be broken too. Remove none of them.
        if shares_data && let Some(error) = failure {
            return Err(error);
        }

        // A later backup that has not been read yet may be the best one, so it stays unless it is known to be damaged.
        surplus.retain(|name| {
            let is_earlier = own.get(name).is_some_and(|entry| entry.sequence <= latest.metadata.sequence);
            is_earlier || damaged.contains(name)
        });
        // A schedule that runs more than once a day still reaches back `keep` days.
        if self.is_scheduled {
            let good: Vec<_> = of_kind.backups().filter(|backup| !doubtful.contains(backup.name)).collect();
            let daily = daily(&good, keep.get());
            surplus.retain(|name| !daily.iter().any(|backup| backup.name == name));
        }
        // The verified backup stays too. Keeping it costs only the changes since, while replacing it would mean reading
        // all of the latest.
        if is_incremental
            && let Some(verified) = history.verified.get(&own.location)
            && !damaged.contains(verified)
        {
            surplus.retain(|name| name != verified);
        }
        if !surplus.is_empty() {
            let kept = store.kept_by_policy(&candidates, self.progress)?;
            surplus.retain(|name| !kept.contains(name));
        }
        // A partial backup must not take the place of a complete one as the backup of its week or month.
        if !surplus.is_empty() && candidates.iter().any(|backup| backup.metadata.is_partial()) {
            let complete: Vec<_> = candidates.iter().copied().filter(|backup| !backup.metadata.is_partial()).collect();
            let kept = store.kept_by_policy(&complete, self.progress)?;
            surplus.retain(|name| !kept.contains(name));
        }

        // Backups that share data also share damage, so one of those that stay must be read back before any removal.
        doubtful.extend(surplus.iter().cloned());
        if !surplus.is_empty() && shares_data && !is_covered(history, &own, latest, &doubtful) {
            self.read_back(store, latest.name)?;
            self.progress.begin(VolumeStep::Pruning, 0);
        }
        Ok(surplus)
    }
}

/// Returns the names of the backups that have failed verification, or whose damage is evident without reading them.
fn known_damaged(history: &BackupHistory, store: &dyn BackupStore, catalog: &Catalog) -> BTreeSet<String> {
    let mut damaged = history.damaged.get(&catalog.location).cloned().unwrap_or_default();
    for backup in catalog.backups() {
        if store.evident_damage(backup).is_some() {
            damaged.insert(backup.name.to_owned());
        }
    }
    damaged
}

/// Returns whether a backup that has been read back, and is not `excluded`, has all volumes of the `latest`.
fn is_covered(history: &BackupHistory, catalog: &Catalog, latest: Backup<'_>, excluded: &BTreeSet<String>) -> bool {
    let name = history.verified.get(&catalog.location).filter(|name| !excluded.contains(*name));
    let verified = name.and_then(|name| catalog.get(name)?.readable().ok());
    verified.is_some_and(|kept| kept.metadata.volume_ids().is_superset(&latest.metadata.volume_ids()))
}

impl Catalog {
    /// Returns the backups that retention removes after `made`, which has been verified.
    ///
    /// Only backups that share a volume with `made` are considered. Of these, the latest `keep` that are not `damaged`
    /// stay. So does one with any other volume, unless `is_intact` confirms that image in a backup that stays.
    pub(super) fn surplus(
        &self,
        made: Backup<'_>,
        keep: usize,
        damaged: &BTreeSet<String>,
        mut is_intact: impl FnMut(Backup<'_>, &str) -> bool,
    ) -> Vec<String> {
        let current_ids = made.metadata.volume_ids();
        let mut kept = Kept { backups: vec![made], confirmed_ids: current_ids.clone() };
        let mut surplus = Vec::new();

        for backup in self.backups().rev() {
            if backup.name == made.name || backup.metadata.volume_ids().is_disjoint(&current_ids) {
                continue;
            }
            if kept.backups.len() >= keep && kept.confirm_volumes_of(backup, &mut is_intact) {
                surplus.push(backup.name.to_owned());
            } else if !damaged.contains(backup.name) {
                kept.backups.push(backup);
            }
        }

        surplus.reverse();
        surplus
    }
}

/// The good backups that retention has so far decided to keep.
struct Kept<'a> {
    backups: Vec<Backup<'a>>,
    /// The volumes that are known to be intact in one of `backups`, and so need not be read again.
    confirmed_ids: BTreeSet<VolumeId>,
}

impl Kept<'_> {
    /// Returns whether each volume of `backup` has an intact copy in a kept backup.
    fn confirm_volumes_of(&mut self, backup: Backup<'_>, is_intact: &mut dyn FnMut(Backup<'_>, &str) -> bool) -> bool {
        for id in backup.metadata.volume_ids() {
            if !self.confirmed_ids.contains(&id) && !self.has_intact_copy(&id, is_intact) {
                return false;
            }
            self.confirmed_ids.insert(id);
        }
        true
    }

    /// Checks the kept copies of a volume until one is intact.
    fn has_intact_copy(&self, id: &VolumeId, is_intact: &mut dyn FnMut(Backup<'_>, &str) -> bool) -> bool {
        for backup in &self.backups {
            for image in backup.metadata.images.keys() {
                if backup.metadata.id_of(image) == *id && is_intact(*backup, image) {
                    return true;
                }
            }
        }
        false
    }
}
