//! Tests a backup by booting it with the system that a restore would start, and remembers the result with the volumes.

use blixard_core::types::Timestamp;
use blixard_host::backup::catalog::{Backup, Catalog};
use blixard_host::backup::error::OperationError;
use blixard_host::trial::Failure;
use blixard_host::trial::view::ViewLost;
use blixard_host::volumes::backup_history::BootTest;
use blixard_proto::api as proto;
use blixard_proto::state::copy_date;
use blixard_sys::{ErrorText, wall_clock};

use super::Candidate;
use crate::error::{CopyError, JobError};
use crate::job::backups::Target;
use crate::job::{Job, Outcome};

impl Job {
    pub(super) fn test_backup(&self, spec: &proto::TrialSpec, current: &Candidate) -> Result<Outcome, JobError> {
        let target = self.target()?;
        let catalog = target.store.catalog(&self.progress)?;
        let backup = target.operation.choose(&catalog, self.name())?;
        let failure = match self.boot_backup(&target, &catalog, backup, current) {
            Ok(Ok(())) => None,
            Ok(Err(failure)) => {
                let control = self.view_of_present(spec).and_then(|view| self.test(current, &view));
                Some(self.confirm(failure, control)?)
            }
            Err(JobError::Copy(CopyError::Lost(lost @ ViewLost::Unreadable { .. }))) => {
                Some(Failure { reason: lost.to_string(), ..Failure::default() })
            }
            Err(JobError::Operation(damage @ OperationError::Damaged { .. })) => {
                Some(Failure { reason: ErrorText::of(&damage).message, ..Failure::default() })
            }
            Err(error) => return Err(error),
        };
        self.record_boot_test(&target, backup, failure.as_ref())?;
        match failure {
            Some(failure) => Err(self.fail_test(failure)),
            None => {
                Ok(Outcome { message: format!("{} is ready with the current system", backup.name), ..<_>::default() })
            }
        }
    }

    fn boot_backup(
        &self,
        target: &Target<'_>,
        catalog: &Catalog,
        backup: Backup<'_>,
        current: &Candidate,
    ) -> Result<Result<(), Failure>, JobError> {
        self.test(current, &self.view_of_backup(target, catalog, backup)?)
    }

    /// Records the result, if this host has the volumes.
    fn record_boot_test(
        &self,
        target: &Target<'_>,
        backup: Backup<'_>,
        failure: Option<&Failure>,
    ) -> Result<(), JobError> {
        let name = self.instance.to_string();
        let Some(kind) = target.operation.target.filter(|_| self.volumes.read_note(&name).is_some()) else {
            return Ok(());
        };
        let test = BootTest {
            backup: backup.name.to_owned(),
            sequence: backup.metadata.sequence,
            at: Timestamp(wall_clock::now()),
            failure: failure.map(|failure| failure.reason.clone()),
        };
        self.volumes.update_note(&name, |note| note.backups.record_boot_test(kind, test))?;
        Ok(())
    }

    /// Describes the last boot test in a target, if its backup is no longer among those `listed`.
    pub(in crate::job) fn describe_unlisted_boot_test(
        &self,
        target: &Target<'_>,
        listed: &[proto::VolumeBackup],
    ) -> Option<String> {
        let mut history = self.volumes.read_note(&self.source.to_string())?.backups;
        let test = history.boot_tests.remove(&target.operation.target?)?;
        let result = if test.failure.is_some() { "failed" } else { "passed" };
        listed.iter().all(|backup| backup.name != test.backup).then(|| {
            format!(
                "the last boot test of {} {result} at {}; its backup has since been removed",
                self.source,
                copy_date(test.at.0)
            )
        })
    }
}
