//! Records which VM of the cluster an adopted VM has become, so that microvm.nix does not start it a second time.
//!
//! The record is in the data directory, because it must survive a rollback of the host. microvm.nix's units do not
//! start while it exists: see `modules/host/adopted.nix`.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::PathBuf;

use blixard_model::limits;
use blixard_model::types::VmName;
use blixard_sys::{durable, input};

use super::AdoptError;
use super::source::SourceName;
use crate::volumes::VolumeDir;

const DIRECTORY: &str = ".adopted";

/// The record of one VM of microvm.nix.
pub struct AdoptionRecord {
    path: PathBuf,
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
        // A failure of a repeated adoption must not remove the record of the first.
        if self.read()?.as_ref() == Some(vm) {
            return Ok(());
        }
        let attempt = || {
            let directory = self.path.parent().expect("the record is in a directory");
            fs::create_dir_all(directory)?;
            let mut file = File::create(&self.path)?;
            file.write_all(vm.as_str().as_bytes())?;
            file.sync_all()?;
            directory.ancestors().take(2).try_for_each(durable::sync_directory)
        };
        // A partial record would keep the old VM from restarting.
        attempt().inspect_err(|_| drop(fs::remove_file(&self.path))).map_err(|source| self.error(source))
    }

    /// Returns the VM's name in the cluster, or `None` if it has not been adopted.
    ///
    /// # Errors
    /// `Record`.
    pub fn read(&self) -> Result<Option<VmName>, AdoptError> {
        match input::read_text(&self.path, limits::RUNNER_FILE) {
            Ok(text) => text.trim().parse().map(Some).map_err(|invalid| self.error(io::Error::other(invalid))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.error(error)),
        }
    }

    /// # Errors
    /// `Record`.
    pub fn remove(&self) -> Result<(), AdoptError> {
        fs::remove_file(&self.path).map_err(|source| self.error(source))
    }

    fn error(&self, source: io::Error) -> AdoptError {
        AdoptError::Record { path: self.path.clone(), source }
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn a_repeated_adoption_leaves_the_record_untouched_and_a_damaged_one_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let record = AdoptionRecord::of(&VolumeDir::new(dir.path()), &"Old_web".parse().unwrap());
        let vm: VmName = "web".parse().unwrap();
        assert_eq!(record.read().unwrap(), None);
        record.write(&vm).unwrap();
        File::open(&record.path).unwrap().set_modified(UNIX_EPOCH).unwrap();
        record.write(&vm).unwrap();
        assert_eq!(fs::metadata(&record.path).unwrap().modified().unwrap(), UNIX_EPOCH);
        assert_eq!(record.read().unwrap(), Some(vm));
        fs::write(&record.path, "").unwrap();
        assert!(matches!(record.read(), Err(AdoptError::Record { .. })));
    }
}
