//! Records which VM of the cluster an adopted VM has become, so that microvm.nix does not start it a second time.
//!
//! The record is in the data directory, because it must survive a rollback of the host. Only an operator deletes
//! it, because a VM that the cluster lacks may not be declared yet. `modules/host/adopted.nix` names the same path.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::PathBuf;

use blixard_core::limits;
use blixard_core::types::VmName;
use blixard_sys::input;

use super::AdoptError;
use super::source::SourceName;
use crate::volumes::VolumeDir;

const DIRECTORY: &str = ".adopted";

/// The record of one VM of microvm.nix.
pub struct AdoptionRecord {
    pub path: PathBuf,
}

impl AdoptionRecord {
    pub fn of(volumes: &VolumeDir, source: &SourceName) -> Self {
        Self { path: volumes.path(DIRECTORY).join(source.as_str()) }
    }

    /// Writes the record durably.
    ///
    /// # Errors
    /// `Record`.
    pub fn write(&self, vm: &VmName) -> Result<(), AdoptError> {
        let attempt = || {
            let directory = self.path.parent().expect("the record is in a directory");
            fs::create_dir_all(directory)?;
            let mut file = File::create(&self.path)?;
            file.write_all(vm.as_str().as_bytes())?;
            file.sync_all()?;
            directory.ancestors().take(2).try_for_each(|directory| File::open(directory)?.sync_all())
        };
        attempt().map_err(|source| self.error(source))
    }

    /// Returns the VM's name in the cluster.
    ///
    /// # Errors
    /// `Record`, also if there is no record.
    pub fn read(&self) -> Result<VmName, AdoptError> {
        let text = input::read_text(&self.path, limits::RUNNER_FILE).map_err(|source| self.error(source))?;
        text.trim().parse().map_err(|invalid| self.error(io::Error::other(invalid)))
    }

    fn error(&self, source: io::Error) -> AdoptError {
        AdoptError::Record { path: self.path.clone(), source }
    }
}
