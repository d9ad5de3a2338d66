//! Sparse copies of disks.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use rustix::fs::ioctl_ficlone;

const PIECE: usize = 1 << 20;

/// An I/O error, tagged with the file on which it occurred.
#[derive(Debug)]
pub enum CopyError {
    Source(io::Error),
    Copy(io::Error),
}

/// Copies a byte range of a disk to the start of an empty file and syncs it. Calls `on_progress` with the bytes done.
///
/// # Errors
/// Fails on an I/O error, or if the source is shorter than the range.
pub fn copy(source: &File, from: u64, bytes: u64, target: &File, mut so_far: impl FnMut(u64)) -> Result<(), CopyError> {
    // Btrfs, XFS and ZFS support reflinks, which are instant.
    if from == 0 && source.metadata().is_ok_and(|file| file.len() == bytes) && ioctl_ficlone(target, source).is_ok() {
        so_far(bytes);
        return target.sync_all().map_err(CopyError::Copy);
    }
    copy_pieces(bytes, |at, piece| source.read_exact_at(piece, from + at), target, so_far)
}

/// Like [`copy`], but gets the source's chunks from `read`.
///
/// # Errors
/// Fails if `read` or a write fails.
pub fn copy_pieces(
    bytes: u64,
    mut read: impl FnMut(u64, &mut [u8]) -> io::Result<()>,
    target: &File,
    so_far: impl FnMut(u64),
) -> Result<(), CopyError> {
    pieces(bytes, so_far, |at, piece| {
        read(at, piece).map_err(CopyError::Source)?;
        let is_hole = piece.iter().all(|byte| *byte == 0);
        if is_hole { Ok(()) } else { target.write_all_at(piece, at).map_err(CopyError::Copy) }
    })?;
    target.set_len(bytes).and_then(|()| target.sync_all()).map_err(CopyError::Copy)
}

/// Returns whether a copy equals its source.
///
/// # Errors
/// Fails if either file cannot be read.
pub fn is_equal(source: &File, from: u64, bytes: u64, copy: &File, so_far: impl FnMut(u64)) -> Result<bool, CopyError> {
    let (mut other, mut is_equal) = (vec![0; PIECE], true);
    pieces(bytes, so_far, |at, piece| {
        let other = &mut other[..piece.len()];
        source.read_exact_at(piece, from + at).map_err(CopyError::Source)?;
        copy.read_exact_at(other, at).map_err(CopyError::Copy)?;
        is_equal &= piece == other;
        Ok(())
    })?;
    Ok(is_equal)
}

fn pieces(
    bytes: u64,
    mut so_far: impl FnMut(u64),
    mut each: impl FnMut(u64, &mut [u8]) -> Result<(), CopyError>,
) -> Result<(), CopyError> {
    let (mut piece, mut at) = (vec![0; PIECE], 0);
    while at < bytes {
        let length = usize::try_from(bytes - at).unwrap_or(PIECE).min(PIECE);
        each(at, &mut piece[..length])?;
        at += length as u64;
        so_far(at);
    }
    Ok(())
}

/// Starts reporting a step, given its name (such as "copied") and size in bytes. Call the result with the bytes done.
pub type Progress = fn(&'static str, u64) -> Box<dyn FnMut(u64)>;
#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn a_part_of_a_disk_is_copied_with_its_holes_and_compared() {
        let (disk, image) = (tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap());
        let (from, bytes) = (4096, 5 * PIECE as u64 + 7);
        disk.set_len(from + bytes + 100).unwrap();
        disk.write_all_at(b"begins", from).unwrap();
        disk.write_all_at(b"ends", from + bytes - 4).unwrap();
        let mut heard = Vec::new();
        copy(&disk, from, bytes, &image, |so_far| heard.push(so_far)).unwrap();
        assert_eq!((heard.len(), heard[5], image.metadata().unwrap().len()), (6, bytes, bytes));
        assert!(image.metadata().unwrap().blocks() * 512 < bytes, "it has holes");
        assert!(is_equal(&disk, from, bytes, &image, |_| {}).unwrap());
        image.write_all_at(b"x", bytes / 2).unwrap();
        assert!(!is_equal(&disk, from, bytes, &image, |_| {}).unwrap());
        let end = copy(&disk, from, bytes + 101, &image, |_| {}).unwrap_err();
        assert!(matches!(end, CopyError::Source(error) if error.kind() == io::ErrorKind::UnexpectedEof));
    }
}
