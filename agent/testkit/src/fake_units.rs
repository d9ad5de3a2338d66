//! In-memory units that record the requested changes and simulate what runs on a host.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::SystemTime;

use blixard_host::files::space::Space;
use blixard_host::nix::NixError;
use blixard_host::systemd::{AbsentRunners, ClusterRunners, HostUnits, UnitsError};
use blixard_host::volumes::backup_history::TargetKind;
use blixard_model::command::VolumeDirectory;
use blixard_model::runner_history::{NextUse, RunnerHistory};
use blixard_model::types::{Exit, Generation, InstanceId, StorePath};
use blixard_model::unit::{ExitRecord, Observed, ObservedTask, ObservedVm, UnitChange, UnitPhase, Usage, VmUnit};
use tokio::sync::watch;

use crate::agents::wait_for;

/// One host's fake units. Clones share the state.
#[derive(Clone, Default)]
pub struct FakeUnits {
    state: Arc<Mutex<FakeUnitsState>>,
    changes: Arc<watch::Sender<u64>>,
}

/// State of a host's fake units.
#[derive(Default)]
pub struct FakeUnitsState {
    pub observed: Observed,
    /// Every requested change, such as `start web-0`.
    pub requests: Vec<String>,
    /// If set, starts fail with this result.
    pub broken: Option<String>,
    /// Resource usage reported for each running unit.
    pub usage: Usage,
    /// Whether usage queries hang.
    pub usage_hangs: bool,
    /// Whether guests ignore shutdown requests, so that a stop hangs until the VM is powered off.
    pub ignores_shutdown: bool,
    /// Changes with this operation, such as `start`, have no effect until [`FakeUnits::change`] clears it.
    pub blocked_operation: Option<&'static str>,
    /// The operation of every change that has begun, whether or not it has completed.
    pub begun: Vec<&'static str>,
    /// The number of power-off calls. Only those that kill a VM are also in `requests`.
    pub power_off_calls: usize,
    /// The volume directories that the host reports.
    pub directories: Vec<VolumeDirectory>,
    /// The runners that have used the data of each instance.
    pub runner_histories: BTreeMap<InstanceId, RunnerHistory>,
    /// When a volume directory was last added or removed.
    pub directories_changed_at: Option<SystemTime>,
    /// How often the agent has passed on a listing of the cluster's runners.
    pub runner_listings: u128,
    /// The ids of the volume jobs whose units were started. They stay queued until a test runs them.
    pub volume_jobs: Vec<String>,
    /// The file system of every path.
    pub space: Option<Space>,
}

impl FakeUnits {
    pub fn state(&self) -> MutexGuard<'_, FakeUnitsState> {
        self.state.lock().unwrap()
    }

    /// Records that `operation` has begun, and waits while it is blocked.
    async fn begin(&self, operation: &'static str) {
        self.state().begun.push(operation);
        let mut changes = self.changes();
        while self.state().blocked_operation == Some(operation) {
            changes.changed().await.expect("self holds the sender");
        }
    }

    /// Changes the state from outside and notifies the agent.
    pub fn change(&self, change: impl FnOnce(&mut FakeUnitsState)) {
        change(&mut self.state());
        self.changes.send_modify(|count| *count += 1);
    }
}

impl HostUnits for FakeUnits {
    async fn observe(&self) -> Result<Observed, UnitsError> {
        Ok(self.state().observed.clone())
    }

    async fn space(&self, _: PathBuf) -> Option<Space> {
        self.state().space
    }

    fn uses_default_bridge(&self, runner: &StorePath) -> bool {
        runner.as_str().contains("bridged")
    }

    async fn runner_histories(&self, _: Vec<NextUse>) -> BTreeMap<InstanceId, RunnerHistory> {
        self.state().runner_histories.clone()
    }

    fn is_prepared(&self, _unit: &VmUnit) -> bool {
        false
    }

    async fn prepare(&self, _unit: &VmUnit) -> Result<(), UnitsError> {
        Ok(())
    }

