//! Live switch: replaces the system of a running guest, as `nixos-rebuild test` does.
//!
//! | outcome | consequence for the VM |
//! | --- | --- |
//! | the switch succeeds | keeps running |
//! | it is [not possible](crate::runner::live_update), the guest is unreachable, or the result unknown | restart |
//! | it runs and fails | the instance is unready, so the update fails, unless only units fail and the check is advisory |
//! | it fails during a rollback | restart |

use std::io::ErrorKind;
use std::time::Duration;

use blixard_model::types::{NodeEpoch, StorePath};
use blixard_model::unit::{Unready, VmUnit};
use serde::{Deserialize, Serialize};

use super::{Systemd, UnitsError, file_error, vm_unit};
use crate::guest::exec::{self, ExecConnection, ExecError};
use crate::guest::network;
use crate::nix::NixStore;
use crate::run_dir::{self, RunDir};
use crate::runner::Runner;
use crate::runner::live_update::{self, NeedsRestart, Switch};
use crate::shell::quoted;

/// Timeout for a switch, which includes stopping and starting the guest's services.
const SWITCH_TIMEOUT: Duration = Duration::from_mins(10);
/// The exit status of `switch-to-configuration` if the new system requires a reboot.
const NEEDS_REBOOT: i32 = 100;
/// Its exit status if the guest has the new system, but units have failed.
const UNITS_FAILED: i32 = 4;

