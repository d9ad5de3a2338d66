//! Monitors one guest for the console service: records why the guest stopped, and kills a hypervisor that outlives it.
//!
//! Two hypervisors outlive their guests. Firecracker on x86 cannot power off, so its guest only halts. cloud-hypervisor
//! boots a guest again in the same process after a reboot or panic, which would bypass restart policies and backoff.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use blixard_model::types::ExitCause;
use procfs::process::Stat;
use procfs::{FromRead as _, ProcessCGroups};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

use super::kernel_messages::{KernelMessageScanner, PendingMessage};
use crate::run_dir::{self, RunFiles, RunRecord};
use crate::runner::Runner;

/// Intervals for polling cloud-hypervisor for a reset. The shorter one applies once the guest has announced a reset, so
/// that the next boot is stopped before it mounts a volume.
const RESET_POLL_INTERVAL: Duration = Duration::from_secs(1);
const FAST_RESET_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a hypervisor with shares may take to exit after its vCPUs have. Together with one poll interval, this is
/// less than the 3 seconds after which the unit of a share kills the VM without a cause.
const VCPU_TIMEOUT: Duration = Duration::from_secs(1);

/// A guest's exit, as observed by the console service.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ObservedExit {
    pub cause: ExitCause,
    /// Whether the service killed the hypervisor as a result.
    pub killed: bool,
}

/// The scanner's state, saved for a restart of the service.
#[derive(Serialize, Deserialize)]
struct SavedMessage {
    /// Identifies the run.
    pid: u32,
    message: PendingMessage,
}

pub struct GuestMonitor {
    unit: String,
    files: RunFiles,
    pid: u32,
    scanner: KernelMessageScanner,
    /// Set for a hypervisor that survives a reset of its guest.
    resets: Option<ResetDetector>,
}

struct ResetDetector {
    /// The thread of the first vCPU. A reset replaces it, which no guest can fake or hide.
    vcpu: Option<PathBuf>,
    /// A reset disconnects virtiofsd, which exits. The hypervisor then waits for it, and creates no new vCPU.
    has_shares: bool,
    vcpu_missing_since: Option<Instant>,
    next_check: Instant,
}

impl GuestMonitor {
    /// Returns `None` if the launcher has not recorded the run.
    pub fn open(unit: &str, files: RunFiles, now: Instant) -> Option<Self> {
        let run = run_dir::read::<RunRecord>(&files.run()).ok()??;
        let runner = Runner::new(&run.runner);
        let resets = runner.uses_hypervisor("cloud-hypervisor").then(|| ResetDetector {
            vcpu: None,
            has_shares: !runner.virtiofs_shares().is_empty(),
            vcpu_missing_since: None,
            next_check: now,
        });
        let scanner = match run_dir::read::<SavedMessage>(&files.message()) {
            Ok(Some(saved)) if saved.pid == run.pid => KernelMessageScanner::after(saved.message, now),
            _ => KernelMessageScanner::default(),
        };
        Some(Self { unit: unit.to_owned(), files, pid: run.pid, scanner, resets })
    }

    pub fn scan(&mut self, output: &[u8], now: Instant) {
        let before = self.scanner.pending();
        self.scanner.scan(output, now);
        if self.scanner.pending() != before {
            self.save_pending_message();
        }
        let is_announced = self.scanner.cause_at_exit(now).is_some();
        if let Some(resets) = self.resets.as_mut().filter(|resets| is_announced || resets.vcpu.is_none()) {
            resets.next_check = now;
        }
    }

    fn save_pending_message(&self) {
        if !self.is_current() {
            return;
        }
        let saved = match self.scanner.pending() {
            Some(message) => run_dir::write(&self.files.message(), &SavedMessage { pid: self.pid, message }),
            None => run_dir::remove(&self.files.message()),
        };
        if let Err(error) = saved {
            eprintln!("blixard consoles: {}", blixard_sys::error_chain(&error));
        }
    }

    /// Returns when the result of [`Self::check_stopped`] may change without new output.
    pub fn deadline(&self) -> Option<Instant> {
        let halt = self.scanner.halt().map(|(at, _)| at);
        halt.into_iter().chain(self.resets.as_ref().map(|resets| resets.next_check)).min()
    }

