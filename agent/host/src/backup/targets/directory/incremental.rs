//! Writes the images of an incremental backup. Pieces that its base has too are hard links.
//!
//! A piece is linked without being read only if QEMU's bitmap shows that the guest has not changed it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use blixard_sys::{durable, ignore_missing};

use super::patch;
use super::piece::{ImagePiece, Part, PartWriter};
use super::pieces::{self, PieceSource, Pieces};
use super::reader::Reader;
use crate::backup::capture::Capture;
use crate::backup::capture::bitmaps::{BitmapSeries, PIECE_BYTES, TrackingBitmaps};
use crate::backup::catalog::{BackupMetadata, Incremental};
use crate::backup::error::OperationError;
use crate::backup::targets::PieceEncoding;
use crate::files::space::{SpaceError, ensure_free};
use crate::volumes::copy::ImageCopyError;
use crate::volumes::progress::{VolumeProgress, VolumeStep};

/// What the next backup builds on.
#[derive(Debug)]
pub struct IncrementalPlan {
    pub base: Option<Base>,
    pub tracking: TrackingBitmaps,
    pub encoding: PieceEncoding,
    /// The space that must stay free in the target.
    pub reserve_bytes: u64,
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
    parts: PartWriter,
    /// The form of a piece that is stored whole.
    whole: Part,
    reserve_bytes: u64,
    summary: Incremental,
    /// The files to sync and read back.
    written: Vec<NewFile<'a>>,
    /// Holds the file that was read last. A new buffer for each would spend its time on page faults.
    buffer: Vec<u8>,
}

struct NewFile<'a> {
    image: &'a str,
    piece: ImagePiece,
    part: Part,
    content: blake3::Hash,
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
        let summary = Incremental {
            bitmap: self.tracking.next.clone(),
            read_bytes: 0,
            stored_bytes: 0,
            verified: true,
            compressed: self.encoding == PieceEncoding::Compressed,
        };

        // Compression is slower than a fast disk, so a snapshot does without it while its guest waits.
        let is_urgent = self.tracking.series == BitmapSeries::Snapshots
            && (capture.has_paused() || metadata.before_update || metadata.before_stop);
        let mut writer = Writer {
            path,
            reader,
            progress,
            parts: PartWriter::new(),
            whole: if summary.compressed && !is_urgent { Part::Compressed } else { Part::Raw },
            reserve_bytes: self.reserve_bytes,
            summary,
            written: Vec::new(),
            buffer: Vec::new(),
        };

        let mut images = Vec::new();
        for (image, bytes) in &metadata.images {
            let base = self.base.as_ref().map_or_default(|base| base.image(image, *bytes, capture));
            let stored = writer.write_image(image, capture, &base)?;
            metadata.checksums.insert(image.clone(), pieces::checksum(&stored));
            images.push((image, stored));
        }

        // The rest reads only the backup, so the guest is released first.
        capture.finish()?;
        writer.read_back()?;
        for (image, stored) in images {
            complete_image(path, image, &stored)?;
        }
        metadata.incremental = Some(writer.summary);
        Ok(())
    }
}

impl Base {
    fn image(&self, image: &str, bytes: u64, capture: &Capture<'_>) -> BaseImage {
        let directory = self.path.join(image);
        let pieces = pieces::present(&directory).unwrap_or_default();
        let is_comparable =
            self.metadata.images.get(image) == Some(&bytes) && pieces::is_complete(&pieces, &self.metadata, image);
        let changed = if is_comparable { capture.changed_pieces(image) } else { None };
        BaseImage { directory, pieces, changed }
    }
}

impl BaseImage {
    /// Links all files of a piece of `length` bytes into `directory`, and returns whether that worked.
    fn link(&self, piece: ImagePiece, length: usize, directory: &Path) -> bool {
        let Ok(files) = piece.files(&self.directory) else { return false };
        files.iter().all(|(part, file)| {
            let is_plausible = if *part == Part::Raw { file.len() == length as u64 } else { file.len() > 0 };
            file.is_file()
                && is_plausible
                && fs::hard_link(piece.path(&self.directory, *part), piece.path(directory, *part)).is_ok()
        })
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
        let mut source = PieceSource::new(&mut *disk);

        let mut stored = Pieces::new();
        for at in pieces::offsets(source.bytes()) {
            let length = pieces::length_at(at, source.bytes());
            self.progress.advance(length as u64)?;

            // An unchanged piece is linked without being read. If the base lacks it, it still has only zeros.
            if base.changed.as_ref().is_some_and(|changed| !changed.contains(&at)) {
                let Some(&piece) = base.pieces.get(&at) else { continue };
                if base.link(piece, length, &directory) {
                    self.summary.verified = false;
                    stored.insert(at, piece);
                    continue;
                }
                unlink(piece, &directory)?;
            }

            let read = source.read(at).map_err(ImageCopyError::Read).map_err(OperationError::copying(image))?;
            if let Some(data) = read {
                stored.insert(at, self.store_piece(image, at, data, base)?);
            }
        }
        self.summary.read_bytes += source.read_bytes;
        Ok(stored)
    }

