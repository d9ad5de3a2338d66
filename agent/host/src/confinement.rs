//! Confines the programs of a runner or a task to their own VM. `docs/design/confinement.md` has the reasons.
//!
//! The invariants are:
//!
//! 1. A runner's programs start only from a thread that has [entered](Confinement::enter) the VM's view, or has
//!    [joined](run_beside) that of its hypervisor.
//! 2. A view depends only on what no hypervisor can write: the store, the run directory, and trusted [`links`].
//! 3. Its paths are resolved as the VM user, so it grants nothing that this user lacks.
//! 4. A layer that the host lacks or denies is skipped, and reported as a [`Gap`].
//! 5. The host cannot unmount a file system that stays in use through a VM's view; see [`host_namespace`].

pub(crate) mod aliases;
mod domain;
mod gap;
mod host_namespace;
pub mod links;
mod root;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use blixard_model::types::InstanceId;
use rustix::fs::Access;
use rustix::process::Pid;
use rustix::thread::{
    CapabilitySet, CapabilitySets, LinkNameSpaceType, UnshareFlags, capabilities, clear_ambient_capability_set,
    move_into_link_name_space, set_capabilities,
};

use crate::files::resolve::Resolved;
use crate::run_dir::RUN_DIR;
use crate::runner::Runner;
use crate::runner::host_paths::{self, HostPaths};
use crate::shell::word;
pub use domain::Signals;
pub use gap::{Gap, GapRecord, gaps_of, instances_by_gap};
use host_namespace::HostNamespace;
use links::{LinkError, LinkPolicy};
use root::{Entry, Layout, RootError};

/// What every view has, as far as the host has it. Each unit has its own `/tmp` and `/var/tmp`.
const SYSTEM: &str = "/bin /dev /lib /lib32 /lib64 /nix/store /proc /sbin /sys /tmp /usr /var/tmp \
    /etc/alternatives /etc/group /etc/hosts /etc/ld.so.cache /etc/localtime /etc/nsswitch.conf /etc/passwd \
    /etc/resolv.conf /etc/services /etc/ssl/certs /etc/static /run/current-system /run/opengl-driver /run/udev";
/// A view has these only if its paths are unknown.
const HOST_SOCKETS: [&str; 2] = ["/nix/var/nix/daemon-socket", "/run/dbus"];
/// A view has only the files in these directories that it names.
const BLIXARD_FILES: [&str; 2] = ["/etc/blixard", "/run/blixard-shares"];
/// Where `/etc/resolv.conf` leads while the host runs systemd-resolved.
const RESOLVED_DIRECTORY: &str = "/run/systemd/resolve";
const SHARED_MEMORY: &str = "/dev/shm";
const TERMINALS: &str = "/dev/pts";

/// What a runner's programs may see.
pub struct Confinement {
    uid: u32,
    /// The VM's own directory.
    directory: Option<PathBuf>,
    links: LinkPolicy,
    shown: BTreeSet<PathBuf>,
    /// Directories that appear empty, apart from what is shown in them, and files that cannot be opened.
    hidden: BTreeSet<PathBuf>,
    /// Like `hidden`, but nothing in them is ever shown, apart from `directory`.
    forbidden: BTreeSet<PathBuf>,
    /// The directories that daemons outside the view serve to the guest.
    served: Vec<PathBuf>,
    host: Option<HostNamespace>,
    gaps: Vec<Gap>,
}

/// What is mounted for a path that is shown.
struct Mount {
    source: Resolved,
    /// Whether that is the path's directory.
    is_parent: bool,
}

impl Confinement {
    /// Returns a view of the store and the system, for programs of the user `uid`.
    pub fn of_system(uid: u32) -> Self {
        Self {
            uid,
            directory: None,
            links: LinkPolicy::outside_directories(uid),
            shown: SYSTEM.split_whitespace().map(PathBuf::from).collect(),
            hidden: BLIXARD_FILES.map(PathBuf::from).into(),
            forbidden: [RUN_DIR.into()].into(),
            served: Vec::new(),
            host: None,
            gaps: Vec::new(),
        }
    }

    /// Returns the view of a program that uses `paths` and runs in `work_dir`, which must exist below `data_dir`.
    pub fn new(uid: u32, data_dir: &Path, work_dir: &Path, paths: &HostPaths) -> Self {
        let mut view = Self::of_system(uid);
        view.links = LinkPolicy::new(uid, work_dir, paths);
        view.set_directory(work_dir);
        view.forbidden.extend(["tasks", "vms"].map(|name| canonical(&data_dir.join(name))));
        view.shown.extend(paths.named.iter().map(|path| work_dir.join(path)));

        match &paths.unknown {
            Some(reason) => {
                view.show_host();
                view.gaps.push(Gap::UnknownPaths(reason.clone()));
            }
            None => view.forbidden.extend(HOST_SOCKETS.map(PathBuf::from)),
        }
        view
    }

