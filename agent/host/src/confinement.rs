//! Confines the programs of a runner or a task to their own VM. `docs/internals/guests.md` has the reasons.
//!
//! The invariants are:
//!
//! 1. A runner's programs start only from a thread that has [entered](Confinement::enter) the VM's view, or has
//!    [joined](run_beside) that of its hypervisor.
//! 2. A view depends only on what no hypervisor can write: the store, the run directory, and trusted [`links`].
//! 3. Its paths are resolved as the VM user, so it grants nothing that this user lacks.
//! 4. A layer that the host lacks or denies is skipped, and reported as a [`Gap`].
//! 5. The host cannot unmount a file system that stays in use through a VM's view; see [`host_namespace`].
//! 6. Apart from the system, a hypervisor sees only the paths that are named or declared for it.

pub(crate) mod aliases;
mod domain;
mod gap;
mod host_namespace;
pub mod links;
pub mod resolver;
mod root;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use blixard_model::types::InstanceId;
use rustix::process::Pid;
use rustix::thread::{
    CapabilitySet, CapabilitySets, LinkNameSpaceType, UnshareFlags, capabilities, clear_ambient_capability_set,
    move_into_link_name_space, set_capabilities,
};

use crate::files::resolve::Resolved;
use crate::run_dir::RUN_DIR;
use crate::runner::Runner;
use crate::runner::host_paths::HostPaths;
pub use domain::Signals;
pub use gap::{Gap, GapRecord, gaps_of, instances_by_gap, instances_by_unknown_paths};
use host_namespace::HostNamespace;
use links::{LinkError, LinkPolicy};
use root::{RootEntry, RootError, RootLayout};

/// What every view has, as far as the host has it. Each unit has its own `/tmp` and `/var/tmp`.
const SYSTEM: &str = "/bin /dev /lib /lib32 /lib64 /nix/store /proc /sbin /sys /tmp /usr /var/tmp \
    /etc/alternatives /etc/group /etc/hosts /etc/ld.so.cache /etc/localtime /etc/nsswitch.conf /etc/passwd \
    /etc/resolv.conf /etc/services /etc/ssl/certs /etc/static /run/blixard-resolver /run/current-system \
    /run/opengl-driver /run/udev";
/// A hypervisor's view has these only if a list declares them, so a share of `/run` or `/nix` does not.
const HOST_SOCKETS: [&str; 2] = ["/nix/var/nix/daemon-socket", "/run/dbus"];
/// A view has only the files in these directories that it names.
const BLIXARD_FILES: [&str; 2] = ["/etc/blixard", "/run/blixard-shares"];
const SHARED_MEMORY: &str = "/dev/shm";
const TERMINALS: &str = "/dev/pts";

/// What a runner's programs may see.
pub struct Confinement {
    /// The VM's own directory.
    directory: Option<PathBuf>,
    links: LinkPolicy,
    shown: BTreeSet<PathBuf>,
    /// Directories that appear empty, apart from what is shown in them.
    hidden: BTreeSet<PathBuf>,
    /// Like `hidden`, but nothing in them is ever shown, apart from `directory`.
    forbidden: BTreeSet<PathBuf>,
    /// The directories that daemons outside the view serve to the guest.
    served: Vec<PathBuf>,
    host: Option<HostNamespace>,
    gaps: Vec<Gap>,
}

