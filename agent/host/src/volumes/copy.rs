//! Sparse, verified copies of disks.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use rustix::fs::{Advice, IFlags, SeekFrom, fadvise, ioctl_ficlone, ioctl_getflags, ioctl_setflags, seek};
use rustix::io::Errno;

use super::BLOCK;
use super::checksum::{CHUNK_BYTES, Checksum, ImageHasher, is_zero};
use super::progress::{Cancelled, VolumeProgress};
use crate::files::anonymous_file;

/// The size of the smallest hole in a copy.
const PAGE_BYTES: usize = 4096;

#[derive(Debug, thiserror::Error)]
pub enum ImageCopyError {
    #[error("cannot read the source")]
    Read(#[source] io::Error),
    #[error("cannot write the copy")]
    Write(#[source] io::Error),
    #[error("the copy differs from the data that was written to it\nhint: check the disk that holds the copy")]
    Differs,
    #[error(transparent)]
    Cancelled(#[from] Cancelled),
}

/// A disk that can be read at any offset.
pub trait ReadableDisk {
    fn bytes(&self) -> u64;

    /// Fills `chunk` from offset `at`.
    ///
    /// # Errors
    /// Any read error, including the end of the disk.
    fn read(&mut self, at: u64, chunk: &mut [u8]) -> io::Result<()>;

    /// Returns the first offset from `at` that may hold anything but zeros.
    fn next_data(&mut self, at: u64) -> u64 {
        at
    }
}

/// A byte range of a file or block device.
#[derive(Clone, Copy, Debug)]
pub struct FileDisk<'a> {
    pub file: &'a File,
    pub from: u64,
    pub bytes: u64,
}

impl<'a> FileDisk<'a> {
    /// Returns all of a regular file.
    ///
    /// # Errors
    /// The file's size cannot be read.
    pub fn whole(file: &'a File) -> io::Result<Self> {
        Ok(Self { file, from: 0, bytes: file.metadata()?.len() })
    }

    /// Returns the space that a sparse copy needs at most, unless the source's file system compresses it.
    pub fn allocated_bytes(&self) -> u64 {
        let regular = self.file.metadata().ok().filter(std::fs::Metadata::is_file);
        regular.map_or(self.bytes, |file| self.bytes.min(file.blocks() * BLOCK))
    }
}

impl ReadableDisk for FileDisk<'_> {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read(&mut self, at: u64, chunk: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(chunk, self.from + at)
    }

    fn next_data(&mut self, at: u64) -> u64 {
        match seek(self.file, SeekFrom::Data(self.from + at)) {
            Ok(data) => data.saturating_sub(self.from),
            // The offset is in a final hole, or beyond the end of a file that is too short, which the read reports.
            Err(Errno::NXIO) if self.file.metadata().is_ok_and(|file| file.len() >= self.from + self.bytes) => {
                self.bytes
            }
            Err(_) => at,
        }
    }
}

/// A whole regular file, with the size that it had when it was opened.
#[derive(Debug)]
pub struct ImageFile {
    file: File,
    bytes: u64,
}

impl ImageFile {
    /// # Errors
    /// The file's size cannot be read.
    pub fn new(file: File) -> io::Result<Self> {
        Ok(Self { bytes: file.metadata()?.len(), file })
    }
}

impl ReadableDisk for ImageFile {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read(&mut self, at: u64, chunk: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(chunk, at)
    }

    fn next_data(&mut self, at: u64) -> u64 {
        FileDisk { file: &self.file, from: 0, bytes: self.bytes }.next_data(at)
    }
}

/// Copies a disk into an empty file and syncs it. Returns the checksum of what was read.
///
/// # Errors
/// `Read`, `Write`, `Cancelled`.
pub fn copy(disk: &mut dyn ReadableDisk, target: &File, progress: &VolumeProgress) -> Result<Checksum, ImageCopyError> {
    let checksum = for_each_chunk(disk, progress, |at, chunk| write_sparse(target, at, chunk))?;
    target.set_len(disk.bytes()).and_then(|()| target.sync_all()).map_err(ImageCopyError::Write)?;
    Ok(checksum)
}

/// Like [`copy`], for a stream of unknown length. Without a `target`, only reads it. Also returns the length.
///
/// # Errors
/// `Read`, `Write`, `Cancelled`.
pub fn copy_stream(
    stream: &mut dyn Read,
    target: Option<&File>,
    progress: &VolumeProgress,
) -> Result<(Checksum, u64), ImageCopyError> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    let mut hasher = ImageHasher::default();
    let mut at = 0;
    loop {
        chunk.clear();
        let length = stream.take(CHUNK_BYTES as u64).read_to_end(&mut chunk).map_err(ImageCopyError::Read)? as u64;
        hasher.update(at, &chunk);
        target.map_or(Ok(()), |target| write_sparse(target, at, &chunk))?;
        at += length;
        progress.advance(length)?;
        if chunk.len() < CHUNK_BYTES {
            break;
        }
    }
    if let Some(target) = target {
        target.set_len(at).and_then(|()| target.sync_all()).map_err(ImageCopyError::Write)?;
    }
    Ok((hasher.finish(at), at))
}

