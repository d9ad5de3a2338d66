//! The watchdog device, which resets the host if the fence doesn't say in time that all is well.
//!
//! The device goes on counting when the process dies that has it open. Only a close in the right way stops it
//! (`linux/watchdog.h`). [`set_timeout`] is the one place with `unsafe`: a number of that header, with an
//! argument of the type that it demands.
#![allow(unsafe_code)]

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use blixard_core::fence::Unable;
use rustix::fs::OFlags;
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

const WDIOC_SETTIMEOUT: Opcode = opcode::read_write::<u32>(b'W', 6);
/// The device only raises an alarm.
const WDIOF_ALARMONLY: u32 = 0x0400;
/// The first device of the kernel; named by default, and then any will do.
const ANY: &str = "/dev/watchdog";
const CLASS: &str = "/sys/class/watchdog";
/// The identity of the kernel's own software.
const SOFTDOG: &str = "Software Watchdog";
/// Written before the device is closed: it then stops counting, if its driver allows that.
const MAGIC_CLOSE: &[u8] = b"V";

/// A timer that resets the host unless it is petted.
pub trait Watchdog {
    /// Opens the watchdog, if that wasn't done yet: it counts from now on.
    ///
    /// # Errors
    /// It isn't there, or another has it.
    fn open(&mut self) -> Result<(), Unable>;

    /// Sets the time without being petted after which it resets the host.
    ///
    /// # Errors
    /// It can't count so far, or not so little.
    fn set_timeout(&mut self, seconds: u32) -> Result<(), Unable>;

    /// Says that all is well. A watchdog that isn't open is left alone.
    ///
    /// # Errors
    /// It wasn't heard: the host will be reset.
    fn pet(&mut self) -> io::Result<()>;

    /// Stops it from counting.
    fn disarm(&mut self);
}

/// Devices of the kernel's watchdog interface: one that a person has named, or whichever will do.
///
/// A device may take no time as short as this host's terms want it, and then the next one is tried. It may also go on
/// counting after it was closed. So all that were opened stay open, and are petted.
#[derive(Debug)]
pub struct Device {
    path: PathBuf,
    /// The last one counts by the terms.
    open: Vec<(PathBuf, File)>,
}

impl Device {
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), open: Vec::new() }
    }

    /// Opens the next device that wasn't tried yet.
    fn open_next(&mut self) -> Result<(), Unable> {
        let candidates = if self.path == Path::new(ANY) { able(Path::new(CLASS)) } else { Vec::new() };
        let named = vec![self.path.clone()];
        let mut first = None;
        for path in if candidates.is_empty() { named } else { candidates } {
            if self.open.iter().any(|(open, _)| *open == path) {
                continue;
            }
            let flags = i32::try_from(OFlags::NONBLOCK.bits()).expect("flags are small");
            match fs::OpenOptions::new().write(true).custom_flags(flags).open(&path) {
                Ok(file) => {
                    self.open.push((path, file));
                    return Ok(());
                }
                Err(error) => _ = first.get_or_insert(unable(&path, &error)),
            }
        }
        Err(first.unwrap_or_else(|| unable(&self.path, &"there is no other one")))
    }
}

fn unable(device: &Path, reason: &dyn fmt::Display) -> Unable {
    Unable::Watchdog { device: device.display().to_string(), reason: reason.to_string() }
}

/// The devices that reset a host, by what the kernel says of each. The kernel's own software comes last: it doesn't help
/// where the kernel hangs.
fn able(class: &Path) -> Vec<PathBuf> {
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
    set.map_err(|error| unable(path, &format_args!("it can't be set to {seconds} s: {error}")))?;
    // Drivers round the time. A much shorter one would reset a host whose fence is well, and a longer one would reset a
    // host after its instances have started elsewhere.
    if (seconds.div_ceil(2)..=seconds).contains(&granted) {
        Ok(())
    } else {
        Err(unable(path, &format_args!("set to {seconds} s, it counts to {granted} s")))
    }
}

impl Watchdog for Device {
    fn open(&mut self) -> Result<(), Unable> {
        if self.open.is_empty() { self.open_next() } else { Ok(()) }
    }

    fn set_timeout(&mut self, seconds: u32) -> Result<(), Unable> {
        let set = |(path, file): &(PathBuf, File)| set_timeout(path, file, seconds);
        let mut first = match self.open.last().map(set) {
            Some(Ok(())) => return Ok(()),
            Some(Err(error)) => error,
            None => return Err(unable(&self.path, &"it isn't open")),
        };
        while self.open_next().is_ok() {
            match self.open.last().map(set) {
                Some(Err(_)) | None => {}
                Some(Ok(())) => return Ok(()),
            }
        }
        // The next terms may suit one of those before.
        self.open.rotate_left(1);
        if let Unable::Watchdog { reason, .. } = &mut first
            && self.open.len() > 1
        {
            reason.push_str(", and no other device does better");
        }
        Err(first)
    }

    fn pet(&mut self) -> io::Result<()> {
        self.open.iter_mut().try_for_each(|(_, file)| file.write_all(b"1"))
    }

    fn disarm(&mut self) {
        for (_, mut file) in self.open.drain(..) {
            // If the device goes on counting, the host has to shut down within its time.
            let _ = file.write_all(MAGIC_CLOSE);
        }
    }
}

/// No watchdog, as the host's configuration says.
#[derive(Debug)]
pub struct NoWatchdog;

impl Watchdog for NoWatchdog {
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
    fn hardware_that_resets_the_host_comes_first_and_an_alarm_is_none() {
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
        assert_eq!(able(class.path()), named);
        assert_eq!(able(Path::new("/nowhere")), [""; 0].map(PathBuf::from));
    }

    #[test]
    fn a_device_that_is_named_is_the_only_one_that_is_tried() {
        let mut device = Device::at("/nowhere/watchdog");
        let error = device.open().unwrap_err().to_string();
        assert!(error.contains("/nowhere/watchdog") && error.contains("No such file"), "{error}");
        let error = device.set_timeout(2).unwrap_err().to_string();
        assert!(error.contains("isn't open"), "{error}");
    }
}
