//! The disks from which a copy boots, as they were at one point in time. Nothing is copied that can be read in place.
//!
//! What a copy writes stays in the view, so the next boot finds it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use blixard_model::types::InstanceId;
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::disk_server::DiskExport;
use super::overlay::Overlay;
use crate::backup::capture::open_images;
use crate::backup::capture::qemu_snapshot::{BREAKS_SNAPSHOTS_SINCE, OverlayPriority, QemuSnapshot};
use crate::backup::catalog::Backup;
use crate::backup::error::OperationError;
use crate::backup::guest::{GuestControl, RunState};
use crate::backup::targets::BackupStore;
use crate::fence::{is_suspended, processes_of};
use crate::files::space::ensure_free;
use crate::files::{FileIdentity, anonymous_file};
use crate::process::{oldest, wait};
use crate::runner::Runner;
use crate::runner::declared_volumes::{DeclaredVolume, find};
use crate::volumes::VolumeDir;
use crate::volumes::copy::{ImageFile, ReadableDisk};
use crate::volumes::lock::{PreemptibleHolder, PreemptibleLock};
use crate::volumes::progress::{VolumeProgress, VolumeStep};

/// How long QEMU may take to exit after it has closed the exports that a copy reads.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub enum ViewError {
    #[error("the original is paused, starting or not run by QEMU\nhint: try again once it runs, or use a snapshot")]
    NoMonitor,
    #[error(transparent)]
    Operation(#[from] OperationError),
}

/// Why a view cannot be used any longer.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ViewLost {
    #[error("a backup, snapshot, restore or move needs the volumes of the original")]
    Preempted,
    #[error("the original has stopped, restarted or moved")]
    Stopped,
    #[error("the original was suspended, because its host had no lease")]
    Suspended,
    #[error("the original has started")]
    Started,
    #[error("the volumes of the original have moved or were replaced")]
    Replaced,
    #[error("cannot read {image}: {cause}")]
    Unreadable { image: String, cause: String },
    #[error("cannot keep what the copy writes to {image}: {cause}")]
    Unwritable { image: String, cause: String },
}

pub struct View {
    disks: BTreeMap<String, SizedDisk>,
    /// The first request that has failed.
    fault: Arc<OnceLock<ViewLost>>,
    original: Option<Original>,
}

struct SizedDisk {
    bytes: u64,
    disk: Arc<Mutex<Overlay>>,
}

/// The instance whose present data a view shows.
struct Original {
    instance: InstanceId,
    hypervisor: Option<Pid>,
    images: Vec<(PathBuf, Option<FileIdentity>)>,
    /// Dropped before the lock, because the next holder of that may take a snapshot of its own.
    snapshot: Option<QemuSnapshot>,
    lock: Option<PreemptibleLock>,
}

impl View {
    fn new(
        bases: BTreeMap<String, Box<dyn ReadableDisk + Send>>,
        scratch: &Path,
        original: Option<Original>,
    ) -> Result<Self, OperationError> {
        let mut disks = BTreeMap::new();
        for (image, base) in bases {
            let bytes = base.bytes();
            let overlay = Overlay::new(base, anonymous_file(scratch).map_err(OperationError::writing(scratch))?);
            disks.insert(image, SizedDisk { bytes, disk: Arc::new(Mutex::new(overlay)) });
        }
        Ok(Self { disks, fault: Arc::default(), original })
    }

