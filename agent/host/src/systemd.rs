//! Observes and changes this host's units, in systemd and in the run directory.
//!
//! The units are instances of templates that the host's configuration installs. If the agent exits during a change,
//! [`HostUnits::observe`] shows the partial state, so the next reconcile completes the change.

mod bus;
mod cleanup;
mod clock;
pub mod counters;
mod error;
mod interface;
pub mod journal;
mod migration;
mod observe;
mod pause;
mod power_off;
mod recent_exits;
mod restarts;
mod runner_histories;
mod runners;
mod services;
pub(crate) mod switch;
pub mod timers;
mod volume_jobs;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use blixard_model::command::{SavedFiles, VolumeDirectory};
use blixard_model::fence::{FenceRefusal, FenceReply, FenceRequest};
use blixard_model::runner_history::{NextUse, RunnerHistory};
use blixard_model::types::{ExitCause, Failover, Hash, InstanceId, NodeEpoch, StorePath, TaskId, Timestamp};
use blixard_model::unit::{ExitRecord, GuestAccess, Observed, TaskUnit, UnitChange, UnitPhase, Usage, VmUnit, Volumes};
use blixard_sys::wall_clock;
use bus::Bus;
pub use bus::BusError;
use clock::ClockSyncs;
pub use error::UnitsError;
pub use interface::HostUnits;
use migration::MobilityCache;
use recent_exits::RecentExits;
use runner_histories::RunnerHistories;
use runners::Runners;
pub use runners::{AbsentRunners, ClusterRunners, GuestRunners};
use services::{SystemdServices, wait_for_start};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::watch;

use crate::console::service;
use crate::fence;
use crate::files::space::Space;
use crate::guest::exec::GuestStream;
use crate::guest::{network, saved_files, vsock_client};
use crate::hypervisor::holds;
pub use crate::launcher::{task_unit, vm_unit};
use crate::nix::{Archives, NixError, NixStore, StorePeers};
use crate::run_dir::{self, Account, FileError, InstalledTask, InstalledVm, RunDir, RunRecord};
use crate::runner::Runner;
use crate::shared_storage::identity;
use crate::task_output::retention::Pruner;
use crate::volumes::VolumeDir;
use crate::volumes::backup_history::{BackupSchedule, TargetKind};

const UNIT_INTERFACE: &str = "org.freedesktop.systemd1.Unit";
/// Unit prefixes for VMs with manual and with automatic failover.
const VM_PREFIX: &str = "blixard-vm@";
const AUTO_PREFIX: &str = "blixard-auto@";
const TASK_PREFIX: &str = "blixard-task@";
/// Signal numbers on x86-64 and arm64.
const SIGKILL: i32 = 9;
const SIGSTOP: i32 = 19;
/// How long a start waits for a guest's boot notification. After that the unit is observed like any other, so that it
/// can be updated while it boots.
const START_JOB_TIMEOUT: Duration = Duration::from_secs(10);
/// Keeps the VMs' taps attached to the bridge. Its state changes when it has something to report.
const TAPS_UNIT: &str = "blixard-taps.service";
/// Detects full and failed disks. Its state also changes when it has something to report.
const GUEST_MONITOR_UNIT: &str = "blixard-disk-watch.service";

/// The host settings that apply to every unit.
#[derive(Clone, Debug)]
pub struct UnitSettings {
    pub run_dir: PathBuf,
    pub data_dir: PathBuf,
    /// The account that VMs run as.
    pub vms: Account,
    /// The account that tasks run as. It is separate so that a task cannot signal a VM's processes.
    pub tasks: Account,
    /// The bridge for taps.
    pub bridge: Option<String>,
    /// The directory of systemd's runtime settings. Only tests override it.
    pub control_dir: PathBuf,
    pub backups: BackupSchedule,
}

/// The [`HostUnits`] implementation that talks to PID 1 over the system bus.
#[derive(Debug)]
pub struct Systemd<N> {
    settings: UnitSettings,
    run_dir: RunDir,
    runners: Runners<N>,
    services: SystemdServices,
    volumes: VolumeDir,
    histories: RunnerHistories,
    stopped: RecentExits,
    pruner: Pruner,
    mobility: MobilityCache,
    clocks: ClockSyncs,
}

const STOP_PREFIX: &str = "blixard-stop@";

