//! The primary's volumes, as one sequence of chunks.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use blixard_host::files::FileIdentity;
use blixard_host::runner::SCRATCH;
use blixard_host::shell::word;
use blixard_host::volumes::checksum::is_zero;
use blixard_host::volumes::dedicated::is_reserved;
use blixard_host::volumes::note::Note;
use blixard_host::volumes::{VolumeDir, VolumesError};
use blixard_model::types::{Generation, InstanceId};
use serde::{Deserialize, Serialize};

use crate::chunks::{CHUNK_BYTES, covering};
use crate::image::{ChunkBuffer, PAGE_BYTES, next_data, open_direct, size};
use crate::wire::{ImageExtent, ImageSpec, MAX_IMAGE_BYTES, MAX_IMAGES};

/// How long it may take to notice that a file in a crowded directory has grown into an image.
const LISTING_LIFETIME: Duration = Duration::from_secs(60);

/// Maximum number of chunks of a hole that one request covers.
const MAX_HOLE_CHUNKS: u64 = 64;
/// The size of the reads that look for data in a discarded extent.
const PROBE_BYTES: u64 = 64 << 10;

#[derive(Debug, thiserror::Error)]
pub enum SourceImageError {
    #[error("cannot copy the volumes: {} is missing\nhint: put it back, or move the VM to a copy that is in sync", word(.0))]
    Missing(PathBuf),
    #[error(
        "cannot copy the volumes: {} is a directory or a symlink, and only images are copied\n\
         hint: keep all data in images directly in the VM's directory",
        word(.0)
    )]
    Unsupported(PathBuf),
    #[error(
        "cannot copy the volumes: {} was replaced while the VM was running\n\
         hint: save the guest's data from inside the guest, because its next start uses the new file",
        word(.0)
    )]
    Replaced(String),
    #[error("cannot copy the volumes: the limits are {MAX_IMAGES} images of {} TiB each", MAX_IMAGE_BYTES >> 40)]
    TooLarge,
    #[error("cannot read {}\nhint: check the disk", word(path))]
    Read { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Volumes(#[from] VolumesError),
}

/// The identity and the last change of each image. Any write, resize or replacement changes it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ImageStamp(Vec<(String, u64, u64, [i64; 2])>);

struct Image {
    spec: ImageSpec,
    /// Absent while only the hypervisor has the file, because it has left the directory.
    file: Option<File>,
    /// The inode of the hypervisor's file, if that is known.
    inode: Option<u64>,
    first_chunk: u64,
}

impl Image {
    /// Returns the file, after opening it if necessary. Another file of the same name is refused.
    fn open(&mut self, directory: &Path) -> Result<&File, SourceImageError> {
        if let Some(file) = self.file.take() {
            return Ok(self.file.insert(file));
        }
        let path = directory.join(&self.spec.name);
        match open_direct(&path).and_then(|file| Ok((file.metadata()?, file))) {
            Ok((found, file)) if self.inode.map_or(found.len() == self.spec.bytes, |inode| found.ino() == inode) => {
                Ok(self.file.insert(file))
            }
            Ok(_) => Err(SourceImageError::Replaced(self.spec.name.clone())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(SourceImageError::Missing(path)),
            Err(source) => Err(SourceImageError::Read { path, source }),
        }
    }

    fn metadata(&self) -> Option<fs::Metadata> {
        self.file.as_ref()?.metadata().ok()
    }
}

pub struct SourceImages {
    directory: PathBuf,
    images: Vec<Image>,
    buffer: ChunkBuffer,
}

/// The start of a range of chunks: either a hole, or one chunk that may have data.
pub struct SourcePiece {
    pub chunks: Range<u64>,
    pub extent: ImageExtent,
    pub is_hole: bool,
}

/// Finds the images of an instance, which a primary does every second.
#[derive(Default)]
pub struct Surveyor {
    /// Only that of a [crowded](VolumeDir::is_crowded) directory is kept.
    last_listing: RefCell<Option<Listing>>,
}

struct Listing {
    disks: BTreeSet<String>,
    /// When a file had last been added to or removed from the directory.
    changed_at: Option<SystemTime>,
    expires: Instant,
}

impl Surveyor {
    /// Returns the note of the volumes of generation `since`, with their current images. None may be missing.
    pub fn survey(
        &self,
        volumes: &VolumeDir,
        instance: &InstanceId,
        since: Generation,
    ) -> Result<Note, SourceImageError> {
        let directory = volumes.path(&instance.to_string());
        let mut note =
            volumes.note_since(instance, since).ok_or_else(|| SourceImageError::Missing(directory.clone()))?;
        let images = self.disks(volumes, instance)?;
        if let Some(missing) = note.used_images().find(|image| !images.contains(*image)) {
            return Err(SourceImageError::Missing(directory.join(missing)));
        }
        note.images = images;
        if note.images.is_empty() { Err(SourceImageError::Missing(directory)) } else { Ok(note) }
    }

    fn disks(&self, volumes: &VolumeDir, instance: &InstanceId) -> Result<BTreeSet<String>, VolumesError> {
        let name = instance.to_string();
        let changed_at = fs::metadata(volumes.path(&name)).and_then(|directory| directory.modified()).ok();
        let mut last_listing = self.last_listing.borrow_mut();
        if let Some(listing) = &*last_listing
            && listing.changed_at == changed_at
            && Instant::now() < listing.expires
        {
            return Ok(listing.disks.clone());
        }

        let disks = volumes.disks(instance)?.unwrap_or_default();
        let expires = Instant::now() + LISTING_LIFETIME;
        *last_listing = volumes.is_crowded(&name).then(|| Listing { disks: disks.clone(), changed_at, expires });
        Ok(disks)
    }
}

impl ImageStamp {
    pub fn of(directory: &Path, note: &Note) -> Result<Self, SourceImageError> {
        let stamp = |name: &String| {
            let path = directory.join(name);
            let file = fs::symlink_metadata(&path).map_err(|source| SourceImageError::Read { path, source })?;
            Ok(Self::entry(name, &file))
        };
        note.images.iter().map(stamp).collect::<Result<_, _>>().map(Self)
    }

    /// Returns the first image, apart from `ignored`, that has changed since the stamp `earlier`.
    pub fn changed_since(&self, earlier: &Self, ignored: &[String]) -> Option<&str> {
        self.0.iter().find(|entry| !ignored.contains(&entry.0) && !earlier.0.contains(entry)).map(|entry| &*entry.0)
    }

    /// Returns the images that have changed since the stamp `earlier`, or `None` if their names or sizes have.
    pub fn rewritten_since(&self, earlier: &Self) -> Option<Vec<String>> {
        let layout =
            |stamp: &Self| stamp.0.iter().map(|(name, _, bytes, _)| (name.clone(), *bytes)).collect::<Vec<_>>();
        let changed = self.0.iter().filter(|entry| !earlier.0.contains(entry)).map(|(name, ..)| name.clone());
        (layout(self) == layout(earlier)).then(|| changed.collect())
    }

    fn inode_of(&self, image: &str) -> Option<u64> {
        self.0.iter().find(|(name, ..)| name == image).map(|(_, inode, ..)| *inode)
    }

    fn entry(name: &str, file: &fs::Metadata) -> (String, u64, u64, [i64; 2]) {
        (name.to_owned(), file.ino(), file.len(), [file.ctime(), file.ctime_nsec()])
    }
}

/// Checks that `directory` has no image that is a symlink or a hidden file, and no subdirectory with data.
fn check_copyable(directory: &Path, note: &Note) -> Result<(), SourceImageError> {
    let entries =
        fs::read_dir(directory).map_err(|source| SourceImageError::Read { path: directory.to_owned(), source })?;
    for entry in entries.flatten() {
        let Ok(kind) = entry.file_type() else { continue };
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = entry.path();

        let is_unsupported_image = note.images.contains(&name) && (kind.is_symlink() || name.starts_with('.'));
        let is_data_directory = kind.is_dir()
            && name != SCRATCH
            && !is_reserved(&name)
            && fs::read_dir(&path).is_ok_and(|mut files| files.next().is_some());
        if is_unsupported_image || is_data_directory {
            return Err(SourceImageError::Unsupported(path));
        }
    }
    Ok(())
}

impl SourceImages {
    /// Opens the images in `note`. It refuses a directory with data that a copy would leave behind.
    pub fn open(directory: &Path, note: &Note) -> Result<Self, SourceImageError> {
        check_copyable(directory, note)?;

        let mut source = Self { directory: directory.to_owned(), images: Vec::new(), buffer: ChunkBuffer::new() };
        for name in &note.images {
            let path = directory.join(name);
            let opened = open_direct(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
            let (bytes, file) = opened.map_err(|error| SourceImageError::Read { path, source: error })?;
            if source.images.len() == MAX_IMAGES || bytes > MAX_IMAGE_BYTES {
                return Err(SourceImageError::TooLarge);
            }

            source.images.push(Image {
                spec: ImageSpec { name: name.clone(), bytes },
                file: Some(file),
                inode: None,
                first_chunk: source.chunks(),
            });
        }
        Ok(source)
    }

    /// Opens the images of a running hypervisor, whose files had `stamp`. Those that it alone still has stay closed.
    pub fn of_hypervisor(directory: &Path, images: &[ImageSpec], stamp: Option<&ImageStamp>) -> Self {
        let mut source = Self { directory: directory.to_owned(), images: Vec::new(), buffer: ChunkBuffer::new() };
        for spec in images {
            let inode = stamp.and_then(|stamp| stamp.inode_of(&spec.name));
            let mut image = Image { spec: spec.clone(), file: None, inode, first_chunk: source.chunks() };
            // Each read tries again, and fails with the error.
            _ = image.open(directory);
            source.images.push(image);
        }
        source
    }

    pub fn closed_images(&self) -> impl Iterator<Item = &String> {
        self.images.iter().filter(|image| image.file.is_none()).map(|image| &image.spec.name)
    }

    /// Opens the images that are closed, which an operator may have put back.
    pub fn open_all(&mut self) -> Result<(), SourceImageError> {
        self.images.iter_mut().try_for_each(|image| image.open(&self.directory).map(|_| ()))
    }

    /// Syncs the open files. This also reports a writeback that has failed since they were opened.
    pub fn sync(&self) -> io::Result<()> {
        self.images.iter().filter_map(|image| image.file.as_ref()).try_for_each(File::sync_all)
    }

    /// Returns the stamp of the open files, which a restore may have replaced in the directory.
    pub fn stamp(&self) -> Option<ImageStamp> {
        let entry = |image: &Image| Some(ImageStamp::entry(&image.spec.name, &image.metadata()?));
        self.images.iter().filter(|image| image.file.is_some()).map(entry).collect::<Option<_>>().map(ImageStamp)
    }

    /// Returns whether the open image `name` is the file that has this name now.
    pub fn is_in_directory(&self, name: &str) -> bool {
        let open = self.images.iter().find(|image| image.spec.name == name).and_then(Image::metadata);
        open.as_ref().map(FileIdentity::from) == FileIdentity::of(&self.directory.join(name))
    }

    pub fn specs(&self) -> Vec<ImageSpec> {
        self.images.iter().map(|image| image.spec.clone()).collect()
    }

    pub fn chunks(&self) -> u64 {
        self.images.last().map_or(0, |last| last.first_chunk + last.spec.bytes.div_ceil(CHUNK_BYTES))
    }

    pub fn bytes(&self) -> u64 {
        self.images.iter().map(|image| image.spec.bytes).sum()
    }

    pub fn allocated_bytes(&self) -> u64 {
        let allocated = |image: &Image| image.metadata().map_or(0, |file| file.blocks() * 512).min(image.spec.bytes);
        self.images.iter().map(allocated).sum()
    }

    pub fn chunks_of(&self, extent: ImageExtent) -> Range<u64> {
        let chunks = covering(extent.offset, extent.bytes);
        let first = self.images[extent.image].first_chunk;
        first + chunks.start..first + chunks.end
    }

    /// Returns the chunks of the image `name`, or all if there is no such image.
    pub fn chunks_of_image(&self, name: &str) -> Range<u64> {
        let found = self.images.iter().position(|image| image.spec.name == name);
        let whole = |image: usize| ImageExtent { image, offset: 0, bytes: self.images[image].spec.bytes };
        found.map_or(0..self.chunks(), |image| self.chunks_of(whole(image)))
    }

    fn image_of(&self, chunk: u64) -> usize {
        self.images.partition_point(|image| image.first_chunk <= chunk) - 1
    }

    pub fn name_of(&self, chunk: u64) -> &str {
        &self.images[self.image_of(chunk)].spec.name
    }

    /// Returns the first piece of a non-empty range.
    pub fn piece(&self, chunks: &Range<u64>) -> SourcePiece {
        let image = self.image_of(chunks.start);
        let Image { spec, file, first_chunk, .. } = &self.images[image];
        let offset = (chunks.start - first_chunk) * CHUNK_BYTES;
        let data = file.as_ref().map_or(offset, |file| next_data(file, offset));
        let holes = if data >= spec.bytes {
            (spec.bytes - offset).div_ceil(CHUNK_BYTES)
        } else {
            (data - offset) / CHUNK_BYTES
        };
        let count = holes.clamp(1, MAX_HOLE_CHUNKS.min(chunks.end - chunks.start));
        let extent = ImageExtent { image, offset, bytes: (count * CHUNK_BYTES).min(spec.bytes - offset) };
        SourcePiece { chunks: chunks.start..chunks.start + count, extent, is_hole: holes > 0 }
    }

    /// Returns whether an extent reads as zeros. Holes do not tell: a file system frees only its whole blocks.
    pub fn is_discarded(&mut self, ImageExtent { image, mut offset, bytes }: ImageExtent) -> bool {
        let Ok(file) = self.images[image].open(&self.directory) else { return false };
        let end = offset + bytes;
        loop {
            offset = next_data(file, offset);
            if offset >= end {
                return true;
            }
            let start = offset - offset % PAGE_BYTES as u64;
            let until = end.min(start + PROBE_BYTES);
            if !self.buffer.read(file, start, until - start).is_ok_and(|data| is_zero(&data[size(offset - start)..])) {
                return false;
            }
            offset = until;
        }
    }

    /// Reads a piece, which is empty for a hole.
    pub fn read(&mut self, piece: &SourcePiece) -> Result<&[u8], SourceImageError> {
        let image = &mut self.images[piece.extent.image];
        let file = image.open(&self.directory)?;
        let read = self.buffer.read(file, piece.extent.offset, if piece.is_hole { 0 } else { piece.extent.bytes });
        read.map_err(|source| SourceImageError::Read { path: self.directory.join(&image.spec.name), source })
    }
}
