//! A directory with the backups or snapshots of an instance.
//!
//! ```text
//!   db-0/2026-12-21T02-00-05Z/data.img                a sparse copy of a volume, or a directory of its pieces
//!                             backup.json             the metadata
//!                             backup-12-HASH.json     a copy of it, named after its sequence number and its hash
//!                             .pieces/data.img        the names of its pieces, if it has any
//!   db-0/unfinished/                                  being written, or left by a killed backup
//!   db-0/.removing/                                   being removed
//! ```
//!
//! A backup appears and disappears by a rename, so no other state is ever listed.

pub mod chunks;
pub mod extract;
mod incremental;
mod patch;
mod piece;
mod pieced_image;
mod pieces;
mod reader;
mod repair;
mod snapshots;
mod stored_image;

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use blixard_model::types::InstanceId;
use blixard_sys::{durable, ignore_missing};
use incremental::{Base, IncrementalPlan};
use pieced_image::PiecedImage;
pub use pieces::checksum_as_pieces;
use reader::Reader;
use repair::DamagedImage;
use rustix::fs::{OFlags, SeekFrom, seek};
use stored_image::StoredImage;

use super::{BackupStore, PieceEncoding, Reuse, TargetDisk};
use crate::backup::capture::Capture;
use crate::backup::capture::bitmaps::{BitmapSeries, PIECE_BYTES, TrackingBitmaps};
use crate::backup::catalog::{Backup, BackupMetadata, Catalog, CatalogEntry, is_timestamp};
use crate::backup::error::OperationError;
use crate::files::space::{HOST_RESERVE_BYTES, Space, SpaceError, ensure_free};
use crate::files::tally::maps_extents;
use crate::files::{anonymous_file, names_in, open_file};
use crate::volumes::checksum::Checksum;
use crate::volumes::copy::{FileDisk, ImageFile, ReadableDisk, copy, reflink, supports_reflinks, verify_copy};
use crate::volumes::progress::{VolumeProgress, VolumeStep};
use crate::volumes::random_hex;

const METADATA_FILE: &str = "backup.json";
const UNFINISHED: &str = "unfinished";
const REMOVING: &str = ".removing";
const LOCK_FILE: &str = ".lock";
const PROBE_FILE: &str = ".probe";
const PROBE_LINK: &str = ".probe-link";
/// Exists from when a read has found damage in a snapshot until the next snapshot has checked the pieces that it shares.
const DAMAGE_FILE: &str = ".damaged";
const INCOMPLETE: &str = "has missing or extra pieces";
const MAX_METADATA_BYTES: u64 = 1 << 20;
const MAX_NAME_BYTES: usize = 64;
/// The number of hexadecimal digits of the metadata's hash in the name of its copy.
const HASH_DIGITS: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Contents {
    Backups,
    /// Snapshots are on the volumes' own file system, and may share blocks with them.
    Snapshots,
}

#[derive(Debug)]
pub struct DirectoryStore {
    root: PathBuf,
    instance: InstanceId,
    contents: Contents,
    /// Excludes other hosts that write the same instance's backups to a network share.
    lock: Option<File>,
    /// Whether new backups should be incremental. Either kind is always readable. Snapshots decide for themselves.
    is_incremental: bool,
    /// Present if the next backup consists of pieces.
    plan: Option<IncrementalPlan>,
    reader: Mutex<Reader>,
    /// Shared locks on the metadata of the backups that a restore or a test copy reads. No host removes those.
    restoring: Mutex<Vec<File>>,
    /// Present if the next snapshot is a restore point, which leaves this much space free.
    floor_bytes: Option<u64>,
}

impl DirectoryStore {
    fn new(root: PathBuf, instance: &InstanceId, contents: Contents) -> Self {
        Self {
            root,
            instance: instance.clone(),
            contents,
            lock: None,
            is_incremental: false,
            plan: None,
            reader: Mutex::default(),
            restoring: Mutex::default(),
            floor_bytes: None,
        }
    }

    pub fn backups(root: &Path, instance: &InstanceId) -> Self {
        Self::new(root.to_owned(), instance, Contents::Backups)
    }

    /// Like [`Self::backups`], but a new backup shares unchanged data with the last one.
    pub fn incremental(root: &Path, instance: &InstanceId) -> Self {
        let mut store = Self::backups(root, instance);
        store.is_incremental = true;
        store
    }

