//! Decides which symlinks may be followed on behalf of a VM.
//!
//! A hypervisor can make any link in its own directory, and wherever else the VM user can write. Following one would give it
//! the files of another VM, through a backup or through its next view.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use crate::files::fd_link;
use crate::files::pinned::Pinned;
use crate::files::resolve::{ResolveError, Resolved, SymbolicLink, resolve};
use crate::runner::host_paths::HostPaths;
use crate::shell::word;

const STORE: &str = "/nix/store";

#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error("{}\nhint: {}", .0.description(), .0.remedy())]
    Untrusted(UntrustedLink),
    #[error(
        "the link {} leads to {}, which belongs to Blixard or to another VM\nhint: move that file, or remove the link",
        word(link),
        word(target)
    )]
    Forbidden { link: PathBuf, target: PathBuf },
}

/// A link that a hypervisor could have made.
#[derive(Debug)]
pub struct UntrustedLink(SymbolicLink);

impl UntrustedLink {
    pub fn description(&self) -> String {
        let SymbolicLink { path, target, .. } = &self.0;
        format!("root does not own the link {} to {}, so a hypervisor could have made it", word(path), word(target))
    }

    pub fn remedy(&self) -> String {
        format!("if the link is yours, run `chown -h root {}` on its host; otherwise remove it", word(&self.0.path))
    }
}

pub struct LinkPolicy {
    vm_uid: u32,
    /// The canonical working directory. The VM user's id may have changed, so only root's links count in it.
    directory: Option<PathBuf>,
    /// A link to one of the runner's paths leads nowhere new.
    paths: HostPaths,
}

impl LinkPolicy {
    pub fn new(vm_uid: u32, work_dir: &Path, paths: &HostPaths) -> Self {
        Self { vm_uid, directory: Some(super::canonical(work_dir)), paths: paths.clone() }
    }

    pub(super) fn outside_directories(vm_uid: u32) -> Self {
        Self { vm_uid, directory: None, paths: HostPaths::default() }
    }

    /// Resolves an absolute path. The inner result is that of the file system.
    ///
    /// # Errors
    /// A link on the way is not trusted.
    pub fn resolve(&self, path: &Path) -> Result<io::Result<Resolved>, LinkError> {
        let resolved = match resolve(path, |link| self.is_trusted(link)) {
            Ok(resolved) => resolved,
            Err(ResolveError::Io(error)) => return Ok(Err(error)),
            Err(ResolveError::Refused(link)) => return Err(LinkError::Untrusted(UntrustedLink(link))),
        };

        // Harmless links add up: one leads to the store, and the next through a link there.
        let unowned: Vec<_> = resolved.links.iter().filter(|link| !self.has_trusted_owner(link)).collect();
        let is_visible = self.is_inside(&resolved.path) || resolved.path.starts_with(STORE);
        match unowned.first() {
            Some(&first) if !is_visible && !unowned.iter().any(|link| self.leads_above(link, &resolved.path)) => {
                Err(LinkError::Untrusted(UntrustedLink(first.clone())))
            }
            _ => Ok(Ok(resolved)),
        }
    }

    /// Returns whether a link leads to a path that the runner names, and `path` is there or below it.
    fn leads_above(&self, link: &SymbolicLink, path: &Path) -> bool {
        self.is_named(&link.target)
            && resolve(&link.target, |link| self.has_trusted_owner(link))
                .is_ok_and(|named| path.starts_with(named.path))
    }

    /// Returns the file that a link in the working directory leads to, unless that is elsewhere in `forbidden`.
    ///
    /// # Errors
    /// A link on the way is not trusted, or the file is forbidden.
    pub fn resolve_outside(&self, link: &Path, forbidden: &Path) -> Result<io::Result<Pinned>, LinkError> {
        Ok(match self.resolve(link)? {
            Ok(target)
                if super::is_reserved(&target.path, &super::canonical(forbidden)) && !self.is_inside(&target.path) =>
            {
                return Err(LinkError::Forbidden { link: link.to_owned(), target: target.path });
            }
            Ok(target) if target.is_missing => Err(io::ErrorKind::NotFound.into()),
            target => target.map(|target| target.entry),
        })
    }

    fn is_inside(&self, path: &Path) -> bool {
        self.directory.as_ref().is_some_and(|directory| path.starts_with(directory))
    }

    /// Returns the links in the working directory that would make a start fail. Touches no other file system.
    pub fn untrusted_in_directory(&self) -> Vec<UntrustedLink> {
        let mut links = self.in_directory();
        for path in self.paths.named.iter().filter(|path| path.is_relative()) {
            if let Some(directory) = &self.directory
                && let Some(first) = first_link(&directory.join(path))
                && !links.contains(&first)
                && !self.will_be_replaced(&first.path)
            {
                links.push(first);
            }
        }
        links.into_iter().filter(|link| !self.is_trusted(link)).map(UntrustedLink).collect()
    }

    /// Returns whether `path` is a link that neither root nor the runner's script has made.
    pub fn is_stray(&self, path: &Path) -> bool {
        !self.is_of_runner(path) && fs::symlink_metadata(path).is_ok_and(|file| file.is_symlink() && file.uid() != 0)
    }

    fn is_of_runner(&self, path: &Path) -> bool {
        path.file_name().is_some_and(|name| self.paths.links.contains(Path::new(name)))
    }

    /// Returns whether the launcher or the runner makes this link at each start. An old one is neither followed nor refused.
    pub(super) fn will_be_replaced(&self, path: &Path) -> bool {
        fd_link::is_link(path)
            || (self.is_of_runner(path) && fs::symlink_metadata(path).is_ok_and(|link| link.uid() != 0))
    }

