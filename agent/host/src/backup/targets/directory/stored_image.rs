//! Reads one image of a backup or snapshot in a directory, and distinguishes its damage from other errors.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use super::{DirectoryStore, INCOMPLETE, pieces};
use crate::backup::catalog::Backup;
use crate::backup::error::OperationError;
use crate::volumes::checksum::Checksum;
use crate::volumes::copy::{FileDisk, ImageCopyError, copy, reflink, stored_checksum};
use crate::volumes::progress::VolumeProgress;

/// An image in a store. Its read methods have the contract of [`Store::read`](super::BackupStore::read).
pub struct StoredImage<'a> {
    store: &'a DirectoryStore,
    backup: Backup<'a>,
    image: &'a str,
    path: PathBuf,
    /// The size that the backup's metadata records.
    noted_bytes: u64,
}

impl<'a> StoredImage<'a> {
    pub fn new(store: &'a DirectoryStore, backup: Backup<'a>, image: &'a str) -> Self {
        let path = store.path(backup.name).join(image);
        Self { store, backup, image, path, noted_bytes: backup.metadata.images[image] }
    }

    /// Reads an image that is stored as a directory of pieces.
    pub fn read_pieces(
        &self,
        target: Option<&File>,
        progress: &VolumeProgress,
    ) -> Result<Option<Checksum>, OperationError> {
        let pieces = pieces::present(&self.path).map_err(|error| self.unreadable(error))?;
        if !pieces::is_complete(&pieces, self.backup.metadata, self.image) {
            return Err(self.damaged(INCOMPLETE));
        }

        let outcome = match target {
            Some(target) => {
                self.store.reader().assemble(&self.path, &pieces, self.noted_bytes, target, progress).map(Some)
            }
            None => self.store.reader().verify(&self.path, &pieces, self.noted_bytes, progress).map(|()| None),
        };
        outcome.map_err(|error| self.copy_failed(error))
    }

    /// Reads an image that is stored as one file.
    pub fn read_file(
        &self,
        target: Option<&File>,
        progress: &VolumeProgress,
    ) -> Result<Option<Checksum>, OperationError> {
        let source = File::open(&self.path).map_err(|error| self.unreadable(error))?;
        let mut disk = FileDisk::whole(&source).map_err(|error| self.unreadable(error))?;
        if disk.bytes != self.noted_bytes {
            return Err(self.damaged(&format!("has {} bytes, expected {}", disk.bytes, self.noted_bytes)));
        }

        if let Some(target) = target
            && reflink(&source, target)
        {
            target.sync_all().map_err(ImageCopyError::Write).map_err(OperationError::copying(self.image))?;
            if self.backup.metadata.checksums.contains_key(self.image) {
                self.check(stored_checksum(target, progress))?;
            } else {
                // The file system guarantees that a reflink is equal, and there is nothing else to compare it with.
                progress.advance(self.noted_bytes)?;
            }
            return Ok(None);
        }

        let checksum = match target {
            Some(target) => copy(&mut disk, target, progress),
            None => stored_checksum(&source, progress),
        };
        self.check(checksum).map(Some)
    }

    /// Returns the checksum of a read, unless the read has failed or the metadata records another checksum.
    fn check(&self, read: Result<Checksum, ImageCopyError>) -> Result<Checksum, OperationError> {
        let found = read.map_err(|error| self.copy_failed(error))?;
        match self.backup.metadata.checksums.get(self.image) {
            Some(expected) if *expected != found => Err(self.damaged("does not match its checksum")),
            _ => Ok(found),
        }
    }

    fn copy_failed(&self, error: ImageCopyError) -> OperationError {
        match error {
            ImageCopyError::Read(error) => self.unreadable(error),
            error => OperationError::copying(self.image)(error),
        }
    }

    /// Classifies a read error. Any error other than a lack of permission counts as damage.
    fn unreadable(&self, error: io::Error) -> OperationError {
        match error.kind() {
            io::ErrorKind::PermissionDenied => OperationError::Read { path: self.path.clone(), source: error },
            _ => self.damaged(&format!("cannot be read: {error}")),
        }
    }

    fn damaged(&self, reason: &str) -> OperationError {
        OperationError::damaged_image(self.backup.name, self.image, reason)
    }
}
