//! The jobs that delete a set-aside copy, or make it the instance's volumes.

use blixard_host::account::AccountIds;
use blixard_host::backup::restore::RestoreRole;
use blixard_host::shell::word;
use blixard_proto::state::VolumeOperation;

use super::{JobError, JobOutcome, VolumeJobRun};

impl VolumeJobRun {
    pub(super) fn delete_copy(&self) -> Result<JobOutcome, JobError> {
        self.volumes.delete_set_aside(&self.instance, &self.spec.name)?;
        Ok(JobOutcome {
            message: format!("{} on {} was deleted", self.spec.name, self.config.name()),
            ..JobOutcome::default()
        })
    }

    /// Returns the images that [`Self::restore_copy`] would restore as the message, after the same checks.
    pub(super) fn plan_restore_copy(&self) -> Result<JobOutcome, JobError> {
        let images = self.operation().images_to_restore(&self.spec.name, self.role_of_copy()?)?;
        Ok(JobOutcome { message: images.iter().map(word).collect::<Vec<_>>().join(", "), ..JobOutcome::default() })
    }

    fn role_of_copy(&self) -> Result<RestoreRole, JobError> {
        self.volumes.set_aside_path(&self.instance, &self.spec.name)?;
        self.checked_role().map_err(|error| match error {
            JobError::Elsewhere { instance, node } => {
                JobError::CopyElsewhere { instance, node, host: self.config.name().to_string() }
            }
            other => other,
        })
    }

    pub(super) fn restore_copy(&self) -> Result<JobOutcome, JobError> {
        let name = &self.spec.name;
        let role = self.role_of_copy()?;
        let owner = AccountIds::lookup(&self.config.vm_account(), None)?;
        let mut staged = self.operation().stage_set_aside(name, role, &owner)?;
        staged.name_empty_volumes(self.volumes.read_note(&self.instance.to_string()).as_ref(), None);
        self.put_in_place(staged, role, name)
    }

    /// Removes the directory of a copy whose images have become the volumes. It has only further links to them.
    pub(super) fn release_restored_copy(&self) -> Result<(), JobError> {
        if self.spec.operation() == Some(VolumeOperation::RestoreCopy) {
            self.volumes.release_set_aside(&self.instance, &self.spec.name)?;
        }
        Ok(())
    }
}
