//! Ends the hold of a backup with its owner.
//!
//! The job locks a file and starts `blixard-hold@INSTANCE`. That unit takes the hold, waits for the lock, and releases the
//! hold in its `ExecStopPost=`. So the guest resumes whichever of the two is killed.

use std::fs::File;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{io, thread};

use blixard_model::types::InstanceId;
use blixard_sys::program::run_tool;

use super::{Hold, HoldConnection, Holds};
use crate::fence::{processes_of, wait_while_suspended};
use crate::run_dir::RunDir;

pub(crate) const UNIT_PREFIX: &str = "blixard-hold@";
/// How long a job waits for the end of its hold. The unit keeps trying after that.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The job's end of a hold. Dropping it ends the hold, without waiting for that.
pub struct BackupHold(File);

impl BackupHold {
    /// Returns once the guest is paused.
    ///
    /// # Errors
    /// The lock cannot be taken, or the unit fails.
    pub fn take(run_dir: &RunDir, id: &InstanceId) -> io::Result<Self> {
        wait_while_suspended(id);
        let lock = File::create(run_dir.backup_hold_owner(id))?;
        lock.lock()?;
        run_tool(Command::new("systemctl").args(["restart", &format!("{UNIT_PREFIX}{id}.service")]), "")?;
        Ok(Self(lock))
    }

    /// Returns once the hold has ended.
    ///
    /// # Errors
    /// The hypervisor does not respond.
    pub fn release(self, run_dir: &RunDir, id: &InstanceId) -> io::Result<()> {
        self.0.unlock()?;
        wait_while_suspended(id);
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while is_held(run_dir, id) {
            if Instant::now() >= deadline {
                return Err(io::Error::other(format!("timed out; see `journalctl -u {UNIT_PREFIX}{id}`")));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

fn is_held(run_dir: &RunDir, id: &InstanceId) -> bool {
    Holds::of(run_dir, id).has(Hold::Backup) && !processes_of(id).is_empty()
}

/// Returns whether a hold has outlived its owner, because its unit was killed too.
pub(crate) fn is_orphaned(run_dir: &RunDir, id: &InstanceId) -> bool {
    is_held(run_dir, id)
        && !File::open(run_dir.backup_hold_owner(id)).is_ok_and(|owner| owner.try_lock_shared().is_err())
}

/// Notifies systemd that the hold is taken, and waits until its owner has finished or died.
pub(crate) fn await_owner(run_dir: &RunDir, id: &InstanceId) -> io::Result<()> {
    sd_notify::notify(&[sd_notify::NotifyState::Ready])?;
    File::open(run_dir.backup_hold_owner(id))?.lock_shared()
}

/// Releases the hold, however long a suspension or a migration delays that. The first attempt is made even without a
/// hold, because a pause that has timed out may still have taken effect.
pub fn end(run_dir: &RunDir, id: &InstanceId) {
    let holds = Holds::of(run_dir, id);
    while let Err(error) =
        HoldConnection::open(run_dir, id).and_then(|mut guest| holds.release(Hold::Backup, &mut guest))
    {
        if !is_held(run_dir, id) {
            return;
        }
        eprintln!("blixard launcher: cannot resume {id} yet: {}", blixard_sys::error_chain(&error));
        thread::sleep(RETRY_DELAY);
    }
    // A full run directory costs only the correction of the clock.
    _ = run_dir.vm_clock_behind(id).write(&());
}
