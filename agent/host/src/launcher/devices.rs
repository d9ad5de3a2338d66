//! The host side of a VM's optional devices: macvtap interfaces, and the shares of a VM that is not pinned.

use crate::account::AccountIds;
use crate::guest::share_units::ShareUnitsError;
use crate::guest::{directory_shares, store_share};
use crate::net::macvtap::{self, MacvtapError};
use crate::run_dir::{InstalledVm, RunDir};
use crate::runner::Runner;

/// An error setting up or removing a device.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    #[error(transparent)]
    Macvtap(#[from] MacvtapError),
    #[error("cannot start or stop a virtiofs share")]
    Share(#[from] ShareUnitsError),
}

/// Sets up the devices that the runner declares. Requires root. After a failure, [`tear_down`] cleans up.
pub(super) fn set_up(
    run_dir: &RunDir,
    installed: &InstalledVm,
    owner: &AccountIds,
    tap_group: Option<u32>,
) -> Result<(), DeviceError> {
    let runner = &Runner::of(&installed.unit.runner);
    macvtap::create(runner, owner, tap_group)?;
    store_share::start(run_dir, &installed.unit.instance, runner)?;
    Ok(directory_shares::start(run_dir, &installed.unit.instance, runner)?)
}

/// Removes the devices of a VM that has exited. Continues with the other devices after a failure.
pub(super) fn tear_down(run_dir: &RunDir, installed: &InstalledVm) -> Result<(), DeviceError> {
    let macvtaps = macvtap::delete(&Runner::of(&installed.unit.runner));
    let directories = directory_shares::stop(run_dir, &installed.unit.instance);
    store_share::stop(run_dir, &installed.unit.instance)?;
    directories?;
    Ok(macvtaps?)
}
