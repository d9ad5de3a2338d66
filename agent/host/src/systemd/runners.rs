//! The runners of this node's VMs in the Nix store: each is brought there, and kept by a GC root.
//!
//! A start links the runner as a root and begins at once if the runner is there. A collector that had read the roots
//! before may still take it away, which only `nix-store` can tell. It is asked once the VM has started, and a VM whose
//! runner can't be had is stopped again.

use std::path::Path;
use std::time::Duration;

use blixard_core::types::{InstanceId, StorePath, TaskId};
use blixard_core::unit::{TaskUnit, VmUnit};
use tokio::sync::Semaphore;

use super::UnitsError;
use crate::nix::{self, NixError, NixStore};

/// Most processes that ask the store at the same time about runners of started VMs: each keeps a processor busy.
const MAX_ASKING: usize = 16;
const TASK_ROOT: &str = "task_";
const AHEAD_ROOT: &str = "ahead_";
const BOOTED_ROOT: &str = "booted_";
const ASK_AGAIN: Duration = Duration::from_secs(10);
/// How long the store may take to confirm a runner that is there.
const MAX_ANSWER: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Runners<N> {
    pub nix: N,
    /// One permit for each runner that the store is asked about.
    asking: Semaphore,
    /// The time between two questions about a runner that a collector may still take away.
    pause: Duration,
}

impl<N: NixStore> Runners<N> {
    pub fn new(nix: N) -> Self {
        Self { nix, asking: Semaphore::new(MAX_ASKING), pause: ASK_AGAIN }
    }

    /// Brings a VM's runner into the store, and has it kept.
    pub async fn prepare(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        self.realise(vm).await?;
        self.keep(vm).await
    }

    /// Brings a runner into the store before any VM here needs it. It stays for as long as one that was needed.
    pub async fn bring(&self, runner: &StorePath) -> Result<(), NixError> {
        if !nix::is_complete(Path::new(runner.as_str())) {
            self.nix.realise(runner).await?;
        }
        let root = format!("{AHEAD_ROOT}{}", runner.as_str().rsplit('/').next().unwrap_or_default());
        self.nix.add_root(&root, runner).await?;
        // Its path stays for a day.
        self.nix.remove_root(&root).await
    }

    /// Roots a runner that is in the store.
    pub async fn keep(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        if !Path::new(vm.runner.as_str()).join("bin/microvm-run").exists() {
            return Err(UnitsError::NotARunner { instance: vm.instance.clone(), runner: vm.runner.clone() });
        }
        let added = self.nix.add_root(&vm.instance.to_string(), &vm.runner).await;
        added.map_err(|source| UnitsError::Roots { source })
    }

    /// Returns once the store has confirmed that a runner stays. Only the store knows whether a collector that had read
    /// the roots before will remove it. That is rare, and asking takes as long as a start, so the store is asked after
    /// the VM has started. If this agent ends before the answer, the VM runs on, and its next start brings the runner
    /// again.
    ///
    /// A collector may take a runner away although the store has confirmed it (Nix before 2.35), and the store may fail to
    /// bring it again while the collector still removes what the runner refers to. So the store is asked again until the
    /// collector has ended, and only its answer after that counts. The VM runs on meanwhile, as its files are open.
    pub async fn confirm_kept(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        while self.nix.is_collecting() {
            if let Err(error) = self.confirm(vm).await {
                let error = blixard_sys::error_chain(&error);
                tracing::warn!(instance = %vm.instance, error, "a collector has taken a runner: it is brought again");
            }
            tokio::time::sleep(self.pause).await;
        }
        self.confirm(vm).await
    }

    async fn confirm(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        let _permit = self.asking.acquire().await.expect("nobody closes it");
        let mut realised = std::pin::pin!(self.realise(vm));
        match tokio::time::timeout(MAX_ANSWER, &mut realised).await {
            Ok(Ok(())) => Ok(()),
            // The store calls a path missing only once it is gone, so here the store itself has a fault.
            answer if is_there(vm) => {
                let error = answer.ok().and_then(Result::err).map(|error| blixard_sys::error_chain(&error));
                tracing::warn!(instance = %vm.instance, error, "the Nix store doesn't confirm a runner: is its daemon well?");
                Ok(())
            }
            Ok(gone) => gone,
            // The runner is brought into the store again.
            Err(_) => realised.await,
        }
    }

