//! Starts a backup again after a restart or a move of its instance has interrupted it.
//!
//! Each attempt is a backup of its own, with its own point in time. No lock is held between two attempts.

use std::time::{Duration, Instant};

use blixard_daemon::volume_jobs::retry::{JobRetry, successor};
use blixard_host::backup::error::OperationError;
use blixard_host::backup::guest::{GuestControl as _, RunState};
use blixard_host::backup::operation::Made;
use blixard_host::fence::processes_of;
use blixard_host::run_dir::{self, RunRecord};
use blixard_host::volumes::progress::VolumeStep;
use blixard_proto::api as proto;
use blixard_sys::ErrorText;

use super::backups::OpenTarget;
use super::{JobError, VolumeJobRun};

/// Enough for an update and its rollback. A crash loop must not hold up the backups of other VMs.
const MAX_ATTEMPTS: u32 = 4;
/// How long an instance must be neither starting nor stopping. The cluster's view lags behind the host's.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// After this wait, a backup is attempted anyway: the guest may never become ready.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(300);
/// A hypervisor closes its sockets up to this long before it exits.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);

/// What a start, stop or move of the instance changes on this host.
#[derive(PartialEq, Eq)]
pub(super) struct Presence {
    state: RunState,
    /// That of the hypervisor. The unit may have other processes for a while after its exit.
    pid: Option<u32>,
    has_volumes: bool,
}

impl VolumeJobRun {
    /// Makes the backup, or fails with `HandedOver` if the new host of the volumes does.
    pub(super) fn back_up_with_retries(&self) -> Result<(OpenTarget<'_>, Made), JobError> {
        // The volumes may have left while the job was queued.
        let has_left = self.cluster.overview()?.instance(&self.instance).is_some_and(|shown| self.is_elsewhere(shown));
        if has_left || self.spec.follows_move {
            self.wait_until_settled()?;
        }
        for _ in 0..MAX_ATTEMPTS {
            let before = self.presence();
            match self.attempt_backup() {
                Ok((target, mut made)) => {
                    if self.presence() != before {
                        made.warnings.extend(self.repeat_on_new_host());
                    }
                    return Ok((target, made));
                }
                Err(error) if error.is_cancellation() || !self.is_interrupted(&error, &before) => return Err(error),
                Err(_) => self.wait_until_settled()?,
            }
        }
        Err(JobError::KeepsRestarting { instance: self.instance.clone(), attempts: MAX_ATTEMPTS })
    }

    fn is_elsewhere(&self, shown: &proto::Instance) -> bool {
        !shown.volumes_host.is_empty() && shown.volumes_host != self.config.name().as_str()
    }

    pub(super) fn presence(&self) -> Presence {
        let run = run_dir::read::<RunRecord>(&self.run_dir.vm_run(&self.instance).run()).ok().flatten();
        let images = self.volumes.images(&self.instance.to_string()).ok().flatten();
        let processes = processes_of(&self.instance);
        Presence {
            state: self.state(),
            pid: run
                .map(|run| run.pid)
                .filter(|pid| processes.iter().any(|own| own.as_raw_nonzero().get().cast_unsigned() == *pid)),
            has_volumes: images.is_some_and(|images| !images.is_empty()),
        }
    }

    /// Returns whether a start, stop or move explains the failure of an attempt.
    pub(super) fn is_interrupted(&self, error: &JobError, before: &Presence) -> bool {
        match error {
            // A stopped VM may have run and stopped again.
            JobError::Operation(OperationError::Changed) => return true,
            // Such a link also fails each start, so the VM is in a crash loop and would never settle.
            JobError::Operation(
                OperationError::Link(_) | OperationError::ForeignLink(_) | OperationError::ReplacedByLink(_),
            ) => return false,
            _ => {}
        }

        let began = Instant::now();
        loop {
            let now = self.presence();
            let is_running = now.state != RunState::Stopped;
            if now != *before || is_running && self.run_dir.vm_run(&self.instance).stop().exists() {
                return true;
            }
            if !is_running || began.elapsed() >= EXIT_TIMEOUT {
                return false;
            }
            std::thread::sleep(super::POLL_INTERVAL);
        }
    }

    /// Waits until an attempt on this host can succeed, or hands the backup over.
    fn wait_until_settled(&self) -> Result<(), JobError> {
        self.progress.begin(VolumeStep::Waiting, 0);
        self.progress.set_detail(format!("the restart or move of {}", self.instance));
        let began = Instant::now();
        let mut unsettled_at = began;
        while unsettled_at.elapsed() < SETTLE_TIME && began.elapsed() < SETTLE_TIMEOUT {
            self.pause_briefly()?;
            match self.next_attempt() {
                Ok(JobRetry::Here) => {}
                Ok(JobRetry::Later) | Err(_) => unsettled_at = Instant::now(),
                Ok(JobRetry::On(host)) => {
                    let job = self.hand_over(host)?;
                    return Err(JobError::HandedOver { instance: self.instance.clone(), job });
                }
            }
        }
        self.progress.begin(VolumeStep::Preparing, 0);
        Ok(())
    }

    /// Only a handover requires a quorum, so that two hosts with different views do not pass a backup back and forth.
    fn next_attempt(&self) -> Result<JobRetry, JobError> {
        let own = self.config.name().as_str();
        Ok(match JobRetry::of(self.cluster.overview()?.instance(&self.instance), own) {
            JobRetry::On(_) => JobRetry::of(self.cluster.instance(&self.instance)?.as_ref(), own),
            local => local,
        })
    }

    /// Queues the backup on `host`. Waiting for it would deadlock the queues of two hosts that exchange VMs.
    fn hand_over(&self, host: String) -> Result<proto::VolumeJobRef, JobError> {
        let instance = self.instance.clone();
        if self.spec.target.is_empty() {
            return Err(JobError::Moved { instance, node: host });
        }
        match self.cluster.start_job(&host, successor(&self.spec, self.keep(), self.config.backups.keep)) {
            Ok(job) => Ok(proto::VolumeJobRef { host, id: job.id, wait_ms: 0 }),
            Err(error) => Err(JobError::NotHandedOver { instance, host, reason: ErrorText::of(&error).message }),
        }
    }

    /// Repeats a backup whose volumes have left before it was recorded, because their new host counts it as failed.
    /// Returns a warning.
    fn repeat_on_new_host(&self) -> Option<String> {
        let overview = self.cluster.overview().ok()?;
        let shown = overview.instance(&self.instance).filter(|shown| self.is_elsewhere(shown))?;
        let proto::VolumeJobRef { host, id, .. } = self.hand_over(shown.volumes_host.clone()).ok()?;
        Some(format!("the volumes have moved to {host}, where job {id} backs them up again"))
    }
}
