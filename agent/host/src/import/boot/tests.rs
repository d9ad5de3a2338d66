use std::io::Cursor;
use std::os::unix::fs::FileExt as _;

use super::Firmware::{Bios, Uefi};
use super::Mismatch::{NeedsFirmware, NeedsSectorBytes, NoBootLoader};
use super::*;

const MIB: u64 = 1 << 20;

/// Returns a disk with a GPT, whose only partition is its second MiB.
fn disk(sector: u64) -> File {
    let mut entry = [[1; 32].as_slice(), &(MIB / sector).to_le_bytes(), &(2 * MIB / sector - 1).to_le_bytes()].concat();
    entry.resize(128, 0);
    let mut header = b"EFI PART".to_vec();
    header.resize(92, 0);
    for (at, value) in [(12, 92), (72, 2), (80, 1), (84, 128), (88, crc32fast::hash(&entry))] {
        header[at..at + 4].copy_from_slice(&value.to_le_bytes());
    }
    let checksum = crc32fast::hash(&header).to_le_bytes();
    let file = tempfile::tempfile().unwrap();
    let parts: [(u64, &[u8]); 6] = [
        (450, b"\xee"),
        (458, b"\xff"),
        (510, b"\x55\xaa"),
        (sector, &header),
        (sector + 16, &checksum),
        (2 * sector, &entry),
    ];
    for (at, bytes) in parts {
        file.write_all_at(bytes, at).unwrap();
    }
    file
}

fn with_fat(disk: File) -> File {
    let mut volume = Cursor::new(vec![0; 1 << 20]);
    fatfs::format_volume(&mut volume, fatfs::FormatVolumeOptions::new()).unwrap();
    disk.write_all_at(volume.get_ref(), MIB).unwrap();
    disk
}

fn with_boot_code(disk: File) -> File {
    disk.write_all_at(b"\xeb\x63\x90", 0).unwrap();
    disk
}

/// Returns the mismatches under UEFI, under a BIOS, and as an extra disk.
fn mismatches(disk: &File, sector_bytes: Option<u64>) -> [Option<Mismatch>; 3] {
    let layout = BootLayout::of(disk, 2 * MIB).unwrap();
    [Some(Uefi), Some(Bios), None].map(|firmware| layout.mismatch(DiskHardware { firmware, sector_bytes }))
}

#[test]
fn a_boot_disk_needs_a_firmware_that_finds_its_boot_loader() {
    assert_eq!(mismatches(&with_fat(with_boot_code(disk(512))), None), [None; 3]);
    assert_eq!(mismatches(&with_boot_code(disk(512)), None), [Some(NeedsFirmware(Bios)), None, None]);
    assert_eq!(mismatches(&with_fat(disk(512)), None), [None, Some(NeedsFirmware(Uefi)), None]);
    assert_eq!(mismatches(&disk(512), None), [Some(NoBootLoader), Some(NoBootLoader), None]);
}

#[test]
fn every_disk_needs_the_sector_size_of_its_gpt() {
    assert_eq!(mismatches(&with_fat(disk(4096)), None), [Some(NeedsSectorBytes(4096)); 3]);
    assert_eq!(mismatches(&with_fat(disk(512)), Some(4096)), [Some(NeedsSectorBytes(512)); 3]);
    assert_eq!(mismatches(&with_fat(disk(4096)), Some(4096))[0], None);
}

#[test]
fn a_generic_mbr_needs_an_active_partition() {
    let disk = with_fat(disk(512));
    disk.write_all_at(CHAIN_LOADERS[0], 0).unwrap();
    assert_eq!(mismatches(&disk, None)[1], Some(NeedsFirmware(Uefi)));
    disk.write_all_at(b"\x80", 446).unwrap();
    assert_eq!(mismatches(&disk, None)[1], None);
}

#[test]
fn without_a_gpt_only_a_file_system_shows_the_sector_size() {
    let disk = tempfile::tempfile().unwrap();
    assert_eq!(mismatches(&disk, Some(4096))[0], Some(NoBootLoader));
    disk.write_all_at(b"\xef\0\0\0\0\x08\0\0\0\x08\0\0", 450).unwrap();
    disk.write_all_at(b"\x55\xaa", 510).unwrap();
    assert_eq!(mismatches(&disk, Some(4096)), [None; 3]);
    assert_eq!(mismatches(&with_fat(disk), Some(4096)), [Some(NeedsSectorBytes(512)); 3]);
}
