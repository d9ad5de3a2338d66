//! Looks after a running guest from a disk image: attaches its USB devices, and finds what keeps it from working although
//! QEMU reports no error.

use std::fs::File;
use std::path::Path;

use blixard_core::limits;
use blixard_core::types::{InstanceId, UsbSelector};
use blixard_core::untrusted::abbreviate;
use blixard_sys::{error_chain, input};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::guest::MAX_ERROR_BYTES;
use crate::files::pinned::Pinned;
use crate::guest::usb;
use crate::guest::user_data::{self, Defect};
use crate::hypervisor::qmp::{Monitor, MonitorError};
use crate::import::boot::{Firmware, Hardware, Layout, Mismatch};
use crate::import::{BOOT_DISK, FIRMWARE_VARIABLES};
use crate::run_dir::RunDir;
use crate::runner::Runner;
use crate::runner::declared_volumes::find;
use crate::runner::script::qemu::SLEEP_PROPERTIES;
use crate::shell::word;

/// With these in `image.extraArgs`, the options do not describe how the guest boots. `modules/cluster/images.nix` has them too.
const BOOT_OVERRIDES: [&str; 3] = [" -kernel ", " -bios ", ".logical_block_size"];

/// All strings are printable text.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ImageFault {
    Disk { image: String, mismatch: Mismatch },
    UserData { path: String, defect: Defect },
    UsbUnplugged { device: String },
    UsbRefused { device: String, reason: String },
}

pub fn faults(run_dir: &RunDir, instance: &InstanceId) -> Vec<ImageFault> {
    run_dir.vm_image_faults(instance).read().ok().flatten().unwrap_or_default()
}

pub(super) struct ImageWatch {
    /// Present until the user data has been examined.
    runner: Option<Runner>,
    /// The disks that have not matched their hardware yet. An installer may still change them.
    disks: Vec<(String, Hardware)>,
    has_cdrom: bool,
    may_sleep: bool,
    usb_devices: Vec<UsbSelector>,
    of_disks: Vec<ImageFault>,
    of_user_data: Option<ImageFault>,
    of_usb: Vec<ImageFault>,
}

impl ImageWatch {
    pub fn new(runner: Runner) -> Self {
        Self {
            disks: declared_disks(&runner),
            has_cdrom: runner.script().contains("drive=cdrom"),
            may_sleep: runner.qemu_script().is_some_and(|script| script.sleepless_chipset().is_some()),
            usb_devices: runner.usb_devices(),
            runner: Some(runner),
            of_disks: Vec::new(),
            of_user_data: None,
            of_usb: Vec::new(),
        }
    }

    pub fn update_hardware(&mut self, monitor: &mut Monitor) -> Result<(), MonitorError> {
        if self.may_sleep {
            withdraw_sleep_states(monitor)?;
            self.may_sleep = false;
        }
        let mut faults = Vec::new();
        for (position, selector) in self.usb_devices.iter().enumerate() {
            let nodes = usb::nodes(selector);
            let device = selector.to_string();
            match usb::attach(monitor, position, &nodes) {
                Ok(()) => faults.extend(nodes.is_empty().then_some(ImageFault::UsbUnplugged { device })),
                Err(MonitorError::Refused { reason, .. }) => {
                    faults.push(ImageFault::UsbRefused { device, reason: abbreviate(&reason, MAX_ERROR_BYTES) });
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
        self.disks.retain(|(image, hardware)| {
            let Some(layout) = layout_of(&work_dir.join(image)) else { return true };
            let mismatch =
                layout.mismatch(*hardware).filter(|found| !(self.has_cdrom && *found == Mismatch::NoBootLoader));
            self.of_disks.extend(mismatch.map(|mismatch| ImageFault::Disk { image: word(image), mismatch }));
            mismatch.is_some()
        });
    }

    pub fn record(&self, run_dir: &RunDir, instance: &InstanceId) {
        let found: Vec<_> = self.of_disks.iter().chain(&self.of_user_data).chain(&self.of_usb).cloned().collect();
        if found != faults(run_dir, instance)
            && let Err(error) = run_dir.vm_image_faults(instance).write(&found)
        {
            eprintln!("blixard guest monitor: {}", error_chain(&error));
        }
    }
}

/// Returns how the guest uses each of its disks, as far as that is known.
pub fn declared_disks(runner: &Runner) -> Vec<(String, Hardware)> {
    let script = runner.script();
    if BOOT_OVERRIDES.iter().any(|argument| script.contains(argument)) {
        return Vec::new();
    }
    let volumes = runner.declared_volumes().unwrap_or_default();
    let firmware = if find(&volumes, FIRMWARE_VARIABLES).is_some() { Firmware::Uefi } else { Firmware::Bios };
    let disks = volumes.into_iter().filter(|volume| volume.seed.is_some() && volume.image != FIRMWARE_VARIABLES);
    disks
        .map(|disk| {
            let firmware = (disk.image == BOOT_DISK).then_some(firmware);
            (disk.image, Hardware { firmware, sector_bytes: disk.sector_bytes })
        })
        .collect()
}

/// Returns `None` for a link, such as that to the copy of a guest that is arriving.
fn layout_of(image: &Path) -> Option<Layout> {
    let pinned = Pinned::open(image).ok().filter(|pinned| pinned.metadata.is_file())?;
    Layout::of(&File::open(pinned.path()).ok()?, pinned.metadata.len()).ok()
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
    use crate::runner::tests::TestRunner;

    /// Returns the mismatches of a UEFI guest with this script, while its boot disk has boot code or not.
    fn mismatches<const N: usize>(script: &str, has_code: [bool; N]) -> [Option<Mismatch>; N] {
        let list = [BOOT_DISK, FIRMWARE_VARIABLES]
            .map(|image| format!("#: volume {}\n", json!({ "image": image, "seed": {} })));
        let runner = TestRunner::with(&[("bin/blixard-volumes", &list.concat()), ("bin/microvm-run", script)]);
        let mut watch = ImageWatch::new(runner.clone());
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
        assert_eq!(mismatches("", [true, false, true]), [needs_bios, Some(Mismatch::NoBootLoader), needs_bios]);
        assert_eq!(mismatches("-device ide-cd,drive=cdrom", [true, false, true]), [needs_bios, None, None]);
        assert_eq!(mismatches("qemu -kernel /boot/linux", [true]), [None]);
    }
}
