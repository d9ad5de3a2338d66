//! Starts and stops the units that serve an instance's shares with commands from its runner.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use blixard_model::types::InstanceId;
use blixard_sys::program::run_tool;

use crate::run_dir::{self, FileError, Raw, RunDir, RunFile};

/// An error starting or stopping the units of a share.
#[derive(Debug, thiserror::Error)]
pub enum ShareUnitsError {
    #[error("cannot write {}", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Remove(#[from] FileError),
    #[error(transparent)]
    Systemctl(io::Error),
}

/// The template units of one kind of share.
pub(super) struct ShareUnits {
    pub template: &'static str,
    /// The types of the units. The first is the one to start.
    pub kinds: &'static [&'static str],
    /// The service's `EnvironmentFile=`.
    pub environment_file: fn(&RunDir, &InstanceId) -> RunFile<Raw>,
    /// The variable in that file that tells the service what to run.
    pub variable: &'static str,
}

impl ShareUnits {
    /// Starts the units, with a path in the runner as the value of the variable.
    pub fn start(&self, run_dir: &RunDir, id: &InstanceId, value: &Path) -> Result<(), ShareUnitsError> {
        let units = self.names(id);
        // systemd refuses to start a socket while the previous run's daemon is still stopping.
        systemctl(&["stop"], &units)?;
        let path = (self.environment_file)(run_dir, id).into_path();
        // A store path has no characters that need quoting.
        let written = fs::write(&path, format!("{}={}\n", self.variable, value.display()));
        written.map_err(|source| ShareUnitsError::Write { path, source })?;
        systemctl(&["start"], &units[..1])
    }

    /// Stops the units, if the VM's last start has started them.
    pub fn stop(&self, run_dir: &RunDir, id: &InstanceId) -> Result<(), ShareUnitsError> {
        let path = (self.environment_file)(run_dir, id).into_path();
        if !path.exists() {
            return Ok(());
        }
        // The service is ordered to stop after the VM's unit, which is waiting for this process.
        systemctl(&["stop", "--no-block"], &self.names(id))?;
        Ok(run_dir::remove(&path)?)
    }

    fn names(&self, id: &InstanceId) -> Vec<String> {
        self.kinds.iter().map(|kind| format!("{}@{id}.{kind}", self.template)).collect()
    }
}

fn systemctl(arguments: &[&str], units: &[String]) -> Result<(), ShareUnitsError> {
    run_tool(Command::new("systemctl").args(arguments).args(units), "").map(drop).map_err(ShareUnitsError::Systemctl)
}
