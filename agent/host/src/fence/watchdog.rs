//! The watchdog device, which resets the host unless the fence pets it in time.
//!
//! If the driver supports magic close, only that stops the timer, which therefore outlasts the process that opened the
//! device. Each `unsafe` block is an ioctl from `linux/watchdog.h`, with an argument of the required type.
#![allow(unsafe_code)]

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use blixard_model::fence::Unable;
use rustix::fs::OFlags;
use rustix::ioctl::{Getter, Opcode, Updater, ioctl, opcode};

use crate::run_dir::{self, RunDir};

/// `struct watchdog_info`: the options, the firmware version, and 32 bytes of identity.
type WatchdogInfo = [u32; 10];

const WDIOC_GETSUPPORT: Opcode = opcode::read::<WatchdogInfo>(b'W', 0);
const WDIOC_SETTIMEOUT: Opcode = opcode::read_write::<u32>(b'W', 6);
/// Without this option, the kernel stops the timer whenever the device is closed.
const WDIOF_MAGICCLOSE: u32 = 0x0100;
/// The device only raises an alarm.
const WDIOF_ALARMONLY: u32 = 0x0400;
/// The kernel's first watchdog device. It is the default, and means that any usable device may be chosen.
const DEFAULT_DEVICE: &str = "/dev/watchdog";
const CLASS: &str = "/sys/class/watchdog";
/// The identity of the kernel's software watchdog.
const SOFTDOG: &str = "Software Watchdog";
/// Written before closing the device to stop its timer, if the driver allows that.
const MAGIC_CLOSE: &[u8] = b"V";

/// A timer that resets the host unless it is petted.
pub trait Watchdog {
    /// Opens the watchdog, which starts its timer. Does nothing if it is already open.
    ///
    /// # Errors
    /// Fails if the device is missing or in use.
    fn open(&mut self) -> Result<(), Unable>;

    /// Sets how long after the last pet the watchdog resets the host.
    ///
    /// # Errors
    /// Fails if the device does not support the timeout.
    fn set_timeout(&mut self, seconds: u32) -> Result<(), Unable>;

    /// Switches from the software watchdog to a hardware device that has appeared since the timeout was set.
    /// udev may load the driver at any time after the fence has started.
    fn adopt_hardware(&mut self) {}

    /// Restarts the timer. Does nothing if the watchdog is not open.
    ///
    /// # Errors
    /// Fails if the write fails. The host will then be reset.
    fn pet(&mut self) -> io::Result<()>;

    /// Stops the timer.
    fn disarm(&mut self);

    /// Returns whether the host is really reset if the pets stop, even if this process has died.
    fn resets_host(&self) -> bool {
        true
    }
}

/// A kernel watchdog device: the configured one, or any usable one.
///
/// If a device does not support the timeout that the lease terms require, the next is tried. A device may keep running
/// after it is closed, so opened hardware stays open and is petted.
#[derive(Debug)]
pub struct Device {
    path: PathBuf,
    /// The directory in sysfs that lists the devices, unless only `path` may be used.
    class: Option<PathBuf>,
    /// See [`RunDir::fence_watchdogs`].
    record: PathBuf,
    open: Vec<OpenDevice>,
    /// The devices that another program had open. They stay that program's, even while it restarts.
    busy: Vec<PathBuf>,
    timeout_seconds: Option<u32>,
}

#[derive(Debug)]
struct OpenDevice {
    candidate: Candidate,
    file: File,
    /// Whether the device has accepted the timeout from the lease terms.
    has_timeout: bool,
}

/// A device that can reset the host.
#[derive(Debug)]
struct Candidate {
    path: PathBuf,
    is_software: bool,
    /// Whether its timer is running, for another program or for a fence that has died.
    is_active: bool,
    /// Whether a magic close is known to stop its timer.
    can_stop: bool,
}

impl OpenDevice {
    fn set_timeout(&mut self, seconds: u32) -> Result<(), Unable> {
        let result = set_timeout(&self.candidate.path, &self.file, seconds);
        self.has_timeout = result.is_ok();
        result
    }

    fn resets_host(&self) -> bool {
        self.has_timeout && supports_magic_close(&self.file)
    }

