//! The VMs and tasks on this host whose guests have user networking.
//!
//! The hypervisor opens such a guest's connections itself, so only the cgroup of its unit tells them from the host's.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use blixard_model::types::TaskId;
use blixard_model::unit::{TaskUnit, VmUnit};
use serde::{Deserialize, Serialize};

use crate::fence::{cgroup_root, unit_groups};
use crate::files::names_in;
use crate::run_dir::{self, InstalledTask, RunDir};
use crate::runner::Runner;

/// A started unit whose guest has user networking.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UserNetwork {
    pub cgroup: PathBuf,
    /// It changes when systemd recreates the cgroup.
    pub cgroup_id: u64,
    /// The TCP addresses that the runner forwards the guest to.
    pub forwards: Vec<SocketAddr>,
}

impl UserNetwork {
    /// Returns whether the unit still has this cgroup.
    pub fn exists(&self) -> bool {
        cgroup_id(&self.cgroup) == Some(self.cgroup_id)
    }
}

pub struct UserNetworks {
    pub started: Vec<UserNetwork>,
    /// The forwards of each runner in use, or `None` without user networking. This spares parsing every script again.
    by_runner: BTreeMap<PathBuf, Option<Vec<SocketAddr>>>,
}

impl UserNetworks {
    /// Begins with the units that an earlier process has found.
    pub const fn new(started: Vec<UserNetwork>) -> Self {
        Self { started, by_runner: BTreeMap::new() }
    }

    /// Finds the started units among `vms` and the installed tasks. A unit whose file is deleted or damaged keeps its
    /// entry until it ends.
    ///
    /// # Errors
    /// The installed tasks cannot be listed.
    pub fn update<'a>(&mut self, run_dir: &RunDir, vms: impl Iterator<Item = &'a VmUnit>) -> io::Result<()> {
        let mut runners = BTreeMap::new();
        for vm in vms {
            runners.extend(cgroups_of_vm(vm).map(|cgroup| (cgroup, Runner::of(&vm.runner))));
        }
        for task in installed_tasks(run_dir)? {
            runners.extend(runner_of_task(&task).map(|runner| (cgroup_of_task(task.task), runner)));
        }

        self.started.retain(|one| !runners.contains_key(&one.cgroup) && one.exists());
        let mut known = std::mem::take(&mut self.by_runner);
        for (cgroup, runner) in runners {
            let Some(cgroup_id) = cgroup_id(&cgroup) else { continue };
            // A runner that has yet to be fetched must not be remembered as one without user networking.
            if !runner.is_runnable() {
                continue;
            }
            let forwards = known.entry(runner.path().to_owned()).or_insert_with(|| forwards_of(&runner)).clone();
            self.by_runner.insert(runner.path().to_owned(), forwards.clone());
            self.started.extend(forwards.map(|forwards| UserNetwork { cgroup, cgroup_id, forwards }));
        }
        self.started.sort_by_key(|one| one.cgroup_id);
        Ok(())
    }
}

fn forwards_of(runner: &Runner) -> Option<Vec<SocketAddr>> {
    let script = runner.script();
    script.has_user_network().then(|| script.guest_forwards())
}

fn installed_tasks(run_dir: &RunDir) -> io::Result<Vec<TaskUnit>> {
    let names = names_in(&run_dir.tasks())?;
    let ids = names.iter().filter_map(|name| run_dir::owner(name));
    // A task may have been removed in the meantime. The agent reports unreadable files.
    Ok(ids.filter_map(|id| Some(run_dir::read::<InstalledTask>(&run_dir.task(id)).ok()??.unit)).collect())
}

/// Returns the task's command if it is the runner of a microVM.
pub(super) fn runner_of_task(task: &TaskUnit) -> Option<Runner> {
    task.command.first().map(Runner::new).filter(Runner::is_runnable)
}

/// Returns the cgroups that a VM has with each failover policy.
pub(super) fn cgroups_of_vm(vm: &VmUnit) -> [PathBuf; 2] {
    unit_groups(&cgroup_root(), &vm.instance)
}

pub(super) fn cgroup_of_task(id: TaskId) -> PathBuf {
    cgroup_root().join(format!("blixard.slice/blixard-tasks.slice/blixard-task@{id}.service"))
}

/// Returns `None` if the cgroup does not exist.
pub(super) fn cgroup_id(cgroup: &Path) -> Option<u64> {
    Some(cgroup.metadata().ok()?.ino())
}
