//! Decides which of an instance's backups stay, and removes the others.
//!
//! Only backups of this cluster are removed, and one that has been read back always stays.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;

use blixard_sys::ErrorText;

use super::catalog::{Backup, Catalog};
use super::error::OperationError;
use super::operation::Operation;
use super::targets::Store;
use crate::volumes::VolumesError;
use crate::volumes::backup_history::{BackupHistory, Failure};
use crate::volumes::note::VolumeId;
use crate::volumes::progress::Step;

impl Operation<'_> {
    /// Removes all but the latest `keep` good backups, and returns how many that were. Needs no lock.
    ///
    /// # Errors
    /// Some surplus remains. If the error has an [`OperationError::obstacle`], a later attempt may succeed.
    pub fn apply_retention(&self, store: &mut dyn Store, keep: NonZeroUsize) -> Result<usize, OperationError> {
        self.progress.begin(Step::Pruning, 0);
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
                history.retention_failures.insert(kind, Failure { message, hint });
            }
        })
    }

    fn surplus(&self, store: &dyn Store, all: &Catalog, keep: NonZeroUsize) -> Result<Vec<String>, OperationError> {
        let note = self.volumes.read_note(&self.instance.to_string()).unwrap_or_default();
        let own = all.filtered(|metadata| self.owns(metadata, &note));
        let mut damaged = note.backups.damaged.get(&own.location).cloned().unwrap_or_default();
        let is_broken = |backup: &Backup<'_>| store.evident_damage(*backup).is_some();
        damaged.extend(own.backups().filter(is_broken).map(|backup| backup.name.to_owned()));
        let is_unverified = |backup: &Backup<'_>| self.is_unverified_in(&note.backups, store, backup.name);
        let mut doubtful = damaged.clone();
        doubtful.extend(own.backups().filter(is_unverified).map(|backup| backup.name.to_owned()));
        let is_current = |backup: &Backup<'_>| !backup.metadata.volume_ids().is_disjoint(&note.ids());
        let Some(latest) = own.backups().rfind(|backup| is_current(backup) && !doubtful.contains(backup.name)) else {
            return Ok(Vec::new());
        };
        let is_incremental = latest.metadata.incremental.is_some();
        let shares_data = is_incremental || store.deduplicates();
        let mut failure = None;
        let is_intact = |backup: Backup<'_>, image: &str| match store.read(backup, image, None, self.progress) {
            Ok(_) => true,
            Err(error) => {
                failure = Some(self.record_damage(store, backup, &error).err().unwrap_or(error));
                false
            }
        };
        let mut surplus = own.surplus(latest, keep.get(), &doubtful, is_intact);
        // What was known about the other backups no longer holds.
        if let Some(error) = failure.filter(|_| shares_data) {
            return Err(error);
        }
        // A later backup that has not been read yet may be the best one.
        let is_earlier = |name: &str| own.get(name).is_some_and(|entry| entry.sequence <= latest.metadata.sequence);
        surplus.retain(|name| is_earlier(name) || damaged.contains(name));
        if is_incremental {
            // Keeping it costs only the changes since. Replacing it would mean reading all of the latest.
            let verified = note.backups.verified.get(&own.location);
            surplus.retain(|name| Some(name) != verified || damaged.contains(name));
        }
        if !surplus.is_empty() {
            let candidates: Vec<_> =
                own.backups().filter(|backup| is_current(backup) && !damaged.contains(backup.name)).collect();
            let kept = store.kept_by_policy(&candidates, self.progress)?;
            surplus.retain(|name| !kept.contains(name));
        }
        doubtful.extend(surplus.iter().cloned());
        // Backups that share their data share their damage.
        if !surplus.is_empty() && shares_data && !is_covered(&note.backups, &own, latest, &doubtful) {
            self.read_back(store, latest.name)?;
            self.progress.begin(Step::Pruning, 0);
        }
        Ok(surplus)
    }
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
        let mut safe = made.metadata.volume_ids();
        let current = made.metadata.volume_ids();
        let mut good = vec![made];
        let mut surplus = Vec::new();
        let is_related =
            |backup: &Backup<'_>| backup.name != made.name && !backup.metadata.volume_ids().is_disjoint(&current);
        for backup in self.backups().rev().filter(is_related) {
            let mut has_other_copy = |id: VolumeId| {
                let mut copies =
                    good.iter().flat_map(|kept| kept.metadata.images.keys().map(move |image| (*kept, image)));
                let is_safe = safe.contains(&id)
                    || copies.any(|(kept, image)| kept.metadata.id_of(image) == id && is_intact(kept, image));
                safe.extend(is_safe.then_some(id));
                is_safe
            };
            if good.len() >= keep && backup.metadata.volume_ids().into_iter().all(&mut has_other_copy) {
                surplus.push(backup.name.to_owned());
            } else if !damaged.contains(backup.name) {
                good.push(backup);
            }
        }
        surplus.reverse();
        surplus
    }
}
