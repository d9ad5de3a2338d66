//! Access to this host's Nix store, through commands that every Nix installation has.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::future::Future;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use blixard_model::types::StorePath;
use blixard_sys::ignore_missing;

mod archives;
mod cache;
mod contents;
mod copies;
pub(crate) mod packages;
mod program;
mod remembered;
mod roots;

pub use archives::{Archives, PeerFuture};
pub use copies::{PeerFetcher, StorePeers};
use program::NixProgram;
use roots::TempRoots;

use crate::runner::Runner;

/// The directory of the agent's GC roots.
pub const ROOTS: &str = "/nix/var/nix/gcroots/blixard";

/// The Nix store operations that the cluster needs: realising paths and protecting them from garbage collection.
///
/// A GC root is named after an instance. It protects one path and that path's closure.
pub trait NixStore: Send + Sync + 'static {
    /// Makes a path valid in the store, fetching it from a peer or a substituter if necessary. A rooted path then
    /// survives even a garbage collection that read the roots earlier.
    ///
    /// # Errors
    /// [`NixError::Start`], [`NixError::Realise`], [`NixError::TimedOut`].
    fn realise(&self, path: &StorePath) -> impl Future<Output = Result<(), NixError>> + Send;

    /// Points a GC root at `path`, effective from the next collection. Its previous target is retained for a day.
    ///
    /// # Errors
    /// [`NixError::AddRoot`].
    fn add_root(&self, root: &str, path: &StorePath) -> impl Future<Output = Result<(), NixError>> + Send;

    /// Removes a GC root if it exists. Its target is retained for a day.
    ///
    /// # Errors
    /// [`NixError::RemoveRoot`].
    fn remove_root(&self, root: &str) -> impl Future<Output = Result<(), NixError>> + Send;

    /// Returns the names of all GC roots.
    ///
    /// # Errors
    /// [`NixError::ListRoots`].
    fn roots(&self) -> impl Future<Output = Result<Vec<String>, NixError>> + Send;

    /// Returns whether a garbage collection is running. It may have read the roots before one was added.
    fn is_collecting(&self) -> bool;

    /// Enables fetching paths from other hosts.
    fn set_peers(&self, _: Arc<dyn StorePeers>) {}

    /// Stores the hashes of these runners, as far as they are present, so that they can be copied back later.
    ///
    /// # Errors
    /// They cannot be written.
    fn remember(&self, _: BTreeSet<StorePath>) -> impl Future<Output = io::Result<()>> + Send {
        async { Ok(()) }
    }

    /// Returns the closure of a runner, one path per line.
    ///
    /// # Errors
    /// [`NixError::Absent`].
    fn closure(&self, _: &StorePath) -> impl Future<Output = Result<String, NixError>> + Send {
        async { Err(NixError::Absent) }
    }

    /// Streams the archives of paths in a runner's closure, for another host.
    ///
    /// # Errors
    /// [`NixError::Absent`].
    fn archives(&self, _: &StorePath, _: Vec<String>) -> Result<Archives, NixError> {
        Err(NixError::Absent)
    }
}

/// An error from the Nix store.
#[derive(Debug, thiserror::Error)]
pub enum NixError {
    #[error("cannot run nix-store\nhint: check that Nix is in the agent's PATH")]
    Start { source: io::Error },
    #[error(
        "cannot realise {path}: {complaint}\n\
         hint: run `nix copy --no-check-sigs --to ssh-ng://root@THIS-HOST {path}`, or configure a substituter that has \
         the path on this host"
    )]
    Realise { path: StorePath, complaint: String },
    #[error("cannot realise {path}: timed out after {seconds} s\nhint: check that the substituter is reachable")]
    TimedOut { path: StorePath, seconds: u64 },
    #[error("the host does not have this runner")]
    Absent,
    #[error("cannot add the GC root {}\nhint: check that the directory is writable", path.display())]
    AddRoot { path: PathBuf, source: io::Error },
    #[error("cannot remove the GC root {}", path.display())]
    RemoveRoot { path: PathBuf, source: io::Error },
    #[error("cannot list the GC roots in {}", path.display())]
    ListRoots { path: PathBuf, source: io::Error },
}

/// A [`NixStore`] that runs `nix-store`.
#[derive(Debug)]
pub struct NixCommand {
    program: NixProgram,
    roots: PathBuf,
    download_timeout: Duration,
    /// `None` on a host whose system closure contains all runners.
    copies: Option<PeerFetcher>,
}

/// Removes the partial copies in `incoming`, and their temporary GC roots, that a killed agent left behind.
///
/// # Errors
/// Fails if they cannot be removed.
pub fn remove_partial_copies(incoming: &Path) -> io::Result<()> {
    copies::remove(incoming)?;
    roots::remove_incoming(Path::new(ROOTS))
}

