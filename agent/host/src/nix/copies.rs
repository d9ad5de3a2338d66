//! Fetches runners from other hosts: those that this host's system lists but omits, and those that it has had before.
//!
//! ```text
//!  another host ──▶ a binary cache in a directory ──▶ nix-store, which verifies each path against this host's list
//! ```
//! Peers are not trusted: a path whose hash differs from the listed hash never enters the store.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{fmt, io};

use blixard_model::limits;
use blixard_model::types::StorePath;
use blixard_sys::{ignore_missing, input};
use tokio::sync::{Mutex, MutexGuard};

use super::archives::{Archives, PeerFuture};
use super::cache::{Cache, CacheFetchError};
use super::contents::{PathInfo, StoreContents};
use super::program::NixProgram;
use super::remembered::RememberedRunners;
use super::roots::TempRoots;
use crate::files::space::Space;

/// Maximum size of a batch. A batch is on disk twice until the store has imported it.
const MAX_BATCH_BYTES: u64 = 256 << 20;
/// How long a peer is skipped for a runner after its copy did not match the list.
const MISMATCH_RETRY_INTERVAL: Duration = Duration::from_secs(600);
const STORE: &str = "/nix/store";

/// The other hosts of the cluster, as sources of store paths.
pub trait StorePeers: Send + Sync {
    /// Returns the names of the peers that can be queried.
    fn names(&self) -> PeerFuture<Vec<String>>;
    /// Requests the archives of paths in a runner's closure from one peer.
    fn read(&self, host: &str, runner: &StorePath, paths: &[String]) -> PeerFuture<Archives>;
}

/// Fetches runners from peers.
pub struct PeerFetcher {
    /// The file that lists the paths which this host's system omits. See [`StoreContents`].
    list: Option<PathBuf>,
    pub(super) remembered: RememberedRunners,
    /// The directory for downloads that are not yet in the store.
    dir: PathBuf,
    peers: OnceLock<Arc<dyn StorePeers>>,
    /// The lock also serialises fetches, because runners share most of their closure.
    history: Mutex<FetchHistory>,
}

/// The outcomes of earlier fetches.
#[derive(Default)]
struct FetchHistory {
    /// The hash of the list that they were verified against.
    list_hash: u64,
    /// The time and reason of each mismatch, by host and runner.
    mismatches: BTreeMap<(String, StorePath), (Instant, String)>,
    failures: usize,
}

impl fmt::Debug for PeerFetcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Copies").field("list", &self.list).finish_non_exhaustive()
    }
}

impl PeerFetcher {
    pub fn new(list: Option<PathBuf>, remembered: PathBuf, dir: PathBuf) -> Self {
        Self { list, remembered: RememberedRunners(remembered), dir, peers: OnceLock::new(), history: Mutex::default() }
    }

    /// Returns whether this host may know the hashes of a runner.
    pub(super) fn may_know(&self, runner: &StorePath) -> bool {
        self.list.is_some() || self.remembered.has(runner)
    }

    /// Returns a list with the closure of `runner`, as text and parsed. That of the configuration comes first.
    fn list_for(
        configured: Option<&Path>,
        remembered: &RememberedRunners,
        runner: &StorePath,
    ) -> Result<(String, StoreContents), String> {
        if let Some(path) = configured {
            let list = path.display();
            let text = input::read_text(path, limits::STORE_PATHS_FILE)
                .map_err(|error| format!("cannot read {list}: {error}"))?;
            let contents = StoreContents::parse(&text).map_err(|wrong| format!("cannot use {list}: {wrong}"))?;
            if contents.closure(runner).is_some() || !remembered.has(runner) {
                return Ok((text, contents));
            }
        }
        let text = remembered.read(runner).map_err(|error| format!("cannot read the runner's hashes: {error}"))?;
        let contents =
            StoreContents::parse(&text).map_err(|wrong| format!("cannot use the runner's hashes: {wrong}"))?;
        Ok((text, contents))
    }

    /// Enables fetching.
    pub fn set_peers(&self, peers: Arc<dyn StorePeers>) {
        // A second value would reach the same hosts.
        let _ = self.peers.set(peers);
    }

    /// Fetches a runner from the first peer that has it. The returned roots protect it until they are dropped.
    ///
    /// # Errors
    /// Returns a user-facing reason if no peer provided the runner.
    pub async fn fetch(
        &self,
        nix: &NixProgram,
        roots: &Path,
        runner: &StorePath,
        timeout: Duration,
    ) -> Result<TempRoots, String> {
        let Some(peers) = self.peers.get() else { return Err("this host is not a cluster member yet".to_owned()) };
        let configured = self.list.clone();
        let remembered = self.remembered.clone();
        let wanted = runner.clone();
        let read = tokio::task::spawn_blocking(move || Self::list_for(configured.as_deref(), &remembered, &wanted));
        let (text, contents) = read.await.map_err(|error| error.to_string())??;
        let closure = contents.closure(runner).ok_or(
            "this host's configuration does not list the runner; switch this host to the same configuration \
                 as the other hosts",
        )?;
        let history = self.lock_history(&text).await;
        // Paths that are already present need a root too.
        let kept = TempRoots::create(roots, closure.iter().map(|listed| listed.path.as_str()));
        let kept = kept.map_err(|error| format!("cannot add temporary GC roots: {error}"))?;
        let fetched = self.try_peers(nix, peers.as_ref(), runner, &closure, history);
        match tokio::time::timeout(timeout, fetched).await {
            Ok(fetched) => fetched.map(|()| kept),
            Err(_) => Err(format!("timed out after {} s", timeout.as_secs())),
        }
    }