    /// Returns why the guest stopped, if its hypervisor has outlived it.
    pub fn check_stopped(&mut self, now: Instant) -> Option<ExitCause> {
        if let Some((_, cause)) = self.scanner.halt().filter(|(at, _)| *at <= now) {
            return Some(cause);
        }
        let resets = self.resets.as_mut().filter(|resets| resets.next_check <= now)?;
        let is_announced = self.scanner.cause_at_exit(now).is_some();
        resets.next_check = now + if is_announced { FAST_RESET_POLL_INTERVAL } else { RESET_POLL_INTERVAL };
        if resets.vcpu.as_ref().is_some_and(|thread| thread.exists()) {
            return None;
        }
        let cause = self.scanner.cause_at_reset();
        let is_reset = match first_vcpu(self.pid) {
            Some(thread) => resets.vcpu.replace(thread).is_some(),
            // The thread is not visible if the runner starts the hypervisor as a child process.
            None if resets.vcpu.is_none() => self.scanner.has_booted_again(),
            None => {
                let is_overdue = now >= *resets.vcpu_missing_since.get_or_insert(now) + VCPU_TIMEOUT;
                resets.has_shares && is_overdue && awaits_shares(self.pid, cause)
            }
        };
        is_reset.then_some(cause)
    }

    /// Kills the hypervisor. The cause is recorded first, for the unit's `ExecStopPost=`.
    pub fn kill(self, cause: ExitCause) {
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        let Some(process) = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok()) else {
            return self.record(ObservedExit { cause, killed: false });
        };
        // The PID may have been reused.
        let groups = ProcessCGroups::from_file(format!("/proc/{}/cgroup", self.pid));
        let killed = groups.into_iter().flatten().any(|group| group.pathname.split('/').any(|name| name == self.unit));
        self.record(ObservedExit { cause, killed });
        if killed && let Err(error) = pidfd_send_signal(&process, Signal::KILL) {
            eprintln!("blixard consoles: cannot kill {} after its guest stopped ({cause}): {error}", self.unit);
        }
    }

    /// Records why the guest stopped, now that its hypervisor has exited.
    pub fn finish(self, now: Instant) {
        if let Some(cause) = self.scanner.cause_at_exit(now) {
            self.record(ObservedExit { cause, killed: false });
        }
    }

    fn record(&self, observed: ObservedExit) {
        if self.is_current()
            && let Err(error) = run_dir::write(&self.files.console(), &observed)
        {
            eprintln!("blixard consoles: {}", blixard_sys::error_chain(&error));
        }
    }

    /// A console can be read late, when its run has been cleaned up or replaced.
    fn is_current(&self) -> bool {
        matches!(run_dir::read::<RunRecord>(&self.files.run()), Ok(Some(run)) if run.pid == self.pid)
    }
}

/// Returns the directory in `/proc` of the thread that cloud-hypervisor names `vcpu0`.
fn first_vcpu(pid: u32) -> Option<PathBuf> {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten().map(|entry| entry.path());
    threads.find(|thread| fs::read(thread.join("comm")).is_ok_and(|name| name == b"vcpu0\n"))
}

/// Returns whether a hypervisor without vCPUs waits to boot its guest again, and is not just slow to exit.
fn awaits_shares(pid: u32, cause: ExitCause) -> bool {
    match cause {
        ExitCause::Shutdown => false,
        // The kernel has printed nothing, so it may also have powered off.
        ExitCause::Reset => is_idle(pid) && is_alive(pid),
        _ => is_alive(pid),
    }
}

/// Returns whether all threads wait for an event. One that frees memory or syncs a disk does not.
fn is_idle(pid: u32) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    threads.flatten().all(|thread| Stat::from_file(thread.path().join("stat")).is_ok_and(|stat| stat.state == 'S'))
}

/// A killed process keeps its console open while the kernel frees its memory, but has no command line by then.
fn is_alive(pid: u32) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty())
}