impl NixCommand {
    /// Creates a store whose GC roots are in `roots`, a directory under `/nix/var/nix/gcroots` that is created on
    /// demand. `download_timeout` applies to each download.
    pub fn new(roots: impl Into<PathBuf>, download_timeout: Duration, copies: Option<PeerFetcher>) -> Self {
        Self { program: NixProgram(PathBuf::from("nix-store")), roots: roots.into(), download_timeout, copies }
    }

    /// Fetches a missing path from another host. Returns `None` if the path is present or peer fetching is disabled.
    async fn copy(&self, path: &StorePath) -> Option<Result<TempRoots, String>> {
        let copies = self.copies.as_ref()?;
        if is_complete(Path::new(path.as_str())) || !copies.may_know(path) {
            return None;
        }

        let fetched = copies.fetch(&self.program, &self.roots, path, self.download_timeout).await;
        if let Err(reason) = &fetched {
            tracing::warn!(%path, reason, "cannot fetch store path from other hosts");
        }
        Some(fetched)
    }
}

impl NixStore for NixCommand {
    async fn realise(&self, path: &StorePath) -> Result<(), NixError> {
        let copied = self.copy(path).await;
        let realised = self.program.run(&["--realise", path.as_str()], self.download_timeout).await;
        let realised = realised.map_err(|source| match source.kind() {
            io::ErrorKind::TimedOut => {
                NixError::TimedOut { path: path.clone(), seconds: self.download_timeout.as_secs() }
            }
            _ => NixError::Start { source },
        });
        let Err(complaint) = realised? else { return Ok(()) };
        let complaint = match copied {
            Some(Err(reason)) => {
                format!("no other host provided the path ({reason}), and no substituter has it: {complaint}")
            }
            _ => complaint,
        };
        Err(NixError::Realise { path: path.clone(), complaint })
    }

    fn set_peers(&self, peers: Arc<dyn StorePeers>) {
        if let Some(copies) = &self.copies {
            copies.set_peers(peers);
        }
    }

    async fn remember(&self, runners: BTreeSet<StorePath>) -> io::Result<()> {
        let Some(copies) = &self.copies else { return Ok(()) };
        copies.remembered.update(&self.program, runners).await
    }

    async fn closure(&self, runner: &StorePath) -> Result<String, NixError> {
        if !Runner::of(runner).is_runnable() {
            return Err(NixError::Absent);
        }
        self.program.requisites(runner.as_str()).await.map_err(|_| NixError::Absent)
    }

    fn archives(&self, runner: &StorePath, paths: Vec<String>) -> Result<Archives, NixError> {
        if Runner::of(runner).is_runnable() {
            Ok(archives::read(self.program.clone(), runner.clone(), paths))
        } else {
            Err(NixError::Absent)
        }
    }

    async fn add_root(&self, root: &str, path: &StorePath) -> Result<(), NixError> {
        let path = Path::new(path.as_str());
        let root = self.roots.join(root);
        if fs::read_link(&root).is_ok_and(|before| before != path) {
            roots::retain_as_earlier(&root);
        }
        roots::link(path, &root).map_err(|source| NixError::AddRoot { path: root, source })
    }

    async fn remove_root(&self, root: &str) -> Result<(), NixError> {
        let path = self.roots.join(root);
        roots::retain_as_earlier(&path);
        ignore_missing(fs::remove_file(&path)).map_err(|source| NixError::RemoveRoot { path, source })
    }

