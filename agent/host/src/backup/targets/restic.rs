//! Backups in a restic repository, which deduplicates and encrypts them.
//!
//! Each image is one restic snapshot with a single file, so plain `restic restore` and `restic dump` work too. restic
//! verifies everything that it reads, so the metadata has no checksums.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use blixard_model::types::InstanceId;
use serde::Deserialize;

pub mod client;
pub mod error;
mod listing;
mod lock;
mod process;
pub mod settings;

use client::{NO_LOCK, ResticClient, WAIT_FOR_LOCK};
use error::ResticError;
use listing::{Group, ResticSnapshot, instance_tags};
use process::{DataStream, Process};

use super::{BackupStore, TargetDisk};
use crate::backup::capture::Capture;
use crate::backup::catalog::{Backup, BackupMetadata, Catalog, CatalogEntry};
use crate::backup::error::OperationError;
use crate::volumes::checksum::{CHUNK_BYTES, Checksum};
use crate::volumes::copy::{ImageCopyError, ReadableDisk, copy_stream};
use crate::volumes::mounts;
use crate::volumes::progress::{VolumeProgress, VolumeStep};

/// How often an image is read while a prune keeps moving its data.
const MAX_READS: usize = 5;

/// Begins the name of a snapshot that restic cannot load, and so of an unknown backup.
const UNREADABLE_PREFIX: &str = "snapshot-";

/// Returns how an operator removes the backup with this `name`.
pub fn removal_hint(instance: &str, name: &str) -> String {
    match name.strip_prefix(UNREADABLE_PREFIX) {
        Some(id) => format!("delete the file snapshots/{id}* from the repository"),
        // Another cluster's backup may have the same name, so the tags must not select what is removed.
        None => format!(
            "list it with `restic-blixard snapshots --tag instance={instance},backup={name}`, pass the IDs of this \
             cluster's snapshots to `restic-blixard forget`"
        ),
    }
}

/// The backups of one instance in a repository.
pub struct Repository<'a> {
    client: ResticClient<'a>,
    instance: InstanceId,
    local_path: Option<PathBuf>,
    /// The backups as of the last listing, including incomplete ones.
    groups: RefCell<Vec<Group>>,
}

/// A part of the output of `restic forget`.
#[derive(Deserialize)]
struct Policy {
    keep: Option<Vec<ResticSnapshot>>,
}

impl<'a> Repository<'a> {
    pub fn new(client: ResticClient<'a>, instance: &InstanceId) -> Self {
        Self {
            local_path: client.settings.local_path(),
            client,
            instance: instance.clone(),
            groups: RefCell::default(),
        }
    }

    /// Builds the catalog from a listing with these `options`.
    fn list(&self, options: &[&str], progress: &VolumeProgress) -> Result<Catalog, OperationError> {
        let listing = listing::list(&self.client, &self.instance, options, progress)?;
        let mut groups = listing::group(listing.snapshots);
        // The missing part of an incomplete backup may be unreadable, so it must not be taken for a leftover.
        groups.retain(|group| group.is_complete() || listing.unreadable.is_empty());
        let unreadable = listing.unreadable.iter().map(|id| CatalogEntry {
            name: format!("{UNREADABLE_PREFIX}{id:.8}"),
            sequence: 0,
            metadata: Err("restic cannot load it".to_owned()),
        });
        let entries = unreadable.chain(listing::entries(&groups, self.client.cluster)).collect();
        self.groups.replace(groups);
        Ok(Catalog::new(self.location(), format!("backup of {}", self.instance), entries))
    }

    /// Returns the id of the snapshot that holds an image of `backup`, as of the last listing.
    fn snapshot_id(&self, backup: Backup<'_>, image: &str) -> Option<String> {
        let groups = self.groups.borrow();
        let mut matching = groups.iter().filter(|group| group.metadata == *backup.metadata);
        matching.find_map(|group| group.images.get(image)).cloned()
    }

    /// Returns the option that selects the snapshots of `group`.
    fn tag_filter(&self, group: &Group) -> String {
        let cluster = group.metadata.cluster.map_or_default(|cluster| format!(",cluster={cluster}"));
        format!("{},backup={}{cluster}", instance_tags(&self.instance), group.name)
    }

