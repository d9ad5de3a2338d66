//! Builds a root directory in the calling thread's own mount namespace, and moves the thread into it.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use blixard_model::limits;
use blixard_sys::input;
use rustix::fs::{Access, CWD};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount, mount_bind, mount_change,
    mount_remount, move_mount, open_tree, unmount,
};
use rustix::thread::UnshareFlags;

use crate::files::pinned::Pinned;
use crate::shell::word;

/// Where the new root is assembled. Any directory would do, because all that it covers has been cloned by then.
const STAGE: &str = "/tmp";
const INERT: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV);

/// The entries of a root by their canonical paths, so each directory comes before what is in it.
pub type RootLayout = BTreeMap<PathBuf, RootEntry>;

pub enum RootEntry {
    /// What the host has at this path, with all that is or will be mounted below it.
    Host(Pinned),
    Link(PathBuf),
    /// A read-only directory with only the entries that the layout has.
    Empty,
    /// A file that cannot be opened.
    Closed,
    /// A new, writable file system.
    SharedMemory,
    /// A new set of pseudoterminals.
    Terminals,
}

#[derive(Debug, thiserror::Error)]
pub enum RootError {
    /// The host lacks or denies a system call.
    #[error(transparent)]
    Unavailable(#[from] io::Error),
    /// A runner may have caused this, so it must not leave that runner unconfined.
    #[error("cannot mount {} in its view: {}", word(.0), .1)]
    Entry(PathBuf, io::Error),
}

/// Gives the calling thread its own mount namespace, or only its own root and working directory.
pub fn unshare(flags: UnshareFlags) -> io::Result<()> {
    assert!((UnshareFlags::NEWNS | UnshareFlags::FS).contains(flags));
    #[allow(unsafe_code, reason = "only unsharing the descriptor table is unsafe")]
    Ok(unsafe { rustix::thread::unshare_unsafe(flags) }?)
}

/// Enters a root, whose entries must have been pinned in the thread's own namespace. After a failure, the thread sees what it
/// saw before.
pub fn enter(layout: RootLayout) -> Result<(), RootError> {
    mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC).map_err(io::Error::from)?;
    let layout = without_redundant(layout);
    let trees = clone_trees(&layout)?;
    let (root, top) = layout.first_key_value().expect("a layout has a root");
    attach(root, top, &trees)?;

    let entered = fill(&layout, &trees).and_then(|()| Ok(pivot()?));
    if entered.is_err() {
        _ = unmount(STAGE, UnmountFlags::DETACH);
    }
    entered
}

/// Attaches all entries but the root. The host has allowed mounts by now, so an error is that of the entry.
fn fill(layout: &RootLayout, trees: &BTreeMap<&Path, OwnedFd>) -> Result<(), RootError> {
    for (path, entry) in layout.iter().skip(1) {
        match attach(path, entry, trees) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::PERM) => return Err(error.into()),
            attached => attached.map_err(|error| RootError::Entry(path.clone(), error))?,
        }
    }
    Ok(seal(layout)?)
}

/// Removes what is shown within something that is shown, and what is hidden within something that is hidden.
fn without_redundant(layout: RootLayout) -> RootLayout {
    let mut kept = RootLayout::new();
    for (path, entry) in layout {
        let enclosing = enclosing(&kept, &path);
        let is_visible = matches!(enclosing, Some(RootEntry::Host(_)));
        let is_shown = matches!(entry, RootEntry::Host(_) | RootEntry::Link(_));
        if enclosing.is_none() || is_shown != is_visible {
            kept.insert(path, entry);
        }
    }
    kept
}

/// Returns the hidden paths that are within something that is shown.
pub fn covering(layout: &RootLayout) -> impl Iterator<Item = &Path> {
    let hidden = layout.iter().filter(|(_, entry)| matches!(entry, RootEntry::Empty | RootEntry::Closed));
    hidden.map(|(path, _)| path.as_path()).filter(|path| matches!(enclosing(layout, path), Some(RootEntry::Host(_))))
}

fn enclosing<'a>(layout: &'a RootLayout, path: &Path) -> Option<&'a RootEntry> {
    path.ancestors().skip(1).find_map(|ancestor| layout.get(ancestor))
}

fn clone_trees(layout: &RootLayout) -> io::Result<BTreeMap<&Path, OwnedFd>> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH
        | OpenTreeFlags::AT_RECURSIVE;
    let mut trees = BTreeMap::new();
    for (path, entry) in layout {
        if let RootEntry::Host(source) = entry {
            trees.insert(path.as_path(), open_tree(source, "", flags)?);
        }
    }
    Ok(trees)
}

