//! An image of an incremental backup that is read in place.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::path::PathBuf;

use super::pieces::{self, Pieces};
use crate::backup::capture::bitmaps::PIECE_BYTES;
use crate::volumes::copy::ReadableDisk;

/// A guest reads a few pages at a time, but a piece can be decoded and checked only as a whole.
const CACHED_PIECES: usize = 16;

pub struct PiecedImage {
    pub directory: PathBuf,
    pieces: Pieces,
    bytes: u64,
    /// The file to create if a piece is damaged.
    damage_file: Option<PathBuf>,
    /// The offset and the data of the pieces that were read last, most recent first.
    cache: VecDeque<(u64, Vec<u8>)>,
}

impl PiecedImage {
    pub fn new(directory: PathBuf, pieces: Pieces, bytes: u64, damage_file: Option<PathBuf>) -> Self {
        Self { directory, pieces, bytes, damage_file, cache: VecDeque::new() }
    }

    /// Returns the data of the piece at offset `at`, unless it has only zeros.
    fn piece(&mut self, at: u64) -> io::Result<Option<&[u8]>> {
        let Some(piece) = self.pieces.get(&at) else { return Ok(None) };
        let cached = self.cache.iter().position(|(offset, _)| *offset == at).and_then(|index| self.cache.remove(index));
        let entry = match cached {
            Some(entry) => entry,
            None => (at, piece.read(&self.directory).inspect_err(|_| _ = self.damage_file.as_ref().map(File::create))?),
        };
        self.cache.push_front(entry);
        self.cache.truncate(CACHED_PIECES);
        Ok(Some(&self.cache[0].1))
    }
}

impl ReadableDisk for PiecedImage {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read(&mut self, mut at: u64, mut chunk: &mut [u8]) -> io::Result<()> {
        while !chunk.is_empty() {
            let start = at - at % PIECE_BYTES;
            let skipped = pieces::length_at(start, at);
            let (part, rest) = chunk.split_at_mut(pieces::length_at(at, start + PIECE_BYTES).min(chunk.len()));
            match self.piece(start)? {
                Some(data) => {
                    part.copy_from_slice(data.get(skipped..skipped + part.len()).ok_or(io::ErrorKind::UnexpectedEof)?);
                }
                None => part.fill(0),
            }
            at += part.len() as u64;
            chunk = rest;
        }
        Ok(())
    }

    fn next_data(&mut self, at: u64) -> u64 {
        self.pieces.range(at - at % PIECE_BYTES..).next().map_or(self.bytes, |(start, _)| at.max(*start))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::piece::{ImagePiece, PIECE_LENGTH, Part, PartWriter};
    use super::*;

    #[test]
    fn an_image_is_read_in_place_across_pieces_and_holes_unless_a_piece_is_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let paths = [(0, 1, Part::Raw), (2, 3, Part::Compressed)].map(|(number, byte, part)| {
            let data = vec![byte; PIECE_LENGTH];
            let path = ImagePiece::of(number * PIECE_BYTES, &data).path(directory.path(), part);
            PartWriter::new().write(&path, part, &data).unwrap();
            path
        });
        let pieces = pieces::present(directory.path()).unwrap();
        let open = || PiecedImage::new(directory.path().to_owned(), pieces.clone(), 4 * PIECE_BYTES, None);

        let mut chunk = [9; 4];
        for (at, expected) in [(PIECE_BYTES - 2, [1, 1, 0, 0]), (2 * PIECE_BYTES - 1, [0, 3, 3, 3])] {
            open().read(at, &mut chunk).unwrap();
            assert_eq!(chunk, expected);
        }
        let next_data = [5, PIECE_BYTES, 3 * PIECE_BYTES].map(|at| open().next_data(at));
        assert_eq!(next_data, [5, 2 * PIECE_BYTES, 4 * PIECE_BYTES]);

        fs::write(&paths[1], "rot").unwrap();
        open().read(0, &mut chunk).unwrap();
        assert!(open().read(2 * PIECE_BYTES, &mut chunk).unwrap_err().to_string().contains("checksum"));
    }
}