    fn stop(mut self) {
        // If the timer keeps running, the host must shut down before it expires.
        let _ = self.file.write_all(MAGIC_CLOSE);
    }
}

impl Device {
    pub fn new(path: impl Into<PathBuf>, run_dir: &RunDir) -> Self {
        let path = path.into();
        let class = (path == Path::new(DEFAULT_DEVICE)).then(|| CLASS.into());
        Self {
            path,
            class,
            record: run_dir.fence_watchdogs(),
            open: Vec::new(),
            busy: Vec::new(),
            timeout_seconds: None,
        }
    }

    /// Returns the devices that are neither open nor busy, in order of preference.
    fn untried(&self) -> Vec<Candidate> {
        let mut candidates = self.class.as_ref().map_or_default(|class| usable_devices(class, &self.path));
        if candidates.is_empty() {
            candidates.push(Candidate {
                path: self.path.clone(),
                is_software: false,
                is_active: false,
                can_stop: false,
            });
        }
        let is_open = |path: &Path| self.open.iter().any(|device| device.candidate.path == path);
        candidates.retain(|candidate| !is_open(&candidate.path) && !self.busy.contains(&candidate.path));
        candidates
    }

    fn read_record(&self) -> Option<BTreeSet<PathBuf>> {
        run_dir::read(&self.record).ok().flatten()
    }

    fn record_open_devices(&self) {
        let mut own = self.read_record().unwrap_or_default();
        own.extend(self.open.iter().map(|device| device.candidate.path.clone()));
        if run_dir::write(&self.record, &own).is_err() {
            // With an incomplete record, the next fence would let a device reset the host.
            _ = run_dir::remove(&self.record);
        }
    }

    /// Returns the running devices that no fence has opened. Without a record, an older fence may have opened any.
    fn foreign(&self) -> Vec<PathBuf> {
        let Some(own) = self.read_record() else { return Vec::new() };
        let active = self.untried().into_iter().filter(|candidate| candidate.is_active);
        active.map(|candidate| candidate.path).filter(|path| !own.contains(path)).collect()
    }

    fn open_device(&mut self, candidate: Candidate) -> Result<&mut OpenDevice, Unable> {
        let flags = i32::try_from(OFlags::NONBLOCK.bits()).expect("the flag fits in an i32");
        match fs::OpenOptions::new().write(true).custom_flags(flags).open(&candidate.path) {
            Ok(file) => {
                self.open.push(OpenDevice { candidate, file, has_timeout: false });
                self.record_open_devices();
                Ok(self.open.last_mut().expect("a device was just added"))
            }
            Err(error) => {
                if error.kind() == io::ErrorKind::ResourceBusy {
                    self.busy.push(candidate.path.clone());
                }
                Err(unable(&candidate.path, &error))
            }
        }
    }

    /// Opens further devices until one accepts the timeout, unless a hardware device already has it.
    fn open_best(&mut self, seconds: u32) {
        if self.open.iter().any(|device| device.has_timeout && !device.candidate.is_software) {
            return;
        }
        for candidate in self.untried() {
            if self.open_device(candidate).and_then(|device| device.set_timeout(seconds)).is_ok() {
                return;
            }
        }
    }
}

fn unable(device: &Path, reason: &dyn fmt::Display) -> Unable {
    Unable::Watchdog { device: device.display().to_string(), reason: reason.to_string() }
}

/// Returns the devices that can reset the host, according to sysfs. The software watchdog comes last, because it does
/// not help if the kernel hangs.
///
/// Their nodes are in the directory of the `default` device.
fn usable_devices(class: &Path, default: &Path) -> Vec<Candidate> {
    let mut able = Vec::new();
    for entry in fs::read_dir(class).into_iter().flatten().flatten() {
        let value = |file| fs::read_to_string(entry.path().join(file)).unwrap_or_default().trim().to_owned();
        let options = value("options");
        let options = options.strip_prefix("0x").and_then(|digits| u32::from_str_radix(digits, 16).ok()).unwrap_or(0);
        if options & WDIOF_ALARMONLY == 0 {
            able.push(Candidate {
                path: default.with_file_name(entry.file_name()),
                is_software: value("identity") == SOFTDOG,
                is_active: value("state") == "active",
                can_stop: value("nowayout") == "0",
            });
        }
    }
    able.sort_by_key(|device| (device.is_software, device.path.as_os_str().len(), device.path.clone()));
    able
}

