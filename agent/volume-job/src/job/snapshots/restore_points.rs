//! The jobs that take restore points. They give way to everything else, and an update waits for them only briefly.
//!
//! A point that is not taken is no failure of its job. The reason goes to the run directory, from where the agent
//! reports it.

use std::time::{Duration, Instant};

use blixard_daemon::volume_jobs::JobDir;
use blixard_host::backup::error::OperationError;
use blixard_host::backup::guest::{GuestControl as _, RunState};
use blixard_host::backup::operation::{Made, Operation};
use blixard_host::backup::restore_points::{MissingPoint, PointOccasion, PointRequest, room};
use blixard_host::backup::targets::PieceEncoding;
use blixard_host::files::space::Space;
use blixard_host::run_dir;
use blixard_host::volumes::lock::{PreemptibleHolder, PreemptibleLock};
use blixard_model::manifest::RestorePointPolicy;
use blixard_sys::ErrorText;

use crate::job::waiting::{interruptibly, when_unobstructed};
use crate::job::{BRIEF_WAIT, JobError, JobOutcome, POLL_INTERVAL, VolumeJobRun};

/// How long an update waits while its guest still serves, and how long once that has stopped. The agent allows each of
/// them five seconds more, which adds up to a minute.
const BASE_TIMEOUT: Duration = Duration::from_secs(35);
const FINAL_TIMEOUT: Duration = Duration::from_secs(15);

impl VolumeJobRun {
    pub(in crate::job) fn take_restore_point(&self, occasion: PointOccasion) -> Result<JobOutcome, JobError> {
        let attempt = match occasion {
            PointOccasion::Schedule => self.run_schedule(),
            PointOccasion::BeforeStop => self.take_update_point(occasion, BASE_TIMEOUT),
            PointOccasion::BeforeUpdate => self.take_update_point(occasion, FINAL_TIMEOUT),
        };

        let message = match attempt {
            Ok(Some(Made { entry, warnings })) => {
                self.record_missing(None)?;
                let message = format!("restore point \"{}\" of {} was taken", entry.name, self.instance);
                return Ok(JobOutcome { message, warnings, backups: Vec::new() });
            }
            Ok(None) => format!("{} needs no restore point now", self.instance),
            Err(error) if error.is_cancellation() => return Err(error),
            Err(JobError::Operation(OperationError::MissingPoint(missing))) => {
                self.record_missing(Some(&missing))?;
                format!("{} gets no restore point: {}", self.instance, ErrorText::of(&missing).message)
            }
            // An error that persists fails only the first job, which records an event.
            Err(error) => {
                let missing = MissingPoint::Failed(ErrorText::of(&error).to_string());
                if self.missing().as_ref() != Some(&missing) {
                    self.record_missing(Some(&missing))?;
                    return Err(error);
                }
                format!("{} still gets no restore point", self.instance)
            }
        };
        Ok(JobOutcome { message, ..JobOutcome::default() })
    }

    fn missing(&self) -> Option<MissingPoint> {
        run_dir::read(&self.run_dir.missing_restore_point(&self.instance)).ok().flatten()
    }

    fn record_missing(&self, missing: Option<&MissingPoint>) -> Result<(), JobError> {
        let path = self.run_dir.missing_restore_point(&self.instance);
        missing
            .map_or_else(|| run_dir::remove(&path), |missing| run_dir::write(&path, missing))
            .map_err(JobError::Record)
    }

    /// Takes a point if the volumes are here, and lets the oldest expire. Fails with `GaveWay` to be repeated.
    fn run_schedule(&self) -> Result<Option<Made>, JobError> {
        let has_volumes = self.cluster.uses_volumes_on(&self.instance, self.config.name())?;
        let policy = if has_volumes { self.cluster.restore_point_policy(&self.instance)? } else { None };
        let outcome = match policy {
            Some(policy) => self.take_scheduled_point(policy),
            None => self.record_missing(None).map(|()| None),
        };

        // A run that is repeated must not expire a further point each time.
        if !outcome.as_ref().is_err_and(JobError::is_cancellation)
            && let Err(error) = self.operation().expire_restore_point(policy.is_some())
            && error.obstacle().is_none()
        {
            return outcome.and(Err(error.into()));
        }
        outcome
    }

