//! Watches one run of one guest, on a thread of its own, so that a hung QEMU or file system delays no other guest.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use blixard_core::manifest::DiskLimits;
use blixard_core::types::InstanceId;
use blixard_core::unit::DiskIo;
use blixard_core::untrusted::abbreviate;
use blixard_sys::{boot_time, error_chain};
use rustix::process::Pid;
use serde::Serialize;
use serde_json::json;

use super::guest_io::{self, IoRecord};
use super::image::ImageWatch;
use super::qemu::{self, Cause};
use super::{DiskError, DiskFull, GuestFaults, notify_agent};
use crate::account::{AccountIds, KVM_GROUP};
use crate::fence::processes_of;
use crate::files::probe::{Condition, probe};
use crate::files::space::{HOST_RESERVE_BYTES, Space};
use crate::hypervisor::ControlSocket;
use crate::hypervisor::holds::{Hold, Holds};
use crate::hypervisor::qmp::{Monitor, MonitorError};
use crate::process::oldest;
use crate::run_dir::{self, InstalledVm, RunDir};
use crate::runner::Runner;
use crate::runner::script::qemu::has_writable_disk;

/// Interval between polls. QEMU sends events only to its one client, and a permanent connection would block all others.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The IO counters cost QEMU more than its status, so only every few polls read them.
const POLLS_PER_COUNT: u64 = 5;
/// Timeout for each response of QEMU. The next poll tries again.
const MONITOR_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a runner may take to start a QEMU with a monitor. It creates its volumes first.
const QEMU_START_TIMEOUT: Duration = Duration::from_secs(600);
/// The minimum time between two resumes doubles from the first value to the second.
const MIN_RESUME_DELAY: Duration = Duration::from_secs(4);
const MAX_RESUME_DELAY: Duration = Duration::from_secs(32);
/// Maximum length of an image's path in a record.
const MAX_PATH_CHARS: usize = 300;
pub(super) const MAX_ERROR_BYTES: usize = 300;

/// Watches the current run of a VM until it exits. Returns early if there is nothing to watch.
pub fn watch(run_dir: &RunDir, installed: &InstalledVm) {
    let id = &installed.unit.instance;
    if let Some(main) = oldest(&processes_of(id))
        && let Some(control) = wait_for_qemu(installed, main)
    {
        let ids = AccountIds::lookup(&installed.account, Some(KVM_GROUP));
        match ids.and_then(|ids| ids.join_groups().map(|()| ids)) {
            Ok(ids) => {
                let guest = Guest {
                    run_dir,
                    installed,
                    ids,
                    control,
                    backoff: ResumeBackoff::default(),
                    has_retried: false,
                    retried_requests: 0,
                    failed_image: None,
                    limits: None,
                    limit_error: None,
                    image: ImageWatch::new(Runner::of(&installed.unit.runner)),
                };
                guest.poll_while(main);
            }
            Err(error) => eprintln!("blixard guest monitor: cannot watch the disks of {id}: {}", error_chain(&error)),
        }
    }
    let _ = fs::remove_file(run_dir.vm_disk_io(id));
    let _ = fs::remove_file(run_dir.vm_image_faults(id));
    let removed =
        [fs::remove_file(run_dir.vm_disk_full(id)).is_ok(), fs::remove_file(run_dir.vm_disk_error(id)).is_ok()];
    if removed.contains(&true) {
        notify_agent();
    }
}

