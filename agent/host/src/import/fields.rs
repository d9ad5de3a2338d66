//! Reads the fields of untrusted headers. Whatever lies beyond the end of the data is empty or 0.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

pub fn slice(data: &[u8], at: usize, length: usize) -> &[u8] {
    let rest = data.get(at..).unwrap_or_default();
    &rest[..length.min(rest.len())]
}

pub fn has(data: &[u8], at: usize, magic: &[u8]) -> bool {
    slice(data, at, magic.len()) == magic
}

/// Returns a little-endian number of at most 8 bytes.
pub fn le(data: &[u8], at: usize, width: usize) -> u64 {
    slice(data, at, width).iter().rev().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

/// Returns a big-endian number of at most 8 bytes.
pub fn be(data: &[u8], at: usize, width: usize) -> u64 {
    slice(data, at, width).iter().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

/// Converts an offset or a length, saturating.
pub fn index(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// Reads `length` bytes, or fewer at the end of the file.
pub fn read_at(file: &File, at: u64, length: usize) -> io::Result<Vec<u8>> {
    if i64::try_from(at.saturating_add(length as u64)).is_err() {
        return Ok(Vec::new());
    }
    let mut data = vec![0; length];
    let mut filled = 0;
    while filled < length {
        match file.read_at(&mut data[filled..], at + filled as u64)? {
            0 => break,
            read => filled += read,
        }
    }
    data.truncate(filled);
    Ok(data)
}