fn set_timeout(path: &Path, file: &File, seconds: u32) -> Result<(), Unable> {
    let mut granted = seconds;
    // SAFETY: WDIOC_SETTIMEOUT reads and writes an int.
    let set = unsafe { ioctl(file, Updater::<WDIOC_SETTIMEOUT, u32>::new(&mut granted)) };
    set.map_err(|error| unable(path, &format_args!("cannot set the timeout to {seconds} s: {error}")))?;
    // Drivers round the timeout. A much shorter timeout would reset a host whose fence is healthy, and a longer one
    // would reset the host only after its instances have started elsewhere.
    if (seconds.div_ceil(2)..=seconds).contains(&granted) {
        Ok(())
    } else {
        Err(unable(path, &format_args!("requested a timeout of {seconds} s, but the device set {granted} s")))
    }
}

fn supports_magic_close(file: &File) -> bool {
    // SAFETY: WDIOC_GETSUPPORT writes a `struct watchdog_info`.
    let info = unsafe { ioctl(file, Getter::<WDIOC_GETSUPPORT, WatchdogInfo>::new()) };
    info.is_ok_and(|[options, ..]| options & WDIOF_MAGICCLOSE != 0)
}

impl Watchdog for Device {
    /// The device is open while the fence is armed, and so whenever a VM with automatic failover starts.
    fn resets_host(&self) -> bool {
        self.open.is_empty() || self.open.iter().any(OpenDevice::resets_host)
    }

    /// Opens the preferred device, and all others that an earlier fence has left running.
    ///
    /// One that another program has left running is the last resort, because opening it cancels that program's reset.
    fn open(&mut self) -> Result<(), Unable> {
        if !self.open.is_empty() {
            return Ok(());
        }

        // Without any device the host has no fence, so one that was busy is worth another attempt.
        self.busy.clear();
        let foreign = self.foreign();
        let mut candidates = self.untried();
        candidates.sort_by_key(|candidate| foreign.contains(&candidate.path));

        let mut first_error = None;
        for candidate in candidates {
            if !self.open.is_empty() && foreign.contains(&candidate.path) {
                self.busy.push(candidate.path);
            } else if (self.open.is_empty() || candidate.is_active)
                && let Err(error) = self.open_device(candidate)
            {
                first_error.get_or_insert(error);
            }
        }

        match first_error {
            Some(error) if self.open.is_empty() => Err(error),
            _ => Ok(()),
        }
    }

    fn set_timeout(&mut self, seconds: u32) -> Result<(), Unable> {
        if self.open.is_empty() {
            return Err(unable(&self.path, &"the device is not open"));
        }
        self.timeout_seconds = Some(seconds);
        let errors: Vec<_> = self.open.iter_mut().filter_map(|device| device.set_timeout(seconds).err()).collect();
        self.open_best(seconds);
        if self.open.iter().any(|device| device.has_timeout) {
            return Ok(());
        }
        let mut first = errors.into_iter().next().expect("an open device has rejected the timeout");
        if let Unable::Watchdog { reason, .. } = &mut first
            && self.open.len() > 1
        {
            reason.push_str(", and no other device supports the timeout");
        }
        Err(first)
    }

    fn adopt_hardware(&mut self) {
        if let Some(seconds) = self.timeout_seconds {
            self.open_best(seconds);
        }
        // After a downgrade, the next fence would take over only the hardware.
        if self.open.iter().any(|device| !device.candidate.is_software && device.resets_host()) {
            let is_superseded = |device: &mut OpenDevice| device.candidate.is_software && device.candidate.can_stop;
            self.open.extract_if(.., is_superseded).for_each(OpenDevice::stop);
        }
    }

    fn pet(&mut self) -> io::Result<()> {
        self.open.iter_mut().try_for_each(|device| device.file.write_all(b"1"))
    }

    fn disarm(&mut self) {
        self.open.drain(..).for_each(OpenDevice::stop);
    }
}

