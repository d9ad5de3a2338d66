//! Monitors one run of one guest, on a thread of its own, so that a hung QEMU or file system delays no other guest.
//!
//! A poll gathers facts, computes what to change, and applies that. Each [`MonitorStep`] has its own result, and is skipped
//! only if a fact that it needs is missing. Its records then stay as they are.

use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use blixard_model::unit::DiskIo;
use rustix::process::Pid;
use serde_json::json;

use super::disks::{self, DiskHistory};
use super::guest_io::{self, Limiter};
use super::image::ImageWatch;
use super::qemu::{self, Cause};
use super::steps::{MonitorStep, StepLog};
use super::thaw::FreezeWatch;
use super::{GuestFaults, notify_agent};
use crate::account::{AccountIds, KVM_GROUP};
use crate::backup::capture::power_off_pause;
use crate::fence::processes_of;
use crate::hypervisor::ControlSocket;
use crate::hypervisor::holds::{Hold, Holds};
use crate::hypervisor::qmp::{Monitor, MonitorError};
use crate::process::oldest;
use crate::run_dir::{InstalledVm, RunDir};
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

/// Watches the current run of a VM until it exits. Returns early if there is nothing to watch.
pub fn watch(run_dir: &RunDir, installed: &InstalledVm) {
    poll_until_exit(run_dir, installed);

    let id = &installed.unit.instance;
    let _ = fs::remove_file(run_dir.vm_disk_io(id));
    let _ = fs::remove_file(run_dir.vm_image_faults(id));
    let was_full = fs::remove_file(run_dir.vm_disk_full(id)).is_ok();
    let had_error = fs::remove_file(run_dir.vm_disk_error(id)).is_ok();
    if was_full || had_error {
        notify_agent();
    }
}

