//! A job on the volumes of one instance: its lock on them, and its cleanup after it was killed.

mod backups;
mod damage;
mod operations;
mod repository;
mod reseed;
mod restart;
mod restore;
mod retry;
mod set_aside;
mod snapshots;
mod standby;
mod trial;
mod waiting;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use blixard_daemon::config::Config;
use blixard_daemon::history;
use blixard_host::account::{AccountError, AccountIds, KVM_GROUP};
use blixard_host::backup::capture::final_changes::FinalChanges;
use blixard_host::backup::catalog::RecordedRelease;
use blixard_host::backup::error::OperationError;
use blixard_host::backup::guest::{GuestControl, RunState};
use blixard_host::backup::operation::Operation;
use blixard_host::backup::targets::PieceEncoding;
use blixard_host::guest::exec;
use blixard_host::guest::network::guest_access;
use blixard_host::hypervisor::holds::backup::BackupHold;
use blixard_host::run_dir::{self, RunDir};
use blixard_host::volumes::lock::VolumeLock;
use blixard_host::volumes::progress::{VolumeProgress, VolumeStep};
use blixard_host::volumes::{VolumeDir, VolumesError};
use blixard_model::types::{InstanceId, NodeName, StorePath, Timestamp};
use blixard_proto::api as proto;
use blixard_proto::state::{VolumeOperation, VolumeState};
use blixard_sys::{error_chain, wall_clock};

use crate::cluster::{AgentSocket, BlockingClient};
use crate::error::{JobError, JobStartError};
use crate::recorder::Recorder;
use crate::{LocalOptions, UpdateSnapshot, invalidate_copy};
pub use operations::is_configured;
pub use repository::RepositoryJob;

pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long an operation waits for another to end before it is refused. This covers the cleanup of a killed job.
const BRIEF_WAIT: Duration = Duration::from_secs(3);
/// How long an operation waits for a test copy or a base that it has asked to end, on a slow disk too.
const PREEMPTION_WAIT: Duration = Duration::from_secs(120);

/// The result of a job that succeeded, or of a verification that found damage.
#[derive(Debug, Default)]
pub struct JobOutcome {
    pub(crate) message: String,
    pub(crate) warnings: Vec<String>,
    pub(crate) backups: Vec<proto::VolumeBackup>,
}

pub struct VolumeJobRun {
    config: Config,
    cluster: BlockingClient,
    volumes: VolumeDir,
    run_dir: RunDir,
    spec: proto::VolumeJobSpec,
    local: LocalOptions,
    /// The instance whose volumes the job uses or creates.
    instance: InstanceId,
    /// The instance whose backups and snapshots the job uses. It differs from `instance` only with `--as`.
    source: InstanceId,
    progress: Arc<VolumeProgress>,
    recorder: Arc<Recorder>,
    hold: Mutex<Option<BackupHold>>,
}

impl VolumeJobRun {
    pub fn new(
        config: &Config,
        socket: &AgentSocket,
        recorder: &Arc<Recorder>,
        local: LocalOptions,
    ) -> Result<Self, JobStartError> {
        let spec = recorder.record().job.spec.clone().unwrap_or_default();
        let name = spec.recipient();
        Ok(Self {
            cluster: BlockingClient::new(socket),
            volumes: VolumeDir::new(&config.node.data_dir),
            run_dir: RunDir::new(&config.node.run_dir),
            config: config.clone(),
            instance: name.parse().map_err(|_| JobStartError::InvalidInstance(name))?,
            source: spec.instance.parse().map_err(|_| JobStartError::InvalidInstance(spec.instance.clone()))?,
            spec,
            local,
            progress: Arc::clone(&recorder.progress),
            recorder: Arc::clone(recorder),
            hold: Mutex::default(),
        })
    }

    pub fn run(&self) -> Result<JobOutcome, JobError> {
        self.announcing_damage(|| self.perform())
    }

