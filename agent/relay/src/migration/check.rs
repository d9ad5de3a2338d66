//! The source's examination of its running hypervisor, which is more exact than that of the runner's script.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use blixard_host::files::probe::{Condition, probe};
use blixard_host::guest::saved_files;
use blixard_host::guest_monitor::file_systems::PROBE_INTERVAL;
use blixard_host::hypervisor::drives;
use blixard_host::hypervisor::qmp::Monitor;
use blixard_host::runner::Runner;
use blixard_host::runner::script::boot_files::BootFiles;
use blixard_host::runner::script::qemu::MIN_QEMU_VERSION;
use blixard_host::shared_storage::SharedStorage;
use blixard_host::shell::word;
use blixard_host::{relay, run_dir};
use blixard_model::migration::{MigrationFailure, MigrationOrder};
use serde_json::json;

use super::qemu::{Info, cpu_features};
use super::wire::GuestProfile;
use super::{Migrator, RETRY_DELAY, failed, sanitise};

/// The time in which the agent learns of a failed disk.
const FAILED_DISK_TIMEOUT: Duration = PROBE_INTERVAL.saturating_add(Duration::from_secs(5));

impl Migrator {
    /// Returns the hypervisor's process and what its target must match, if the guest can migrate.
    pub(super) fn check(&self, order: &MigrationOrder) -> Result<(i32, GuestProfile), MigrationFailure> {
        self.check_not_shutting_down()?;
        self.check_volumes(order)?;

        let pid = self.qemu().ok_or_else(|| MigrationFailure::Error("the guest is not running".to_owned()))?;
        if self.run_dir().vm_awaits_mirror(&self.instance).exists() {
            return Err(MigrationFailure::Error("the guest has not started yet".to_owned()));
        }
        let Some(booted) = self.run_dir().vm_booted(&self.instance).read().map_err(failed)? else {
            return Err(unsupported("the runner that the guest has booted is not recorded\nhint: restart the VM once"));
        };

        let mut monitor = self.monitor(pid)?;
        check_qemu(&mut monitor)?;
        self.check_writable_disks(order, &Runner::of(&booted), &mut monitor)?;
        self.check_read_only_disks(&mut monitor)?;

        let cpu = cpu_features(&mut monitor).map_err(failed)?;
        Ok((pid, GuestProfile { booted, cpu }))
    }

    /// Checks that the host's shutdown has not asked the guest to shut down. It would power off on the target, where its
    /// restart policy might keep it down.
    pub(super) fn check_not_shutting_down(&self) -> Result<(), MigrationFailure> {
        if self.run_dir().vm_stops_with_host(&self.instance).exists() {
            return Err(MigrationFailure::Error("the guest is shutting down with its host".to_owned()));
        }
        Ok(())
    }

    /// Checks that the volumes are not damaged, and that their file system works if they are copied.
    fn check_volumes(&self, order: &MigrationOrder) -> Result<(), MigrationFailure> {
        if order.copy.is_some()
            && let Condition::Failed(cause) = probe(&self.directory(), 0)
        {
            // If the VM has automatic failover, the agent is about to replace this migration with a restart. Give it
            // time to do so before the failure is reported.
            let began = Instant::now();
            while self.has_order(order) && began.elapsed() < FAILED_DISK_TIMEOUT {
                self.mailbox.wait([], RETRY_DELAY);
            }
            return Err(unsupported(&format!("the file system of its volumes has failed: {cause}")));
        }

        // QEMU opens its images again by name at the switch. A failure that late puts the intact copy out of sync.
        let status =
            run_dir::read::<relay::ReplicationStatus>(&self.run_dir().relay_status(&self.instance)).map_err(failed)?;
        if let Some(damage) = status.and_then(|status| status.damage) {
            return Err(unsupported(&format!("its volumes are damaged: {damage}")));
        }
        Ok(())
    }

    /// Checks that every writable disk follows the guest, either as a copy or on shared storage.
    fn check_writable_disks(
        &self,
        order: &MigrationOrder,
        runner: &Runner,
        monitor: &mut Monitor,
    ) -> Result<(), MigrationFailure> {
        let storage = SharedStorage::of_runner(runner).map_err(failed)?;
        let directory = self.directory();

        for image in drives::writable_images(monitor).map_err(failed)? {
            let path = directory.join(&image);
            let is_in_directory = path.parent() == Some(&directory);
            let is_copied = is_in_directory && (order.copy.is_some() || path == directory.join(saved_files::DISK));
            let is_shared = storage.as_ref().is_some_and(|storage| path.starts_with(&storage.mount_point));
            if !is_copied && !is_shared {
                return Err(unsupported(&format!(
                    "its disk {} would stay on this host\nhint: declare it in microvm.volumes, with a relative path",
                    word(&image)
                )));
            }
        }
        Ok(())
    }

    /// Checks that every read-only disk is still the file with which the guest has started.
    fn check_read_only_disks(&self, monitor: &mut Monitor) -> Result<(), MigrationFailure> {
        let files: BootFiles = self.run_dir().vm_boot_files(&self.instance).read().map_err(failed)?.unwrap_or_default();
        let read_only = drives::read_only_images(monitor).map_err(failed)?;
        if let Some(image) = read_only.iter().find(|image| files.is_replaced(image)) {
            return Err(unsupported(&format!(
                "its read-only disk {} has been replaced or removed since it started\nhint: restart the VM once",
                word(image)
            )));
        }
        Ok(())
    }

    /// Returns the hypervisor's working directory.
    pub(super) fn directory(&self) -> PathBuf {
        self.settings().volumes.path(&self.instance.to_string())
    }
}

/// Checks that QEMU is recent enough, and reports nothing that blocks a migration.
fn check_qemu(monitor: &mut Monitor) -> Result<(), MigrationFailure> {
    let version = monitor.execute("query-version", &json!({})).map_err(failed)?;
    if version["qemu"]["major"].as_u64() < Some(MIN_QEMU_VERSION) {
        return Err(unsupported(&format!("its QEMU is older than version {MIN_QEMU_VERSION}\nhint: update the VM")));
    }

    let info = Info::query(monitor).map_err(failed)?;
    if let Some(blocker) = info.blocker() {
        return Err(unsupported(&format!("QEMU cannot migrate the guest: {blocker}")));
    }
    Ok(())
}

fn unsupported(why: &str) -> MigrationFailure {
    MigrationFailure::Unsupported(sanitise(why))
}
