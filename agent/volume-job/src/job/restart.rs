//! Restarts an instance with new volumes.
//!
//! The job stages them while the guest runs, leaves a marker, and asks the cluster for a restart. The agent exchanges
//! the volumes between the stop and the start. The instance is therefore down only for an ordinary restart, other
//! replicas keep running, and a job that is killed cannot leave the VM stopped.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use blixard_daemon::history::spec_of;
use blixard_host::backup::restore::StagedRestore;
use blixard_host::run_dir;
use blixard_host::volumes::progress::VolumeStep;
use blixard_model::types::{InstanceId, StorePath, VmName};
use blixard_proto::api as proto;
use blixard_proto::state::{InstanceState, RolloutPhase};
use blixard_sys::ErrorText;

use super::{JobError, JobOutcome, POLL_INTERVAL, VolumeJobRun};

/// Timeout for the restart to reach the instance. A guest may take an hour to stop, and replicas restart in turn.
const RESTART_TIMEOUT: Duration = Duration::from_hours(4);
/// How long a job waits for the guest to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(300);

/// Where an instance starts after its volumes were replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StartAt {
    ItsHost,
    /// The instance moves here, and abandons its other volumes.
    ThisHost,
}

/// When a volume job of a VM last made progress. The replicas that restart earlier may each take a snapshot first.
struct LastProgress {
    at: Instant,
    jobs: Vec<proto::VolumeJob>,
}

impl LastProgress {
    fn observe(&mut self, vm: &VmName, mut jobs: Vec<proto::VolumeJob>) {
        jobs.retain(|job| job.instance().is_some_and(|name| name.parse::<InstanceId>().is_ok_and(|id| id.vm == *vm)));
        if jobs.iter().any(|job| job.has_advanced(&self.jobs)) {
            self.at = Instant::now();
        }
        self.jobs = jobs;
    }
}

impl VolumeJobRun {
    /// Has the agent put the staged volumes in place at a restart, or at a rollback to `runner`, and waits for that.
    pub(super) fn replace_at_restart(
        &self,
        staged: &StagedRestore,
        runner: Option<&StorePath>,
    ) -> Result<(), JobError> {
        self.recorder.update(|record| {
            record.staged_inode = inode(staged.path()).unwrap_or_default();
            record.staged_id = staged.id();
        })?;
        let marker = self.run_dir.volume_replacement(&self.instance);
        run_dir::write(&marker, &runner).map_err(JobError::Record)?;
        let replaced = self.restart_with_marker(runner);
        run_dir::remove(&marker).map_err(JobError::Record)?;
        // A request whose outcome was unknown may have succeeded.
        replaced.or_else(|error| if self.is_replaced() { Ok(()) } else { Err(error) })
    }

    fn restart_with_marker(&self, runner: Option<&StorePath>) -> Result<(), JobError> {
        if runner.is_some() {
            // The marker must exist by now: another replica's job may roll the VM back once it sees this one waiting.
            self.wait_for_peers()?;
        }
        // From here on, a cleanup completes the job instead of undoing it.
        self.progress.begin(VolumeStep::Restarting, 0);
        self.recorder.publish_progress()?;
        self.request_restart(runner)?;
        self.wait_for_replacement(runner)
    }

    /// Rolls the VM back if there is a `runner` to return to. Otherwise restarts the instance once the disruption budget
    /// allows it: another job may be restarting another replica.
    fn request_restart(&self, runner: Option<&StorePath>) -> Result<(), JobError> {
        if self.spec.with_release {
            let release = self.recorder.record().release.clone();
            return Ok(self.cluster.roll_back_to(&self.instance, release)?);
        }
        if runner.is_some() {
            return Ok(self.cluster.roll_back(&self.instance)?);
        }
        let began = Instant::now();
        loop {
            let Err(error) = self.cluster.restart(&self.instance) else { return Ok(()) };
            let timeout = match error.refusal_code() {
                Some("replica-warming-up") => RESTART_TIMEOUT,
                Some("below-min-available") => READY_TIMEOUT,
                Some("would-stay-down") => return Err(JobError::WouldStayDown(self.instance.clone())),
                _ => Duration::ZERO,
            };
            if began.elapsed() >= timeout || !self.is_staged()? {
                return Err(error.into());
            }
            self.pause_briefly()?;
        }
    }

    fn is_replaced(&self) -> bool {
        let record = self.recorder.record();
        inode(&self.volumes.path(&self.instance.to_string())) == Some(record.staged_inode)
            || self.volumes.has_taken_effect(&self.instance, record.staged_id)
    }

    fn is_staged(&self) -> Result<bool, JobError> {
        let _notes = self.volumes.lock_notes()?;
        Ok(self.volumes.has_sealed(&self.instance))
    }