/// Returns the name of the unit that requests a guest's shutdown and waits for it.
pub fn stop_unit(instance: &InstanceId) -> String {
    format!("{STOP_PREFIX}{instance}.service")
}

/// Gives the installed VMs the configured group. A VM that systemd restarts would otherwise return its directory to the
/// group with which it was placed.
fn update_groups(run_dir: &RunDir, account: &Account) {
    for instance in run_dir.instances_with(RunDir::vm) {
        let file = run_dir.vm(&instance);
        let Ok(Some(installed)) = file.read() else { continue };
        // Only the user that runs a hypervisor can shut it down.
        if installed.account.user != account.user || installed.account.group == account.group {
            continue;
        }
        if let Err(error) = file.write(&InstalledVm { account: account.clone(), ..installed }) {
            tracing::warn!(%instance, %error, "cannot change the group of a VM");
        }
    }
}

impl<N: NixStore> Systemd<N> {
    /// Connects to the system bus, and stays connected until this is dropped.
    ///
    /// # Errors
    /// [`UnitsError::Connect`].
    pub async fn connect(settings: UnitSettings, nix: N) -> Result<Self, UnitsError> {
        let bus = Bus::connect(&[
            VM_PREFIX,
            AUTO_PREFIX,
            TASK_PREFIX,
            STOP_PREFIX,
            TAPS_UNIT,
            GUEST_MONITOR_UNIT,
            holds::backup::UNIT_PREFIX,
        ])
        .await
        .map_err(|source| UnitsError::Connect { source })?;
        let services = SystemdServices { bus, control_dir: settings.control_dir.clone() };
        let volumes = VolumeDir::new(&settings.data_dir);
        let run_dir = RunDir::new(&settings.run_dir);
        update_groups(&run_dir, &settings.vms);
        let stopped = RecentExits::default();
        let pruner = Pruner::default();
        let mobility = MobilityCache::default();
        let clocks = ClockSyncs::default();
        let histories = RunnerHistories::new(run_dir.clone(), volumes.clone());
        let runners = Runners::new(nix);
        Ok(Self { settings, run_dir, runners, services, volumes, histories, stopped, pruner, mobility, clocks })
    }

    async fn start_vm(&self, vm: &VmUnit, epoch: NodeEpoch, volumes: Option<Volumes>) -> Result<(), UnitsError> {
        if !runners::is_present(vm) {
            self.runners.prepare(vm).await?;
        }
        self.prepare_volumes(vm, volumes).await?;

        let unit = vm_unit(&vm.instance, vm.failover);
        let installed = async {
            // Re-create the GC root, because stopping the previous run removed it.
            self.runners.add_root(vm).await?;
            self.remove_stale_records(vm).map_err(file_error(&unit))?;
            self.install_vm(vm, epoch).await
        };
        let memory_max_mib = Runner::of(&vm.runner).memory_max_mib(vm.memory_max_mib);
        let (job, limited) = self.services.begin_start(&unit, vm.cpus, memory_max_mib, installed).await?;
        let started = tokio::time::timeout(START_JOB_TIMEOUT, wait_for_start(unit, job)).await.unwrap_or(Ok(()));

        let kept = match limited {
            Ok(()) => self.runners.confirm_kept(vm).await,
            Err(error) => Err(error),
        };
        if kept.is_err() {
            // This stop is temporary. Do not notify the fence, or it would never let this generation start again.
            match vm.failover {
                Failover::Manual => self.stop_manual(&vm.instance).await?,
                Failover::Automatic => self.stop_automatic(&vm.instance, None).await?,
            }
            self.await_synced(&vm.instance).await?;
            self.runners.release(&vm.instance).await?;
        }

        kept.and(started)
    }

    /// Removes the exit record and the run files of an instance, unless they belong to the placement `vm`.
    fn remove_stale_records(&self, vm: &VmUnit) -> Result<(), FileError> {
        let exit = self.run_dir.vm_exit(&vm.instance);
        let is_exit_stale = match run_dir::read::<ExitRecord>(&exit) {
            Ok(Some(last)) => last.generation != vm.generation,
            Ok(None) => false,
            Err(_) => true,
        };
        if is_exit_stale {
            run_dir::remove(&exit)?;
        }

        // Restarts are counted per placement, so the count of another placement must not carry over.
        let run = self.run_dir.vm_run(&vm.instance);
        if !matches!(run_dir::read::<RunRecord>(&run.run()), Ok(Some(run)) if run.generation == vm.generation) {
            run.remove()?;
        }
        Ok(())
    }

