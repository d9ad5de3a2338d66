//! The digests of read-only disks. Each is computed once, and kept until its file changes or the host reboots.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use blixard_host::files::open_file;
use blixard_host::run_dir::{self, RunDir};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use crate::chunks::CHUNK_BYTES;
use crate::image::size;

/// Where an EROFS image has its magic number, its superblock's checksum and its UUID.
const EROFS_MAGIC: (usize, [u8; 4]) = (1024, 0xe0f5_e1e2_u32.to_le_bytes());
const EROFS_CHECKSUM: std::ops::Range<usize> = 1028..1032;
const EROFS_UUID: std::ops::Range<usize> = 1072..1088;

/// One state of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Version {
    device: u64,
    inode: u64,
    changed_seconds: i64,
    changed_nanos: i64,
}

impl From<Metadata> for Version {
    fn from(file: Metadata) -> Self {
        Self { device: file.dev(), inode: file.ino(), changed_seconds: file.ctime(), changed_nanos: file.ctime_nsec() }
    }
}

#[derive(Serialize, Deserialize)]
struct Known {
    version: Version,
    digest: String,
}

/// Returns the digest of the file at `path`, or `None` if `is_wanted` has become false.
pub fn digest_of(run_dir: &RunDir, path: &Path, is_wanted: impl Fn() -> bool) -> io::Result<Option<String>> {
    let path = fs::canonicalize(path)?;
    let file = open_file(&path, OFlags::RDONLY)?;
    let version = Version::from(file.metadata()?);
    let name = path.to_string_lossy().into_owned();
    let mut all: BTreeMap<String, Known> = run_dir::read(&run_dir.disk_digests()).ok().flatten().unwrap_or_default();
    if let Some(known) = all.remove(&name).filter(|known| known.version == version) {
        return Ok(Some(known.digest));
    }
    let Some(digest) = compute(&file, is_wanted)? else { return Ok(None) };
    all.retain(|name, _| Path::new(name).exists());
    all.insert(name, Known { version, digest: digest.clone() });
    // If this fails, the next migration computes the digest again.
    _ = run_dir::write(&run_dir.disk_digests(), &all);
    Ok(Some(digest))
}

fn compute(file: &File, is_wanted: impl Fn() -> bool) -> io::Result<Option<String>> {
    let bytes = file.metadata()?.len();
    let mut buffer = vec![0; size(CHUNK_BYTES)];
    let mut hasher = blake3::Hasher::new();
    for offset in (0..bytes).step_by(size(CHUNK_BYTES)) {
        if !is_wanted() {
            return Ok(None);
        }
        let chunk = &mut buffer[..size(CHUNK_BYTES.min(bytes - offset))];
        file.read_exact_at(chunk, offset)?;
        if offset == 0 {
            blank_erofs_uuid(chunk);
        }
        hasher.update(chunk);
    }
    Ok(Some(hasher.finalize().to_string()))
}

/// Each build of a store disk gets a random UUID. A guest reads that and its checksum only when it mounts the disk.
fn blank_erofs_uuid(start: &mut [u8]) {
    let (offset, magic) = EROFS_MAGIC;
    if start.len() >= EROFS_UUID.end && start[offset..].starts_with(&magic) {
        start[EROFS_CHECKSUM].fill(0);
        start[EROFS_UUID].fill(0);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_huge_disk_is_read_only_until_the_migration_is_cancelled() {
        let directory = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(directory.path());
        let disk = directory.path().join("store.erofs");
        File::create(&disk).unwrap().set_len(1 << 40).unwrap();
        let chunks_left = Cell::new(3);
        let digest = digest_of(&run_dir, &disk, || chunks_left.replace(chunks_left.get() - 1) > 0);
        assert_eq!(digest.unwrap(), None);
        assert!(!run_dir.disk_digests().exists());
    }

    #[test]
    fn a_disk_that_cannot_be_read_to_its_end_has_no_digest() {
        let directory = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(directory.path());
        let disk = directory.path().join("store.erofs");
        let file = File::create(&disk).unwrap();
        file.set_len(2 * CHUNK_BYTES).unwrap();
        let digest = digest_of(&run_dir, &disk, || file.set_len(CHUNK_BYTES).is_ok());
        assert_eq!(digest.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert!(!run_dir.disk_digests().exists());
    }
}
