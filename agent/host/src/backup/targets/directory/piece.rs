//! One piece of an image, and the files that hold it.
//!
//! All files of a piece are named `NUMBER-HASH` after the piece's own data, and differ in their [suffix](Part). A file
//! never changes, so any number of backups can link to it, each under the name of its own piece.

use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, OFlags, fadvise};
use zstd::bulk::{Compressor, Decompressor};

use super::patch;
use crate::backup::capture::bitmaps::PIECE_BYTES;
use crate::files::open_file;
use crate::volumes::copy::{ImageCopyError, write_sparse};

/// [`PIECE_BYTES`], as the length of a buffer.
pub const PIECE_LENGTH: usize = 2 << 20;
const _: () = assert!(PIECE_LENGTH as u64 == PIECE_BYTES);
/// Data that does not compress grows a little.
const MAX_FILE_BYTES: u64 = PIECE_BYTES + PIECE_BYTES / 64;
const ZSTD_LEVEL: i32 = 1;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ImagePiece {
    pub at: u64,
    pub hash: blake3::Hash,
}

/// What one file of a piece contains.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Part {
    /// The piece, compressed.
    Compressed,
    /// The piece as it is.
    Raw,
    /// An earlier version of the piece, compressed.
    Base,
    /// The [differences](patch) from that version, compressed.
    Patch,
}

impl Part {
    pub const ALL: [Self; 4] = [Self::Compressed, Self::Raw, Self::Base, Self::Patch];
    /// The sets of files that make a whole piece. If a repair has left several, the first counts.
    pub const FORMS: [&[Self]; 3] = [&[Self::Compressed], &[Self::Raw], &[Self::Base, Self::Patch]];

    fn suffix(self) -> &'static str {
        match self {
            Self::Compressed => ".zst",
            Self::Raw => "",
            Self::Base => ".base.zst",
            Self::Patch => ".patch.zst",
        }
    }
}

impl ImagePiece {
    pub fn of(at: u64, data: &[u8]) -> Self {
        Self { at, hash: blake3::hash(data) }
    }

    /// Returns the piece and the part that a file of this name holds.
    pub fn parse(name: &str) -> Option<(Self, Part)> {
        let (stem, suffix) = name.split_at(name.find('.').unwrap_or(name.len()));
        let (number, hash) = stem.split_once('-')?;
        let piece = Self { at: number.parse::<u64>().ok()?.checked_mul(PIECE_BYTES)?, hash: hash.parse().ok()? };
        Some((piece, Part::ALL.into_iter().find(|part| part.suffix() == suffix)?))
    }

    pub fn name(&self) -> String {
        format!("{:08}-{}", self.at / PIECE_BYTES, self.hash)
    }

    pub fn path(&self, directory: &Path, part: Part) -> PathBuf {
        directory.join(self.name() + part.suffix())
    }

    /// Returns the files that hold the piece in `directory`.
    pub fn files(&self, directory: &Path) -> io::Result<Vec<(Part, Metadata)>> {
        for form in Part::FORMS {
            let found = form.iter().map(|&part| Ok((part, fs::symlink_metadata(self.path(directory, part))?)));
            match found.collect::<io::Result<_>>() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                files => return files,
            }
        }
        Err(io::Error::new(io::ErrorKind::NotFound, format!("piece {} is missing", self.at / PIECE_BYTES)))
    }

    /// Returns the piece as it is on the disk, bypassing the page cache. Fails unless it is intact.
    pub fn read(&self, directory: &Path) -> io::Result<Vec<u8>> {
        let mut data = Vec::new();
        for (part, _) in self.files(directory)? {
            self.read_part(directory, part, &mut data)?;
        }
        if self.matches(&data) { Ok(data) } else { Err(self.mismatch()) }
    }

    /// Returns whatever the files of a damaged piece of `length` bytes still yield, with zeros for the rest.
    pub fn salvage(&self, directory: &Path, length: usize) -> Vec<u8> {
        let mut data = vec![0; length];
        for part in Part::ALL {
            // The caller knows that the data may be wrong.
            _ = self.read_part(directory, part, &mut data);
            data.resize(length, 0);
        }
        data
    }

    pub fn matches(&self, data: &[u8]) -> bool {
        blake3::hash(data) == self.hash
    }

    /// Applies a patch to `data`, or replaces `data` with any other part. After an error, it has what could be decoded.
    pub fn read_part(&self, directory: &Path, part: Part, data: &mut Vec<u8>) -> io::Result<()> {
        if part != Part::Patch {
            return self.read_content(directory, part, data);
        }
        let mut sectors = Vec::new();
        self.read_content(directory, part, &mut sectors)?;
        patch::apply(&sectors, data).map_err(|_| self.mismatch())
    }

    /// Replaces `content` with that of one file, decompressed. After an error, it has what could be decoded.
    pub fn read_content(&self, directory: &Path, part: Part, content: &mut Vec<u8>) -> io::Result<()> {
        let file = open_file(&self.path(directory, part), OFlags::RDONLY)?;
        _ = fadvise(&file, 0, None, Advice::DontNeed);
        let length = usize::try_from(file.metadata()?.len().min(MAX_FILE_BYTES)).expect("a piece fits into memory");
        let mut stored = Vec::with_capacity(length);
        let read = file.take(MAX_FILE_BYTES).read_to_end(&mut stored);

        let decoded = if part == Part::Raw {
            *content = stored;
            Ok(())
        } else {
            decompress(&stored, content)
        };
        read?;
        decoded.map_err(|_| self.mismatch())
    }

    pub fn mismatch(&self) -> io::Error {
        io::Error::other(format!("piece {} does not match its checksum", self.at / PIECE_BYTES))
    }
}

/// Writes the files of pieces.
pub struct PartWriter(Compressor<'static>);

impl PartWriter {
    pub fn new() -> Self {
        let mut compressor = Compressor::new(ZSTD_LEVEL).expect("zstd has this level");
        // A base is read without the hash of its data, so only this checksum keeps a new patch off a damaged one.
        compressor.include_checksum(true).expect("zstd has checksums");
        Self(compressor)
    }

    /// Creates the file `path` with a part whose content is `data`, without syncing it. Returns the file's size.
    pub fn write(&mut self, path: &Path, part: Part, data: &[u8]) -> Result<u64, ImageCopyError> {
        let compressed;
        let stored = if part == Part::Raw {
            data
        } else {
            compressed = self.0.compress(data).map_err(ImageCopyError::Write)?;
            &compressed
        };

        let file =
            File::options().write(true).create_new(true).mode(0o600).open(path).map_err(ImageCopyError::Write)?;
        write_sparse(&file, 0, stored)?;
        file.set_len(stored.len() as u64).map_err(ImageCopyError::Write)?;
        // This starts the writeback without waiting, so that the later syncs have little left to do.
        _ = fadvise(&file, 0, None, Advice::DontNeed);
        Ok(stored.len() as u64)
    }
}

/// Decompresses at most one piece into `data`. After an error, `data` has what was decoded before it.
fn decompress(stored: &[u8], data: &mut Vec<u8>) -> io::Result<()> {
    let declared = zstd::zstd_safe::get_frame_content_size(stored).ok().flatten();
    let length = declared.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(PIECE_LENGTH);
    data.clear();
    data.resize(length.min(PIECE_LENGTH), 0);
    let decoded = Decompressor::new()?.decompress_to_buffer(stored, data.as_mut_slice())?;
    data.truncate(decoded);
    Ok(())
}
