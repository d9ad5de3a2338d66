//! Forced stops: killing a VM without waiting for its guest to shut down.

use std::time::Duration;

use blixard_model::types::{Generation, InstanceId};

use super::{BusError, SIGKILL, Systemd, UnitsError, file_error, vm_unit};
use crate::nix::NixStore;
use crate::run_dir::InstalledVm;
use crate::runner::Runner;
use crate::{fence, relay};

/// How long a forced stop waits for a QEMU with mirrors to exit by itself.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

impl<N: NixStore> Systemd<N> {
    /// Terminates a QEMU whose volumes have a copy, unless a generation after `stopped` is installed. A kill must follow.
    ///
    /// On SIGTERM, QEMU stops the guest at once and completes the writes in progress, so the copy needs no comparison.
    pub(super) async fn close_mirrors(&self, instance: &InstanceId, stopped: Generation) {
        let Ok(Some(InstalledVm { unit: vm, .. })) = self.run_dir.vm(instance).read() else { return };
        let is_mirrored = matches!(relay::is_primary(&self.run_dir, instance), Ok(true))
            && Runner::of(&vm.runner).uses_hypervisor("qemu");
        let is_stuck = fence::is_suspended(instance)
            || self.run_dir.vm_disk_error(instance).exists()
            || self.run_dir.vm_disk_full(instance).exists();
        if vm.generation > stopped || !is_mirrored || is_stuck {
            return;
        }
        if self.run_dir.vm_powered_off(instance).write(&()).is_ok() {
            self.stopped.record_kill(instance, vm.generation);
            // No stop job comes first, because that kills a unit with automatic failover.
            _ = tokio::time::timeout(CLOSE_TIMEOUT, self.services.terminate(&vm_unit(instance, vm.failover))).await;
        }
    }

    /// Kills the hypervisor of `instance`, unless a generation after `stopped` is installed.
    pub(super) async fn power_off_vm(&self, instance: &InstanceId, stopped: Generation) -> Result<(), UnitsError> {
        let installed = self.run_dir.vm(instance).read().map_err(file_error(&instance.to_string()))?;
        let Some(vm) = installed.map(|file| file.unit).filter(|vm| vm.generation <= stopped) else { return Ok(()) };
        self.stopped.record_kill(instance, vm.generation);
        let unit = vm_unit(instance, vm.failover);
        let bus = &self.services.bus;
        // The stop job keeps systemd from restarting the unit. Only the main process is killed, because `ExecStopPost=`
        // may already be cleaning up; systemd kills the other processes.
        let stop = (&*unit, "ignore-dependencies");
        let kill = (&*unit, "main", SIGKILL);
        // Both calls are queued right after the generation check. A later start installs its file before it calls
        // systemd, so its calls come after these.
        let (queued, killed) =
            tokio::join!(biased; bus.begin_job("StopUnit", &stop), bus.manager::<_, ()>("KillUnit", &kill));
        let has_exited = |error: &BusError| error.is_no_such_unit() || error.is_no_such_process();
        match queued.and(killed) {
            Err(source) if !has_exited(&source) => Err(UnitsError::Stop { unit, source }),
            _ => Ok(()),
        }
    }
}
