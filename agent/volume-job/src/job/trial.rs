//! The jobs that boot a test copy: for a user to work in, to rehearse an update, or to test a backup.
//!
//! A test passes if its job succeeds. It has failed only if the job says so; any other error proves nothing.

mod boot;
mod boot_test;
mod rehearsal;
mod verdict;

use std::time::Duration;

use blixard_host::backup::catalog::{Backup, Catalog};
use blixard_host::backup::error::OperationError;
use blixard_host::backup::guest::{GuestControl as _, RunState};
use blixard_host::runner::Runner;
use blixard_host::trial::view::View;
use blixard_host::trial::{self, Symptom, System, TrialDir, TrialFailure, TrialName, isolation};
use blixard_host::volumes::VolumesError;
use blixard_host::volumes::lock::PreemptibleHolder;
use blixard_model::unit::VmUnit;
use blixard_proto::api as proto;
use blixard_proto::state::VolumeOperation;
use blixard_sys::ErrorText;
use verdict::TrialVerdict;

use super::backups::OpenTarget;
use super::waiting::when_unobstructed;
use super::{JobError, JobOutcome, PREEMPTION_WAIT, VolumeJobRun};
use crate::error::TestCopyError;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3600);

/// A system, and the memory that its copy needs.
struct BootSpec {
    system: System,
    memory_mib: u64,
}

impl BootSpec {
    fn runner(&self) -> Runner {
        Runner::of(&self.system.unit.runner)
    }
}

impl VolumeJobRun {
    pub(super) fn run_trial(&self, operation: VolumeOperation) -> Result<JobOutcome, JobError> {
        let spec = self.recorder.record().trial.clone().ok_or(JobError::Unsupported)?;
        let mut boot_spec = self.boot_spec(&spec, spec.system.as_ref())?;
        ensure_isolated(&boot_spec)?;
        if operation.is_interactive() {
            boot_spec.system.settle = Duration::ZERO;
        } else if boot_spec.system.unit.ready.is_none() {
            return Err(TestCopyError::NoCheck.into());
        }
        self.ensure_room(&boot_spec)?;
        let result = match operation {
            VolumeOperation::Rehearse => self.rehearse(&spec, &boot_spec),
            VolumeOperation::BootBackup => self.test_backup(&spec, &boot_spec),
            _ => self.run_for_user(operation, &spec, &boot_spec),
        };
        trial::remove(&self.trial_dir()).map_err(TestCopyError::from)?;
        result
    }

    /// Has a backup verified if `error` says that it cannot be read. Otherwise later backups could share its damage.
    fn verify_if_damaged(&self, backup: Backup<'_>, error: &JobError) {
        if self.spec.target.is_empty() || !error.is_damaged_backup() {
            return;
        }
        let operation = VolumeOperation::Verify.to_string();
        let spec = proto::VolumeJobSpec { operation, name: backup.name.to_owned(), ..self.spec.clone() };
        if let Err(error) = self.cluster.start_job(self.config.name().as_str(), spec) {
            self.warn(format!("the backup is not being verified: {}", ErrorText::of(&error).message));
        }
    }

