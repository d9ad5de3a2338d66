//! The id of the host's current boot.

use std::path::{Path, PathBuf};

use blixard_host::run_dir::{self, FileError};
use blixard_model::types::Hash;
use rustix::rand::{GetRandomFlags, getrandom};

/// File name in the run directory, which is empty after a boot.
const FILE: &str = "boot.json";

/// Returns the path of the boot id file. If it is missing, the next agent reports that the host has rebooted.
pub fn file(run_dir: &Path) -> PathBuf {
    run_dir.join(FILE)
}

/// Returns the id of this boot, which is stable across agent restarts and changes with each boot. It is generated
/// randomly and stored in the run directory.
///
/// The kernel's boot id is unsuitable: a sandboxed service in a container reads the id of the outer machine.
///
/// # Errors
/// Fails if the run directory cannot be read or written.
pub fn boot(run_dir: &Path) -> Result<Hash, FileError> {
    let path = file(run_dir);
    if let Some(id) = run_dir::read(&path)? {
        return Ok(id);
    }
    let mut id = [0; 32];
    getrandom(&mut id, GetRandomFlags::empty()).expect("getrandom does not fail for 32 bytes");
    let id = Hash::from_bytes(id);
    run_dir::write(&path, &id)?;
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_id_is_stable_until_the_run_directory_is_cleared() {
        let run_dir = tempfile::tempdir().unwrap();
        let first = boot(run_dir.path()).unwrap();
        assert_eq!(boot(run_dir.path()).unwrap(), first);
        std::fs::remove_file(file(run_dir.path())).unwrap();
        assert_ne!(boot(run_dir.path()).unwrap(), first);
    }
}
