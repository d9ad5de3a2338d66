//! Runs one boot of a test copy, and ends it as soon as its host or its original needs anything that it uses.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use blixard_host::backup::error::OperationError;
use blixard_host::files::space::{Space, ensure_free};
use blixard_host::guest::saved_files;
use blixard_host::inventory;
use blixard_host::trial::view::View;
use blixard_host::trial::{SandboxReport, Symptom, Test, Trial, TrialDir, TrialFailure};
use blixard_host::volumes::progress::VolumeStep;
use blixard_model::command::SavedFiles;
use blixard_model::types::ExitCause;
use blixard_proto::api::TrialStatus;
use blixard_proto::state::Readiness;
use blixard_sys::duration::age;

use super::BootSpec;
use super::verdict::{Boot, boot_result};
use crate::error::{JobError, TestCopyError};
use crate::job::{POLL_INTERVAL, VolumeJobRun};

/// The limits of the space that a copy leaves free, which is otherwise a twentieth of the file system. It must last the
/// original until the next poll, and until the copy's files are deleted.
const MIN_RESERVE_BYTES: u64 = 32 << 20;
const MAX_RESERVE_BYTES: u64 = 2 << 30;

pub struct DiskReserve {
    pub bytes: u64,
    is_intact: bool,
}

impl DiskReserve {
    fn of(space: Space) -> Self {
        let bytes = (space.bytes / 20).clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES);
        Self { bytes, is_intact: space.free_bytes >= bytes || space.bytes == 0 }
    }
}

/// One boot among those of a job.
#[derive(Default)]
pub struct BootStage {
    /// What the user is told.
    pub step: &'static str,
    pub test: Option<Test>,
    /// The files that an earlier boot has saved.
    pub saved_files: Option<SavedFiles>,
}

impl BootStage {
    pub fn excusing(step: &'static str, excused_units: BTreeSet<String>) -> Self {
        Self { step, test: Some(Test { excused_units, ..Test::default() }), saved_files: None }
    }
}

impl VolumeJobRun {
    pub(super) fn disk_reserve(&self) -> Result<DiskReserve, JobError> {
        let root = self.volumes.root();
        let space = Space::of(root).map_err(|source| OperationError::Read { path: root.to_owned(), source })?;
        Ok(DiskReserve::of(space))
    }

    /// Checks the memory that is really available, and the disk. The agent has checked what the instances have reserved.
    pub(super) fn ensure_room(&self, boot_spec: &BootSpec) -> Result<(), JobError> {
        let root = self.volumes.root();
        self.volumes.create().map_err(|source| OperationError::Write { path: root.to_owned(), source })?;
        ensure_free(root, 2 * self.disk_reserve()?.bytes).map_err(OperationError::from)?;
        match inventory::usage(root).map(|usage| usage.free_memory_bytes >> 20) {
            Ok(available_mib) if available_mib < boot_spec.memory_mib => {
                Err(TestCopyError::NoMemory { needed_mib: boot_spec.memory_mib, available_mib }.into())
            }
            _ => Ok(()),
        }
    }

    /// Boots a copy, and returns whether it has become ready and stayed so. The copy is then deleted.
    pub(super) fn test(&self, boot_spec: &BootSpec, view: &View, stage: BootStage) -> Boot {
        let directory = self.trial_dir();
        let trial = self.start_copy(&directory, boot_spec, view, stage)?;
        self.await_verdict(&trial, view)
    }

    pub(super) fn await_verdict(&self, trial: &Trial<'_>, view: &View) -> Boot {
        loop {
            if let Some(boot) = self.next_report(trial, view)?.and_then(boot_result) {
                return boot;
            }
        }
    }

    /// Shuts the guest of a copy down, unless it has exited. Returns why that has not worked.
    pub(super) fn shut_down(&self, trial: &Trial<'_>, view: &View, step: &str) -> Result<Option<ExitCause>, JobError> {
        if !self.recorder.record().trial_status.as_ref().is_some_and(|status| status.is_running) {
            return Ok(None);
        }
        self.update_status(|status| {
            *status = TrialStatus { step: step.to_owned(), is_running: true, ..<_>::default() }
        })?;

        trial.request_shutdown();
        loop {
            match self.next_report(trial, view)? {
                Some(SandboxReport::Exited(TrialFailure { symptom, .. })) => return Ok(unclean_exit(symptom)),
                Some(SandboxReport::NotShutDown(cause)) => return Ok(Some(cause)),
                _ => {}
            }
        }
    }

    /// Boots a copy, and returns why it has ended.
    pub(super) fn keep_running(&self, boot_spec: &BootSpec, view: &View, timeout: Duration) -> JobError {
        let directory = self.trial_dir();
        let trial = match self.start_copy(&directory, boot_spec, view, BootStage::default()) {
            Ok(trial) => trial,
            Err(error) => return error,
        };
        let began = Instant::now();
        while began.elapsed() < timeout {
            match self.next_report(&trial, view) {
                Ok(Some(SandboxReport::Exited(failure))) => return TestCopyError::Exited(failure.reason).into(),
                Ok(_) => {}
                Err(error) => return error,
            }
        }
        TestCopyError::TimedOut(age(timeout.as_secs() * 1000)).into()
    }

