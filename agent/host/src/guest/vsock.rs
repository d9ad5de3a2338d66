//! vsock, which connects a host to its guest without a network (`microvm.vsock.cid`).
//!
//! Most hypervisors use the host kernel's vsock, which addresses each guest by its CID. Cloud Hypervisor and
//! Firecracker instead create one Unix socket for all of a guest's ports. Only the VM user can open that socket, and
//! the agent is root without capabilities, so an ACL grants it access. Cloud Hypervisor sets a umask that clears the
//! ACL's mask, so a helper process restores the mask whenever the socket is created. Without an ACL, as on ZFS by default,
//! the same helper opens the socket to the VM's group, of which the agent is a member.

use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use rustix::fs::{Mode, XattrFlags, inotify, setxattr};
use rustix::process::umask;

use crate::runner::Runner;

/// The lowest CID that a guest can have.
const MIN_GUEST_CID: u32 = 3;
/// The name that microvm.nix gives the Unix socket in the VM's working directory.
const SOCKET: &str = "notify.vsock";
/// The extended attribute for a directory's default ACL, which new files inherit.
const DEFAULT_ACL_XATTR: &str = "system.posix_acl_default";

/// The host-side endpoint of a guest's vsock.
#[derive(PartialEq, Debug)]
pub enum VsockEndpoint {
    Kernel(u32),
    Socket(PathBuf),
}

/// Returns the vsock endpoint of the guest that `runner` starts in `work_dir`, if the guest has one.
pub fn endpoint(runner: &Runner, work_dir: &Path) -> Option<VsockEndpoint> {
    let cid = runner.vsock_cid().filter(|cid| *cid >= MIN_GUEST_CID)?;
    match runner.hypervisor()?.as_str() {
        "cloud-hypervisor" | "firecracker" => Some(VsockEndpoint::Socket(work_dir.join(SOCKET))),
        _ => Some(VsockEndpoint::Kernel(cid)),
    }
}

/// Grants root access to the Unix socket that the runner will create. Runs as the VM user.
pub fn grant_root_access(runner: &Runner, work_dir: &Path) {
    if !matches!(endpoint(runner, work_dir), Some(VsockEndpoint::Socket(_))) {
        return;
    }
    let attempt = || -> io::Result<()> {
        let has_acl = setxattr(work_dir, DEFAULT_ACL_XATTR, &root_acl(), XattrFlags::empty()).is_ok();
        if has_acl {
            // The kernel ignores the umask for files under a default ACL, but not for sockets, so keep the group bits.
            let _ = umask(Mode::RWXO);
        }
        if !has_acl || runner.uses_hypervisor("cloud-hypervisor") {
            Command::new(std::env::current_exe()?).args(["gate", "vsock"]).arg(work_dir).spawn()?;
        }
        Ok(())
    };
    if let Err(error) = attempt() {
        eprintln!("blixard gate: cannot give the agent vsock access to the guest: {error}");
    }
}

/// Keeps the socket in `work_dir` accessible to the agent until the unit stops. Runs as the VM user.
///
/// # Errors
/// The directory cannot be watched.
pub fn maintain_acl(work_dir: &Path) -> io::Result<()> {
    let created = inotify::init(inotify::CreateFlags::CLOEXEC)?;
    inotify::add_watch(&created, work_dir, inotify::WatchFlags::CREATE | inotify::WatchFlags::MOVED_TO)?;
    loop {
        restore_mask(work_dir)?;
        wait_for_event(&created)?;
    }
}

/// Restores the ACL's mask. On a file with an ACL, the mode's group bits are the mask, so the group gains nothing.
fn restore_mask(work_dir: &Path) -> io::Result<()> {
    match fs::set_permissions(work_dir.join(SOCKET), fs::Permissions::from_mode(0o770)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::tests::TestRunner;

    #[test]
    fn the_endpoint_type_depends_on_the_hypervisor() {
        let runner = TestRunner::with(&[]);
        let of = |hypervisor: &str, cid: &str| {
            runner.write("share/microvm/hypervisor", &format!("{hypervisor}\n"));
            runner.write("share/microvm/vsock-cid", &format!("{cid}\n"));
            endpoint(&runner, Path::new("/web-0"))
        };
        assert_eq!(of("qemu", "10"), Some(VsockEndpoint::Kernel(10)));
        assert_eq!(of("firecracker", "10"), Some(VsockEndpoint::Socket("/web-0/notify.vsock".into())));
        assert_eq!(["2", "", "-1"].map(|cid| of("qemu", cid)), [None, None, None], "2 is this host itself");
        assert_eq!(endpoint(&Runner::new("/nowhere"), Path::new("/web-0")), None);
    }
}
