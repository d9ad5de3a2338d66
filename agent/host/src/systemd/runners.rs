//! Realises the runners of this host's VMs in the Nix store, and protects them with GC roots.
//!
//! A start adds a GC root and proceeds immediately if the runner is present. A garbage collection that read the roots
//! earlier may still delete the runner, which only `nix-store` can rule out. It is queried after the VM has started,
//! and the VM is stopped again if its runner cannot be realised.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use blixard_model::types::{InstanceId, StorePath, TaskId};
use blixard_model::unit::{TaskUnit, VmUnit};
use blixard_sys::ErrorText;
use tokio::sync::Semaphore;

use super::UnitsError;
use crate::nix::{self, NixError, NixStore};
use crate::runner::Runner;

/// Maximum number of concurrent `nix-store` processes that confirm runners. Each keeps one CPU busy.
const MAX_CONCURRENT_CONFIRMS: usize = 16;
const TASK_ROOT: &str = "task_";
const PREFETCH_ROOT: &str = "ahead_";
const BOOTED_ROOT: &str = "booted_";
const GUEST_ROOT: &str = "guest_";
const TAKEOVER_ROOT: &str = "takeover_";
const SNAPSHOT_ROOT: &str = "snapshot_";
const CONFIRM_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for the store to confirm a runner that is present.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

/// The runners of a running guest.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GuestRunners {
    pub instance: InstanceId,
    pub booted: StorePath,
    pub current: StorePath,
}

/// The runners of instances on any host that matter to this one.
#[derive(Clone, Debug, Default)]
pub struct ClusterRunners {
    pub guests: Vec<GuestRunners>,
    /// The runners that this host should keep, because it may have to start them.
    pub wanted: BTreeSet<StorePath>,
    pub others: BTreeSet<StorePath>,
}

/// The runners that a host lacks, each with the error of its last fetch, if there was one.
pub type AbsentRunners = BTreeMap<StorePath, Option<String>>;

#[derive(Debug)]
pub struct Runners<N> {
    pub nix: N,
    /// The result of the last fetch of each runner that does not look complete.
    fetches: Mutex<BTreeMap<StorePath, Result<(), String>>>,
    /// One permit for each confirmation in progress.
    confirm_permits: Semaphore,
    /// Interval between confirmations while a garbage collection is running.
    retry_interval: Duration,
}

impl<N: NixStore> Runners<N> {
    pub fn new(nix: N) -> Self {
        Self {
            nix,
            fetches: Mutex::default(),
            confirm_permits: Semaphore::new(MAX_CONCURRENT_CONFIRMS),
            retry_interval: CONFIRM_RETRY_INTERVAL,
        }
    }

    /// Realises a VM's runner and adds its GC root.
    pub async fn prepare(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        self.realise(vm).await?;
        self.add_root(vm).await
    }

    /// Realises a runner before any VM here needs it. It is retained as long as a previously used runner.
    pub async fn prefetch(&self, runner: &StorePath) -> Result<(), NixError> {
        if !nix::is_complete(Path::new(runner.as_str())) {
            self.fetch(runner).await?;
        }
        let root = format!("{PREFETCH_ROOT}{}", name_of(runner));
        self.nix.add_root(&root, runner).await?;
        // The target of a removed root is retained for a day.
        self.nix.remove_root(&root).await
    }

    /// Adds the GC root for a runner that is in the store.
    pub async fn add_root(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        if !Runner::of(&vm.runner).is_runnable() {
            return Err(UnitsError::NotARunner { instance: vm.instance.clone(), runner: vm.runner.clone() });
        }
        let added = self.nix.add_root(&vm.instance.to_string(), &vm.runner).await;
        added.map_err(|source| UnitsError::Roots { source })
    }

    /// Waits until the store confirms that a runner will not be collected. Only the store knows whether a collection
    /// that read the roots earlier will delete it. That is rare, and the query takes as long as a start, so it runs
    /// after the VM has started. If the agent exits first, the VM keeps running and its next start realises the runner
    /// again.
    ///
    /// Before Nix 2.35, a collection may delete a runner that the store has confirmed, and realising it again may fail
    /// while its references are being deleted. The query is therefore repeated until the collection ends, and only the
    /// result after that counts. The VM keeps running meanwhile, because its files are open.
    pub async fn confirm_kept(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        while self.nix.is_collecting() {
            if let Err(error) = self.confirm(vm).await {
                let error = blixard_sys::error_chain(&error);
                tracing::warn!(instance = %vm.instance, error, "runner was garbage-collected; fetching it again");
            }
            tokio::time::sleep(self.retry_interval).await;
        }
        self.confirm(vm).await
    }

    async fn confirm(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        let _permit = self.confirm_permits.acquire().await.expect("the semaphore is never closed");
        let mut realised = std::pin::pin!(self.realise(vm));
        match tokio::time::timeout(CONFIRM_TIMEOUT, &mut realised).await {
            Ok(Ok(())) => Ok(()),
            // The store reports a path as missing only once it is deleted, so the store itself is at fault here.
            result if is_present(vm) => {
                let error = result.ok().and_then(Result::err).map(|error| blixard_sys::error_chain(&error));
                tracing::warn!(instance = %vm.instance, error, "cannot verify runner in the Nix store; check the Nix daemon");
                Ok(())
            }
            Ok(gone) => gone,
            // The runner is being downloaded again.
            Err(_) => realised.await,
        }
    }

