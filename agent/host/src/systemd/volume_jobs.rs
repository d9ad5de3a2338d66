//! The units that copy volumes, which the agent has no permission to read.

use std::time::Duration;

use blixard_model::runner_history::DataPlace;
use blixard_model::types::{InstanceId, StorePath};
use blixard_model::unit::{VmUnit, Volumes};

use super::{Systemd, UnitsError, file_error};
use crate::backup::capture::final_changes::FinalChanges;
use crate::files::probe::Condition;
use crate::guest_monitor::file_systems::FileSystems;
use crate::run_dir;
use crate::runner::Runner;
use crate::volumes::backup_history::TargetKind;
use crate::volumes::{VolumeDir, VolumesError};

/// Prefix of the unit that snapshots an instance's volumes before an update.
const SNAPSHOT_PREFIX: &str = "blixard-snapshot@";
/// Prefix of the unit that takes the base for that snapshot, while the guest still runs.
const SNAPSHOT_BASE_PREFIX: &str = "blixard-snapshot-base@";
/// The same two for a restore point, each with the time for which an update waits. Their jobs give up earlier.
const POINT_BASE_UNIT: (&str, Duration) = ("blixard-restore-point-base@", Duration::from_secs(40));
const POINT_UNIT: (&str, Duration) = ("blixard-restore-point@", Duration::from_secs(20));
const USAGE_TIMEOUT: Duration = Duration::from_secs(2);

impl<N> Systemd<N> {
    /// Starts a job's unit, and waits until the job runs. Each kind of target has a template with the access it needs.
    pub(super) async fn start_job_unit(&self, id: &str, target: Option<TargetKind>) -> Result<(), UnitsError> {
        let suffix = target.map_or_default(|target| format!("-{}", target.as_str()));
        self.run_volume_unit(format!("blixard-volume-job{suffix}@{id}.service")).await
    }

    /// Gets an instance's volumes ready for its start: completes a restore, checks them, records the runner, and takes a
    /// snapshot.
    pub(super) async fn prepare_volumes(&self, vm: &VmUnit, volumes: Option<Volumes>) -> Result<(), UnitsError> {
        let Some(volumes) = volumes else { return self.create_volume_root().await };
        let unit = vm.clone();
        let marker = self.run_dir.volume_replacement(&vm.instance);
        let histories = self.histories.clone();
        let asks_relay = matches!(crate::relay::is_primary(&self.run_dir, &vm.instance), Ok(true));
        self.with_volumes(move |directory| {
            // A restore of a running instance waits for this moment. One that undoes an update also waits for its runner.
            let awaited = run_dir::read::<Option<StorePath>>(&marker).ok().flatten();
            if awaited.is_some_and(|runner| runner.is_none_or(|runner| runner == unit.runner))
                && let Err(error) = directory.replace_with_staged(&unit.instance)
            {
                // The VM starts with the volumes that it has. The job fails once the marker is gone.
                tracing::error!(instance = %unit.instance, error = blixard_sys::error_chain(&error), "cannot replace volumes");
                _ = run_dir::remove(&marker);
            }
            if !asks_relay {
                directory.withdraw_orderly_stop(&unit.instance, volumes.since)?;
            }
            directory.prepare(&unit.instance, volumes.since, volumes.exist, &Runner::of(&unit.runner))?;
            histories.confirm(&unit, DataPlace::Volumes(volumes.since))
        })
        .await?;
        self.snapshot_before_update(vm).await?;
        run_dir::remove(&self.run_dir.vm_final_changes(&vm.instance)).map_err(file_error(&vm.instance.to_string()))
    }

    /// Returns whether a guest has yet to stop for `runner`. Reads nothing on the volumes' disk.
    fn stops_for_update(&self, instance: &InstanceId, runner: &StorePath) -> bool {
        let Ok(Some(installed)) = self.run_dir.vm(instance).read() else { return false };
        // A restore has locked the volumes, and replaces them before the snapshot.
        let is_restoring = self.run_dir.volume_replacement(instance).exists();
        let is_stopping = self.run_dir.vm_run(instance).stop().exists();
        installed.unit.runner != *runner && !is_restoring && !is_stopping
    }

    /// Takes the base of the snapshot before an update, and tells the launcher to record what changes until the power-off.
    /// If the runner asks for that snapshot, this also waits for room. After any failure, the snapshot reads all data.
    pub(super) async fn snapshot_before_stop(&self, instance: &InstanceId, runner: &StorePath) {
        if !self.stops_for_update(instance, runner) {
            return;
        }
        if !Runner::of(runner).snapshots_before_update() {
            self.take_restore_point(POINT_BASE_UNIT, instance).await;
        } else if let Err(error) = self.run_volume_unit(format!("{SNAPSHOT_BASE_PREFIX}{instance}.service")).await {
            tracing::warn!(%instance, error = blixard_sys::error_chain(&error), "cannot take a snapshot before a stop");
        }
        let installed = self.run_dir.vm(instance).read().ok().flatten();
        if installed.is_some_and(|installed| Runner::of(&installed.unit.runner).uses_hypervisor("qemu"))
            && let Err(error) = self.run_dir.vm_final_changes(instance).write(&FinalChanges::default())
        {
            tracing::warn!(%instance, error = blixard_sys::error_chain(&error), "cannot track a guest's final changes");
        }
    }

