//! Carries out a job's operation, and describes its outcome.

use std::num::NonZeroUsize;
use std::path::Path;
use std::time::Duration;

use blixard_core::types::{InstanceId, StorePath};
use blixard_daemon::config::Config;
use blixard_host::run_dir::{self, InstalledVm};
use blixard_host::shared_storage::SharedStorage;
use blixard_host::volumes::backup::BackupOptions;
use blixard_host::volumes::backup_history::TargetKind;
use blixard_host::volumes::catalog::BackupMetadata;
use blixard_host::volumes::declared::word;
use blixard_host::volumes::directory::Directory;
use blixard_host::volumes::guest::{Guest as _, RunState};
use blixard_host::volumes::operation::{Made, Operation};
use blixard_host::volumes::restic::Repository;
use blixard_host::volumes::store::Store;
use blixard_host::volumes::verify::{Selection, Verdict};
use blixard_proto::api as proto;
use blixard_proto::state::VolumeOperation;
use blixard_sys::ErrorText;

use super::{BRIEF_WAIT, Job, JobError, Outcome};
use crate::output::text::count;

/// Returns whether an operation needs exclusive use of the volumes, and may leave something behind if it is killed.
pub fn needs_claim(operation: VolumeOperation) -> bool {
    !matches!(
        operation,
        VolumeOperation::Verify
            | VolumeOperation::VerifyStandby
            | VolumeOperation::ListBackups
            | VolumeOperation::ListSnapshots
    )
}

/// Returns whether `directory` is the one that this host's scheduled backups go to.
pub fn is_configured(config: &Config, directory: &Path) -> bool {
    let is_same =
        |configured: &Path| configured.canonicalize().is_ok_and(|real| directory.canonicalize().ok() == Some(real));
    config.backups.directory.as_deref().is_some_and(|configured| configured == directory || is_same(configured))
}

impl Job {
    pub(super) fn perform(&self) -> Result<Outcome, JobError> {
        let (kind, operation) = (self.spec.operation().ok_or(JobError::Unsupported)?, self.operation());
        if matches!(kind, VolumeOperation::Backup | VolumeOperation::Snapshot)
            && let Ok(Some(installed)) = run_dir::read::<InstalledVm>(&self.run_dir.vm(&self.instance))
        {
            self.ensure_not_shared(installed.unit.runner.as_str())?;
        }
        // Nobody would repeat an unattended job, so it waits its turn.
        let is_unattended = self.local.before_update || kind == VolumeOperation::Backup && !self.spec.target.is_empty();
        // A stopped VM must not wait for a long backup, or for the restore that restarts it. Reading is safe meanwhile.
        let is_starting = self.local.before_update && self.state() == RunState::Stopped;
        let limit = if is_unattended { Duration::MAX } else { BRIEF_WAIT };
        let _claim = (needs_claim(kind) && !is_starting).then(|| self.claim(limit)).transpose()?;
        match kind {
            VolumeOperation::Backup => self.back_up(),
            VolumeOperation::Restore => self.restore(&*self.target()?, "backup"),
            VolumeOperation::Verify => self.verify(),
            VolumeOperation::VerifyStandby => self.verify_standby(),
            VolumeOperation::ListBackups => self.list(&*self.target()?),
            VolumeOperation::Snapshot => self.snapshot(),
            VolumeOperation::ListSnapshots => self.list(&operation.snapshots()),
            VolumeOperation::DeleteSnapshot => {
                operation.delete_snapshot(&self.spec.name)?;
                Ok(Outcome {
                    message: format!("snapshot {} of {} was deleted", self.spec.name, self.instance),
                    ..Outcome::default()
                })
            }
            VolumeOperation::DeleteCopy => self.delete_copy(),
            VolumeOperation::RestoreCopy => self.restore_copy(),
            VolumeOperation::Rollback => self.restore(&operation.snapshots(), "snapshot"),
            VolumeOperation::UndoUpdate => self.undo_update(),
        }
    }

    /// Fails if `runner` has its volumes on shared storage. Any local images are then leftovers that it does not use.
    pub(super) fn ensure_not_shared(&self, runner: &str) -> Result<(), JobError> {
        let Ok(Some(storage)) = SharedStorage::of_runner(Path::new(runner)) else { return Ok(()) };
        Err(JobError::SharedStorage { instance: self.instance.clone(), mount_point: word(storage.mount_point) })
    }

    /// Returns the name of the requested backup or snapshot.
    pub(super) fn name(&self) -> Option<&str> {
        Some(self.spec.name.as_str()).filter(|name| !name.is_empty())
    }