    pub(crate) async fn install_vm(&self, vm: &VmUnit, epoch: NodeEpoch) -> Result<(), UnitsError> {
        let unit = vm_unit(&vm.instance, vm.failover);
        if vm.failover == Failover::Automatic {
            let instance = vm.instance.clone();
            let generation = vm.generation;
            // Get the fence's permission before writing the file, because the launcher may start any installed unit.
            self.call_fence(&unit, FenceRequest::Allow { epoch, instance, generation }).await?;
        }
        restarts::prepare_release(&self.run_dir, vm).map_err(file_error(&unit))?;
        let installed = InstalledVm {
            unit: vm.clone(),
            account: self.settings.vms.clone(),
            bridge: self.settings.bridge.clone(),
            work_dir: self.volumes.path(&vm.instance.to_string()),
        };
        self.run_dir.vm(&vm.instance).write(&installed).map_err(file_error(&unit))
    }

    async fn stop_vm(&self, instance: &InstanceId) -> Result<(), UnitsError> {
        let installed = self.run_dir.vm(instance).read().ok().flatten().map(|file| file.unit);
        if let Some(vm) = &installed {
            self.record_unknown_runner(vm).await;
        }
        match installed {
            Some(VmUnit { failover: Failover::Manual, .. }) => self.stop_manual(instance).await?,
            Some(VmUnit { generation, .. }) => {
                let stop = FenceRequest::Stop { instance: instance.clone(), generation };
                self.stop_automatic(instance, Some(stop)).await?;
            }
            // Without the file, the failover policy is unknown.
            None => {
                self.stop_automatic(instance, None).await?;
                self.stop_manual(instance).await?;
            }
        }
        self.await_synced(instance).await?;
        self.run_dir.end_placement(instance).map_err(file_error(&instance.to_string()))?;
        // Remove the GC root last, so that the instance is still observed if the agent exits before this point.
        self.runners.release(instance).await
    }

    async fn stop_manual(&self, instance: &InstanceId) -> Result<(), UnitsError> {
        let unit = vm_unit(instance, Failover::Manual);
        // systemd runs a unit's own stop command only after the unit has reported that it has started.
        self.services.request_shutdown(&unit, instance, |phase| phase == UnitPhase::Starting).await?;
        self.stop_unit_of(instance, &unit, None).await
    }

    async fn stop_automatic(&self, instance: &InstanceId, stop: Option<FenceRequest>) -> Result<(), UnitsError> {
        let unit = vm_unit(instance, Failover::Automatic);
        if let Some(stop) = stop.clone() {
            // Notify the fence before the guest shuts down. Otherwise the unit would restart the guest, even if the
            // unit is stopped right afterwards.
            match self.call_fence(&unit, stop).await {
                Ok(()) | Err(UnitsError::Refused { refusal: FenceRefusal::Runs, .. }) => {}
                Err(error) => return Err(error),
            }
        }
        // A suspended guest cannot shut down, and must not resume for that.
        if !fence::is_suspended(instance) {
            self.services.request_shutdown(&unit, instance, |phase| phase != UnitPhase::Inactive).await?;
        }
        self.stop_unit_of(instance, &unit, stop).await
    }

    async fn stop_unit_of(
        &self,
        instance: &InstanceId,
        unit: &str,
        stop: Option<FenceRequest>,
    ) -> Result<(), UnitsError> {
        let release = async {
            if let Some(stop) = stop {
                // The fence verifies that the unit has no processes.
                self.call_fence(unit, stop).await?;
            }
            self.remove_leftover_devices(instance).await;
            Ok(())
        };
        if let Some(last) =
            self.stop(unit, &self.run_dir.vm(instance), &self.run_dir.vm_exit(instance), release).await?
        {
            self.stopped.record(instance, last);
        }
        Ok(())
    }

    async fn call_fence(&self, unit: &str, request: FenceRequest) -> Result<(), UnitsError> {
        match call_fence(&self.settings.run_dir, request).await {
            Ok(FenceReply::Refused(refusal)) => Err(UnitsError::Refused { unit: unit.to_owned(), refusal }),
            Ok(_) => Ok(()),
            Err(source) => Err(UnitsError::FenceCall { unit: unit.to_owned(), source }),
        }
    }