    fn own_path(&self) -> PathBuf {
        self.root.join(self.instance.to_string())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.own_path().join(name)
    }

    /// Removes what a killed writer has left.
    pub(crate) fn remove_leftovers(&self) -> Result<(), OperationError> {
        let remove = |name| ignore_missing(fs::remove_dir_all(self.path(name)));
        let removed = [UNFINISHED, REMOVING].into_iter().try_for_each(remove).and_then(|()| self.remove_probe());
        removed.map_err(OperationError::writing(self.own_path()))
    }

    fn entry(&self, name: String) -> Option<CatalogEntry> {
        read_entry(&self.path(&name), name)
    }

    /// Opens an image of an incremental backup.
    fn open_pieces(&self, backup: Backup<'_>, image: &str) -> io::Result<PiecedImage> {
        let bytes = *backup.metadata.images.get(image).ok_or(io::ErrorKind::NotFound)?;
        let path = self.path(backup.name);
        let stored = pieces::stored(&path, backup.metadata, image);
        let stored = stored.ok_or_else(|| io::Error::other(format!("it {INCOMPLETE}")))?;
        Ok(PiecedImage::new(path.join(image), stored, bytes, self.damage_file()))
    }

    /// Returns the file that records damage. That of backups is recorded in the host's history instead.
    fn damage_file(&self) -> Option<PathBuf> {
        (self.contents == Contents::Snapshots).then(|| self.path(DAMAGE_FILE))
    }

    /// Returns whether the next backup or snapshot shares its unchanged pieces with the last one.
    pub(crate) fn is_incremental(&self, encoding: PieceEncoding) -> bool {
        match self.contents {
            Contents::Backups => self.is_incremental,
            Contents::Snapshots => encoding == PieceEncoding::Compressed && !self.has_reflinks(),
        }
    }

    /// Returns whether the next snapshot can be a clone of the volumes. A restore point is one only if its space can be
    /// measured, which its limit depends on.
    fn has_reflinks(&self) -> bool {
        // The directory of the snapshots may not exist yet.
        let target = if self.root.is_dir() { &self.root } else { self.root.parent().unwrap_or(&self.root) };
        supports_reflinks(&self.root.with_file_name(self.instance.to_string()), target)
            && (self.floor_bytes.is_none() || maps_extents(target))
    }

    /// Returns the space that the next backup or snapshot leaves free, if it is beside the volumes.
    fn reserve_bytes(&self) -> u64 {
        HOST_RESERVE_BYTES.max(self.floor_bytes.unwrap_or(0))
    }

    fn reader(&self) -> MutexGuard<'_, Reader> {
        self.reader.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Protects a backup from retention until this value is dropped, if the file system has locks.
    fn protect(&self, backup: Backup<'_>) {
        // Only a user removes the other snapshots.
        if self.contents == Contents::Snapshots && !backup.metadata.is_automatic() {
            return;
        }
        let lock =
            File::open(self.path(backup.name).join(METADATA_FILE)).ok().filter(|file| file.try_lock_shared().is_ok());
        self.restoring.lock().unwrap_or_else(PoisonError::into_inner).extend(lock);
    }

    fn is_protected(&self, name: &str) -> bool {
        // NFS grants an exclusive lock only to a writer.
        let metadata = OpenOptions::new().append(true).open(self.path(name).join(METADATA_FILE));
        metadata.is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    }

    /// Runs `test` on an empty file in the target, to find out what its file system supports.
    ///
    /// The file has no directory of its own, which could not always be removed: FUSE and NFS only rename a deleted file
    /// until they learn that it is closed.
    fn probe<T>(&self, test: impl FnOnce(&Path, &File) -> io::Result<T>) -> io::Result<T> {
        let path = self.path(PROBE_FILE);
        let result = File::create_new(&path).and_then(|file| test(&path, &file));
        self.remove_probe().and(result)
    }

    fn remove_probe(&self) -> io::Result<()> {
        [PROBE_FILE, PROBE_LINK].into_iter().try_for_each(|name| ignore_missing(fs::remove_file(self.path(name))))
    }