    /// Like [`Self::new`], with the paths of a runner.
    pub fn of_runner(uid: u32, data_dir: &Path, work_dir: &Path, runner: &Runner) -> Self {
        let mut view = Self::new(uid, data_dir, work_dir, &runner.host_paths());
        view.served = runner.virtiofs_shares().into_iter().map(|share| share.source).collect();
        if runner.script().has_own_network() {
            view.allow_user_networking();
        }
        view
    }

    /// Sets the directory that belongs to the VM, if that is more than its working directory.
    pub fn set_directory(&mut self, directory: &Path) {
        self.directory = Some(canonical(directory));
        self.show(directory);
    }

    pub fn show(&mut self, path: impl Into<PathBuf>) {
        self.shown.insert(path.into());
    }

    pub fn hide(&mut self, path: PathBuf) {
        self.hidden.insert(path);
    }

    /// Hides a canonical path, even from a link or an argument that names it.
    pub fn forbid(&mut self, path: PathBuf) {
        self.forbidden.insert(path);
    }

    pub fn add_gap(&mut self, gap: Gap) {
        self.gaps.push(gap);
    }

    /// Prepares the host for a view that lasts as long as the calling unit. The calling thread must be root's.
    ///
    /// A failure is only logged, because the programs can run without this.
    pub fn attach_to_host(&mut self) {
        let attached = HostNamespace::open().and_then(|host| {
            let host = self.host.insert(host);
            // Only root reaches a share in a home directory, and only the VM user one on NFS that squashes root.
            host.add_used(&self.served);

            // A switch of the host may enable systemd-resolved later, and a view cannot get another directory.
            if self.shown.contains(Path::new(RESOLVED_DIRECTORY)) {
                host.create_directory(Path::new(RESOLVED_DIRECTORY))?;
            }
            Ok(())
        });
        if let Err(error) = attached {
            eprintln!(
                "blixard launcher: cannot use the host's mount namespace, so umount may succeed for a disk in use: {error}\n\
                 hint: allow CAP_SYS_PTRACE in this unit"
            );
        }
    }

    /// Shows the host, with the shared memory of its other users.
    fn show_host(&mut self) {
        self.show("/");
        for entry in std::fs::read_dir(SHARED_MEMORY).into_iter().flatten().flatten() {
            if entry.metadata().is_ok_and(|file| file.uid() != self.uid) {
                self.show(entry.path());
            }
        }
    }

    /// Lets a hypervisor resolve names for its guest. That needs the directories of `resolv.conf`, because a file that is
    /// shown by itself goes stale when the host replaces it.
    fn allow_user_networking(&mut self) {
        self.show("/etc");
        self.show(RESOLVED_DIRECTORY);
        let resolver = canonical(Path::new("/etc/resolv.conf"));
        if let Some(directory) = resolver.parent().filter(|parent| !is_top_level(parent)) {
            self.show(directory);
        }
        self.add_gap(Gap::UserNetworking);
    }

    /// Returns the directories that are shown although nothing names them, and so may have files of other VMs. The calling
    /// thread must be the VM user's.
    pub fn open_directories(&self) -> Vec<PathBuf> {
        let whole = ["/", "/etc"].map(PathBuf::from).into_iter().filter(|directory| self.shown.contains(directory));
        whole.chain(unnamed_directories(&self.mounts())).collect()
    }

    /// Shows what the links in the working directory lead to, and checks all links on the way to what is shown. The
    /// calling thread must be the VM user's.
    ///
    /// # Errors
    /// A hypervisor could have made a link, or one leads to another VM.
    pub fn follow_links(&mut self) -> Result<(), LinkError> {
        for link in self.links.in_directory() {
            if let Some(target) = self.links.resolve(&link.path)?.ok().filter(|target| self.is_forbidden(&target.path))
            {
                return Err(LinkError::Forbidden { link: link.path, target: target.path });
            }
            self.show(link.path);
        }

        self.shown
            .iter()
            .filter(|path| !self.links.will_be_replaced(path))
            .try_for_each(|path| self.links.resolve(path).map(drop))
    }

    fn is_forbidden(&self, path: &Path) -> bool {
        !self.is_own(path) && self.forbidden.iter().any(|forbidden| is_reserved(path, forbidden))
    }