    async fn start_task(&self, task: &TaskUnit) -> Result<(), UnitsError> {
        self.runners.prepare_task(task).await;

        let unit = task_unit(task.task);
        let tasks_dir = self.settings.data_dir.join("tasks");
        // A cluster that was restored from a backup assigns IDs again, so an earlier task's output may have this ID.
        run_dir::remove(&crate::task_output::path(&tasks_dir, task.task)).map_err(file_error(&unit))?;

        let installed = InstalledTask {
            unit: task.clone(),
            account: self.settings.tasks.clone(),
            work_dir: tasks_dir.join(task.task.to_string()),
        };
        let installed = async { run_dir::write(&self.run_dir.task(task.task), &installed).map_err(file_error(&unit)) };
        let (job, limited) = self.services.begin_start(&unit, task.cpus, task.memory_max_mib, installed).await?;
        let started = wait_for_start(unit.clone(), job).await;

        if limited.is_err() {
            self.stop_task(task.task).await?;
            return limited;
        }

        if matches!(started, Err(UnitsError::StartFailed { .. })) {
            // A unit that exited before systemd considered it started has still run, as its exit record shows.
            self.services.settle(&unit).await.map_err(|source| UnitsError::Start { unit, source })?;
            if self.run_dir.task_exit(task.task).exists() {
                return Ok(());
            }
        }
        started
    }

    async fn stop_task(&self, task: TaskId) -> Result<Option<ExitRecord>, UnitsError> {
        self.stop(&task_unit(task), &self.run_dir.task(task), &self.run_dir.task_exit(task), async { Ok(()) }).await
    }

    /// Stops a unit, awaits `release`, and removes the file that the unit needs to start. Returns the last exit record,
    /// which is also removed.
    async fn stop(
        &self,
        unit: &str,
        file: &Path,
        exit: &Path,
        release: impl Future<Output = Result<(), UnitsError>>,
    ) -> Result<Option<ExitRecord>, UnitsError> {
        let prevent_restart = async {
            release.await?;
            // The launcher refuses to start a unit without its file, so an inactive unit stays inactive.
            run_dir::remove(file).map_err(file_error(unit))
        };
        self.services.stop(unit, prevent_restart).await?;
        let last = run_dir::read(exit).unwrap_or_default();
        run_dir::remove(exit).map_err(file_error(unit))?;
        Ok(last)
    }
}

impl<N: NixStore> HostUnits for Systemd<N> {
    async fn observe(&self) -> Result<Observed, UnitsError> {
        let observed = observe::observe(&self.services.bus, &self.run_dir, &self.runners.nix).await?;
        self.clocks.spawn_due(&self.run_dir, &observed);
        Ok(Observed { stopped: self.stopped.recent(), mobility: self.mobility.of(&observed), ..observed })
    }

    async fn runner_histories(&self, uses: Vec<NextUse>) -> BTreeMap<InstanceId, RunnerHistory> {
        self.histories.read_all(uses).await
    }

    fn is_prepared(&self, vm: &VmUnit) -> bool {
        runners::is_present(vm)
    }

    async fn prepare(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        self.runners.prepare(vm).await
    }

    async fn take_snapshot_base(&self, instance: &InstanceId, runner: &StorePath) {
        self.snapshot_before_stop(instance, runner).await;
    }

    async fn perform(&self, change: &UnitChange) -> Result<(), UnitsError> {
        match change {
            UnitChange::StopVm(instance) => self.stop_vm(instance).await,
            UnitChange::StartVm(vm, epoch, volumes) => self.start_vm(vm, *epoch, *volumes).await,
            UnitChange::SetAside(instance, since) => {
                let instance = instance.clone();
                let since = *since;
                self.with_volumes(move |volumes| volumes.set_aside(&instance, since)).await
            }
            UnitChange::RecordRunner(instance, runner, choice, place) => {
                let instance = instance.clone();
                let runner = runner.clone();
                let choice = *choice;
                let place = *place;
                self.histories.in_background(move |histories| histories.record(&instance, place, &runner, choice)).await
            }
            UnitChange::UpdateVm(vm, epoch) => self.update_vm(vm, *epoch).await,
            UnitChange::ReceiveVm(vm, epoch, incoming) => {
                self.create_volume_root().await?;
                self.receive_vm(vm, *epoch, incoming).await
            }
            UnitChange::DiscardVm(instance, attempt) => self.discard_vm(instance, *attempt).await,
            UnitChange::StartTask(task) => self.start_task(task).await,
            UnitChange::StopTask(task) => {
                self.stop_task(*task).await?;
                self.pruner.schedule(self.settings.data_dir.join("tasks"), self.run_dir.clone());
                // Remove the GC root last, as for a VM.
                self.runners.release_task(*task).await
            }
        }
    }

