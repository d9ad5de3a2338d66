//! Reads the size of a file system from its superblock, which shows whether a copy of it is complete.

use super::fields::{be, has, le};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Superblock {
    pub kind: &'static str,
    /// The size of the file system on this device.
    pub bytes: u64,
    pub devices: u64,
}

/// Returns the superblock of the file system that starts with `head`, if its type is known.
pub fn read(head: &[u8]) -> Option<Superblock> {
    let field = |at, width| le(head, at, width);
    let power = |bits: u64| 1_u64 << bits.min(63);
    let (kind, blocks, block_bytes) = if has(head, 0, b"XFSB") {
        ("xfs", be(head, 8, 8), be(head, 4, 4))
    } else if has(head, 0, b"hsqs") {
        ("squashfs", field(40, 8), 1)
    } else if has(head, 3, b"NTFS    ") {
        ("ntfs", field(40, 8), field(11, 2))
    } else if has(head, 3, b"EXFAT   ") {
        ("exfat", field(72, 8), power(field(108, 1)))
    } else if field(1080, 2) == 0xef53 && field(1048, 4) <= 6 && field(1100, 4) <= 1 {
        let is_64_bit = field(1120, 4) & 0x80 != 0;
        let high = if is_64_bit { field(1360, 4) << 32 } else { 0 };
        ("ext4", high | field(1028, 4), power(10 + field(1048, 4)))
    } else if field(1024, 4) == 0xe0f5_e1e2 {
        ("erofs", field(1060, 4), power(field(1036, 1)))
    } else if field(1024, 4) == 0xf2f5_2010 {
        ("f2fs", field(1060, 8), power(field(1040, 4)))
    } else if has(head, 0x1_0040, b"_BHRfS_M") {
        return Some(Superblock { kind: "btrfs", bytes: field(0x1_00d1, 8), devices: field(0x1_0088, 8) });
    } else if is_fat(head) {
        ("vfat", if field(19, 2) == 0 { field(32, 4) } else { field(19, 2) }, field(11, 2))
    } else if has(head, 0x8000, b"\x01CD001") {
        ("iso9660", field(0x8050, 4), field(0x8080, 2))
    } else {
        return None;
    };
    Some(Superblock { kind, bytes: blocks.saturating_mul(block_bytes), devices: 1 })
}

/// Returns whether the first sector belongs to a file system, although it has the signature of an MBR.
pub fn is_boot_sector(head: &[u8]) -> bool {
    is_fat(head) || has(head, 3, b"NTFS    ") || has(head, 3, b"EXFAT   ")
}

pub fn is_fat(head: &[u8]) -> bool {
    (has(head, 54, b"FAT") || has(head, 82, b"FAT32")) && matches!(le(head, 11, 2), 512 | 1024 | 2048 | 4096)
}