/// Waits until the runner has started QEMU, and returns its monitor if the guest has a writable disk or can sleep.
fn wait_for_qemu(installed: &InstalledVm, main: Pid) -> Option<ControlSocket> {
    let deadline = Instant::now() + QEMU_START_TIMEOUT;
    loop {
        let processes = processes_of(&installed.unit.instance);
        if !processes.contains(&main) || Instant::now() >= deadline {
            return None;
        }
        for pid in processes {
            let Some(control) = ControlSocket::find(&[pid], "qemu", &installed.work_dir) else { continue };
            let line = fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).ok()?;
            let line = String::from_utf8_lossy(&line);
            let arguments: Vec<_> = line.split('\0').collect();
            let can_sleep = arguments.iter().any(|one| matches!(one.split([',', '-']).next(), Some("q35" | "pc")));
            return (can_sleep || has_writable_disk(&arguments)).then_some(control);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

struct Guest<'a> {
    run_dir: &'a RunDir,
    installed: &'a InstalledVm,
    /// The runner chooses the paths of the monitor and the images, so they are accessed as the VM user.
    ids: AccountIds,
    control: ControlSocket,
    backoff: ResumeBackoff,
    /// Whether the writes of the current pause have been retried although there was space.
    has_retried: bool,
    /// The number of failed requests for which QEMU has paused the guest. Some devices count those too.
    retried_requests: u64,
    /// An image whose errors the guest has seen.
    failed_image: Option<String>,
    /// The limits that QEMU is known to enforce.
    limits: Option<DiskLimits>,
    limit_error: Option<String>,
    image: ImageWatch,
}

/// An image whose writes QEMU holds back.
struct Stall {
    record: DiskFull,
    is_full: bool,
    has_space: bool,
}

impl Guest<'_> {
    fn poll_while(mut self, main: Pid) {
        let id = &self.installed.unit.instance;
        for round in (0_u64..).take_while(|_| processes_of(id).contains(&main)) {
            // A poll fails while QEMU starts, exits, hangs or serves another client. The records then stay as they are.
            if let Ok(faults) = self.poll(round.is_multiple_of(POLLS_PER_COUNT)) {
                record(self.run_dir, id, &faults);
                if faults.pause().is_none() {
                    _ = self.ids.with_user(|| self.image.examine_files(&self.installed.work_dir));
                }
                self.image.record(self.run_dir, id);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn connect(&self) -> io::Result<Monitor> {
        self.ids.with_user(|| self.control.monitor(MONITOR_TIMEOUT)).map_err(io::Error::other)?
    }

    /// Returns the guest's faults, and resumes it if its writes may succeed. Only the next poll shows whether they did.
    fn poll(&mut self, counts_failures: bool) -> io::Result<GuestFaults> {
        let mut monitor = self.connect()?;
        let id = &self.installed.unit.instance;
        if Holds::of(self.run_dir, id).wake_unless_held(&mut monitor)? {
            eprintln!("blixard guest monitor: {id} had suspended itself, and was woken; disable sleep in the guest");
        }
        let stalled = qemu::stalled_images(&mut monitor).map_err(io::Error::other)?;
        // A change of the limits waits for the requests in flight.
        if stalled.is_empty() {
            self.apply_limits(&mut monitor).map_err(io::Error::other)?;
            self.image.update_hardware(&mut monitor).map_err(io::Error::other)?;
        }
        let mut failures = None;
        if counts_failures || !stalled.is_empty() {
            let statistics = monitor.execute("query-blockstats", &json!({})).map_err(io::Error::other)?;
            failures = qemu::failed_requests(&mut monitor, &statistics).map_err(io::Error::other)?;
            self.record_io(guest_io::counters(&statistics));
        }
        // A file system may hang.
        drop(monitor);
        let work_dir = &self.installed.work_dir;
        match failures {
            Some((_, count)) if !stalled.is_empty() => self.retried_requests = count,
            Some((image, count)) if count > self.retried_requests => {
                self.failed_image = Some(printable(&work_dir.join(image)));
            }
            _ => {}
        }
        let error = self.failed_image.clone().map(|image| DiskError { image, is_paused: false });
        let examine_all = || {
            let stalls = stalled.iter().map(|(image, cause)| examine(&work_dir.join(image), *cause));
            stalls.min_by_key(|stall| stall.has_space)
        };
        let Some(stall) = self.ids.with_user(examine_all).map_err(io::Error::other)? else {
            self.has_retried = false;
            return Ok(GuestFaults { full: None, error });
        };
        self.has_retried &= !stall.is_full;
        let faults = if stall.is_full {
            GuestFaults { full: Some(stall.record), error }
        } else if self.has_retried {
            GuestFaults { full: None, error: Some(DiskError { image: stall.record.image, is_paused: true }) }
        } else {
            // One error may be transient, or that of a quota which has been raised since.
            GuestFaults::read(self.run_dir, &self.installed.unit.instance)
        };
        if stall.has_space && self.backoff.is_due(Instant::now()) && self.resume()? {
            self.has_retried = !stall.is_full;
        }
        Ok(faults)
    }

    /// Applies the installed limits if they have changed. A failure is retried at the next poll.
    fn apply_limits(&mut self, monitor: &mut Monitor) -> Result<(), MonitorError> {
        let installed = self.run_dir.vm(&self.installed.unit.instance).read().ok().flatten();
        let limits = installed.map(|installed| installed.unit.disk_limits);
        let Some(limits) = limits.filter(|limits| self.limits != Some(*limits)) else { return Ok(()) };
        self.limits = None;
        match guest_io::set_limits(monitor, limits) {
            Ok(()) => {
                self.limits = Some(limits);
                self.limit_error = None;
            }
            Err(error @ MonitorError::Refused { .. }) => {
                self.limit_error = Some(abbreviate(&error.to_string(), MAX_ERROR_BYTES));
            }
            Err(error @ MonitorError::Unreachable { .. }) => return Err(error),
        }
        Ok(())
    }

    fn record_io(&self, counters: DiskIo) {
        let record = IoRecord { at_ns: boot_time::now().0, counters, limit_error: self.limit_error.clone() };
        if let Err(error) = self.run_dir.vm_disk_io(&self.installed.unit.instance).write(&record) {
            eprintln!("blixard guest monitor: {}", error_chain(&error));
        }
    }

    /// Makes QEMU retry the writes, unless the guest must stay paused. Returns whether it has.
    fn resume(&mut self) -> io::Result<bool> {
        let mut monitor = self.connect()?;
        let is_stalled = !qemu::stalled_images(&mut monitor).map_err(io::Error::other)?.is_empty();
        let holds = Holds::of(self.run_dir, &self.installed.unit.instance);
        let is_resumed = is_stalled && !holds.awaits_relay() && holds.release(Hold::Disk, &mut monitor)?;
        if is_resumed {
            self.backoff.record(Instant::now());
        }
        Ok(is_resumed)
    }
}

/// Updates the records of a guest, and notifies the agent of a change.
fn record(run_dir: &RunDir, id: &InstanceId, faults: &GuestFaults) {
    fn store(path: &Path, record: Option<&impl Serialize>) -> Result<(), run_dir::FileError> {
        record.map_or_else(|| run_dir::remove(path), |record| run_dir::write(path, record))
    }
    let before = GuestFaults::read(run_dir, id);
    if before == *faults {
        return;
    }
    match faults {
        GuestFaults { full: Some(full), .. } => {
            eprintln!("blixard guest monitor: {id} is paused: no space left for {}", full.image);
        }
        GuestFaults { error: Some(error), .. } => {
            eprintln!("blixard guest monitor: {id} has IO errors on {}", error.image)
        }
        _ => eprintln!("blixard guest monitor: {id} no longer waits for its disk"),
    }
    let has_resumed = before.pause().is_some() && faults.pause().is_none();
    let results = [
        if has_resumed { run_dir.vm_clock_behind(id).write(&()) } else { Ok(()) },
        store(&run_dir.vm_disk_error(id), faults.error.as_ref()),
        store(&run_dir.vm_disk_full(id), faults.full.as_ref()),
    ];
    for error in results.into_iter().filter_map(Result::err) {
        eprintln!("blixard guest monitor: {}", error_chain(&error));
    }
    notify_agent();
}

/// Finds out whether the writes to an image fail for lack of space. QEMU takes an exceeded quota for an IO error.
fn examine(image: &Path, cause: Cause) -> Stall {
    let (has_space, record) = space_for(image);
    if cause == Cause::NoSpace {
        return Stall { record, is_full: true, has_space };
    }
    let real = fs::canonicalize(image).unwrap_or_else(|_| image.to_owned());
    let is_full = match probe(real.parent().unwrap_or(&real), record.required_bytes) {
        Condition::Full => true,
        Condition::Working => !has_space,
        Condition::Failed(_) | Condition::Hanging => false,
    };
    Stall { record, is_full, has_space: !is_full }
}

fn printable(path: &Path) -> String {
    let printable = |character: char| if character.is_control() { '?' } else { character };
    path.to_string_lossy().chars().map(printable).take(MAX_PATH_CHARS).collect()
}

/// Returns whether the file system of an image has enough space for a resume. If that is unknown, a resume finds out.
fn space_for(image: &Path) -> (bool, DiskFull) {
    let real = fs::canonicalize(image).unwrap_or_else(|_| image.to_owned());
    let (free_bytes, required_bytes) = Space::of(&real)
        .map_or((u64::MAX, HOST_RESERVE_BYTES), |space| (space.free_bytes, required_bytes(space.bytes)));
    (free_bytes >= required_bytes, DiskFull { image: printable(&real), required_bytes })
}

/// Returns the free space at which a guest is resumed. With less, it would soon be paused again.
fn required_bytes(file_system_bytes: u64) -> u64 {
    HOST_RESERVE_BYTES.min(file_system_bytes / 8)
}

/// Spaces out the resumes of a guest whose writes fail although the file system reports free space, as on a thin pool.
#[derive(Default)]
struct ResumeBackoff {
    /// The time of the last resume, and the delay before the next.
    last: Option<(Instant, Duration)>,
}

impl ResumeBackoff {
    fn is_due(&self, now: Instant) -> bool {
        self.last.is_none_or(|(at, delay)| now >= at + delay)
    }

    fn record(&mut self, now: Instant) {
        let recent = self.last.filter(|(at, _)| now < *at + MAX_RESUME_DELAY * 2);
        self.last = Some((now, recent.map_or(MIN_RESUME_DELAY, |(_, delay)| MAX_RESUME_DELAY.min(delay * 2))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_resumes_back_off_and_a_later_incident_starts_afresh() {
        let mut backoff = ResumeBackoff::default();
        let start = Instant::now();
        let mut resumed = Vec::new();
        for second in (0..100).chain(300..305) {
            let now = start + Duration::from_secs(second);
            if backoff.is_due(now) {
                backoff.record(now);
                resumed.push(second);
            }
        }
        assert_eq!(resumed, [0, 4, 12, 28, 60, 92, 300, 304]);
    }

    #[test]
    fn a_small_file_system_requires_less_space() {
        assert_eq!([1 << 40, 8 << 20, 0].map(required_bytes), [16 << 20, 1 << 20, 0]);
    }

    #[test]
    fn an_image_is_named_by_its_printable_real_path() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("data.img");
        let target = dir.path().join("other\n.img");
        std::os::unix::fs::symlink(&target, &link).unwrap();
        assert!(space_for(&link).0, "the space of a missing image is unknown");
        fs::write(target, "").unwrap();
        assert!(space_for(&link).1.image.ends_with("/other?.img"));
    }
}
