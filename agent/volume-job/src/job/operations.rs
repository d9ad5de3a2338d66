//! Carries out a job's operation, and describes its outcome.

use std::path::Path;
use std::time::Duration;

use blixard_daemon::config::Config;
use blixard_daemon::history;
use blixard_host::backup::catalog::{Backup, BackupMetadata, Catalog, CatalogEntry};
use blixard_host::backup::error::OperationError;
use blixard_host::backup::guest::{GuestControl as _, RunState};
use blixard_host::backup::operation::Operation;
use blixard_host::backup::verify::BackupVerdict;
use blixard_host::run_dir::{self, InstalledVm};
use blixard_host::runner::Runner;
use blixard_host::shared_storage::SharedStorage;
use blixard_host::shell::word;
use blixard_model::types::StorePath;
use blixard_proto::api as proto;
use blixard_proto::state::{BackupTrigger, VolumeOperation};

use super::backups::{OpenTarget, partial_warning};
use super::{BRIEF_WAIT, JobError, JobOutcome, VolumeJobRun};
use crate::UpdateSnapshot;

/// Returns whether an operation needs exclusive use of the volumes, and may leave something behind if it is killed.
pub fn needs_lock(operation: VolumeOperation) -> bool {
    let only_uses_backups = matches!(operation, VolumeOperation::Verify | VolumeOperation::Forget);
    !(only_uses_backups
        || operation.is_listing()
        || operation.is_trial()
        || operation == VolumeOperation::VerifyStandby)
}

/// Returns whether `directory` is the one that this host's scheduled backups go to.
pub fn is_configured(config: &Config, directory: &Path) -> bool {
    let is_same =
        |configured: &Path| configured.canonicalize().is_ok_and(|real| directory.canonicalize().ok() == Some(real));
    config.backups.directory.as_deref().is_some_and(|configured| configured == directory || is_same(configured))
}

impl VolumeJobRun {
    pub(super) fn perform(&self) -> Result<JobOutcome, JobError> {
        let kind = self.spec.operation().ok_or(JobError::Unsupported)?;
        if let Some(occasion) = self.local.point {
            return self.take_restore_point(occasion);
        }
        if matches!(kind, VolumeOperation::Backup | VolumeOperation::Snapshot)
            && let Ok(Some(installed)) = run_dir::read::<InstalledVm>(&self.run_dir.vm(&self.instance))
        {
            self.ensure_not_shared(installed.unit.runner.as_str())?;
        }
        let is_for_rollback = self.local.update == Some(UpdateSnapshot::Final);
        // A stopped VM must not wait for a long backup, or for the restore that restarts it. Reading is safe meanwhile.
        let is_starting = is_for_rollback && self.state() == RunState::Stopped;
        // Nobody would repeat an unattended job, so it waits its turn.
        let limit = if is_for_rollback { Duration::MAX } else { BRIEF_WAIT };
        let locks_itself = kind == VolumeOperation::Backup || self.local.update == Some(UpdateSnapshot::Base);
        let locks_now = needs_lock(kind) && !is_starting && !locks_itself;
        let _lock = if locks_now { Some(self.lock_volumes(limit)?) } else { None };

        match kind {
            VolumeOperation::Backup => self.back_up(),
            VolumeOperation::Restore => self.restore(&self.target()?, "backup"),
            VolumeOperation::PlanRestore => self.plan_restore(self.target()?),
            VolumeOperation::Forget => self.forget(),
            VolumeOperation::Verify => self.verify(),
            VolumeOperation::VerifyStandby => self.verify_standby(),
            VolumeOperation::ListBackups => self.list(&self.target()?),
            // A migration has the lock until the volumes have left.
            VolumeOperation::Snapshot => self.snapshot().or_else(|error| self.explain_by_move(error)),
            VolumeOperation::ListSnapshots => self.list_snapshots(),
            VolumeOperation::DeleteSnapshot => self.delete_snapshot(),
            VolumeOperation::DeleteCopy => self.delete_copy(),
            VolumeOperation::RestoreCopy => self.restore_copy(),
            VolumeOperation::PlanRestoreCopy => self.plan_restore_copy(),
            VolumeOperation::Reseed => self.reseed(),
            VolumeOperation::PlanReseed => self.plan_reseed(),
            VolumeOperation::Rollback if self.spec.with_release => self.roll_back_with_release(),
            VolumeOperation::Rollback => self.restore(&self.rollback_source()?.0, "snapshot"),
            VolumeOperation::PlanRollback => self.plan_rollback(),
            VolumeOperation::UndoUpdate => self.undo_update(),
            VolumeOperation::PlanUndoUpdate => self.plan_undo_update(),
            VolumeOperation::Try
            | VolumeOperation::TrySnapshot
            | VolumeOperation::TryBackup
            | VolumeOperation::Rehearse => self.run_trial(kind),
            VolumeOperation::BootBackup => {
                self.run_trial(kind).inspect_err(|error| self.forget_boot_test_if_untestable(error))
            }
            VolumeOperation::Initialize | VolumeOperation::Prune | VolumeOperation::RecordDamage => {
                Err(JobError::Unsupported)
            }
        }
    }

    /// Replaces the error of a job that has found no volumes because they have moved.
    fn explain_by_move(&self, error: JobError) -> Result<JobOutcome, JobError> {
        if matches!(error, JobError::Operation(OperationError::NoVolumes(_)))
            && let Err(moved @ JobError::Moved { .. }) = self.ensure_not_moved()
        {
            return Err(moved);
        }
        Err(error)
    }

