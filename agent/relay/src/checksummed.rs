//! Files of a few numbers and their checksum, which are overwritten in place.
//!
//! Such a write is within one sector, and its sync needs no commit of the file system's journal, for which a guest's flush
//! could have to wait.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

/// No such file uses more than this.
const MAX_BYTES: usize = 64;
const CHECKSUM_BYTES: usize = 8;

pub fn encode(numbers: &[u64]) -> Vec<u8> {
    let mut bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_be_bytes()).collect();
    let checksum = blake3::hash(&bytes);
    bytes.extend(&checksum.as_bytes()[..CHECKSUM_BYTES]);
    bytes
}

/// Returns the numbers, unless they are truncated or damaged. Whatever follows their checksum is ignored.
pub fn decode<const N: usize>(bytes: &[u8]) -> Option<[u64; N]> {
    let (words, _) = bytes.as_chunks();
    let numbers = words.first_chunk::<N>()?.map(u64::from_be_bytes);
    bytes.starts_with(&encode(&numbers)).then_some(numbers)
}

/// Returns the start of the file, for [`decode`].
pub fn read(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; MAX_BYTES];
    let length = file.read_at(&mut bytes, 0)?;
    bytes.truncate(length);
    Ok(bytes)
}

/// Durably overwrites the file's numbers.
pub fn write(file: &File, numbers: &[u64]) -> io::Result<()> {
    file.write_all_at(&encode(numbers), 0)?;
    file.sync_data()
}