    /// Adds a GC root for the runner that a VM booted with, in addition to the root for its current runner.
    pub async fn add_booted_root(&self, instance: &InstanceId, booted: &StorePath) -> Result<(), UnitsError> {
        let added = self.nix.add_root(&booted_root(instance), booted).await;
        added.map_err(|source| UnitsError::Roots { source })
    }

    /// Roots the runners of `cluster` that this host should keep, as far as it has them, and releases those that it no longer
    /// should. Returns the runners that it lacks.
    ///
    /// A guest may still have files of every system since its boot open, so each current runner gets a root of its own,
    /// which lasts until the guest boots another runner.
    pub async fn keep(&self, cluster: &ClusterRunners) -> Result<AbsentRunners, NixError> {
        let needed = needed_roots(cluster);
        let boots: BTreeSet<_> = cluster.guests.iter().map(boot_prefix).collect();
        let roots: BTreeSet<_> = self.nix.roots().await?.into_iter().collect();

        for root in &roots {
            let prefix = root.trim_end_matches(|character| character != '_');
            let is_of_other_boot = root.starts_with(GUEST_ROOT) && !boots.contains(prefix);
            let is_unwanted = root.starts_with(TAKEOVER_ROOT) && !needed.contains_key(root);
            if is_of_other_boot || is_unwanted {
                self.nix.remove_root(root).await?;
            }
        }

        let absent = self.absent(needed.values().copied().chain(&cluster.others));
        for (root, runner) in needed {
            if !roots.contains(&root) && !absent.contains_key(runner) {
                self.nix.add_root(&root, runner).await?;
            }
        }
        Ok(absent)
    }

    /// Roots the runners of this host's snapshots, and releases all others that had such a root.
    pub async fn keep_for_snapshots(&self, runners: &BTreeSet<StorePath>) -> Result<(), NixError> {
        let needed: BTreeMap<_, _> =
            runners.iter().map(|runner| (format!("{SNAPSHOT_ROOT}{}", hash_of(runner)), runner)).collect();
        for root in self.nix.roots().await? {
            if root.starts_with(SNAPSHOT_ROOT) && !needed.contains_key(&root) {
                self.nix.remove_root(&root).await?;
            }
        }

        // The root of a runner that is absent takes effect if the runner arrives.
        for (root, runner) in needed {
            self.nix.add_root(&root, runner).await?;
        }
        Ok(())
    }

    /// Returns those of `runners` that are not in the store, and forgets the fetches of all others.
    fn absent<'a>(&self, runners: impl Iterator<Item = &'a StorePath>) -> AbsentRunners {
        let incomplete: BTreeSet<_> = runners.filter(|runner| !nix::is_complete(Path::new(runner.as_str()))).collect();
        let mut fetches = self.fetches();
        fetches.retain(|runner, _| incomplete.contains(runner));
        let absence = |runner: &StorePath| match fetches.get(runner) {
            // Nix has confirmed the path, on a file system that does not preserve its modification time.
            Some(Ok(())) if Path::new(runner.as_str()).exists() => None,
            result => Some((runner.clone(), result.and_then(|result| result.clone().err()))),
        };
        incomplete.into_iter().filter_map(absence).collect()
    }

    /// Removes the GC roots of an instance's current runner and of the runner that it booted with.
    pub async fn release(&self, instance: &InstanceId) -> Result<(), UnitsError> {
        self.nix.remove_root(&booted_root(instance)).await.map_err(|source| UnitsError::Roots { source })?;
        self.nix.remove_root(&instance.to_string()).await.map_err(|source| UnitsError::Roots { source })
    }

    /// Realises a task's program, if it is a store path, and roots it until the task finishes. If that fails, the task
    /// fails as it would with any other missing program.
    pub async fn prepare_task(&self, task: &TaskUnit) {
        let Some(path) = task.command.first().and_then(|program| in_store(program)) else { return };
        let is_present = nix::is_complete(Path::new(path.as_str()));
        let realised = if is_present { Ok(()) } else { self.nix.realise(&path).await };
        let kept = match realised {
            Ok(()) => self.nix.add_root(&task_root(task.task), &path).await,
            Err(error) => Err(error),
        };
        if let Err(error) = kept {
            tracing::warn!(task = %task.task, error = blixard_sys::error_chain(&error), "task program is not in the Nix store");
        }
    }

    pub async fn release_task(&self, task: TaskId) -> Result<(), UnitsError> {
        self.nix.remove_root(&task_root(task)).await.map_err(|source| UnitsError::Roots { source })
    }

    pub async fn realise(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        let realised = self.fetch(&vm.runner).await;
        realised.map_err(|source| UnitsError::Realise { instance: vm.instance.clone(), source })
    }

    /// Realises a runner, and records the result for [`Self::keep`].
    async fn fetch(&self, runner: &StorePath) -> Result<(), NixError> {
        let fetched = self.nix.realise(runner).await;
        let result = fetched.as_ref().copied().map_err(|error| ErrorText::of(error).message);
        self.fetches().insert(runner.clone(), result);
        fetched
    }

    fn fetches(&self) -> MutexGuard<'_, BTreeMap<StorePath, Result<(), String>>> {
        self.fetches.lock().expect("the lock is not poisoned")
    }
}