    async fn perform(&self, change: &UnitChange) -> Result<(), UnitsError> {
        self.begin(change.operation()).await;
        let mut changes = self.changes();
        if let UnitChange::StopVm(instance) = change {
            let hangs = |state: &FakeUnitsState| {
                state.ignores_shutdown
                    && state.observed.vms.get(instance).is_some_and(|vm| vm.phase == UnitPhase::Running)
            };
            while hangs(&self.state()) {
                changes.changed().await.expect("self holds the sender");
            }
        }
        let mut state = self.state();
        if let UnitChange::RecordRunner(instance, runner, choice, _) = change {
            let history = RunnerHistory::following(state.runner_histories.get(instance), runner, *choice);
            state.runner_histories.insert(instance.clone(), history);
            return Ok(());
        }
        let operation = change.operation();
        let broken = state.broken.clone();
        let name = match change {
            UnitChange::StopVm(instance)
            | UnitChange::SetAside(instance, _)
            | UnitChange::RecordRunner(instance, ..)
            | UnitChange::DiscardVm(instance, _) => instance.to_string(),
            UnitChange::StartVm(unit, ..) | UnitChange::UpdateVm(unit, _) | UnitChange::ReceiveVm(unit, ..) => {
                unit.instance.to_string()
            }
            UnitChange::StopTask(task) => task.to_string(),
            UnitChange::StartTask(unit) => unit.task.to_string(),
        };
        state.requests.push(format!("{operation} {name}"));
        if let (Some(result), "start") = (broken, operation) {
            return Err(UnitsError::StartFailed { unit: name, result });
        }
        let Observed { vms, tasks, holds, .. } = &mut state.observed;
        match change.clone() {
            UnitChange::DiscardVm(instance, attempt) if holds.get(&instance) != Some(&attempt) => {}
            UnitChange::StopVm(instance) | UnitChange::DiscardVm(instance, _) => {
                vms.remove(&instance);
                holds.remove(&instance);
            }
            UnitChange::ReceiveVm(unit, _, incoming) => {
                let instance = unit.instance.clone();
                let phase = UnitPhase::Running;
                holds.insert(instance.clone(), incoming.attempt);
                vms.insert(instance, ObservedVm { phase, installed: Some(unit), restarts: 0, last_exit: None });
            }
            UnitChange::StartVm(unit, ..) | UnitChange::UpdateVm(unit, _) => {
                let instance = unit.instance.clone();
                let phase = UnitPhase::Running;
                vms.insert(instance, ObservedVm { phase, installed: Some(unit), restarts: 0, last_exit: None });
            }
            UnitChange::SetAside(..) | UnitChange::RecordRunner(..) => {}
            UnitChange::StopTask(task) => drop(tasks.remove(&task)),
            UnitChange::StartTask(unit) => {
                let phase = UnitPhase::Running;
                tasks.insert(unit.task, ObservedTask { phase, installed: Some(unit), last_exit: None });
            }
        }
        drop(state);
        self.changes.send_modify(|count| *count += 1);
        Ok(())
    }

    async fn pause(&self, vm: &VmUnit, paused: bool) -> Result<(), UnitsError> {
        self.begin("pause").await;
        self.change(|state| {
            state.observed.paused.remove(&vm.instance);
            state.observed.paused.extend(paused.then(|| vm.instance.clone()));
        });
        Ok(())
    }

    async fn usage(&self, vm: &VmUnit) -> Result<Usage, UnitsError> {
        if self.state().usage_hangs {
            std::future::pending::<()>().await;
        }
        let state = self.state();
        Ok(if state.observed.vms.contains_key(&vm.instance) { state.usage } else { Usage::default() })
    }

    async fn power_off(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        self.change(|state| {
            state.power_off_calls += 1;
            if let Some(observed) = state.observed.vms.get_mut(&vm.instance)
                && observed.phase != UnitPhase::Inactive
            {
                observed.phase = UnitPhase::Inactive;
                state.requests.push(format!("power off {}", vm.instance));
            }
        });
        Ok(())
    }

    async fn directories(&self) -> Result<Vec<VolumeDirectory>, UnitsError> {
        Ok(self.state().directories.clone())
    }

    async fn keep_runners(&self, _: &ClusterRunners) -> Result<AbsentRunners, NixError> {
        self.state().runner_listings += 1;
        Ok(AbsentRunners::new())
    }

    fn directories_changed_at(&self) -> Option<SystemTime> {
        self.state().directories_changed_at
    }

    async fn start_volume_job(&self, id: &str, _: Option<TargetKind>) -> Result<(), UnitsError> {
        self.state().volume_jobs.push(id.to_owned());
        std::future::pending().await
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }
}

impl FakeUnits {
    /// Simulates a VM process that exits and is not restarted by systemd.
    pub fn exit_vm(&self, name: &str, exit: Exit) {
        self.change(|state| {
            let vm = state.observed.vms.get_mut(&name.parse().unwrap()).expect("the unit is running");
            let generation = vm.installed.as_ref().expect("the unit was installed").generation;
            vm.phase = UnitPhase::Inactive;
            vm.last_exit = Some(ExitRecord { generation, exit });
        });
    }

    /// Simulates a task's exit. Waits for the unit first, because a task is reported as running before the unit exists.
    pub async fn exit_task(&self, name: &str, exit: Exit) {
        let id = name.parse().unwrap();
        wait_for("the task's unit", async || {
            let observed = self.state().observed.clone();
            observed.tasks.contains_key(&id).ok_or_else(|| format!("{observed:?}"))
        })
        .await;
        self.change(|state| {
            let task = state.observed.tasks.get_mut(&id).expect("nothing else removes the task");
            task.phase = UnitPhase::Inactive;
            task.last_exit = Some(ExitRecord { generation: Generation(0), exit });
        });
    }
}