    async fn usage(&self, vm: &VmUnit) -> Result<Usage, UnitsError> {
        Ok(Usage { disk_bytes: self.disk_usage(&vm.instance).await, ..counters::of(&self.run_dir, vm) })
    }

    async fn console(&self, instance: &InstanceId) -> Result<UnixStream, UnitsError> {
        let look = async || {
            let mut console = UnixStream::connect(self.run_dir.consoles()).await?;
            console.write_all(service::attach_request(&instance.to_string()).as_bytes()).await?;
            console.read_u8().await.map(|response| (response, console))
        };
        let failed = |cause: io::Error| UnitsError::Console { instance: instance.clone(), cause };
        match look().await.map_err(failed)? {
            (service::ATTACHED, console) => Ok(console),
            (service::FULL, _) => Err(UnitsError::ConsoleFull { instance: instance.clone() }),
            _ => Err(failed(io::ErrorKind::InvalidData.into())),
        }
    }

    async fn pause(&self, vm: &VmUnit, paused: bool) -> Result<(), UnitsError> {
        self.set_paused(vm, paused).await
    }

    async fn connect_port(&self, vm: &VmUnit, port: u16) -> Result<GuestStream, UnitsError> {
        // During a rollout, the instance runs its installed definition until it is updated.
        let installed = self.run_dir.vm(&vm.instance).read().ok().flatten();
        let vm = installed.map_or_else(|| vm.clone(), |installed| installed.unit);
        let work_dir = self.volumes.path(&vm.instance.to_string());
        match vsock_client::connect(&Runner::of(&vm.runner), &work_dir, port).await {
            Some(connected) => Ok(connected),
            None => Ok(network::connect(&vm, port).await?),
        }
    }

    fn guest_access(&self, instance: &InstanceId) -> GuestAccess {
        network::guest_access(&self.run_dir, instance)
    }

    fn has_files(&self, instance: &InstanceId, number: Option<u64>) -> bool {
        saved_files::sequence_number(&self.run_dir.vm_files(instance)) == number
    }

    fn stage_files(&self, instance: &InstanceId, saved: Option<&SavedFiles>) -> Result<(), UnitsError> {
        let path = self.run_dir.vm_files(instance);
        let given = saved
            .map_or_else(|| run_dir::remove(&path), |saved| run_dir::write_bytes(&path, &saved_files::image(saved)));
        given.map_err(file_error(&instance.to_string()))
    }

    fn expect_storage(&self, ids: &BTreeMap<String, Hash>) -> Result<(), UnitsError> {
        identity::expect(&self.run_dir, ids).map_err(file_error("the shared storage"))
    }

    fn pass_on_files(&self, successor: &VmUnit) -> Result<(), UnitsError> {
        let VmUnit { instance, generation, .. } = successor;
        self.run_dir.vm_successor(instance).write(generation).map_err(file_error(&instance.to_string()))
    }

    fn saved_files(&self, instance: &InstanceId, after: u64) -> Option<SavedFiles> {
        saved_files::read(&self.volumes.path(&instance.to_string()).join(saved_files::DISK), after)
    }

    fn instances_with_files(&self) -> BTreeSet<InstanceId> {
        self.find_instances_with_files()
    }

    fn has_unconfirmed_save(&self, instance: &InstanceId) -> bool {
        self.is_save_unconfirmed(instance)
    }

    async fn purge(&self, instance: &InstanceId) -> Result<(), UnitsError> {
        self.purge_work_dir(instance).await
    }

    fn forget(&self, instance: &InstanceId) -> Result<(), UnitsError> {
        self.remove_run_files(instance)
    }

