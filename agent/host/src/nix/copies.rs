//! Fetches runners from other hosts, for a host whose system closure does not contain them all.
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

use blixard_core::types::StorePath;
use tokio::fs;
use tokio::sync::{Mutex, MutexGuard};

use super::archives::{Archives, Soon};
use super::cache::{Cache, Fault};
use super::contents::{Contents, Listed};
use super::program::Program;
use super::roots::Meanwhile;

/// Maximum size of a batch. A batch is on disk twice until the store has imported it.
const AT_ONCE: u64 = 256 << 20;
/// How long a peer is skipped for a runner after its copy did not match the list.
const WRONG_FOR: Duration = Duration::from_secs(600);
const STORE: &str = "/nix/store";

/// The other hosts of the cluster, as sources of store paths.
pub trait Others: Send + Sync {
    /// Returns the names of the peers that can be queried.
    fn names(&self) -> Soon<Vec<String>>;
    /// Requests the archives of paths in a runner's closure from one peer.
    fn read(&self, host: &str, runner: &StorePath, paths: &[String]) -> Soon<Archives>;
}

/// Fetches runners from peers.
pub struct Copies {
    /// The file that lists all paths that may be fetched. See [`Contents`].
    list: PathBuf,
    /// The directory for downloads that are not yet in the store.
    dir: PathBuf,
    others: OnceLock<Arc<dyn Others>>,
    /// The lock also serialises fetches, because runners share most of their closure.
    past: Mutex<Past>,
}

/// The outcomes of earlier fetches.
#[derive(Default)]
struct Past {
    /// The hash of the list that they were verified against.
    list: u64,
    /// The time and reason of each mismatch, by host and runner.
    wrong: BTreeMap<(String, StorePath), (Instant, String)>,
    failures: usize,
}

impl fmt::Debug for Copies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Copies").field("list", &self.list).finish_non_exhaustive()
    }
}

impl Copies {
    pub fn new(list: PathBuf, dir: PathBuf) -> Self {
        Self { list, dir, others: OnceLock::new(), past: Mutex::default() }
    }

    /// Enables fetching.
    pub fn meet(&self, others: Arc<dyn Others>) {
        // A second value would reach the same hosts.
        let _ = self.others.set(others);
    }

    /// Fetches a runner from the first peer that has it. The returned roots protect it until they are dropped.
    ///
    /// # Errors
    /// Returns a user-facing reason if no peer provided the runner.
    pub async fn bring(
        &self,
        nix: &Program,
        roots: &Path,
        runner: &StorePath,
        max_wait: Duration,
    ) -> Result<Meanwhile, String> {
        let Some(others) = self.others.get() else { return Err("this host isn't a member yet".to_owned()) };
        let list = self.list.display();
        let text = fs::read_to_string(&self.list).await.map_err(|error| format!("cannot read {list}: {error}"))?;
        let contents = Contents::parse(&text).map_err(|wrong| format!("cannot use {list}: {wrong}"))?;
        let closure = contents
            .closure(runner)
            .ok_or("this host's configuration lists no such runner: switch it to the one that the other hosts have")?;
        let past = self.past_of(&text).await;
        // Paths that are already present need a root too.
        let kept = Meanwhile::keep(roots, closure.iter().map(|listed| listed.path.as_str()));
        let kept = kept.map_err(|error| format!("cannot keep what comes from a collector: {error}"))?;
        let brought = self.ask_others(nix, others.as_ref(), runner, &closure, past);
        match tokio::time::timeout(max_wait, brought).await {
            Ok(brought) => brought.map(|()| kept),
            Err(_) => Err(format!("not done within {} s", max_wait.as_secs())),
        }
    }

    /// Locks the history. Forgets expired mismatches, and all mismatches if the list has changed.
    async fn past_of(&self, list: &str) -> MutexGuard<'_, Past> {
        let mut hasher = DefaultHasher::new();
        list.hash(&mut hasher);
        let mut past = self.past.lock().await;
        if std::mem::replace(&mut past.list, hasher.finish()) != past.list {
            past.wrong.clear();
        }
        past.wrong.retain(|_, (at, _)| at.elapsed() < WRONG_FOR);
        past
    }

    async fn ask_others(
        &self,
        nix: &Program,
        others: &dyn Others,
        runner: &StorePath,
        closure: &[&Listed],
        mut past: MutexGuard<'_, Past>,
    ) -> Result<(), String> {
        let mut reasons = Vec::new();
        let mut names = others.names().await?;
        // Spread runners across peers, and start each retry with a different peer.
        let first = runner.as_str().bytes().map(usize::from).sum::<usize>() + past.failures;
        let first = first % names.len().max(1);
        names.rotate_left(first);
        for host in names {
            let of = (host, runner.clone());
            let reason = if let Some((_, reason)) = past.wrong.get(&of) {
                reason.clone()
            } else {
                // A previous peer may have sent some paths before it failed.
                let missing = nix.missing(closure).await?;
                match self.copy(nix, others, &of.0, runner, &missing).await {
                    Ok(()) => return Ok(()),
                    Err(Fault::Here(reason)) => return Err(reason),
                    Err(Fault::Passing(reason)) => reason,
                    Err(Fault::Wrong(reason)) => {
                        past.wrong.insert(of.clone(), (Instant::now(), reason.clone()));
                        reason
                    }
                }
            };
            reasons.push(format!("{}: {reason}", of.0));
        }
        past.failures += 1;
        Err(if reasons.is_empty() { "there is no other host".to_owned() } else { reasons.join("; ") })
    }

    async fn copy(
        &self,
        nix: &Program,
        others: &dyn Others,
        host: &str,
        runner: &StorePath,
        mut missing: &[&Listed],
    ) -> Result<(), Fault> {
        has_room(Path::new(STORE), missing)?;
        while !missing.is_empty() {
            let (batch, later) = missing.split_at(first_batch(missing));
            let paths: Vec<_> = batch.iter().map(|listed| listed.path.clone()).collect();
            let archives = others.read(host, runner, &paths).await.map_err(Fault::Passing)?;
            let cache = Cache::make(&self.dir)?;
            has_room(cache.dir(), batch)?;
            cache.receive(archives, batch).await?;
            nix.substitute(&paths, cache.dir()).await.map_err(|complaint| {
                if complaint.contains("hash mismatch") { Fault::Wrong(complaint) } else { Fault::Here(complaint) }
            })?;
            missing = later;
        }
        Ok(())
    }
}

/// Returns the number of paths in the first batch, which is at least one.
fn first_batch(missing: &[&Listed]) -> usize {
    let mut sum = 0;
    let fits = missing.iter().take_while(|listed| {
        sum += listed.size;
        sum <= AT_ONCE
    });
    fits.count().max(1)
}

/// Checks that `paths` fit on the disk before any is downloaded.
fn has_room(at: &Path, paths: &[&Listed]) -> Result<(), Fault> {
    // If the free space is unknown, a full disk shows up as a write error.
    let Ok(disk) = rustix::fs::statvfs(at) else { return Ok(()) };
    let (needed, free) = (paths.iter().map(|listed| listed.size).sum::<u64>(), disk.f_bavail * disk.f_frsize);
    let mib = |bytes: u64| bytes.div_ceil(1 << 20);
    if needed <= free {
        return Ok(());
    }
    let at = at.display();
    Err(Fault::Here(format!(
        "its copy takes {} MiB, and {at} has {} MiB free: make room there",
        mib(needed),
        mib(free)
    )))
}

/// Removes a directory tree if it exists, such as one left by a killed agent.
///
/// # Errors
/// Fails if the directory cannot be removed.
pub fn remove(dir: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
