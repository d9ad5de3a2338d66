//! The host's own mount namespace, of which a unit has only a copy.
//!
//! A view has clones of the host's mounts, so a file that is open in it keeps none of them busy. `umount` would succeed
//! although the guest still writes to that disk. A *holder* prevents that: a process that sleeps until its unit stops, with a
//! descriptor of the host's mount. The hypervisor must not have that descriptor, because it leads out of the view.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::fs::{AtFlags, StatxFlags, statx};

use crate::files::pinned::Pinned;
use crate::files::resolve::resolve_in;

/// The file systems of these directories last until the shutdown, so most VMs need no holder.
const PERMANENT: [&str; 6] = ["/", "/dev", "/dev/shm", "/etc", "/nix/store", "/run"];
/// The shell exits at once, because a program in the view may wait for all its children. It would replace the standard input
/// of a background job.
const HOLDER: &str = "exec 3<&0; sleep infinity &";

pub struct HostNamespace {
    root: Pinned,
    /// An entry in each mount that needs a holder.
    used: Vec<Pinned>,
}

impl HostNamespace {
    /// Requires `CAP_SYS_PTRACE`. Later calls need no capability.
    pub fn open() -> io::Result<Self> {
        Ok(Self { root: Pinned::open(Path::new("/proc/1/root/."))?, used: Vec::new() })
    }

    /// Notes the mounts of those paths that the calling thread can reach on the host.
    pub fn add_used(&mut self, paths: &[PathBuf]) {
        let found: Vec<_> = paths.iter().filter_map(|path| self.find(path)).collect();
        self.used.extend(found);
    }

    /// Starts a holder for each mount that is used.
    pub fn hold_mounts(self) -> io::Result<()> {
        let mut held = BTreeSet::new();
        for entry in PERMANENT.iter().filter_map(|path| self.find(Path::new(path))) {
            held.insert(mount_id(&entry)?);
        }

        for entry in &self.used {
            if held.insert(mount_id(entry)?) {
                let mut shell = Command::new("/bin/sh");
                shell.args(["-c", HOLDER]).stdout(Stdio::null()).stderr(Stdio::null());
                shell.stdin(entry.as_fd().try_clone_to_owned()?).status()?;
            }
        }
        Ok(())
    }

    fn find(&self, path: &Path) -> Option<Pinned> {
        let found = resolve_in(self.root.open_entry(".".as_ref()).ok()?, path, |_| true).ok()?;
        (!found.is_missing).then_some(found.entry)
    }
}

fn mount_id(entry: &Pinned) -> io::Result<u64> {
    Ok(statx(entry, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)?.stx_mnt_id)
}