    /// Fails if `runner` has its volumes on shared storage. Any local images are then leftovers that it does not use.
    pub(super) fn ensure_not_shared(&self, runner: &str) -> Result<(), JobError> {
        let Ok(Some(storage)) = SharedStorage::of_runner(&Runner::new(runner)) else { return Ok(()) };
        Err(JobError::SharedStorage { instance: self.instance.clone(), mount_point: word(storage.mount_point) })
    }

    /// Returns the name of the requested backup or snapshot.
    pub(super) fn name(&self) -> Option<&str> {
        Some(self.spec.name.as_str()).filter(|name| !name.is_empty())
    }

    /// Returns the backup or snapshot with the requested name, or else the latest up to the requested time, if any.
    pub(super) fn choose<'c>(&self, operation: &Operation<'_>, catalog: &'c Catalog) -> Result<Backup<'c>, JobError> {
        let until = self.spec.until;
        if until == 0 || catalog.get(&self.spec.name).is_some() {
            return Ok(operation.choose(catalog, self.name())?);
        }
        let earlier = catalog.filtered(|metadata| (1..=until).contains(&metadata.created_at.0));
        if earlier.entries().is_empty() {
            return Err(JobError::NoneUntil { location: catalog.location.clone(), until });
        }
        Ok(operation.choose(catalog, Some(operation.choose(&earlier, None)?.name))?)
    }

    /// Returns the runner that a rollback of the VM would give the instance.
    pub(super) fn rollback_runner(&self) -> Result<Option<StorePath>, JobError> {
        Ok(self.cluster.volumes(&self.instance)?.iter().find_map(|volumes| volumes.rollback_runner.parse().ok()))
    }

    fn list(&self, target: &OpenTarget<'_>) -> Result<JobOutcome, JobError> {
        let listed = target.operation.list(&*target.store);
        let mut warnings = self.warn_of_backups_elsewhere(target, listed.iter().flatten().map(|(entry, _)| entry))?;
        let verdicts = listed?;
        warnings.extend(self.mount_warning(&*target.store));
        warnings.extend(verdicts.iter().filter_map(|(entry, _)| partial_warning(entry)));
        let backups = self.describe(target, verdicts);
        if target.operation.target.is_some() && !self.volumes.path(&self.instance.to_string()).exists() {
            warnings.push(format!(
                "{} does not have these volumes, so it may not know that a backup is damaged; `blixard volume verify` \
                 reads them",
                self.config.name()
            ));
        }
        Ok(JobOutcome {
            message: self.describe_unlisted_boot_test(target, &backups).unwrap_or_default(),
            warnings,
            backups,
        })
    }

    /// Returns where the backups are that this host cannot list. Also records that, in case the job fails without them.
    pub(super) fn warn_of_backups_elsewhere<'e>(
        &self,
        target: &OpenTarget<'_>,
        listed: impl IntoIterator<Item = &'e CatalogEntry>,
    ) -> Result<Vec<String>, JobError> {
        let warnings = target.operation.backups_elsewhere(&*target.store, listed);
        self.recorder.update(|record| record.job.warnings.clone_from(&warnings))?;
        Ok(warnings)
    }

    /// Returns the backups of `verdicts` as the API reports them.
    pub(super) fn describe(&self, target: &OpenTarget<'_>, verdicts: Vec<BackupVerdict>) -> Vec<proto::VolumeBackup> {
        let OpenTarget { store, operation } = target;
        let history = self.volumes.read_note(&self.source.to_string()).unwrap_or_default().backups;
        let last_test = operation.target.and_then(|kind| history.boot_tests.get(&kind));

        let mut backups = Vec::new();
        for (entry, damage) in verdicts {
            let mut backup = proto::VolumeBackup {
                instance: self.spec.instance.clone(),
                location: store.location_of(&entry.name),
                sequence: entry.sequence,
                unverified: damage.is_none() && operation.is_unverified(&**store, &entry.name),
                damage: damage.unwrap_or_default(),
                name: entry.name,
                ..proto::VolumeBackup::default()
            };

            if let Ok(metadata) = &entry.metadata {
                backup.host = metadata.node.to_string();
                backup.created_at = metadata.created_at.0;
                backup.volumes = describe_volumes(metadata);
                backup.trigger = trigger_of(metadata, operation).map_or_default(|trigger| trigger.to_string());
                backup.is_restore_point = metadata.is_implicit();
                backup.release = metadata.release.as_ref().map(history::recorded);
                if let Some(cluster) = metadata.other_cluster(operation.cluster) {
                    backup.other_cluster = cluster.to_string();
                }
            }

            if let Some(test) = last_test
                && test.backup == backup.name
            {
                let failure = test.failure.clone().unwrap_or_default();
                backup.boot_test = Some(proto::BootTest { at: test.at.0, failure });
            }
            backups.push(backup);
        }
        backups
    }
}

/// Returns what has made a backup or a snapshot of `operation`, if that is known.
fn trigger_of(metadata: &BackupMetadata, operation: &Operation<'_>) -> Option<BackupTrigger> {
    let is_snapshot = operation.cluster.is_none();
    let is_scheduled = if is_snapshot { metadata.is_scheduled_point() } else { metadata.scheduled? };
    Some(match is_scheduled {
        true => BackupTrigger::Schedule,
        false if metadata.is_automatic() => BackupTrigger::Update,
        false => BackupTrigger::Manual,
    })
}

/// Returns the volumes of a backup as the API reports them.
fn describe_volumes(metadata: &BackupMetadata) -> Vec<proto::BackupVolume> {
    let mut volumes = Vec::new();
    for (image, bytes) in &metadata.images {
        let id = metadata.ids.get(image).map_or_default(|id| id.0.clone());
        volumes.push(proto::BackupVolume { image: image.clone(), id, bytes: *bytes });
    }
    volumes
}
