//! Finds out which firmware and which sector size a disk requires. Its contents are untrusted input.
//!
//! No file system is read, so a disk with any boot code, or with any FAT partition, passes for that firmware.

use std::fmt;
use std::fs::File;

use serde::{Deserialize, Serialize};

use super::error::ImportSourceError;
use super::fields::{has, read_at, slice};
use super::format::HEAD_BYTES;
use super::{BOOT_DISK, FIRMWARE_VARIABLES, partitions, superblock};
use crate::runner::Runner;
use crate::runner::declared_volumes::{DeclaredVolume, find};

/// With these in `image.extraArgs`, the options do not describe how the guest boots. `modules/cluster/images.nix` has them too.
const BOOT_OVERRIDES: [&str; 3] = [" -kernel ", " -bios ", ".logical_block_size"];
/// The size of an MBR's code, which the disk's identifier follows.
const BOOT_CODE_BYTES: usize = 440;
/// How the generic MBRs of parted and of Windows begin. They only start the active partition.
const CHAIN_LOADERS: [&[u8]; 2] = [b"\xfa\xb8\x00\x10\x8e\xd0\xbc\x00\xb0", b"\x33\xc0\x8e\xd0\xbc\x00\x7c\x8e\xc0"];

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, clap::ValueEnum)]
pub enum Firmware {
    Uefi,
    Bios,
}

/// How a guest uses a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskHardware {
    /// `None` if the guest does not boot from the disk.
    pub firmware: Option<Firmware>,
    /// `None` stands for 512.
    pub sector_bytes: Option<u64>,
}

/// Returns the volumes that are the disks of a guest from a disk image.
pub(crate) fn image_disks(runner: &Runner) -> Vec<DeclaredVolume> {
    let mut volumes = runner.declared_volumes().unwrap_or_default();
    volumes.retain(|volume| volume.seed.is_some() && volume.image != FIRMWARE_VARIABLES);
    volumes
}

/// Returns how a guest will use a disk, as far as that is known while there is no QEMU to query.
pub fn declared_hardware(runner: &Runner, image: &str) -> Option<DiskHardware> {
    let script = runner.script();
    if BOOT_OVERRIDES.iter().any(|argument| script.contains(argument)) {
        return None;
    }
    let disk = image_disks(runner).into_iter().find(|disk| disk.image == image)?;
    let volumes = runner.declared_volumes()?;
    let firmware = if find(&volumes, FIRMWARE_VARIABLES).is_some() { Firmware::Uefi } else { Firmware::Bios };
    Some(DiskHardware { firmware: (image == BOOT_DISK).then_some(firmware), sector_bytes: disk.sector_bytes })
}

/// What a firmware finds on a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BootLayout {
    has_boot_code: bool,
    /// Whether it has a file system that UEFI can read.
    has_uefi_volume: bool,
    has_partitions: bool,
    sector_bytes: Option<u64>,
}

/// Why a guest cannot use a disk. The text continues a sentence that starts with the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Mismatch {
    NeedsFirmware(Firmware),
    NeedsSectorBytes(u64),
    NoBootLoader,
}

impl BootLayout {
    /// Examines the first `bytes` of a raw disk.
    ///
    /// # Errors
    /// The disk cannot be read, or its GPT is damaged.
    pub fn of(disk: &File, bytes: u64) -> Result<Self, ImportSourceError> {
        let table = partitions::read(&|at, length| read_at(disk, at, length), bytes)?;
        let head = read_at(disk, 0, HEAD_BYTES).map_err(ImportSourceError::Read)?;
        // A hybrid ISO has its FAT file system in a file.
        let mut has_uefi_volume = superblock::read(&head).is_some_and(|found| matches!(found.kind, "vfat" | "iso9660"));
        let mut sector_bytes = table.sector_bytes;
        for partition in &table.partitions {
            let start = read_at(disk, partition.from, HEAD_BYTES).map_err(ImportSourceError::Read)?;
            has_uefi_volume |= superblock::is_fat(&start);
            // An MBR does not state its unit, but a file system at this offset confirms it.
            sector_bytes = sector_bytes.or_else(|| superblock::read(&start).map(|_| partitions::SECTOR));
        }
        let has_partitions = !table.partitions.is_empty();
        Ok(Self { has_boot_code: has_boot_code(&head), has_uefi_volume, has_partitions, sector_bytes })
    }

    pub fn mismatch(self, hardware: DiskHardware) -> Option<Mismatch> {
        let declared_bytes = hardware.sector_bytes.unwrap_or(partitions::SECTOR);
        match self.sector_bytes {
            Some(bytes) if bytes != declared_bytes => return Some(Mismatch::NeedsSectorBytes(bytes)),
            // The partitions of an MBR are elsewhere with such sectors.
            None if self.has_partitions && declared_bytes != partitions::SECTOR => return None,
            _ => {}
        }
        match (hardware.firmware?, self.has_uefi_volume, self.has_boot_code) {
            (Firmware::Uefi, true, _) | (Firmware::Bios, _, true) => None,
            (Firmware::Uefi, false, true) => Some(Mismatch::NeedsFirmware(Firmware::Bios)),
            (Firmware::Bios, true, false) => Some(Mismatch::NeedsFirmware(Firmware::Uefi)),
            (_, false, false) => Some(Mismatch::NoBootLoader),
        }
    }
}

fn has_boot_code(mbr: &[u8]) -> bool {
    if CHAIN_LOADERS.iter().any(|code| mbr.starts_with(code)) {
        return slice(mbr, 446, 64).as_chunks::<16>().0.iter().any(|entry| entry[0] == 0x80);
    }
    has(mbr, 510, b"\x55\xaa") && slice(mbr, 0, BOOT_CODE_BYTES).iter().any(|byte| *byte != 0)
}

impl Mismatch {
    pub fn remedy(self) -> String {
        match self {
            Self::NeedsFirmware(Firmware::Bios) => "set image.firmware = \"bios\"".to_owned(),
            Self::NeedsFirmware(Firmware::Uefi) => "set image.firmware = \"uefi\"".to_owned(),
            Self::NeedsSectorBytes(bytes) => format!("set image.sectorSize, or that of an extra disk, to {bytes}"),
            Self::NoBootLoader => {
                "use the image of a whole, bootable disk, or install a system from image.cdrom".to_owned()
            }
        }
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NeedsFirmware(Firmware::Bios) => f.write_str("has no EFI system partition, so UEFI cannot boot it"),
            Self::NeedsFirmware(Firmware::Uefi) => {
                f.write_str("has no boot code or no active partition, so a BIOS cannot boot it")
            }
            Self::NeedsSectorBytes(bytes) => {
                write!(f, "is partitioned for {bytes}-byte sectors, and unreadable with others")
            }
            Self::NoBootLoader => f.write_str("has neither an EFI system partition nor boot code"),
        }
    }
}

#[cfg(test)]
mod tests;
