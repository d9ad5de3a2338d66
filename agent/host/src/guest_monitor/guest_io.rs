//! Counts and limits a guest's disk IO in QEMU. Unlike the cgroup's IO controller, that works on every file system.

use blixard_model::manifest::DiskLimits;
use blixard_model::types::InstanceId;
use blixard_model::unit::DiskIo;
use blixard_sys::boot_time;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::printable_error;
use crate::hypervisor::qmp::{Monitor, MonitorError, all};
use crate::run_dir::RunDir;

/// The throttle group of all writable disks, which makes them share the limits.
const GROUP: &str = "blixard";

/// What the guest monitor has last read from a guest's QEMU.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IoRecord {
    /// The time of the reading, in nanoseconds since the host's boot.
    pub at_ns: u64,
    pub counters: DiskIo,
    /// Why QEMU does not enforce the declared limits, as printable text.
    pub limit_error: Option<String>,
}

impl IoRecord {
    pub fn read(run_dir: &RunDir, instance: &InstanceId) -> Option<Self> {
        run_dir.vm_disk_io(instance).read().ok().flatten()
    }
}

/// Returns the IO of all disks in a response to `query-blockstats`.
pub(super) fn counters(statistics: &Value) -> DiskIo {
    let of_device = |device: &Value| {
        let value = |counter: &str| device["stats"][counter].as_u64().unwrap_or_default();
        DiskIo {
            read_bytes: value("rd_bytes"),
            written_bytes: value("wr_bytes"),
            operations: value("rd_operations").saturating_add(value("wr_operations")),
        }
    };
    all(statistics).map(of_device).sum()
}

/// Keeps the limits in QEMU equal to the declared ones.
#[derive(Default)]
pub(super) struct Limiter {
    /// The limits that QEMU is known to enforce.
    enforced: Option<DiskLimits>,
    refusal: Option<String>,
}

impl Limiter {
    pub fn apply(&mut self, monitor: &mut Monitor, limits: DiskLimits) -> Result<(), MonitorError> {
        if self.enforced == Some(limits) {
            return Ok(());
        }
        let result = set_limits(monitor, limits);
        self.enforced = result.is_ok().then_some(limits);
        match &result {
            Ok(()) => self.refusal = None,
            Err(error @ MonitorError::Refused { .. }) => self.refusal = Some(printable_error(&error.to_string())),
            Err(MonitorError::Unreachable { .. }) => {}
        }
        result
    }

    pub fn io_record(&self, counters: DiskIo) -> IoRecord {
        IoRecord { at_ns: boot_time::now().0, counters, limit_error: self.refusal.clone() }
    }
}

/// Sets the limits of all writable disks. Without `limits`, it keeps those that the runner has set itself.
fn set_limits(monitor: &mut Monitor, limits: DiskLimits) -> Result<(), MonitorError> {
    let disks = monitor.execute("query-block", &json!({}))?;
    for arguments in throttle_commands(&disks, limits) {
        monitor.execute("block_set_io_throttle", &arguments)?;
    }
    Ok(())
}

/// Returns the arguments of each `block_set_io_throttle` that the disks from `query-block` need.
fn throttle_commands(disks: &Value, limits: DiskLimits) -> Vec<Value> {
    // QEMU takes 0 for no limit, and accepts at most 10^15.
    let bps = limits.bandwidth_mib.map_or(0, |mib| (u64::from(mib.get()) << 20).min(10_u64.pow(15)));
    let iops = limits.iops.map_or(0, std::num::NonZeroU32::get);
    let needs_change = |disk: &&Value| {
        let inserted = &disk["inserted"];
        let is_in_group = inserted["group"] == GROUP;
        let is_current = is_in_group && inserted["bps"] == bps && inserted["iops"] == iops;
        // QEMU stops the whole guest while it writes firmware variables.
        let is_firmware = disk["device"].as_str().is_some_and(|name| name.starts_with("pflash"));
        inserted["ro"] == false && !is_firmware && if limits.is_unlimited() { is_in_group } else { !is_current }
    };
    let command = |disk: &Value| {
        let mut arguments = json!({
            "group": GROUP, "bps": bps, "bps_rd": 0, "bps_wr": 0, "iops": iops, "iops_rd": 0, "iops_wr": 0,
        });
        // A disk that was added with -blockdev has no drive name.
        match disk["device"].as_str().filter(|name| !name.is_empty()) {
            Some(name) => arguments["device"] = name.into(),
            None => arguments["id"] = disk["qdev"].clone(),
        }
        arguments
    };
    all(disks).filter(needs_change).map(command).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writable_disks_with_other_limits_are_changed() {
        let disks = json!([
            { "device": "store", "inserted": { "ro": true, "bps": 0, "iops": 0 } },
            { "device": "current", "inserted": { "ro": false, "group": GROUP, "bps": 2 << 20, "iops": 0 } },
            { "device": "outdated", "inserted": { "ro": false, "group": GROUP, "bps": 2 << 20, "iops": 9 } },
            { "device": "", "qdev": "of-runner", "inserted": { "ro": false, "group": "own", "bps": 7, "iops": 0 } },
            { "device": "pflash1", "inserted": { "ro": false, "bps": 0, "iops": 0 } },
            { "device": "empty-drive" },
        ]);
        let changed = |limits| {
            let summary = |command: &Value| json!([command["device"], command["id"], command["bps"], command["iops"]]);
            throttle_commands(&disks, limits).iter().map(summary).collect::<Value>()
        };
        let limited = DiskLimits { bandwidth_mib: 2.try_into().ok(), iops: None };
        assert_eq!(changed(limited), json!([["outdated", null, 2 << 20, 0], [null, "of-runner", 2 << 20, 0]]));
        assert_eq!(changed(DiskLimits::default()), json!([["current", null, 0, 0], ["outdated", null, 0, 0]]));
    }
}
