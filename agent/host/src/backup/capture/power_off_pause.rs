//! Keeps QEMU alive for a moment after its guest has powered off, to save the [`FinalChanges`] for the next snapshot.
//!
//! If the launcher is killed meanwhile, the guest monitor ends that QEMU.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use serde_json::json;

use super::final_changes::FinalChanges;
use crate::hypervisor::ControlSocket;
use crate::hypervisor::qmp::{Monitor, MonitorError};

/// QEMU sends events only to its one client, and a permanent connection would block the shutdown requests.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for each response of QEMU. The next poll tries again.
const MONITOR_TIMEOUT: Duration = Duration::from_secs(3);

/// A QEMU that pauses when its guest powers off, instead of exiting.
pub struct PowerOffPause<'a> {
    control: ControlSocket,
    work_dir: &'a Path,
    record: &'a File,
}

impl<'a> PowerOffPause<'a> {
    /// Arranges the pause, if QEMU has any changes to save in `record`.
    pub fn request(control: ControlSocket, work_dir: &'a Path, record: &'a File) -> Option<Self> {
        let mut monitor = control.monitor(MONITOR_TIMEOUT).ok()?;
        if !FinalChanges::are_tracked(&mut monitor).ok()? {
            return None;
        }
        // A request that has timed out may yet take effect, so the caller watches for the pause in any case.
        _ = monitor.execute("set-action", &json!({ "shutdown": "pause" }));
        Some(Self { control, work_dir, record })
    }

    /// Runs `shut_down`, and meanwhile waits for the power-off, saves the changes, and ends QEMU.
    pub fn during<T>(&self, shut_down: impl FnOnce() -> T) -> T {
        thread::scope(|scope| {
            let (_is_waiting, stop) = mpsc::channel();
            scope.spawn(move || self.watch(&stop));
            shut_down()
        })
    }

    /// Returns once the sender of `stop` is dropped.
    fn watch(&self, stop: &Receiver<()>) {
        let mut is_saved = false;
        while stop.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let Ok(mut monitor) = self.control.monitor(MONITOR_TIMEOUT) else { continue };
            if !has_powered_off(&mut monitor).unwrap_or(false) {
                continue;
            }

            if !std::mem::replace(&mut is_saved, true)
                && let Err(error) = self.save(&mut monitor)
            {
                eprintln!("blixard: the next snapshot will read all data: {}", blixard_sys::error_chain(&error));
            }
            quit(&mut monitor);
        }
    }

    fn save(&self, monitor: &mut Monitor) -> io::Result<()> {
        let changes = FinalChanges::read(monitor, self.control.pid(), self.work_dir).map_err(io::Error::other)?;
        // An interrupted write leaves invalid JSON, which counts as no record.
        self.record.set_len(0)?;
        self.record.write_all_at(&serde_json::to_vec(&changes)?, 0)
    }
}

/// Returns whether QEMU has paused where it would otherwise have exited.
pub fn has_powered_off(monitor: &mut Monitor) -> Result<bool, MonitorError> {
    let status = monitor.execute("query-status", &json!({}))?;
    Ok(matches!(status["status"].as_str(), Some("shutdown" | "guest-panicked")))
}

/// Makes QEMU exit as it does after a power-off.
pub fn quit(monitor: &mut Monitor) {
    // QEMU may exit before it has responded. If it stays, the caller's next poll finds it.
    _ = monitor.execute("quit", &json!({}));
}
