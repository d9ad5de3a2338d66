//! Reads the images of this host's snapshots for other hosts, one chunk for each request.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::pieced_image::PiecedImage;
use super::{DirectoryStore, is_snapshot_name};
use crate::volumes::checksum::CHUNK_BYTES;
use crate::volumes::copy::{FileDisk, ReadableDisk};

const MAX_OPEN_IMAGES: usize = 4;

/// Keeps the images of pieces open that are being read, because opening one lists all its pieces.
///
/// If a snapshot is replaced meanwhile, the receiver's checksum reveals that.
#[derive(Default)]
pub struct ChunkReader {
    open: Mutex<VecDeque<PiecedImage>>,
}

impl ChunkReader {
    /// Returns the first chunk of an image from `offset` on that is not a hole, and its offset. After the last chunk,
    /// returns the image's size and no data.
    ///
    /// # Errors
    /// There is no such image, or it cannot be read.
    pub fn read(&self, store: &DirectoryStore, name: &str, image: &str, offset: u64) -> io::Result<(u64, Vec<u8>)> {
        if !is_snapshot_name(name) || image.starts_with('.') || image.contains('/') {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let path = store.path(name).join(image);
        if !path.is_dir() {
            return next_chunk(&mut FileDisk::whole(&File::open(path)?)?, offset);
        }

        let damaged = |error| io::Error::other(format!("snapshot {name} is damaged: {error}"));
        let mut disk = match self.take(&path) {
            Some(disk) if offset > 0 => disk,
            _ => {
                let entry = store.entry(name.to_owned()).ok_or(io::ErrorKind::NotFound)?;
                store.open_pieces(entry.readable().map_err(io::Error::other)?, image).map_err(damaged)?
            }
        };
        let (start, chunk) = next_chunk(&mut disk, offset).map_err(damaged)?;
        if start + (chunk.len() as u64) < disk.bytes() {
            let mut open = self.open();
            open.push_front(disk);
            open.truncate(MAX_OPEN_IMAGES);
        }
        Ok((start, chunk))
    }

    fn take(&self, path: &Path) -> Option<PiecedImage> {
        let mut open = self.open();
        let index = open.iter().position(|image| image.directory == path)?;
        open.remove(index)
    }

    fn open(&self) -> MutexGuard<'_, VecDeque<PiecedImage>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn next_chunk(disk: &mut dyn ReadableDisk, offset: u64) -> io::Result<(u64, Vec<u8>)> {
    let bytes = disk.bytes();
    let data = if offset < bytes { disk.next_data(offset) } else { bytes };
    if data >= bytes {
        return Ok((bytes, Vec::new()));
    }
    let start = data - data % CHUNK_BYTES as u64;
    let mut chunk = vec![0; usize::try_from(bytes - start).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES)];
    disk.read(start, &mut chunk).map(|()| (start, chunk))
}
