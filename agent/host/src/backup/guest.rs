//! What a copy needs to know about the guest that uses the volumes, and how it pauses that guest.

use blixard_model::types::{InstanceId, NodeName, StorePath};

use super::capture::final_changes::FinalChanges;
use super::catalog::RecordedRelease;
use crate::account::{AccountError, AccountIds};
use crate::fence::processes_of;
use crate::hypervisor::holds::Holds;
use crate::run_dir::RunDir;
use crate::runner::Runner;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RunState {
    Stopped,
    Paused,
    /// `qmp_socket` is relative to the volume directory, and `None` unless the hypervisor is QEMU.
    Running {
        qmp_socket: Option<String>,
    },
}

pub trait GuestControl {
    fn state(&self) -> RunState;

    /// Returns what the guest had changed when it last powered off.
    fn final_changes(&self) -> FinalChanges;

    /// Returns whether a quorum confirms that the instance's volumes are those on this host.
    fn is_home(&self) -> bool;

    /// Returns whether the cluster is known to have a host of this name.
    fn is_member(&self, host: &NodeName) -> bool;

    /// Returns the account that the guest's hypervisor runs as.
    ///
    /// # Errors
    /// It does not exist.
    fn account(&self) -> Result<AccountIds, AccountError>;

    /// Returns the release with which the instance has run `runner`, as far as the cluster knows it.
    fn release_of(&self, runner: &StorePath) -> RecordedRelease;

    /// Makes the running guest write its cached files to its volumes, if its host can log in.
    ///
    /// # Errors
    /// Returns the reason for the user.
    fn sync(&self) -> Result<(), String>;

    /// Takes or releases the hold of a backup.
    ///
    /// # Errors
    /// Returns the reason for the user.
    fn set_paused(&self, paused: bool) -> Result<(), String>;
}

impl RunState {
    /// Returns the state of an instance on this host.
    pub fn of(run_dir: &RunDir, instance: &InstanceId) -> Self {
        if processes_of(instance).is_empty() {
            return Self::Stopped;
        }
        if Holds::of(run_dir, instance).is_paused() {
            return Self::Paused;
        }
        let installed = run_dir.vm(instance).read().ok().flatten();
        let qmp_socket = installed.and_then(|vm| {
            let runner = Runner::of(&vm.unit.runner);
            let is_qemu = runner.uses_hypervisor("qemu");
            let socket = runner.script().monitor_socket().unwrap_or_else(|| format!("{instance}.sock"));
            (is_qemu && vm.work_dir.join(&socket).exists()).then_some(socket)
        });
        Self::Running { qmp_socket }
    }
}
