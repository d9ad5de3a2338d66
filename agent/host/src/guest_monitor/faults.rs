//! The records that tell the agent about a guest's full or failing disk.

use blixard_model::types::InstanceId;
use blixard_model::unit::DiskFault;
use serde::{Deserialize, Serialize};

use super::notify_agent;
use crate::run_dir::{FileError, RunDir};

/// The record of a guest that is paused for lack of space.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskFull {
    /// The real path of the image that cannot be written, as printable text.
    pub image: String,
    /// The free space at which the guest is resumed.
    pub required_bytes: u64,
}

/// The record of a guest whose disk has returned IO errors.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskError {
    /// As in [`DiskFull`].
    pub image: String,
    /// Whether QEMU has paused the guest and keeps its writes. Otherwise the guest has seen the errors, and the record
    /// stays until it exits.
    pub is_paused: bool,
}

/// The records of one guest.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GuestFaults {
    pub full: Option<DiskFull>,
    pub error: Option<DiskError>,
}

impl GuestFaults {
    pub fn read(run_dir: &RunDir, instance: &InstanceId) -> Self {
        Self {
            full: run_dir.vm_disk_full(instance).read().ok().flatten(),
            error: run_dir.vm_disk_error(instance).read().ok().flatten(),
        }
    }

    /// Returns why QEMU has paused the guest, if it has.
    pub fn pause(&self) -> Option<DiskFault> {
        let is_failing = self.error.as_ref().is_some_and(|error| error.is_paused);
        self.full.as_ref().map(|_| DiskFault::Full).or(is_failing.then_some(DiskFault::Failing))
    }

    /// Replaces the records of a guest, and notifies the agent of a change.
    pub(super) fn record(&self, run_dir: &RunDir, id: &InstanceId) -> Result<(), FileError> {
        let before = Self::read(run_dir, id);
        if before == *self {
            return Ok(());
        }
        let has_resumed = before.pause().is_some() && self.pause().is_none();
        let clock = if has_resumed { run_dir.vm_clock_behind(id).write(&()) } else { Ok(()) };
        let error = run_dir.vm_disk_error(id).set(self.error.as_ref());
        let full = run_dir.vm_disk_full(id).set(self.full.as_ref());
        notify_agent();
        error.and(full)?;
        let change = match self {
            Self { full: Some(full), .. } => format!("is paused: no space left for {}", full.image),
            Self { error: Some(error), .. } => format!("has IO errors on {}", error.image),
            _ => "no longer waits for its disk".to_owned(),
        };
        eprintln!("blixard guest monitor: {id} {change}");
        clock
    }
}