    /// Waits until the staged volumes are in place. They wait for a start with `runner`, if there is one.
    fn wait_for_replacement(&self, runner: Option<&StorePath>) -> Result<(), JobError> {
        let name = self.instance.to_string();
        // A stopped VM that has returned to a release starts with that release.
        let suits_any_start = runner.is_none() || self.spec.with_release;
        let mut last_progress = LastProgress { at: Instant::now(), jobs: Vec::new() };
        let mut has_restarted = false;

        while self.is_staged()? && self.run_dir.volume_replacement(&self.instance).exists() {
            if last_progress.at.elapsed() > RESTART_TIMEOUT {
                return Err(JobError::NotRestarted(self.instance.clone()));
            }

            let Ok(status) = self.cluster.status() else {
                thread::sleep(POLL_INTERVAL);
                continue;
            };
            let shown = status.instances.iter().find(|shown| shown.name == name);
            // If the VM was stopped or removed meanwhile, no start is coming.
            let is_idle =
                shown.is_none_or(|shown| shown.node.is_empty() && shown.state() == Some(InstanceState::Stopped));
            if let Some(runner) = runner {
                // The marker would keep the runner of a later deployment from starting.
                if self.target_runner(&status).is_some_and(|target| target != *runner) {
                    return Err(JobError::Superseded(self.instance.clone()));
                }
                if !has_restarted && shown.is_some_and(|shown| self.keeps_running(shown, runner)) {
                    has_restarted = self.try_restart()?;
                }
            }
            last_progress.observe(&self.instance.vm, status.volume_jobs);

            // A drain may have moved the instance to its standby, where it has started with the previous volumes.
            if let Err(error @ JobError::Moved { .. }) = self.ensure_not_moved() {
                return Err(error);
            }

            if is_idle && suits_any_start {
                self.replace_stopped()?;
                self.ensure_not_moved()?;
            } else if is_idle {
                return Err(JobError::NotRestarted(self.instance.clone()));
            }

            thread::sleep(POLL_INTERVAL);
        }

        if self.is_replaced() { Ok(()) } else { Err(JobError::NotReplaced(self.instance.clone())) }
    }

    /// Returns the runner that the instance has once its VM's update or rollback is complete, if the cluster says.
    fn target_runner(&self, status: &proto::StatusReply) -> Option<StorePath> {
        if self.is_rolled_back(status) {
            return self.rollback_runner().ok()?;
        }
        let declared = spec_of(self.cluster.releases(&self.instance, None).ok()?.releases.last()?)?;
        declared.runners.get(usize::from(self.instance.replica)).cloned()
    }

    /// Returns whether the VM is being rolled back, or has been.
    pub(super) fn is_rolled_back(&self, status: &proto::StatusReply) -> bool {
        let rollout = status.rollouts.iter().find(|rollout| rollout.vm == self.instance.vm.as_str());
        rollout.is_some_and(|rollout| {
            matches!(rollout.state(), Some(RolloutPhase::RollingBack | RolloutPhase::RolledBack))
        })
    }

    /// Returns whether the return to a release does not restart the instance, because its guest runs from `runner`
    /// already, or from an equivalent one.
    fn keeps_running(&self, shown: &proto::Instance, runner: &StorePath) -> bool {
        let runs_it = shown.runner == runner.as_str() && self.has_data_of(runner);
        self.spec.with_release && !shown.node.is_empty() && (runs_it || shown.next_runner == runner.as_str())
    }

    /// Requests a restart, and returns whether the cluster has accepted that. Most refusals pass by themselves.
    fn try_restart(&self) -> Result<bool, JobError> {
        // The agent may have exchanged the volumes since the status was read.
        if !self.is_staged()? {
            return Ok(false);
        }
        match self.cluster.restart(&self.instance) {
            Err(error) if error.refusal_code() == Some("would-stay-down") => {
                Err(JobError::WouldStayDown(self.instance.clone()))
            }
            requested => Ok(requested.is_ok()),
        }
    }

    /// Starts the instance if it is stopped, on the host of `at`, and waits for it. Returns a warning.
    pub(super) fn start(&self, at: StartAt) -> Result<Option<String>, JobError> {
        let instance = &self.instance;
        let not_started = |reason| JobError::NotStarted { instance: instance.clone(), reason };
        let refused = |error| not_started(ErrorText::of(&error).message);

        let Some(shown) = self.cluster.instance(instance).map_err(refused)? else {
            return Ok(Some(format!("{instance} is not declared, so it was not started")));
        };

        // If the VM is stopped after this job's restart, someone else has stopped it, so it is not started again.
        if shown.state() == Some(InstanceState::Stopped) && self.progress.report().step != VolumeStep::Restarting {
            self.cluster.start(instance).map_err(refused)?;
        }
        if at == StartAt::ThisHost {
            self.cluster.move_to(instance, self.config.name()).map_err(refused)?;
        }

        self.progress.begin(VolumeStep::Starting, 0);
        self.recorder.publish_progress()?;
        let began = Instant::now();
        loop {
            let shown = self.cluster.instance(instance).ok().flatten().unwrap_or_default();
            match shown.state() {
                Some(InstanceState::Running) => return Ok(None),
                Some(InstanceState::Failed) => return Err(not_started(shown.reason)),
                Some(InstanceState::Stopped) => return Ok(Some(format!("{instance} is stopped"))),
                _ if began.elapsed() > READY_TIMEOUT || self.pause_briefly().is_err() => {
                    return Ok(Some(format!("{instance} is not running yet; see `blixard explain {instance}`")));
                }
                _ => {}
            }
        }
    }

    /// Completes a job that was killed while it waited for the restart.
    pub(super) fn resume_restart(&self) -> Result<JobOutcome, JobError> {
        let marker = run_dir::read::<Option<StorePath>>(&self.run_dir.volume_replacement(&self.instance));
        let Some(runner) = marker.map_err(JobError::Record)? else {
            self.discard_replacement()?;
            return self.conclude_killed();
        };
        // The restart may not have been requested yet. A request that is refused because it has does no harm.
        let requested = if self.is_staged()? { self.request_restart(runner.as_ref()) } else { Ok(()) };
        let replaced = match requested {
            // Only the return to a release can be repeated, so its refusal is a real one.
            Err(error) if self.spec.with_release => Err(error),
            _ => self.wait_for_replacement(runner.as_ref()),
        };
        self.discard_replacement().and(replaced)?;
        self.release_restored_copy()?;
        let message = format!("the volumes of {} were replaced; the previous ones were set aside", self.instance);
        Ok(JobOutcome { message, warnings: self.start(StartAt::ItsHost)?.into_iter().collect(), backups: Vec::new() })
    }
}

fn inode(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|found| found.ino())
}
