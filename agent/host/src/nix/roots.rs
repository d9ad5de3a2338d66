//! The agent's GC roots: one symlink for each instance, plus the recent previous targets.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io};

use blixard_sys::ignore_missing;

use super::copies::remove;
use crate::files::names_in;

/// The subdirectory with the previous targets of roots.
pub const EARLIER: &str = "earlier";
/// How long a previous target is retained, so that a failed update can roll back without a substituter.
const EARLIER_RETENTION: Duration = Duration::from_hours(24);

/// The extension of the sibling directory with temporary roots.
const INCOMING: &str = "incoming";

/// Temporary GC roots that protect a closure while it is being fetched. Their targets need not exist yet.
pub struct TempRoots(PathBuf);

impl TempRoots {
    pub fn create<'a>(roots: &Path, paths: impl Iterator<Item = &'a str>) -> io::Result<Self> {
        static COPIES: AtomicU64 = AtomicU64::new(0);
        let number = COPIES.fetch_add(1, Ordering::Relaxed).to_string();
        let kept = Self(roots.with_extension(INCOMING).join(number));
        fs::create_dir_all(&kept.0)?;
        for path in paths.map(Path::new) {
            symlink(path, kept.0.join(path.file_name().unwrap_or_default()))?;
        }
        Ok(kept)
    }
}

impl Drop for TempRoots {
    fn drop(&mut self) {
        // The next agent removes any remainder.
        let _ = remove(&self.0);
    }
}

/// Removes the temporary roots that a killed agent left behind.
pub fn remove_incoming(roots: &Path) -> io::Result<()> {
    remove(&roots.with_extension(INCOMING))
}

/// Points `root` at `path`, like `--add-root` but without a subprocess or a lasting link in `gcroots/auto`.
/// Replacing a link is not atomic, but the old path is no longer needed by then.
pub fn link(path: &Path, root: &Path) -> io::Result<()> {
    if fs::read_link(root).is_ok_and(|kept| kept == path) {
        return Ok(());
    }
    fs::create_dir_all(root.parent().unwrap_or(Path::new("/")))?;
    ignore_missing(fs::remove_file(root))?;
    symlink(path, root)
}

/// Retains the current target of `root` for `EARLIER_RETENTION`. If this fails, for example on a full disk, the path is
/// merely collected sooner.
pub fn retain_as_earlier(root: &Path) {
    let Ok(path) = fs::read_link(root) else { return };
    // Named after the store path, so all tasks that ran the same program share one link.
    let earlier = root.with_file_name(EARLIER).join(path.file_name().unwrap_or_default());
    // Re-create the link to restart its retention period.
    let _ = fs::remove_file(&earlier);
    let _ = link(&path, &earlier);
}

pub fn list(dir: &Path) -> io::Result<Vec<String>> {
    Ok(names_in(dir)?.into_iter().filter(|name| name != EARLIER).collect())
}

/// Removes the previous targets whose retention period has expired.
pub fn expire_earlier(roots: &Path) -> io::Result<()> {
    expire(&roots.join(EARLIER), EARLIER_RETENTION)
}

/// Removes the roots in `dir` that are older than `retention`.
pub fn expire(dir: &Path, retention: Duration) -> io::Result<()> {
    for name in list(dir)? {
        let root = dir.join(name);
        // A clock that was set back only makes a root look younger.
        if fs::symlink_metadata(&root)?.modified()?.elapsed().is_ok_and(|age| age >= retention) {
            fs::remove_file(root)?;
        }
    }
    Ok(())
}