    /// Stores a piece as a link, as a patch or whole, whichever is the first that works.
    fn store_piece(
        &mut self,
        image: &'a str,
        at: u64,
        data: &[u8],
        base: &BaseImage,
    ) -> Result<ImagePiece, OperationError> {
        let directory = self.path.join(image);
        let piece = ImagePiece::of(at, data);

        // An equal piece of the base is shared only if it is intact, so that the new backup inherits no damage.
        if base.pieces.get(&at) == Some(&piece) && self.reader.check(&base.directory, piece).is_ok() {
            if base.link(piece, data.len(), &directory) {
                return Ok(piece);
            }
            unlink(piece, &directory)?;
        }

        self.ensure_room(data.len() as u64)?;
        let patch = if self.summary.compressed { self.link_base(piece, data, base, &directory) } else { None };
        let (part, content, hash) = match &patch {
            Some(patch) => (Part::Patch, patch.as_slice(), blake3::hash(patch)),
            None => (self.whole, data, piece.hash),
        };
        let written = self.parts.write(&piece.path(&directory, part), part, content);
        self.summary.stored_bytes += written.map_err(OperationError::copying(image))?;
        self.written.push(NewFile { image, piece, part, content: hash });
        Ok(piece)
    }

    /// Links an earlier version of a piece as its base, if that is intact and similar enough. Returns the patch for it.
    ///
    /// The patch is against the last version that was stored whole, so a piece never needs more than two files.
    fn link_base(&mut self, piece: ImagePiece, data: &[u8], base: &BaseImage, directory: &Path) -> Option<Vec<u8>> {
        let earlier = *base.pieces.get(&piece.at)?;
        let (part, _) = *earlier.files(&base.directory).ok()?.first()?;
        if part == Part::Raw {
            return None;
        }

        if earlier.read_content(&base.directory, part, &mut self.buffer).is_err() {
            // This records the damage, which the earlier backups have.
            _ = self.reader.check(&base.directory, earlier);
            return None;
        }
        let patch = patch::between(&self.buffer, data)?;
        fs::hard_link(earlier.path(&base.directory, part), piece.path(directory, Part::Base)).ok()?;
        Some(patch)
    }

    /// Checks the room for one piece, since the total is unknown.
    fn ensure_room(&self, length: u64) -> Result<(), OperationError> {
        ensure_free(self.path, length + self.reserve_bytes).map_err(|error| match error {
            SpaceError::Insufficient { .. } => {
                OperationError::TargetFull(self.path.parent().unwrap_or(self.path).to_owned())
            }
            SpaceError::Read { .. } => OperationError::Space(error),
        })
    }

    /// Syncs the new files, and checks them. The base of a patch has just been read from the disk, so it is not read again.
    fn read_back(&mut self) -> Result<(), OperationError> {
        self.progress.begin(VolumeStep::Verifying, self.written.len() as u64 * PIECE_BYTES);
        for NewFile { image, piece, part, content } in &self.written {
            let directory = self.path.join(image);
            let synced =
                File::options().write(true).open(piece.path(&directory, *part)).and_then(|file| file.sync_all());
            let read = synced.and_then(|()| piece.read_content(&directory, *part, &mut self.buffer));
            read.map_err(OperationError::writing(&directory))?;
            if blake3::hash(&self.buffer) != *content {
                return Err(OperationError::writing(&directory)(piece.mismatch()));
            }
            self.progress.advance(PIECE_BYTES)?;
        }
        Ok(())
    }
}

/// Removes the link that remains if only one file of a piece could be linked.
fn unlink(piece: ImagePiece, directory: &Path) -> Result<(), OperationError> {
    ignore_missing(fs::remove_file(piece.path(directory, Part::Base))).map_err(OperationError::writing(directory))
}

/// Syncs the directory of an image, checks that it has the `stored` pieces, and writes their list.
fn complete_image(backup: &Path, image: &str, stored: &Pieces) -> Result<(), OperationError> {
    let directory = backup.join(image);
    let present = durable::sync_directory(&directory).and_then(|()| pieces::present(&directory));
    if present.map_err(OperationError::writing(&directory))? != *stored {
        return Err(OperationError::copying(image)(ImageCopyError::Differs));
    }
    pieces::write_list(backup, image, stored).map_err(OperationError::writing(backup))
}
