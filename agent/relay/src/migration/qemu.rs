//! QEMU's commands for a migration.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Duration;

use blixard_host::hypervisor::holds::{Hold, Holds};
use blixard_host::hypervisor::qmp::{Monitor, MonitorError};
use blixard_host::migration::MigrationProgress;
use serde_json::{Value, json};

use super::wire::CpuFeatures;

/// The name under which QEMU keeps its end of the stream.
const FD_NAME: &str = "blixard-migration";
/// The limit of the pause during the first passes over the memory. QEMU uses up whatever it is allowed, so with the VM's own
/// limit it would pause an idle guest to send pages that it has merely not reached yet.
const INITIAL_PAUSE_MS: u16 = 2;
const INITIAL_PASSES: u64 = 2;

/// The result of `query-migrate`.
pub struct Info(Value);

impl Info {
    /// # Errors
    /// The monitor does not respond.
    pub fn query(monitor: &mut Monitor) -> Result<Self, MonitorError> {
        monitor.execute("query-migrate", &json!({})).map(Self)
    }

    /// Returns whether this process has ever begun a migration, in either direction.
    pub fn has_begun(&self) -> bool {
        self.0["status"].as_str().is_some_and(|status| status != "none")
    }

    pub fn is_in_progress(&self) -> bool {
        self.has_begun() && !matches!(self.0["status"].as_str(), Some("completed" | "failed" | "cancelled"))
    }

    pub fn is_completed(&self) -> bool {
        self.0["status"] == "completed"
    }

    pub fn error(&self) -> Option<&str> {
        self.0["error-desc"].as_str()
    }

    /// Returns the first reason why QEMU would refuse to migrate.
    pub fn blocker(&self) -> Option<&str> {
        self.0["blocked-reasons"][0].as_str()
    }

    /// Returns the time from the pause of the guest until the end of the stream.
    pub fn downtime(&self) -> Duration {
        Duration::from_millis(self.0["downtime"].as_u64().unwrap_or(0))
    }

    pub fn progress(&self) -> Option<MigrationProgress> {
        let ram = &self.0["ram"];
        let throttle = self.0["cpu-throttle-percentage"].as_u64();
        Some(MigrationProgress {
            remaining_bytes: ram["remaining"].as_u64()?,
            total_bytes: ram["total"].as_u64()?,
            sent_bytes: ram["transferred"].as_u64()?,
            throttle_percent: throttle.and_then(|percent| percent.try_into().ok()).unwrap_or(0),
        })
    }
}

/// Returns QEMU's run state, such as `running`, `inmigrate` or `postmigrate`.
///
/// # Errors
/// The monitor does not respond.
pub fn run_state(monitor: &mut Monitor) -> Result<String, MonitorError> {
    Ok(monitor.execute("query-status", &json!({}))?["status"].as_str().unwrap_or_default().to_owned())
}

/// Returns the path of the first vCPU among QEMU's objects.
fn cpu_path(monitor: &mut Monitor) -> Result<Value, MonitorError> {
    Ok(monitor.execute("query-cpus-fast", &json!({}))?[0]["qom-path"].clone())
}

/// Returns the width of an x86 guest's physical addresses.
///
/// # Errors
/// The monitor does not respond or refuses.
pub fn address_bits(monitor: &mut Monitor) -> Result<Option<u64>, MonitorError> {
    let path = cpu_path(monitor)?;
    Ok(monitor.execute("qom-get", &json!({ "path": path, "property": "phys-bits" }))?.as_u64())
}

/// # Errors
/// The monitor does not respond.
pub fn cpu_features(monitor: &mut Monitor) -> Result<CpuFeatures, MonitorError> {
    let path = cpu_path(monitor)?;
    let words = match monitor.execute("qom-get", &json!({ "path": path, "property": "feature-words" })) {
        // Only x86 has this property.
        Err(MonitorError::Refused { .. }) => return Ok(CpuFeatures::new()),
        words => words?,
    };
    let word = |word: &Value| {
        let leaf = word["cpuid-input-eax"].as_u64()?;
        let subleaf = word["cpuid-input-ecx"].as_u64().unwrap_or(0);
        Some((format!("{leaf:#x}.{subleaf}:{}", word["cpuid-register"].as_str()?), word["features"].as_u64()?))
    };
    Ok(words.as_array().into_iter().flatten().filter_map(word).collect())
}

/// Starts sending the guest to `stream`.
///
/// # Errors
/// The monitor does not respond or refuses.
pub fn send(monitor: &mut Monitor, stream: OwnedFd, max_pause_ms: u16, bandwidth_mib: u32) -> Result<(), MonitorError> {
    let parameters = json!({ "downtime-limit": max_pause_ms.min(INITIAL_PAUSE_MS), "max-bandwidth": u64::from(bandwidth_mib) << 20 });
    monitor.execute("migrate-set-parameters", &parameters)?;
    begin(monitor, "migrate", "auto-converge", stream)
}

/// Returns the progress of [`send`], and allows the full pause once the first passes have not been enough.
///
/// # Errors
/// The monitor does not respond or refuses.
pub fn follow(monitor: &mut Monitor, max_pause_ms: u16) -> Result<Option<MigrationProgress>, MonitorError> {
    let info = Info::query(monitor)?;
    if info.is_in_progress() && info.0["ram"]["dirty-sync-count"].as_u64() > Some(INITIAL_PASSES) {
        monitor.execute("migrate-set-parameters", &json!({ "downtime-limit": max_pause_ms }))?;
    }
    Ok(info.progress())
}

/// Starts receiving a guest from `stream`. QEMU locks the images only when it resumes the guest.
///
/// # Errors
/// The monitor does not respond or refuses.
pub fn receive(monitor: &mut Monitor, stream: OwnedFd) -> Result<(), MonitorError> {
    begin(monitor, "migrate-incoming", "late-block-activate", stream)
}

#[expect(clippy::needless_pass_by_value, reason = "the stream ends only if QEMU has the last descriptor")]
fn begin(monitor: &mut Monitor, command: &str, capability: &str, stream: OwnedFd) -> Result<(), MonitorError> {
    let capabilities = json!({ "capabilities": [{ "capability": capability, "state": true }] });
    monitor.execute("migrate-set-capabilities", &capabilities)?;
    monitor.pass_fd(FD_NAME, stream.as_fd())?;
    monitor.execute(command, &json!({ "uri": format!("fd:{FD_NAME}") })).map(drop)
}

/// Lifts the hold of a migration. Returns whether the guest runs now, and then tells the switches where it is.
///
/// # Errors
/// The monitor does not respond, or QEMU cannot lock the images.
pub fn resume(holds: Holds<'_>, monitor: &mut Monitor) -> io::Result<bool> {
    if !holds.lift(Hold::Migration, monitor)? {
        return activate_disks(monitor).map(|()| false).map_err(io::Error::other);
    }
    // These are QEMU's defaults after a migration.
    let timing = json!({ "initial": 50, "max": 550, "rounds": 5, "step": 100 });
    monitor.execute("announce-self", &timing).map(|_| true).map_err(io::Error::other)
}

/// Locks the images of a guest that stays paused, as `cont` would. They cannot be mirrored or backed up before that.
///
/// # Errors
/// The monitor does not respond, or QEMU cannot lock the images.
pub fn activate_disks(monitor: &mut Monitor) -> Result<(), MonitorError> {
    monitor.execute("blockdev-set-active", &json!({ "active": true })).map(drop)
}
