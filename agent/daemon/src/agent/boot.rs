//! The boot of its host in which an agent runs.

use std::path::{Path, PathBuf};

use blixard_core::types::Hash;
use blixard_host::run_dir::{self, FileError};
use rustix::rand::{GetRandomFlags, getrandom};

/// In the run directory, which is empty after a boot.
const FILE: &str = "boot.json";

/// The file that tells a boot from the next. Without it, the next agent says that its host has booted.
pub fn file(run_dir: &Path) -> PathBuf {
    run_dir.join(FILE)
}

/// The id of this boot: the same for every agent of one boot, and another one after each boot. It is drawn, and kept in
/// a directory that no boot leaves as it was.
///
/// The kernel's own boot id won't do: a confined service in a container reads that of the machine.
///
/// # Errors
/// When the run directory can't be read or written.
pub fn boot(run_dir: &Path) -> Result<Hash, FileError> {
    let path = file(run_dir);
    if let Some(drawn) = run_dir::read(&path)? {
        return Ok(drawn);
    }
    let mut drawn = [0; 32];
    getrandom(&mut drawn, GetRandomFlags::empty()).expect("so few bytes can always be had");
    let drawn = Hash::from_bytes(drawn);
    run_dir::write(&path, &drawn)?;
    Ok(drawn)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boot_is_the_same_for_every_agent_until_the_run_directory_is_empty_again() {
        let run_dir = tempfile::tempdir().unwrap();
        let first = boot(run_dir.path()).unwrap();
        assert_eq!(boot(run_dir.path()).unwrap(), first);
        std::fs::remove_file(file(run_dir.path())).unwrap();
        assert_ne!(boot(run_dir.path()).unwrap(), first);
    }
}
