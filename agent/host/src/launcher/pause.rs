//! The commands of the units that take and release the holds of an operator or a backup.

use std::io;
use std::time::{Duration, Instant};

use blixard_model::types::InstanceId;

use super::LauncherError;
use crate::hypervisor::holds::{Hold, HoldConnection, Holds, backup};
use crate::run_dir::RunDir;

/// How long a request waits for the relay to resume a guest that has started paused.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(10);
const MIRROR_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Takes a hold. For a backup, returns only when its owner has finished.
///
/// # Errors
/// The hypervisor cannot be reached, or does not pause the guest.
pub fn pause(run_dir: &RunDir, id: &InstanceId, hold: Hold) -> Result<(), LauncherError> {
    connect(run_dir, id)
        .and_then(|mut guest| Holds::of(run_dir, id).take(hold, &mut guest))
        .and_then(|()| if hold == Hold::Backup { backup::await_owner(run_dir, id) } else { Ok(()) })
        .map_err(|source| LauncherError::Pause { name: id.to_string(), paused: true, source })
}

/// Releases the operator's hold.
///
/// # Errors
/// The hypervisor cannot be reached, or does not resume the guest.
pub fn resume(run_dir: &RunDir, id: &InstanceId) -> Result<(), LauncherError> {
    connect(run_dir, id)
        .and_then(|mut guest| {
            let holds = Holds::of(run_dir, id);
            if backup::is_orphaned(run_dir, id) {
                holds.release(Hold::Backup, &mut guest)?;
            }
            holds.release(Hold::Operator, &mut guest).map(drop)
        })
        .map_err(|source| LauncherError::Pause { name: id.to_string(), paused: false, source })
}

fn connect(run_dir: &RunDir, id: &InstanceId) -> io::Result<HoldConnection> {
    let holds = Holds::of(run_dir, id);
    let deadline = Instant::now() + MIRROR_TIMEOUT;
    while holds.has(Hold::Mirror) && Instant::now() < deadline {
        std::thread::sleep(MIRROR_POLL_INTERVAL);
    }
    HoldConnection::open(run_dir, id)
}