#[cfg(test)]
#[path = "../../../testkit/src/alone.rs"]
mod alone;

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::process::{Command, Stdio};
    use std::sync::mpsc;
    use std::thread;

    use blixard_model::types::Generation;

    use super::alone::is_alone_after_rerun;
    use super::*;
    use crate::run_dir::RunDir;

    /// Monitors this process as if it were the hypervisor.
    fn watch(dir: &Path, hypervisor: &str, now: Instant) -> GuestMonitor {
        let files = RunDir::new(dir).vm_run(&"web-0".parse().unwrap());
        run_dir::write_bytes(&dir.join("share/microvm/hypervisor"), hypervisor.as_bytes()).unwrap();
        let run = RunRecord {
            generation: Generation(1),
            runner: dir.into(),
            pid: std::process::id(),
            restarts: 0,
            is_confined: true,
        };
        run_dir::write(&files.run(), &run).unwrap();
        GuestMonitor::open("blixard-vm@web-0.service", files, now).unwrap()
    }

    /// Runs `during` while this process has a thread `vcpu0`.
    fn with_vcpu<T>(during: impl FnOnce() -> T) -> T {
        let (sender, receiver) = mpsc::sync_channel(0);
        let vcpu = thread::Builder::new().name("vcpu0".into()).spawn(move || receiver.iter().count()).unwrap();
        sender.send(()).unwrap();
        let thread = first_vcpu(std::process::id()).unwrap();
        let result = during();
        drop(sender);
        vcpu.join().unwrap();
        // The kernel wakes a joiner before it removes the thread from /proc.
        while thread.exists() {
            thread::yield_now();
        }
        result
    }

    #[test]
    fn a_new_vcpu_thread_is_a_reset_and_console_text_alone_is_not() {
        if !is_alone_after_rerun() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let [mut panicked, mut silent, mut qemu] =
            ["cloud-hypervisor", "cloud-hypervisor", "qemu"].map(|name| watch(dir.path(), name, start));
        with_vcpu(|| {
            panicked.scan(b"[ 9.1] Kernel panic - not syncing: x\n[ 0.0] Linux version 6\n", at(0));
            assert_eq!(
                [panicked.check_stopped(at(0)), panicked.check_stopped(at(2)), silent.check_stopped(at(2))],
                [None; 3]
            );
        });
        assert_eq!(silent.check_stopped(at(4)), None, "the hypervisor may be exiting");
        let causes =
            with_vcpu(|| [panicked.check_stopped(at(6)), silent.check_stopped(at(6)), qemu.check_stopped(at(6))]);
        assert_eq!(causes, [Some(ExitCause::KernelPanic), Some(ExitCause::Reset), None]);
        assert_eq!(qemu.deadline(), None, "an idle console needs no timer");
    }

    #[test]
    fn a_hypervisor_that_waits_for_its_shares_without_a_vcpu_has_been_reset() {
        if !is_alone_after_rerun() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let start = Instant::now();
        let unshared = watch(dir.path(), "cloud-hypervisor", start);
        fs::create_dir_all(dir.path().join("share/microvm/virtiofs/store")).unwrap();
        let [mut panicked, silent, mut powered_off, killed] =
            [(); 4].map(|()| watch(dir.path(), "cloud-hypervisor", start));
        panicked.scan(b"[ 9.1] Kernel panic - not syncing: x\n", start);
        powered_off.scan(b"[ 9.1] reboot: Power down\n", start);
        let mut monitors = [killed, panicked, silent, powered_off, unshared];
        let check = |monitors: &mut [GuestMonitor; 5], seconds: u64| {
            monitors.each_mut().map(|monitor| monitor.check_stopped(start + Duration::from_secs(seconds)))
        };
        assert_eq!(with_vcpu(|| check(&mut monitors, 0)), [None; 5]);
        monitors[0].pid = u32::MAX;
        assert_eq!(check(&mut monitors, 1), [None; 5], "the hypervisor may be exiting");
        let while_busy = check(&mut monitors, 2);
        assert_eq!(while_busy, [None, Some(ExitCause::KernelPanic), None, None, None]);

        let mut idle = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        while !is_idle(idle.id()) && start.elapsed().as_secs() < 60 {
            thread::yield_now();
        }
        for monitor in &mut monitors[1..] {
            monitor.pid = idle.id();
        }
        let while_idle = check(&mut monitors, 3);
        idle.wait().unwrap();
        assert_eq!(while_idle, [None, Some(ExitCause::KernelPanic), Some(ExitCause::Reset), None, None]);
    }

    #[test]
    fn a_halt_is_confirmed_after_a_restart_of_the_service_unless_output_or_another_run_has_followed() {
        let dir = tempfile::tempdir().unwrap();
        let start = Instant::now();
        let after_restart = || watch(dir.path(), "firecracker", start).check_stopped(start + Duration::from_secs(60));
        let mut monitor = watch(dir.path(), "firecracker", start);
        monitor.scan(b"[ 1.5] reboot: System halted\n", start);
        assert_eq!(after_restart(), Some(ExitCause::Shutdown));
        let message = monitor.scanner.pending().unwrap();
        monitor.scan(b"login: ", start);
        assert_eq!(after_restart(), None);
        run_dir::write(&monitor.files.message(), &SavedMessage { pid: 1, message }).unwrap();
        assert_eq!(after_restart(), None);
    }

    #[test]
    fn a_panic_is_the_cause_of_an_exit_after_a_restart_of_the_service() {
        let dir = tempfile::tempdir().unwrap();
        let now = Instant::now();
        let mut monitor = watch(dir.path(), "qemu", now);
        monitor.scan(b"[ 9.1] Kernel panic - not syncing: x\n[ 9.2] Call Trace:\n", now);
        watch(dir.path(), "qemu", now).finish(now);
        let observed = run_dir::read(&monitor.files.console()).unwrap();
        assert_eq!(observed, Some(ObservedExit { cause: ExitCause::KernelPanic, killed: false }));
    }

    #[test]
    fn a_process_outside_the_unit_is_not_killed() {
        let dir = tempfile::tempdir().unwrap();
        let watch = watch(dir.path(), "firecracker", Instant::now());
        let path = watch.files.console();
        watch.kill(ExitCause::Shutdown);
        assert_eq!(run_dir::read(&path).unwrap(), Some(ObservedExit { cause: ExitCause::Shutdown, killed: false }));
    }
}
