//! The snapshots of all hosts as one store, from which a rollback reads.

use std::fs::File;
use std::io;
use std::path::Path;

use blixard_host::backup::capture::Capture;
use blixard_host::backup::catalog::{Backup, BackupMetadata, Catalog, CatalogEntry};
use blixard_host::backup::error::OperationError;
use blixard_host::backup::snapshot_index::Located;
use blixard_host::backup::targets::directory::{DirectoryStore, checksum_as_pieces};
use blixard_host::backup::targets::{BackupStore, TargetDisk};
use blixard_host::volumes::checksum::Checksum;
use blixard_host::volumes::copy::{self, FileDisk, ReadableDisk};
use blixard_host::volumes::progress::VolumeProgress;
use blixard_proto::api as proto;
use blixard_sys::ErrorText;

use crate::cluster::BlockingClient;
use crate::job::VolumeJobRun;

/// Changes apply to this host's snapshots only.
pub struct AllSnapshots<'a> {
    job: &'a VolumeJobRun,
    own: DirectoryStore,
    located: Vec<Located>,
}

impl<'a> AllSnapshots<'a> {
    pub fn new(job: &'a VolumeJobRun, located: Vec<Located>) -> Self {
        Self { job, own: DirectoryStore::snapshots(&job.volumes, &job.source), located }
    }

    pub fn located(&self) -> &[Located] {
        &self.located
    }

    /// Leaves out the snapshots that nobody has asked for.
    pub fn forget_implicit(&mut self) {
        self.located.retain(|found| !found.stored.is_implicit);
    }

    pub fn find(&self, name: &str) -> Option<&Located> {
        self.located.iter().find(|found| found.entry.name == name)
    }

    /// Returns a snapshot under the name that it has in this host's directory, if it is there.
    fn as_own<'b>(&'b self, snapshot: Backup<'b>) -> Option<Backup<'b>> {
        let found = self.find(snapshot.name).filter(|found| found.stored.host == *self.job.config.name())?;
        Some(Backup { name: &found.stored.name, ..snapshot })
    }
}

