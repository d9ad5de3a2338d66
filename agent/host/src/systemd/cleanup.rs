//! The files and devices that an instance leaves on this host.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use blixard_model::types::InstanceId;
use rustix::fs::OFlags;

use super::{Systemd, UnitsError, file_error};
use crate::fence::unsynced;
use crate::files::open_file;
use crate::guest::saved_files;
use crate::run_dir;

/// Prefix of the unit that deletes an instance's files, which belong to the VM user and are inaccessible to the agent.
const PURGE_PREFIX: &str = "blixard-purge@";
/// Prefix of the unit that removes an instance's taps and shares.
const REMOVE_DEVICES_PREFIX: &str = "blixard-remove-devices@";

/// How long one attempt to stop an instance waits for its writes to reach shared storage, and how often it looks.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl<N> Systemd<N> {
    /// Waits until this host's kernel holds none of a stopped instance's writes to shared storage.
    pub(super) async fn await_synced(&self, instance: &InstanceId) -> Result<(), UnitsError> {
        let synced = async {
            while !unsynced::is_synced(&self.run_dir, instance) {
                tokio::time::sleep(SYNC_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(SYNC_TIMEOUT, synced)
            .await
            .map_err(|_| UnitsError::Unsynced { instance: instance.clone() })
    }

    /// Removes the devices of a stopped instance, unless its own cleanup has. A failure is only logged, because the
    /// instance must be free to start elsewhere.
    pub(super) async fn remove_leftover_devices(&self, instance: &InstanceId) {
        if !self.run_dir.vm(instance).exists() || self.run_dir.vm_cleaned(instance).exists() {
            return;
        }
        if let Err(error) = self.run_oneshot(format!("{REMOVE_DEVICES_PREFIX}{instance}.service")).await {
            tracing::warn!(%instance, error = blixard_sys::error_chain(&error), "cannot remove the devices of a stopped VM");
        }
    }

    pub(super) fn find_instances_with_files(&self) -> BTreeSet<InstanceId> {
        self.run_dir.instance_files().map(|(owner, _)| owner).chain(self.volumes.instances()).collect()
    }

    /// The copy in the run directory is what the cluster last confirmed. A reboot removes it.
    pub(super) fn is_save_unconfirmed(&self, instance: &InstanceId) -> bool {
        let disk = self.volumes.path(&instance.to_string()).join(saved_files::DISK);
        let confirmed = saved_files::sequence_number(&self.run_dir.vm_files(instance)).unwrap_or_default();
        let is_unreadable =
            || open_file(&disk, OFlags::RDONLY).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied);
        saved_files::read(&disk, confirmed).is_some() || is_unreadable()
    }

    pub(super) async fn purge_work_dir(&self, instance: &InstanceId) -> Result<(), UnitsError> {
        if !self.volumes.has_leftovers(instance) {
            return Ok(());
        }
        self.run_oneshot(format!("{PURGE_PREFIX}{instance}.service")).await
    }

    async fn run_oneshot(&self, unit: String) -> Result<(), UnitsError> {
        match self.services.bus.job("StartUnit", &(&*unit, "replace")).await {
            Ok(result) if result == "done" => Ok(()),
            Ok(result) => Err(UnitsError::StartFailed { unit, result }),
            Err(source) => Err(UnitsError::Start { unit, source }),
        }
    }

    pub(super) fn remove_run_files(&self, instance: &InstanceId) -> Result<(), UnitsError> {
        let mut own = self.run_dir.instance_files().filter(|(owner, _)| owner == instance);
        own.try_for_each(|(_, path)| run_dir::remove(&path)).map_err(file_error(&instance.to_string()))
    }
}
