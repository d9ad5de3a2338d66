//! The beginning of a redb file: whether it is one at all, and whether a newer redb has written it.
//!
//! redb reports a newer file in the same way as a damaged one, and only the damaged one is to be given up.

use std::io;

use redb::StorageBackend;

const MAGIC: &[u8] = b"redb\x1a\x0a\xa9\x0d\x0a";
/// The newest version of the layout that this redb reads; the file names one in each of its two places for a commit.
const NEWEST: u8 = 3;
const VERSIONS_AT: [u64; 2] = [64, 192];

/// The kind of layout of a file.
pub enum Layout {
    Known,
    Newer,
    /// It is no redb file, or damaged at its very beginning.
    Foreign,
}

impl Layout {
    /// # Errors
    /// The operating system's.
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
        // A single newer version is a damaged byte.
        Ok(if versions.iter().all(|[version]| *version > NEWEST) { Self::Newer } else { Self::Known })
    }
}