impl BackupStore for AllSnapshots<'_> {
    fn local_path(&self) -> Option<&Path> {
        self.own.local_path()
    }

    fn location(&self) -> String {
        if self.job.spec.local_only { self.job.config.name().to_string() } else { "the cluster".to_owned() }
    }

    /// Hosts normally have the same data directory.
    fn location_of(&self, name: &str) -> String {
        self.own.location_of(self.find(name).map_or(name, |found| &found.stored.name))
    }

    fn catalog(&self, _: &VolumeProgress) -> Result<Catalog, OperationError> {
        let entries = self.located.iter().map(|found| found.entry.clone()).collect();
        Ok(Catalog::new(self.location(), format!("snapshot of {}", self.job.source), entries))
    }

    fn open_for_writing(&mut self, progress: &VolumeProgress) -> Result<Catalog, OperationError> {
        self.own.open_for_writing(progress)
    }

    fn ensure_space(&mut self, images: &[&File], disk: TargetDisk) -> Result<(), OperationError> {
        self.own.ensure_space(images, disk)
    }

    fn write(
        &mut self,
        name: &str,
        metadata: BackupMetadata,
        capture: &mut Capture<'_>,
        progress: &VolumeProgress,
    ) -> Result<BackupMetadata, OperationError> {
        self.own.write(name, metadata, capture, progress)
    }

    fn evident_damage(&self, snapshot: Backup<'_>) -> Option<String> {
        self.find(snapshot.name)?.damage.clone()
    }

    fn deduplicates(&self) -> bool {
        false
    }

    fn space_needed(&self, snapshot: Backup<'_>, volumes: &Path) -> u64 {
        let copied = || snapshot.metadata.allocated_bytes.unwrap_or_else(|| snapshot.metadata.total_bytes());
        self.as_own(snapshot).map_or_else(copied, |own| self.own.space_needed(own, volumes))
    }

    fn read(
        &self,
        snapshot: Backup<'_>,
        image: &str,
        target: Option<&File>,
        progress: &VolumeProgress,
    ) -> Result<Option<Checksum>, OperationError> {
        if let Some(own) = self.as_own(snapshot) {
            return self.own.read(own, image, target, progress);
        }

        let damaged = |reason| OperationError::Damaged { name: snapshot.name.to_owned(), reason };
        let found = self.find(snapshot.name).expect("the snapshot is from the catalog");
        if let Some(reason) = &found.damage {
            return Err(damaged(reason.clone()));
        }

        let request = proto::ReadSnapshotRequest {
            host: found.stored.host.to_string(),
            instance: self.job.source.to_string(),
            name: found.stored.name.clone(),
            image: image.to_owned(),
            offset: 0,
        };
        let bytes = snapshot.metadata.images[image];
        let mut disk = RemoteImage { cluster: &self.job.cluster, request, bytes, chunk: None };

        let failed = OperationError::copying(image);
        let checksum = match target {
            Some(target) => copy::copy(&mut disk, target, progress).map_err(&failed)?,
            None => copy::checksum(&mut disk, progress).map_err(&failed)?,
        };

        // An image of pieces has a checksum of another kind. The other host has checked each piece.
        let found = match target {
            _ if snapshot.metadata.incremental.is_none() => checksum.clone(),
            Some(target) => {
                checksum_as_pieces(&mut FileDisk { file: target, from: 0, bytes }, progress).map_err(&failed)?
            }
            None => return Ok(None),
        };
        if snapshot.metadata.checksums.get(image).is_some_and(|expected| *expected != found) {
            return Err(damaged(format!("{} does not match its checksum", image.escape_debug())));
        }
        Ok(Some(checksum))
    }

    fn open_in_place(
        &self,
        snapshot: Backup<'_>,
        image: &str,
    ) -> Result<Option<Box<dyn ReadableDisk + Send>>, OperationError> {
        self.as_own(snapshot).map_or(Ok(None), |own| self.own.open_in_place(own, image))
    }

    fn remove(&mut self, entries: &[&CatalogEntry], progress: &VolumeProgress) -> Result<(), OperationError> {
        self.own.remove(entries, progress)
    }
}

/// An image of another host's snapshot, which is read in chunks from its start to its end.
struct RemoteImage<'a> {
    cluster: &'a BlockingClient,
    request: proto::ReadSnapshotRequest,
    bytes: u64,
    /// The response to `request`.
    chunk: Option<proto::ReadSnapshotReply>,
}

impl RemoteImage<'_> {
    /// Returns the first chunk with data from `at` on.
    fn fetch(&mut self, at: u64) -> io::Result<&proto::ReadSnapshotReply> {
        let is_known = |chunk: &proto::ReadSnapshotReply| (self.request.offset..=chunk.offset).contains(&at);
        if let Some(chunk) = self.chunk.take().filter(is_known) {
            return Ok(self.chunk.insert(chunk));
        }
        self.request.offset = at;
        let reply = self.cluster.read_snapshot(&self.request);
        let chunk = reply.map_err(|error| io::Error::other(ErrorText::of(&error).message))?;
        if chunk.offset < at || (chunk.data.is_empty() && chunk.offset != self.bytes) {
            return Err(io::Error::other(format!("it has another size on {}", self.request.host)));
        }
        Ok(self.chunk.insert(chunk))
    }
}

impl ReadableDisk for RemoteImage<'_> {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read(&mut self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        if buffer.is_empty() {
            return Ok(());
        }
        match self.fetch(at)? {
            chunk if chunk.offset > at => buffer.fill(0),
            chunk if chunk.data.len() == buffer.len() => buffer.copy_from_slice(&chunk.data),
            _ => return Err(io::ErrorKind::UnexpectedEof.into()),
        }
        Ok(())
    }

    /// After an error, the read that follows reports it.
    fn next_data(&mut self, at: u64) -> u64 {
        self.fetch(at).map_or(at, |chunk| chunk.offset)
    }
}
