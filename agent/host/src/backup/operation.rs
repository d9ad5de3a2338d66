//! What backups, snapshots and restores have in common: their context, their outcome, and the copy of live volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;

use blixard_model::types::{ClusterId, InstanceId, NodeName, Timestamp};

use super::capture::qemu_snapshot::QemuSnapshot;
use super::capture::{Capture, CapturePurpose, open_images};
use super::catalog::{BackupMetadata, CatalogEntry, RecordedRelease};
use super::error::OperationError;
use super::guest::{GuestControl, RunState};
use super::left_out::{self, LeftOut};
use super::targets::{BackupStore, PieceEncoding, TargetDisk};
use crate::confinement::links::LinkError;
use crate::volumes::VolumeDir;
use crate::volumes::backup_history::{BackupHistory, TargetKind};
use crate::volumes::copy::FileDisk;
use crate::volumes::note::{Note, VolumeId};
use crate::volumes::progress::VolumeProgress;

/// An operation on one instance's volumes on this host. One that changes anything needs [`VolumeDir::lock_instance`].
#[derive(Clone, Copy)]
pub struct Operation<'a> {
    pub volumes: &'a VolumeDir,
    pub node: &'a NodeName,
    pub instance: &'a InstanceId,
    pub guest: &'a dyn GuestControl,
    pub progress: &'a VolumeProgress,
    /// The wall clock, which only names things.
    pub now: Timestamp,
    /// This host's cluster. Snapshots need none.
    pub cluster: Option<ClusterId>,
    /// The kind of the store, if it is a target that this host's configuration names.
    pub target: Option<TargetKind>,
    /// Whether that store has damage that the instance's note may not know of.
    pub is_target_damaged: bool,
    /// The images that backups leave out. Snapshots have them.
    pub excluded: &'a [String],
    pub encoding: PieceEncoding,
    /// Whether a schedule makes the backup, or applies its retention.
    pub is_scheduled: bool,
}

/// A new backup or snapshot, and the limits of that success.
#[derive(Debug)]
pub struct Made {
    pub entry: CatalogEntry,
    pub warnings: Vec<String>,
}

