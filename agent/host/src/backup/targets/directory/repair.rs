//! Replaces the damaged and missing pieces of an image with data from a later backup.
//!
//! Only data that matches the hash in a piece's name is stored, and the piece's own files stay until their replacement
//! is on the disk. An interruption therefore leaves the backup no worse.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use blixard_sys::{durable, ignore_missing};

use super::piece::{ImagePiece, Part, PartWriter};
use super::pieces::{self, Pieces};
use super::reader::Reader;
use crate::backup::targets::PieceEncoding;
use crate::volumes::copy::ImageCopyError;
use crate::volumes::progress::VolumeProgress;

const REPLACEMENT: &str = ".repair";

pub struct DamagedImage<'a> {
    pub directory: &'a Path,
    /// All pieces that it should have.
    pub pieces: &'a Pieces,
    pub encoding: PieceEncoding,
}

impl DamagedImage<'_> {
    /// Repairs the pieces whose data the image in `source` has. Returns whether there were any.
    pub fn repair(
        &self,
        source: &Path,
        reader: &mut Reader,
        progress: &VolumeProgress,
    ) -> Result<bool, ImageCopyError> {
        let available = pieces::present(source).map_err(ImageCopyError::Read)?;
        let replacement = self.directory.join(REPLACEMENT);
        let mut writer = PartWriter::new();
        let mut is_repaired = false;
        for piece in self.pieces.values() {
            progress.check()?;
            let Some(donor) = available.get(&piece.at) else { continue };
            if reader.check(self.directory, *piece).is_ok() {
                continue;
            }
            let Some(data) = recover(*piece, self.directory, *donor, source) else { continue };

            let prepared = fs::DirBuilder::new().recursive(true).mode(0o700).create(self.directory);
            prepared.and_then(|()| ignore_missing(fs::remove_file(&replacement))).map_err(ImageCopyError::Write)?;
            let is_raw = self.encoding == PieceEncoding::Raw || donor.path(source, Part::Raw).exists();
            let part = if is_raw { Part::Raw } else { Part::Compressed };
            let is_linked = donor == piece && fs::hard_link(donor.path(source, part), &replacement).is_ok();
            if !is_linked {
                writer.write(&replacement, part, &data)?;
            }

            replace(*piece, self.directory, part).map_err(ImageCopyError::Write)?;
            is_repaired = true;
        }
        Ok(is_repaired)
    }
}

/// Returns the data of a damaged piece, if the `donor` has all that the piece has lost.
fn recover(piece: ImagePiece, directory: &Path, donor: ImagePiece, source: &Path) -> Option<Vec<u8>> {
    let mut data = donor.read(source).ok()?;
    if donor != piece {
        // The piece's own patch may still have all the sectors that have changed since.
        piece.read_part(directory, Part::Patch, &mut data).ok()?;
    }
    piece.matches(&data).then_some(data)
}

/// Makes the replacement the only file of a piece, and reads it back.
fn replace(piece: ImagePiece, directory: &Path, part: Part) -> io::Result<()> {
    let replacement = directory.join(REPLACEMENT);
    File::options().write(true).open(&replacement)?.sync_all()?;
    fs::rename(&replacement, piece.path(directory, part))?;
    durable::sync_directory(directory)?;

    for other in Part::ALL.into_iter().filter(|other| *other != part) {
        ignore_missing(fs::remove_file(piece.path(directory, other)))?;
    }
    durable::sync_directory(directory)?;
    piece.read(directory).map(drop)
}