fn attach(path: &Path, entry: &RootEntry, trees: &BTreeMap<&Path, OwnedFd>) -> io::Result<()> {
    let at = staged(path);
    match entry {
        RootEntry::Host(source) => {
            create_mount_point(&at, source)?;
            match move_mount(&trees[path], "", CWD, &at, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH) {
                Err(Errno::NOENT) => copy_deleted(source, &at)?,
                moved => moved?,
            }
        }
        RootEntry::Link(target) => create_parent(&at).and_then(|()| symlink(target, &at))?,
        RootEntry::Empty => cover(&at, || mount("blixard", &at, "tmpfs", INERT, c"mode=755"))?,
        RootEntry::Closed => cover(&at, || mount_bind("/dev/null", &at))?,
        RootEntry::SharedMemory => mount("shm", &at, "tmpfs", INERT, c"mode=1777")?,
        RootEntry::Terminals => mount("devpts", &at, "devpts", MountFlags::NOSUID, c"newinstance,ptmxmode=666")?,
    }
    Ok(())
}

/// Fills the mount point of a source that the kernel refuses to mount, because it has been deleted. The host still has it
/// through a stale bind mount, as after an editor has replaced the file.
fn copy_deleted(source: &Pinned, at: &Path) -> io::Result<()> {
    // A deleted directory is empty, like the mount point.
    if source.metadata.is_dir() {
        return Ok(());
    }
    // Writes to a copy would be lost.
    let is_file = source.metadata.is_file();
    if is_file && rustix::fs::access(source.path(), Access::WRITE_OK).is_ok() {
        return Err(io::Error::other("it is a bind mount of a deleted file\nhint: unmount it, and mount it again"));
    }

    // A view has files that its programs do not use, so one that cannot be copied only stays closed to them.
    match is_file.then(|| input::read_file(source.path(), limits::STALE_BIND_MOUNT)) {
        Some(Ok(contents)) => fs::write(at, contents),
        _ => fs::set_permissions(at, fs::Permissions::from_mode(0o000)),
    }
}

/// Hides `at` with a mount. The kernel mounts nothing on a stale bind mount, so the view loses that first.
fn cover(at: &Path, mount: impl Fn() -> Result<(), Errno>) -> Result<(), Errno> {
    match mount() {
        Err(Errno::NOENT) => unmount(at, UnmountFlags::DETACH).and_then(|()| mount()),
        mounted => mounted,
    }
}

/// Makes what is hidden read-only, or a runner could create a missing volume in memory. This also keeps `/dev/null` from
/// opening in place of a closed file.
fn seal(layout: &RootLayout) -> io::Result<()> {
    for (path, _) in layout.iter().filter(|(_, entry)| matches!(entry, RootEntry::Empty | RootEntry::Closed)) {
        mount_remount(staged(path), MountFlags::BIND | MountFlags::RDONLY | INERT, "")?;
    }
    Ok(())
}

fn create_mount_point(at: &Path, source: &Pinned) -> io::Result<()> {
    if source.metadata.is_dir() {
        return fs::create_dir_all(at);
    }
    create_parent(at)?;
    fs::File::create_new(at).map(drop)
}

fn create_parent(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))
}

fn staged(path: &Path) -> PathBuf {
    Path::new(STAGE).join(path.trim_prefix("/"))
}

/// Makes the stage the root directory, and detaches the previous one; see `pivot_root(2)`.
fn pivot() -> io::Result<()> {
    env::set_current_dir(STAGE)?;
    rustix::process::pivot_root(".", ".")?;
    unmount(".", UnmountFlags::DETACH)?;
    env::set_current_dir("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_entries_that_change_what_is_visible_are_kept() {
        let host = || RootEntry::Host(Pinned::open(Path::new("/")).unwrap());
        let layout = [
            ("/", RootEntry::Empty),
            ("/run/dbus", RootEntry::Empty),
            ("/var", host()),
            ("/var/link", RootEntry::Link("lib".into())),
            ("/var/vms", RootEntry::Empty),
            ("/var/vms/db-0/secret", RootEntry::Closed),
            ("/var/vms/web-0", host()),
            ("/var/vms/web-0/data.img", host()),
            ("/var/vms-old", host()),
        ];
        let kept = without_redundant(layout.into_iter().map(|(path, entry)| (path.into(), entry)).collect());
        assert_eq!(kept.keys().collect::<Vec<_>>(), ["/", "/var", "/var/vms", "/var/vms/web-0"].map(Path::new));
    }
}
