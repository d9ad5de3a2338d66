//! The interface of reconcile to a host: see its units, change one, hear that one has changed.

use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::SystemTime;

use blixard_core::command::{Directory, SavedFiles};
use blixard_core::reconcile::UnitChange;
use blixard_core::types::{ExitCause, InstanceId, StorePath};
use blixard_core::unit::{GuestWays, Observed, Usage, VmUnit};
use tokio::net::UnixStream;
use tokio::sync::watch;

use super::UnitsError;
use crate::guest::exec::Way;
use crate::guest::network;
use crate::nix::{Archives, NixError, Others};

/// The units of one host.
pub trait Units: Send + Sync + 'static {
    /// Every instance and task that has a loaded unit, a file or a GC root on this node.
    ///
    /// # Errors
    /// Systemd or a directory can't be read. One file that can't be understood counts as missing, and is logged.
    fn observe(&self) -> impl Future<Output = Result<Observed, UnitsError>> + Send;

    /// Whether a VM's runner is in the store, as far as a look at it shows.
    fn is_prepared(&self, unit: &VmUnit) -> bool;

    /// Brings a VM's runner into the store, and roots it. May take as long as a download; dropping the future gives it
    /// up.
    ///
    /// # Errors
    /// The path can't be had, or isn't a runner.
    fn prepare(&self, unit: &VmUnit) -> impl Future<Output = Result<(), UnitsError>> + Send;

    /// Makes one change, and waits until it is made. Making it again changes nothing more.
    ///
    /// # Errors
    /// A variant for each attempt that can fail. A stop that returns Ok is confirmed: nothing of the unit runs.
    fn perform(&self, change: &UnitChange) -> impl Future<Output = Result<(), UnitsError>> + Send;

    /// Resources that a VM's unit uses now.
    ///
    /// # Errors
    /// Systemd can't be asked.
    fn usage(&self, vm: &VmUnit) -> impl Future<Output = Result<Usage, UnitsError>> + Send;

    /// The serial console of a VM that runs here.
    ///
    /// # Errors
    /// It has none.
    fn console(&self, instance: &InstanceId) -> impl Future<Output = Result<UnixStream, UnitsError>> + Send {
        let instance = instance.clone();
        async { Err(UnitsError::Console { instance, cause: io::ErrorKind::NotFound.into() }) }
    }

    /// A TCP port of a VM's guest.
    ///
    /// # Errors
    /// Its address isn't known, or it doesn't answer there.
    fn port(&self, vm: &VmUnit, port: u16) -> impl Future<Output = Result<Way, UnitsError>> + Send {
        network::connect(vm, port)
    }

    /// The ways to the guest of a VM that runs here.
    fn ways(&self, _: &InstanceId) -> GuestWays {
        GuestWays::default()
    }

    /// Pauses or resumes a VM.
    ///
    /// # Errors
    /// Systemd can't be asked, or the VM doesn't run.
    fn pause(&self, vm: &VmUnit, paused: bool) -> impl Future<Output = Result<(), UnitsError>> + Send {
        let _ = (vm, paused);
        async { Ok(()) }
    }

    /// Kills a VM whose guest doesn't live any more. Its unit starts it again.
    ///
    /// # Errors
    /// Systemd can't be asked.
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

    /// Whether the saved files with this number are here for the next start of a guest, or none are.
    fn has_files(&self, _: &InstanceId, _number: Option<u64>) -> bool {
        true
    }

    /// Has saved files ready for the next start of a guest, or none.
    ///
    /// # Errors
    /// They can't be written.
    fn give_files(&self, _: &InstanceId, _: Option<&SavedFiles>) -> Result<(), UnitsError> {
        Ok(())
    }

    /// The files that a guest has saved here, if they are newer than this number.
    fn saved_files(&self, _: &InstanceId, _after: u64) -> Option<SavedFiles> {
        None
    }

    /// Returns the instances that have a working directory or runtime files on this host.
    fn instances_with_files(&self) -> BTreeSet<InstanceId> {
        BTreeSet::new()
    }

    /// Returns whether this host may hold saved files of a guest that are newer than the last ones given to [`Self::give_files`].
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

    /// The directories of this host that have volumes.
    ///
    /// # Errors
    /// They can't be read.
    fn directories(&self) -> impl Future<Output = Result<Vec<Directory>, UnitsError>> + Send {
        async { Ok(Vec::new()) }
    }

    /// The time at which such a directory was last added or removed, as far as a quick look shows.
    fn directories_changed_at(&self) -> Option<SystemTime> {
        None
    }

    /// Lets runners come from other hosts from now on.
    fn meet(&self, _: Arc<dyn Others>) {}

    /// Brings a runner into the store before it is needed. It stays for a day.
    ///
    /// # Errors
    /// It can't be had.
    fn bring(&self, _: &StorePath) -> impl Future<Output = Result<(), NixError>> + Send {
        async { Ok(()) }
    }

    /// The archives of some store paths that a runner needs, for another host.
    ///
    /// # Errors
    /// They aren't here.
    fn archives(&self, _: &StorePath, _: Vec<String>) -> Result<Archives, NixError> {
        Err(NixError::Absent)
    }

    /// Reboots this host, as `systemctl reboot` does.
    ///
    /// # Errors
    /// Systemd can't be asked, or refuses.
    fn reboot(&self) -> impl Future<Output = Result<(), UnitsError>> + Send {
        async { Ok(()) }
    }

    /// A counter that goes up when one of the units may have changed by itself.
    fn changes(&self) -> watch::Receiver<u64>;
}
