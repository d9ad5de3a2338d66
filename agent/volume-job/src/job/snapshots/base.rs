//! The step of an update that comes before the guest's stop: it takes the base of the update's snapshot.
//!
//! The guest serves until this step ends, so the step waits for room and for other operations instead of failing. It
//! gives way to any operation that comes later, and ends when the update is reverted.

use std::thread;
use std::time::{Duration, Instant};

use blixard_host::backup::error::OperationError;
use blixard_host::backup::operation::{Made, Operation};
use blixard_host::volumes::VolumesError;
use blixard_host::volumes::lock::PreemptibleHolder;
use blixard_host::volumes::progress::VolumeStep;
use blixard_sys::ErrorText;

use crate::job::waiting::interruptibly;
use crate::job::{JobError, VolumeJobRun};

/// How often the step checks whether it may continue. An operation that it gives way to polls the lock more often.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An attempt may fill half of the free space before it fails, so the next one waits this many times as long as it took.
const FULL_DISK_BACKOFF: u32 = 10;

impl VolumeJobRun {
    /// Returns `None` if the update gains nothing from a base, or is no longer pending.
    pub(super) fn take_base(&self, operation: &Operation<'_>) -> Result<Option<Made>, JobError> {
        // The guest's stop would end a test copy anyway.
        self.volumes.preempt(&self.instance);

        let mut due = Instant::now();
        while self.awaits_update() {
            let began = Instant::now();
            if began >= due {
                let attempt = self.attempt_base(operation);
                let was_interrupted = self.progress.take_interruption();
                let obstacle = match attempt {
                    // Even a complete base waits, because the other operation may be the update's rollback.
                    _ if was_interrupted => "another operation".to_owned(),
                    Err(JobError::Operation(error)) if error.lacks_room() => {
                        due = Instant::now() + began.elapsed() * FULL_DISK_BACKOFF;
                        format!("room for the snapshot before the update: {}", ErrorText::of(&error).message)
                    }
                    Err(JobError::Operation(error)) => error.obstacle().ok_or(error)?,
                    done => return done,
                };
                self.progress.begin(VolumeStep::Waiting, 0);
                self.progress.set_detail(obstacle);
            }

            self.progress.check().map_err(OperationError::from)?;
            thread::sleep(CHECK_INTERVAL);
        }
        Ok(None)
    }

    fn attempt_base(&self, operation: &Operation<'_>) -> Result<Option<Made>, JobError> {
        let rollback_runner = self.rollback_runner().ok().flatten();
        let lock = match self.volumes.lock_preemptibly(&self.instance, PreemptibleHolder::Requested) {
            // Without a base to gain, the update does not wait for a long backup.
            Err(VolumesError::Busy { .. }) if !operation.may_take_base() => {
                operation.ensure_room_for_update(rollback_runner.as_ref())?;
                return Ok(None);
            }
            locked => locked?,
        };

        let must_end = || lock.is_preempted() || !self.awaits_update();
        let take = || operation.snapshot_before_stop(rollback_runner.as_ref());
        let made = interruptibly(&self.progress, CHECK_INTERVAL, must_end, take);
        if lock.is_preempted() {
            self.progress.interrupt();
        }
        Ok(made?)
    }

    /// Returns whether the instance has yet to be given its declared runner, or the cluster does not say.
    fn awaits_update(&self) -> bool {
        let Ok(shown) = self.cluster.instance(&self.instance) else { return true };
        shown.is_some_and(|shown| !shown.pending_runner.is_empty())
    }
}
