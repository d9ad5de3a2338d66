//! Runs one boot of a test copy, and ends it as soon as its host or its original needs anything that it uses.

use std::time::{Duration, Instant};

use blixard_core::command::SavedFiles;
use blixard_host::backup::error::OperationError;
use blixard_host::files::space::{Space, ensure_free};
use blixard_host::guest::saved_files;
use blixard_host::inventory;
use blixard_host::trial::view::View;
use blixard_host::trial::{Failure, Report, Trial, TrialDir};
use blixard_host::volumes::progress::Step;
use blixard_proto::api::TrialStatus;
use blixard_proto::state::Readiness;
use blixard_sys::duration::age;

use super::Candidate;
use crate::error::{CopyError, JobError};
use crate::job::{Job, POLL_INTERVAL};

/// The limits of the space that a copy leaves free, which is otherwise a twentieth of the file system. It must last the
/// original until the next poll, and until the copy's files are deleted.
const MIN_RESERVE_BYTES: u64 = 32 << 20;
const MAX_RESERVE_BYTES: u64 = 2 << 30;

pub struct DiskReserve {
    pub bytes: u64,
    is_intact: bool,
}

impl Job {
    pub(super) fn disk_reserve(&self) -> Result<DiskReserve, JobError> {
        let root = self.volumes.root();
        let space = Space::of(root).map_err(|source| OperationError::Read { path: root.to_owned(), source })?;
        let bytes = (space.bytes / 20).clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES);
        Ok(DiskReserve { bytes, is_intact: space.free_bytes >= bytes || space.bytes == 0 })
    }

    /// Checks the memory that is really available, and the disk. The agent has checked what the instances have reserved.
    pub(super) fn ensure_room(&self, candidate: &Candidate) -> Result<(), JobError> {
        let root = self.volumes.root();
        self.volumes.create().map_err(|source| OperationError::Write { path: root.to_owned(), source })?;
        ensure_free(root, 2 * self.disk_reserve()?.bytes).map_err(OperationError::from)?;
        match inventory::usage(root).map(|usage| usage.free_memory_bytes >> 20) {
            Ok(available_mib) if available_mib < candidate.memory_mib => {
                Err(CopyError::NoMemory { needed_mib: candidate.memory_mib, available_mib }.into())
            }
            _ => Ok(()),
        }
    }

    /// Boots a copy, and returns whether it has become ready and stayed so. The copy is then deleted.
    pub(super) fn test(&self, candidate: &Candidate, view: &View) -> Result<Result<(), Failure>, JobError> {
        let directory = self.trial_dir();
        let trial = self.start_copy(&directory, candidate, view)?;
        loop {
            match self.next_report(&trial, view)? {
                Some(Report::Ready) => return Ok(Ok(())),
                Some(Report::Unready(failure) | Report::Exited(failure)) => return Ok(Err(failure)),
                Some(Report::Unchecked) => return Err(CopyError::NoCheck.into()),
                _ => {}
            }
        }
    }

    /// Boots a copy, and returns why it has ended.
    pub(super) fn keep_running(&self, candidate: &Candidate, view: &View, timeout: Duration) -> JobError {
        let directory = self.trial_dir();
        let trial = match self.start_copy(&directory, candidate, view) {
            Ok(trial) => trial,
            Err(error) => return error,
        };
        let began = Instant::now();
        while began.elapsed() < timeout {
            match self.next_report(&trial, view) {
                Ok(Some(Report::Exited(failure))) => return CopyError::Exited(failure.reason).into(),
                Ok(_) => {}
                Err(error) => return error,
            }
        }
        CopyError::TimedOut(age(timeout.as_secs() * 1000)).into()
    }

    fn start_copy<'a>(
        &self,
        directory: &'a TrialDir,
        candidate: &Candidate,
        view: &View,
    ) -> Result<Trial<'a>, JobError> {
        self.progress.check().map_err(OperationError::from)?;
        self.progress.begin(Step::Starting, 0);
        self.update_status(|status| {
            *status = TrialStatus { readiness: Readiness::Starting.to_string(), ..<_>::default() }
        })?;
        let saved_files = self.saved_files();
        if saved_files.is_none() && candidate.runner().saves_files() {
            self.warn("the copy has no saved files, because this host has none of the original".to_owned());
        }
        let account = self.config.vm_account();
        Ok(Trial::start(directory, &candidate.system, view, &account, saved_files).map_err(CopyError::from)?)
    }

    /// Returns the original's latest saved files, or else those that it has started with.
    fn saved_files(&self) -> Option<SavedFiles> {
        let own = self.volumes.path(&self.instance.to_string()).join(saved_files::DISK);
        saved_files::read(&own, 0).or_else(|| saved_files::read(&self.run_dir.vm_files(&self.instance), 0))
    }

    /// Waits briefly for a report, and publishes it. Fails if the copy must end.
    fn next_report(&self, trial: &Trial<'_>, view: &View) -> Result<Option<Report>, JobError> {
        let report = trial.next_report(POLL_INTERVAL);
        // These come first, because each of them may be what has made the guest fail.
        self.progress.check().map_err(OperationError::from)?;
        if !self.disk_reserve()?.is_intact {
            return Err(CopyError::DiskFull.into());
        }
        view.check().map_err(CopyError::from)?;
        let Some(report) = report.map_err(CopyError::from)? else { return Ok(None) };
        if let Report::Aborted(reason) = report {
            return Err(JobError::Aborted(reason));
        }
        if matches!(report, Report::Ready | Report::Unchecked | Report::Unready(_)) {
            self.progress.begin(Step::Running, 0);
        }
        self.update_status(|status| show(report.clone(), status))?;
        Ok(Some(report))
    }
}

fn show(report: Report, status: &mut TrialStatus) {
    match report {
        Report::Started { has_network } => {
            status.is_running = true;
            status.has_network = has_network;
        }
        Report::Listening => status.has_ssh = true,
        Report::Waiting(reason) => status.reason = reason,
        Report::Ready => status.readiness = Readiness::Ready.to_string(),
        Report::Unchecked => status.readiness = Readiness::Unchecked.to_string(),
        Report::Unready(Failure { reason, log, .. }) => {
            status.readiness = Readiness::Unready.to_string();
            status.reason = reason;
            status.log = log;
        }
        Report::Exited(Failure { log, .. }) => {
            status.is_running = false;
            status.log = log;
        }
        Report::Aborted(_) => status.is_running = false,
    }
}
