//! Decides whether a guest executes: it runs when nothing holds it. No other code pauses or resumes a guest.
//!
//! A hold is a file in the run directory, so any process can apply the rule without the agent. It does so on an exclusive
//! connection to the hypervisor. docs/internals/replication.md has the reasons. The invariants are:
//!
//! 1. No release resumes a guest that another hold still holds, and the last one does.
//! 2. A hold is recorded before its pause, and removed after its resume. So a crash leaves no guest paused without a
//!    hold, and repeating the request completes it.
//! 3. Only the relay ends the hold of a mirror or a migration. Until then, nobody else pauses or resumes the guest.
//! 4. A stop overrides all other holds.
//! 5. The fence freezes and kills guests through their cgroups, whatever holds them.

pub mod backup;
mod connection;

use std::fs::File;
use std::io;
use std::path::PathBuf;

use blixard_model::types::InstanceId;
pub(crate) use connection::HoldConnection;
use serde_json::json;

use super::qmp::{Monitor, MonitorError};
use crate::run_dir::{self, RunDir};

/// A reason why a guest must not execute.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Hold {
    /// `blixard vm pause`.
    Operator,
    /// A backup or snapshot is copying the volumes.
    Backup,
    /// A write has failed. QEMU takes this hold by itself, and again after any resume that comes too early.
    Disk,
    /// The relay has not attached the mirrors of a guest that has started paused.
    Mirror,
    /// The guest may be running on the other host of a live migration.
    Migration,
}

/// The state of a guest's CPUs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Execution {
    /// Also the state of a hypervisor that does not report one.
    Running,
    Paused,
    /// The guest has suspended itself to RAM.
    Asleep,
    /// QEMU has paused the guest to send the rest of it. The relay records its hold only afterwards.
    Sent,
}

/// An exclusive connection to a hypervisor.
pub(crate) trait ConnectedHypervisor {
    fn execution(&mut self) -> io::Result<Execution>;
    fn send(&mut self, request: HoldRequest) -> io::Result<()>;
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HoldRequest {
    Pause,
    Resume,
    Wake,
}

/// QEMU serves one client at a time.
impl ConnectedHypervisor for Monitor {
    fn execution(&mut self) -> io::Result<Execution> {
        Ok(match self.execute("query-status", &json!({})).map_err(io::Error::other)?["status"].as_str() {
            Some("running") => Execution::Running,
            Some("suspended") => Execution::Asleep,
            Some("finish-migrate" | "postmigrate") => Execution::Sent,
            _ => Execution::Paused,
        })
    }

    fn send(&mut self, request: HoldRequest) -> io::Result<()> {
        let command = match request {
            HoldRequest::Pause => "stop",
            HoldRequest::Resume => "cont",
            HoldRequest::Wake => "system_wakeup",
        };
        self.execute(command, &json!({})).map(drop).map_err(|error| match error {
            MonitorError::Unreachable { source, .. } => source,
            refusal @ MonitorError::Refused { .. } => io::Error::other(refusal),
        })
    }
}

/// The holds of one guest.
#[derive(Clone, Copy)]
pub struct Holds<'a> {
    run_dir: &'a RunDir,
    instance: &'a InstanceId,
}

impl<'a> Holds<'a> {
    pub const fn of(run_dir: &'a RunDir, instance: &'a InstanceId) -> Self {
        Self { run_dir, instance }
    }

    /// Released relays and launchers use the same files.
    fn file(self, hold: Hold) -> Option<PathBuf> {
        match hold {
            Hold::Operator => Some(self.run_dir.vm_paused(self.instance).into_path()),
            Hold::Backup => Some(self.run_dir.vm_backup_hold(self.instance).into_path()),
            Hold::Disk => None,
            Hold::Mirror => Some(self.run_dir.vm_awaits_mirror(self.instance).into_path()),
            Hold::Migration => Some(self.run_dir.vm_hold(self.instance).into_path()),
        }
    }

    fn is_stopping(self) -> bool {
        self.run_dir.vm_run(self.instance).stop().exists()
    }

    /// Returns whether a hold is recorded, and no stop overrides it.
    pub fn has(self, hold: Hold) -> bool {
        let is_of_relay = matches!(hold, Hold::Mirror | Hold::Migration);
        self.file(hold).is_some_and(|file| file.try_exists().unwrap_or(is_of_relay))
            && (is_of_relay || !self.is_stopping())
    }

    /// Returns whether an operator or a backup holds the guest.
    pub fn is_paused(self) -> bool {
        self.has(Hold::Operator) || self.has(Hold::Backup)
    }

