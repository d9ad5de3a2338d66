//! Pausing and resuming a VM.
//!
//! The launcher pauses the VM from a separate unit, because only the VM's user may use the hypervisor's control socket.

use std::time::Duration;

use blixard_model::unit::VmUnit;

use super::{Systemd, UnitsError};
use crate::guest_monitor::GuestFaults;
use crate::hypervisor::holds::{Hold, Holds};
use crate::nix::NixStore;
use crate::{fence, guest_monitor};

/// How long a resume waits for the clock to be set. A slower guest gets it in the background.
const CLOCK_SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a resume waits for the guest monitor to see the guest running.
const SPACE_TIMEOUT: Duration = Duration::from_secs(6);

impl<N: NixStore> Systemd<N> {
    pub(super) async fn set_paused(&self, vm: &VmUnit, paused: bool) -> Result<(), UnitsError> {
        let instance = &vm.instance;
        let action = if paused { "pause" } else { "resume" };
        if fence::is_suspended(instance) {
            return Err(UnitsError::Suspended { instance: instance.clone() });
        }

        let holds = Holds::of(&self.run_dir, instance);
        let was_paused = holds.has(Hold::Operator);
        if was_paused && !paused {
            // The agent may exit before it has set the clock, so record that the clock is behind. A failure is ignored,
            // because a full run directory must not prevent the resume.
            _ = self.run_dir.vm_clock_behind(instance).write(&());
        }

        let unit = format!("blixard-{action}@{instance}.service");
        let result = self.services.bus.job("StartUnit", &(&*unit, "replace")).await;
        self.services.bus.touch();
        match result {
            Ok(result) if result == "done" => {}
            Ok(_) if holds.awaits_relay() => {
                return Err(UnitsError::HeldByRelay { action, instance: instance.clone() });
            }
            Ok(_) => return Err(UnitsError::Pause { action, instance: instance.clone(), unit }),
            Err(source) => return Err(UnitsError::Start { unit, source }),
        }
        if paused {
            return Ok(());
        }

        if holds.has(Hold::Backup) {
            return Err(UnitsError::HeldForBackup { instance: instance.clone() });
        }
        self.confirm_writes(vm).await?;
        if was_paused {
            let _ = tokio::time::timeout(CLOCK_SYNC_TIMEOUT, self.clocks.spawn(&self.run_dir, instance)).await;
        }
        Ok(())
    }

    /// Fails if a resumed guest still cannot write: QEMU accepts the resume, and pauses the guest again.
    async fn confirm_writes(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        let mut changes = self.services.bus.changes();
        let deadline = tokio::time::Instant::now() + SPACE_TIMEOUT;
        let obstacle = || {
            let instance = vm.instance.clone();
            match GuestFaults::read(&self.run_dir, &instance) {
                GuestFaults { full: Some(full), .. } => Some(UnitsError::DiskFull { instance, image: full.image }),
                GuestFaults { error: Some(error), .. } if error.is_paused => {
                    Some(UnitsError::DiskError { instance, image: error.image })
                }
                _ => None,
            }
        };
        if obstacle().is_some() {
            // An operator may have stopped the service.
            let _ = guest_monitor::request(&self.run_dir, vm);
        }
        while let Some(error) = obstacle() {
            if !matches!(tokio::time::timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
                return Err(error);
            }
        }
        Ok(())
    }
}
