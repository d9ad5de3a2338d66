//! The pieces that make up an image of an incremental backup.
//!
//! A piece of only zeros is left out. The image's checksum covers the names of the others, and so reveals a missing
//! piece. A list of those names, beside the image, tells which piece that is.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use blixard_sys::durable;
use rustix::fs::OFlags;

use super::piece::{ImagePiece, Part};
use crate::backup::capture::bitmaps::PIECE_BYTES;
use crate::backup::catalog::BackupMetadata;
use crate::files::{names_in, open_file};
use crate::volumes::checksum::{CHUNK_BYTES, Checksum, is_zero};
use crate::volumes::copy::{ImageCopyError, ReadableDisk};
use crate::volumes::progress::VolumeProgress;

/// The directory of a backup that has the list of each image. No image has a name that starts with a dot.
const LISTS: &str = ".pieces";
/// Enough for an image of 25 TiB.
const MAX_LIST_BYTES: u64 = 1 << 30;

/// The pieces of an image, by offset.
pub type Pieces = BTreeMap<u64, ImagePiece>;

/// Returns the pieces of which `directory` has all files.
pub fn present(directory: &Path) -> io::Result<Pieces> {
    let mut found: HashMap<ImagePiece, Vec<Part>> = HashMap::new();
    for (piece, part) in names_in(directory)?.iter().filter_map(|name| ImagePiece::parse(name)) {
        found.entry(piece).or_default().push(part);
    }
    found.retain(|_, parts| Part::FORMS.iter().any(|form| form.iter().all(|part| parts.contains(part))));
    Ok(found.into_keys().map(|piece| (piece.at, piece)).collect())
}

/// Returns the pieces that a backup has stored for `image`, even if some are missing now. `None` if that is unknown.
pub fn stored(backup: &Path, metadata: &BackupMetadata, image: &str) -> Option<Pieces> {
    let is_right = |pieces: &Pieces| is_complete(pieces, metadata, image);
    present(&backup.join(image)).ok().filter(is_right).or_else(|| read_list(backup, image).ok().filter(is_right))
}

/// Returns whether these are the pieces that a backup has stored for `image`.
pub fn is_complete(pieces: &Pieces, metadata: &BackupMetadata, image: &str) -> bool {
    metadata.checksums.get(image) == Some(&checksum(pieces))
}

pub fn checksum(pieces: &Pieces) -> Checksum {
    Checksum::of(list_of(pieces).as_bytes())
}

/// Returns the checksum that a disk has as an image of pieces.
///
/// # Errors
/// `Read`, `Cancelled`.
pub fn checksum_as_pieces(disk: &mut dyn ReadableDisk, progress: &VolumeProgress) -> Result<Checksum, ImageCopyError> {
    let mut pieces = Pieces::new();
    let mut source = PieceSource::new(disk);
    for at in offsets(source.bytes()) {
        progress.check()?;
        if let Some(data) = source.read(at).map_err(ImageCopyError::Read)? {
            pieces.insert(at, ImagePiece::of(at, data));
        }
    }
    Ok(checksum(&pieces))
}

/// Returns the offset of each piece of an image of `bytes`.
pub fn offsets(bytes: u64) -> impl Iterator<Item = u64> {
    (0..bytes.div_ceil(PIECE_BYTES)).map(|number| number * PIECE_BYTES)
}

/// Returns the length of the piece at offset `at` in an image of `bytes`.
pub fn length_at(at: u64, bytes: u64) -> usize {
    usize::try_from(PIECE_BYTES.min(bytes.saturating_sub(at))).expect("a piece fits into memory")
}

/// Writes and syncs the list of an image's pieces.
pub fn write_list(backup: &Path, image: &str, pieces: &Pieces) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(backup.join(LISTS))?;
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(list_path(backup, image))?;
    file.write_all(list_of(pieces).as_bytes())?;
    file.sync_all()?;
    durable::sync_directory(&backup.join(LISTS))
}

fn read_list(backup: &Path, image: &str) -> io::Result<Pieces> {
    let text = io::read_to_string(open_file(&list_path(backup, image), OFlags::RDONLY)?.take(MAX_LIST_BYTES))?;
    Ok(text.lines().filter_map(ImagePiece::parse).map(|(piece, _)| (piece.at, piece)).collect())
}

fn list_path(backup: &Path, image: &str) -> PathBuf {
    backup.join(LISTS).join(image)
}

fn list_of(pieces: &Pieces) -> String {
    pieces.values().map(|piece| piece.name() + "\n").collect()
}

/// Reads a disk piece by piece, at rising offsets.
pub struct PieceSource<'a> {
    disk: &'a mut dyn ReadableDisk,
    buffer: Vec<u8>,
    /// The disk has only zeros between the last piece that was asked for and this offset.
    next_data: u64,
    pub read_bytes: u64,
}

impl<'a> PieceSource<'a> {
    pub fn new(disk: &'a mut dyn ReadableDisk) -> Self {
        Self { disk, buffer: Vec::new(), next_data: 0, read_bytes: 0 }
    }

    pub fn bytes(&self) -> u64 {
        self.disk.bytes()
    }

    /// Returns the piece at offset `at`, unless it has only zeros. One that lies in a hole is not read.
    pub fn read(&mut self, at: u64) -> io::Result<Option<&[u8]>> {
        let length = length_at(at, self.bytes());
        if self.next_data <= at {
            self.next_data = self.disk.next_data(at);
        }
        if self.next_data >= at + length as u64 {
            return Ok(None);
        }

        self.buffer.resize(length, 0);
        self.disk.read(at, &mut self.buffer)?;
        self.read_bytes += length as u64;
        Ok((!self.buffer.chunks(CHUNK_BYTES).all(is_zero)).then_some(&self.buffer))
    }
}