    fn warn(&self, warning: String) {
        let warnings = &mut self.recorder.record().job.warnings;
        if !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    /// Removes what a killed job has left.
    pub(super) fn recover_trial(&self) -> Result<JobOutcome, JobError> {
        trial::remove(&self.trial_dir()).map_err(TestCopyError::from)?;
        if self.recorder.record().has_viewed_original {
            let _lock = self.wait_for_lock(Duration::MAX)?;
            self.operation().clean_up()?;
        }
        Err(JobError::Killed)
    }

    fn trial_dir(&self) -> TrialDir {
        let name = TrialName { instance: self.instance.clone(), job: self.recorder.record().job.id.clone() };
        TrialDir::new(&self.run_dir, &self.volumes, name)
    }

    /// Decodes one of the systems in `spec`.
    fn boot_spec(&self, spec: &proto::TrialSpec, system: Option<&proto::TrialSystem>) -> Result<BootSpec, JobError> {
        let decode = |system: &proto::TrialSystem| {
            let unit: VmUnit = serde_json::from_slice(&system.unit).ok()?;
            let unit = VmUnit { instance: self.instance.clone(), runner: system.runner.parse().ok()?, ..unit };
            let known_addresses = spec.addresses.iter().filter_map(|ip| ip.parse().ok()).collect();
            let settle = Duration::from_secs(system.settle_seconds);
            Some(BootSpec { system: System { unit, known_addresses, settle }, memory_mib: system.memory_mib })
        };
        system.and_then(decode).ok_or(JobError::Unsupported)
    }

    /// Runs a copy until its command or anything else ends it.
    fn run_for_user(
        &self,
        operation: VolumeOperation,
        spec: &proto::TrialSpec,
        boot_spec: &BootSpec,
    ) -> Result<JobOutcome, JobError> {
        let timeout = Some(spec.timeout_seconds).filter(|seconds| *seconds > 0).map(Duration::from_secs);
        let run = |view: View| Err(self.keep_running(boot_spec, &view, timeout.unwrap_or(DEFAULT_TIMEOUT)));
        if operation == VolumeOperation::Try {
            let view = self.view_of_present(spec)?;
            self.verify_volumes(&view, &boot_spec.runner())?;
            return run(view);
        }
        let target = if operation == VolumeOperation::TryBackup { self.target()? } else { self.rollback_source()?.0 };
        let catalog = target.store.catalog(&self.progress)?;
        let backup = self.choose(&target.operation, &catalog)?;
        let ended = self.view_of_backup(&target, &catalog, backup, boot_spec).and_then(run);
        ended.inspect_err(|error| self.verify_if_damaged(backup, error))
    }

    /// Checks that `runner` finds the present data. Otherwise the copy would get an empty volume, and become ready.
    fn verify_volumes(&self, view: &View, runner: &Runner) -> Result<(), JobError> {
        match self.volumes.verify(&self.instance, runner) {
            // Its hint is to rename the image, which the original still needs.
            Err(VolumesError::Renamed { old, new, .. }) => Err(TestCopyError::Renamed { old, new }.into()),
            Err(error) => Err(error.into()),
            // The launcher does not detect a rename without a list of the volumes.
            Ok(_) if runner.declared_volumes().is_none() => ensure_not_renamed(view, runner, &[]),
            Ok(_) => Ok(()),
        }
    }

    /// Records a verdict in the copy's status, and returns the job's result. `message` is that of a passed test.
    fn conclude_test(&self, verdict: TrialVerdict, message: String) -> Result<JobOutcome, JobError> {
        let (error, log) = match verdict {
            TrialVerdict::Passed => {
                let warnings = self.recorder.record().job.warnings.clone();
                return Ok(JobOutcome { message, warnings, ..JobOutcome::default() });
            }
            TrialVerdict::Failed(failure) => (self.error_of(&failure), failure.log),
            TrialVerdict::ControlFailed(TrialFailure { reason, log, .. }) => {
                (TestCopyError::ControlFailed(reason), log)
            }
        };

        self.update_status(|status| {
            status.has_failed_test = !matches!(error, TestCopyError::ControlFailed(_));
            status.log = log;
        })?;
        Err(error.into())
    }

    /// Returns the error of a failed test, with the next step that suits its symptom.
    fn error_of(&self, failure: &TrialFailure) -> TestCopyError {
        let reason = failure.reason.clone();
        match failure.symptom {
            Symptom::DataLeftBehind => TestCopyError::DataLeftBehind(reason),
            Symptom::Exit { .. } | Symptom::Stuck | Symptom::Check(_) => {
                let unit = self.trial_dir().unit();
                TestCopyError::FailedInIsolation { reason, unit, host: self.config.name().to_string() }
            }
            Symptom::NoStart | Symptom::OutOfMemory => TestCopyError::Failed(reason),
        }
    }

    fn update_status(&self, change: impl FnOnce(&mut proto::TrialStatus)) -> Result<(), JobError> {
        self.recorder.update(|record| change(record.trial_status.get_or_insert_default()))
    }

    fn view_of_present(&self, spec: &proto::TrialSpec) -> Result<View, JobError> {
        let images =
            if spec.has_volumes { self.volumes.disks(&self.instance)?.unwrap_or_default() } else { <_>::default() };
        // This host may have kept old volumes of an instance that has moved since the job was planned.
        if spec.has_volumes && (images.is_empty() || self.state() == RunState::Stopped && !self.is_home()) {
            return Err(TestCopyError::NoVolumes.into());
        }
        if self.volumes.preempt_holder(&self.instance, PreemptibleHolder::Schedule) {
            when_unobstructed(PREEMPTION_WAIT, &self.progress, || {
                Ok(self.volumes.lock_instance(&self.instance).map(drop)?)
            })?;
        }
        self.recorder.update(|record| record.has_viewed_original = spec.has_volumes)?;
        Ok(View::of_present(&self.volumes, &self.instance, &images, self).map_err(TestCopyError::from)?)
    }

    /// Opens a backup or snapshot with the names that a restore would give its images, and records which one that is.
    fn view_of_backup(
        &self,
        target: &OpenTarget<'_>,
        catalog: &Catalog,
        backup: Backup<'_>,
        boot_spec: &BootSpec,
    ) -> Result<View, JobError> {
        let verdict = target.operation.known_verdict(&*target.store, catalog.get(backup.name).expect("it was chosen"));
        if let Some(reason) = verdict.1 {
            return Err(OperationError::Damaged { name: backup.name.to_owned(), reason }.into());
        }
        let described = self.describe(target, vec![verdict]);
        self.recorder.update(|record| record.job.backups = described)?;
        let reserve_bytes = 2 * self.disk_reserve()?.bytes;
        let names = target.operation.restored_names(&*target.store, backup)?;
        let view = View::of_backup(&*target.store, backup, self.volumes.root(), reserve_bytes, &self.progress)?;
        let view = view.renamed(&names);
        for image in view.lacking(&boot_spec.runner()) {
            self.warn(format!("{image:?} is not in {}, so it has no data in the copy", backup.name));
        }
        Ok(view)
    }
}

fn ensure_isolated(boot_spec: &BootSpec) -> Result<(), JobError> {
    match isolation::obstacles(&boot_spec.runner()).into_iter().next() {
        Some(obstacle) => Err(TestCopyError::from(obstacle).into()),
        None => Ok(()),
    }
}

/// Fails if `runner` ignores a disk of `view`, and also creates a volume that is not `excluded` from backups.
fn ensure_not_renamed(view: &View, runner: &Runner, excluded: &[String]) -> Result<(), JobError> {
    let (_, unused) = view.by_use(runner);
    match verdict::find_rename(&unused, &view.lacking(runner), excluded) {
        Some(renamed) => Err(renamed.into()),
        None => Ok(()),
    }
}
