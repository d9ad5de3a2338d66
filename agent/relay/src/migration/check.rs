//! The source's examination of its running hypervisor, which is more exact than that of the runner's script.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use blixard_host::files::probe::{Condition, probe};
use blixard_host::guest::saved_files;
use blixard_host::guest_monitor::file_systems::PROBE_INTERVAL;
use blixard_host::hypervisor::drives;
use blixard_host::runner::Runner;
use blixard_host::runner::script::boot_files::BootFiles;
use blixard_host::runner::script::qemu::MIN_QEMU_VERSION;
use blixard_host::shared_storage::SharedStorage;
use blixard_host::shell::word;
use blixard_host::{relay, run_dir};
use blixard_model::migration::{Failure, Order};
use serde_json::json;

use super::qemu::{Info, cpu_features};
use super::wire::GuestProfile;
use super::{Migrator, RETRY_DELAY, failed, sanitise};

/// The time in which the agent learns of a failed disk.
const FAILED_DISK_TIMEOUT: Duration = PROBE_INTERVAL.saturating_add(Duration::from_secs(5));

impl Migrator {
    /// Returns the hypervisor's process and what its target must match, if the guest can migrate.
    pub(super) fn check(&self, order: &Order) -> Result<(i32, GuestProfile), Failure> {
        let unsupported = |why: String| Err(Failure::Unsupported(sanitise(&why)));
        if order.copy.is_some()
            && let Condition::Failed(cause) = probe(&self.directory(), 0)
        {
            // The agent is about to replace this migration with a restart, if the VM has automatic failover.
            let began = Instant::now();
            while self.has_order(order) && began.elapsed() < FAILED_DISK_TIMEOUT {
                self.mailbox.wait([], RETRY_DELAY);
            }
            return unsupported(format!("the file system of its volumes has failed: {cause}"));
        }
        // QEMU opens its images again by name at the switch. A failure that late puts the intact copy out of sync.
        let status =
            run_dir::read::<relay::ReplicationStatus>(&self.run_dir().relay_status(&self.instance)).map_err(failed)?;
        if let Some(damage) = status.and_then(|status| status.damage) {
            return unsupported(format!("its volumes are damaged: {damage}"));
        }
        let pid = self.qemu().ok_or_else(|| Failure::Error("the guest is not running".to_owned()))?;
        if self.run_dir().vm_awaits_mirror(&self.instance).exists() {
            return Err(Failure::Error("the guest has not started yet".to_owned()));
        }
        let Some(booted) = self.run_dir().vm_booted(&self.instance).read().map_err(failed)? else {
            return unsupported("an older release has started the guest\nhint: restart the VM once".to_owned());
        };
        let mut monitor = self.monitor(pid)?;
        if monitor.execute("query-version", &json!({})).map_err(failed)?["qemu"]["major"].as_u64()
            < Some(MIN_QEMU_VERSION)
        {
            return unsupported(format!("its QEMU is older than version {MIN_QEMU_VERSION}\nhint: update the VM"));
        }
        let info = Info::query(&mut monitor).map_err(failed)?;
        if let Some(blocker) = info.blocker() {
            return unsupported(format!("QEMU cannot migrate the guest: {blocker}"));
        }
        let storage = SharedStorage::of_runner(&Runner::of(&booted)).map_err(failed)?;
        let directory = self.directory();
        let follows = |image: &PathBuf| {
            let path = directory.join(image);
            let is_copied = order.copy.is_some() || path == directory.join(saved_files::DISK);
            (is_copied && path.parent() == Some(&directory))
                || storage.as_ref().is_some_and(|storage| path.starts_with(&storage.mount_point))
        };
        if let Some(image) = drives::writable_images(&mut monitor).map_err(failed)?.iter().find(|one| !follows(one)) {
            return unsupported(format!(
                "its disk {} would stay on this host\nhint: declare it in microvm.volumes, with a relative path",
                word(image)
            ));
        }
        let files: BootFiles = self.run_dir().vm_boot_files(&self.instance).read().map_err(failed)?.unwrap_or_default();
        let read_only = drives::read_only_images(&mut monitor).map_err(failed)?;
        if let Some(image) = read_only.iter().find(|image| files.is_replaced(image)) {
            return unsupported(format!(
                "its read-only disk {} has been replaced or removed since it started\nhint: restart the VM once",
                word(image)
            ));
        }
        Ok((pid, GuestProfile { booted, cpu: cpu_features(&mut monitor).map_err(failed)? }))
    }

    /// Returns the hypervisor's working directory.
    pub(super) fn directory(&self) -> PathBuf {
        self.settings().volumes.path(&self.instance.to_string())
    }
}
