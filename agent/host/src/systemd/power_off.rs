//! Forced stops: killing a VM without waiting for its guest to shut down.

use blixard_core::types::{Generation, InstanceId};

use super::{BusError, SIGKILL, Systemd, UnitsError, file_error, vm_unit};
use crate::nix::NixStore;

impl<N: NixStore> Systemd<N> {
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