impl Confinement {
    /// Returns a view of the store and the system, for programs of the user `uid`.
    pub fn of_system(uid: u32) -> Self {
        Self {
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

    /// Returns the view of a runner that uses `paths` and runs in `work_dir`, which must exist below `data_dir`.
    pub fn of_runner(uid: u32, data_dir: &Path, work_dir: &Path, runner: &Runner, paths: &HostPaths) -> Self {
        let mut view = Self::of_paths(uid, data_dir, work_dir, paths);
        view.forbid_undeclared_sockets(paths);
        view.served = runner.virtiofs_shares().into_iter().map(|share| share.source).collect();
        view
    }

    /// Returns the view of a task's plain command. One with unknown paths sees the host, where the permissions of the task
    /// user keep it from the files of VMs.
    pub fn of_command(uid: u32, data_dir: &Path, work_dir: &Path, command: &[String]) -> Self {
        let paths = HostPaths::of_command(command);
        let mut view = Self::of_paths(uid, data_dir, work_dir, &paths);
        if paths.unknown.is_some() {
            view.show("/");
        } else {
            view.forbid_undeclared_sockets(&paths);
        }
        view
    }

    fn of_paths(uid: u32, data_dir: &Path, work_dir: &Path, paths: &HostPaths) -> Self {
        let mut view = Self::of_system(uid);
        view.links = LinkPolicy::new(uid, work_dir, paths);
        view.set_directory(work_dir);
        view.forbidden.extend(["tasks", "vms"].map(|name| canonical(&data_dir.join(name))));
        view.shown.extend(paths.named.iter().map(|path| work_dir.join(path)));
        view
    }

    fn forbid_undeclared_sockets(&mut self, paths: &HostPaths) {
        for directory in HOST_SOCKETS {
            if !paths.declared.iter().any(|path| path.starts_with(directory)) {
                self.forbid(directory.into());
            }
        }
    }

    /// Sets the directory that belongs to the VM, if that is more than its working directory.
    pub fn set_directory(&mut self, directory: &Path) {
        self.directory = Some(canonical(directory));
        self.show(directory);
    }

    pub fn show(&mut self, path: impl Into<PathBuf>) {
        self.shown.insert(path.into());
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
        match HostNamespace::open() {
            // Only root reaches a share in a home directory, and only the VM user one on NFS that squashes root.
            Ok(host) => self.host.insert(host).add_used(&self.served),
            Err(error) => eprintln!(
                "blixard launcher: cannot use the host's mount namespace, so umount may succeed for a disk in use: {error}\n\
                 hint: allow CAP_SYS_PTRACE in this unit"
            ),
        }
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
            let layout = self.layout();
            let used = self.used_paths(&layout);
            root::enter(layout).map(|()| used)
        })?;
        match entered {
            // The holders start before the domain, so that no program in the view can reach their descriptors.
            Ok(used) => self.hold_mounts(&used),
            Err(error @ RootError::Entry(..)) => return Err(io::Error::other(error)),
            Err(RootError::Unavailable(error)) => self.gaps.push(Gap::Files(error.to_string())),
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
    fn layout(&self) -> RootLayout {
        let mut mounts: Vec<_> = self.shown.iter().filter_map(|path| self.find_existing(path)).collect();
        mounts.retain(|source| !self.is_forbidden(&source.path));

        let mut layout =
            RootLayout::from([("/".into(), RootEntry::Empty), (SHARED_MEMORY.into(), RootEntry::SharedMemory)]);
        if !mounts.iter().any(|source| source.path.starts_with(TERMINALS)) {
            layout.insert(TERMINALS.into(), RootEntry::Terminals);
        }

        let table = aliases::MountTable::read();
        for found in self.hidden.iter().chain(&self.forbidden).filter_map(|path| self.find_existing(path)) {
            let aliases = table.aliases(&found.path);
            for alias in
                aliases.iter().filter(|alias| !self.is_own(alias)).filter_map(|alias| self.find_existing(alias))
            {
                layout.insert(
                    alias.path,
                    if alias.entry.metadata.is_dir() { RootEntry::Empty } else { RootEntry::Closed },
                );
            }
        }

        for source in mounts {
            layout.extend(source.links.into_iter().map(|link| (link.path, RootEntry::Link(link.target))));
            layout.insert(source.path, RootEntry::Host(source.entry));
        }

        // Only the units of VMs and tasks have the copy. Other views keep the file that the host has now.
        let copy = resolver::copy_in_unit();
        if copy.exists() {
            layout.insert(resolver::ORIGINAL.into(), RootEntry::Link(copy));
        }
        layout
    }

    /// Returns a path in each file system that stays in use while the view exists, apart from those of the system.
    fn used_paths(&self, layout: &RootLayout) -> Vec<PathBuf> {
        let shown = layout.iter().filter(|(path, entry)| matches!(entry, RootEntry::Host(_)) && !is_of_system(path));
        // The host's unmount does not propagate to a mount in which the view has hidden something.
        let covering = root::covering(layout).filter_map(Path::parent);
        let own = shown.map(|(path, _)| path.as_path()).chain(covering);
        own.map(Path::to_owned).chain(self.served.clone()).collect()
    }

    fn find_existing(&self, path: &Path) -> Option<Resolved> {
        self.links.resolve(path).ok()?.ok().filter(|found| !found.is_missing)
    }
}

/// Returns whether `path` is in the directory `forbidden`. An operator may keep other files beside the instances' directories.
fn is_reserved(path: &Path, forbidden: &Path) -> bool {
    let Ok(rest) = path.strip_prefix(forbidden) else { return false };
    let rest = rest.to_string_lossy();
    let name = rest.split(['.', '/']).next().unwrap_or_default();
    !forbidden.ends_with("vms") || name.is_empty() || name.parse::<InstanceId>().is_ok()
}

/// Returns whether every view has this canonical path.
fn is_of_system(path: &Path) -> bool {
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

fn canonical(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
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
