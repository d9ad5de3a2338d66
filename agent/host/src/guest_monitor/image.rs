//! Looks after a running guest from a disk image: attaches its USB devices, and finds what keeps it from working although
//! QEMU reports no error.

use std::fs::File;
use std::path::Path;

use blixard_model::limits;
use blixard_model::types::{InstanceId, UsbSelector};
use blixard_sys::input;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::hardware::{self, BootHardware};
use super::printable_error;
use crate::files::pinned::Pinned;
use crate::guest::usb;
use crate::guest::user_data::{self, UserDataDefect};
use crate::hypervisor::qmp::{Monitor, MonitorError};
use crate::import::boot::{BootLayout, Mismatch, image_disks};
use crate::run_dir::{FileError, RunDir};
use crate::runner::Runner;
use crate::runner::declared_volumes::DeclaredVolume;
use crate::runner::script::qemu::SLEEP_PROPERTIES;
use crate::shell::word;

/// All strings are printable text.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ImageFault {
    Disk { image: String, mismatch: Mismatch },
    UserData { path: String, defect: UserDataDefect },
    UsbUnplugged { device: String },
    UsbRefused { device: String, reason: String },
}

pub fn faults(run_dir: &RunDir, instance: &InstanceId) -> Vec<ImageFault> {
    run_dir.vm_image_faults(instance).read().ok().flatten().unwrap_or_default()
}

pub(super) struct ImageWatch {
    /// Present until the user data has been examined.
    runner: Option<Runner>,
    /// The disks whose hardware QEMU has yet to report.
    unqueried: Vec<DeclaredVolume>,
    /// Has only the disks that have not matched their hardware yet. An installer may still change them.
    boot: BootHardware,
    may_sleep: bool,
    usb_devices: Vec<UsbSelector>,
    of_disks: Vec<ImageFault>,
    of_user_data: Option<ImageFault>,
    of_usb: Vec<ImageFault>,
}

impl ImageWatch {
    pub fn new(runner: Runner) -> Self {
        Self {
            unqueried: image_disks(&runner),
            boot: BootHardware::default(),
            may_sleep: runner.qemu_script().is_some_and(|script| script.sleepless_chipset().is_some()),
            usb_devices: runner.usb_devices(),
            runner: Some(runner),
            of_disks: Vec::new(),
            of_user_data: None,
            of_usb: Vec::new(),
        }
    }

    pub fn query_hardware(&mut self, monitor: &mut Monitor) -> Result<(), MonitorError> {
        if !self.unqueried.is_empty() {
            self.boot = hardware::query(monitor, &self.unqueried)?;
            self.unqueried.clear();
        }
        Ok(())
    }

    pub fn withdraw_sleep(&mut self, monitor: &mut Monitor) -> Result<(), MonitorError> {
        if self.may_sleep {
            withdraw_sleep_states(monitor)?;
            self.may_sleep = false;
        }
        Ok(())
    }

    pub fn attach_usb(&mut self, monitor: &mut Monitor) -> Result<(), MonitorError> {
        let mut faults = Vec::new();
        for (position, selector) in self.usb_devices.iter().enumerate() {
            let nodes = usb::nodes(selector);
            let device = selector.to_string();
            match usb::attach(monitor, position, &nodes) {
                Ok(()) => faults.extend(nodes.is_empty().then_some(ImageFault::UsbUnplugged { device })),
                Err(MonitorError::Refused { reason, .. }) => {
                    faults.push(ImageFault::UsbRefused { device, reason: printable_error(&reason) });
                }
                Err(error) => return Err(error),
            }
        }
        self.of_usb = faults;
        Ok(())
    }

    /// Runs as the VM user.
    pub fn examine_files(&mut self, work_dir: &Path) {
        if let Some(runner) = self.runner.take() {
            self.of_user_data = examine_user_data(&runner);
        }
        self.of_disks.clear();
        self.boot.disks.retain(|(image, hardware)| {
            let Some(layout) = layout_of(&work_dir.join(image)) else { return true };
            let mismatch =
                layout.mismatch(*hardware).filter(|found| !(self.boot.has_cdrom && *found == Mismatch::NoBootLoader));
            self.of_disks.extend(mismatch.map(|mismatch| ImageFault::Disk { image: word(image), mismatch }));
            mismatch.is_some()
        });
    }

    pub fn record(&self, run_dir: &RunDir, instance: &InstanceId) -> Result<(), FileError> {
        let found: Vec<_> = self.of_disks.iter().chain(&self.of_user_data).chain(&self.of_usb).cloned().collect();
        if found == faults(run_dir, instance) { Ok(()) } else { run_dir.vm_image_faults(instance).write(&found) }
    }
}

/// Returns `None` for a link, such as that to the copy of a guest that is arriving.
fn layout_of(image: &Path) -> Option<BootLayout> {
    let pinned = Pinned::open(image).ok().filter(|pinned| pinned.metadata.is_file())?;
    BootLayout::of(&File::open(pinned.path()).ok()?, pinned.metadata.len()).ok()
}

fn examine_user_data(runner: &Runner) -> Option<ImageFault> {
    let (_, path) =
        runner.cloud_init_files()?.into_iter().find(|(name, path)| name == "user-data" && path.is_file())?;
    let defect = user_data::defect(&input::read_file(&path, limits::CLOUD_INIT).ok()?)?;
    Some(ImageFault::UserData { path: word(path), defect })
}

/// Removes S3 and S4 from the ACPI tables of the next boot, for a guest that has migrated or is older than the launcher.
///
/// The launcher's arguments would not do for a migration: UEFI could no longer resume a guest that has booted with S3.
fn withdraw_sleep_states(monitor: &mut Monitor) -> Result<(), MonitorError> {
    for property in SLEEP_PROPERTIES {
        match monitor.execute("qom-set", &json!({ "path": "/machine/acpi-device", "property": property, "value": 1 })) {
            // The i440fx chipset accepts this only at its start.
            Ok(_) | Err(MonitorError::Refused { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::import::BOOT_DISK;
    use crate::import::boot::{DiskHardware, Firmware};
    use crate::runner::tests::TestRunner;

    /// Returns the mismatches of a UEFI guest, while its boot disk has boot code or not.
    fn mismatches<const N: usize>(has_cdrom: bool, has_code: [bool; N]) -> [Option<Mismatch>; N] {
        let runner = TestRunner::with(&[]);
        let mut watch = ImageWatch::new(runner.clone());
        let disks = vec![(BOOT_DISK.to_owned(), DiskHardware { firmware: Some(Firmware::Uefi), sector_bytes: None })];
        watch.boot = BootHardware { disks, has_cdrom };
        has_code.map(|has_code| {
            fs::write(runner.path().join(BOOT_DISK), [&[has_code.into()][..], &[0; 509], b"\x55\xaa"].concat())
                .unwrap();
            watch.examine_files(runner.path());
            if let [ImageFault::Disk { mismatch, .. }] = watch.of_disks[..] { Some(mismatch) } else { None }
        })
    }

    #[test]
    fn a_disk_is_examined_until_the_guest_has_a_way_to_boot() {
        let needs_bios = Some(Mismatch::NeedsFirmware(Firmware::Bios));
        for (has_cdrom, expected) in
            [(false, [needs_bios, Some(Mismatch::NoBootLoader), needs_bios]), (true, [needs_bios, None, None])]
        {
            assert_eq!(mismatches(has_cdrom, [true, false, true]), expected);
        }
    }
}
