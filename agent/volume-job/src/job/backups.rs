//! The jobs that make backups, verify them, and remove the surplus.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use blixard_daemon::config::Backups;
use blixard_host::backup::catalog::{Catalog, CatalogEntry};
use blixard_host::backup::create::BackupOptions;
use blixard_host::backup::error::{OperationError, REPAIR_HINT};
use blixard_host::backup::operation::{Made, Operation};
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_host::backup::targets::restic::Repository;
use blixard_host::backup::targets::restic::client::ResticClient;
use blixard_host::backup::targets::{BackupStore, PieceEncoding};
use blixard_host::backup::verify::{BackupSelection, BackupVerdict};
use blixard_host::volumes::backup_history::TargetKind;
use blixard_host::volumes::mounts::MountCheck;
use blixard_host::volumes::progress::VolumeStep;
use blixard_model::types::Timestamp;
use blixard_proto::api as proto;
use blixard_proto::state::VolumeOperation;
use blixard_sys::amounts::count;
use blixard_sys::{ErrorText, wall_clock};

use super::repository::RepositoryJob;
use super::waiting::{LOCK_TIMEOUT, when_unobstructed};
use super::{BRIEF_WAIT, JobError, JobOutcome, VolumeJobRun};
use crate::LocalOptions;

/// A store, and the operation that works on it.
pub struct OpenTarget<'a> {
    pub store: Box<dyn BackupStore + 'a>,
    pub operation: Operation<'a>,
}

impl VolumeJobRun {
    /// Returns the backups of the requested instance, which is not the job's instance with `--as`.
    pub(super) fn target(&self) -> Result<OpenTarget<'_>, JobError> {
        let backups = &self.config.backups;
        let kind = TargetKind::from_name(&self.spec.target);
        let overview = self.cluster.overview()?;
        let encoding = PieceEncoding::at(overview.level);
        let is_incremental = backups.incremental.unwrap_or(encoding == PieceEncoding::Compressed);
        let store: Box<dyn BackupStore> = match (&self.local.directory, kind, &backups.directory, &backups.restic) {
            // The host remembers damage by the target's path, so each target must have only one.
            (_, Some(TargetKind::Directory), Some(path), _) if is_incremental => {
                Box::new(DirectoryStore::incremental(path, &self.source))
            }
            (_, Some(TargetKind::Directory), Some(path), _) => Box::new(DirectoryStore::backups(path, &self.source)),
            (Some(path), ..) => {
                let path: PathBuf = std::path::absolute(path).as_ref().unwrap_or(path).components().collect();
                Box::new(DirectoryStore::backups(&path, &self.source))
            }
            (None, Some(TargetKind::Restic), _, Some(settings)) => Box::new(Repository::new(
                ResticClient { settings, node: self.config.name(), cluster: overview.id },
                &self.source,
            )),
            _ => return Err(JobError::Unsupported),
        };