    /// Returns the store with the backups of the requested instance, which is not the job's instance with `--as`.
    fn target(&self) -> Result<Box<dyn Store + '_>, JobError> {
        let (source, backups) =
            (self.spec.instance.parse::<InstanceId>().map_err(|_| JobError::Unsupported)?, &self.config.backups);
        match (&self.local.directory, TargetKind::from_name(&self.spec.target), &backups.directory, &backups.restic) {
            (Some(path), ..) | (None, Some(TargetKind::Directory), Some(path), _) => {
                Ok(Box::new(Directory::backups(path, &source)))
            }
            (None, Some(TargetKind::Restic), _, Some(settings)) => {
                Ok(Box::new(Repository::new(settings, &source, self.config.name())))
            }
            _ => Err(JobError::Unsupported),
        }
    }

    /// Returns a warning if a store's file system is not mounted. A restore must remain possible even then.
    pub(super) fn mount_warning(&self, store: &dyn Store) -> Option<String> {
        let error =
            self.volumes.check_mounts(store.local_path()?, self.config.backups.mount_point.as_deref(), false).err()?;
        Some(ErrorText::of(&error).message)
    }

    fn back_up(&self) -> Result<Outcome, JobError> {
        let (mut store, configured, backups) =
            (self.target()?, TargetKind::from_name(&self.spec.target), &self.config.backups);
        // A directory on the command line keeps all backups by default, even if it is the configured one.
        let default_keep = self.local.directory.is_none().then_some(backups.keep);
        // The configuration replaces a deadline from the command line.
        let own_deadline =
            self.local.next_within.filter(|within| configured.is_none() || *within != backups.schedule().interval);
        let options = BackupOptions {
            keep: NonZeroUsize::new(self.spec.keep as usize).or(default_keep),
            configured,
            next_within: own_deadline.or(configured.map(|_| Duration::ZERO)),
            mount_point: backups.mount_point.as_deref(),
            allow_unmounted: self.spec.allow_unmounted,
        };
        let Made { entry, warnings } = self.operation().back_up(&mut *store, options)?;
        let location = store.location_of(&entry.name);
        let name = if location.ends_with(&entry.name) { String::new() } else { format!(" as {}", entry.name) };
        let message = format!("{} was backed up to {location}{name}", self.instance);
        Ok(Outcome { message, warnings, backups: self.describe(&*store, vec![(entry, None)]) })
    }

    fn snapshot(&self) -> Result<Outcome, JobError> {
        let operation = self.operation();
        let Made { entry, warnings } = if self.local.before_update {
            // The snapshot must not depend on a quorum.
            operation.snapshot_before_update(self.rollback_runner().ok().flatten().as_ref())?
        } else {
            operation.snapshot(self.name())?
        };
        let message = format!("snapshot {} of {} was taken", entry.name, self.instance);
        Ok(Outcome { message, warnings, backups: self.describe(&operation.snapshots(), vec![(entry, None)]) })
    }

    /// Returns the runner that a rollback of the VM would give the instance.
    pub(super) fn rollback_runner(&self) -> Result<Option<StorePath>, JobError> {
        Ok(self.cluster.volumes(&self.instance)?.iter().find_map(|volumes| volumes.rollback_runner.parse().ok()))
    }

    fn list(&self, store: &dyn Store) -> Result<Outcome, JobError> {
        let backups = self.describe(store, Operation::list(&self.operation(), store)?);
        Ok(Outcome { backups, warnings: self.mount_warning(store).into_iter().collect(), ..Outcome::default() })
    }

    fn verify(&self) -> Result<Outcome, JobError> {
        let store = self.target()?;
        let selection = self
            .name()
            .map_or(if self.spec.latest_only { Selection::Latest } else { Selection::All }, Selection::Named);
        let verdicts = self.operation().verify(&*store, selection)?;
        let old = verdicts
            .iter()
            .filter(|(entry, _)| entry.readable().is_ok_and(|backup| backup.metadata.sequence == 0))
            .count();
        let unchecked =
            format!("only the sizes of {} from a release without checksums were checked", count(old, "backup"));
        let warnings = self.mount_warning(&*store).into_iter().chain((old > 0).then_some(unchecked)).collect();
        let damage = |(entry, damage): &Verdict| Some(format!("{} ({})", entry.name, damage.as_ref()?));
        let damaged: Vec<_> = verdicts.iter().filter_map(damage).collect();
        let message = match count(verdicts.len(), "backup") {
            all if damaged.is_empty() => format!("{}: verified {all}", self.instance),
            all => format!("{}: {} of {all} damaged: {}", self.instance, damaged.len(), damaged.join(", ")),
        };
        Ok(Outcome { message, warnings, backups: self.describe(&*store, verdicts) })
    }

    fn describe(&self, store: &dyn Store, verdicts: Vec<Verdict>) -> Vec<proto::VolumeBackup> {
        let volumes = |metadata: &BackupMetadata| {
            let id = |image| metadata.ids.get(image).map(|id| id.0.clone()).unwrap_or_default();
            metadata
                .images
                .iter()
                .map(|(image, bytes)| proto::BackupVolume { image: image.clone(), id: id(image), bytes: *bytes })
                .collect()
        };
        let describe = |(entry, damage): Verdict| {
            let metadata = entry.metadata.as_ref().ok();
            proto::VolumeBackup {
                instance: self.spec.instance.clone(),
                location: store.location_of(&entry.name),
                sequence: entry.sequence,
                host: metadata.map(|metadata| metadata.node.to_string()).unwrap_or_default(),
                created_at: metadata.map_or(0, |metadata| metadata.created_at.0),
                volumes: metadata.map(volumes).unwrap_or_default(),
                damage: damage.unwrap_or_default(),
                name: entry.name,
            }
        };
        verdicts.into_iter().map(describe).collect()
    }
}
