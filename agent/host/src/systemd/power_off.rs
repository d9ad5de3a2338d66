//! Forced stops: killing a VM without waiting for its guest to shut down.

use std::time::Duration;

use blixard_core::types::{Generation, InstanceId};
use rustix::process::Signal;

use super::bus::Job;
use super::{BusError, SIGKILL, Systemd, UnitsError, file_error, vm_unit};
use crate::nix::NixStore;
use crate::run_dir::{self, InstalledVm};

/// How long a hypervisor may take to exit by itself before it is killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

impl<N: NixStore> Systemd<N> {
    /// Kills the hypervisor of `instance`, unless a generation after `stopped` is installed.
    pub(super) async fn power_off_vm(&self, instance: &InstanceId, stopped: Generation) -> Result<(), UnitsError> {
        self.signal_vm(instance, stopped, SIGKILL).await.map(drop)
    }

    /// Ends a paused hypervisor, whose guest is elsewhere. Unlike a kill, its exit is no failure of the unit.
    pub(super) async fn terminate_vm(&self, instance: &InstanceId) -> Result<(), UnitsError> {
        let any = Generation(u64::MAX);
        if let Some(stop) = self.signal_vm(instance, any, Signal::TERM.as_raw()).await?
            && let Ok(Ok(_)) = tokio::time::timeout(EXIT_TIMEOUT, stop.wait()).await
        {
            return Ok(());
        }
        self.power_off_vm(instance, any).await
    }

    /// Returns the unit's stop job, if the hypervisor has got the signal.
    async fn signal_vm(
        &self,
        instance: &InstanceId,
        stopped: Generation,
        signal: i32,
    ) -> Result<Option<Job>, UnitsError> {
        let installed =
            run_dir::read::<InstalledVm>(&self.run_dir.vm(instance)).map_err(file_error(&instance.to_string()))?;
        let Some(vm) = installed.map(|file| file.unit).filter(|vm| vm.generation <= stopped) else { return Ok(None) };
        self.stopped.record_kill(instance, vm.generation);
        let (unit, bus) = (vm_unit(instance, vm.failover), &self.services.bus);
        // The stop job keeps systemd from restarting the unit. Only the main process is killed, because `ExecStopPost=`
        // may already be cleaning up; systemd kills the other processes.
        let (stop, kill) = ((&*unit, "ignore-dependencies"), (&*unit, "main", signal));
        // Both calls are queued right after the generation check. A later start installs its file before it calls
        // systemd, so its calls come after these.
        let (queued, killed) =
            tokio::join!(biased; bus.begin_job("StopUnit", &stop), bus.manager::<_, ()>("KillUnit", &kill));
        let has_exited = |error: &BusError| error.is_no_such_unit() || error.is_no_such_process();
        match queued.and_then(|job| killed.map(|()| job)) {
            Err(source) if !has_exited(&source) => Err(UnitsError::Stop { unit, source }),
            signalled => Ok(signalled.ok()),
        }
    }
}
