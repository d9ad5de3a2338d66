//! The sockets between a host and its guest that need no network (`microvm.vsock.cid`).
//!
//! Most hypervisors leave them to the host's kernel, which knows each guest by a number. Cloud Hypervisor and Firecracker have a
//! Unix socket for all ports of a guest. They alone may use what they make, and root without capabilities is nobody special: an
//! access control list lets the agent in. Cloud Hypervisor sets a umask that empties the mask of that list, so a process beside it
//! restores the mask whenever the socket is created.

use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use rustix::fs::{Mode, XattrFlags, inotify, setxattr};
use rustix::process::umask;

/// The numbers below it aren't guests'.
const FIRST_GUEST: u32 = 3;
/// The Unix socket in the VM's working directory, by microvm.nix.
const SOCKET: &str = "notify.vsock";
/// The list that new files of a directory get.
const DEFAULT_LIST: &str = "system.posix_acl_default";

/// The way to the ports of one guest.
#[derive(PartialEq, Debug)]
pub enum Vsock {
    Kernel(u32),
    Socket(PathBuf),
}

/// The way to the guest that a runner starts in this directory, if it has one.
pub fn of(runner: &Path, work_dir: &Path) -> Option<Vsock> {
    let about = |name| fs::read_to_string(runner.join("share/microvm").join(name)).ok();
    let guest = about("vsock-cid")?.trim().parse().ok().filter(|guest| *guest >= FIRST_GUEST)?;
    match about("hypervisor")?.trim() {
        "cloud-hypervisor" | "firecracker" => Some(Vsock::Socket(work_dir.join(SOCKET))),
        _ => Some(Vsock::Kernel(guest)),
    }
}

/// Has root be let in to the Unix socket that the runner will make; as the VM's user. Some file systems have no such lists: then
/// its host reaches the guest by the network alone.
pub fn let_root_in(runner: &Path, work_dir: &Path) {
    if !matches!(of(runner, work_dir), Some(Vsock::Socket(_))) {
        return;
    }
    let attempt = || -> io::Result<()> {
        setxattr(work_dir, DEFAULT_LIST, &for_root(), XattrFlags::empty())?;
        // A file's rights follow from the list alone. For a socket the kernel takes those from it that this takes from a group.
        let _ = umask(Mode::RWXO);
        if crate::launcher::hypervisor_of(runner).is_some_and(|name| name == "cloud-hypervisor") {
            Command::new(std::env::current_exe()?).args(["gate", "vsock"]).arg(work_dir).spawn()?;
        }
        Ok(())
    };
    if let Err(error) = attempt() {
        eprintln!("blixard gate: the guest isn't reached over vsock: {error}");
    }
}

/// Keeps the socket in `work_dir` open to the agent until the unit stops; as the VM's user.
///
/// # Errors
/// The directory cannot be watched.
pub fn keep_open(work_dir: &Path) -> io::Result<()> {
    let created = inotify::init(inotify::CreateFlags::CLOEXEC)?;
    inotify::add_watch(&created, work_dir, inotify::WatchFlags::CREATE | inotify::WatchFlags::MOVED_TO)?;
    loop {
        restore_mask(work_dir)?;
        wait_for_event(&created)?;
    }
}

/// On a file with an access control list, the group bits of the mode are the list's mask: the group itself gains nothing.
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

/// All rights for the owner and for root, none for others; as in `linux/posix_acl_xattr.h`.
fn for_root() -> Vec<u8> {
    const VERSION: u32 = 2;
    const NOBODY: u32 = u32::MAX;
    let (owner, user, group, mask, other) = (1_u16, 2, 4, 16, 32);
    let entries = [(owner, 7_u16, NOBODY), (user, 7, 0), (group, 0, NOBODY), (mask, 7, NOBODY), (other, 0, NOBODY)];
    let entry = |(tag, rights, id): (u16, u16, u32)| {
        [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    VERSION.to_le_bytes().into_iter().chain(entries.into_iter().flat_map(entry)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_hypervisor_has_its_kind_of_socket() {
        let dir = tempfile::tempdir().unwrap();
        let about = dir.path().join("share/microvm");
        fs::create_dir_all(&about).unwrap();
        let of = |hypervisor: &str, guest: &str| {
            fs::write(about.join("hypervisor"), format!("{hypervisor}\n")).unwrap();
            fs::write(about.join("vsock-cid"), format!("{guest}\n")).unwrap();
            of(dir.path(), Path::new("/web-0"))
        };
        assert_eq!(of("qemu", "10"), Some(Vsock::Kernel(10)));
        assert_eq!(of("firecracker", "10"), Some(Vsock::Socket("/web-0/notify.vsock".into())));
        assert_eq!(["2", "", "-1"].map(|guest| of("qemu", guest)), [None, None, None], "2 is this host itself");
        assert_eq!(super::of(Path::new("/nowhere"), dir.path()), None);
    }
}