        let location = store.location();
        let is_target_damaged = if store.deduplicates() {
            overview.reports_damage_in(&location) || self.volumes.may_inherit_damage(&self.source, &location)
        } else {
            // Instances share no pieces, so the damage of another one must not make this one read its whole volumes.
            overview.reports_damage_of(&self.source, &location)
        };
        let operation =
            Operation { cluster: Some(overview.id), target: kind, is_target_damaged, encoding, ..self.operation() };
        Ok(OpenTarget { store, operation })
    }

    /// Returns a warning if a store's file system is not mounted. A restore must remain possible even then.
    pub(super) fn mount_warning(&self, store: &dyn BackupStore) -> Option<String> {
        let error = self
            .volumes
            .check_mounts(store.local_path()?, self.config.backups.mount_point.as_deref(), MountCheck::All)
            .err()?;
        Some(ErrorText::of(&error).message)
    }

    /// Locks the volumes only while it reads them.
    pub(super) fn attempt_backup(&self) -> Result<(OpenTarget<'_>, Made), JobError> {
        let mut target = self.target()?;
        let catalog = self.open(&mut target)?;
        // Nobody would repeat an unattended job, so it waits its turn.
        let _lock = self.lock_volumes(if target.operation.target.is_some() { Duration::MAX } else { BRIEF_WAIT })?;
        self.progress.begin(VolumeStep::Preparing, 0);
        target.operation.now = Timestamp(wall_clock::now());
        let made = target.operation.back_up(&mut *target.store, &catalog)?;
        Ok((target, made))
    }

    pub(super) fn back_up(&self) -> Result<JobOutcome, JobError> {
        if self.operation().excludes_everything() {
            self.operation().skip_backup()?;
            let message = format!("{}: all volumes are excluded from backups", self.instance);
            return Ok(JobOutcome { message, ..JobOutcome::default() });
        }
        let (mut target, Made { entry, mut warnings }) = self.back_up_with_retries()?;
        let mut location = target.store.location_of(&entry.name);
        if !location.ends_with(&entry.name) {
            location = format!("{location} as {}", entry.name);
        }
        if let Some(metadata) = entry.partial() {
            self.recorder.update(|record| record.job.warnings = warnings)?;
            let lacking = metadata.describe_lacking();
            return Err(JobError::PartialBackup { instance: self.instance.clone(), lacking, location });
        }

        warnings.extend(self.try_retention(&mut target));
        let directory = self.volumes.path(&self.instance.to_string());
        let mut excluded = target.operation.excluded.to_vec();
        excluded.retain(|image| directory.join(image).exists());
        let without = match excluded.as_slice() {
            [] => String::new(),
            images => format!(", without {}", images.join(", ")),
        };
        let message = format!("{} was backed up to {location}{without}", self.instance);
        Ok(JobOutcome { message, warnings, backups: self.describe(&target, vec![(entry, None)]) })
    }

    /// Gets a target ready for a backup, and returns its catalog. Has a missing repository created, if that is
    /// configured.
    fn open(&self, target: &mut OpenTarget<'_>) -> Result<Catalog, JobError> {
        let backups = &self.config.backups;
        let configured = target.operation.target;
        let options = self.backup_options(configured);
        let limit = if configured.is_some() { LOCK_TIMEOUT } else { BRIEF_WAIT };

        let mut open =
            || when_unobstructed(limit, &self.progress, || target.operation.open_target(&mut *target.store, options));
        let mut opened = open();

        let may_create =
            configured == Some(TargetKind::Restic) && backups.restic.as_ref().is_some_and(|own| own.initialize);
        if may_create && opened.as_ref().is_err_and(OperationError::is_missing_target) {
            let repository = RepositoryJob { config: &self.config, cluster: &self.cluster, progress: &self.progress };
            repository.ensure_initialized(|| {
                opened = open();
                !opened.as_ref().is_err_and(OperationError::is_missing_target)
            })?;
        }
        Ok(opened?)
    }

    /// Returns the options for a backup to a `configured` target, or else to a directory from the command line.
    fn backup_options(&self, configured: Option<TargetKind>) -> BackupOptions<'_> {
        let backups = &self.config.backups;
        // For a configured target, the schedule replaces a deadline from the command line, unless this job requests
        // another interval. Zero removes that deadline.
        let next_within = match self.local.next_within {
            requested if configured.is_none() => requested,
            Some(within) if within != backups.schedule().interval => Some(within),
            _ => Some(Duration::ZERO),
        };
        BackupOptions {
            next_within,
            mount_point: backups.mount_point.as_deref(),
            allow_unmounted: self.spec.allow_unmounted,
        }
    }

    /// Returns the number of backups to keep, or `None` to keep all.
    pub(super) fn keep(&self) -> Option<NonZeroUsize> {
        backups_to_keep(&self.config.backups, &self.spec, &self.local)
    }

    /// Applies retention without waiting. If the target is busy, leaves that to a job of its own. Returns any warning.
    fn try_retention(&self, target: &mut OpenTarget<'_>) -> Option<String> {
        let error = self.keep().and_then(|keep| target.operation.apply_retention(&mut *target.store, keep).err());

        // Only restic gets such a job. A directory would stay locked during the wait, and is busy only while a restore
        // reads it.
        if target.operation.target == Some(TargetKind::Restic)
            && let Some(obstacle) = error.as_ref().and_then(OperationError::obstacle)
        {
            let later = proto::VolumeJobSpec { operation: VolumeOperation::Forget.to_string(), ..self.spec.clone() };
            if let Ok(job) = self.cluster.start_job(self.config.name().as_str(), later) {
                return Some(format!("job {} removes the old backups later, because of {obstacle}", job.id));
            }
        }

        let recorded = target.operation.record_retention(error.as_ref());
        let error = error.or(recorded.err())?;
        Some(format!("old backups were not removed: {}", ErrorText::of(&error)))
    }

    /// Applies the retention that a backup had to leave.
    pub(super) fn forget(&self) -> Result<JobOutcome, JobError> {
        let keep = self.keep().ok_or(JobError::Unsupported)?;
        let mut target = self.target()?;
        let attempt = || target.operation.apply_retention(&mut *target.store, keep);
        let removed = when_unobstructed(LOCK_TIMEOUT, &self.progress, attempt);
        if !matches!(removed, Err(OperationError::Cancelled(_))) {
            target.operation.record_retention(removed.as_ref().err())?;
        }
        Ok(JobOutcome {
            message: format!("{}: removed {}", self.instance, count(removed?, "backup")),
            ..JobOutcome::default()
        })
    }

    pub(super) fn verify(&self) -> Result<JobOutcome, JobError> {
        let target = self.target()?;
        let unnamed = if self.spec.latest_only { BackupSelection::Latest } else { BackupSelection::All };
        let catalog = if self.spec.until == 0 { None } else { Some(target.store.catalog(&self.progress)?) };
        let name = match &catalog {
            Some(catalog) => Some(self.choose(&target.operation, catalog)?.name),
            None => self.name(),
        };
        let verdicts = target.operation.verify(&*target.store, name.map_or(unnamed, BackupSelection::Named))?;
        let old = verdicts
            .iter()
            .filter(|(entry, _)| entry.readable().is_ok_and(|backup| backup.metadata.sequence == 0))
            .count();
        let unchecked =
            format!("only the sizes of {} from a release without checksums were checked", count(old, "backup"));
        let mut warnings = Vec::from_iter(self.mount_warning(&*target.store));
        warnings.extend((old > 0).then_some(unchecked));
        warnings.extend(verdicts.iter().filter_map(|(entry, _)| partial_warning(entry)));
        let damage = |(entry, damage): &BackupVerdict| Some(format!("{} ({})", entry.name, damage.as_ref()?));
        let damaged: Vec<_> = verdicts.iter().filter_map(damage).collect();
        let message = match count(verdicts.len(), "backup") {
            all if damaged.is_empty() => format!("{}: verified {all}", self.instance),
            all => format!("{}: {} of {all} damaged: {}", self.instance, damaged.len(), damaged.join(", ")),
        };
        if !damaged.is_empty() && target.store.deduplicates() {
            self.recorder.update(|record| REPAIR_HINT.clone_into(&mut record.job.hint))?;
        }
        Ok(JobOutcome { message, warnings, backups: self.describe(&target, verdicts) })
    }
}

