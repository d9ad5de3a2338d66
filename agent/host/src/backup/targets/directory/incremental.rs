//! Writes the images of an incremental backup. Pieces that its base has too are hard links.
//!
//! A piece is linked without being read only if QEMU's bitmap shows that the guest has not changed it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use blixard_sys::durable;
use rustix::fs::{Advice, fadvise};

use super::pieces::{self, ImagePiece, Pieces, Reader};
use crate::backup::capture::Capture;
use crate::backup::capture::bitmaps::{PIECE_BYTES, TrackingBitmaps};
use crate::backup::catalog::{BackupMetadata, Incremental};
use crate::backup::error::OperationError;
use crate::files::space::{HOST_RESERVE_BYTES, SpaceError, ensure_free};
use crate::volumes::checksum::{CHUNK_BYTES, is_zero};
use crate::volumes::copy::{ImageCopyError, write_sparse};
use crate::volumes::progress::{VolumeProgress, VolumeStep};

/// What the next backup builds on.
#[derive(Debug)]
pub struct IncrementalPlan {
    pub base: Option<Base>,
    pub tracking: TrackingBitmaps,
}

#[derive(Debug)]
pub struct Base {
    pub path: PathBuf,
    pub metadata: BackupMetadata,
}

/// An image in the base. It has no pieces if there is no base.
#[derive(Default)]
struct BaseImage {
    directory: PathBuf,
    pieces: Pieces,
    /// The offsets of the pieces that may have changed since, if that is known.
    changed: Option<BTreeSet<u64>>,
}

struct Writer<'a> {
    path: &'a Path,
    reader: &'a mut Reader,
    progress: &'a VolumeProgress,
    summary: Incremental,
    /// The pieces to sync and read back, each with the name of its image.
    written: Vec<(&'a str, ImagePiece)>,
}

impl IncrementalPlan {
    /// Stores all images in the empty directory `path`, reads the new pieces back, and completes the metadata.
    pub fn write(
        &self,
        path: &Path,
        metadata: &mut BackupMetadata,
        capture: &mut Capture<'_>,
        reader: &mut Reader,
        progress: &VolumeProgress,
    ) -> Result<(), OperationError> {
        let summary =
            Incremental { bitmap: self.tracking.next.clone(), read_bytes: 0, stored_bytes: 0, verified: true };
        let mut writer = Writer { path, reader, progress, summary, written: Vec::new() };
        for (image, bytes) in &metadata.images {
            let base = self.base.as_ref().map_or_default(|base| base.image(image, *bytes, capture));
            let stored = writer.write_image(image, capture, &base)?;
            metadata.checksums.insert(image.clone(), pieces::checksum(&stored));
        }
        capture.finish()?;
        writer.read_back(metadata)?;
        metadata.incremental = Some(writer.summary);
        Ok(())
    }
}

impl Base {
    fn image(&self, image: &str, bytes: u64, capture: &Capture<'_>) -> BaseImage {
        let directory = self.path.join(image);
        let pieces = pieces::list(&directory).unwrap_or_default();
        let is_comparable =
            self.metadata.images.get(image) == Some(&bytes) && pieces::is_complete(&pieces, &self.metadata, image);
        let changed = if is_comparable { capture.changed_pieces(image) } else { None };
        BaseImage { directory, pieces, changed }
    }
}

impl BaseImage {
    /// Links a piece of `length` bytes into `directory`, and returns whether that worked.
    fn link(&self, piece: ImagePiece, length: u64, directory: &Path) -> bool {
        let source = self.directory.join(piece.name());
        fs::symlink_metadata(&source).is_ok_and(|file| file.is_file() && file.len() == length)
            && fs::hard_link(&source, directory.join(piece.name())).is_ok()
    }
}

