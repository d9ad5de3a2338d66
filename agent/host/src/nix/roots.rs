//! The GC roots of the agent: a link for each instance to a path that stays, and those that they kept before.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io};

use super::copies::remove;

/// The directory beside the roots with the paths that they kept before.
pub const EARLIER: &str = "earlier";
/// How long such a path stays: an update that fails goes back to it, also without a substituter.
const KEEPS_EARLIER: Duration = Duration::from_secs(24 * 60 * 60);

/// The directory beside the roots of those that are only kept meanwhile.
const INCOMING: &str = "incoming";

/// Keeps some paths for the time in which a copy of others that refer to them is made. They may still be missing.
pub struct Meanwhile(PathBuf);

impl Meanwhile {
    pub fn keep<'a>(roots: &Path, paths: impl Iterator<Item = &'a str>) -> io::Result<Self> {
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

impl Drop for Meanwhile {
    fn drop(&mut self) {
        // The next agent removes the rest.
        let _ = remove(&self.0);
    }
}

/// Removes what an agent that was killed has kept meanwhile.
pub fn forget_incoming(roots: &Path) -> io::Result<()> {
    remove(&roots.with_extension(INCOMING))
}

/// Makes a root a link to that path, as `--add-root` does, but without a program, and without another link in
/// `gcroots/auto` that stays. There is no link for a moment while one replaces another; the old path isn't needed by
/// then.
pub fn link(path: &Path, root: &Path) -> io::Result<()> {
    if fs::read_link(root).is_ok_and(|kept| kept == path) {
        return Ok(());
    }
    fs::create_dir_all(root.parent().unwrap_or(Path::new("/")))?;
    match fs::remove_file(root) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => symlink(path, root),
    }
}

/// Has the path of a root stay for a while, whatever becomes of the root. Where that fails, as on a full disk, it only goes
/// earlier.
pub fn keep_for_now(root: &Path) {
    let Ok(path) = fs::read_link(root) else { return };
    // By the path's own name: there is one for all tasks that ran the same program.
    let earlier = root.with_file_name(EARLIER).join(path.file_name().unwrap_or_default());
    // Its time begins anew.
    let _ = fs::remove_file(&earlier);
    let _ = link(&path, &earlier);
}

pub fn list(dir: &Path) -> io::Result<Vec<String>> {
    match fs::read_dir(dir) {
        Ok(entries) => {
            let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
            names.filter(|name| name.as_ref().map_or(true, |name| name != EARLIER)).collect()
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Removes the paths beside these roots that have been there for their time.
pub fn forget_earlier(roots: &Path) -> io::Result<()> {
    forget(&roots.join(EARLIER), KEEPS_EARLIER)
}

/// Removes the roots in this directory that are older than this.
pub fn forget(dir: &Path, keeps: Duration) -> io::Result<()> {
    for name in list(dir)? {
        let root = dir.join(name);
        // A clock that was put back makes it younger.
        if fs::symlink_metadata(&root)?.modified()?.elapsed().is_ok_and(|age| age >= keeps) {
            fs::remove_file(root)?;
        }
    }
    Ok(())
}