    fn is_collecting(&self) -> bool {
        // The garbage collector holds this lock from before it reads the roots until it exits.
        let lock = self.roots.parent().and_then(Path::parent).map(|state| File::open(state.join("gc.lock")));
        matches!(lock, Some(Ok(lock)) if matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    async fn roots(&self) -> Result<Vec<String>, NixError> {
        let listed = roots::expire_earlier(&self.roots).and_then(|()| roots::list(&self.roots));
        listed.map_err(|source| NixError::ListRoots { path: self.roots.clone(), source })
    }
}

/// Returns whether a store path is complete, judging by its mtime. Nix sets the mtime to 1 once the path is complete,
/// and any modification would change it.
pub fn is_complete(path: &Path) -> bool {
    const COMPLETE: i64 = 1;
    fs::symlink_metadata(path).is_ok_and(|metadata| metadata.mtime() == COMPLETE)
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt as _, stream};

    use super::program::MAX_STDERR_CHARS;
    use super::*;

    fn runner() -> StorePath {
        "/nix/store/0c6kzph7l0dcbfmjap64f0czdafn3b7x-runner".parse().unwrap()
    }

    /// Returns a store whose `nix-store` is `script`.
    fn store(dir: &Path, script: &str) -> NixCommand {
        let program = dir.join("nix-store");
        // A shell writes the script. If this process did, a child forked by a concurrent test would inherit the
        // writable descriptor until exec, and running the script would fail with "Text file busy".
        let write = r#"printf '#!/bin/sh\n%s\n' "$1" > "$2" && chmod 755 "$2""#;
        let written = std::process::Command::new("sh").args(["-c", write, "sh", script]).arg(&program).status();
        assert!(written.unwrap().success());
        NixCommand { program: NixProgram(program), ..NixCommand::new(dir.join("roots"), Duration::from_secs(60), None) }
    }

    fn kept_by(store: &NixCommand, root: &str) -> PathBuf {
        fs::read_link(store.roots.join(root)).unwrap()
    }

    #[tokio::test]
    async fn a_path_has_a_root_until_it_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path(), "exit 1");
        assert_eq!(store.roots().await.unwrap(), [""; 0]);
        store.add_root("web-0", &runner()).await.unwrap();
        assert_eq!(store.roots().await.unwrap(), ["web-0"]);
        assert_eq!(kept_by(&store, "web-0"), Path::new(runner().as_str()));
        store.remove_root("web-0").await.unwrap();
        store.remove_root("web-0").await.unwrap();
        assert_eq!(store.roots().await.unwrap(), [""; 0]);
    }

    #[tokio::test]
    async fn a_root_points_to_its_latest_path() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path(), "exit 1");
        let before = format!("{}-before", runner()).parse().unwrap();
        store.add_root("web-0", &before).await.unwrap();
        store.add_root("db-0", &before).await.unwrap();
        store.add_root("web-0", &runner()).await.unwrap();
        assert_eq!(kept_by(&store, "web-0"), Path::new(runner().as_str()));
        assert_eq!(kept_by(&store, "db-0"), Path::new(before.as_str()));
        assert_eq!(store.roots().await.unwrap().len(), 2);
    }

    #[tokio::test]
    async fn the_previous_path_is_retained() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path(), "");
        let before: StorePath = runner().as_str().replace("-runner", "-earlier").parse().unwrap();
        store.add_root("web-0", &before).await.unwrap();
        store.add_root("web-0", &runner()).await.unwrap();
        store.remove_root("web-0").await.unwrap();
        assert_eq!(store.roots().await.unwrap(), [""; 0]);
        let kept = roots::list(&store.roots.join(roots::EARLIER)).unwrap();
        let mut kept: Vec<_> = kept.iter().map(|name| kept_by(&store, &format!("earlier/{name}"))).collect();
        kept.sort();
        assert_eq!(kept, [before, runner()].map(|path| PathBuf::from(path.as_str())));
        roots::expire(&store.roots.join(roots::EARLIER), Duration::ZERO).unwrap();
        assert_eq!(roots::list(&store.roots.join(roots::EARLIER)).unwrap(), [""; 0]);
    }

    #[tokio::test]
    async fn an_unchanged_root_is_not_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path(), "exit 1");
        store.add_root("web-0", &runner()).await.unwrap();
        let number = |path: PathBuf| fs::symlink_metadata(path).unwrap().ino();
        // The hard link prevents reuse of the inode number.
        fs::hard_link(store.roots.join("web-0"), dir.path().join("first")).unwrap();
        store.add_root("web-0", &runner()).await.unwrap();
        assert_eq!(number(store.roots.join("web-0")), number(dir.path().join("first")));
    }

    #[tokio::test]
    async fn a_root_that_cannot_be_added_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path(), "exit 1");
        fs::write(&store.roots, "").unwrap();
        let error = store.add_root("web-0", &runner()).await.unwrap_err().to_string();
        assert!(error.contains("roots/web-0"), "{error}");
    }

    #[test]
    fn garbage_collection_is_detected_by_its_lock() {
        let dir = tempfile::tempdir().unwrap();
        let store = NixCommand::new(dir.path().join("gcroots/blixard"), Duration::from_secs(60), None);
        assert!(!store.is_collecting(), "there has never been one");
        let lock = File::create(dir.path().join("gc.lock")).unwrap();
        assert!(!store.is_collecting());
        lock.lock().unwrap();
        assert!(store.is_collecting());
        lock.unlock().unwrap();
        assert!(!store.is_collecting());
    }

    #[test]
    fn a_path_being_written_or_removed_is_not_complete() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!is_complete(&dir.path().join("nothing")));
        let path = dir.path().join("runner");
        fs::create_dir(&path).unwrap();
        fs::write(path.join("file"), "").unwrap();
        assert!(!is_complete(&path));
        let completed = std::time::UNIX_EPOCH + Duration::from_secs(1);
        fs::File::open(&path).unwrap().set_modified(completed).unwrap();
        assert!(is_complete(&path));
        fs::remove_file(path.join("file")).unwrap();
        assert!(!is_complete(&path));
    }

    #[tokio::test]
    async fn realising_a_path_adds_no_root() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path(), &format!(r#"[ "$*" = "--realise {}" ]"#, runner()));
        store.realise(&runner()).await.unwrap();
        assert_eq!(store.roots().await.unwrap(), [""; 0]);
    }

    #[tokio::test]
    async fn a_realise_error_has_the_path_and_the_tail_of_stderr() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path(), "seq 10000 >&2; echo the last word >&2; exit 1");
        let error = store.realise(&runner()).await.unwrap_err().to_string();
        assert!(error.contains(runner().as_str()) && error.contains("the last word"), "{error}");
        assert!(error.len() < 2 * MAX_STDERR_CHARS, "{}", error.len());
    }

    /// Fake peers, each with the chunks that it sends for a path.
    struct FakePeers(Vec<(&'static str, Vec<&'static str>)>);

    impl StorePeers for FakePeers {
        fn names(&self) -> PeerFuture<Vec<String>> {
            let names = self.0.iter().map(|(host, _)| (*host).to_owned()).collect();
            Box::pin(async { Ok(names) })
        }

        fn read(&self, host: &str, _: &StorePath, paths: &[String]) -> PeerFuture<Archives> {
            let sent = &self.0.iter().find(|(name, _)| *name == host).unwrap().1;
            let sent = paths.iter().flat_map(|_| sent).map(|part| Ok(part.as_bytes().to_vec())).collect::<Vec<_>>();
            Box::pin(async { Ok(stream::iter(sent).boxed()) })
        }
    }

    /// Fetches a runner and its closure from `hosts`. Returns the error, and the archives that the store received.
    async fn copy_from(hosts: &[(&'static str, &[&'static str])]) -> (String, String) {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().display();
        let part = runner().as_str().replace("0c6kz", "1c6kz");
        let list = format!("{part}\nabc\n8\n\n0\n{}\nabc\n8\n\n1\n{part}\n", runner());
        fs::write(dir.path().join("list"), list).unwrap();
        let mut store = store(
            dir.path(),
            &format!(
                "case $* in --check*) shift 2; printf '%s\\n' \"$@\";;
                 *incoming*) cat {at}/incoming/nix-cache-info {at}/incoming/*.nar >> {at}/taken;;
                 *) [ -e {at}/taken ];; esac"
            ),
        );
        let copies =
            PeerFetcher::new(Some(dir.path().join("list")), dir.path().join("hashes"), dir.path().join("incoming"));
        copies.set_peers(Arc::new(FakePeers(hosts.iter().map(|(host, sent)| (*host, sent.to_vec())).collect())));
        store.copies = Some(copies);
        let realised = store.realise(&runner()).await;
        assert!(!dir.path().join("incoming").exists());
        let taken = fs::read_to_string(dir.path().join("taken")).unwrap_or_default();
        (realised.map_or_else(|error| error.to_string(), |()| String::new()), taken)
    }

    #[tokio::test]
    async fn a_runner_comes_from_the_first_host_that_sends_all_of_it() {
        let short = ("short", &["1234"][..]);
        let long = ("long", &["123456789"][..]);
        let whole = ("whole", &["123", "45678"][..]);
        let taken = "StoreDir: /nix/store\n1234567812345678";
        for hosts in [[short, long, whole], [long, whole, short], [whole, short, long]] {
            assert_eq!(copy_from(&hosts).await, (String::new(), taken.to_owned()));
        }
        let (error, taken) = copy_from(&[short, long]).await;
        assert!(error.contains("short: the received copy of "), "{error}");
        assert!(error.contains("long: the received copy is larger"), "{error}");
        assert_eq!(taken, "");
        assert!(copy_from(&[]).await.0.contains("no other host is available"));
    }

    #[tokio::test]
    async fn a_stalled_download_times_out() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = store(dir.path(), "exec tail -f /dev/null");
        store.download_timeout = Duration::from_millis(10);
        let error = store.realise(&runner()).await.unwrap_err();
        assert!(matches!(error, NixError::TimedOut { .. }), "{error}");
    }

    #[tokio::test]
    async fn a_missing_nix_store_command_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = NixCommand::new(dir.path().join("roots"), Duration::from_secs(60), None);
        store.program = NixProgram(dir.path().join("nowhere"));
        let error = store.realise(&runner()).await.unwrap_err();
        assert!(error.to_string().contains("PATH"), "{error}");
    }
}
