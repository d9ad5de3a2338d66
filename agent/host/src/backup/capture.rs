//! A view of all volumes of an instance at one point in time, while its guest may be running.
//!
//! | guest | method | the guest is paused |
//! | --- | --- | --- |
//! | stopped | the files themselves | - |
//! | QEMU | QEMU preserves the blocks that the guest overwrites | never |
//! | QEMU, for a snapshot with reflinks | the files themselves | until they are cloned |
//! | other or paused, for a snapshot | the files themselves | until they are cloned or copied |
//! | other or paused, for a backup | temporary local copies, if there is room | until they are cloned or copied |
//!
//! A guest that runs qemu-guest-agent has its file systems frozen at that point in time, except for a restore point. Any
//! other guest only syncs them just before, because a frozen root could block the login that would thaw it.

pub mod bitmaps;
pub mod exported_disk;
pub mod final_changes;
mod freeze;
pub(crate) mod power_off_pause;
pub mod qemu_snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use blixard_model::types::InstanceId;

use super::error::OperationError;
use super::guest::{GuestControl, RunState};
use crate::confinement::links::LinkPolicy;
use crate::files::anonymous_file;
use crate::files::pinned::Pinned;
use crate::files::space::{HOST_RESERVE_BYTES, ensure_free};
use crate::volumes::VolumeDir;
use crate::volumes::copy::{FileDisk, ReadableDisk, copy, reflink, supports_reflinks};
use crate::volumes::progress::{VolumeProgress, VolumeStep};
use bitmaps::TrackingBitmaps;
use freeze::Freeze;
use qemu_snapshot::{OverlayPriority, QemuSnapshot, QemuSnapshotError};

/// Where a capture is copied to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CapturePurpose {
    /// A target that may be slow.
    Backup,
    /// The volumes' own file system.
    Snapshot,
    /// The same, for a copy that matters less than the guest.
    RestorePoint,
}

/// Dropping a capture resumes the guest and cleans up in QEMU.
pub struct Capture<'a> {
    guest: &'a dyn GuestControl,
    files: BTreeMap<String, File>,
    /// The files that nothing may write to until the capture is finished, with their last change.
    frozen: BTreeMap<String, Option<(i64, i64, u64)>>,
    /// The state in which the guest must stay until the capture is finished. A snapshot in QEMU needs none.
    state: Option<RunState>,
    snapshot: Option<QemuSnapshot>,
    /// The changed pieces of each image of a stopped guest, as far as they are known.
    final_changes: BTreeMap<String, BTreeSet<u64>>,
    has_paused: bool,
    /// The freeze of a guest that is paused, and so cannot be thawed yet.
    freeze: Option<Freeze>,
    /// Why a guest with an agent was not frozen, or not thawed.
    pub warnings: Vec<String>,
}

/// Opens images in an instance's directory.
///
/// # Errors
/// `Read`, `Link`, `ForeignLink`, `Account`.
pub fn open_images(
    volumes: &VolumeDir,
    instance: &InstanceId,
    images: &BTreeSet<String>,
    guest: &dyn GuestControl,
) -> Result<BTreeMap<String, File>, OperationError> {
    let mut files = BTreeMap::new();
    for image in images {
        let path = volumes.path(&instance.to_string()).join(image);
        let pinned = Pinned::open(&path).map_err(OperationError::reading(&path))?;
        let file = if pinned.metadata.is_file() {
            File::open(pinned.path()).map_err(OperationError::reading(&path))?
        } else {
            let account = guest.account()?;
            let policy = volumes.link_policy(instance, account.uid);
            account.run_as(|| open_linked(&path, &policy, volumes))??
        };
        files.insert(image.clone(), file);
    }
    Ok(files)
}

/// Opens what a link leads to. Runs as the VM user, whom a restore would otherwise give any file of the host.
fn open_linked(link: &Path, policy: &LinkPolicy, volumes: &VolumeDir) -> Result<File, OperationError> {
    let target = policy.resolve_outside(link, volumes.root())?;
    match target.and_then(|target| File::options().read(true).custom_flags(libc::O_NONBLOCK).open(target.path())) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(OperationError::ForeignLink(link.into())),
        opened => opened.map_err(OperationError::reading(link)),
    }
}