/// Reads a disk and returns its checksum.
///
/// # Errors
/// `Read`, `Cancelled`.
pub fn checksum(disk: &mut dyn ReadableDisk, progress: &VolumeProgress) -> Result<Checksum, ImageCopyError> {
    for_each_chunk(disk, progress, |_, _| Ok(()))
}

/// Returns the checksum of a synced file as it is on its disk, bypassing the page cache.
///
/// # Errors
/// `Read`, `Cancelled`.
pub fn stored_checksum(file: &File, progress: &VolumeProgress) -> Result<Checksum, ImageCopyError> {
    // This is only advice. A file system without a backing disk ignores it.
    _ = fadvise(file, 0, None, Advice::DontNeed);
    checksum(&mut FileDisk::whole(file).map_err(ImageCopyError::Read)?, progress)
}

/// Checks that a copy reads back with the `expected` checksum.
///
/// # Errors
/// `Differs`, `Cancelled`, or `Write` if the copy cannot be read.
pub fn verify_copy(copy: &File, expected: &Checksum, progress: &VolumeProgress) -> Result<(), ImageCopyError> {
    match stored_checksum(copy, progress) {
        Ok(found) if found == *expected => Ok(()),
        Ok(_) => Err(ImageCopyError::Differs),
        Err(ImageCopyError::Read(error)) => Err(ImageCopyError::Write(error)),
        Err(error) => Err(error),
    }
}

/// Makes the empty file `target` share the blocks of `source`, which is instant on Btrfs, XFS and ZFS. Returns whether
/// that worked. The clone is not synced.
pub fn reflink(source: &File, target: &File) -> bool {
    // Btrfs clones only between files that agree on this flag, and microvm.nix sets it on its images.
    let flags = ioctl_getflags(target).ok();
    if let (Some(flags), Ok(wanted)) = (flags, ioctl_getflags(source)) {
        _ = ioctl_setflags(target, flags.difference(IFlags::NOCOW) | (wanted & IFlags::NOCOW));
    }
    let is_cloned = ioctl_ficlone(target, source).is_ok();
    if !is_cloned && let Some(flags) = flags {
        _ = ioctl_setflags(target, flags);
    }
    is_cloned
}

/// Returns whether files in the directory `from` can be cloned into the directory `to`.
pub fn supports_reflinks(from: &Path, to: &Path) -> bool {
    let Ok(source) = anonymous_file(from) else { return false };
    let Ok(target) = anonymous_file(to) else { return false };
    source.write_all_at(&[1; PAGE_BYTES], 0).is_ok() && reflink(&source, &target)
}

/// Marks an empty file as a disk image on Btrfs, where copy-on-write would fragment it. Has no effect elsewhere.
pub fn disable_copy_on_write(file: &File) {
    _ = ioctl_getflags(file).and_then(|flags| ioctl_setflags(file, flags | IFlags::NOCOW));
}

/// Returns the size of the pages that a copy would write, which are those that are not all zeros.
pub(crate) fn count_data(disk: &mut dyn ReadableDisk, progress: &VolumeProgress) -> Result<u64, ImageCopyError> {
    let mut pages = 0;
    for_each_chunk(disk, progress, |_, chunk| {
        pages += chunk.chunks(PAGE_BYTES).filter(|page| !is_zero(page)).count();
        Ok(())
    })?;
    Ok((pages * PAGE_BYTES) as u64)
}

/// Calls `each` with every chunk that may hold data.
fn for_each_chunk(
    disk: &mut dyn ReadableDisk,
    progress: &VolumeProgress,
    mut each: impl FnMut(u64, &[u8]) -> Result<(), ImageCopyError>,
) -> Result<Checksum, ImageCopyError> {
    let bytes = disk.bytes();
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut hasher = ImageHasher::default();
    let mut at = 0;
    while at < bytes {
        let data = disk.next_data(at);
        let start = if data >= bytes { bytes } else { at.max(data - data % CHUNK_BYTES as u64) };
        let chunk = &mut buffer[..usize::try_from(bytes - start).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES)];
        disk.read(start, chunk).map_err(ImageCopyError::Read)?;
        hasher.update(start, chunk);
        each(start, chunk)?;
        let end = start + chunk.len() as u64;
        progress.advance(end - at)?;
        at = end;
    }
    Ok(hasher.finish(bytes))
}