    fn is_own(&self, path: &Path) -> bool {
        self.directory.as_ref().is_some_and(|own| path.starts_with(own))
    }

    /// Confines the calling thread and its future children, and returns what stays open. The thread must have
    /// [dropped its privileges](crate::account::AccountIds::drop_privileges), and ends up in the root directory.
    ///
    /// # Errors
    /// A path cannot be mounted, or the thread keeps a capability that a program would inherit.
    pub fn enter(mut self) -> io::Result<Vec<Gap>> {
        let entered = with_capabilities(|| {
            root::unshare(UnshareFlags::NEWNS)?;
            let mounts = self.mounts();
            let opened = unnamed_directories(&mounts);
            let layout = self.layout(mounts);
            let used = self.used_paths(&layout);
            root::enter(layout).map(|()| (opened, used))
        })?;
        match entered {
            Ok((opened, used)) => {
                // The holders start before the domain, so that no program in the view can reach their descriptors.
                self.hold_mounts(&used);

                // On shared storage, an instance has a second directory with its name.
                let own_name = self.directory.as_ref().and_then(|own| own.file_name());
                let shared = opened.iter().filter(|directory| directory.file_name() != own_name);
                self.gaps.extend(shared.map(|directory| Gap::Directory(word(directory))));
            }
            Err(error @ RootError::Entry(..)) => return Err(io::Error::other(error)),
            Err(RootError::Unavailable(error)) => {
                self.gaps.retain(|gap| !matches!(gap, Gap::UnknownPaths(_)));
                self.gaps.push(Gap::Files(error.to_string()));
            }
        }
        self.gaps.extend(domain::enter(Signals::Confined).err());

        // Only the gaps of instances are recorded, so this is the only trace of those of tasks and test copies.
        for gap in self.gaps.iter().filter(|gap| matches!(gap, Gap::Files(_) | Gap::Processes)) {
            eprintln!("blixard launcher: {gap}");
        }
        Ok(self.gaps)
    }

    /// Keeps the host from unmounting the file systems of these paths, if the view is attached to it.
    fn hold_mounts(&mut self, paths: &[PathBuf]) {
        let Some(mut host) = self.host.take() else { return };
        host.add_used(paths);
        if let Err(error) = host.hold_mounts() {
            eprintln!("blixard launcher: cannot keep the host from unmounting the view's files: {error}");
        }
    }

    /// Decides what is at each path of the view.
    fn layout(&self, mounts: Vec<Mount>) -> Layout {
        let mut layout = Layout::from([("/".into(), Entry::Empty), (SHARED_MEMORY.into(), Entry::SharedMemory)]);
        if !mounts.iter().any(|mount| mount.source.path.starts_with(TERMINALS)) {
            layout.insert(TERMINALS.into(), Entry::Terminals);
        }

        let table = aliases::MountTable::read();
        for found in self.hidden.iter().chain(&self.forbidden).filter_map(|path| self.find_existing(path)) {
            let aliases = table.aliases(&found.path);
            for alias in
                aliases.iter().filter(|alias| !self.is_own(alias)).filter_map(|alias| self.find_existing(alias))
            {
                layout.insert(alias.path, if alias.entry.metadata.is_dir() { Entry::Empty } else { Entry::Closed });
            }
        }

        for Mount { source, .. } in mounts {
            layout.extend(source.links.into_iter().map(|link| (link.path, Entry::Link(link.target))));
            layout.insert(source.path, Entry::Host(source.entry));
        }
        layout
    }

    /// Returns a path in each file system that stays in use while the view exists, apart from those of the system.
    fn used_paths(&self, layout: &Layout) -> Vec<PathBuf> {
        let shown = layout.iter().filter(|(path, entry)| matches!(entry, Entry::Host(_)) && !is_of_system(path));
        // The host's unmount does not propagate to a mount in which the view has hidden something.
        let covering = root::covering(layout).filter_map(Path::parent);
        let own = shown.map(|(path, _)| path.as_path()).chain(covering);
        own.map(Path::to_owned).chain(self.served.clone()).collect()
    }

    fn mounts(&self) -> Vec<Mount> {
        let mounts = self.shown.iter().filter_map(|path| self.find_mount(path));
        mounts.filter(|mount| !self.is_forbidden(&mount.source.path)).collect()
    }

    fn find_existing(&self, path: &Path) -> Option<Resolved> {
        self.links.resolve(path).ok()?.ok().filter(|found| !found.is_missing)
    }

