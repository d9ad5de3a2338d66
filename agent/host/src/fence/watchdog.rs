//! The watchdog device, which resets the host unless the fence pets it in time.
//!
//! If the driver supports magic close, only that stops the timer, which therefore outlasts the process that opened the
//! device. Each `unsafe` block is an ioctl from `linux/watchdog.h`, with an argument of the required type.
#![allow(unsafe_code)]

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use blixard_core::fence::Unable;
use rustix::fs::OFlags;
use rustix::ioctl::{Getter, Opcode, Updater, ioctl, opcode};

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
/// after it is closed, so all opened devices stay open and are petted.
#[derive(Debug)]
pub struct Device {
    path: PathBuf,
    /// The last device has the timeout from the lease terms.
    open: Vec<(PathBuf, File)>,
}

impl Device {
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), open: Vec::new() }
    }

    /// Opens the next untried device.
    fn open_next(&mut self) -> Result<(), Unable> {
        let candidates =
            if self.path == Path::new(DEFAULT_DEVICE) { usable_devices(Path::new(CLASS)) } else { Vec::new() };
        let named = vec![self.path.clone()];
        let mut first = None;
        for path in if candidates.is_empty() { named } else { candidates } {
            if self.open.iter().any(|(open, _)| *open == path) {
                continue;
            }
            let flags = i32::try_from(OFlags::NONBLOCK.bits()).expect("the flag fits in an i32");
            match fs::OpenOptions::new().write(true).custom_flags(flags).open(&path) {
                Ok(file) => {
                    self.open.push((path, file));
                    return Ok(());
                }
                Err(error) => _ = first.get_or_insert(unable(&path, &error)),
            }
        }
        Err(first.unwrap_or_else(|| unable(&self.path, &"no other device is available")))
    }
}

fn unable(device: &Path, reason: &dyn fmt::Display) -> Unable {
    Unable::Watchdog { device: device.display().to_string(), reason: reason.to_string() }
}

/// Returns the devices that can reset the host, according to sysfs. The software watchdog comes last, because it does
/// not help if the kernel hangs.
fn usable_devices(class: &Path) -> Vec<PathBuf> {
    let mut able = Vec::new();
    for entry in fs::read_dir(class).into_iter().flatten().flatten() {
        let value = |file| fs::read_to_string(entry.path().join(file)).unwrap_or_default().trim().to_owned();
        let options = value("options");
        let options = options.strip_prefix("0x").and_then(|digits| u32::from_str_radix(digits, 16).ok()).unwrap_or(0);
        if options & WDIOF_ALARMONLY == 0 {
            let name = entry.file_name();
            able.push((value("identity") == SOFTDOG, name.len(), Path::new("/dev").join(name)));
        }
    }
    able.sort();
    able.into_iter().map(|(.., path)| path).collect()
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
        self.open.last().is_none_or(|(_, file)| supports_magic_close(file))
    }

    fn open(&mut self) -> Result<(), Unable> {
        if self.open.is_empty() { self.open_next() } else { Ok(()) }
    }

    fn set_timeout(&mut self, seconds: u32) -> Result<(), Unable> {
        let set = |(path, file): &(PathBuf, File)| set_timeout(path, file, seconds);
        let mut first = match self.open.last().map(set) {
            Some(Ok(())) => return Ok(()),
            Some(Err(error)) => error,
            None => return Err(unable(&self.path, &"the device is not open")),
        };
        while self.open_next().is_ok() {
            match self.open.last().map(set) {
                Some(Err(_)) | None => {}
                Some(Ok(())) => return Ok(()),
            }
        }
        // One of the earlier devices may support the next lease terms.
        self.open.rotate_left(1);
        if let Unable::Watchdog { reason, .. } = &mut first
            && self.open.len() > 1
        {
            reason.push_str(", and no other device supports the timeout");
        }
        Err(first)
    }

    fn pet(&mut self) -> io::Result<()> {
        self.open.iter_mut().try_for_each(|(_, file)| file.write_all(b"1"))
    }

    fn disarm(&mut self) {
        for (_, mut file) in self.open.drain(..) {
            // If the timer keeps running, the host must shut down before it expires.
            let _ = file.write_all(MAGIC_CLOSE);
        }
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
        assert_eq!(usable_devices(class.path()), named);
        assert_eq!(usable_devices(Path::new("/nowhere")), [""; 0].map(PathBuf::from));
    }

    #[test]
    fn a_device_that_does_not_report_magic_close_is_not_relied_on_for_a_reset() {
        assert_eq!(WDIOC_GETSUPPORT, 0x8028_5700);
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut device = Device::new(file.path());
        device.open().unwrap();
        assert!(!device.resets_host());
    }

    #[test]
    fn a_configured_device_is_the_only_one_tried() {
        let mut device = Device::new("/nowhere/watchdog");
        let error = device.open().unwrap_err().to_string();
        assert!(error.contains("/nowhere/watchdog") && error.contains("No such file"), "{error}");
        let error = device.set_timeout(2).unwrap_err().to_string();
        assert!(error.contains("is not open"), "{error}");
    }
}
