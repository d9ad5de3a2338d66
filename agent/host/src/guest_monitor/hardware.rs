//! Queries QEMU for the hardware with which a guest from a disk image boots, which `image.extraArgs` may have changed.

use std::path::Path;

use serde_json::{Value, json};

use super::qemu::image_of;
use crate::hypervisor::qmp::{Monitor, MonitorError, all};
use crate::import::BOOT_DISK;
use crate::import::boot::{DiskHardware, Firmware};
use crate::runner::declared_volumes::DeclaredVolume;

/// The `firmware` of a machine without `-bios`.
const DEFAULT_BIOS: &str = "bios-256k.bin";

#[derive(PartialEq, Eq, Debug, Default)]
pub struct BootHardware {
    /// How the guest uses each image. Empty if it has a kernel or BIOS of its own, whose needs are unknown.
    pub disks: Vec<(String, DiskHardware)>,
    pub has_cdrom: bool,
}

pub fn query(monitor: &mut Monitor, volumes: &[DeclaredVolume]) -> Result<BootHardware, MonitorError> {
    if property(monitor, "/machine", "kernel")? != "" || property(monitor, "/machine", "firmware")? != DEFAULT_BIOS {
        return Ok(BootHardware::default());
    }
    let drives = monitor.execute("query-block", &json!({}))?;
    let firmware = if all(&drives).any(|drive| drive["device"] == "pflash0") { Firmware::Uefi } else { Firmware::Bios };
    let mut disks = Vec::new();
    for volume in volumes {
        let drive = all(&drives).find(|drive| image_of(drive) == Path::new(&volume.image));
        let sector_bytes = match drive.and_then(|drive| drive["qdev"].as_str()) {
            Some(device) => property(monitor, device, "logical_block_size")?.as_u64(),
            // A block job may hide the name of the image.
            None => volume.sector_bytes,
        };
        let firmware = (volume.image == BOOT_DISK).then_some(firmware);
        disks.push((volume.image.clone(), DiskHardware { firmware, sector_bytes }));
    }
    let has_cdrom = all(&drives).any(|drive| drive["tray_open"].is_boolean() && drive["inserted"].is_object());
    Ok(BootHardware { disks, has_cdrom })
}

fn property(monitor: &mut Monitor, path: &str, name: &str) -> Result<Value, MonitorError> {
    monitor.execute("qom-get", &json!({ "path": path, "property": name }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hypervisor::qmp::tests::scripted;

    fn queried(kernel: &str, bios: &str, other_drive: &Value) -> BootHardware {
        let drives = json!([other_drive, { "qdev": "root", "inserted": { "file": BOOT_DISK } }]);
        let (mut monitor, _qemu) = scripted(&[json!(kernel), json!(bios), drives, json!(4096)]);
        query(&mut monitor, &[DeclaredVolume { image: BOOT_DISK.to_owned(), ..DeclaredVolume::default() }]).unwrap()
    }

    #[test]
    fn qemu_reports_the_firmware_the_sector_size_and_the_cdrom() {
        for (drive, firmware, has_cdrom) in [
            (json!({ "device": "pflash0", "inserted": {} }), Firmware::Uefi, false),
            (json!({ "tray_open": false, "inserted": {} }), Firmware::Bios, true),
            (json!({ "tray_open": false }), Firmware::Bios, false),
        ] {
            let disks =
                vec![(BOOT_DISK.to_owned(), DiskHardware { firmware: Some(firmware), sector_bytes: Some(4096) })];
            assert_eq!(queried("", DEFAULT_BIOS, &drive), BootHardware { disks, has_cdrom });
        }
        assert!(queried("/boot/linux", DEFAULT_BIOS, &json!({})).disks.is_empty());
        assert!(queried("", "own.fd", &json!({})).disks.is_empty());
    }
}