    /// Reads one file of a snapshot, and returns its checksum and its size.
    fn dump(
        &self,
        id: &str,
        image: &str,
        target: Option<&File>,
        progress: &VolumeProgress,
    ) -> Result<(Checksum, u64), OperationError> {
        // A verification must find what would stop a restore on another host, which has no cache.
        let arguments = [NO_LOCK, &format!("--no-cache={}", target.is_none()), id, &format!("/{image}")];
        let mut restic = self.client.spawn("dump", &arguments, DataStream::Output, progress)?;
        let copied = copy_stream(&mut restic, target, progress);
        progress.check()?;
        let copied = copied.map_err(OperationError::copying(image))?;
        restic.wait().map(|()| copied)
    }

    /// Returns whether a killed backup of this cluster has left `group`. One that is running has a later sequence number.
    fn is_leftover(&self, group: &Group, all: &[Group]) -> bool {
        let part = &group.metadata;
        let is_successor = |other: &Group| {
            let later = &other.metadata;
            other.is_complete()
                && later.cluster == Some(self.client.cluster)
                && later.sequence >= part.sequence
                && (part.cluster == later.cluster
                    || part.cluster.is_none() && part.node == later.node && part.ids == later.ids)
        };
        !group.is_complete() && all.iter().any(is_successor)
    }
}

