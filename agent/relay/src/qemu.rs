//! Finds an instance's hypervisor, and makes QEMU mirror its disks to the relay.
//!
//! The jobs copy nothing that is already on the disks: they only pass each new write on, and complete it once the relay
//! has acknowledged it. They are added through the monitor, so runners need no change.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{io, thread};

use blixard_host::fence::processes_of;
use blixard_host::hypervisor::ControlSocket;
use blixard_host::hypervisor::drives::{self, Drive};
use blixard_host::hypervisor::qmp::{Monitor, MonitorError};
use blixard_host::runner::script::qemu::MIN_QEMU_VERSION;
use blixard_host::shell::word;
use blixard_host::volumes::VolumeDir;
use blixard_model::types::InstanceId;
use rustix::process::Pid;
use serde_json::{Value, json};

use crate::migration::qemu::{Info, activate_disks, run_state};

/// The relay's NBD socket, relative to the VM's working directory, which is also QEMU's.
pub const NBD_SOCKET: &str = ".relay.sock";
/// Prefix of the relay's jobs and block nodes.
const NAME_PREFIX: &str = "blixard-mirror-";
/// Until a reconnect, QEMU holds writes for this many seconds. After that it would complete them without the relay.
const RECONNECT_DELAY_SECONDS: u32 = u32::MAX;
/// Maximum number of granules of a disk below 2 TiB. Each of a job's bitmaps then takes at most 4 MiB of QEMU's memory.
const MAX_GRANULES: u64 = 1 << 25;
/// The size of a job's buffer, as with QEMU's defaults. QEMU touches each granule of it, although the job copies nothing.
const BUFFER_GRANULES: u64 = 256;
const MONITOR_TIMEOUT: Duration = Duration::from_secs(30);
const JOB_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What runs in an instance's unit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Activity {
    Idle,
    /// A process with a QMP socket, and its pid.
    Qemu(i32),
    /// Another hypervisor, the launcher, or a script.
    Other,
}

#[derive(Debug, thiserror::Error)]
pub enum MirrorError {
    #[error("cannot reach QEMU's monitor")]
    Unreachable(#[source] io::Error),
    #[error(transparent)]
    Monitor(#[from] MonitorError),
    #[error("QEMU's mirror jobs did not settle within {} s", MONITOR_TIMEOUT.as_secs())]
    Timeout,
    #[error(
        "cannot mirror the guest's writes: its hypervisor is not QEMU {MIN_QEMU_VERSION} or newer\nhint: update the VM"
    )]
    Version,
    #[error("cannot mirror the guest's writes: {} is not a raw image of whole sectors\nhint: convert it to raw", word(.0))]
    NotRaw(String),
    #[error("cannot mirror the guest's writes: {} is not a known volume\nhint: declare it in microvm.volumes", word(.0))]
    Unknown(String),
    #[error(
        "cannot mirror the guest's writes: {} changes, but is not a block device of the guest\n\
         hint: attach it as one, or keep it elsewhere, and restart the VM", word(.0)
    )]
    NotADisk(String),
}

impl MirrorError {
    /// Returns whether this run of the hypervisor can never be mirrored.
    pub const fn is_permanent(&self) -> bool {
        matches!(self, Self::Version | Self::NotRaw(_) | Self::Unknown(_) | Self::NotADisk(_))
    }
}

/// The hypervisors of this host. Except for `activity`, the methods block while the relay serves [`NBD_SOCKET`].
pub trait Hypervisors: Send + Sync {
    fn activity(&self, instance: &InstanceId) -> Activity;

    /// Connects to the monitor of the process `pid`.
    ///
    /// # Errors
    /// The process has exited, or does not respond.
    fn monitor(&self, instance: &InstanceId, pid: i32) -> Result<Monitor, MirrorError>;

