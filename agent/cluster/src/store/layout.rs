//! Inspects a redb file's header to detect foreign files and files written by a newer redb.
//!
//! redb reports a newer file in the same way as a corrupt one, but only a corrupt file should be discarded.

use std::io;

use redb::StorageBackend;

const MAGIC: &[u8] = b"redb\x1a\x0a\xa9\x0d\x0a";
/// Newest file format version that this redb reads. Each of the file's two commit slots stores a version.
const NEWEST: u8 = 3;
const VERSIONS_AT: [u64; 2] = [64, 192];

/// Classification of a file by its header.
pub enum FileLayout {
    Known,
    Newer,
    /// Not a redb file, or the header is corrupt.
    Foreign,
}

impl FileLayout {
    /// # Errors
    /// Returns the I/O error.
    pub fn of(file: &impl StorageBackend) -> io::Result<Self> {
        let length = file.len()?;
        let mut magic = [0; MAGIC.len()];
        if length > MAGIC.len() as u64 {
            file.read(0, &mut magic)?;
        }
        if magic != MAGIC {
            return Ok(Self::Foreign);
        }
        let mut versions = [[0]; 2];
        if length > VERSIONS_AT[1] {
            for (version, at) in versions.iter_mut().zip(VERSIONS_AT) {
                file.read(at, version)?;
            }
        }
        // A newer version in only one slot is a corrupt byte.
        Ok(if versions.iter().all(|[version]| *version > NEWEST) { Self::Newer } else { Self::Known })
    }
}