impl Operation<'_> {
    /// Removes what a killed operation left in QEMU and on this host. The next backup cleans up in its target.
    ///
    /// # Errors
    /// QEMU does not respond, or the files cannot be removed.
    pub fn clean_up(&self) -> Result<(), OperationError> {
        self.volumes.discard_staged(self.instance)?;
        self.snapshots().remove_leftovers()?;
        if let RunState::Running { qmp_socket: Some(socket) } = self.guest.state() {
            QemuSnapshot::remove_leftovers(&self.volumes.path(&self.instance.to_string()), &socket)?;
        }
        Ok(())
    }

    /// Applies `change` to the instance's note, after bringing its ids up to date.
    pub(super) fn update_note(&self, change: impl FnOnce(&mut Note)) -> Result<Note, OperationError> {
        let update = |note: &mut Note| {
            note.assign_legacy_ids(self.node);
            change(note);
        };
        Ok(self.volumes.update_note(&self.instance.to_string(), update)?)
    }

    pub(super) fn history(&self) -> BackupHistory {
        self.volumes.read_note(&self.instance.to_string()).unwrap_or_default().backups
    }

    /// Applies `change` to the history of the instance's backups. Creates no note if that changes nothing.
    pub(super) fn update_history(&self, change: impl Fn(&mut BackupHistory)) -> Result<(), OperationError> {
        let before = self.history();
        let mut after = before.clone();
        change(&mut after);
        if after == before { Ok(()) } else { self.update_note(|note| change(&mut note.backups)).map(drop) }
    }

    /// Opens all disks of the instance.
    pub(super) fn open_volumes(&self) -> Result<BTreeMap<String, File>, OperationError> {
        let images = self.volumes.disks(self.instance)?.unwrap_or_default();
        open_images(self.volumes, self.instance, &images, self.guest)
    }

    /// Copies the volumes into an opened store, as they are at one point in time. `describe` completes the metadata.
    pub(super) fn copy_to(
        &self,
        store: &mut dyn BackupStore,
        name: &str,
        purpose: CapturePurpose,
        describe: impl FnOnce(&mut BackupMetadata),
    ) -> Result<Made, OperationError> {
        let note = self.update_note(|_| {})?;
        let directory = self.volumes.path(&self.instance.to_string());
        // Such a link may have replaced a volume, which must not be left out. The VM user matters only in other directories.
        let policy = self.volumes.link_policy(self.instance, 0);
        if let Some(link) = policy.untrusted_in_directory().into_iter().next() {
            return Err(LinkError::Untrusted(link).into());
        }

        let Some(mut images) = self.volumes.disks(self.instance)? else {
            return Err(OperationError::Read { path: directory, source: io::ErrorKind::PermissionDenied.into() });
        };
        let excluded = if purpose == CapturePurpose::Backup { self.excluded } else { &[] };
        // A copy of a truncated image would pass for the whole volume.
        let truncated = note.truncated_images(&directory);
        let is_skipped = |image: &String| excluded.contains(image) || truncated.contains_key(image);
        images.retain(|image| !is_skipped(image));
        let Some(ids) = ids_of(&images, &note) else {
            return Err(OperationError::NoVolumes(directory));
        };

        // Other links are harmless to follow, but one that leads to no image would also leave a volume out.
        let absent = note.volumes.keys().filter(|image| !images.contains(*image) && !is_skipped(image));
        if let Some(link) = absent.map(|image| directory.join(image)).find(|path| policy.is_stray(path)) {
            return Err(OperationError::ReplacedByLink(link));
        }
        let LeftOut { volumes: mut lacking, mut warnings } = LeftOut::find(&directory, &note, &images, excluded);
        // A rollback keeps whatever a snapshot lacks, and an update must not wait for a snapshot of a device.
        if purpose != CapturePurpose::Backup {
            warnings
                .extend(std::mem::take(&mut lacking).iter().map(|(image, reason)| left_out::warning(image, reason)));
        }

        let files = open_images(self.volumes, self.instance, &images, self.guest)?;
        let is_beside_volumes = purpose != CapturePurpose::Backup
            || store.local_path().is_some_and(|path| self.volumes.shares_file_system(self.instance, path));
        let disk = if is_beside_volumes { TargetDisk::OfVolumes } else { TargetDisk::Other };
        store.ensure_space(&files.values().collect::<Vec<_>>(), disk)?;
        let allocated = allocated_bytes(&files);
        let release = note.runner.as_ref().map(|runner| self.guest.release_of(runner));

        self.progress.check()?;
        let mut capture = Capture::take(&directory, files, self.guest, purpose, store.tracking(), self.progress)?;
        if capture.has_paused() && purpose == CapturePurpose::Backup {
            warnings.push(
                "the VM was paused for the whole backup, because its host has no room for a local copy".to_owned(),
            );
        }

        // An update does not wait long for a point, and the data of its runner must not be recorded as the previous one's.
        let runner_now = self.volumes.read_note(&self.instance.to_string()).and_then(|note| note.runner);
        if purpose == CapturePurpose::RestorePoint && runner_now != note.runner {
            return Err(OperationError::Changed);
        }

        let mut sizes = BTreeMap::new();
        for image in &images {
            sizes.insert(image.clone(), capture.disk(image)?.bytes());
        }
        // Restored volumes have no generation until their next move.
        let generation = if purpose != CapturePurpose::Backup && note.since.0 > 0 { Some(note.since) } else { None };
        let mut metadata = BackupMetadata {
            instance: self.instance.clone(),
            node: self.node.clone(),
            images: sizes,
            sequence: 0,
            created_at: self.now,
            ids,
            checksums: BTreeMap::new(),
            allocated_bytes: Some(allocated),
            runner: note.runner,
            before_update: false,
            before_stop: false,
            cluster: None,
            incremental: None,
            generation,
            lacking: lacking.into_iter().map(|(image, reason)| (image, reason.to_owned())).collect(),
            scheduled: None,
            restore_point: None,
            paused_ms: None,
            rollback_runner: None,
            release,
        };
        describe(&mut metadata);
        metadata.release.take_if(|release| *release == RecordedRelease::default());

        let metadata = store.write(name, metadata, &mut capture, self.progress)?;
        warnings.append(&mut capture.warnings);
        Ok(Made { entry: CatalogEntry::new(name.to_owned(), metadata), warnings })
    }
}

/// Returns the disk space that `images` use.
pub(super) fn allocated_bytes(images: &BTreeMap<String, File>) -> u64 {
    images.values().filter_map(|file| Some(FileDisk::whole(file).ok()?.allocated_bytes())).sum()
}

/// Returns the id under which each of `images` is stored, or `None` if none of them is a volume. A small disk has no id
/// of its own, and derives one from the first volume.
fn ids_of(images: &BTreeSet<String>, note: &Note) -> Option<BTreeMap<String, VolumeId>> {
    let first = images.iter().find_map(|image| note.volumes.get(image))?;
    let mut ids = BTreeMap::new();
    for image in images {
        let id = match note.volumes.get(image) {
            Some(volume) => volume.id.clone(),
            None => first.id.of_small_disk(image),
        };
        ids.insert(image.clone(), id);
    }
    Some(ids)
}
