//! The reconciler's interface to a host: observe units, change them, and watch for changes.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use blixard_model::command::{SavedFiles, VolumeDirectory};
use blixard_model::runner_history::{NextUse, RunnerHistory};
use blixard_model::types::{ExitCause, Hash, InstanceId, StorePath};
use blixard_model::unit::{GuestAccess, Observed, UnitChange, Usage, VmUnit};
use tokio::net::UnixStream;
use tokio::sync::watch;

use super::{AbsentRunners, ClusterRunners, UnitsError};
use crate::files::space::Space;
use crate::guest::exec::GuestStream;
use crate::guest::network;
use crate::net::tap::Taps;
use crate::nix::{Archives, NixError, StorePeers};
use crate::runner::Runner;
use crate::volumes::backup_history::TargetKind;

/// The units of one host.
pub trait HostUnits: Send + Sync + 'static {
    /// Returns every instance and task that has a loaded unit, a file or a GC root on this host.
    ///
    /// # Errors
    /// Fails if systemd or a directory cannot be read. An unparsable file is logged and treated as missing.
    fn observe(&self) -> impl Future<Output = Result<Observed, UnitsError>> + Send;

    /// Returns the history of each instance's data, if it has one. While the disk hangs, returns the previous result.
    ///
    /// This host knows the history on shared storage only once it has tried to start the instance.
    fn runner_histories(&self, _: Vec<NextUse>) -> impl Future<Output = BTreeMap<InstanceId, RunnerHistory>> + Send {
        async { BTreeMap::new() }
    }

    /// Returns whether a VM's runner appears to be in the store, without querying Nix.
    fn is_prepared(&self, unit: &VmUnit) -> bool;

    /// Realises a VM's runner and adds a GC root. This may involve a download; dropping the future cancels it.
    ///
    /// # Errors
    /// Fails if the path cannot be realised or is not a runner.
    fn prepare(&self, unit: &VmUnit) -> impl Future<Output = Result<(), UnitsError>> + Send;

    /// Takes the snapshot on which the one before an instance's change to this runner builds, if that shortens its
    /// downtime. Dropping the future ends only the wait.
    fn take_snapshot_base(&self, _: &InstanceId, _: &StorePath) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Applies one change and waits for it to complete. Idempotent.
    ///
    /// # Errors
    /// Fails with the variant for the failed step. A stop that returns `Ok` is confirmed: the unit has no processes.
    fn perform(&self, change: &UnitChange) -> impl Future<Output = Result<(), UnitsError>> + Send;

    /// Returns the current resource usage of a VM's unit.
    ///
    /// # Errors
    /// Fails if the usage cannot be measured.
    fn usage(&self, vm: &VmUnit) -> impl Future<Output = Result<Usage, UnitsError>> + Send;

    /// Connects to the serial console of a VM on this host.
    ///
    /// # Errors
    /// Fails if the VM has no console, or the console has reached its viewer limit.
    fn console(&self, instance: &InstanceId) -> impl Future<Output = Result<UnixStream, UnitsError>> + Send {
        let instance = instance.clone();
        async { Err(UnitsError::Console { instance, cause: io::ErrorKind::NotFound.into() }) }
    }

    /// Connects to a TCP port of a VM's guest.
    ///
    /// # Errors
    /// Fails if the guest's address is unknown or the guest does not respond.
    fn connect_port(&self, vm: &VmUnit, port: u16) -> impl Future<Output = Result<GuestStream, UnitsError>> + Send {
        async move { Ok(network::connect(vm, port).await?) }
    }

    /// Returns the endpoints of a guest on this host.
    fn guest_access(&self, _: &InstanceId) -> GuestAccess {
        GuestAccess::default()
    }

    /// Pauses or resumes a VM.
    ///
    /// # Errors
    /// Fails if systemd cannot be reached or the VM is not running.
    fn pause(&self, vm: &VmUnit, paused: bool) -> impl Future<Output = Result<(), UnitsError>> + Send {
        let _ = (vm, paused);
        async { Ok(()) }
    }

    /// Makes a VM that is about to start continue the restart count that the cluster knows for its placement.
    ///
    /// # Errors
    /// Fails if the count cannot be recorded.
    fn resume_restart_count(&self, _: &VmUnit, _restarts: u32) -> Result<(), UnitsError> {
        Ok(())
    }

    /// Kills a VM without recording a cause. With automatic failover, it is restarted whatever its restart policy.
    ///
    /// # Errors
    /// Fails if systemd cannot be reached.
    fn kill(&self, vm: &VmUnit) -> impl Future<Output = Result<(), UnitsError>> + Send {
        let _ = vm;
        async { Ok(()) }
    }

    /// Kills a VM and records why. Its restart policy then applies.
    ///
    /// # Errors
    /// The cause cannot be recorded, or systemd cannot be reached.
    fn kill_for(&self, vm: &VmUnit, _: ExitCause) -> impl Future<Output = Result<(), UnitsError>> + Send {
        self.kill(vm)
    }

    /// Kills a VM that is being stopped, without a restart. A later generation of the VM is left running.
    ///
    /// This only ends the wait for the guest. [`UnitChange::StopVm`] still completes and confirms the stop.
    ///
    /// # Errors
    /// Fails if the VM's file cannot be read or systemd cannot be reached.
    fn power_off(&self, vm: &VmUnit) -> impl Future<Output = Result<(), UnitsError>> + Send {
        self.kill(vm)
    }

    /// Returns whether the saved files staged for a guest's next start have this number. `None` means no files.
    fn has_files(&self, _: &InstanceId, _number: Option<u64>) -> bool {
        true
    }

    /// Stages saved files for a guest's next start, or removes them.
    ///
    /// # Errors
    /// Fails if the files cannot be written.
    fn stage_files(&self, _: &InstanceId, _: Option<&SavedFiles>) -> Result<(), UnitsError> {
        Ok(())
    }

    /// Lets VMs start only on the shared storage with this id at each mount point.
    ///
    /// # Errors
    /// Fails if that cannot be recorded.
    fn expect_storage(&self, _: &BTreeMap<String, Hash>) -> Result<(), UnitsError> {
        Ok(())
    }

    /// Lets this unit start with the last save of the guest that is running here, which the cluster may not have by then.
    ///
    /// # Errors
    /// Fails if that cannot be recorded.
    fn pass_on_files(&self, _: &VmUnit) -> Result<(), UnitsError> {
        Ok(())
    }

    /// Returns the files that a guest has saved on this host, if their number is greater than `_after`.
    fn saved_files(&self, _: &InstanceId, _after: u64) -> Option<SavedFiles> {
        None
    }

    /// Returns the instances that have a working directory or runtime files on this host.
    fn instances_with_files(&self) -> BTreeSet<InstanceId> {
        BTreeSet::new()
    }

    /// Returns whether this host may have saved files that are newer than those last passed to [`Self::stage_files`].
    fn has_unconfirmed_save(&self, _: &InstanceId) -> bool {
        false
    }

    /// Deletes everything except volumes from the working directory of an instance that has left this host.
    ///
    /// # Errors
    /// The cleanup unit cannot be started, or fails.
    fn purge(&self, _: &InstanceId) -> impl Future<Output = Result<(), UnitsError>> + Send {
        async { Ok(()) }
    }

    /// Deletes the runtime files of an instance that has left this host.
    ///
    /// # Errors
    /// A file cannot be deleted.
    fn forget(&self, _: &InstanceId) -> Result<(), UnitsError> {
        Ok(())
    }

    /// Returns the directories on this host that contain volumes.
    ///
    /// # Errors
    /// Fails if they cannot be read.
    fn directories(&self) -> impl Future<Output = Result<Vec<VolumeDirectory>, UnitsError>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Returns when a volume directory was last added or removed. This is a cheap approximation.
    fn directories_changed_at(&self) -> Option<SystemTime> {
        None
    }

    /// Measures the file system of a path, if it exists. Does not complete while the file system hangs.
    fn space(&self, _: PathBuf) -> impl Future<Output = Option<Space>> + Send {
        async { None }
    }

    /// Returns whether a runner has a tap that joins the host's default bridge.
    fn uses_default_bridge(&self, runner: &StorePath) -> bool {
        Taps::from_runner(&Runner::of(runner)).is_ok_and(|taps| taps.uses_default_bridge())
    }

    /// Starts the unit of a volume job that uses `target`, and waits until the job runs.
    ///
    /// # Errors
    /// The unit cannot be started.
    fn start_volume_job(
        &self,
        id: &str,
        _target: Option<TargetKind>,
    ) -> impl Future<Output = Result<(), UnitsError>> + Send {
        let unit = format!("volume job {id}");
        async { Err(UnitsError::VolumeUnit { unit, result: "unsupported".to_owned() }) }
    }

    /// Enables fetching runners from other hosts.
    fn set_peers(&self, _: Arc<dyn StorePeers>) {}

    /// Prefetches a runner into the store, where it is retained for a day.
    ///
    /// # Errors
    /// Fails if the runner cannot be realised.
    fn prefetch(&self, _: &StorePath) -> impl Future<Output = Result<(), NixError>> + Send {
        async { Ok(()) }
    }

    /// Protects the runners that this host should keep from garbage collection. Returns the runners that it lacks.
    ///
    /// # Errors
    /// Fails if the GC roots cannot be changed.
    fn keep_runners(&self, _: &ClusterRunners) -> impl Future<Output = Result<AbsentRunners, NixError>> + Send {
        async { Ok(AbsentRunners::new()) }
    }

    /// Protects exactly these runners from garbage collection for the sake of snapshots.
    ///
    /// # Errors
    /// Fails if the GC roots cannot be changed.
    fn keep_snapshot_runners(&self, _: &BTreeSet<StorePath>) -> impl Future<Output = Result<(), NixError>> + Send {
        async { Ok(()) }
    }

    /// Stores the hashes of the runners that a snapshot may come to need.
    ///
    /// # Errors
    /// Fails if they cannot be written.
    fn remember_runners(&self, _: BTreeSet<StorePath>) -> impl Future<Output = std::io::Result<()>> + Send {
        async { Ok(()) }
    }

    /// Returns the packages that differ between two runners.
    ///
    /// # Errors
    /// Fails if this host lacks one of them.
    fn compare_runners(
        &self,
        _before: &StorePath,
        _after: &StorePath,
    ) -> impl Future<Output = Result<Vec<String>, NixError>> + Send {
        async { Err(NixError::Absent) }
    }

    /// Streams the archives of paths in a runner's closure, for another host.
    ///
    /// # Errors
    /// Fails if this host does not have the runner.
    fn archives(&self, _: &StorePath, _: Vec<String>) -> Result<Archives, NixError> {
        Err(NixError::Absent)
    }

    /// Reboots this host, as `systemctl reboot` does.
    ///
    /// # Errors
    /// Fails if systemd cannot be reached or refuses.
    fn reboot(&self) -> impl Future<Output = Result<(), UnitsError>> + Send {
        async { Ok(()) }
    }

    /// Powers this host off.
    ///
    /// # Errors
    /// Fails if systemd cannot be reached or refuses.
    fn power_off_host(&self) -> impl Future<Output = Result<(), UnitsError>> + Send {
        async { Ok(()) }
    }

    /// Returns a counter that increases when a unit may have changed on its own.
    fn changes(&self) -> watch::Receiver<u64>;
}