    pub(super) fn start_copy<'a>(
        &self,
        directory: &'a TrialDir,
        boot_spec: &BootSpec,
        view: &View,
        BootStage { step, test, saved_files }: BootStage,
    ) -> Result<Trial<'a>, JobError> {
        self.progress.check().map_err(OperationError::from)?;
        self.progress.begin(VolumeStep::Starting, 0);
        let readiness = Readiness::Starting.to_string();
        self.update_status(|status| *status = TrialStatus { readiness, step: step.to_owned(), ..<_>::default() })?;

        let saved_files = saved_files.or_else(|| self.saved_files());
        if saved_files.is_none() && boot_spec.runner().saves_files() {
            self.warn("the copy has no saved files, because this host has none of the original".to_owned());
        }
        let account = self.config.vm_account();
        Ok(Trial::start(directory, &boot_spec.system, view, &account, saved_files, test)
            .map_err(TestCopyError::from)?)
    }

    /// Returns the original's latest saved files, or else those that it has started with.
    fn saved_files(&self) -> Option<SavedFiles> {
        let own = self.volumes.path(&self.instance.to_string()).join(saved_files::DISK);
        saved_files::read(&own, 0).or_else(|| saved_files::read(&self.run_dir.vm_files(&self.instance), 0))
    }

    /// Waits briefly for a report, and publishes it. Fails if the copy must end.
    fn next_report(&self, trial: &Trial<'_>, view: &View) -> Result<Option<SandboxReport>, JobError> {
        let report = trial.next_report(POLL_INTERVAL);
        // These come first, because each of them may be what has made the guest fail.
        self.progress.check().map_err(OperationError::from)?;
        if !self.disk_reserve()?.is_intact {
            return Err(TestCopyError::DiskFull.into());
        }
        view.check().map_err(TestCopyError::from)?;
        let Some(report) = report.map_err(TestCopyError::from)? else { return Ok(None) };
        if let SandboxReport::Aborted(reason) = report {
            return Err(JobError::Aborted(reason));
        }
        if matches!(
            report,
            SandboxReport::Ready
                | SandboxReport::ReadyDespite(_)
                | SandboxReport::Unchecked
                | SandboxReport::Unready(_)
        ) {
            self.progress.begin(VolumeStep::Running, 0);
        }
        self.update_status(|status| show(report.clone(), status))?;
        Ok(Some(report))
    }
}

/// Returns why an exit after a shutdown request was no shutdown. A guest reboots at the request of most runners.
const fn unclean_exit(symptom: Symptom) -> Option<ExitCause> {
    match symptom {
        Symptom::Exit { cause: Some(ExitCause::KernelPanic), .. } => Some(ExitCause::KernelPanic),
        Symptom::Exit { status: 0, .. } => None,
        Symptom::OutOfMemory => Some(ExitCause::OutOfMemory),
        _ => Some(ExitCause::Reset),
    }
}

fn show(report: SandboxReport, status: &mut TrialStatus) {
    match report {
        SandboxReport::Started { has_network } => {
            status.is_running = true;
            status.has_network = has_network;
        }
        SandboxReport::Listening => status.has_ssh = true,
        SandboxReport::Waiting(reason) => status.reason = reason,
        SandboxReport::Ready | SandboxReport::ReadyDespite(_) => status.readiness = Readiness::Ready.to_string(),
        SandboxReport::Unchecked => status.readiness = Readiness::Unchecked.to_string(),
        SandboxReport::Unready(TrialFailure { reason, log, .. }) => {
            status.readiness = Readiness::Unready.to_string();
            status.reason = reason;
            status.log = log;
        }
        SandboxReport::Exited(TrialFailure { log, .. }) => {
            status.is_running = false;
            status.log = log;
        }
        SandboxReport::NotShutDown(_) | SandboxReport::Aborted(_) => status.is_running = false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reserve(size_mib: u64, free_mib: u64) -> DiskReserve {
        DiskReserve::of(Space { bytes: size_mib << 20, free_bytes: free_mib << 20, ..Space::default() })
    }

    #[test]
    fn a_copy_leaves_a_twentieth_of_the_disk_free_within_limits() {
        for (size_mib, reserve_mib) in [(100, 32), (2_000, 100), (1_000_000, 2_048)] {
            assert_eq!(reserve(size_mib, 0).bytes, reserve_mib << 20);
            assert!(reserve(size_mib, reserve_mib).is_intact);
            assert!(!reserve(size_mib, reserve_mib - 1).is_intact);
        }
    }

    #[test]
    fn a_file_system_without_a_size_is_never_full() {
        assert!(reserve(0, 0).is_intact);
    }

    #[test]
    fn a_panic_during_a_shutdown_is_not_clean() {
        let exit = |status, cause| unclean_exit(Symptom::Exit { status, cause });
        assert_eq!([exit(0, None), exit(0, Some(ExitCause::Reboot))], [None, None]);
        assert!(exit(0, Some(ExitCause::KernelPanic)).is_some() && exit(256, None).is_some());
    }

    #[test]
    fn an_unready_copy_is_shown_as_running_until_it_exits() {
        let failure =
            |text: &str| TrialFailure { reason: text.to_owned(), log: vec![text.to_owned()], ..<_>::default() };
        let mut status = TrialStatus::default();

        show(SandboxReport::Started { has_network: true }, &mut status);
        show(SandboxReport::Listening, &mut status);
        show(SandboxReport::Waiting("refused".to_owned()), &mut status);
        assert!(status.is_running && status.has_network && status.has_ssh);
        assert_eq!(status.reason, "refused");

        show(SandboxReport::Unready(failure("timeout")), &mut status);
        assert!(status.is_running && !status.has_failed_test);
        assert_eq!((status.readiness(), status.reason.as_str()), (Some(Readiness::Unready), "timeout"));
        assert_eq!(status.log, ["timeout"]);

        show(SandboxReport::Exited(failure("panic")), &mut status);
        assert!(!status.is_running);
        assert_eq!(status.log, ["panic"]);
    }
}
