//! Point-in-time snapshots of a running VM's disks.
//!
//! Before the guest overwrites a block, QEMU copies it to an overlay file next to the volumes, and exports the overlay
//! over NBD. A slow or failing reader therefore does not affect the guest. A [`OverlayPriority`] says what happens if the
//! overlay cannot be written.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use serde::Deserialize;
use serde_json::{Value, json};

use super::bitmaps::{CHANGES, TrackingBitmaps, copy_actions, dirty_pieces};
use super::exported_disk::ExportedDisk;
use crate::fence::wait_while_suspended;
use crate::files::anonymous_file;
use crate::hypervisor::drives::{self, Drive};
use crate::hypervisor::holds::{Hold, Holds};
use crate::hypervisor::nbd::{Allocation, NbdExport};
use crate::hypervisor::qmp::{Monitor, MonitorError, all, connect};
use crate::run_dir::{RUN_DIR, RunDir};

/// Prefix of the QEMU jobs and block nodes that a backup creates.
const NAME_PREFIX: &str = "blixard-backup-";
/// Prefix of the filters that preserve blocks. QEMU removes each with its job.
const FILTER_PREFIX: &str = "blixard-filter-";
/// Prefix of the block nodes that read a snapshot through its filter, which knows whether it is broken.
const ACCESS_PREFIX: &str = "blixard-access-";
/// The first version whose backup job has `on-cbw-error`.
pub(crate) const BREAKS_SNAPSHOTS_SINCE: (u64, u64) = (10, 1);
/// The NBD socket, relative to the VM's working directory, which is also QEMU's.
pub(super) const NBD_SOCKET: &str = "backup.sock";
/// The id of the first fd set passed to QEMU.
const FIRST_FDSET: usize = 7420;
const MIN_JOB_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_JOB_POLL_INTERVAL: Duration = Duration::from_millis(100);
const JOB_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum QemuSnapshotError {
    #[error(transparent)]
    Monitor(#[from] MonitorError),
    #[error("cannot parse the response from QEMU")]
    Response(#[from] serde_json::Error),
    #[error("cannot create a temporary file next to the volumes")]
    Overlay(#[source] io::Error),
    #[error("QEMU cannot preserve the blocks that the guest overwrites: {0}")]
    Save(String),
    #[error("a volume is not a raw image\nhint: use a snapshot")]
    NotRaw,
    #[error(
        "its QEMU is older than 10.1, and would pause the guest if the disk filled up\nhint: update the VM, or use a \
         snapshot"
    )]
    OldQemu,
    #[error("a block job of QEMU did not end within {} s", JOB_TIMEOUT.as_secs())]
    Timeout,
    #[error("cannot read the disk from QEMU\nhint: check whether the VM has exited, or was suspended")]
    Read(#[source] io::Error),
}

/// What continues to work if the overlay cannot be written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OverlayPriority {
    /// The guest is paused until the snapshot is dropped.
    Snapshot,
    /// All further reads of the snapshot fail.
    Guest,
}

#[derive(Deserialize)]
struct Job {
    id: String,
    status: String,
    error: Option<String>,
}

/// A snapshot of one VM's disks. Dropping it removes the snapshot from QEMU.
#[derive(Debug)]
pub struct QemuSnapshot {
    /// The VM's working directory, with its images.
    directory: PathBuf,
    /// The QMP socket, relative to `directory`.
    socket: String,
    /// The export name of each attached disk, by image name.
    exports: BTreeMap<String, String>,
    /// Whether QEMU may have anything to remove.
    is_in_qemu: bool,
}

impl QemuSnapshot {
    fn new(directory: &Path, socket: &str) -> Self {
        Self { directory: directory.to_owned(), socket: socket.to_owned(), exports: BTreeMap::new(), is_in_qemu: false }
    }

    /// Removes the snapshot of a killed process from QEMU, where it would slow the guest down and grow without limit.
    ///
    /// # Errors
    /// QEMU does not respond or refuses.
    pub fn remove_leftovers(directory: &Path, socket: &str) -> Result<(), QemuSnapshotError> {
        Self::new(directory, socket).clear()
    }

    /// Returns whether all writable disks in `directory` are raw images, which a snapshot needs.
    ///
    /// # Errors
    /// QEMU does not respond or refuses.
    pub fn is_possible(directory: &Path, socket: &str) -> Result<bool, QemuSnapshotError> {
        let attached = drives::list(&mut Monitor::connect(directory, socket)?, directory)?;
        Ok(attached.iter().all(|drive| drive.is_read_only || drive.file_node.is_some() && drive.format == "raw"))
    }

    /// Takes a snapshot of `images`. Writes to other disks cost no time or space.
    ///
    /// # Errors
    /// Fails if QEMU cannot take the snapshot. The VM keeps running.
    pub fn take(
        directory: &Path,
        socket: &str,
        images: &[String],
        tracking: Option<&TrackingBitmaps>,
        priority: OverlayPriority,
    ) -> Result<Self, QemuSnapshotError> {
        let mut snapshot = Self::new(directory, socket);
        // An earlier backup may have been killed.
        snapshot.clear()?;
        snapshot.is_in_qemu = true;
        snapshot.exports = snapshot.begin(images, tracking, priority)?;
        Ok(snapshot)
    }

    /// Returns whether `image` is attached to the guest.
    pub fn has(&self, image: &str) -> bool {
        self.exports.contains_key(image)
    }

    /// Opens the snapshot of `image`, or returns `None` if the image is not attached to the guest.
    ///
    /// # Errors
    /// `Read`.
    pub fn open(&self, image: &str) -> Result<Option<ExportedDisk>, QemuSnapshotError> {
        let Some(name) = self.exports.get(image) else { return Ok(None) };
        let connect = || connect(&self.directory, NBD_SOCKET);
        let export = connect().and_then(|stream| NbdExport::open(stream, name)).map_err(QemuSnapshotError::Read)?;
        Ok(Some(ExportedDisk::new(export, connect().and_then(|stream| Allocation::open(stream, name)).ok())))
    }

    /// Returns the offsets of the pieces of `image` that have changed since the base, or `None` if QEMU does not know.
    pub fn changed_pieces(&self, image: &str) -> Option<BTreeSet<u64>> {
        let name = self.exports.get(image)?;
        connect(&self.directory, NBD_SOCKET).and_then(|stream| dirty_pieces(stream, name, CHANGES)).ok()
    }

    fn monitor(&self) -> Result<Monitor, MonitorError> {
        Monitor::connect(&self.directory, &self.socket)
    }

    /// Starts preserving the attached `images` at one point in time, and exports them. Returns the export name of each.
    fn begin(
        &self,
        images: &[String],
        tracking: Option<&TrackingBitmaps>,
        priority: OverlayPriority,
    ) -> Result<BTreeMap<String, String>, QemuSnapshotError> {
        let mut monitor = self.monitor()?;
        if priority == OverlayPriority::Guest && version(&mut monitor)? < BREAKS_SNAPSHOTS_SINCE {
            return Err(QemuSnapshotError::OldQemu);
        }

        let mut exports = BTreeMap::new();
        let mut actions = Vec::new();
        let mut access_nodes = Vec::new();
        let mut export_options = Vec::new();
        let attached = drives::list(&mut monitor, &self.directory)?;
        for (number, drive) in attached.into_iter().filter(|drive| images.contains(&drive.image)).enumerate() {
            // The export has the guest's view of a disk, which equals the file only in this format.
            let Drive { image, bytes, file_node: Some(node), format, .. } = drive else {
                return Err(QemuSnapshotError::NotRaw);
            };
            if format != "raw" {
                return Err(QemuSnapshotError::NotRaw);
            }

            let name = format!("{NAME_PREFIX}{number}");
            self.add_overlay(&mut monitor, number, &name, &node, bytes)?;

            let mut backup_job = json!({
                "job-id": name, "device": node, "target": name, "sync": "none", "auto-dismiss": false
            });
            let mut options = json!({ "type": "nbd", "id": name, "node-name": name, "name": name });
            if priority == OverlayPriority::Guest {
                let filter = format!("{FILTER_PREFIX}{number}");
                let access = format!("{ACCESS_PREFIX}{number}");
                backup_job["filter-node-name"] = json!(filter);
                backup_job["on-cbw-error"] = json!("break-snapshot");
                options["node-name"] = json!(access);
                access_nodes.push(json!({ "driver": "snapshot-access", "node-name": access, "file": filter }));
            }

            // In this order, no write can fall between the snapshot and either bitmap.
            actions.extend(tracking.map(|tracking| tracking.start_action(&node)));
            actions.push(json!({ "type": "blockdev-backup", "data": backup_job }));
            if let Some(tracking) = tracking
                && let Some(base) = tracking.keep_only_base(&mut monitor, &node)?
            {
                actions.extend(copy_actions(&node, &base));
                options["bitmaps"] = json!([{ "node": node, "name": CHANGES }]);
            }

            export_options.push(options);
            exports.insert(image, name);
        }

        // A single transaction gives all disks the same point in time.
        monitor.execute("transaction", &json!({ "actions": actions }))?;
        for node in &access_nodes {
            monitor.execute("blockdev-add", node)?;
        }

        start_nbd_server(&mut monitor, &self.directory)?;
        for options in &export_options {
            monitor.execute("block-export-add", options)?;
        }
        Ok(exports)
    }

    /// Adds an overlay that receives the old contents of overwritten blocks. Its unnamed file disappears with QEMU.
    fn add_overlay(
        &self,
        monitor: &mut Monitor,
        number: usize,
        name: &str,
        node: &str,
        bytes: u64,
    ) -> Result<(), QemuSnapshotError> {
        // The file has no name, so QEMU receives its descriptor.
        let volumes = self.directory.parent().unwrap_or(&self.directory);
        let overlay = anonymous_file(volumes).map_err(QemuSnapshotError::Overlay)?;
        let fdset = FIRST_FDSET + number;
        monitor.add_fd(fdset, &overlay)?;
        let file_node = format!("{name}-file");
        let filename = format!("/dev/fdset/{fdset}");
        monitor.execute("blockdev-add", &json!({ "driver": "file", "node-name": file_node, "filename": filename }))?;

        // QEMU formats the file in a job, which must conclude before the overlay can be opened.
        let format = json!({ "driver": "qcow2", "file": file_node, "size": bytes });
        monitor.execute("blockdev-create", &json!({ "job-id": name, "options": format }))?;
        let began = Instant::now();
        loop {
            let job = jobs(monitor)?.into_iter().find(|job| job.id == name);
            match job {
                Some(Job { error: Some(error), .. }) => return Err(QemuSnapshotError::Save(error)),
                Some(job) if job.status != "concluded" => wait_for_job(began)?,
                _ => break,
            }
        }
        monitor.execute("job-dismiss", &json!({ "id": name }))?;

        let overlay_node = json!({ "driver": "qcow2", "node-name": name, "file": file_node, "backing": node });
        monitor.execute("blockdev-add", &overlay_node)?;
        Ok(())
    }

    /// Removes all of a backup's exports, jobs, block nodes and fd sets from QEMU.
    fn clear(&self) -> Result<(), QemuSnapshotError> {
        // A suspended QEMU does not respond, and would keep the snapshot after it has resumed.
        let instance = self.directory.file_name().and_then(|name| name.to_str()?.parse().ok());
        if let Some(instance) = &instance {
            wait_while_suspended(instance);
        }

        let mut monitor = self.monitor()?;
        // The error is ignored, because the command fails if no server is running.
        _ = monitor.execute("nbd-server-stop", &json!({}));
        delete_nodes(&mut monitor, ACCESS_PREFIX)?;
        cancel_jobs(&mut monitor)?;
        delete_nodes(&mut monitor, NAME_PREFIX)?;
        for set in all(&monitor.execute("query-fdsets", &json!({}))?) {
            if set["fdset-id"].as_u64() >= Some(FIRST_FDSET as u64) {
                monitor.execute("remove-fd", &json!({ "fdset-id": set["fdset-id"] }))?;
            }
        }

        // QEMU pauses the guest if the overlay ran out of space. If this fails, the guest monitor tries again.
        if let Some(instance) = &instance
            && monitor.execute("query-status", &json!({}))?["status"] == "io-error"
        {
            _ = Holds::of(&RunDir::new(RUN_DIR), instance).release(Hold::Disk, &mut monitor);
        }
        Ok(())
    }
}

impl Drop for QemuSnapshot {
    fn drop(&mut self) {
        // The VM may have exited. Otherwise the next backup retries the cleanup.
        _ = self.is_in_qemu.then(|| self.clear());
        // A killed QEMU leaves its socket.
        if self.is_in_qemu
            && connect(&self.directory, NBD_SOCKET).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
        {
            _ = fs::remove_file(self.directory.join(NBD_SOCKET));
        }
    }
}

/// Starts QEMU's NBD server on [`NBD_SOCKET`] in its working directory.
pub(super) fn start_nbd_server(monitor: &mut Monitor, directory: &Path) -> Result<(), MonitorError> {
    // A killed VM may have left its socket, which QEMU does not replace.
    _ = fs::remove_file(directory.join(NBD_SOCKET));
    monitor
        .execute("nbd-server-start", &json!({ "addr": { "type": "unix", "data": { "path": NBD_SOCKET } } }))
        .map(drop)
}

/// Cancels a backup's jobs, and dismisses each once it has concluded.
fn cancel_jobs(monitor: &mut Monitor) -> Result<(), QemuSnapshotError> {
    let began = Instant::now();
    loop {
        let jobs = jobs(monitor)?;
        for Job { id, status, .. } in &jobs {
            match status.as_str() {
                "concluded" => monitor.execute("job-dismiss", &json!({ "id": id }))?,
                "aborting" | "null" => Value::Null,
                _ => monitor.execute("job-cancel", &json!({ "id": id }))?,
            };
        }
        if jobs.iter().all(|job| job.status == "concluded") {
            return Ok(());
        }
        wait_for_job(began)?;
    }
}

fn delete_nodes(monitor: &mut Monitor, prefix: &str) -> Result<(), MonitorError> {
    let nodes = monitor.execute("query-named-block-nodes", &json!({ "flat": true }))?;
    let names = all(&nodes).filter_map(|node| node["node-name"].as_str());
    let mut names: Vec<_> = names.filter(|name| name.starts_with(prefix)).collect();
    // Delete each overlay node before its file node.
    names.sort_by_key(|name| name.len());
    names.iter().try_for_each(|name| monitor.execute("blockdev-del", &json!({ "node-name": name })).map(drop))
}

/// Returns QEMU's major and minor version.
fn version(monitor: &mut Monitor) -> Result<(u64, u64), MonitorError> {
    let version = &monitor.execute("query-version", &json!({}))?["qemu"];
    Ok((version["major"].as_u64().unwrap_or_default(), version["minor"].as_u64().unwrap_or_default()))
}

/// Sleeps until the next poll of a job. Most end within milliseconds, so the interval grows with the time so far.
fn wait_for_job(began: Instant) -> Result<(), QemuSnapshotError> {
    if began.elapsed() > JOB_TIMEOUT {
        return Err(QemuSnapshotError::Timeout);
    }
    thread::sleep((began.elapsed() / 4).clamp(MIN_JOB_POLL_INTERVAL, MAX_JOB_POLL_INTERVAL));
    Ok(())
}

fn jobs(monitor: &mut Monitor) -> Result<Vec<Job>, QemuSnapshotError> {
    let jobs: Vec<Job> = serde_json::from_value(monitor.execute("query-jobs", &json!({}))?)?;
    Ok(jobs.into_iter().filter(|job| job.id.starts_with(NAME_PREFIX)).collect())
}