    /// Returns the links directly in the working directory, apart from those that will be replaced.
    pub(super) fn in_directory(&self) -> Vec<SymbolicLink> {
        let entries = self.directory.iter().flat_map(fs::read_dir).flatten().flatten();
        let paths = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_symlink()));
        let links = paths.filter_map(|entry| first_link(&entry.path()));
        links.filter(|link| !self.will_be_replaced(&link.path)).collect()
    }

    fn is_trusted(&self, link: &SymbolicLink) -> bool {
        if self.has_trusted_owner(link) {
            return true;
        }

        let stays_inside =
            link.target.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
        self.is_inside(&link.path) && (stays_inside || is_in_store(&link.target) || self.is_named(&link.target))
    }

    fn has_trusted_owner(&self, link: &SymbolicLink) -> bool {
        // sops-nix gives a link to the owner of its secret, in a directory in which no hypervisor can have made it.
        let is_out_of_reach = link.sole_writer.is_some_and(|writer| writer != self.vm_uid);
        link.owner == 0 || (!self.is_inside(&link.path) && (link.owner != self.vm_uid || is_out_of_reach))
    }

    fn is_named(&self, target: &Path) -> bool {
        target.is_absolute() && self.paths.named.contains(target)
    }
}

/// Returns the first link on the way to `path`, without following it.
fn first_link(path: &Path) -> Option<SymbolicLink> {
    match resolve(path, |_| false) {
        Err(ResolveError::Refused(link)) => Some(link),
        _ => None,
    }
}

fn is_in_store(path: &Path) -> bool {
    path.starts_with(STORE) && !path.components().any(|part| part == Component::ParentDir)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, lchown, symlink};

    use super::*;

    #[test]
    fn a_link_of_the_vm_user_is_trusted_only_if_it_leads_nowhere_new() {
        let paths = HostPaths { named: ["/srv/a.img".into(), "../db-0/a.img".into()].into(), ..<_>::default() };
        let policy = LinkPolicy::new(990, Path::new("/vms/web-0"), &paths);
        for (path, target, owner, is_trusted) in [
            ("/vms/web-0/a.img", "/srv/b.img", 0, true),
            ("/vms/web-0/a.img", "/srv/b.img", 990, false),
            ("/vms/web-0/a.img", "/srv/b.img", 4242, false),
            ("/vms/web-0/a.img", "/srv/a.img", 990, true),
            ("/vms/web-0/a.img", "./disks/a.img", 990, true),
            ("/vms/web-0/a.img", "../db-0/a.img", 990, false),
            ("/vms/web-0/a.img", "/nix/store/../../srv/b.img", 990, false),
            ("/srv/a.img", "b.img", 990, false),
            ("/home/alice/disks", "/srv", 1000, true),
        ] {
            let link = SymbolicLink { path: path.into(), target: target.into(), owner, sole_writer: None };
            assert_eq!(policy.is_trusted(&link), is_trusted, "{link:?}");
        }
    }

    #[test]
    fn as_root_a_link_of_the_vm_user_is_trusted_in_a_directory_that_this_user_cannot_write() {
        let top = tempfile::tempdir().unwrap();
        let [own, keys] = ["own", "keys"].map(|name| top.path().join(name));
        for directory in [&own, &keys] {
            fs::create_dir(directory).unwrap();
            symlink(top.path(), directory.join("key")).unwrap();
            lchown(directory.join("key"), Some(990), None).unwrap();
        }

        let policy = LinkPolicy::new(990, &own, &HostPaths::default());
        for (owner, mode, is_trusted) in
            [(0, 0o755, true), (1000, 0o711, true), (990, 0o555, false), (0, 0o775, false), (0, 0o1757, false)]
        {
            lchown(&keys, Some(owner), None).unwrap();
            fs::set_permissions(&keys, fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(policy.resolve(&keys.join("key")).is_ok(), is_trusted, "owner {owner}, mode {mode:o}");
        }
        // Root owns a working directory while it changes the VM user's id.
        assert!(policy.resolve(&own.join("key")).is_err());
    }

    #[test]
    fn as_root_the_links_that_would_fail_a_start_are_found_beforehand() {
        let own = tempfile::tempdir().unwrap();
        fs::create_dir(own.path().join("disks")).unwrap();
        for name in ["a.img", "base.iso", "disks/b.img"] {
            symlink("/srv/other.img", own.path().join(name)).unwrap();
            lchown(own.path().join(name), Some(990), None).unwrap();
        }

        let script = ["sh", "-c", "ln -sf /srv/new.iso ./base.iso; cat disks/b.img"].map(String::from);
        let found = LinkPolicy::new(990, own.path(), &HostPaths::of_command(&script)).untrusted_in_directory();
        let names: Vec<_> = found.iter().map(|link| link.0.path.file_name().unwrap()).collect();
        assert_eq!(names, ["a.img", "b.img"]);
    }

    #[test]
    fn as_root_a_chain_of_trusted_links_is_refused_if_it_ends_somewhere_new() {
        let top = tempfile::tempdir().unwrap();
        let [own, share, other] = ["own", "share", "other"].map(|name| top.path().join(name));
        for directory in [&own, &share, &other] {
            fs::create_dir(directory).unwrap();
        }
        symlink(&other, share.join("away")).unwrap();
        for (name, target) in [("share", share.as_path()), ("loot", Path::new("share/away"))] {
            symlink(target, own.join(name)).unwrap();
            lchown(own.join(name), Some(990), None).unwrap();
        }

        let policy = LinkPolicy::new(990, &own, &HostPaths { named: [share.clone()].into(), ..<_>::default() });
        assert_eq!(policy.resolve(&own.join("share")).unwrap().unwrap().path, share);
        assert!(matches!(policy.resolve(&own.join("loot")), Err(LinkError::Untrusted(_))));
    }
}
