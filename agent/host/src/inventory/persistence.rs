//! Whether a directory survives a reboot.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

const TMPFS_MAGIC: i128 = 0x0102_1994;
const RAMFS_MAGIC: i128 = 0x8584_58f6;
/// NixOS keeps its uids there, so a host that erases its root file system at boot has this on another one.
const NIXOS_STATE: &str = "/var/lib/nixos";

pub fn is_in_memory(directory: &Path) -> bool {
    rustix::fs::statfs(directory).is_ok_and(|found| [TMPFS_MAGIC, RAMFS_MAGIC].contains(&i128::from(found.f_type)))
}

/// Returns whether a directory is on a root file system that seems to be erased or rolled back at boot.
pub fn is_on_ephemeral_root(directory: &Path) -> bool {
    is_left_on_root(directory, Path::new("/"), Path::new(NIXOS_STATE))
}

fn is_left_on_root(directory: &Path, root: &Path, persisted: &Path) -> bool {
    let is_on_root = |path: &Path| Some(path.metadata().ok()?.dev() == root.metadata().ok()?.dev());
    is_on_root(directory) == Some(true) && is_on_root(persisted) == Some(false)
}

#[cfg(test)]
mod tests;
