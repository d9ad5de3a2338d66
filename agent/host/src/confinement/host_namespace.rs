//! The host's own mount namespace, of which a unit has only a copy.
//!
//! A view has clones of the host's mounts, so a file that is open in it keeps none of them busy. `umount` would succeed
//! although the guest still writes to that disk. A *holder* prevents that: a process that sleeps until its unit stops, with a
//! descriptor of the host's mount. The hypervisor must not have that descriptor, because it leads out of the view.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, openat, statx};

use crate::files::pinned::Pinned;

/// The file systems of these directories last until the shutdown, so most VMs need no holder.
const PERMANENT: [&str; 6] = ["/", "/dev", "/dev/shm", "/etc", "/nix/store", "/run"];
/// The shell exits at once, because a program in the view may wait for all its children. It would replace the standard input
/// of a background job.
const HOLDER: &str = "exec 3<&0; sleep infinity &";

pub struct HostNamespace {
    root: Pinned,
}

impl HostNamespace {
    /// Requires `CAP_SYS_PTRACE`. Later calls need no capability.
    pub fn open() -> io::Result<Self> {
        Ok(Self { root: Pinned::open(Path::new("/proc/1/root/."))? })
    }

    /// Creates a directory that everyone can read, unless it exists.
    pub fn create_directory(&self, path: &Path) -> io::Result<()> {
        let on_host = self.root.path().join(relative(path));
        match fs::create_dir(&on_host) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created.and_then(|()| fs::set_permissions(on_host, Permissions::from_mode(0o755))),
        }
    }

    /// Starts a holder for each mount that has one of these paths.
    pub fn hold_mounts(&self, paths: &[PathBuf]) -> io::Result<()> {
        let permanent = PERMANENT.iter().filter_map(|path| self.find(Path::new(path)).ok());
        let mut held: BTreeSet<u64> = permanent.map(|(mount, _)| mount).collect();

        // A path may exist only in the unit's private directories, or be closed to the VM user.
        for (mount, descriptor) in paths.iter().filter_map(|path| self.find(path).ok()) {
            if held.insert(mount) {
                let mut shell = Command::new("/bin/sh");
                shell.args(["-c", HOLDER]).stdin(descriptor).stdout(Stdio::null()).stderr(Stdio::null());
                shell.status()?;
            }
        }
        Ok(())
    }

    /// Returns the id of a path's mount, and a descriptor that keeps it busy.
    fn find(&self, path: &Path) -> io::Result<(u64, OwnedFd)> {
        let descriptor = openat(&self.root, relative(path), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let status = statx(&descriptor, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID)?;
        Ok((status.stx_mnt_id, descriptor))
    }
}

fn relative(path: &Path) -> PathBuf {
    Path::new(".").join(path.trim_prefix("/"))
}