    /// Mirrors those of the `images`, given by name and size, that the process `pid` can write. Returns their names.
    ///
    /// # Errors
    /// See [`MirrorError`]. Some images may be mirrored nevertheless.
    fn attach(&self, instance: &InstanceId, pid: i32, images: &[(String, u64)]) -> Result<Vec<String>, MirrorError>;

    /// Returns the number of jobs that pass every write on.
    ///
    /// # Errors
    /// The monitor does not respond.
    fn count_mirrors(&self, instance: &InstanceId, pid: i32) -> Result<usize, MirrorError> {
        count_mirrors(&mut self.monitor(instance, pid)?)
    }

    /// Removes all mirrors.
    ///
    /// # Errors
    /// The monitor does not respond.
    fn detach(&self, instance: &InstanceId, pid: i32) -> Result<(), MirrorError> {
        detach(&mut self.monitor(instance, pid)?)
    }
}

/// The hypervisors in this host's units, whose working directories are in the given directory.
pub struct UnitHypervisors(pub VolumeDir);

impl UnitHypervisors {
    fn directory(&self, instance: &InstanceId) -> PathBuf {
        self.0.path(&instance.to_string())
    }

    fn socket(&self, instance: &InstanceId, pid: Pid) -> Option<ControlSocket> {
        ControlSocket::find(&[pid], "qemu", &self.directory(instance))
    }
}

impl Hypervisors for UnitHypervisors {
    fn monitor(&self, instance: &InstanceId, pid: i32) -> Result<Monitor, MirrorError> {
        let socket = Pid::from_raw(pid).and_then(|pid| self.socket(instance, pid));
        let socket = socket.ok_or_else(|| io::Error::other("the process has exited"));
        let monitor = socket.and_then(|socket| socket.monitor(MONITOR_TIMEOUT)).map_err(MirrorError::Unreachable)?;
        if !monitor.is_served_by(&processes_of(instance)) {
            return Err(MirrorError::Unreachable(io::Error::other("its socket belongs to a process outside the VM")));
        }
        Ok(monitor)
    }

    fn activity(&self, instance: &InstanceId) -> Activity {
        let processes = processes_of(instance);
        match processes
            .iter()
            .filter(|pid| self.socket(instance, **pid).is_some())
            .map(|pid| pid.as_raw_nonzero())
            .min()
        {
            Some(pid) => Activity::Qemu(pid.get()),
            None if processes.is_empty() => Activity::Idle,
            None => Activity::Other,
        }
    }

    fn attach(&self, instance: &InstanceId, pid: i32, images: &[(String, u64)]) -> Result<Vec<String>, MirrorError> {
        attach(&mut self.monitor(instance, pid)?, &self.directory(instance), images)
    }
}

/// See [`Hypervisors::attach`]. `directory` is QEMU's working directory.
///
/// # Errors
/// See [`MirrorError`].
pub fn attach(monitor: &mut Monitor, directory: &Path, images: &[(String, u64)]) -> Result<Vec<String>, MirrorError> {
    if monitor.execute("query-version", &json!({}))?["qemu"]["major"].as_u64() < Some(MIN_QEMU_VERSION) {
        return Err(MirrorError::Version);
    }

    // QEMU may be loading a saved state, which must finish first.
    wait_until(|| Ok(!Info::query(monitor)?.is_in_progress()))?;
    // Block nodes are inactive until a guest that QEMU loads is resumed.
    let is_inactive = matches!(run_state(monitor)?.as_str(), "inmigrate" | "paused");
    if is_inactive {
        activate_disks(monitor)?;
    }
    detach(monitor)?;

    let mut drives = drives::list(monitor, directory)?;
    drives.retain(|drive| !drive.is_read_only && !VolumeDir::is_runtime_disk(&drive.image));
    for Drive { image, format, bytes, .. } in &drives {
        match images.iter().find(|(name, _)| name == image) {
            None => return Err(MirrorError::Unknown(image.clone())),
            Some((_, size)) if format != "raw" || size != bytes => return Err(MirrorError::NotRaw(image.clone())),
            Some(_) => {}
        }
    }

    for (number, drive) in drives.iter().enumerate() {
        let name = format!("{NAME_PREFIX}{number}");
        let target = json!({
            "driver": "nbd", "node-name": name, "server": { "type": "unix", "path": NBD_SOCKET }, "export": drive.image,
            "reconnect-delay": RECONNECT_DELAY_SECONDS, "discard": "unmap",
        });
        monitor.execute("blockdev-add", &target)?;
        if is_inactive {
            monitor.execute("blockdev-set-active", &json!({ "node-name": name, "active": true }))?;
        }
        let granule_bytes = granule_bytes(drive.bytes);
        let job = json!({
            "job-id": name, "device": drive.device, "target": name, "sync": "none", "copy-mode": "write-blocking",
            "auto-dismiss": false, "granularity": granule_bytes, "buf-size": BUFFER_GRANULES * granule_bytes,
        });
        monitor.execute("blockdev-mirror", &job)?;
    }

    wait_until(|| Ok(count_mirrors(monitor)? == drives.len()))?;
    Ok(drives.into_iter().map(|drive| drive.image).collect())
}