    /// Returns an operation that uses no backup target, and stores nothing that depends on the feature level.
    fn operation(&self) -> Operation<'_> {
        Operation {
            volumes: &self.volumes,
            node: self.config.name(),
            instance: &self.instance,
            guest: self,
            progress: &self.progress,
            now: Timestamp(wall_clock::now()),
            cluster: None,
            target: None,
            is_target_damaged: false,
            excluded: self.config.backups.excluded(&self.source.vm),
            encoding: PieceEncoding::Raw,
            is_scheduled: self.spec.scheduled,
        }
    }

    /// Waits until no other operation uses the volumes, for at most `limit`. A test copy or a base gives way.
    fn wait_for_lock(&self, mut limit: Duration) -> Result<VolumeLock, JobError> {
        let began = Instant::now();
        loop {
            if self.volumes.preempt(&self.instance) {
                limit = limit.max(PREEMPTION_WAIT);
            }
            match self.volumes.lock_instance(&self.instance) {
                Err(VolumesError::Busy { .. }) if began.elapsed() < limit && !self.obstructs_restore() => {
                    self.pause_briefly()?;
                }
                locked => return Ok(locked?),
            }
        }
    }

    /// Returns whether this job is part of a live update, for whose end a restore or rollback waits with the lock.
    fn obstructs_restore(&self) -> bool {
        self.local.update == Some(UpdateSnapshot::Final) && self.run_dir.volume_replacement(&self.instance).exists()
    }

    /// Locks the volumes, and discards any replacement for them that a killed job has left.
    fn lock_volumes(&self, limit: Duration) -> Result<VolumeLock, JobError> {
        let lock = self.wait_for_lock(limit)?;
        self.discard_replacement().map(|()| lock)
    }

    fn discard_replacement(&self) -> Result<(), JobError> {
        run_dir::remove(&self.run_dir.volume_replacement(&self.instance)).map_err(JobError::Record)?;
        Ok(self.volumes.discard_staged(&self.instance)?)
    }

    /// Waits until the next poll, unless the job is cancelled.
    fn pause_briefly(&self) -> Result<(), JobError> {
        self.progress.check().map_err(OperationError::from)?;
        std::thread::sleep(POLL_INTERVAL);
        Ok(())
    }

    /// Undoes what a killed job has done, or completes it if it had asked the cluster for a restart.
    pub fn recover(&self) -> Result<JobOutcome, JobError> {
        if self.spec.operation().is_some_and(VolumeOperation::is_trial) {
            return self.recover_trial();
        }
        if !self.spec.operation().is_some_and(operations::needs_lock) {
            return Err(JobError::Killed);
        }

        let _lock = self.wait_for_lock(Duration::MAX)?;
        if self.progress.report().step == VolumeStep::Restarting {
            return self.resume_restart();
        }

        self.discard_replacement()?;
        self.operation().clean_up()?;

        // The job may have been killed just after it had replaced the volumes, which leaves a standby's copy out of
        // sync.
        if matches!(
            self.spec.operation(),
            Some(
                VolumeOperation::Restore
                    | VolumeOperation::Rollback
                    | VolumeOperation::RestoreCopy
                    | VolumeOperation::Reseed
            )
        ) {
            invalidate_copy(&self.config, &self.instance)?;
        }

        self.conclude_killed()
    }

    /// Releases a copy that a killed job has restored, and returns the error that says how far the job has come.
    fn conclude_killed(&self) -> Result<JobOutcome, JobError> {
        self.release_restored_copy()?;
        if self.volumes.has_taken_effect(&self.instance, self.recorder.record().staged_id) {
            return Err(JobError::KilledAfterReplacement(self.instance.clone()));
        }
        Err(JobError::Killed)
    }
}

impl GuestControl for VolumeJobRun {
    fn state(&self) -> RunState {
        RunState::of(&self.run_dir, &self.instance)
    }

    fn final_changes(&self) -> FinalChanges {
        self.run_dir.vm_final_changes(&self.instance).read().ok().flatten().unwrap_or_default()
    }

    fn account(&self) -> Result<AccountIds, AccountError> {
        AccountIds::lookup(&self.config.vm_account(), Some(KVM_GROUP))
    }

    fn is_home(&self) -> bool {
        let is_own = |found: &proto::Volumes| {
            found.node == self.config.name().as_str() && found.state() != Some(VolumeState::Unused)
        };
        self.cluster.volumes(&self.instance).is_ok_and(|all| all.iter().any(is_own))
    }

    fn is_member(&self, host: &NodeName) -> bool {
        self.cluster.overview().is_ok_and(|overview| overview.hosts.iter().any(|member| member.name == host.as_str()))
    }

    fn release_of(&self, runner: &StorePath) -> RecordedRelease {
        let known = self.cluster.releases(&self.instance, Some(runner)).ok().and_then(|listed| listed.of_runner);
        known.as_ref().map_or_default(history::to_record)
    }

    fn sync(&self) -> Result<(), String> {
        // The agent is asked only for a guest that it can reach, so that no other backup depends on it.
        if !exec::runs_commands(&guest_access(&self.run_dir, &self.instance)) {
            return Ok(());
        }
        self.cluster.sync_guest(&self.instance, self.config.name()).map_or(Ok(()), Err)
    }

    fn set_paused(&self, paused: bool) -> Result<(), String> {
        let mut hold = self.hold.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = if paused {
            BackupHold::take(&self.run_dir, &self.instance).map(|taken| *hold = Some(taken))
        } else {
            hold.take().map_or(Ok(()), |hold| hold.release(&self.run_dir, &self.instance))
        };
        changed.map_err(|error| error_chain(&error))
    }
}
