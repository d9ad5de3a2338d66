//! What the confinement of a running VM leaves open, and the record in which its launcher tells the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write as _;

use blixard_model::types::InstanceId;
use serde::{Deserialize, Serialize};

use crate::fence::processes_of;
use crate::run_dir::{self, FileError, RunDir};
use crate::runner::Runner;
use crate::runner::host_paths::UnknownPaths;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum Gap {
    #[error("the hypervisor can open the files of other VMs, because the host denies it a root directory: {0}")]
    Files(String),
    #[error("the hypervisor can reach the processes and files of other VMs, because the host lacks or denies Landlock")]
    Processes,
    #[error(
        "the hypervisor can signal other hypervisors and connect to abstract sockets, because the host's kernel is older \
         than 6.12"
    )]
    Signals,
    #[error("other hypervisors can open its taps, because the host denies it a group of its own")]
    Taps,
    /// Only 0.5.0 has recorded this gap and the following ones. Its hypervisors keep their views until they exit.
    #[error("the hypervisor sees the files and sockets of its host, because 0.5.0 has started it and its runner {0}")]
    UnknownPaths(UnknownPaths),
    #[error("the hypervisor sees the directory {0}, because 0.5.0 has started it and its runner creates a file there")]
    Directory(String),
    #[error(
        "the hypervisor may see secrets or disks of other VMs, because 0.5.0 has started it while those did not respond"
    )]
    Unresponsive,
    #[error("the hypervisor sees all of /etc, because 0.5.0 has started it with user networking")]
    UserNetworking,
}

impl Gap {
    pub const fn remedy(&self) -> &'static str {
        match self {
            Self::Unresponsive | Self::UserNetworking => "restart the VM, or migrate it live",
            Self::Files(_) => {
                "allow mounts and CAP_SYS_ADMIN in the VM's unit, and in the host's container if it has one; then restart \
                 the VM"
            }
            Self::Processes => "use Linux 6.12 or newer with landlock in security.lsm, and restart the VM",
            Self::Signals => "use Linux 6.12 or newer",
            Self::Taps => "run the host outside a user namespace, and restart the VM",
            Self::UnknownPaths(_) => {
                "list the paths of the host that it uses in the VM's hostPaths, and restart the VM"
            }
            Self::Directory(_) => {
                "list that directory in the VM's hostPaths if the runner must create the file again, and restart the VM"
            }
        }
    }
}

/// The file with the gaps of a run. It is kept open, because they are known only after the launcher has dropped root.
pub struct GapRecord(File);

impl GapRecord {
    /// # Errors
    /// [`FileError::Write`].
    pub fn create(run_dir: &RunDir, instance: &InstanceId) -> Result<Self, FileError> {
        let path = run_dir.vm_gaps(instance).into_path();
        // The padding allocates a page, so that the gaps can be written even if the run directory fills up.
        run_dir::write_bytes(&path, b" ")?;
        let opened = File::options().write(true).open(&path);
        opened.map(Self).map_err(|source| FileError::Write { path, source })
    }

    /// # Errors
    /// The write fails.
    pub fn write(mut self, gaps: &[Gap]) -> std::io::Result<()> {
        self.0.write_all(&serde_json::to_vec(gaps)?)
    }
}

/// Returns the gaps of an instance's last run. One that is still starting has none yet.
pub fn gaps_of(run_dir: &RunDir, instance: &InstanceId) -> Vec<Gap> {
    run_dir.vm_gaps(instance).read().ok().flatten().unwrap_or_default()
}

/// Returns the running instances that have each gap.
pub fn instances_by_gap(run_dir: &RunDir) -> BTreeMap<Gap, BTreeSet<InstanceId>> {
    let mut instances: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for instance in run_dir.instances_with(RunDir::vm).into_iter().filter(|id| !processes_of(id).is_empty()) {
        for gap in gaps_of(run_dir, &instance) {
            instances.entry(gap).or_default().insert(instance.clone());
        }
    }
    instances
}

/// Returns the instances of this host whose runners have unknown paths, by the reason.
pub fn instances_by_unknown_paths(run_dir: &RunDir) -> BTreeMap<UnknownPaths, BTreeSet<InstanceId>> {
    let mut instances: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for instance in run_dir.instances_with(RunDir::vm) {
        let Ok(Some(installed)) = run_dir.vm(&instance).read() else { continue };
        if let Some(unknown) = Runner::of(&installed.unit.runner).host_paths_for(&instance.vm).unknown {
            instances.entry(unknown).or_default().insert(instance);
        }
    }
    instances
}