    /// Creates the directory in which a VM's unit makes its working directory.
    pub(super) async fn create_volume_root(&self) -> Result<(), UnitsError> {
        let create = |all: &VolumeDir| {
            all.create().map_err(|source| VolumesError::Stage { path: all.root().to_owned(), source })
        };
        self.with_volumes(create).await
    }

    /// Takes a snapshot or a restore point if the volumes were last used by another runner. Records the new runner.
    pub(super) async fn snapshot_before_update(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        let name = vm.instance.to_string();
        let Some(note) = self.volumes.read_note(&name) else { return Ok(()) };
        if note.runner.as_ref() == Some(&vm.runner) {
            return Ok(());
        }
        if Runner::of(&vm.runner).snapshots_before_update() && !note.volumes.is_empty() {
            let taken = self.run_volume_unit(format!("{SNAPSHOT_PREFIX}{name}.service")).await;
            taken.map_err(|error| match error {
                UnitsError::VolumeUnit { .. } => UnitsError::NoSnapshot { instance: vm.instance.clone() },
                error => error,
            })?;
        } else if note.runner.is_some() && !note.volumes.is_empty() {
            self.take_restore_point(POINT_UNIT, &vm.instance).await;
        }
        self.record_runner(vm).await
    }

    /// Runs the unit of a restore point, which finds out whether the VM gets one. The update continues in any case.
    async fn take_restore_point(&self, (prefix, timeout): (&str, Duration), instance: &InstanceId) {
        match tokio::time::timeout(timeout, self.run_volume_unit(format!("{prefix}{instance}.service"))).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%instance, error = blixard_sys::error_chain(&error), "cannot take a restore point");
            }
            Err(_) => tracing::warn!(%instance, "the update no longer waits for its restore point"),
        }
    }

    /// Records the runner of a VM that is about to be stopped or updated, if no start has done so: an older release has
    /// started it, or a live migration has replaced the runner of its disk image.
    pub(super) async fn record_unknown_runner(&self, vm: &VmUnit) {
        if self
            .volumes
            .read_note(&vm.instance.to_string())
            .is_some_and(|note| note.runner.is_none() || Runner::of(&vm.runner).image_digest().is_some())
        {
            _ = self.record_runner(vm).await;
        }
    }

    /// Records that a runner uses the volumes, unless a rollback keeps them for the runner that has last used them.
    async fn record_runner(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        let name = vm.instance.to_string();
        let runner = Some(vm.runner.clone());
        let marker = self.run_dir.volume_replacement(&vm.instance);
        let recorded = self.with_volumes(move |directory| {
            // The job writes its marker before it reads the note under the same lock, so one of the two sees the other.
            let note = directory.update_note(&name, |note| {
                let awaited = run_dir::read::<Option<StorePath>>(&marker).ok().flatten().flatten();
                if awaited.is_none() || awaited != note.runner {
                    note.runner.clone_from(&runner);
                }
            })?;
            Ok(note.runner == runner)
        });

        match recorded.await {
            Ok(true) => {}
            Ok(false) => return Err(UnitsError::RollingBack { instance: vm.instance.clone() }),
            // A full disk must not prevent a start or stop.
            Err(error) => {
                tracing::warn!(error = blixard_sys::error_chain(&error), "cannot record the runner of a VM's volumes");
            }
        }
        Ok(())
    }

    /// Starts a unit without a timeout. systemd limits the start of a job, and the leader stops waiting for a snapshot
    /// that makes no progress.
    async fn run_volume_unit(&self, unit: String) -> Result<(), UnitsError> {
        let begun = self.services.bus.begin_job("StartUnit", &(&*unit, "replace")).await;
        let job = begun.map_err(|source| UnitsError::Start { unit: unit.clone(), source })?;
        match job.wait_indefinitely().await {
            Ok(result) if result == "done" => Ok(()),
            Ok(result) => Err(UnitsError::VolumeUnit { unit, result }),
            Err(source) => Err(UnitsError::Start { unit, source }),
        }
    }

    /// Returns the bytes allocated to an instance's files, unless their disk does not respond.
    pub(super) async fn disk_usage(&self, instance: &InstanceId) -> Option<u64> {
        if *FileSystems::read(&self.run_dir).of(instance) == Condition::Hanging {
            return None;
        }
        let instance = instance.clone();
        let measured = self.with_volumes(move |volumes| Ok(volumes.disk_usage(&instance)));
        tokio::time::timeout(USAGE_TIMEOUT, measured).await.ok()?.ok()?
    }

    /// Runs `work` on a thread that may block, because it waits for locks and syncs files.
    pub(super) async fn with_volumes<T: Send + 'static>(
        &self,
        work: impl FnOnce(&VolumeDir) -> Result<T, VolumesError> + Send + 'static,
    ) -> Result<T, UnitsError> {
        let volumes = self.volumes.clone();
        let done = tokio::task::spawn_blocking(move || work(&volumes)).await;
        done.expect("work on the volume directories does not panic").map_err(UnitsError::Volumes)
    }
}