/// Returns the runners of `cluster` that this host should keep, by the names of their roots.
fn needed_roots(cluster: &ClusterRunners) -> BTreeMap<String, &StorePath> {
    let mut needed = BTreeMap::new();
    for runner in &cluster.wanted {
        needed.insert(format!("{TAKEOVER_ROOT}{}", hash_of(runner)), runner);
    }
    for guest in &cluster.guests {
        for runner in [&guest.booted, &guest.current] {
            needed.insert(boot_prefix(guest) + hash_of(runner), runner);
        }
    }
    needed
}

/// Returns the prefix of the root names for all runners that a guest has used since it booted.
fn boot_prefix(guest: &GuestRunners) -> String {
    format!("{GUEST_ROOT}{}_{}_", guest.instance, hash_of(&guest.booted))
}

/// Returns the part of a store path that identifies it.
fn hash_of(path: &StorePath) -> &str {
    name_of(path).split('-').next().unwrap_or_default()
}

fn name_of(path: &StorePath) -> &str {
    path.as_str().rsplit('/').next().unwrap_or_default()
}

/// Returns the root name for an instance's booted runner. It is never a valid instance name.
fn booted_root(instance: &InstanceId) -> String {
    format!("{BOOTED_ROOT}{instance}")
}

/// Returns the root name for a task. It is never a valid instance name.
fn task_root(task: TaskId) -> String {
    format!("{TASK_ROOT}{}", task.0)
}

/// Returns the task that a root belongs to, if any.
pub fn task_of(root: &str) -> Option<TaskId> {
    root.strip_prefix(TASK_ROOT)?.parse().ok().map(TaskId)
}

/// Returns the store path that contains `program`.
fn in_store(program: &str) -> Option<StorePath> {
    let path: Vec<_> = program.splitn(5, '/').take(4).collect();
    path.join("/").parse().ok()
}

/// Returns whether a VM's runner appears to be in the store. Nix itself is queried after the VM has started.
pub fn is_present(vm: &VmUnit) -> bool {
    nix::is_complete(Path::new(vm.runner.as_str()))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use super::*;

    /// A store that reports a running collection for `polls_left` polls. Realising fails meanwhile, or always if lost.
    struct CollectingStore {
        polls_left: AtomicUsize,
        calls: AtomicUsize,
        is_collecting: AtomicBool,
        is_lost: bool,
    }

    impl NixStore for CollectingStore {
        async fn realise(&self, path: &StorePath) -> Result<(), NixError> {
            self.calls.fetch_add(1, Ordering::Relaxed);
            if self.is_lost || self.is_collecting.load(Ordering::Relaxed) {
                return Err(NixError::Realise { path: path.clone(), complaint: "it is not valid".to_owned() });
            }
            Ok(())
        }
        async fn add_root(&self, _: &str, _: &StorePath) -> Result<(), NixError> {
            Ok(())
        }
        async fn remove_root(&self, _: &str) -> Result<(), NixError> {
            Ok(())
        }
        async fn roots(&self) -> Result<Vec<String>, NixError> {
            Ok(Vec::new())
        }
        fn is_collecting(&self) -> bool {
            let left = self.polls_left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
            self.is_collecting.store(left.is_ok(), Ordering::Relaxed);
            left.is_ok()
        }
    }

    #[test]
    fn a_task_program_gets_a_root_that_is_not_an_instance_name() {
        let path = format!("/nix/store/{}-job", "a".repeat(32));
        for program in [path.clone(), format!("{path}/bin/job")] {
            assert_eq!(in_store(&program).unwrap().as_str(), path);
        }
        for program in ["sh", "/bin/sh", "/nix/store", ""] {
            assert_eq!(in_store(program), None, "{program}");
        }
        assert_eq!(task_of(&task_root(TaskId(7))), Some(TaskId(7)));
        assert!(task_root(TaskId(7)).parse::<InstanceId>().is_err());
    }

    #[tokio::test]
    async fn a_runner_is_confirmed_until_garbage_collection_ends() {
        let vm = VmUnit::new("web-0".parse().unwrap(), format!("/nix/store/{}-web-0", "a".repeat(32)).parse().unwrap());
        for (collecting, is_lost, expected_calls) in [(0, false, 1), (2, false, 3), (2, true, 3)] {
            let looks = collecting.into();
            let asked_before = 0.into();
            let is_collecting = false.into();
            let nix = CollectingStore { polls_left: looks, calls: asked_before, is_collecting, is_lost };
            let runners = Runners { retry_interval: Duration::ZERO, ..Runners::new(nix) };
            assert_eq!(runners.confirm_kept(&vm).await.is_err(), is_lost);
            assert_eq!(runners.nix.calls.load(Ordering::Relaxed), expected_calls);
        }
    }
}