    /// Roots the runner with which a VM has booted, beside the one that it has now.
    pub async fn keep_booted(&self, instance: &InstanceId, booted: &StorePath) -> Result<(), UnitsError> {
        let added = self.nix.add_root(&booted_root(instance), booted).await;
        added.map_err(|source| UnitsError::Roots { source })
    }

    /// Lets an instance's runner go, and the one with which it has booted.
    pub async fn release(&self, instance: &InstanceId) -> Result<(), UnitsError> {
        self.nix.remove_root(&booted_root(instance)).await.map_err(|source| UnitsError::Roots { source })?;
        self.nix.remove_root(&instance.to_string()).await.map_err(|source| UnitsError::Roots { source })
    }

    /// Brings the program of a task into the store, if it is from there, and has it kept until the task is over. Without it the
    /// task ends as one with any other program that isn't there.
    pub async fn prepare_task(&self, task: &TaskUnit) {
        let Some(path) = task.command.first().and_then(|program| in_store(program)) else { return };
        let is_there = nix::is_complete(Path::new(path.as_str()));
        let realised = if is_there { Ok(()) } else { self.nix.realise(&path).await };
        let kept = match realised {
            Ok(()) => self.nix.add_root(&task_root(task.task), &path).await,
            Err(error) => Err(error),
        };
        if let Err(error) = kept {
            tracing::warn!(task = %task.task, error = blixard_sys::error_chain(&error), "the program of a task isn't in the store");
        }
    }

    pub async fn release_task(&self, task: TaskId) -> Result<(), UnitsError> {
        self.nix.remove_root(&task_root(task)).await.map_err(|source| UnitsError::Roots { source })
    }

    async fn realise(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        let realised = self.nix.realise(&vm.runner).await;
        realised.map_err(|source| UnitsError::Realise { instance: vm.instance.clone(), source })
    }
}

/// The root beside that of an instance. No instance has such a name.
fn booted_root(instance: &InstanceId) -> String {
    format!("{BOOTED_ROOT}{instance}")
}

/// The root of a task. No instance has such a name.
fn task_root(task: TaskId) -> String {
    format!("{TASK_ROOT}{}", task.0)
}

/// The task that a root is of, if it is a task's.
pub fn task_of(root: &str) -> Option<TaskId> {
    root.strip_prefix(TASK_ROOT)?.parse().ok().map(TaskId)
}

/// The store path that a program is in.
fn in_store(program: &str) -> Option<StorePath> {
    let path: Vec<_> = program.splitn(5, '/').take(4).collect();
    path.join("/").parse().ok()
}

/// Whether a VM's runner is in the store, as far as a look at it shows. The store is asked once the VM has started.
pub fn is_there(vm: &VmUnit) -> bool {
    nix::is_complete(Path::new(vm.runner.as_str()))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use super::*;

    /// A store in which a collector is at work for so many looks. No path can be had meanwhile, and maybe none after that.
    struct Collected {
        looks: AtomicUsize,
        asked: AtomicUsize,
        is_collecting: AtomicBool,
        is_lost: bool,
    }

    impl NixStore for Collected {
        async fn realise(&self, path: &StorePath) -> Result<(), NixError> {
            self.asked.fetch_add(1, Ordering::Relaxed);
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
            let left = self.looks.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
            self.is_collecting.store(left.is_ok(), Ordering::Relaxed);
            left.is_ok()
        }
    }

    #[test]
    fn a_program_of_the_store_is_kept_by_a_root_that_is_no_instances() {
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
    async fn a_runner_is_asked_for_until_no_collector_can_take_it() {
        let vm = VmUnit::new("web-0".parse().unwrap(), format!("/nix/store/{}-web-0", "a".repeat(32)).parse().unwrap());
        for (collecting, is_lost, asked) in [(0, false, 1), (2, false, 3), (2, true, 3)] {
            let (looks, asked_before, is_collecting) = (collecting.into(), 0.into(), false.into());
            let nix = Collected { looks, asked: asked_before, is_collecting, is_lost };
            let runners = Runners { pause: Duration::ZERO, ..Runners::new(nix) };
            assert_eq!(runners.confirm_kept(&vm).await.is_err(), is_lost);
            assert_eq!(runners.nix.asked.load(Ordering::Relaxed), asked);
        }
    }
}
