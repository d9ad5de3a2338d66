//! The job that replaces a volume with a new copy of its source.

use blixard_host::backup::error::OperationError;
use blixard_host::backup::guest::GuestControl as _;
use blixard_host::backup::restore::RestoreRole;
use blixard_host::import::seed::{self, SeedError, Seeder};
use blixard_host::runner::Runner;
use blixard_host::runner::declared_volumes::{DeclaredVolume, find};
use blixard_host::shell::word;
use blixard_host::volumes::progress::VolumeStep;

use super::{JobError, JobOutcome, VolumeJobRun};

/// A volume that has a source, and the runner that declares it.
struct Reseed {
    runner: Runner,
    volume: DeclaredVolume,
    /// The source, for messages.
    source: String,
}

impl VolumeJobRun {
    /// Returns the source that [`Self::reseed`] would use as the message, after the same checks.
    pub(super) fn plan_reseed(&self) -> Result<JobOutcome, JobError> {
        Ok(JobOutcome { message: self.find_seed()?.source, ..JobOutcome::default() })
    }

    pub(super) fn reseed(&self) -> Result<JobOutcome, JobError> {
        let Reseed { runner, volume, source } = self.find_seed()?;
        let owner = self.account()?;
        let directory = self.volumes.path(&self.instance.to_string());
        self.progress.begin(VolumeStep::Copying, 0);
        let seeder = Seeder { runner: &runner, directory: &directory, owner: &owner, progress: &self.progress };
        let file = seeder.create(&volume).map_err(|error| match error {
            SeedError::Cancelled(cancelled) => OperationError::from(cancelled).into(),
            other => JobError::Seed(other),
        })?;
        let staged = self.operation().stage_new_image(&volume.image, &owner, |path| seed::link(&file, path))?;
        // The cluster may have changed during the copy.
        if self.find_seed()?.volume != volume {
            return Err(OperationError::Changed.into());
        }
        self.put_in_place(staged, RestoreRole::Own, &source)
    }

    fn find_seed(&self) -> Result<Reseed, JobError> {
        let name = self.instance.to_string();
        if self.role()? != RestoreRole::Own || !self.volumes.path(&name).exists() {
            return Err(OperationError::NoVolumes(self.volumes.path(&name)).into());
        }
        let no_source = || JobError::NoSource { image: word(&self.spec.name) };
        let shown = self.cluster.instance(&self.instance)?.ok_or_else(no_source)?;
        let runner = Runner::new(if shown.next_runner.is_empty() { shown.runner } else { shown.next_runner });
        if !runner.is_runnable() {
            return Err(JobError::NoRunner(self.instance.clone()));
        }
        let declared = runner.declared_volumes().unwrap_or_default();
        let volume = find(&declared, &self.spec.name).filter(|volume| !volume.image.contains('/'));
        let volume = volume.ok_or_else(no_source)?.clone();
        let source = word(volume.source().ok_or_else(no_source)?);
        Ok(Reseed { runner, volume, source })
    }
}