/// A no-op watchdog, for hosts that are configured without a device.
#[derive(Debug)]
pub struct NoWatchdog;

impl Watchdog for NoWatchdog {
    fn resets_host(&self) -> bool {
        false
    }

    fn open(&mut self) -> Result<(), Unable> {
        Ok(())
    }

    fn set_timeout(&mut self, _seconds: u32) -> Result<(), Unable> {
        Ok(())
    }

    fn pet(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn disarm(&mut self) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hardware_watchdogs_come_first_and_alarm_only_devices_are_skipped() {
        let class = tempfile::tempdir().unwrap();
        for (name, identity, options) in [
            ("watchdog0", SOFTDOG, "0x8180"),
            ("watchdog1", "Intel AMT", "0x8480"),
            ("watchdog10", "later", "0x8180"),
            ("watchdog2", "iTCO_wdt", "0x8180"),
        ] {
            fs::create_dir(class.path().join(name)).unwrap();
            fs::write(class.path().join(name).join("identity"), format!("{identity}\n")).unwrap();
            fs::write(class.path().join(name).join("options"), format!("{options}\n")).unwrap();
        }
        let named = ["watchdog2", "watchdog10", "watchdog0"].map(|name| Path::new("/dev").join(name));
        let found: Vec<_> =
            usable_devices(class.path(), DEFAULT_DEVICE.as_ref()).into_iter().map(|device| device.path).collect();
        assert_eq!(found, named);
        assert!(usable_devices(Path::new("/nowhere"), DEFAULT_DEVICE.as_ref()).is_empty());
    }

    #[test]
    fn a_device_that_does_not_report_magic_close_is_not_relied_on_for_a_reset() {
        assert_eq!(WDIOC_GETSUPPORT, 0x8028_5700);
        let file = tempfile::NamedTempFile::new().unwrap();
        let run = tempfile::tempdir().unwrap();
        let mut device = Device::new(file.path(), &RunDir::new(run.path()));
        device.open().unwrap();
        device.open[0].has_timeout = true;
        assert!(!device.resets_host());
    }

    /// Starts a fence on a fake host whose devices have these states, and returns the numbers of those that it pets.
    fn petted_devices(root: &Path, states: &[&str]) -> Vec<usize> {
        let node = |number| root.join(format!("watchdog{number}"));
        for (number, state) in states.iter().enumerate() {
            let entry = root.join(format!("class/watchdog{number}"));
            fs::create_dir_all(&entry).unwrap();
            fs::write(entry.join("state"), state).unwrap();
            if *state == "unusable" {
                _ = fs::remove_file(node(number));
            } else {
                fs::write(node(number), "").unwrap();
            }
        }
        let mut device =
            Device { class: Some(root.join("class")), ..Device::new(root.join("watchdog"), &RunDir::new(root)) };
        device.open().unwrap();
        // A file rejects the timeout, so the fence tries every device that it may use.
        device.set_timeout(3).unwrap_err();
        device.pet().unwrap();
        (0..states.len()).filter(|number| fs::read(node(*number)).is_ok_and(|pets| !pets.is_empty())).collect()
    }

    #[test]
    fn a_restarted_fence_takes_the_device_of_another_program_only_if_it_has_no_other() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(petted_devices(root.path(), &["unusable", "inactive", "inactive"]), [1, 2]);
        assert_eq!(petted_devices(root.path(), &["active"; 4]), [1, 2]);
        assert_eq!(petted_devices(root.path(), &["active", "unusable", "unusable", "active"]), [0]);
    }

    #[test]
    fn all_running_devices_are_taken_over_from_a_fence_that_kept_no_record() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(petted_devices(root.path(), &["active"; 2]), [0, 1]);
    }

    #[test]
    fn a_configured_device_is_the_only_one_tried() {
        let mut device = Device::new("/nowhere/watchdog", &RunDir::new("/nowhere"));
        let error = device.open().unwrap_err().to_string();
        assert!(error.contains("/nowhere/watchdog") && error.contains("No such file"), "{error}");
        let error = device.set_timeout(2).unwrap_err().to_string();
        assert!(error.contains("is not open"), "{error}");
    }
}