/// Why an update requires a restart of the VM.
#[derive(Debug, thiserror::Error)]
pub enum LiveSwitchError {
    #[error(transparent)]
    Impossible(#[from] NeedsRestart),
    #[error("the live switch did not complete: {0}")]
    Incomplete(#[source] ExecError),
    #[error("the monitor of the shared storage has not recorded the new runner")]
    NotOnStorage,
    #[error("the relay has not passed the new runner on to the standby")]
    NotOnStandby,
}

/// The last switch that has run in a guest since it booted.
#[derive(Serialize, Deserialize)]
pub struct LastSwitch {
    /// The most recent earlier runner whose switch did not fail.
    from: StorePath,
    to: StorePath,
    failure: Option<String>,
    /// Whether the failure is only that of units, which the default check has then found too.
    #[serde(default)]
    has_failed_units: bool,
}

/// Returns why the switch to this unit's runner has failed, if it has.
pub fn failed_switch(run_dir: &RunDir, vm: &VmUnit) -> Option<Unready> {
    let last = last_switch(run_dir, vm).filter(|last| last.to == vm.runner)?;
    // Whether a guest with failed units still serves is for its check to find out.
    let serves = if last.has_failed_units { None } else { Some(false) };
    Some(Unready { why: last.failure?, was_ready: true, serves, is_unreached: false })
}

fn last_switch(run_dir: &RunDir, vm: &VmUnit) -> Option<LastSwitch> {
    run_dir.vm_switch(&vm.instance).read().ok().flatten()
}

impl<N: NixStore> Systemd<N> {
    /// Updates a running VM to the definition `vm` without a restart.
    pub(crate) async fn update_vm(&self, vm: &VmUnit, epoch: NodeEpoch) -> Result<(), UnitsError> {
        let unit = vm_unit(&vm.instance, vm.failover);
        let installed = self.run_dir.vm(&vm.instance).read().ok().flatten();
        let before = installed.map(|installed| installed.unit).filter(|before| before.runner != vm.runner);
        if let Some(before) = &before {
            if self.run_dir.volume_replacement(&vm.instance).exists() {
                let source = NeedsRestart::BootOnly("the volumes").into();
                return Err(UnitsError::LiveSwitch { instance: vm.instance.clone(), source });
            }
            self.record_unknown_runner(before).await;
            self.histories.confirm_switch(vm).await?;
            self.snapshot_before_update(vm).await?;
            self.switch_system(vm, before).await?;
            // Earlier exits do not count against the new system.
            self.services
                .reset_failed(&unit)
                .await
                .map_err(|source| UnitsError::Start { unit: unit.clone(), source })?;
        }
        self.install_vm(vm, epoch).await?;
        self.services.set_limits(&unit, vm.cpus, Runner::of(&vm.runner).memory_max_mib(vm.memory_max_mib)).await?;
        if before.is_some() { self.runners.confirm_kept(vm).await } else { Ok(()) }
    }

    /// Runs the switch and records its result. A failed switch is also recorded, because the guest has parts of the new
    /// system and a rollback must undo them.
    async fn switch_system(&self, vm: &VmUnit, before: &VmUnit) -> Result<(), UnitsError> {
        let name = vm.instance.to_string();
        let needs_restart = |source: LiveSwitchError| UnitsError::LiveSwitch { instance: vm.instance.clone(), source };

        let booted = self.run_dir.vm_booted(&vm.instance).read().map_err(file_error(&name))?;
        let booted = booted.ok_or_else(|| needs_restart(NeedsRestart::Read(ErrorKind::NotFound.into()).into()))?;

        // The guest loads kernel modules from the booted runner for as long as it runs, so that runner needs a root
        // too.
        self.runners.add_booted_root(&vm.instance, &booted).await?;
        self.runners.add_root(vm).await?;

        let command = switch_command(vm, before, &booted).map_err(|why| needs_restart(why.into()))?;
        let last = last_switch(&self.run_dir, vm);
        let is_rollback = last.as_ref().is_some_and(|last| last.from == vm.runner);

        let access = network::guest_access(&self.run_dir, &vm.instance);
        let result = exec::run(&access, &command, SWITCH_TIMEOUT, ExecConnection::Dedicated).await;
        let has_failed_units = matches!(result, Err(ExecError::Failed { status: UNITS_FAILED, .. }));
        let failure = match result {
            Ok(()) => None,
            Err(error) if has_failed(&error) && !is_rollback => {
                tracing::warn!(instance = %vm.instance, %error, "live switch failed");
                Some(format!("the live switch failed: {error}"))
            }
            Err(error) => return Err(needs_restart(LiveSwitchError::Incomplete(error))),
        };

        let record = self.run_dir.vm_switch(&vm.instance);
        if is_rollback {
            // A record of the rollback would make another try of the same update look like a rollback too, so keep
            // none.
            return run_dir::remove(&record).map_err(file_error(&name));
        }

        let from = match last {
            Some(last) if last.failure.is_some() => last.from,
            _ => before.runner.clone(),
        };
        record.write(&LastSwitch { from, to: vm.runner.clone(), failure, has_failed_units }).map_err(file_error(&name))
    }
}

/// Returns the command that switches a guest from `before` to `vm`, or why the guest must restart instead.
fn switch_command(vm: &VmUnit, before: &VmUnit, booted: &StorePath) -> Result<String, NeedsRestart> {
    if !own_addresses(before).eq(own_addresses(vm)) {
        return Err(NeedsRestart::BootOnly("the IP addresses"));
    }
    let switch = live_update::compare(&Runner::of(booted), &Runner::of(&vm.runner))?;
    Ok(command(&switch))
}

fn own_addresses(vm: &VmUnit) -> impl Iterator<Item = &String> {
    vm.addresses.iter().flat_map(|addresses| &addresses.own)
}

/// Returns whether the switch ran and showed that the new system is faulty.
fn has_failed(error: &ExecError) -> bool {
    match error {
        ExecError::Failed { status, .. } => *status != NEEDS_REBOOT,
        ExecError::TimedOut(_) => true,
        _ => false,
    }
}

fn command(switch: &Switch) -> String {
    let system = quoted(&switch.system.display().to_string());
    let registration = quoted(switch.registration.as_deref().unwrap_or_default());
    format!("system={system} registration={registration}\n{}", include_str!("switch.sh"))
}
