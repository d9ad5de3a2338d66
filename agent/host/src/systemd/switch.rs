//! The system inside a guest, which another one replaces while the guest runs, as `nixos-rebuild test` does it.
//!
//! | outcome | consequence |
//! | --- | --- |
//! | the switch succeeds | the VM keeps running |
//! | it is [not possible](crate::guest::live_update), the guest is unreachable, or the result is unknown | the VM restarts |
//! | it runs and fails | the instance is unready, so the update fails |
//! | it fails on the way back to the previous system | the VM restarts |

use std::path::Path;
use std::time::Duration;

use blixard_core::types::{NodeEpoch, StorePath};
use blixard_core::unit::VmUnit;
use serde::{Deserialize, Serialize};

use super::{Systemd, UnitsError, files_of, vm_unit};
use crate::guest::exec::{self, Connection, InsideError, quoted};
use crate::guest::live_update::{self, NeedsRestart, Switch};
use crate::guest::network;
use crate::nix::NixStore;
use crate::run_dir::{self, Installed, RunDir};

/// The longest time that a guest may take: its services stop and start meanwhile.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The exit status of `switch-to-configuration` if the new system requires a reboot.
const NEEDS_REBOOT: i32 = 100;

/// The reason why a VM restarts for an update.
#[derive(Debug, thiserror::Error)]
pub enum SystemError {
    #[error(transparent)]
    Impossible(#[from] NeedsRestart),
    #[error("the live switch did not complete: {0}")]
    Incomplete(#[source] InsideError),
}

/// The last switch that has run in a guest since it booted.
#[derive(Serialize, Deserialize)]
struct LastSwitch {
    /// The last runner before it whose switch did not fail.
    from: StorePath,
    to: StorePath,
    failure: Option<String>,
}

/// Returns why the switch to this unit's runner has failed, if it has.
pub fn failed_switch(run_dir: &RunDir, vm: &VmUnit) -> Option<String> {
    last_switch(run_dir, vm).filter(|last| last.to == vm.runner)?.failure
}

fn last_switch(run_dir: &RunDir, vm: &VmUnit) -> Option<LastSwitch> {
    run_dir::read(&run_dir.vm_switch(&vm.instance)).ok().flatten()
}

impl<N: NixStore> Systemd<N> {
    /// Has a VM that runs go on by this unit.
    pub(crate) async fn update_vm(&self, vm: &VmUnit, epoch: NodeEpoch) -> Result<(), UnitsError> {
        let unit = vm_unit(&vm.instance, vm.failover);
        let installed = run_dir::read::<Installed>(&self.run_dir.vm(&vm.instance)).ok().flatten();
        let before = installed.map(|installed| installed.unit).filter(|before| before.runner != vm.runner);
        if let Some(before) = &before {
            self.switch_system(vm, before).await?;
            // Earlier ends say nothing of the new system.
            self.services
                .forget_runs(&unit)
                .await
                .map_err(|source| UnitsError::Start { unit: unit.clone(), source })?;
        }
        self.install_vm(vm, epoch).await?;
        self.services.set_limits(&unit, vm.cpus, vm.memory_max_mib).await?;
        if before.is_some() { self.runners.confirm_kept(vm).await } else { Ok(()) }
    }

    /// Runs the switch and records its result. A failed switch counts as run: the guest has parts of the new system, and a
    /// rollback must undo them.
    async fn switch_system(&self, vm: &VmUnit, before: &VmUnit) -> Result<(), UnitsError> {
        // A VM that an earlier release has started has no such file, and its guest has the system with which it has booted.
        let path = self.run_dir.vm_booted(&vm.instance);
        let files_of = |error| files_of(&vm.instance.to_string())(error);
        let restart = |source: SystemError| UnitsError::System { instance: vm.instance.clone(), source };
        let booted = run_dir::read::<StorePath>(&path).map_err(files_of)?.unwrap_or_else(|| before.runner.clone());
        run_dir::write(&path, &booted).map_err(files_of)?;
        // The guest loads its kernel's modules from there for as long as it runs.
        self.runners.keep_booted(&vm.instance, &booted).await?;
        self.runners.keep(vm).await?;
        if !own_addresses(before).eq(own_addresses(vm)) {
            return Err(restart(NeedsRestart::BootOnly("its addresses").into()));
        }
        let switch = live_update::compare(Path::new(booted.as_str()), Path::new(vm.runner.as_str()));
        let command = command(&switch.map_err(|why| restart(why.into()))?);
        let last = last_switch(&self.run_dir, vm);
        let is_rollback = last.as_ref().is_some_and(|last| last.from == vm.runner);
        let ways = network::ways(&self.run_dir, &vm.instance);
        let failure = match exec::run(&ways, &command, SWITCH_TIMEOUT, Connection::Dedicated).await {
            Ok(()) => None,
            Err(error) if has_failed(&error) && !is_rollback => {
                tracing::warn!(instance = %vm.instance, %error, "live switch failed");
                Some(format!("the live switch failed: {error}"))
            }
            Err(error) => return Err(restart(SystemError::Incomplete(error))),
        };
        let record = self.run_dir.vm_switch(&vm.instance);
        if is_rollback {
            // Another try of the same update is not a rollback.
            return run_dir::remove(&record).map_err(files_of);
        }
        let from = last.filter(|last| last.failure.is_some()).map_or_else(|| before.runner.clone(), |last| last.from);
        run_dir::write(&record, &LastSwitch { from, to: vm.runner.clone(), failure }).map_err(files_of)
    }
}

fn own_addresses(vm: &VmUnit) -> impl Iterator<Item = &String> {
    vm.addresses.iter().flat_map(|addresses| &addresses.own)
}

/// Whether the switch has run and shown that the new system is faulty.
fn has_failed(error: &InsideError) -> bool {
    match error {
        InsideError::Failed { status, .. } => *status != NEEDS_REBOOT,
        InsideError::TimedOut(_) => true,
        _ => false,
    }
}

fn command(switch: &Switch) -> String {
    let system = quoted(&switch.system.display().to_string());
    let registration = quoted(switch.registration.as_deref().unwrap_or_default());
    format!("system={system} registration={registration}\n{}", include_str!("switch.sh"))
}
