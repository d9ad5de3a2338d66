//! Reads and writes of disk images, with their holes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use blixard_host::files::open_file;
use blixard_host::volumes::checksum::is_zero;
use rustix::fs::{FallocateFlags, OFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use crate::chunks::CHUNK_BYTES;
use crate::wire::Digest;

/// The alignment of direct IO, and the size of the smallest hole.
pub const PAGE_BYTES: usize = 4096;
const ZFS_MAGIC: i128 = 0x2fc1_2fc1;
/// ZFS syncs its pool every 5 seconds by default.
const ZFS_SYNC_TIME: Duration = Duration::from_secs(30);

/// Returns a number of bytes that fits into a buffer.
pub fn size(bytes: u64) -> usize {
    usize::try_from(bytes).expect("the size of a buffer fits into memory")
}

/// Opens an image for reads that bypass the page cache, if its file system can.
///
/// A cached read that races with a hypervisor's direct write can leave stale data in the cache. A direct read also
/// shows what a disk has really stored.
pub fn open_direct(path: &Path) -> io::Result<File> {
    match open_file(path, OFlags::RDONLY | OFlags::DIRECT) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => open_file(path, OFlags::RDONLY),
        opened => opened,
    }
}

/// Returns the first offset from `offset` that may hold data, or `u64::MAX`.
pub fn next_data(file: &File, offset: u64) -> u64 {
    let kind = rustix::fs::fstatfs(file).map_or(0, |found| i128::from(found.f_type));
    let idle_for = || file.metadata().ok()?.modified().ok()?.elapsed().ok();
    if is_seek_cheap(kind, idle_for) { seek_data(file, offset) } else { offset }
}

/// To find a hole in a file with unsynced changes, ZFS blocks the file's writers until the whole pool is synced.
fn is_seek_cheap(kind: i128, idle_for: impl FnOnce() -> Option<Duration>) -> bool {
    kind != ZFS_MAGIC || idle_for().is_some_and(|idle| idle >= ZFS_SYNC_TIME)
}

/// Returns whether a file that nothing is writing consists of holes.
pub fn is_blank(file: &File) -> bool {
    seek_data(file, 0) == u64::MAX
}

fn seek_data(file: &File, offset: u64) -> u64 {
    match seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => u64::MAX,
        found => found.unwrap_or(offset),
    }
}

/// Returns the digest of a chunk, or `None` if it has only zeros.
pub fn digest(chunk: &[u8]) -> Option<Digest> {
    (!is_zero(chunk)).then(|| *blake3::hash(chunk).as_bytes())
}

/// Turns a range into a hole, or fills it with zeros on a file system without holes.
pub fn zero(file: &File, offset: u64, bytes: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes) {
        Err(Errno::OPNOTSUPP) => {
            let zeros = vec![0; size(bytes.min(CHUNK_BYTES))];
            let end = offset + bytes;
            (offset..end)
                .step_by(size(CHUNK_BYTES))
                .try_for_each(|at| file.write_all_at(&zeros[..size(CHUNK_BYTES.min(end - at))], at))
        }
        punched => Ok(punched?),
    }
}

/// Writes `data`, with holes in place of its pages of zeros.
pub fn write_sparse(file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
    let mut start = 0;
    while start < data.len() {
        let mut pages = data[start..].chunks(PAGE_BYTES).map(is_zero);
        let is_hole = pages.next() == Some(true);
        let end = data.len().min(start + (1 + pages.take_while(|page| *page == is_hole).count()) * PAGE_BYTES);
        let at = offset + start as u64;
        let bytes = (end - start) as u64;
        if !is_hole {
            file.write_all_at(&data[start..end], at)?;
        } else if next_data(file, at) < at + bytes {
            zero(file, at, bytes)?;
        }
        start = end;
    }
    Ok(())
}

/// A buffer for reading one chunk at a time.
pub struct ChunkBuffer(Vec<u8>);

impl ChunkBuffer {
    pub fn new() -> Self {
        Self(vec![0; size(CHUNK_BYTES) + PAGE_BYTES])
    }

    /// Reads `bytes` bytes at `offset`, which is the start of a page. They must fit into one chunk.
    pub fn read(&mut self, file: &File, offset: u64, bytes: u64) -> io::Result<&[u8]> {
        Ok(self.read_mut(file, offset, bytes)?)
    }

    /// Like [`Self::read`], for a caller that changes the data in memory.
    pub fn read_mut(&mut self, file: &File, offset: u64, bytes: u64) -> io::Result<&mut [u8]> {
        let start = self.0.as_ptr().addr().next_multiple_of(PAGE_BYTES) - self.0.as_ptr().addr();
        let aligned = &mut self.0[start..start + size(bytes).next_multiple_of(PAGE_BYTES)];
        let mut filled = 0;
        while filled < size(bytes) {
            match file.read_at(&mut aligned[filled..], offset + filled as u64)? {
                0 => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file has shrunk")),
                read => filled += read,
            }
        }
        Ok(&mut aligned[..size(bytes)])
    }
}

#[cfg(test)]
mod tests;