/// Writes the pages of `chunk` that are not all zeros.
pub(crate) fn write_sparse(target: &File, at: u64, chunk: &[u8]) -> Result<(), ImageCopyError> {
    let is_hole: Vec<bool> = chunk.chunks(PAGE_BYTES).map(is_zero).collect();
    let mut start = 0;
    for run in is_hole.chunk_by(PartialEq::eq) {
        let end = chunk.len().min(start + run.len() * PAGE_BYTES);
        if !run[0] {
            target.write_all_at(&chunk[start..end], at + start as u64).map_err(ImageCopyError::Write)?;
        }
        start = end;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = CHUNK_BYTES as u64;

    fn file_with(bytes: u64, writes: &[(u64, &[u8])]) -> File {
        let file = tempfile::tempfile().unwrap();
        for (at, data) in writes {
            file.write_all_at(data, *at).unwrap();
        }
        file.set_len(bytes).unwrap();
        file
    }

    fn contents(file: &File) -> Vec<u8> {
        let mut all = vec![0; usize::try_from(file.metadata().unwrap().len()).unwrap()];
        file.read_exact_at(&mut all, 0).unwrap();
        all
    }

    #[test]
    fn a_range_is_copied_with_its_holes_and_a_changed_copy_is_detected() {
        let from = 4096;
        let bytes = 5 * MIB + 7;
        let progress = VolumeProgress::default();
        let file = file_with(from + bytes + 100, &[(from, b"begins"), (from + bytes - 4, b"ends")]);
        let image = tempfile::tempfile().unwrap();
        let checksum = copy(&mut FileDisk { file: &file, from, bytes }, &image, &progress).unwrap();
        assert_eq!(progress.report().done_bytes, bytes);
        assert_eq!(contents(&image), contents(&file)[4096..][..usize::try_from(bytes).unwrap()]);
        assert!(image.metadata().unwrap().blocks() * BLOCK < MIB, "the copy is sparse");
        verify_copy(&image, &checksum, &progress).unwrap();
        image.write_all_at(b"x", bytes / 2).unwrap();
        assert!(matches!(verify_copy(&image, &checksum, &progress), Err(ImageCopyError::Differs)));
    }

    #[test]
    fn a_source_that_ends_early_is_an_error_even_if_it_ends_in_a_hole() {
        let file = file_with(3 * MIB, &[(0, b"data")]);
        let error =
            checksum(&mut FileDisk { file: &file, from: 0, bytes: 5 * MIB }, &VolumeProgress::default()).unwrap_err();
        assert!(matches!(error, ImageCopyError::Read(error) if error.kind() == io::ErrorKind::UnexpectedEof));
    }

    #[test]
    fn the_checksum_covers_the_size_and_the_position_of_data() {
        let of = |bytes, at| stored_checksum(&file_with(bytes, &[(at, b"data")]), &VolumeProgress::default()).unwrap();
        assert_ne!(of(3 * MIB, 0), of(4 * MIB, 0));
        assert_ne!(of(3 * MIB, 0), of(3 * MIB, MIB));
        // Stored backups depend on this value.
        assert_eq!(
            of(3 * MIB, MIB + 5).to_string(),
            "ba5d5ee2c57329d17363913e98f331427914c0a0b559371449da10495dde7a0b"
        );
    }

    #[test]
    fn a_terabyte_of_holes_is_skipped() {
        let file = file_with(1 << 40, &[(1 << 39, b"data")]);
        let image = tempfile::tempfile().unwrap();
        let mut chunks = 0;
        let each = |at, chunk: &[u8]| {
            chunks += usize::from(!chunk.is_empty());
            assert!(chunks < 10, "a hole was read");
            write_sparse(&image, at, chunk)
        };
        for_each_chunk(&mut FileDisk::whole(&file).unwrap(), &VolumeProgress::default(), each).unwrap();
        assert_eq!(chunks, 1);
    }

    proptest! {
            #![proptest_config(ProptestConfig::with_cases(16))]
            #[test]
            fn a_stream_and_a_sparse_file_give_the_same_copy(bytes in 0..4 * MIB, offsets in prop::collection::vec(0..4 * MIB, 0..4)) {
                let writes: Vec<_> = offsets.iter().map(|at| (*at, &b"some data"[..])).collect();
                let file = file_with(bytes, &writes);
    let progress = VolumeProgress::default();
                let [first, second] = [(); 2].map(|()| tempfile::tempfile().unwrap());
                let checksum = copy(&mut FileDisk::whole(&file).unwrap(), &first, &progress).unwrap();
                prop_assert_eq!(copy_stream(&mut &contents(&file)[..], Some(&second), &progress).unwrap(), (checksum, bytes));
                prop_assert!(contents(&first) == contents(&file) && contents(&second) == contents(&file));
            }
        }
}