impl<'a> Capture<'a> {
    /// Captures `files`, which are the images in `directory`.
    ///
    /// # Errors
    /// The guest cannot be paused, QEMU refuses, or a local copy fails. The guest then runs as before.
    pub fn take(
        directory: &Path,
        files: BTreeMap<String, File>,
        guest: &'a dyn GuestControl,
        purpose: CapturePurpose,
        tracking: Option<&TrackingBitmaps>,
        progress: &VolumeProgress,
    ) -> Result<Self, OperationError> {
        let mut capture = Self {
            guest,
            files,
            frozen: BTreeMap::new(),
            state: None,
            snapshot: None,
            final_changes: BTreeMap::new(),
            has_paused: false,
            freeze: None,
            warnings: Vec::new(),
        };

        // A guest that is paused already is paused again, because the hold that has paused it may end.
        match guest.state() {
            RunState::Stopped => {}
            RunState::Paused => capture.snapshot_or_pause(directory, None, purpose, tracking)?,
            RunState::Running { qmp_socket } => {
                capture.snapshot_or_pause(directory, qmp_socket.as_deref(), purpose, tracking)?;
            }
        }

        // Without a snapshot in QEMU, a running guest would write to the files while they are read.
        capture.state = capture.snapshot.is_none().then(|| guest.state());
        if matches!(capture.state, Some(RunState::Running { .. })) {
            return Err(OperationError::Changed);
        }

        // The images that QEMU does not export are read directly, so `finish` must confirm that they have not changed.
        for (image, file) in &capture.files {
            let is_exported = capture.snapshot.as_ref().is_some_and(|snapshot| snapshot.has(image));
            if !is_exported {
                capture.frozen.insert(image.clone(), last_change(file));
            }
        }

        // This comes last, so that `finish` notices any write that is too late for the record's own check.
        if capture.state == Some(RunState::Stopped)
            && let Some(base) = tracking.and_then(|tracking| tracking.base.as_ref())
        {
            let recorded = guest.final_changes();
            for (image, file) in &capture.files {
                capture.final_changes.extend(recorded.since(base, image, file).map(|pieces| (image.clone(), pieces)));
            }
        }

        if capture.has_paused && purpose == CapturePurpose::Backup {
            capture.switch_to_local_copies(directory.parent().unwrap_or(directory), progress)?;
        }
        Ok(capture)
    }

    /// Preserves the disks of a guest that is not stopped, with a snapshot in QEMU or else by pausing the guest. Its
    /// file systems are frozen at that moment, if it runs a guest agent.
    fn snapshot_or_pause(
        &mut self,
        directory: &Path,
        qmp_socket: Option<&str>,
        purpose: CapturePurpose,
        tracking: Option<&TrackingBitmaps>,
    ) -> Result<(), OperationError> {
        let is_expendable = purpose == CapturePurpose::RestorePoint;
        let freezable = if is_expendable { None } else { qmp_socket };
        let mut freeze = freezable.and_then(|socket| Freeze::begin(directory, socket));
        self.warnings.extend(freeze.as_ref().and_then(Freeze::warning));
        if freeze.is_none()
            && self.guest.state() != RunState::Paused
            && let Err(reason) = self.guest.sync()
        {
            self.warnings.push(format!("the guest has not synced, so the copy may lack its latest files: {reason}"));
        }

        // A clone does without QEMU, because the guest is paused only briefly. A copy that has a bitmap is no clone.
        let parent = directory.parent().unwrap_or(directory);
        if let Some(socket) = qmp_socket
            && (purpose == CapturePurpose::Backup || tracking.is_some() || !supports_reflinks(directory, parent))
        {
            let images: Vec<_> = self.files.keys().cloned().collect();
            let take = |priority| QemuSnapshot::take(directory, socket, &images, tracking, priority);
            let taken = match take(if is_expendable { OverlayPriority::Guest } else { OverlayPriority::Snapshot }) {
                // A point ends long before the disk is full, which is when the priority would matter.
                Err(QemuSnapshotError::OldQemu) => take(OverlayPriority::Snapshot),
                taken => taken,
            };
            match taken {
                Ok(snapshot) => {
                    self.snapshot = Some(snapshot);
                    self.warnings.extend(freeze.as_mut().and_then(Freeze::thaw));
                    return Ok(());
                }
                // QEMU cannot export the image as it is stored, so the guest must be paused.
                Err(QemuSnapshotError::NotRaw) => {}
                Err(error) => return Err(error.into()),
            }
        }

        // The flag is set first, because a request that fails may still have paused the guest.
        self.has_paused = true;
        self.guest.set_paused(true).map_err(|reason| OperationError::Guest { action: "pause", reason })?;
        if let Some(freeze) = &mut freeze {
            freeze.release();
        }
        self.freeze = freeze;
        Ok(())
    }