    /// Locks the history. Forgets expired mismatches, and all mismatches if the list has changed.
    async fn lock_history(&self, list: &str) -> MutexGuard<'_, FetchHistory> {
        let mut hasher = DefaultHasher::new();
        list.hash(&mut hasher);
        let mut history = self.history.lock().await;
        if std::mem::replace(&mut history.list_hash, hasher.finish()) != history.list_hash {
            history.mismatches.clear();
        }
        history.mismatches.retain(|_, (at, _)| at.elapsed() < MISMATCH_RETRY_INTERVAL);
        history
    }

    async fn try_peers(
        &self,
        nix: &NixProgram,
        peers: &dyn StorePeers,
        runner: &StorePath,
        closure: &[&PathInfo],
        mut history: MutexGuard<'_, FetchHistory>,
    ) -> Result<(), String> {
        let mut names = peers.names().await?;
        // Spread runners across peers, and start each retry with a different peer.
        let first = runner.as_str().bytes().map(usize::from).sum::<usize>() + history.failures;
        let first = first % names.len().max(1);
        names.rotate_left(first);

        let mut reasons = Vec::new();
        for host in names {
            let key = (host.clone(), runner.clone());
            let reason = if let Some((_, reason)) = history.mismatches.get(&key) {
                reason.clone()
            } else {
                // A previous peer may have sent some paths before it failed.
                let missing = nix.missing(closure).await?;
                match self.copy(nix, peers, &host, runner, &missing).await {
                    Ok(()) => return Ok(()),
                    Err(CacheFetchError::Local(reason)) => return Err(reason),
                    Err(CacheFetchError::Transient(reason)) => reason,
                    Err(CacheFetchError::Mismatch(reason)) => {
                        history.mismatches.insert(key, (Instant::now(), reason.clone()));
                        reason
                    }
                }
            };
            reasons.push(format!("{host}: {reason}"));
        }

        history.failures += 1;
        Err(if reasons.is_empty() { "no other host is available".to_owned() } else { reasons.join("; ") })
    }

    async fn copy(
        &self,
        nix: &NixProgram,
        peers: &dyn StorePeers,
        host: &str,
        runner: &StorePath,
        mut missing: &[&PathInfo],
    ) -> Result<(), CacheFetchError> {
        check_free_space(Path::new(STORE), missing)?;
        while !missing.is_empty() {
            let (batch, later) = missing.split_at(first_batch(missing));
            let paths: Vec<_> = batch.iter().map(|listed| listed.path.clone()).collect();
            let archives = peers.read(host, runner, &paths).await.map_err(CacheFetchError::Transient)?;
            let cache = Cache::create(&self.dir)?;
            check_free_space(cache.dir(), batch)?;
            cache.receive(archives, batch).await?;
            nix.substitute(&paths, cache.dir()).await.map_err(|complaint| {
                if complaint.contains("hash mismatch") {
                    CacheFetchError::Mismatch(complaint)
                } else {
                    CacheFetchError::Local(complaint)
                }
            })?;
            missing = later;
        }
        Ok(())
    }
}

/// Returns the number of paths in the first batch, which is at least one.
fn first_batch(missing: &[&PathInfo]) -> usize {
    let mut sum = 0;
    let fits = missing.iter().take_while(|listed| {
        sum += listed.size;
        sum <= MAX_BATCH_BYTES
    });
    fits.count().max(1)
}

/// Checks that `paths` fit on the disk before any is downloaded.
fn check_free_space(at: &Path, paths: &[&PathInfo]) -> Result<(), CacheFetchError> {
    // If the free space is unknown, a full disk shows up as a write error.
    let Ok(Space { free_bytes: free, .. }) = Space::of(at) else { return Ok(()) };
    let needed = paths.iter().map(|listed| listed.size).sum::<u64>();
    let mib = |bytes: u64| bytes.div_ceil(1 << 20);
    if needed <= free {
        return Ok(());
    }
    let at = at.display();
    Err(CacheFetchError::Local(format!(
        "the copy requires {} MiB, but {at} has only {} MiB free; free up space there",
        mib(needed),
        mib(free)
    )))
}

/// Removes a directory tree if it exists, such as one left by a killed agent.
///
/// # Errors
/// Fails if the directory cannot be removed.
pub fn remove(dir: &Path) -> io::Result<()> {
    ignore_missing(std::fs::remove_dir_all(dir))
}
