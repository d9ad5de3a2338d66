//! Reads MBR and GPT partition tables.
//!
//! `sfdisk` is not used, because it ignores a GPT that is larger than its disk, which is the sign of a truncated copy.

use std::io;

use super::error::ImportSourceError;
use super::fields::{has, index, le, slice};
use super::superblock::is_boot_sector;

pub const SECTOR: u64 = 512;
const EXTENDED_TYPES: [u64; 3] = [0x05, 0x0f, 0x85];
const PROTECTIVE_TYPE: u64 = 0xee;
/// The kernel's limit for one disk.
const MAX_PARTITIONS: usize = 256;
const MAX_GPT_ENTRIES_BYTES: u64 = 1 << 20;

/// Reads a number of bytes at an offset, or fewer at the end of the disk.
pub type ReadAt<'a> = &'a dyn Fn(u64, usize) -> io::Result<Vec<u8>>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Partition {
    /// As Linux numbers it.
    pub number: usize,
    pub from: u64,
    pub bytes: u64,
}

impl Partition {
    pub fn end(&self) -> u64 {
        self.from.saturating_add(self.bytes)
    }
}

#[derive(Default, PartialEq, Eq, Debug)]
pub struct PartitionTable {
    /// Without the extended partitions, which only contain others.
    pub partitions: Vec<Partition>,
    /// The smallest size of a disk with this table.
    pub disk_bytes: u64,
    /// The size of the sectors that a GPT is for. An MBR does not show it.
    pub sector_bytes: Option<u64>,
}

/// Returns the partition table, which is empty if the disk has none.
pub fn read(read_at: ReadAt<'_>, disk_bytes: u64) -> Result<PartitionTable, ImportSourceError> {
    let mbr = read_at(0, 512).map_err(ImportSourceError::Read)?;
    let entries = mbr_entries(&mbr);
    if !entries.iter().any(|(kind, _)| *kind == PROTECTIVE_TYPE) {
        return if is_boot_sector(&mbr) { Ok(PartitionTable::default()) } else { dos(read_at, &entries) };
    }
    for sector in [SECTOR, 4096] {
        for header_at in [sector, disk_bytes.saturating_sub(sector)] {
            if let Some(table) = gpt(read_at, header_at, sector).map_err(ImportSourceError::Read)? {
                return Ok(table);
            }
        }
    }
    Err(ImportSourceError::Damaged {
        format: "GPT",
        output: "neither copy of the partition table is valid".to_owned(),
        hint: "copy the disk again, or repair the table with `gdisk`".to_owned(),
    })
}

/// Returns the type and the range of each used entry, or nothing if `sector` is not a partition table.
fn mbr_entries(sector: &[u8]) -> Vec<(u64, Partition)> {
    let entries = slice(sector, 446, 64).as_chunks::<16>().0.iter();
    if !has(sector, 510, b"\x55\xaa") || entries.clone().any(|entry| !matches!(entry[0], 0 | 0x80)) {
        return Vec::new();
    }
    let parse = |(entry, number): (&[u8; 16], usize)| {
        (le(entry, 4, 1), Partition { number, from: le(entry, 8, 4) * SECTOR, bytes: le(entry, 12, 4) * SECTOR })
    };
    entries.zip(1..).map(parse).filter(|(_, partition)| partition.bytes > 0).collect()
}

fn dos(read_at: ReadAt<'_>, primary: &[(u64, Partition)]) -> Result<PartitionTable, ImportSourceError> {
    let is_extended = |(kind, _): &&(u64, Partition)| EXTENDED_TYPES.contains(kind);
    let mut partitions: Vec<_> = primary.iter().filter(|entry| !is_extended(entry)).map(|entry| entry.1).collect();
    if let Some((_, extended)) = primary.iter().find(is_extended) {
        let mut at = extended.from;
        let mut numbers = 5..;
        for _ in 0..MAX_PARTITIONS {
            let entries = mbr_entries(&read_at(at, 512).map_err(ImportSourceError::Read)?);
            for ((_, logical), number) in entries.iter().filter(|entry| !is_extended(entry)).zip(&mut numbers) {
                partitions.push(Partition { number, from: at + logical.from, bytes: logical.bytes });
            }
            let Some((_, next)) = entries.iter().find(is_extended) else { break };
            at = extended.from + next.from;
        }
    }
    let all = primary.iter().map(|(_, partition)| partition).chain(&partitions);
    Ok(PartitionTable { disk_bytes: all.map(Partition::end).max().unwrap_or(0), partitions, sector_bytes: None })
}

/// Returns the table whose header is at `header_at`, if its checksums are valid.
fn gpt(read_at: ReadAt<'_>, header_at: u64, sector: u64) -> io::Result<Option<PartitionTable>> {
    let header = read_at(header_at, 512)?;
    let header_bytes = le(&header, 12, 4);
    let header_checksum = le(&header, 16, 4);
    let own_sector = le(&header, 24, 8);
    let other_header_sector = le(&header, 32, 8);
    let entries_sector = le(&header, 72, 8);
    let entry_count = le(&header, 80, 4);
    let entry_bytes = le(&header, 84, 4);
    let entries_checksum = le(&header, 88, 4);

    // The checksum covers the header with zeros in place of the checksum itself.
    let checksummed = [slice(&header, 0, 16), &[0; 4], slice(&header, 20, index(header_bytes.saturating_sub(20)))];
    let is_valid = has(&header, 0, b"EFI PART") && crc32(&checksummed.concat()) == header_checksum;
    let table_bytes = entry_count * entry_bytes;
    if !is_valid || entry_bytes < 128 || table_bytes > MAX_GPT_ENTRIES_BYTES {
        return Ok(None);
    }

    let entries = read_at(entries_sector.saturating_mul(sector), index(table_bytes))?;
    if crc32(&entries) != entries_checksum {
        return Ok(None);
    }

    let mut partitions = Vec::new();
    for (entry, number) in entries.chunks_exact(index(entry_bytes)).zip(1..) {
        let is_used = !has(entry, 0, &[0; 16]);
        if is_used && partitions.len() < MAX_PARTITIONS {
            let from = le(entry, 32, 8).saturating_mul(sector);
            let end = le(entry, 40, 8).saturating_add(1).saturating_mul(sector);
            partitions.push(Partition { number, from, bytes: end.saturating_sub(from) });
        }
    }

    // One of the two headers is in the disk's last sector.
    let disk_bytes = own_sector.max(other_header_sector).saturating_add(1).saturating_mul(sector);
    Ok(Some(PartitionTable { partitions, disk_bytes, sector_bytes: Some(sector) }))
}

pub fn crc32(data: &[u8]) -> u64 {
    crc32fast::hash(data).into()
}