    /// Returns a view of `images`, which are the instance's volumes on this host. Its guest is never paused or frozen, so
    /// the view is as consistent as a disk after a power cut.
    ///
    /// # Errors
    /// Another operation uses the volumes, or the hypervisor cannot preserve them.
    pub fn of_present(
        volumes: &VolumeDir,
        instance: &InstanceId,
        images: &BTreeSet<String>,
        guest: &dyn GuestControl,
    ) -> Result<Self, ViewError> {
        let directory = volumes.path(&instance.to_string());
        let lock = if images.is_empty() {
            None
        } else {
            Some(volumes.lock_preemptibly(instance, PreemptibleHolder::Requested).map_err(OperationError::from)?)
        };
        let paths = images.iter().map(|image| directory.join(image));
        let mut original = Original {
            instance: instance.clone(),
            hypervisor: oldest(&processes_of(instance)),
            images: paths.map(|path| (path.clone(), FileIdentity::of(&path))).collect(),
            snapshot: None,
            lock,
        };

        let files = open_images(volumes, instance, images, guest)?;
        match guest.state() {
            _ if images.is_empty() => {}
            RunState::Stopped => {}
            RunState::Running { qmp_socket: Some(socket) } => {
                let images = Vec::from_iter(images.clone());
                let taken = QemuSnapshot::take(&directory, &socket, &images, None, OverlayPriority::Guest);
                original.snapshot = Some(taken.map_err(OperationError::from)?);
            }
            RunState::Paused | RunState::Running { qmp_socket: None } => return Err(ViewError::NoMonitor),
        }

        let mut disks = BTreeMap::new();
        for (image, file) in files {
            let exported = match &original.snapshot {
                Some(snapshot) => snapshot.open(&image).map_err(OperationError::from)?,
                None => None,
            };
            let disk: Box<dyn ReadableDisk + Send> = match exported {
                Some(exported) => Box::new(exported),
                None => Box::new(ImageFile::new(file).map_err(OperationError::reading(&image))?),
            };
            disks.insert(image, disk);
        }
        Ok(Self::new(disks, volumes.root(), Some(original))?)
    }

    /// Returns a view of a backup or snapshot. If the store cannot be read in place, it is fetched into unnamed files in
    /// `scratch`, which must leave `reserve_bytes` free.
    ///
    /// # Errors
    /// The backup is damaged or cannot be read, or there is no room for it.
    pub fn of_backup(
        store: &dyn BackupStore,
        backup: Backup<'_>,
        scratch: &Path,
        reserve_bytes: u64,
        progress: &VolumeProgress,
    ) -> Result<Self, OperationError> {
        if let Some(reason) = store.evident_damage(backup) {
            return Err(OperationError::Damaged { name: backup.name.to_owned(), reason });
        }
        let mut disks = BTreeMap::new();
        let mut remote = Vec::new();
        for image in backup.metadata.images.keys() {
            match store.open_in_place(backup, image)? {
                Some(disk) => drop(disks.insert(image.clone(), disk)),
                None => remote.push(image),
            }
        }
        if !remote.is_empty() {
            ensure_free(scratch, store.space_needed(backup, scratch).saturating_add(reserve_bytes))?;
            progress.begin(VolumeStep::Copying, remote.iter().map(|image| backup.metadata.images[*image]).sum());
        }
        for image in remote {
            let file = anonymous_file(scratch).map_err(OperationError::writing(scratch))?;
            store.read(backup, image, Some(&file), progress)?;
            disks.insert(image.clone(), Box::new(ImageFile::new(file).map_err(OperationError::reading(image))?));
        }
        Self::new(disks, scratch, None)
    }

    /// # Errors
    /// Returns why the copy must end. What it has shown since the last successful call proves nothing.
    pub fn check(&self) -> Result<(), ViewLost> {
        let fault = self.fault.get().cloned();
        if let Some(original) = &self.original {
            // A read fails before the exit that has caused it is visible.
            if matches!(fault, Some(ViewLost::Unreadable { .. })) {
                original.await_exit();
            }
            original.check()?;
        }
        fault.map_or(Ok(()), Err)
    }

    /// Returns whether the view shows the present data of a guest that is not running on this host.
    pub fn is_of_stopped_guest(&self) -> bool {
        self.original.as_ref().is_some_and(|original| original.hypervisor.is_none())
    }

    /// Forgets what copies have written.
    pub fn reset(&self) {
        for SizedDisk { disk, .. } in self.disks.values() {
            disk.lock().unwrap_or_else(PoisonError::into_inner).reset();
        }
    }

