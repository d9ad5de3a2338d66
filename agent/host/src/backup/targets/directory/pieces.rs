//! Reads an image of an incremental backup, which is a directory of pieces.
//!
//! A piece is a file named `NUMBER-HASH` whose content never changes, except to be repaired. One of only zeros is left out.
//! The image's checksum covers the names, and so reveals a missing piece.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, OFlags, fadvise};

use crate::backup::capture::bitmaps::PIECE_BYTES;
use crate::backup::catalog::BackupMetadata;
use crate::files::{names_in, open_file};
use crate::volumes::checksum::{CHUNK_BYTES, Checksum, ImageHasher};
use crate::volumes::copy::{ImageCopyError, ReadableDisk, write_sparse};
use crate::volumes::progress::VolumeProgress;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ImagePiece {
    pub at: u64,
    pub hash: blake3::Hash,
}

/// The pieces of an image, by offset.
pub type Pieces = BTreeMap<u64, ImagePiece>;

impl ImagePiece {
    fn parse(name: &str) -> Option<Self> {
        let (number, hash) = name.split_once('-')?;
        Some(Self { at: number.parse::<u64>().ok()?.checked_mul(PIECE_BYTES)?, hash: hash.parse().ok()? })
    }

    pub fn name(&self) -> String {
        format!("{:08}-{}", self.at / PIECE_BYTES, self.hash)
    }

    /// Returns the piece as it is on the disk, bypassing the page cache. Fails unless it is intact.
    pub fn read(&self, directory: &Path) -> io::Result<Vec<u8>> {
        let file = File::open(directory.join(self.name()))?;
        _ = fadvise(&file, 0, None, Advice::DontNeed);
        let mut data = Vec::new();
        file.take(PIECE_BYTES + 1).read_to_end(&mut data)?;
        if blake3::hash(&data) == self.hash {
            Ok(data)
        } else {
            Err(io::Error::other(format!("piece {} does not match its checksum", self.at / PIECE_BYTES)))
        }
    }

    /// Replaces the content of the piece in `directory` with its intact `data`, for all backups that link to the file.
    fn overwrite(&self, directory: &Path, data: &[u8]) -> io::Result<()> {
        // A truncation would destroy the rest of the piece if the write then failed. Zeros may be damaged too, so all
        // bytes are written.
        let file = open_file(&directory.join(self.name()), OFlags::WRONLY)?;
        file.write_all_at(data, 0)?;
        if file.metadata()?.len() > data.len() as u64 {
            file.set_len(data.len() as u64)?;
        }
        file.sync_all()?;
        self.read(directory).map(drop)
    }
}

pub fn list(directory: &Path) -> io::Result<Pieces> {
    Ok(names_in(directory)?.iter().filter_map(|name| ImagePiece::parse(name)).map(|piece| (piece.at, piece)).collect())
}

pub fn checksum(pieces: &Pieces) -> Checksum {
    let lines: Vec<_> = pieces.values().map(|piece| piece.name() + "\n").collect();
    Checksum::of(lines.concat().as_bytes())
}

/// Returns whether these are the pieces that a backup has stored for `image`.
pub fn is_complete(pieces: &Pieces, metadata: &BackupMetadata, image: &str) -> bool {
    metadata.checksums.get(image) == Some(&checksum(pieces))
}

/// An image that is read in place. Each piece is checked when it is first needed.
pub struct PiecedImage {
    directory: PathBuf,
    pieces: Pieces,
    bytes: u64,
    intact: HashSet<u64>,
}

impl PiecedImage {
    pub fn open(directory: PathBuf, bytes: u64) -> io::Result<Self> {
        Ok(Self { pieces: list(&directory)?, directory, bytes, intact: HashSet::new() })
    }

    /// Fills `part`, which lies within one piece, from offset `at` of the image.
    fn read_part(&mut self, at: u64, part: &mut [u8]) -> io::Result<()> {
        let Some(piece) = self.pieces.get(&(at - at % PIECE_BYTES)) else {
            part.fill(0);
            return Ok(());
        };
        if !self.intact.contains(&piece.at) {
            piece.read(&self.directory)?;
            self.intact.insert(piece.at);
        }
        File::open(self.directory.join(piece.name()))?.read_exact_at(part, at - piece.at)
    }
}

impl ReadableDisk for PiecedImage {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read(&mut self, mut at: u64, mut chunk: &mut [u8]) -> io::Result<()> {
        while !chunk.is_empty() {
            let in_piece = usize::try_from(PIECE_BYTES - at % PIECE_BYTES).expect("a piece fits into memory");
            let (part, rest) = chunk.split_at_mut(in_piece.min(chunk.len()));
            self.read_part(at, part)?;
            at += part.len() as u64;
            chunk = rest;
        }
        Ok(())
    }
}

