//! Copies of runners from other hosts, for a host whose system doesn't have them all.
//!
//! ```text
//!  another host ──▶ a binary cache in a directory ──▶ nix-store, which checks each path by this host's list
//! ```
//! Another host is believed nothing: a path whose hash isn't the listed one doesn't get into the store.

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

/// The bytes that are brought at a time: they are on the disk twice until the store has them.
const AT_ONCE: u64 = 256 << 20;
/// The time for which a host isn't asked again for a runner, once its copy was another one than the listed.
const WRONG_FOR: Duration = Duration::from_secs(600);
const STORE: &str = "/nix/store";

/// The other hosts of the cluster, as far as they have store paths.
pub trait Others: Send + Sync {
    /// The names of those that can be asked.
    fn names(&self) -> Soon<Vec<String>>;
    /// The archives of some paths that this runner needs, from one host.
    fn read(&self, host: &str, runner: &StorePath, paths: &[String]) -> Soon<Archives>;
}

/// The way to copies from other hosts.
pub struct Copies {
    /// The file that lists the contents of all paths that may be copied: see [`Contents`].
    list: PathBuf,
    /// The directory for what isn't in the store yet.
    dir: PathBuf,
    others: OnceLock<Arc<dyn Others>>,
    /// One runner after the other: most of what they need is the same.
    past: Mutex<Past>,
}

/// The outcome of earlier copies.
#[derive(Default)]
struct Past {
    /// The list by which they were checked.
    list: u64,
    /// Copies that were wrong, by host and runner: when, and how.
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

    /// Lets copies be made from now on.
    pub fn meet(&self, others: Arc<dyn Others>) {
        // Another one would reach the same hosts.
        let _ = self.others.set(others);
    }

    /// Brings a runner into the store from the first host that has it. It stays there as long as the answer is held.
    ///
    /// # Errors
    /// The reason why none has, for a person.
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
        // The paths that are there already are needed, too.
        let kept = Meanwhile::keep(roots, closure.iter().map(|listed| listed.path.as_str()));
        let kept = kept.map_err(|error| format!("cannot keep what comes from a collector: {error}"))?;
        let brought = self.ask_others(nix, others.as_ref(), runner, &closure, past);
        match tokio::time::timeout(max_wait, brought).await {
            Ok(brought) => brought.map(|()| kept),
            Err(_) => Err(format!("not done within {} s", max_wait.as_secs())),
        }
    }

    /// Waits for its turn. Nothing is known once the list has changed.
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
        // Different runners come from different hosts, and each attempt begins with another one.
        let first = runner.as_str().bytes().map(usize::from).sum::<usize>() + past.failures;
        let first = first % names.len().max(1);
        names.rotate_left(first);
        for host in names {
            let of = (host, runner.clone());
            let reason = if let Some((_, reason)) = past.wrong.get(&of) {
                reason.clone()
            } else {
                // A host may have sent a part before it failed.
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

/// The number of paths that are brought first: at least one.
fn first_batch(missing: &[&Listed]) -> usize {
    let mut sum = 0;
    let fits = missing.iter().take_while(|listed| {
        sum += listed.size;
        sum <= AT_ONCE
    });
    fits.count().max(1)
}

/// Whether these paths fit onto a disk, before any of them is sent.
fn has_room(at: &Path, paths: &[&Listed]) -> Result<(), Fault> {
    // A disk that doesn't say how much room it has shows it as it is written to.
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

/// Removes what an agent that was killed has left.
///
/// # Errors
/// It can't be removed.
pub fn remove(dir: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
