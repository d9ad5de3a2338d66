//! Checks and assembles the pieces of incremental backups.

use std::collections::{BTreeSet, HashSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::piece::ImagePiece;
use super::pieces::{self, Pieces};
use crate::volumes::checksum::{CHUNK_BYTES, Checksum, ImageHasher};
use crate::volumes::copy::{ImageCopyError, write_sparse};
use crate::volumes::progress::VolumeProgress;

/// Reads pieces for one job, and remembers the results, which also concern the backups that share them.
#[derive(Debug, Default)]
pub struct Reader {
    /// Each with the inodes of its files, because another backup may have a copy of its own.
    intact: HashSet<(ImagePiece, Vec<u64>)>,
    /// The offsets of the damaged pieces. Any other piece at such an offset may have the same base.
    damaged: BTreeSet<u64>,
}

impl Reader {
    /// Checks a piece, unless it has passed already as part of another backup.
    pub fn check(&mut self, directory: &Path, piece: ImagePiece) -> io::Result<()> {
        let inodes = piece.files(directory).ok().map(|files| files.iter().map(|(_, file)| file.ino()).collect());
        let key = inodes.map(|inodes| (piece, inodes));
        if key.as_ref().is_none_or(|key| !self.intact.contains(key)) {
            self.read(directory, piece)?;
            self.intact.extend(key);
        }
        Ok(())
    }

    fn read(&mut self, directory: &Path, piece: ImagePiece) -> io::Result<Vec<u8>> {
        let outcome = piece.read(directory);
        if outcome.as_ref().is_err_and(is_shared_damage) {
            self.damaged.insert(piece.at);
        }
        outcome
    }

    /// Returns whether an image shares any of the damage that was found so far.
    pub fn has_known_damage(&mut self, directory: &Path) -> bool {
        if self.damaged.is_empty() {
            return false;
        }
        let present = pieces::present(directory).unwrap_or_default();
        let suspects: Vec<_> = self.damaged.iter().filter_map(|at| present.get(at).copied()).collect();
        suspects.into_iter().any(|piece| self.check(directory, piece).is_err_and(|error| is_shared_damage(&error)))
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
        assemble(pieces, bytes, target, progress, |piece| self.read(directory, piece))
    }
}

/// Returns whether the other links to a piece's files have the error too. A missing link concerns only its own backup.
fn is_shared_damage(error: &io::Error) -> bool {
    error.kind() != io::ErrorKind::NotFound
}

/// Like [`Reader::assemble`], with the data that `read` returns for each piece.
pub fn assemble(
    pieces: &Pieces,
    bytes: u64,
    target: &File,
    progress: &VolumeProgress,
    mut read: impl FnMut(ImagePiece) -> io::Result<Vec<u8>>,
) -> Result<Checksum, ImageCopyError> {
    let mut hasher = ImageHasher::default();
    let mut done = 0;
    for (_, piece) in pieces.range(..bytes) {
        let data = read(*piece).map_err(ImageCopyError::Read)?;
        for (index, chunk) in data.chunks(CHUNK_BYTES).enumerate() {
            hasher.update(piece.at + (index * CHUNK_BYTES) as u64, chunk);
        }
        write_sparse(target, piece.at, &data)?;
        progress.advance(piece.at - done)?;
        done = piece.at;
    }
    progress.advance(bytes - done)?;
    target.set_len(bytes).and_then(|()| target.sync_all()).map_err(ImageCopyError::Write)?;
    Ok(hasher.finish(bytes))
}