    /// Returns whether the file system allocates the unwritten parts of a file, as exFAT does.
    fn fills_holes(&self) -> bool {
        let allocated = self.probe(|_, file| {
            file.set_len(PIECE_BYTES)?;
            Ok(FileDisk::whole(file)?.allocated_bytes())
        });
        allocated.is_ok_and(|bytes| bytes >= PIECE_BYTES)
    }

    /// Creates a file in `unfinished/`.
    fn create(&self, name: &str) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(self.path(UNFINISHED).join(name))
    }

    /// Stores each image as one file, reads it back, and adds its checksum to the metadata.
    fn copy_images(
        &self,
        metadata: &mut BackupMetadata,
        capture: &mut Capture<'_>,
        progress: &VolumeProgress,
    ) -> Result<(), OperationError> {
        let written = OperationError::writing(self.path(UNFINISHED));
        let began = Instant::now();
        let mut copies = Vec::new();
        for (image, bytes) in &metadata.images {
            let target = self.create(image).map_err(&written)?;
            let may_share = self.contents == Contents::Snapshots;
            if may_share && capture.frozen_file(image).is_some_and(|source| reflink(source, &target)) {
                progress.advance(*bytes)?;
            } else {
                let checksum =
                    copy(&mut *capture.disk(image)?, &target, progress).map_err(OperationError::copying(image))?;
                metadata.checksums.insert(image.clone(), checksum);
            }
            copies.push((image, target));
        }

        // The verification reads only the copies, so the guest is released first.
        if self.contents == Contents::Snapshots && capture.has_paused() {
            metadata.paused_ms = began.elapsed().as_millis().try_into().ok();
        }
        capture.finish()?;

        progress.begin(VolumeStep::Verifying, metadata.total_bytes());
        for (image, target) in copies {
            match metadata.checksums.get(image) {
                Some(checksum) => verify_copy(&target, checksum, progress).map_err(OperationError::copying(image))?,
                // A reflink has no checksum, but still has to be synced.
                None => target.sync_all().map_err(&written)?,
            }
        }
        Ok(())
    }

    /// Copies and verifies all images in `unfinished/`, and writes the metadata there.
    fn fill(
        &self,
        mut metadata: BackupMetadata,
        capture: &mut Capture<'_>,
        progress: &VolumeProgress,
    ) -> Result<BackupMetadata, OperationError> {
        let path = self.path(UNFINISHED);
        let written = OperationError::writing(&path);
        fs::DirBuilder::new().mode(0o700).create(&path).map_err(&written)?;
        progress.begin(VolumeStep::Copying, metadata.total_bytes());
        match &self.plan {
            Some(plan) => plan.write(&path, &mut metadata, capture, &mut self.reader(), progress)?,
            None => self.copy_images(&mut metadata, capture, progress)?,
        }
        let json = metadata.to_json();
        for name in [METADATA_FILE.to_owned(), format!("backup-{}-{}.json", metadata.sequence, short_hash(&json))] {
            self.create(&name)
                .and_then(|mut file| file.write_all(&json).and_then(|()| file.sync_all()))
                .map_err(&written)?;
        }
        durable::sync_directory(&path).map_err(written).map(|()| metadata)
    }
}

impl Drop for DirectoryStore {
    fn drop(&mut self) {
        // Closing the file is not enough while a child process that is being spawned shares it.
        for file in self.lock.iter().chain(self.restoring.get_mut().unwrap_or_else(PoisonError::into_inner).iter()) {
            _ = file.unlock();
        }
    }
}

impl BackupStore for DirectoryStore {
    fn local_path(&self) -> Option<&Path> {
        Some(&self.root)
    }

    fn location(&self) -> String {
        match self.contents {
            Contents::Backups => self.root.display().to_string(),
            Contents::Snapshots => "its host".to_owned(),
        }
    }