    /// Copies the files next to the volumes and resumes the guest. Without room for that, the guest stays paused.
    fn switch_to_local_copies(&mut self, directory: &Path, progress: &VolumeProgress) -> Result<(), OperationError> {
        let mut copies = BTreeMap::new();
        let mut left = Vec::new();
        for (image, file) in &self.files {
            let Ok(copy) = anonymous_file(directory) else { return Ok(()) };
            if !reflink(file, &copy) {
                left.push((image, FileDisk::whole(file).map_err(OperationError::reading(image))?));
            }
            copies.insert(image.clone(), copy);
        }
        let needed: u64 = left.iter().map(|(_, disk)| disk.allocated_bytes()).sum();
        if ensure_free(directory, needed + HOST_RESERVE_BYTES).is_err() {
            return Ok(());
        }
        progress.begin(VolumeStep::Preparing, left.iter().map(|(_, disk)| disk.bytes).sum());
        for (image, mut disk) in left {
            copy(&mut disk, &copies[image], progress).map_err(OperationError::copying(image))?;
        }
        self.finish()?;
        self.files = copies;
        Ok(())
    }

    /// Returns whether the guest is paused until the capture is finished.
    pub fn has_paused(&self) -> bool {
        self.has_paused
    }

    /// Opens an image as it was when the capture was taken.
    ///
    /// # Errors
    /// `Read`, `QemuSnapshot`.
    pub fn disk(&self, image: &str) -> Result<Box<dyn ReadableDisk + '_>, OperationError> {
        match self.snapshot.as_ref().map(|snapshot| snapshot.open(image)).transpose()?.flatten() {
            Some(export) => Ok(Box::new(export)),
            None => Ok(Box::new(FileDisk::whole(&self.files[image]).map_err(OperationError::reading(image))?)),
        }
    }

    /// Returns the offsets of the pieces of `image` that have changed since the base, or `None` if that is unknown.
    pub fn changed_pieces(&self, image: &str) -> Option<BTreeSet<u64>> {
        match &self.snapshot {
            Some(snapshot) => snapshot.changed_pieces(image),
            None => self.final_changes.get(image).cloned(),
        }
    }

    /// Returns an image's own file, if nothing writes to it.
    pub fn frozen_file(&self, image: &str) -> Option<&File> {
        if self.frozen.contains_key(image) { self.files.get(image) } else { None }
    }

    /// Releases the guest, after all images have been read.
    ///
    /// # Errors
    /// `Changed` if what was read is not from one point in time; `Guest`.
    pub fn finish(&mut self) -> Result<(), OperationError> {
        let is_same_state = self.state.take().is_none_or(|state| state == self.guest.state());
        let frozen = std::mem::take(&mut self.frozen);
        let is_unchanged = frozen.iter().all(|(image, change)| last_change(&self.files[image]) == *change);
        self.snapshot = None;
        if std::mem::take(&mut self.has_paused) && self.guest.state() != RunState::Stopped {
            self.guest.set_paused(false).map_err(|reason| OperationError::Guest { action: "resume", reason })?;
        }
        self.warnings.extend(self.freeze.as_mut().and_then(Freeze::thaw));
        if is_same_state && is_unchanged { Ok(()) } else { Err(OperationError::Changed) }
    }
}

impl Drop for Capture<'_> {
    fn drop(&mut self) {
        // The operation has already failed.
        _ = self.finish();
    }
}

fn last_change(file: &File) -> Option<(i64, i64, u64)> {
    file.metadata().ok().map(|file: Metadata| (file.mtime(), file.mtime_nsec(), file.len()))
}