    fn take_scheduled_point(&self, policy: RestorePointPolicy) -> Result<Option<Made>, JobError> {
        let lock =
            when_idle(self.volumes.lock_preemptibly(&self.instance, PreemptibleHolder::Schedule).map_err(Into::into))?;
        let before = self.presence();
        let attempt = self.add_point(PointOccasion::Schedule, policy, || lock.is_preempted());
        drop(lock);

        if self.progress.take_interruption() && attempt.is_err() {
            return Err(JobError::GaveWay);
        }
        match when_idle(attempt) {
            // The latest point still has the present data, so nothing is missing.
            Ok(None) if self.state() != RunState::Paused => self.record_missing(None).map(|()| None),
            Err(JobError::Operation(OperationError::MissingPoint(missing))) => {
                Err(OperationError::from(missing).into())
            }
            Err(error) if !error.is_cancellation() && self.is_interrupted(&error, &before) => Err(JobError::GaveWay),
            outcome => outcome,
        }
    }

    fn take_update_point(&self, occasion: PointOccasion, timeout: Duration) -> Result<Option<Made>, JobError> {
        let deadline = Instant::now() + timeout;
        // After a base that was too slow, the next attempt would be so too, and only prolong the downtime.
        if self.missing() == Some(MissingPoint::TooSlow) {
            return Ok(None);
        }
        let Some(policy) = self.cluster.restore_point_policy(&self.instance)? else { return Ok(None) };

        // A stopped VM must not wait for a long backup, or for the restore that restarts it. Reading is safe meanwhile.
        let lock = if self.state() == RunState::Stopped {
            self.volumes.preempt_holder(&self.instance, PreemptibleHolder::Schedule);
            None
        } else {
            match self.lock_for_update(occasion, timeout) {
                Err(error) if error.obstacle().is_some() && occasion == PointOccasion::BeforeStop => return Ok(None),
                locked => Some(locked?),
            }
        };

        let is_late = || Instant::now() >= deadline;
        let must_end = || is_late() || lock.as_ref().is_some_and(PreemptibleLock::is_preempted);
        let before = self.presence();
        let attempt = self.add_point(occasion, policy, must_end).map_err(JobError::from);
        let was_interrupted = self.progress.take_interruption();
        match attempt {
            Err(_) if is_late() => Err(OperationError::from(MissingPoint::TooSlow).into()),
            // The point after the stop needs no base.
            Err(_) if occasion == PointOccasion::BeforeStop && (was_interrupted || self.presence() != before) => {
                Ok(None)
            }
            attempt => attempt,
        }
    }

    /// Locks the volumes of a running guest. This waits for a holder that gives way, and only briefly for any other.
    fn lock_for_update(&self, occasion: PointOccasion, timeout: Duration) -> Result<PreemptibleLock, OperationError> {
        // The guest's stop would end a test copy anyway, but a live update would not.
        let has_preempted = match occasion {
            PointOccasion::BeforeStop => self.volumes.preempt(&self.instance),
            _ => self.volumes.preempt_holder(&self.instance, PreemptibleHolder::Schedule),
        };
        let limit = if has_preempted { timeout / 2 } else { BRIEF_WAIT };
        when_unobstructed(limit, &self.progress, || {
            Ok(self.volumes.lock_preemptibly(&self.instance, PreemptibleHolder::Requested)?)
        })
    }

    fn add_point(
        &self,
        occasion: PointOccasion,
        policy: RestorePointPolicy,
        must_end: impl Fn() -> bool + Sync,
    ) -> Result<Option<Made>, OperationError> {
        // A cluster with restore points has the feature level of compressed pieces.
        let operation = Operation { encoding: PieceEncoding::Compressed, ..self.operation() };
        let own_floor = Space::of(self.volumes.root()).map_or(0, |space| room::floor_bytes(&space, 0));
        let floor_bytes = JobDir::new(&self.run_dir).floor().unwrap_or(own_floor);

        let request = PointRequest { occasion, policy, floor_bytes };
        let limit = if occasion == PointOccasion::Schedule { Duration::ZERO } else { Duration::MAX };
        interruptibly(&self.progress, POLL_INTERVAL, must_end, || {
            when_unobstructed(limit, &self.progress, || operation.take_restore_point(request))
        })
    }
}

/// Replaces the error of a step that another operation was in the way of.
fn when_idle<T>(result: Result<T, OperationError>) -> Result<T, JobError> {
    result.map_err(|error| if error.obstacle().is_some() { JobError::GaveWay } else { error.into() })
}