    /// Returns what to mount for a path: its directory if a program can create the file, as it does each time with a
    /// socket that it serves.
    fn find_mount(&self, path: &Path) -> Option<Mount> {
        let found = self.links.resolve(path).ok()?.ok()?;
        if found.is_missing {
            let can_be_created = is_writable(&found.path) && !self.is_part_of_a_name(path);
            return can_be_created.then_some(Mount { source: found, is_parent: true });
        }

        let parent = found.path.parent().unwrap_or(&found.path);
        if found.entry.metadata.file_type().is_socket() && is_writable(parent) {
            let directory = self.find_existing(parent)?;
            return Some(Mount { source: Resolved { links: found.links, ..directory }, is_parent: true });
        }
        Some(Mount { source: found, is_parent: false })
    }

    /// Returns whether a missing path is only the start of one that exists, such as `/srv/my` of `/srv/my disk.img`.
    fn is_part_of_a_name(&self, path: &Path) -> bool {
        self.shown.iter().any(|whole| host_paths::is_cut_from(path, whole) && self.find_existing(whole).is_some())
    }
}

/// Returns the directories that are mounted only for the sake of a file in them.
fn unnamed_directories(mounts: &[Mount]) -> BTreeSet<PathBuf> {
    let mut directories = BTreeSet::new();
    for Mount { source, .. } in mounts.iter().filter(|mount| mount.is_parent) {
        if !mounts.iter().any(|named| !named.is_parent && source.path.starts_with(&named.source.path)) {
            directories.insert(source.path.clone());
        }
    }
    directories
}

/// Returns whether `path` is in the directory `forbidden`. An operator may keep other files beside the instances' directories.
fn is_reserved(path: &Path, forbidden: &Path) -> bool {
    let Ok(rest) = path.strip_prefix(forbidden) else { return false };
    let rest = rest.to_string_lossy();
    let name = rest.split(['.', '/']).next().unwrap_or_default();
    !forbidden.ends_with("vms") || name.is_empty() || name.parse::<InstanceId>().is_ok()
}

/// Returns whether every view has this canonical path, so that it cannot be a secret.
pub(crate) fn is_of_system(path: &Path) -> bool {
    SYSTEM.split_whitespace().any(|system| path == Path::new(system)) || path.starts_with("/nix/store")
}

/// Runs `action` on a thread that sees what the process `hypervisor` sees. The calling thread must be the VM user's.
///
/// # Errors
/// The hypervisor has exited, or denies access to its view.
pub fn run_beside<T: Send>(hypervisor: Pid, signals: Signals, action: impl FnOnce() -> T + Send) -> io::Result<T> {
    let view = File::open(format!("/proc/{}/ns/mnt", hypervisor.as_raw_nonzero()))?;
    let run = || {
        // A hypervisor cannot make either layer fail. A host that denies one has denied it at the start too.
        _ = with_capabilities(|| {
            root::unshare(UnshareFlags::FS)?;
            Ok(move_into_link_name_space(view.as_fd(), Some(LinkNameSpaceType::Mount)).map_err(io::Error::from)?)
        })?;
        _ = domain::enter(signals);
        Ok(action())
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

/// Runs `action` with the capabilities that namespaces require, and then drops all capabilities of the thread for good.
fn with_capabilities<T>(action: impl FnOnce() -> Result<T, RootError>) -> io::Result<Result<T, RootError>> {
    let only = |set| CapabilitySets { effective: set, permitted: set, inheritable: CapabilitySet::empty() };
    let needed = capabilities(None)?.permitted & (CapabilitySet::SYS_ADMIN | CapabilitySet::SYS_CHROOT);
    let result =
        set_capabilities(None, only(needed)).map_err(|error| io::Error::from(error).into()).and_then(|()| action());

    // Without ambient capabilities, a program inherits none, even if the unit denies the second call.
    clear_ambient_capability_set()?;
    _ = set_capabilities(None, only(CapabilitySet::empty()));
    Ok(result)
}

fn is_writable(directory: &Path) -> bool {
    rustix::fs::access(directory, Access::WRITE_OK).is_ok()
}

fn canonical(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// Returns whether `path` is the root directory, or directly in it.
pub(crate) fn is_top_level(path: &Path) -> bool {
    path.parent().is_none_or(|parent| parent.parent().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_of_blixard_and_of_instances_are_reserved() {
        let is_reserved = |path: &str| is_reserved(&Path::new("/data/vms").join(path), Path::new("/data/vms"));
        assert!(["", "db-0/a.img", "db-0.given-up-1/a.img", ".volumes/db-0", ".trials"].into_iter().all(is_reserved));
        assert!(!["isos/a.iso", "base.img", "/data/vms-old/db-0"].into_iter().any(is_reserved));
    }
}