/// Returns the granularity of the job for a disk of this size.
///
/// A write waits until the relay has acknowledged all earlier writes to its granule. With QEMU's default of 64 KiB,
/// sequential writes of 4 KiB would take one round trip each.
fn granule_bytes(disk_bytes: u64) -> u64 {
    disk_bytes.div_ceil(MAX_GRANULES).next_power_of_two().clamp(4 << 10, 64 << 10)
}

/// See [`Hypervisors::count_mirrors`].
fn count_mirrors(monitor: &mut Monitor) -> Result<usize, MirrorError> {
    let is_active = |job: &&Value| job["actively-synced"] == true && job["io-status"] == "ok";
    let is_ready = |job: &&Value| job["status"] == "ready" || job["status"] == "standby";
    Ok(own(monitor, "query-block-jobs", "device")?.iter().filter(is_active).filter(is_ready).count())
}

/// See [`Hypervisors::detach`].
fn detach(monitor: &mut Monitor) -> Result<(), MirrorError> {
    wait_until(|| {
        let jobs = own(monitor, "query-jobs", "id")?;
        for job in &jobs {
            let command = if job["status"] == "concluded" { "job-dismiss" } else { "job-cancel" };
            match monitor.execute(command, &json!({ "id": job["id"] })) {
                // A job that is ending refuses to be cancelled.
                Ok(_) | Err(MonitorError::Refused { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(jobs.is_empty())
    })?;
    for node in own(monitor, "query-named-block-nodes", "node-name")? {
        monitor.execute("blockdev-del", &json!({ "node-name": node["node-name"] }))?;
    }
    Ok(())
}

/// Returns the entries of a list whose field `key` has a name of the relay.
fn own(monitor: &mut Monitor, query: &str, key: &str) -> Result<Vec<Value>, MonitorError> {
    let Value::Array(mut entries) = monitor.execute(query, &json!({}))? else { return Ok(Vec::new()) };
    entries.retain(|entry| entry[key].as_str().is_some_and(|name| name.starts_with(NAME_PREFIX)));
    Ok(entries)
}

fn wait_until(mut is_done: impl FnMut() -> Result<bool, MirrorError>) -> Result<(), MirrorError> {
    let began = Instant::now();
    while !is_done()? {
        if began.elapsed() > MONITOR_TIMEOUT {
            return Err(MirrorError::Timeout);
        }
        thread::sleep(JOB_POLL_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_granule_is_one_page_unless_its_bitmaps_would_be_large() {
        let disks = [0, 128 << 30, (128 << 30) + 1, 500 << 30, 2 << 40, 1 << 50];
        assert_eq!(disks.map(|bytes| granule_bytes(bytes) >> 10), [4, 4, 8, 16, 64, 64]);
    }
}