    fn location_of(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    fn catalog(&self, _: &VolumeProgress) -> Result<Catalog, OperationError> {
        let (what, is_name): (_, fn(&str) -> bool) = match self.contents {
            Contents::Backups if !self.root.is_dir() => return Err(OperationError::NoDirectory(self.root.clone())),
            Contents::Backups => ("backup", is_timestamp),
            Contents::Snapshots => ("snapshot", is_snapshot_name),
        };
        let names = names_in(&self.own_path()).map_err(OperationError::reading(self.own_path()))?;
        let entries = names.into_iter().filter(|name| is_name(name)).filter_map(|name| self.entry(name));
        Ok(Catalog::new(self.location(), format!("{what} of {}", self.instance), entries.collect()))
    }

    fn open_for_writing(&mut self, progress: &VolumeProgress) -> Result<Catalog, OperationError> {
        // The target itself is never created, because its absence may mean an unmounted disk.
        if self.contents == Contents::Backups && !self.root.is_dir() {
            return Err(OperationError::NoDirectory(self.root.clone()));
        }
        let own = self.own_path();
        let written = OperationError::writing(&own);
        if !own.is_dir() {
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&own)
                .and_then(|()| durable::sync_directory(&self.root))
                .map_err(&written)?;
        }
        if self.lock.is_none() {
            let lock = OpenOptions::new().append(true).create(true).open(self.path(LOCK_FILE)).map_err(&written)?;
            // Some network file systems have no locks, and report another error.
            if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
                return Err(OperationError::TargetBusy(self.own_path()));
            }
            self.lock = Some(lock);
        }
        self.remove_leftovers()?;
        self.catalog(progress)
    }

    fn build_on(&mut self, base: Option<Backup<'_>>, reuse: Reuse, encoding: PieceEncoding) -> Option<String> {
        let is_incremental = self.is_incremental(encoding);
        let series = match self.contents {
            Contents::Backups => BitmapSeries::Backups,
            Contents::Snapshots => BitmapSeries::Snapshots,
        };
        // One file per image would take the image's whole size there. Pieces of only zeros are left out.
        let has_pieces = is_incremental || self.contents == Contents::Backups && self.fills_holes();
        if !has_pieces {
            self.plan = None;
            return None;
        }

        // A backup that earlier releases can read must not link to compressed pieces.
        let is_usable = |base: &Backup<'_>| encoding == PieceEncoding::Compressed || !base.metadata.is_compressed();
        let mut base = if is_incremental { base.filter(is_usable) } else { None };
        let mut warning = None;
        if is_incremental && let Err(error) = self.probe(|path, _| fs::hard_link(path, self.path(PROBE_LINK))) {
            base = None;
            warning =
                Some(format!("the backup is a full copy, because hard links fail in {}: {error}", self.location()));
        }

        let trusts_base = reuse == Reuse::IfUnchanged && !self.path(DAMAGE_FILE).exists();
        let base_bitmap = match base.and_then(|base| base.metadata.incremental.as_ref()) {
            Some(incremental) if trusts_base => Some(incremental.bitmap.clone()),
            _ => None,
        };
        self.plan = Some(IncrementalPlan {
            base: base.map(|base| Base { path: self.path(base.name), metadata: base.metadata.clone() }),
            tracking: TrackingBitmaps { series, base: base_bitmap, next: random_hex(16) },
            encoding,
            reserve_bytes: self.reserve_bytes(),
        });
        warning
    }

    fn tracking(&self) -> Option<&TrackingBitmaps> {
        self.plan.as_ref().map(|plan| &plan.tracking)
    }

    fn ensure_space(&mut self, images: &[&File], disk: TargetDisk) -> Result<(), OperationError> {
        let is_snapshot = self.contents == Contents::Snapshots;
        let reserve = if is_snapshot { self.reserve_bytes() } else { 0 };
        let is_shared = is_snapshot && self.has_reflinks();
        let allocated = images.iter().filter_map(|file| Some(FileDisk::whole(file).ok()?.allocated_bytes()));
        let path = self.own_path();
        let room = ensure_free(&path, reserve + if is_shared { 0 } else { allocated.sum() });

        // Shared or compressed data may fit all the same, which shows only piece by piece. Beside the volumes, such an
        // attempt gets half of the free space, because it would otherwise pause the guests before it fails.
        if let Err(SpaceError::Insufficient { .. }) = room
            && let Some(plan) = &mut self.plan
            && (plan.base.is_some() || plan.encoding == PieceEncoding::Compressed && !is_snapshot)
        {
            if disk == TargetDisk::OfVolumes {
                let free_bytes = Space::of(&path).map_err(OperationError::reading(&path))?.free_bytes;
                plan.reserve_bytes = plan.reserve_bytes.max(free_bytes / 2);
            }
            return Ok(());
        }
        Ok(room?)
    }

    fn write(
        &mut self,
        name: &str,
        metadata: BackupMetadata,
        capture: &mut Capture<'_>,
        progress: &VolumeProgress,
    ) -> Result<BackupMetadata, OperationError> {
        let publish = |metadata: BackupMetadata| {
            let renamed = fs::rename(self.path(UNFINISHED), self.path(name))
                .and_then(|()| durable::sync_directory(&self.own_path()));
            if renamed.is_ok() && metadata.incremental.as_ref().is_some_and(|incremental| incremental.verified) {
                // If the file stays, the next snapshot merely reads more.
                _ = fs::remove_file(self.path(DAMAGE_FILE));
            }
            renamed.map(|()| metadata).map_err(OperationError::writing(self.own_path()))
        };
        self.fill(metadata, capture, progress).and_then(publish).map_err(|error| {
            // The kernel reports this as a lack of space, although `df` shows plenty.
            let lacks_inodes =
                Space::of(&self.own_path()).is_ok_and(|space| space.inodes > 0 && space.free_inodes == 0);
            // If the removal fails, the next backup retries it.
            _ = fs::remove_dir_all(self.path(UNFINISHED));
            if lacks_inodes { OperationError::NoInodes(self.root.clone()) } else { error }
        })
    }

    fn shares_damage(&self, backup: Backup<'_>) -> bool {
        let mut directories = backup.metadata.images.keys().map(|image| self.path(backup.name).join(image));
        backup.metadata.incremental.is_some() && directories.any(|path| self.reader().has_known_damage(&path))
    }

    fn repair(
        &self,
        damaged: Backup<'_>,
        source: Backup<'_>,
        progress: &VolumeProgress,
    ) -> Result<bool, OperationError> {
        if damaged.metadata.incremental.is_none() || source.metadata.incremental.is_none() {
            return Ok(false);
        }

        // The releases that could read a backup must still be able to.
        let encoding = if damaged.metadata.is_compressed() { PieceEncoding::Compressed } else { PieceEncoding::Raw };
        let mut is_repaired = false;
        for image in damaged.metadata.images.keys().filter(|image| source.metadata.images.contains_key(*image)) {
            let backup = self.path(damaged.name);
            let Some(stored) = pieces::stored(&backup, damaged.metadata, image) else { continue };
            let donor = self.path(source.name).join(image);
            let image_to_repair = DamagedImage { directory: &backup.join(image), pieces: &stored, encoding };
            let repaired = image_to_repair.repair(&donor, &mut self.reader(), progress);
            is_repaired |= repaired.map_err(OperationError::copying(image))?;
        }
        Ok(is_repaired)
    }

    fn deduplicates(&self) -> bool {
        false
    }

    fn space_needed(&self, backup: Backup<'_>, volumes: &Path) -> u64 {
        let needed = |image: &String| {
            let path = self.path(backup.name).join(image);
            if backup.metadata.incremental.is_some() {
                return Some(pieces::present(&path).ok()?.len() as u64 * PIECE_BYTES);
            }
            let source = File::open(path).ok()?;
            let is_shared = anonymous_file(volumes).is_ok_and(|probe| reflink(&source, &probe));
            (!is_shared).then(|| data_bytes(&source))
        };
        // The target may not support holes.
        backup
            .metadata
            .images
            .keys()
            .filter_map(needed)
            .sum::<u64>()
            .min(backup.metadata.allocated_bytes.unwrap_or(u64::MAX))
    }

    fn evident_damage(&self, backup: Backup<'_>) -> Option<String> {
        backup.metadata.images.iter().find_map(|(image, noted)| {
            let path = self.path(backup.name).join(image);
            let reason = match fs::metadata(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => "is missing".to_owned(),
                Ok(_) if backup.metadata.incremental.is_some() => {
                    pieces::present(&path).ok().filter(|found| !pieces::is_complete(found, backup.metadata, image))?;
                    INCOMPLETE.to_owned()
                }
                Ok(file) if file.len() != *noted => format!("has {} bytes, expected {noted}", file.len()),
                _ => return None,
            };
            Some(format!("{} {reason}", image.escape_debug()))
        })
    }

    fn read(
        &self,
        backup: Backup<'_>,
        image: &str,
        target: Option<&File>,
        progress: &VolumeProgress,
    ) -> Result<Option<Checksum>, OperationError> {
        if target.is_some() {
            self.protect(backup);
        }

        let stored = StoredImage::new(self, backup, image);
        if backup.metadata.incremental.is_none() {
            return stored.read_file(target, progress);
        }

        let outcome = stored.read_pieces(target, progress);
        if matches!(outcome, Err(OperationError::Damaged { .. })) {
            // The read's own error matters more.
            _ = self.damage_file().map(File::create);
        }
        outcome
    }

    fn open_in_place(
        &self,
        backup: Backup<'_>,
        image: &str,
    ) -> Result<Option<Box<dyn ReadableDisk + Send>>, OperationError> {
        self.protect(backup);
        let path = self.path(backup.name).join(image);
        let unreadable = OperationError::reading(&path);
        Ok(Some(if backup.metadata.incremental.is_some() {
            Box::new(self.open_pieces(backup, image).map_err(unreadable)?)
        } else {
            Box::new(File::open(&path).and_then(ImageFile::new).map_err(unreadable)?)
        }))
    }

    fn remove(&mut self, entries: &[&CatalogEntry], _: &VolumeProgress) -> Result<(), OperationError> {
        let removing = self.path(REMOVING);
        let mut outcome = Ok(());
        for CatalogEntry { name, .. } in entries {
            // A test copy may run for a day, which must not hold up the removal of the others.
            if self.is_protected(name) {
                outcome = Err(OperationError::BeingRestored(name.clone()));
                continue;
            }
            // After a power failure, the backup must not reappear without some of its files.
            let renamed =
                fs::rename(self.path(name), &removing).and_then(|()| durable::sync_directory(&self.own_path()));
            renamed.and_then(|()| fs::remove_dir_all(&removing)).map_err(OperationError::writing(self.path(name)))?;
        }
        outcome
    }
}