    async fn kill(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        self.services.signal(&vm_unit(&vm.instance, vm.failover), "main", SIGKILL).await
    }

    async fn kill_for(&self, vm: &VmUnit, cause: ExitCause) -> Result<(), UnitsError> {
        let path = self.run_dir.vm_run(&vm.instance).stop();
        // Suspend the launcher first: while it is still preparing the start, it would delete the file.
        self.services.signal(&vm_unit(&vm.instance, vm.failover), "main", SIGSTOP).await?;
        let written = run_dir::write(&path, &cause).map_err(file_error(&vm.instance.to_string()));
        // If the kill fails, a later exit must not get this cause.
        self.kill(vm).await.inspect_err(|_| drop(run_dir::remove(&path))).and(written)
    }

    fn resume_restart_count(&self, vm: &VmUnit, restarts: u32) -> Result<(), UnitsError> {
        restarts::resume_count(&self.run_dir, vm, restarts).map_err(file_error(&vm.instance.to_string()))
    }

    async fn power_off(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        self.close_mirrors(&vm.instance, vm.generation).await;
        self.power_off_vm(&vm.instance, vm.generation).await
    }

    async fn directories(&self) -> Result<Vec<VolumeDirectory>, UnitsError> {
        let schedule = self.settings.backups.clone();
        self.with_volumes(move |volumes| volumes.find(&schedule, Timestamp(wall_clock::now()))).await
    }

    async fn start_volume_job(&self, id: &str, target: Option<TargetKind>) -> Result<(), UnitsError> {
        self.start_job_unit(id, target).await
    }

    fn directories_changed_at(&self) -> Option<SystemTime> {
        self.volumes.changed_at()
    }

    fn set_peers(&self, others: Arc<dyn StorePeers>) {
        self.runners.nix.set_peers(others);
    }

    async fn prefetch(&self, runner: &StorePath) -> Result<(), NixError> {
        self.runners.prefetch(runner).await
    }

    async fn keep_runners(&self, cluster: &ClusterRunners) -> Result<AbsentRunners, NixError> {
        self.runners.keep(cluster).await
    }

    async fn keep_snapshot_runners(&self, runners: &BTreeSet<StorePath>) -> Result<(), NixError> {
        self.runners.keep_for_snapshots(runners).await
    }

    async fn remember_runners(&self, runners: BTreeSet<StorePath>) -> std::io::Result<()> {
        self.runners.nix.remember(runners).await
    }

    async fn compare_runners(&self, before: &StorePath, after: &StorePath) -> Result<Vec<String>, NixError> {
        let nix = &self.runners.nix;
        let old_closure = nix.closure(before).await?;
        let new_closure = nix.closure(after).await?;
        Ok(crate::nix::packages::changes(&old_closure, &new_closure, |name| Runner::of(after).has_service(name)))
    }

    fn archives(&self, runner: &StorePath, paths: Vec<String>) -> Result<Archives, NixError> {
        self.runners.nix.archives(runner, paths)
    }

    async fn reboot(&self) -> Result<(), UnitsError> {
        let result = self.services.bus.begin_job("StartUnit", &("reboot.target", "replace-irreversibly")).await;
        result.map(drop).map_err(|source| UnitsError::Reboot { source })
    }

    async fn power_off_host(&self) -> Result<(), UnitsError> {
        let result = self.services.bus.begin_job("StartUnit", &("poweroff.target", "replace-irreversibly")).await;
        result.map(drop).map_err(|source| UnitsError::PowerOffHost { source })
    }

    async fn space(&self, path: PathBuf) -> Option<Space> {
        Space::in_background(path).await
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.services.bus.changes()
    }
}

/// Calls the fence on a blocking thread, because a call to a hung fence takes two seconds.
///
/// # Errors
/// See [`fence::send_request`].
pub async fn call_fence(run_dir: &Path, request: FenceRequest) -> Result<FenceReply, fence::FenceClientError> {
    let socket = fence::socket_path(run_dir);
    let result = tokio::task::spawn_blocking(move || fence::send_request(&socket, &request)).await;
    result.expect("the fence request does not panic")
}

pub(crate) fn file_error(unit: &str) -> impl Fn(FileError) -> UnitsError {
    move |source| UnitsError::Files { unit: unit.to_owned(), source }
}
