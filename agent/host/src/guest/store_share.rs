//! The virtiofs share of the Nix store, which every host serves to any VM.
//!
//! The runner brings its own virtiofsd command. `blixard-store@INSTANCE.service` runs it as a dynamic user that can see
//! only the store (see `modules/host/store-share.nix`), so a runner gains nothing that it could not already read. The
//! launcher starts the socket unit before each start, and systemd starts the daemon when the hypervisor connects.

use std::path::{Path, PathBuf};
use std::{fs, io};

use blixard_core::types::InstanceId;

use crate::command::{self, CommandError};
use crate::run_dir::{self, FileError, RunDir};

/// The runner's virtiofsd command.
const DAEMON: &str = "bin/blixard-store-share";

/// An error starting or stopping the store share.
#[derive(Debug, thiserror::Error)]
pub enum StoreShareError {
    #[error("cannot write {}", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Remove(#[from] FileError),
    #[error(transparent)]
    Systemctl(#[from] CommandError),
}

/// Returns whether a runner requests the store share.
pub fn is_requested(runner: &Path) -> bool {
    runner.join(DAEMON).exists()
}

/// The unit's `EnvironmentFile=`, which names the command.
fn environment_file(run_dir: &RunDir, id: &InstanceId) -> PathBuf {
    run_dir.vms().join(format!("{id}.store-share"))
}

fn units(id: &InstanceId) -> [String; 2] {
    ["socket", "service"].map(|kind| format!("blixard-store@{id}.{kind}"))
}

/// Opens the share's socket, if the runner requests the share.
pub(crate) fn start(run_dir: &RunDir, id: &InstanceId, runner: &Path) -> Result<(), StoreShareError> {
    if !is_requested(runner) {
        return Ok(());
    }
    let [socket, service] = units(id);
    // systemd refuses to start a socket while the previous run's daemon is still stopping.
    command::run("systemctl", &["stop", &socket, &service])?;
    let path = environment_file(run_dir, id);
    // A store path has no characters that need quoting.
    let written = fs::write(&path, format!("VIRTIOFSD={}\n", runner.join(DAEMON).display()));
    written.map_err(|source| StoreShareError::Write { path, source })?;
    Ok(command::run("systemctl", &["start", &socket])?)
}

/// Closes the share's socket and stops its daemon, if the VM's last start opened the share.
pub(crate) fn stop(run_dir: &RunDir, id: &InstanceId) -> Result<(), StoreShareError> {
    let path = environment_file(run_dir, id);
    if !path.exists() {
        return Ok(());
    }
    let [socket, service] = units(id);
    // The daemon is ordered to stop after the VM's unit, which is waiting for this process.
    command::run("systemctl", &["stop", "--no-block", &socket, &service])?;
    Ok(run_dir::remove(&path)?)
}
