//! Tests a backup by booting it with the system that a restore would start, and remembers the result with the volumes.

use blixard_host::backup::catalog::Backup;
use blixard_host::runner::Runner;
use blixard_host::trial::TrialFailure;
use blixard_host::trial::view::View;
use blixard_host::volumes::backup_history::{BootTest, TargetKind};
use blixard_model::types::Timestamp;
use blixard_proto::api as proto;
use blixard_proto::state::copy_date;
use blixard_sys::wall_clock;

use super::boot::BootStage;
use super::verdict::{self, TrialVerdict};
use super::{BootSpec, ensure_not_renamed};
use crate::error::{JobError, TestCopyError};
use crate::job::backups::OpenTarget;
use crate::job::{JobOutcome, VolumeJobRun};

impl VolumeJobRun {
    pub(super) fn test_backup(&self, spec: &proto::TrialSpec, current: &BootSpec) -> Result<JobOutcome, JobError> {
        let target = self.target()?;
        let catalog = target.store.catalog(&self.progress)?;
        let backup = self.choose(&target.operation, &catalog)?;

        let boot_backup = |excused_units| {
            let boot = self.view_of_backup(&target, &catalog, backup, current).and_then(|view| {
                ensure_uses_backup(&view, &current.runner(), target.operation.excluded)?;
                self.test(current, &view, BootStage::excusing("booting the backup", excused_units))
            });
            boot.inspect_err(|error| self.verify_if_damaged(backup, error))
        };
        let verdict = verdict::of_boot_test(boot_backup, |excused_units| {
            let present = self.view_of_present(spec)?;
            self.test(current, &present, BootStage::excusing("booting the present data as a control", excused_units))
        })?;

        match &verdict {
            TrialVerdict::Passed => self.record_boot_test(&target, backup, None)?,
            TrialVerdict::Failed(failure) => self.record_boot_test(&target, backup, Some(failure))?,
            TrialVerdict::ControlFailed(_) => {}
        }
        self.conclude_test(verdict, format!("{} is ready with the current system", backup.name))
    }

    /// Records the result, if this host has the volumes.
    fn record_boot_test(
        &self,
        target: &OpenTarget<'_>,
        backup: Backup<'_>,
        failure: Option<&TrialFailure>,
    ) -> Result<(), JobError> {
        let name = self.instance.to_string();
        let kind = match target.operation.target {
            Some(kind) if self.volumes.read_note(&name).is_some() => kind,
            _ => {
                let host = self.config.name();
                self.warn(format!("the result is not recorded, because {host} does not have the volumes"));
                return Ok(());
            }
        };

        let test = BootTest {
            backup: backup.name.to_owned(),
            sequence: backup.metadata.sequence,
            at: Timestamp(wall_clock::now()),
            failure: failure.map(|failure| failure.reason.clone()),
        };
        self.volumes.update_note(&name, |note| {
            // The later backup of an earlier test may be in the directory of another host.
            if self.name().is_none() {
                note.backups.boot_tests.remove(&kind);
            }
            note.backups.record_boot_test(kind, test);
        })?;
        Ok(())
    }

    /// Forgets the last result if `error` shows that no later test could replace it.
    pub(in crate::job) fn forget_boot_test_if_untestable(&self, error: &JobError) {
        let name = self.instance.to_string();
        if verdict::is_untestable(error)
            && let Some(kind) = TargetKind::from_name(&self.spec.target)
            && self.volumes.read_note(&name).is_some()
        {
            // The next test tries again.
            _ = self.volumes.update_note(&name, |note| drop(note.backups.boot_tests.remove(&kind)));
        }
    }

    /// Describes the last boot test in a target, if its backup is no longer among those `listed`.
    pub(in crate::job) fn describe_unlisted_boot_test(
        &self,
        target: &OpenTarget<'_>,
        listed: &[proto::VolumeBackup],
    ) -> Option<String> {
        let mut history = self.volumes.read_note(&self.source.to_string())?.backups;
        let test = history.boot_tests.remove(&target.operation.target?)?;
        let result = if test.failure.is_some() { "failed" } else { "passed" };
        listed.iter().all(|backup| backup.name != test.backup).then(|| {
            format!(
                "the last boot test of {} {result} at {}; its backup is not in this target",
                self.source,
                copy_date(test.at.0)
            )
        })
    }
}

fn ensure_uses_backup(view: &View, runner: &Runner, excluded: &[String]) -> Result<(), JobError> {
    ensure_not_renamed(view, runner, excluded)?;
    let (used, _) = view.by_use(runner);
    if used.is_empty() { Err(TestCopyError::UnusedBackup.into()) } else { Ok(()) }
}
