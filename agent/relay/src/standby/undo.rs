//! The undo log, which preserves the last complete copy during a resync, on any file system.
//!
//! For each image, `data/NAME` is a sparse file with the old chunks at their own offsets, and `map/NAME` has a byte for
//! each chunk, which is 1 once that chunk is saved. The data is synced before the map, and the map before the chunk is
//! overwritten.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use rustix::fs::OFlags;

use super::copy::sync_directory;
use crate::chunks::CHUNK_BYTES;
use crate::image::{ChunkBuffer, next_data, open_file, write_sparse};
use crate::wire::ImageSpec;

/// Maximum number of chunks that are saved with one pair of syncs.
const MAX_STAGED: usize = 256;

/// The undo log of one image.
pub struct Undo {
    data: File,
    map: File,
    /// The size of the image in the complete copy.
    bytes: u64,
    /// The chunks that are in `data`, but not synced or in `map` yet.
    staged: BTreeSet<u64>,
}

impl Undo {
    /// Opens or creates the log of `image` in `directory`.
    pub fn open(directory: &Path, image: &ImageSpec) -> io::Result<Self> {
        let open = |part: &str, bytes: u64| {
            fs::create_dir_all(directory.join(part))?;
            let file = open_file(&directory.join(part).join(&image.name), OFlags::RDWR | OFlags::CREATE)?;
            file.set_len(bytes)?;
            // A relay that was killed may have left marks that are not on disk yet.
            file.sync_all()?;
            directory.join(part).ancestors().take(3).try_for_each(sync_directory).map(|()| file)
        };
        let (data, map) = (open("data", image.bytes)?, open("map", image.bytes.div_ceil(CHUNK_BYTES))?);
        Ok(Self { data, map, bytes: image.bytes, staged: BTreeSet::new() })
    }

    pub fn allocated_bytes(&self) -> u64 {
        self.data.metadata().map_or(0, |file| file.blocks() * 512)
    }

    fn is_saved(&self, chunk: u64) -> io::Result<bool> {
        let mut mark = [0];
        self.map.read_exact_at(&mut mark, chunk).map(|()| mark == [1])
    }

    fn copy_chunk(&self, chunk: u64, from: &File, to: &File, buffer: &mut ChunkBuffer) -> io::Result<()> {
        let offset = chunk * CHUNK_BYTES;
        let bytes = CHUNK_BYTES.min(self.bytes - offset);
        if next_data(from, offset).min(next_data(to, offset)) >= offset + bytes {
            return Ok(());
        }
        write_sparse(to, offset, buffer.read(from, offset, bytes)?)
    }

    /// Copies chunks of `image` that are about to be overwritten, so that one sync can cover many.
    pub fn stage(&mut self, image: &File, chunks: Range<u64>, buffer: &mut ChunkBuffer) -> io::Result<()> {
        for chunk in chunks.start..chunks.end.min(self.bytes.div_ceil(CHUNK_BYTES)) {
            if !self.staged.contains(&chunk) && !self.is_saved(chunk)? {
                self.copy_chunk(chunk, image, &self.data, buffer)?;
                self.staged.insert(chunk);
                if self.staged.len() >= MAX_STAGED {
                    self.commit()?;
                }
            }
        }
        Ok(())
    }

    /// Durably saves chunks of `image`, which may then be overwritten.
    pub fn save(&mut self, image: &File, chunks: Range<u64>, buffer: &mut ChunkBuffer) -> io::Result<()> {
        self.stage(image, chunks.clone(), buffer)?;
        if self.staged.range(chunks).next().is_some() { self.commit() } else { Ok(()) }
    }

    fn commit(&mut self) -> io::Result<()> {
        self.data.sync_data()?;
        std::mem::take(&mut self.staged).into_iter().try_for_each(|chunk| self.map.write_all_at(&[1], chunk))?;
        self.map.sync_data()
    }
}

/// Writes all saved chunks back to the images in `target`. It can be repeated after an interruption.
pub fn roll_back(directory: &Path, target: &Path, images: &[ImageSpec]) -> io::Result<()> {
    let mut buffer = ChunkBuffer::new();
    for spec in images {
        let (undo, image) = (Undo::open(directory, spec)?, open_file(&target.join(&spec.name), OFlags::RDWR)?);
        for chunk in 0..spec.bytes.div_ceil(CHUNK_BYTES) {
            if undo.is_saved(chunk)? {
                undo.copy_chunk(chunk, &undo.data, &image, &mut buffer)?;
            }
        }
    }
    Ok(())
}
