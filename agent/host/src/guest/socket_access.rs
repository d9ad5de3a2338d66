//! Gives the agent access to the sockets that a hypervisor creates for vsock, VNC and the guest agent.
//!
//! Only the VM user can open them, and the agent is root without capabilities, so an ACL grants it access. Cloud Hypervisor
//! sets a umask that clears the ACL's mask, so a helper process restores the mask whenever a socket is created. Without an
//! ACL, as on ZFS by default, the same helper gives the sockets to the agent's group, whose members can already
//! use them through the API.

use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use rustix::fs::{Mode, XattrFlags, inotify, setxattr};
use rustix::process::{getegid, umask};

use super::vsock::{self, VsockEndpoint};
use crate::account::AccountIds;
use crate::files::pinned::Pinned;
use crate::run_dir::RunDir;
use crate::runner::{GUEST_AGENT_SOCKET, Runner, VNC_SOCKET};

const SOCKETS: [&str; 3] = [vsock::SOCKET, VNC_SOCKET, GUEST_AGENT_SOCKET];
/// The extended attribute for a directory's default ACL, which new files inherit.
const DEFAULT_ACL_XATTR: &str = "system.posix_acl_default";

/// Grants root access to the sockets that the runner will create as `account`. Runs as root.
pub fn grant_root_access(run_dir: &RunDir, runner: &Runner, work_dir: &Path, account: &AccountIds) {
    if let Err(error) = try_grant_root_access(run_dir, runner, work_dir, account) {
        eprintln!("blixard launcher: cannot give the agent access to the hypervisor's sockets: {error}");
    }
}

/// Sets the default ACL of `work_dir`, and starts the helper process if the ACL alone does not grant access.
fn try_grant_root_access(run_dir: &RunDir, runner: &Runner, work_dir: &Path, account: &AccountIds) -> io::Result<()> {
    if !account.run_as(|| has_sockets(runner, work_dir)).map_err(io::Error::other)? {
        return Ok(());
    }

    let set = account.run_as(|| setxattr(work_dir, DEFAULT_ACL_XATTR, &root_acl(), XattrFlags::empty()));
    let has_acl = set.map_err(io::Error::other)?.is_ok();
    if has_acl {
        // The kernel ignores the umask for files under a default ACL, but not for sockets, so keep the group bits.
        let _ = umask(Mode::RWXO);
    }

    let needs_helper = !has_acl || runner.uses_hypervisor("cloud-hypervisor");
    if !needs_helper {
        return Ok(());
    }

    let mut ids = account.clone();
    if !has_acl {
        // The agent's group must be the helper's primary group, because a hypervisor may trace a process whose uid and
        // gid equal its own.
        ids.gid = fs::metadata(run_dir.path())?.gid();
        ids.groups.push(account.gid);
    }

    let mut helper = Command::new(std::env::current_exe()?);
    helper.args(["gate", "vsock"]).arg(work_dir);
    ids.run_as(|| helper.spawn()).map_err(io::Error::other)??;
    Ok(())
}

fn has_sockets(runner: &Runner, work_dir: &Path) -> bool {
    let has_vsock_socket = matches!(vsock::endpoint(runner, work_dir), Some(VsockEndpoint::Socket(_)));
    has_vsock_socket || runner.has_display() || runner.has_guest_agent()
}

/// Keeps the sockets in `work_dir` accessible to the agent until the unit stops. Runs as the VM user.
///
/// # Errors
/// The directory cannot be watched.
pub fn maintain_acl(work_dir: &Path) -> io::Result<()> {
    let created = inotify::init(inotify::CreateFlags::CLOEXEC)?;
    inotify::add_watch(&created, work_dir, inotify::WatchFlags::CREATE | inotify::WatchFlags::MOVED_TO)?;
    loop {
        SOCKETS.iter().try_for_each(|socket| open_to_own_group(&work_dir.join(socket)))?;
        wait_for_event(&created)?;
    }
}

/// Opens a socket to this process's group. With an ACL, the mode's group bits are its mask, so only root gains access.
fn open_to_own_group(path: &Path) -> io::Result<()> {
    match Pinned::open(path) {
        Ok(socket) if socket.metadata.file_type().is_socket() => {
            chown(socket.path(), None, Some(getegid().as_raw()))?;
            fs::set_permissions(socket.path(), fs::Permissions::from_mode(0o770))
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn wait_for_event(inotify: &OwnedFd) -> io::Result<()> {
    rustix::io::retry_on_intr(|| rustix::io::read(inotify, &mut [0; 4096]))?;
    Ok(())
}

/// Returns an ACL with full access for the owner and root only, encoded as in `linux/posix_acl_xattr.h`.
fn root_acl() -> Vec<u8> {
    const VERSION: u32 = 2;
    const UNDEFINED_ID: u32 = u32::MAX;
    let owner = 1_u16;
    let user = 2;
    let group = 4;
    let mask = 16;
    let other = 32;
    let entries = [
        (owner, 7_u16, UNDEFINED_ID),
        (user, 7, 0),
        (group, 0, UNDEFINED_ID),
        (mask, 7, UNDEFINED_ID),
        (other, 0, UNDEFINED_ID),
    ];
    let entry = |(tag, rights, id): (u16, u16, u32)| {
        [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    VERSION.to_le_bytes().into_iter().chain(entries.into_iter().flat_map(entry)).collect()
}
