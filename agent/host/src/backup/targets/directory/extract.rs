//! Copies one image out of a backup or snapshot, without a cluster, and as far as its damage allows.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use super::piece::ImagePiece;
use super::pieces::{self, Pieces};
use super::{read_entry, reader};
use crate::backup::capture::bitmaps::PIECE_BYTES;
use crate::backup::catalog::BackupMetadata;
use crate::files::names_in;
use crate::volumes::checksum::Checksum;
use crate::volumes::copy::{ImageCopyError, ImageFile, ReadableDisk, copy, verify_copy};
use crate::volumes::progress::{VolumeProgress, VolumeStep};

#[derive(Debug, thiserror::Error)]
pub enum ExtractError {
    #[error("{} is not an image of a backup or snapshot\nhint: name one such as /mnt/backup/db-0/NAME/data.img", .0.display())]
    NoImage(PathBuf),
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot create {}", path.display())]
    Create { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Copy(#[from] ImageCopyError),
}

/// An image that was extracted, and what may be wrong with it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Extracted {
    pub bytes: u64,
    /// The ranges whose data is wrong or missing, in ascending order.
    pub damaged: Vec<Range<u64>>,
    /// Whether the backup has a checksum of the image. A snapshot that is a reflink has none.
    pub has_checksum: bool,
    /// Why other ranges may be wrong too.
    pub doubt: Option<Doubt>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    #[error("the backup's metadata is unreadable, so the image may be too short or lack data")]
    NoMetadata,
    #[error("pieces are missing, and the backup has no list that says which; the image has zeros in their place")]
    UnknownPieces,
    #[error("the image does not match its checksum, which does not say where it differs")]
    Checksum,
}

impl Extracted {
    pub fn is_intact(&self) -> bool {
        self.damaged.is_empty() && self.doubt.is_none()
    }

    fn add_damage(&mut self, range: Range<u64>) {
        match self.damaged.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.damaged.push(range),
        }
    }
}

/// Writes the image at `source` to the new file `target`, and reads that back.
///
/// # Errors
/// Nothing was extracted, and `target` was not left behind. Damage is no error.
pub fn extract(source: &Path, target: &Path, progress: &VolumeProgress) -> Result<Extracted, ExtractError> {
    let image = BackupImage::find(source)?;
    let created = File::options().read(true).write(true).create_new(true).mode(0o600).open(target);
    let file = created.map_err(|source| ExtractError::Create { path: target.to_owned(), source })?;

    let mut extracted = match &image.metadata {
        Some(metadata) => Extracted { has_checksum: metadata.checksums.contains_key(&image.name), ..<_>::default() },
        None => Extracted { doubt: Some(Doubt::NoMetadata), ..<_>::default() },
    };
    let copied = if image.has_pieces {
        image.copy_pieces(&file, &mut extracted, progress)
    } else {
        image.copy_file(&file, &mut extracted, progress)
    };
    let verified = copied.and_then(|checksum| {
        progress.begin(VolumeStep::Verifying, extracted.bytes);
        Ok(verify_copy(&file, &checksum, progress)?)
    });

    if verified.is_err() {
        // Half an image could pass for a whole one.
        _ = fs::remove_file(target);
    }
    verified.map(|()| extracted)
}

struct BackupImage {
    backup: PathBuf,
    name: String,
    metadata: Option<BackupMetadata>,
    has_pieces: bool,
}

impl BackupImage {
    fn find(source: &Path) -> Result<Self, ExtractError> {
        let no_image = || ExtractError::NoImage(source.to_owned());
        let path = source.canonicalize().map_err(|error| unreadable(source, error))?;
        let backup = path.parent().ok_or_else(no_image)?.to_owned();
        let name = path.file_name().and_then(|name| name.to_str()).ok_or_else(no_image)?.to_owned();
        let metadata = read_entry(&backup, String::new()).and_then(|entry| entry.metadata.ok());

        // Without metadata, only pieces show that this is an image. A plain one needs no extraction.
        let is_image = match &metadata {
            Some(metadata) => metadata.images.contains_key(&name),
            None => path.is_dir() && !any_pieces(&path).map_err(|error| unreadable(source, error))?.is_empty(),
        };
        if !is_image {
            return Err(no_image());
        }
        Ok(Self { has_pieces: path.is_dir(), backup, name, metadata })
    }

    fn copy_pieces(
        &self,
        target: &File,
        extracted: &mut Extracted,
        progress: &VolumeProgress,
    ) -> Result<Checksum, ExtractError> {
        let directory = self.backup.join(&self.name);
        let known = self.metadata.as_ref().and_then(|metadata| pieces::stored(&self.backup, metadata, &self.name));
        let stored = if let Some(stored) = known {
            stored
        } else {
            extracted.doubt.get_or_insert(Doubt::UnknownPieces);
            any_pieces(&directory).map_err(|error| unreadable(&directory, error))?
        };

        let bytes = match &self.metadata {
            Some(metadata) => metadata.images[&self.name],
            None => stored.last_key_value().map_or(0, |(at, _)| at.saturating_add(PIECE_BYTES)),
        };
        extracted.bytes = bytes;
        progress.begin(VolumeStep::Copying, bytes);
        Ok(reader::assemble(&stored, bytes, target, progress, |piece| {
            let length = pieces::length_at(piece.at, bytes);
            let mut data = match piece.read(&directory) {
                Ok(data) => data,
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
                Err(_) => {
                    extracted.add_damage(piece.at..piece.at + length as u64);
                    piece.salvage(&directory, length)
                }
            };
            data.resize(length, 0);
            Ok(data)
        })?)
    }

    fn copy_file(
        &self,
        target: &File,
        extracted: &mut Extracted,
        progress: &VolumeProgress,
    ) -> Result<Checksum, ExtractError> {
        let path = self.backup.join(&self.name);
        let metadata = self.metadata.as_ref().expect("a plain image is found only by its metadata");
        let file = File::open(&path).and_then(ImageFile::new).map_err(|error| unreadable(&path, error))?;
        extracted.bytes = metadata.images[&self.name];

        progress.begin(VolumeStep::Copying, extracted.bytes);
        let checksum = copy(&mut Salvage { file, extracted }, target, progress)?;
        let differs = metadata.checksums.get(&self.name).is_some_and(|expected| *expected != checksum);
        extracted.doubt = differs.then_some(Doubt::Checksum);
        Ok(checksum)
    }
}

/// A plain image whose unreadable chunks are recorded as damage.
struct Salvage<'a> {
    file: ImageFile,
    extracted: &'a mut Extracted,
}

impl ReadableDisk for Salvage<'_> {
    fn bytes(&self) -> u64 {
        self.extracted.bytes
    }

    fn read(&mut self, at: u64, chunk: &mut [u8]) -> io::Result<()> {
        chunk.fill(0);
        if self.file.read(at, chunk).is_err() {
            self.extracted.add_damage(at..at + chunk.len() as u64);
        }
        Ok(())
    }

    fn next_data(&mut self, at: u64) -> u64 {
        // The end of a file that is too short must be read, so that it is recorded.
        self.file.next_data(at).min(self.file.bytes()).max(at)
    }
}

/// Returns the pieces of which `directory` has at least one file.
fn any_pieces(directory: &Path) -> io::Result<Pieces> {
    let names = names_in(directory)?;
    Ok(names.iter().filter_map(|name| ImagePiece::parse(name)).map(|(piece, _)| (piece.at, piece)).collect())
}

fn unreadable(path: &Path, source: io::Error) -> ExtractError {
    ExtractError::Read { path: path.to_owned(), source }
}