    /// Gives each disk its name in `names`.
    #[must_use]
    pub fn renamed(self, names: &BTreeMap<String, String>) -> Self {
        let rename = |(image, disk)| (names.get(&image).cloned().unwrap_or(image), disk);
        Self { disks: self.disks.into_iter().map(rename).collect(), ..self }
    }

    /// Returns the volumes that `runner` would create, because the view lacks them.
    pub fn lacking(&self, runner: &Runner) -> Vec<String> {
        let volumes = runner.declared_volumes().unwrap_or_else(|| runner.script().created());
        let writable = volumes.into_iter().filter(|volume| volume.is_local() && !volume.read_only);
        writable.map(|volume| volume.image).filter(|image| !self.disks.contains_key(image)).collect()
    }

    /// Returns the disks that `runner` uses, and the others.
    pub fn by_use(&self, runner: &Runner) -> (Vec<&String>, Vec<&String>) {
        let declared = runner.declared_volumes().unwrap_or_default();
        let script = runner.script();
        self.disks.keys().partition(|image| find(&declared, image).is_some() || script.mentions(image))
    }

    /// Returns the disks for `runner`, each grown as the launcher would grow it.
    pub(super) fn exports(&self, runner: &Runner) -> Vec<DiskExport> {
        let declared = runner.declared_volumes().unwrap_or_default();
        let export = |(image, SizedDisk { bytes, disk }): (&String, &SizedDisk)| {
            let wanted =
                find(&declared, image).filter(|volume| volume.is_growable()).and_then(DeclaredVolume::size_bytes);
            let bytes = wanted.unwrap_or_default().max(*bytes);
            DiskExport { image: image.clone(), bytes, disk: Arc::clone(disk), fault: Arc::clone(&self.fault) }
        };
        self.disks.iter().map(export).collect()
    }
}

/// Returns why the volumes of a running guest cannot be viewed, as far as its runner shows that.
pub fn obstacles_while_running(runner: &Runner) -> Vec<&'static str> {
    let Some(script) = runner.qemu_script() else { return Vec::new() };
    let has_other_format = runner.declared_volumes().unwrap_or_default().iter().any(|volume| !volume.is_raw());
    let obstacles = [
        (script.version().is_some_and(|version| version < BREAKS_SNAPSHOTS_SINCE), "its QEMU is older than 10.1"),
        (runner.script().monitor_socket().is_none(), "its QEMU has no monitor socket"),
        (has_other_format, "a volume is not a raw image"),
    ];
    obstacles.into_iter().filter(|(is_found, _)| *is_found).map(|(_, obstacle)| obstacle).collect()
}

impl Original {
    /// Waits until the hypervisor has exited, for at most [`EXIT_TIMEOUT`].
    fn await_exit(&self) {
        if let Some(Ok(hypervisor)) = self.hypervisor.map(|pid| pidfd_open(pid, PidfdFlags::empty())) {
            _ = wait(&[&hypervisor], Instant::now() + EXIT_TIMEOUT);
        }
    }

    fn check(&self) -> Result<(), ViewLost> {
        if self.lock.as_ref().is_some_and(PreemptibleLock::is_preempted) {
            return Err(ViewLost::Preempted);
        }
        // Its hypervisor serves the copy's reads, so the copy would hang and fail its test.
        if self.snapshot.is_some() && is_suspended(&self.instance) {
            return Err(ViewLost::Suspended);
        }
        let processes = processes_of(&self.instance);
        match self.hypervisor {
            Some(hypervisor) if !processes.contains(&hypervisor) => return Err(ViewLost::Stopped),
            None if !processes.is_empty() => return Err(ViewLost::Started),
            _ => {}
        }
        let is_in_place = self.images.iter().all(|(path, identity)| FileIdentity::of(path) == *identity);
        is_in_place.ok_or(ViewLost::Replaced)
    }
}