    /// Returns whether a mirror or a migration holds the guest.
    pub fn awaits_relay(self) -> bool {
        self.has(Hold::Mirror) || self.has(Hold::Migration)
    }

    /// Records the hold of an operator or a backup, and pauses the guest. A refusal leaves the holds as they were.
    pub(crate) fn take(self, hold: Hold, hypervisor: &mut impl ConnectedHypervisor) -> io::Result<()> {
        self.check_relay(hypervisor)?;
        if self.is_stopping() {
            return Err(io::Error::other("the VM is stopping"));
        }
        let is_new = !self.has(hold);
        // An empty file also fits into a full run directory.
        self.file(hold).map(File::create).transpose()?;
        hypervisor.send(HoldRequest::Pause).inspect_err(|error| {
            // A pause that has timed out may yet take effect. The unit of a backup follows it with a resume.
            let has_timed_out = matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut);
            let is_pending = hold == Hold::Operator && has_timed_out;
            if is_new && !is_pending {
                _ = self.remove(hold);
            }
        })
    }

    /// Ends a hold that is not the relay's. Returns whether it was the last, so that the guest was resumed.
    pub(crate) fn release(self, hold: Hold, hypervisor: &mut impl ConnectedHypervisor) -> io::Result<bool> {
        self.check_relay(hypervisor)?;
        let is_resumed = self.apply_without(hold, hypervisor)?;
        self.remove(hold).map(|()| is_resumed)
    }

    /// Resumes the guest for the relay, unless it has another hold, and returns whether it did. The relay removes the
    /// file later, because that also keeps a launcher from booting the guest.
    ///
    /// # Errors
    /// QEMU does not respond, or cannot lock the images.
    pub fn lift(self, hold: Hold, monitor: &mut Monitor) -> io::Result<bool> {
        // The end of a migration resumes only the guest that it has sent, not one that has booted since.
        if hold == Hold::Mirror && self.has(Hold::Migration) {
            return Err(io::Error::other("the VM is migrating"));
        }
        self.apply_without(hold, monitor)
    }

    /// Resumes the guest so that it can shut down.
    pub(crate) fn override_for_stop(self, hypervisor: &mut impl ConnectedHypervisor) -> io::Result<()> {
        self.check_relay(hypervisor)?;
        hypervisor.send(HoldRequest::Resume)?;
        wake(hypervisor).map(drop)
    }

    /// Wakes a guest that has suspended itself, because that is not a hold. Returns whether it did.
    pub(crate) fn wake_unless_held(self, hypervisor: &mut impl ConnectedHypervisor) -> io::Result<bool> {
        if self.is_paused() || self.awaits_relay() { Ok(false) } else { wake(hypervisor) }
    }

    fn apply_without(self, ending: Hold, hypervisor: &mut impl ConnectedHypervisor) -> io::Result<bool> {
        let recorded = [Hold::Operator, Hold::Backup, Hold::Mirror, Hold::Migration];
        if !recorded.into_iter().any(|hold| hold != ending && self.has(hold)) {
            return hypervisor.send(HoldRequest::Resume).map(|()| true);
        }
        let execution = hypervisor.execution()?;
        // Only a resume takes QEMU out of the state of a sent guest.
        if execution == Execution::Sent {
            hypervisor.send(HoldRequest::Resume)?;
        }
        if execution != Execution::Paused {
            hypervisor.send(HoldRequest::Pause)?;
        }
        Ok(false)
    }

    /// Fails if the relay holds the guest, or is about to.
    fn check_relay(self, hypervisor: &mut impl ConnectedHypervisor) -> io::Result<()> {
        if hypervisor.execution()? == Execution::Sent || self.has(Hold::Migration) {
            Err(io::Error::other("the VM is migrating"))
        } else if self.has(Hold::Mirror) {
            Err(io::Error::other("the guest has not started yet; see `blixard status`"))
        } else {
            Ok(())
        }
    }

    fn remove(self, hold: Hold) -> io::Result<()> {
        self.file(hold).map_or(Ok(()), |file| run_dir::remove(&file).map_err(io::Error::other))
    }
}

fn wake(hypervisor: &mut impl ConnectedHypervisor) -> io::Result<bool> {
    let is_asleep = hypervisor.execution()? == Execution::Asleep;
    if is_asleep {
        hypervisor.send(HoldRequest::Wake)?;
    }
    Ok(is_asleep)
}

#[cfg(test)]
mod tests;
