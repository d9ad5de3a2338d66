//! The copy of `/etc/resolv.conf` through which a view follows the host's resolver.
//!
//! A file that is shown by itself goes stale when the host replaces it, and its directory has other files. So the agent keeps
//! a copy in a directory of its own, which the units of VMs and tasks bind; see `modules/host/units.nix`.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use blixard_sys::atomic_file::{self, Readers};
use blixard_sys::if_exists;

use crate::run_dir::RunDir;

pub const ORIGINAL: &str = "/etc/resolv.conf";
const DIRECTORY_IN_UNIT: &str = "/run/blixard-resolver";
const NAME: &str = "resolv.conf";

pub(super) fn copy_in_unit() -> PathBuf {
    Path::new(DIRECTORY_IN_UNIT).join(NAME)
}

/// Replaces the copy if it differs from `original`. A missing original yields an empty copy.
///
/// # Errors
/// Any file system error. The previous copy then stays.
pub fn update_copy(original: &Path, run_dir: &RunDir) -> io::Result<()> {
    let directory = run_dir.resolver();
    let copy = directory.join(NAME);
    let text = if_exists(fs::read(original))?.unwrap_or_default();
    if fs::read(&copy).is_ok_and(|copied| copied == text) {
        return Ok(());
    }

    fs::create_dir_all(&directory)?;
    fs::set_permissions(&directory, Permissions::from_mode(0o755))?;
    atomic_file::replace(&copy, &text, Readers::Everyone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_follows_its_original_and_outlasts_an_unreadable_one() {
        let top = tempfile::tempdir().unwrap();
        let original = top.path().join("original");
        let run_dir = RunDir::new(top.path().join("run"));
        let copied = || fs::read_to_string(run_dir.resolver().join(NAME)).unwrap();

        update_copy(&original, &run_dir).unwrap();
        assert_eq!(copied(), "");
        fs::write(&original, "nameserver 192.0.2.1").unwrap();
        update_copy(&original, &run_dir).unwrap();
        assert_eq!(copied(), "nameserver 192.0.2.1");

        assert!(update_copy(top.path(), &run_dir).is_err());
        assert_eq!(copied(), "nameserver 192.0.2.1");
    }
}