impl BackupStore for Repository<'_> {
    fn local_path(&self) -> Option<&Path> {
        self.local_path.as_deref()
    }

    fn location(&self) -> String {
        self.client.settings.location()
    }

    fn shared_name(&self) -> Option<String> {
        self.client.settings.shared_name().or_else(|| mounts::network_name(self.local_path()?))
    }

    fn location_of(&self, _: &str) -> String {
        self.location()
    }

    fn catalog(&self, progress: &VolumeProgress) -> Result<Catalog, OperationError> {
        self.list(&[NO_LOCK], progress)
    }

    /// This listing takes a lock, so a prune or a repository that cannot be written is noticed before the guest is affected.
    fn open_for_writing(&mut self, progress: &VolumeProgress) -> Result<Catalog, OperationError> {
        let catalog = self.client.without_stale_locks(progress, || self.list(&[], progress))?;
        let is_own = |backup: Backup<'_>| {
            backup.metadata.node == *self.client.node && backup.metadata.cluster == Some(self.client.cluster)
        };
        if !catalog.backups().any(is_own) {
            self.client.introduce_to_namesakes(progress)?;
        }
        Ok(catalog)
    }

    /// The size of a deduplicated copy is not known in advance.
    fn ensure_space(&mut self, _: &[&File], _: TargetDisk) -> Result<(), OperationError> {
        Ok(())
    }

    fn write(
        &mut self,
        name: &str,
        metadata: BackupMetadata,
        capture: &mut Capture<'_>,
        progress: &VolumeProgress,
    ) -> Result<BackupMetadata, OperationError> {
        let tags = listing::all_tags(name, &metadata);
        let host = format!("--host={}", self.client.node);

        progress.begin(VolumeStep::Copying, metadata.total_bytes());
        for (index, image) in metadata.images.keys().enumerate() {
            let file_name = format!("--stdin-filename={image}");
            let mut arguments: Vec<_> = self.client.settings.extra_backup_args.iter().map(String::as_str).collect();
            // `--force` skips the search for a parent snapshot, which is of no use for a stream.
            arguments.extend(["--stdin", "--quiet", "--force", WAIT_FOR_LOCK, &file_name, &host, &tags]);
            let mut restic = self.client.spawn("backup", &arguments, DataStream::Input, progress)?;

            let sent = send(&mut *capture.disk(image)?, &mut restic, progress);
            progress.check()?;
            match sent {
                Err(ImageCopyError::Write(error)) => return Err(restic.abort(&error).into()),
                sent => sent.map_err(OperationError::copying(image))?,
            }

            // The end of the last input completes the backup, so the capture must be confirmed as consistent first.
            let is_last = index + 1 == metadata.images.len();
            if is_last {
                capture.finish()?;
            }
            restic.wait()?;
        }
        Ok(metadata)
    }

    fn deduplicates(&self) -> bool {
        true
    }

    fn space_needed(&self, backup: Backup<'_>, _: &Path) -> u64 {
        backup.metadata.allocated_bytes.unwrap_or_else(|| backup.metadata.total_bytes())
    }

    /// A read takes no lock, so a prune may move its data. A prune removes an index before the data that it lists, so a
    /// read that fails while no index disappears has found damage.
    fn read(
        &self,
        backup: Backup<'_>,
        image: &str,
        target: Option<&File>,
        progress: &VolumeProgress,
    ) -> Result<Option<Checksum>, OperationError> {
        let damaged = |reason: &str| OperationError::damaged_image(backup.name, image, reason);
        let Some(id) = self.snapshot_id(backup, image) else {
            return Err(damaged("has no snapshot"));
        };
        let noted = backup.metadata.images[image];
        let done_bytes = progress.report().done_bytes;

        let mut earlier_indexes: Option<BTreeSet<String>> = None;
        for _ in 0..MAX_READS {
            let error = match self.dump(&id, image, target, progress) {
                Ok((checksum, bytes)) if bytes == noted => return Ok(Some(checksum)),
                Ok((_, bytes)) => return Err(damaged(&format!("has {bytes} bytes, expected {noted}"))),
                Err(OperationError::Restic(error)) if error.suggests_damage() => error,
                Err(error) => return Err(error),
            };

            // If no index has disappeared since the last failure, no prune explains this one.
            let indexes = self.client.ids("index", progress)?;
            if earlier_indexes.is_some_and(|earlier| earlier.is_subset(&indexes)) {
                return Err(damaged(&format!("cannot be read: {error}")));
            }
            earlier_indexes = Some(indexes);

            // The next attempt starts from the beginning of the image.
            progress.rewind(done_bytes);
            if let Some(target) = target {
                target.set_len(0).map_err(ImageCopyError::Write).map_err(OperationError::copying(image))?;
            }
        }
        Err(ResticError::Changing.into())
    }

    fn kept_by_policy(
        &self,
        backups: &[Backup<'_>],
        progress: &VolumeProgress,
    ) -> Result<BTreeSet<String>, OperationError> {
        let prune_opts = &self.client.settings.prune_opts;
        if prune_opts.is_empty() || backups.is_empty() {
            return Ok(BTreeSet::new());
        }

        let groups = self.groups.borrow();
        let mut listed = Vec::new();
        for backup in backups {
            if let Some(group) = groups.iter().find(|group| group.metadata == *backup.metadata) {
                listed.push((backup.name, group));
            }
        }

        let filters: Vec<_> = listed.iter().map(|(_, group)| self.tag_filter(group)).collect();
        let mut arguments: Vec<_> = prune_opts.iter().chain(&filters).map(String::as_str).collect();
        // By default, restic also groups by host, so each host would keep its own share of the backups.
        arguments.extend(["--dry-run", NO_LOCK, "--group-by=paths"]);
        let policies = self.client.query::<Policy>("forget", &arguments, progress)?.items;
        let kept_snapshots = policies.into_iter().flat_map(|policy| policy.keep.unwrap_or_default());
        let kept_ids: BTreeSet<_> = kept_snapshots.map(|snapshot| snapshot.id).collect();

        // A backup stays if the policy keeps any of its snapshots.
        let mut kept = BTreeSet::new();
        for (name, group) in listed {
            if group.ids.iter().any(|id| kept_ids.contains(id)) {
                kept.insert(name.to_owned());
            }
        }
        Ok(kept)
    }

    fn remove(&mut self, entries: &[&CatalogEntry], progress: &VolumeProgress) -> Result<(), OperationError> {
        let groups = self.groups.borrow();
        let is_surplus = |group: &&Group| {
            self.is_leftover(group, &groups)
                || entries.iter().any(|entry| entry.metadata.as_ref() == Ok(&group.metadata))
        };
        let ids: BTreeSet<_> = groups.iter().filter(is_surplus).flat_map(|group| group.ids.iter().cloned()).collect();
        self.client.forget(&ids, progress)
    }
}

/// Writes all of a disk to restic. Holes are not read, but restic needs their zeros.
fn send(
    disk: &mut dyn ReadableDisk,
    restic: &mut Process<'_>,
    progress: &VolumeProgress,
) -> Result<(), ImageCopyError> {
    let bytes = disk.bytes();
    let zeros = vec![0; CHUNK_BYTES];
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut next_data = 0;
    for at in (0..bytes).step_by(CHUNK_BYTES) {
        let length = usize::try_from(bytes - at).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES);
        if next_data <= at {
            next_data = disk.next_data(at);
        }
        let chunk = if next_data >= at + length as u64 {
            &zeros[..length]
        } else {
            disk.read(at, &mut buffer[..length]).map_err(ImageCopyError::Read)?;
            &buffer[..length]
        };
        restic.write_all(chunk).map_err(ImageCopyError::Write)?;
        progress.advance(length as u64)?;
    }
    Ok(())
}
