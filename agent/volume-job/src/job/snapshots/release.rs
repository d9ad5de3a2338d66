//! Returns an instance to a snapshot, and its VM to the release that the snapshot has recorded, in one restart.

use blixard_host::backup::catalog::Backup;
use blixard_host::backup::restore::RestoreRole;
use blixard_model::manifest::VmSpec;
use blixard_model::types::StorePath;

use crate::job::restart::StartAt;
use crate::job::{JobError, JobOutcome, VolumeJobRun};

impl VolumeJobRun {
    pub(in crate::job) fn roll_back_with_release(&self) -> Result<JobOutcome, JobError> {
        if self.checked_role()? != RestoreRole::Own {
            return Err(JobError::NotAtHome(self.instance.clone()));
        }
        let (target, _) = self.rollback_source()?;
        let catalog = target.store.catalog(&self.progress)?;
        let snapshot = self.choose(&target.operation, &catalog)?;
        let (release, runner) = self.release_in(snapshot)?;

        // The record outlives this process and the snapshot, so that a cleanup can complete the rollback.
        let declaration = serde_json::to_string(&release).expect("a declaration is serialisable");
        self.recorder.update(|record| record.release = declaration)?;
        let mut staged = self.stage(&target, snapshot, RestoreRole::Own)?;
        let aside = self.volumes.next_aside_name(&self.instance.to_string());
        self.replace_at_restart(&staged, Some(&runner))?;
        staged.warnings.extend(self.start(StartAt::ItsHost)?);

        let message = format!(
            "{} has the release and the volumes of {}; its previous volumes were set aside as {aside}",
            self.instance, snapshot.name
        );
        Ok(JobOutcome { message, warnings: std::mem::take(&mut staged.warnings), backups: Vec::new() })
    }

    /// Returns the release that a snapshot has recorded, and the instance's runner in it.
    fn release_in(&self, snapshot: Backup<'_>) -> Result<(VmSpec, StorePath), JobError> {
        let recorded = snapshot.metadata.release.as_ref().and_then(|release| release.spec.as_ref());
        let release = recorded.and_then(|spec| VmSpec::parse(spec.to_string().as_bytes()).ok());
        let runner = release.as_ref().and_then(|spec| spec.runners.get(usize::from(self.instance.replica)).cloned());
        release.zip(runner).ok_or_else(|| JobError::NoRelease(snapshot.name.to_owned()))
    }
}