impl<'a> Writer<'a> {
    /// Stores one image as a directory of pieces, and returns them. Pieces of only zeros are left out.
    fn write_image(
        &mut self,
        image: &'a str,
        capture: &Capture<'_>,
        base: &BaseImage,
    ) -> Result<Pieces, OperationError> {
        let directory = self.path.join(image);
        fs::DirBuilder::new().mode(0o700).create(&directory).map_err(OperationError::writing(&directory))?;
        let mut disk = capture.disk(image)?;
        let bytes = disk.bytes();

        let mut stored = Pieces::new();
        let mut next_data = 0;
        for at in (0..bytes.div_ceil(PIECE_BYTES)).map(|number| number * PIECE_BYTES) {
            let length = PIECE_BYTES.min(bytes - at);
            self.progress.advance(length)?;

            // An unchanged piece is linked without being read. If the base lacks it, it still has only zeros.
            if base.changed.as_ref().is_some_and(|changed| !changed.contains(&at)) {
                let Some(&piece) = base.pieces.get(&at) else { continue };
                if base.link(piece, length, &directory) {
                    self.summary.verified = false;
                    stored.insert(at, piece);
                    continue;
                }
            }

            // A piece that lies in a hole need not be read either.
            if next_data <= at {
                next_data = disk.next_data(at);
            }
            if next_data >= at + length {
                continue;
            }

            let mut data = vec![0; usize::try_from(length).expect("a piece fits in memory")];
            disk.read(at, &mut data).map_err(ImageCopyError::Read).map_err(OperationError::copying(image))?;
            self.summary.read_bytes += length;
            if data.chunks(CHUNK_BYTES).all(is_zero) {
                continue;
            }

            // An equal piece of the base is shared only if it is intact, so that the new backup inherits no damage.
            let piece = ImagePiece { at, hash: blake3::hash(&data) };
            let is_linked = base.pieces.get(&at) == Some(&piece)
                && self.reader.check(&base.directory, piece).is_ok()
                && base.link(piece, length, &directory);
            if !is_linked {
                self.ensure_room(length)?;
                write_piece(&directory.join(piece.name()), &data).map_err(OperationError::copying(image))?;
                self.summary.stored_bytes += length;
                self.written.push((image, piece));
            }
            stored.insert(at, piece);
        }
        Ok(stored)
    }

    /// Checks the room for one piece, since the total is unknown. The target may share its disk with the Raft log.
    fn ensure_room(&self, length: u64) -> Result<(), OperationError> {
        ensure_free(self.path, length + HOST_RESERVE_BYTES).map_err(|error| match error {
            SpaceError::Insufficient { .. } => {
                OperationError::TargetFull(self.path.parent().unwrap_or(self.path).to_owned())
            }
            SpaceError::Read { .. } => OperationError::Space(error),
        })
    }

    /// Syncs and checks the new pieces, and the directory of each image.
    fn read_back(&self, metadata: &BackupMetadata) -> Result<(), OperationError> {
        self.progress.begin(VolumeStep::Verifying, self.summary.stored_bytes);
        for (image, piece) in &self.written {
            let directory = self.path.join(image);
            let synced =
                File::options().write(true).open(directory.join(piece.name())).and_then(|file| file.sync_all());
            let data = synced.and_then(|()| piece.read(&directory)).map_err(OperationError::writing(&directory))?;
            self.progress.advance(data.len() as u64)?;
        }
        for image in metadata.images.keys() {
            let directory = self.path.join(image);
            let listed = durable::sync_directory(&directory).and_then(|()| pieces::list(&directory));
            if !pieces::is_complete(&listed.map_err(OperationError::writing(&directory))?, metadata, image) {
                return Err(OperationError::copying(image)(ImageCopyError::Differs));
            }
        }
        Ok(())
    }
}

fn write_piece(path: &Path, data: &[u8]) -> Result<(), ImageCopyError> {
    let file = File::options().write(true).create_new(true).mode(0o600).open(path).map_err(ImageCopyError::Write)?;
    write_sparse(&file, 0, data)?;
    file.set_len(data.len() as u64).map_err(ImageCopyError::Write)?;
    // This starts the writeback without waiting, so that the later syncs have little left to do.
    _ = fadvise(&file, 0, None, Advice::DontNeed);
    Ok(())
}
