//! The virtiofs share of the Nix store, which every host serves to any VM.
//!
//! The runner brings its own virtiofsd command. `blixard-store@INSTANCE.service` runs it as a dynamic user that can see
//! only the store (see `modules/host/store-share.nix`), so a runner gains nothing that it could not already read. The
//! launcher starts the socket unit before each start, and systemd starts the daemon when the hypervisor connects.

use blixard_model::types::InstanceId;

use super::share_units::{ShareUnits, ShareUnitsError};
use crate::run_dir::RunDir;
use crate::runner::Runner;

const UNITS: ShareUnits = ShareUnits {
    template: "blixard-store",
    kinds: &["socket", "service"],
    environment_file: RunDir::vm_store_share,
    variable: "VIRTIOFSD",
};

/// Opens the share's socket, if the runner requests the share.
pub(crate) fn start(run_dir: &RunDir, id: &InstanceId, runner: &Runner) -> Result<(), ShareUnitsError> {
    runner.store_share_daemon().map_or(Ok(()), |daemon| UNITS.start(run_dir, id, &daemon))
}

/// Closes the share's socket and stops its daemon, if the VM's last start opened the share.
pub(crate) fn stop(run_dir: &RunDir, id: &InstanceId) -> Result<(), ShareUnitsError> {
    UNITS.stop(run_dir, id)
}