/// Polls the guest for as long as the main process of its current run exists.
fn poll_until_exit(run_dir: &RunDir, installed: &InstalledVm) {
    let id = &installed.unit.instance;
    let Some(main) = oldest(&processes_of(id)) else { return };
    let Some(control) = wait_for_qemu(installed, main) else { return };

    let ids = AccountIds::lookup(&installed.account, Some(KVM_GROUP));
    let mut guest = MonitoredGuest::new(run_dir, installed);
    let joined = ids.and_then(|ids| ids.join_groups().map(|()| ids));
    let Some(ids) = guest.log.check(MonitorStep::SwitchUser, joined) else { return };
    let access = Access { ids, control };

    let mut round = 0;
    while processes_of(id).contains(&main) {
        guest.poll(&access, round);
        thread::sleep(POLL_INTERVAL);
        round += 1;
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

/// The runner chooses the paths of QEMU's socket and of the images, so they are accessed as the VM user.
struct Access {
    ids: AccountIds,
    control: ControlSocket,
}

impl Access {
    fn connect(&self) -> io::Result<Monitor> {
        self.ids.with_user(|| self.control.monitor(MONITOR_TIMEOUT)).map_err(io::Error::other)?
    }
}

/// What QEMU has reported in one poll. A fact is missing if its query has failed or was not due.
struct Facts {
    stalled: Option<Vec<(PathBuf, Cause)>>,
    counters: Option<DiskIo>,
}

struct MonitoredGuest<'a> {
    run_dir: &'a RunDir,
    installed: &'a InstalledVm,
    log: StepLog,
    disks: DiskHistory,
    limiter: Limiter,
    image: ImageWatch,
    /// Absent if the guest has no channel for qemu-guest-agent.
    freeze: Option<FreezeWatch>,
    /// Whether the last poll has found QEMU paused at its guest's power-off.
    was_powered_off: bool,
}

impl<'a> MonitoredGuest<'a> {
    fn new(run_dir: &'a RunDir, installed: &'a InstalledVm) -> Self {
        Self {
            run_dir,
            installed,
            log: StepLog::new(installed.unit.instance.to_string()),
            disks: DiskHistory::default(),
            limiter: Limiter::default(),
            image: ImageWatch::new(Runner::of(&installed.unit.runner)),
            freeze: Runner::of(&installed.unit.runner).has_guest_agent().then(FreezeWatch::default),
            was_powered_off: false,
        }
    }

    fn poll(&mut self, access: &Access, round: u64) {
        let Some(mut monitor) = self.log.check(MonitorStep::Connect, access.connect()) else { return };
        let facts = self.gather(&mut monitor, round);
        self.apply(&mut monitor, &facts);
        let ended = self.end_abandoned_pause(&mut monitor);
        self.log.check(MonitorStep::EndPause, ended);
        // The remaining steps access file systems, which may hang.
        drop(monitor);
        if let Some(stalled) = &facts.stalled {
            self.handle_stalls(access, stalled);
        }
        self.check_images(access);
        self.thaw(access);
    }

    fn gather(&mut self, monitor: &mut Monitor, round: u64) -> Facts {
        self.log.check(MonitorStep::QueryHardware, self.image.query_hardware(monitor));
        let stalled = self.log.check(MonitorStep::FindStalls, qemu::stalled_images(monitor));
        let is_stalled = stalled.as_ref().is_some_and(|images| !images.is_empty());
        if is_stalled {
            self.disks.note_stall();
        }
        let statistics = if is_stalled || round.is_multiple_of(POLLS_PER_COUNT) {
            self.log.check(MonitorStep::CountIo, monitor.execute("query-blockstats", &json!({})))
        } else {
            None
        };
        // The requests of an unnoticed stall would pass for errors that the guest has seen.
        if stalled.is_some()
            && let Some(statistics) = &statistics
            && let Some(failures) =
                self.log.check(MonitorStep::CountFailures, qemu::failed_requests(monitor, statistics))
        {
            self.disks.note_failures(&self.installed.work_dir, failures);
        }
        Facts { stalled, counters: statistics.as_ref().map(guest_io::counters) }
    }

    /// Updates the guest's sleep states, devices and limits, and records its IO.
    fn apply(&mut self, monitor: &mut Monitor, facts: &Facts) {
        let id = &self.installed.unit.instance;
        if self.log.check(MonitorStep::Wake, Holds::of(self.run_dir, id).wake_unless_held(monitor)) == Some(true) {
            eprintln!("blixard guest monitor: {id} had suspended itself, and was woken; disable sleep in the guest");
        }
        self.log.check(MonitorStep::WithdrawSleep, self.image.withdraw_sleep(monitor));
        self.log.check(MonitorStep::AttachUsb, self.image.attach_usb(monitor));
        // A change of the limits waits for the requests in flight.
        if facts.stalled.as_ref().is_some_and(Vec::is_empty) {
            let limited = self.apply_limits(monitor);
            self.log.check(MonitorStep::Limit, limited);
        }
        if let Some(counters) = facts.counters {
            self.log.check(MonitorStep::RecordIo, self.run_dir.vm_disk_io(id).write(&self.limiter.io_record(counters)));
        }
    }

    /// Ends a QEMU that a killed launcher has left [paused at the power-off](power_off_pause).
    fn end_abandoned_pause(&mut self, monitor: &mut Monitor) -> Result<(), MonitorError> {
        let may_pause = self.run_dir.vm_final_changes(&self.installed.unit.instance).exists();
        let is_powered_off = may_pause && power_off_pause::has_powered_off(monitor)?;
        // A launcher needs much less than one interval, so a pause that two polls have found has none.
        if is_powered_off && self.was_powered_off {
            power_off_pause::quit(monitor);
        }
        self.was_powered_off = is_powered_off;
        Ok(())
    }

    /// Applies the limits that are installed now, which may have changed since the start.
    fn apply_limits(&mut self, monitor: &mut Monitor) -> io::Result<()> {
        let installed = self.run_dir.vm(&self.installed.unit.instance).read().map_err(io::Error::other)?;
        let Some(installed) = installed else { return Ok(()) };
        self.limiter.apply(monitor, installed.unit.disk_limits).map_err(io::Error::other)
    }

    /// Records the guest's faults, and resumes it if its writes may succeed. Only the next poll shows whether they did.
    fn handle_stalls(&mut self, access: &Access, stalled: &[(PathBuf, Cause)]) {
        let examined = access.ids.with_user(|| disks::worst_stall(&self.installed.work_dir, stalled));
        let Some(stall) = self.log.check(MonitorStep::ExamineStalls, examined) else { return };
        let faults = self.disks.assess(stall.as_ref());
        if let Some(stall) = stall.filter(|stall| self.disks.should_resume(stall, Instant::now())) {
            let resumed = self.resume(access);
            if self.log.check(MonitorStep::Resume, resumed) == Some(true) {
                self.disks.note_resume(&stall, Instant::now());
            }
        }
        if let Some(faults) = faults {
            self.log.check(MonitorStep::RecordDiskFaults, faults.record(self.run_dir, &self.installed.unit.instance));
        }
    }

    /// Makes QEMU retry the writes, unless the guest must stay paused. Returns whether it has.
    fn resume(&self, access: &Access) -> io::Result<bool> {
        let mut monitor = access.connect()?;
        let is_stalled = !qemu::stalled_images(&mut monitor).map_err(io::Error::other)?.is_empty();
        let holds = Holds::of(self.run_dir, &self.installed.unit.instance);
        Ok(is_stalled && !holds.awaits_relay() && holds.release(Hold::Disk, &mut monitor)?)
    }

    fn thaw(&mut self, access: &Access) {
        let Some(freeze) = &mut self.freeze else { return };
        let InstalledVm { unit, work_dir, .. } = self.installed;
        let id = &unit.instance;
        // A paused guest cannot respond.
        if Holds::of(self.run_dir, id).is_paused() || GuestFaults::read(self.run_dir, id).pause().is_some() {
            return;
        }
        let switched = access.ids.with_user(|| freeze.thaw_abandoned(work_dir, MONITOR_TIMEOUT));
        if let Some(thawed) = self.log.check(MonitorStep::SwitchUser, switched) {
            self.log.check(MonitorStep::Thaw, thawed);
        }
    }

    fn check_images(&mut self, access: &Access) {
        let id = &self.installed.unit.instance;
        if GuestFaults::read(self.run_dir, id).pause().is_none() {
            let examined = access.ids.with_user(|| self.image.examine_files(&self.installed.work_dir));
            self.log.check(MonitorStep::ExamineImages, examined);
        }
        self.log.check(MonitorStep::RecordImageFaults, self.image.record(self.run_dir, id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hypervisor::qmp::tests::scripted;
    use crate::launcher::tests::unit;
    use crate::run_dir::Account;

    #[test]
    fn a_failed_step_does_not_skip_the_others() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(dir.path());
        let account = Account { user: "nobody".into(), group: "nogroup".into() };
        let installed = InstalledVm { unit: unit("web-0"), account, bridge: None, work_dir: dir.path().into() };
        let id = &installed.unit.instance;
        run_dir.vm(id).write(&installed).unwrap();
        let (mut monitor, _qemu) = scripted(&[
            json!({ "status": "suspended" }),
            json!([{ "stats": { "rd_bytes": 7 } }]),
            json!({ "status": "suspended" }),
            json!({ "error": { "desc": "no wake-up" } }),
            json!({ "error": { "desc": "no limits" } }),
        ]);
        let mut guest = MonitoredGuest::new(&run_dir, &installed);
        let facts = guest.gather(&mut monitor, 0);
        guest.apply(&mut monitor, &facts);
        let record = run_dir.vm_disk_io(id).read().unwrap().unwrap();
        assert_eq!(record.counters.read_bytes, 7);
        assert_eq!(record.limit_error.unwrap(), "QEMU rejected query-block: no limits");
    }
}
