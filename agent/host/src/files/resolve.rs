//! Resolves a path one component at a time, so that the caller decides about each symlink before it is followed.

use std::ffi::OsString;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use blixard_sys::if_exists;
use rustix::io::Errno;

use super::pinned::Pinned;

/// As in the kernel.
const MAX_LINKS: usize = 40;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SymbolicLink {
    /// No parent of it is a link.
    pub path: PathBuf,
    pub target: PathBuf,
    pub owner: u32,
    /// The owner of its directory, if no other user but root can write to that.
    pub sole_writer: Option<u32>,
}

pub struct Resolved {
    /// The canonical path of `entry`.
    pub path: PathBuf,
    pub entry: Pinned,
    /// Whether the path does not exist, so that `entry` is the directory in which a component is missing.
    pub is_missing: bool,
    /// The links that were followed.
    pub links: Vec<SymbolicLink>,
}

#[derive(Debug)]
pub enum ResolveError {
    Refused(SymbolicLink),
    Io(io::Error),
}

impl From<io::Error> for ResolveError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl SymbolicLink {
    /// Reads the link `entry`, which is at `path` in `directory`.
    ///
    /// # Errors
    /// The entry is no link.
    pub fn read(path: PathBuf, entry: &Pinned, directory: &Metadata) -> io::Result<Self> {
        // With an ACL, the bits of the group are the most that any named user has.
        let sole_writer = (directory.mode() & 0o022 == 0).then(|| directory.uid());
        Ok(Self { path, target: entry.link_target()?, owner: entry.metadata.uid(), sole_writer })
    }
}

/// Resolves an absolute path with the permissions of the calling thread.
///
/// # Errors
/// `may_follow` refuses a link, or a directory cannot be entered.
pub fn resolve(path: &Path, may_follow: impl Fn(&SymbolicLink) -> bool) -> Result<Resolved, ResolveError> {
    resolve_in(Pinned::open(Path::new("/"))?, path, may_follow)
}

/// Like [`resolve`], with another root directory, in which absolute links start too.
///
/// # Errors
/// As for [`resolve`].
pub fn resolve_in(
    root: Pinned,
    path: &Path,
    may_follow: impl Fn(&SymbolicLink) -> bool,
) -> Result<Resolved, ResolveError> {
    let mut at = Resolved { path: "/".into(), entry: root, is_missing: false, links: Vec::new() };
    let mut parents = Vec::new();
    let mut remaining = steps_in_reverse(path);

    while let Some(name) = remaining.pop() {
        if name == ".." {
            at.entry = parents.pop().unwrap_or(at.entry);
            at.path.pop();
            continue;
        }

        let Some(entry) = if_exists(at.entry.open_entry(&name))? else {
            return Ok(Resolved { is_missing: true, ..at });
        };
        if !entry.metadata.is_symlink() {
            parents.push(std::mem::replace(&mut at.entry, entry));
            at.path.push(name);
            continue;
        }

        let link = SymbolicLink::read(at.path.join(name), &entry, &at.entry.metadata)?;
        if at.links.len() >= MAX_LINKS {
            return Err(io::Error::from(Errno::LOOP).into());
        }
        if !may_follow(&link) {
            return Err(ResolveError::Refused(link));
        }
        remaining.extend(steps_in_reverse(&link.target));
        if link.target.is_absolute() {
            remaining.extend(parents.iter().map(|_| "..".into()));
        }
        at.links.push(link);
    }
    Ok(at)
}

fn steps_in_reverse(path: &Path) -> Vec<OsString> {
    let steps = path.components().filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir));
    steps.rev().map(|part| part.as_os_str().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_path_resolves_as_in_the_kernel_unless_a_link_on_the_way_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().canonicalize().unwrap().join(name);
        fs::create_dir_all(at("disks/deep")).and_then(|()| fs::write(at("disks/a.img"), "")).unwrap();
        for (link, target) in [("deep", at("disks/deep")), ("image", "deep/../a.img".into()), ("loop", "loop".into())] {
            symlink(target, at(link)).unwrap();
        }

        let image = resolve(&at("image"), |_| true).unwrap();
        assert_eq!((image.path, image.is_missing, image.links.len()), (at("disks/a.img"), false, 2));
        let missing = resolve(&at("deep/new/b.img"), |_| true).unwrap();
        assert_eq!((missing.path, missing.is_missing), (at("disks/deep"), true));

        let refused = resolve(&at("image"), |link| link.path == at("image"));
        assert!(matches!(refused, Err(ResolveError::Refused(link)) if link.path == at("deep")));
        assert!(matches!(resolve(&at("loop"), |_| true), Err(ResolveError::Io(_))));
    }
}