/// Reads pieces for one job, and remembers the results, which also concern the backups that share them.
#[derive(Debug, Default)]
pub struct Reader {
    /// Each with its inode, because another backup may have a copy of its own.
    intact: HashSet<(ImagePiece, u64)>,
    damaged: HashSet<ImagePiece>,
}

impl Reader {
    /// Checks a piece, unless it has passed already as part of another backup.
    pub fn check(&mut self, directory: &Path, piece: ImagePiece) -> io::Result<()> {
        let key = fs::metadata(directory.join(piece.name())).ok().map(|file| (piece, file.ino()));
        if key.is_none_or(|key| !self.intact.contains(&key)) {
            self.read(directory, piece)?;
            self.intact.extend(key);
        }
        Ok(())
    }

    fn read(&mut self, directory: &Path, piece: ImagePiece) -> io::Result<Vec<u8>> {
        piece.read(directory).inspect_err(|_| {
            self.damaged.insert(piece);
        })
    }

    /// Repairs the damaged pieces in `directory` that are intact in `source`. Returns whether there were any.
    pub fn repair(
        &mut self,
        directory: &Path,
        source: &Path,
        progress: &VolumeProgress,
    ) -> Result<bool, ImageCopyError> {
        let available = list(source).map_err(ImageCopyError::Read)?;
        let mut is_repaired = false;
        for piece in list(directory).unwrap_or_default().into_values() {
            progress.advance(0)?;
            if available.get(&piece.at) != Some(&piece) || self.check(directory, piece).is_ok() {
                continue;
            }
            // This read checks the data against the piece's name.
            let Ok(data) = piece.read(source) else { continue };
            piece.overwrite(directory, &data).map_err(ImageCopyError::Write)?;
            is_repaired = true;
        }
        Ok(is_repaired)
    }

    /// Returns whether an image has one of the damaged pieces that were found so far.
    pub fn has_known_damage(&self, directory: &Path) -> bool {
        let mut errors = self.damaged.iter().filter_map(|piece| piece.read(directory).err());
        errors.any(|error| error.kind() != io::ErrorKind::NotFound)
    }

    /// Checks an image of `bytes`. Continues after a damaged piece, because other backups may share only a later one.
    pub fn verify(
        &mut self,
        directory: &Path,
        pieces: &Pieces,
        bytes: u64,
        progress: &VolumeProgress,
    ) -> Result<(), ImageCopyError> {
        let mut verdict = Ok(());
        let mut done = 0;
        for piece in pieces.values() {
            verdict = verdict.and(self.check(directory, *piece));
            progress.advance(piece.at - done)?;
            done = piece.at;
        }
        progress.advance(bytes.saturating_sub(done))?;
        verdict.map_err(ImageCopyError::Read)
    }

    /// Writes an image of `bytes` into an empty file and syncs it. Returns the checksum that it must read back with.
    pub fn assemble(
        &mut self,
        directory: &Path,
        pieces: &Pieces,
        bytes: u64,
        target: &File,
        progress: &VolumeProgress,
    ) -> Result<Checksum, ImageCopyError> {
        let mut hasher = ImageHasher::default();
        let mut done = 0;
        for piece in pieces.values() {
            let data = self.read(directory, *piece).map_err(ImageCopyError::Read)?;
            for (index, chunk) in data.chunks(CHUNK_BYTES).enumerate() {
                hasher.update(piece.at + (index * CHUNK_BYTES) as u64, chunk);
            }
            write_sparse(target, piece.at, &data)?;
            progress.advance(piece.at - done)?;
            done = piece.at;
        }
        progress.advance(bytes.saturating_sub(done))?;
        target.set_len(bytes).and_then(|()| target.sync_all()).map_err(ImageCopyError::Write)?;
        Ok(hasher.finish(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_read_in_place_across_pieces_and_holes_unless_a_piece_is_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let paths = [(0, 1), (2, 3)].map(|(number, byte)| {
            let data = vec![byte; PIECE_BYTES.try_into().unwrap()];
            let path = directory.path().join(ImagePiece { at: number * PIECE_BYTES, hash: blake3::hash(&data) }.name());
            fs::write(&path, data).unwrap();
            path
        });
        let open = || PiecedImage::open(directory.path().to_owned(), 3 * PIECE_BYTES).unwrap();
        let mut chunk = [9; 4];
        for (at, expected) in [(PIECE_BYTES - 2, [1, 1, 0, 0]), (2 * PIECE_BYTES - 1, [0, 3, 3, 3])] {
            open().read(at, &mut chunk).unwrap();
            assert_eq!(chunk, expected);
        }
        File::options().write(true).open(&paths[1]).unwrap().write_all_at(&[4], 4096).unwrap();
        open().read(0, &mut chunk).unwrap();
        assert!(open().read(2 * PIECE_BYTES, &mut chunk).unwrap_err().to_string().contains("checksum"));
    }
}