/// Returns a warning if a backup lacks a volume.
pub(super) fn partial_warning(entry: &CatalogEntry) -> Option<String> {
    Some(format!("{} lacks {}", entry.name, entry.partial()?.describe_lacking()))
}

fn backups_to_keep(backups: &Backups, spec: &proto::VolumeJobSpec, local: &LocalOptions) -> Option<NonZeroUsize> {
    let is_restic = TargetKind::from_name(&spec.target) == Some(TargetKind::Restic);
    if is_restic && backups.restic.as_ref().is_some_and(|restic| !restic.forget) {
        return None;
    }
    // A directory on the command line keeps all backups by default, even if it is the configured one.
    NonZeroUsize::new(spec.keep as usize).or(local.directory.is_none().then_some(backups.keep))
}

#[cfg(test)]
mod tests {
    use blixard_host::backup::targets::restic::settings::ResticSettings;

    use super::*;

    /// Returns how many backups a request for `keep` leaves in `target`. The default is 7.
    fn kept(backups: &Backups, target: TargetKind, keep: u32, local: &LocalOptions) -> Option<usize> {
        let spec = proto::VolumeJobSpec { target: target.as_str().to_owned(), keep, ..<_>::default() };
        backups_to_keep(backups, &spec, local).map(NonZeroUsize::get)
    }

    #[test]
    fn a_directory_on_the_command_line_keeps_all_backups_unless_a_number_is_given() {
        let configured = LocalOptions::default();
        let given = LocalOptions { directory: Some("/backups".into()), ..LocalOptions::default() };
        for (local, keep, expected) in
            [(&configured, 0, Some(7)), (&configured, 2, Some(2)), (&given, 0, None), (&given, 2, Some(2))]
        {
            assert_eq!(kept(&Backups::default(), TargetKind::Directory, keep, local), expected, "{local:?}, {keep}");
        }
    }

    #[test]
    fn a_repository_that_must_not_forget_keeps_all_backups() {
        for (forget, target, expected) in [
            (false, TargetKind::Restic, None),
            (false, TargetKind::Directory, Some(2)),
            (true, TargetKind::Restic, Some(2)),
        ] {
            let mut backups = Backups::default();
            backups.restic = Some(ResticSettings { forget, ..ResticSettings::default() });
            assert_eq!(kept(&backups, target, 2, &LocalOptions::default()), expected, "{target:?}, {forget}");
        }
    }
}