/// Reads the metadata of the backup `name` in `path`. Returns `None` if that directory is empty or has disappeared.
fn read_entry(path: &Path, name: String) -> Option<CatalogEntry> {
    let files: Vec<_> = match fs::read_dir(path) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return None;
        }
        Err(error) => {
            return Some(CatalogEntry { name, sequence: 0, metadata: Err(format!("it cannot be read: {error}")) });
        }
        Ok(files) => files.flatten().map(|file| file.file_name().to_string_lossy().into_owned()).collect(),
    };
    let copy = files.iter().find_map(|file| Some((file.as_str(), parse_copy_name(file)?)));
    let read = |file: &str| {
        let mut bytes = Vec::new();
        open_file(&path.join(file), OFlags::RDONLY).ok()?.take(MAX_METADATA_BYTES).read_to_end(&mut bytes).ok()?;
        copy.is_none_or(|(_, (_, hash))| short_hash(&bytes) == hash).then_some(bytes)
    };
    let bytes = read(METADATA_FILE).or_else(|| read(copy?.0));
    match BackupMetadata::parse(&bytes.unwrap_or_default()) {
        Ok(metadata) => Some(CatalogEntry::new(name, metadata)),
        Err(_) if files.is_empty() => None,
        Err(reason) => {
            Some(CatalogEntry { name, sequence: copy.map_or(0, |(_, (sequence, _))| sequence), metadata: Err(reason) })
        }
    }
}

/// Returns whether a user may give a snapshot this name.
pub fn is_snapshot_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let starts_well = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    starts_well && name.len() <= MAX_NAME_BYTES && name.bytes().all(is_allowed) && name != UNFINISHED
}

/// Returns the sequence number and the hash in the name of a metadata copy.
fn parse_copy_name(name: &str) -> Option<(u64, &str)> {
    let (sequence, hash) = name.strip_circumfix("backup-", ".json")?.split_once('-')?;
    Some((sequence.parse().ok()?, hash))
}

fn short_hash(bytes: &[u8]) -> String {
    Checksum::of(bytes).to_string()[..HASH_DIGITS].to_owned()
}

/// Returns the bytes of a file outside its holes. Unlike its allocated size, this is not reduced by compression.
fn data_bytes(file: &File) -> u64 {
    let mut total = 0;
    let mut at = 0;
    while let Ok(start) = seek(file, SeekFrom::Data(at)) {
        at = seek(file, SeekFrom::Hole(start)).unwrap_or(u64::MAX).max(start + 1);
        total += at - start;
    }
    total
}
