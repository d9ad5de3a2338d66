//! Backs up the volumes on this host to a directory.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io;
use std::num::NonZeroUsize;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use blixard_core::types::{InstanceId, NodeName, Timestamp};
use blixard_sys::wall_clock::now;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::{JoinError, JoinHandle};

use super::backup_store::{Backups, PartialBackup};
use super::copy::{CopyError, Progress, copy_chunks};
use super::qemu::snapshot::{Snapshot, SnapshotError};
use super::{VolumeDir, VolumesError};
use crate::fence::processes_of;
use crate::run_dir::{self, InstalledVm, RunDir};

/// An error from a volume backup. Earlier backups are unaffected.
#[derive(Debug, thiserror::Error)]
pub enum VolumeBackupError {
    #[error("directory {0} does not exist\nhint: check that its disk is mounted")]
    NoDirectory(PathBuf),
    #[error("the volumes require {needed} MiB, but {path} has only {free} MiB free")]
    NoSpace { path: PathBuf, needed: u64, free: u64 },
    #[error("another backup or restore of this instance is in progress")]
    Busy,
    #[error(
        "the VM runs under {hypervisor}, and only QEMU supports backups of a running VM\n\
         hint: run `blixard vm pause {instance}` before the backup and `blixard vm resume {instance}` afterwards"
    )]
    Hypervisor { instance: InstanceId, hypervisor: String },
    #[error("the VM was started or its volumes were modified during the backup\nhint: run the backup again")]
    Changed,
    #[error("cannot read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot write to {path}")]
    Write { path: PathBuf, source: io::Error },
    #[error("the backup was not started")]
    Cancelled(#[source] io::Error),
    #[error(transparent)]
    Snapshot(SnapshotError),
    #[error(transparent)]
    Volumes(VolumesError),
}

/// The state of an instance while its volumes are copied.
#[derive(PartialEq, Eq, Debug)]
enum RunState {
    Stopped,
    Paused,
    Running { runner: PathBuf, hypervisor: String },
}

/// One backup run on this host.
pub struct Backup {
    pub volumes: VolumeDir,
    pub run_dir: RunDir,
    pub node: NodeName,
    /// The backup directory.
    pub to: PathBuf,
    pub keep: Option<NonZeroUsize>,
    pub next_within: Option<Duration>,
    pub progress: Progress,
    /// Set on SIGINT or SIGTERM. The backup's state in QEMU must be cleaned up before this process exits.
    pub cancelled: AtomicBool,
}

impl Backup {
    /// # Errors
    /// The backup failed or was interrupted.
    pub async fn run(self: &Arc<Self>, instance: &InstanceId) -> Result<PathBuf, VolumeBackupError> {
        let (host, of) = (Arc::clone(self), instance.clone());
        let mut copying = tokio::task::spawn_blocking(move || host.back_up(&of));
        let [mut interrupted, mut terminated] = [SignalKind::interrupt(), SignalKind::terminate()]
            .map(|kind| signal(kind).expect("SIGINT and SIGTERM can be handled"));
        let done = tokio::select! {
            done = &mut copying => done,
            _ = interrupted.recv() => self.cancel(copying).await,
            _ = terminated.recv() => self.cancel(copying).await,
        };
        done.expect("copying does not panic")
    }

    async fn cancel<T>(&self, copying: JoinHandle<T>) -> Result<T, JoinError> {
        self.cancelled.store(true, Ordering::Relaxed);
        copying.await
    }

    fn check_cancelled(&self) -> io::Result<()> {
        if self.cancelled.load(Ordering::Relaxed) { Err(io::Error::other("interrupted by a signal")) } else { Ok(()) }
    }

    /// Returns the directory of the new backup.
    fn back_up(&self, instance: &InstanceId) -> Result<PathBuf, VolumeBackupError> {
        let name = instance.to_string();
        let at = Timestamp(now());
        self.check_cancelled().map_err(VolumeBackupError::Cancelled)?;
        let due = self.next_within.map_or(Timestamp(0), |within| {
            Timestamp(at.0.saturating_add(u64::try_from(within.as_millis()).unwrap_or(u64::MAX)))
        });
        // Record the deadline first, so that an instance whose first backup fails is also reported.
        if due > Timestamp(0) {
            self.volumes.record_backup(&name, None, due).map_err(VolumeBackupError::Volumes)?;
        }
        let directory = self.volumes.path(&name);
        let _lock = lock(&directory)?;
        let images = self.volumes.images(&name).map_err(VolumeBackupError::Volumes)?.unwrap_or_default();
        let to = &self.to;
        self.check_free_space(instance)?;
        let backups = Backups::new(to, instance);
        let written = |source| VolumeBackupError::Write { path: to.clone(), source };
        let unfinished = backups.begin().map_err(written)?;
        self.copy(instance, &images, &unfinished)?;
        let made = unfinished.finish(at, instance, &self.node).map_err(written)?;
        self.volumes.record_backup(&name, Some(at), due).map_err(VolumeBackupError::Volumes)?;
        if let Some(keep) = self.keep {
            backups.prune(&self.node, keep.get()).map_err(written)?;
        }
        Ok(backups.path(&made))
    }

    fn check_free_space(&self, instance: &InstanceId) -> Result<(), VolumeBackupError> {
        let to = &self.to;
        if !to.is_dir() {
            return Err(VolumeBackupError::NoDirectory(to.clone()));
        }
        let stat = rustix::fs::statvfs(to)
            .map_err(|error| VolumeBackupError::Read { path: to.clone(), source: error.into() })?;
        let (needed, free) =
            (self.volumes.disk_usage(instance).unwrap_or_default(), stat.f_bavail.saturating_mul(stat.f_frsize));
        if needed > free {
            return Err(VolumeBackupError::NoSpace { path: to.clone(), needed: needed >> 20, free: free >> 20 });
        }
        Ok(())
    }

    fn copy(
        &self,
        instance: &InstanceId,
        images: &BTreeSet<String>,
        to: &PartialBackup<'_>,
    ) -> Result<(), VolumeBackupError> {
        let directory = self.volumes.path(&instance.to_string());
        let written = |source| VolumeBackupError::Write { path: self.to.clone(), source };
        let before = self.run_state(instance);
        let socket;
        let snapshot = match &before {
            RunState::Running { runner, hypervisor } if hypervisor == "qemu" => {
                socket = monitor_socket(runner).unwrap_or_else(|| format!("{instance}.sock"));
                Some(Snapshot::take(&directory, &socket).map_err(VolumeBackupError::Snapshot)?)
            }
            RunState::Running { hypervisor, .. } => {
                return Err(VolumeBackupError::Hypervisor {
                    instance: instance.clone(),
                    hypervisor: hypervisor.clone(),
                });
            }
            RunState::Stopped | RunState::Paused => None,
        };
        let mut unchanged = Vec::new();
        for image in images {
            let path = directory.join(image);
            let read = |source| VolumeBackupError::Read { path: path.clone(), source };
            let copied = to.create(image).map_err(written)?;
            let disk = snapshot
                .as_ref()
                .map(|snapshot| snapshot.open(image))
                .transpose()
                .map_err(VolumeBackupError::Snapshot)?;
            let done = if let Some(mut disk) = disk.flatten() {
                let bytes = disk.bytes;
                let piece = |at, piece: &mut [u8]| self.check_cancelled().and_then(|()| disk.read(at, piece));
                copy_chunks(bytes, piece, &copied, (self.progress)("copied", bytes))
            } else {
                // The image is not in use.
                let source = File::open(&path).map_err(read)?;
                let metadata = source.metadata().map_err(read)?;
                unchanged.push((path.clone(), metadata.modified().map_err(read)?));
                let piece =
                    |at, piece: &mut [u8]| self.check_cancelled().and_then(|()| source.read_exact_at(piece, at));
                copy_chunks(metadata.len(), piece, &copied, (self.progress)("copied", metadata.len()))
            };
            done.map_err(|error| match error {
                CopyError::Source(source) => read(source),
                CopyError::Copy(source) => written(source),
            })?;
        }
        let is_unchanged = |(path, at): &(PathBuf, SystemTime)| {
            fs::metadata(path).and_then(|file| file.modified()).is_ok_and(|now| now == *at)
        };
        if self.run_state(instance) == before && unchanged.iter().all(is_unchanged) {
            Ok(())
        } else {
            Err(VolumeBackupError::Changed)
        }
    }

    fn run_state(&self, instance: &InstanceId) -> RunState {
        if processes_of(instance).is_empty() {
            return RunState::Stopped;
        }
        if self.run_dir.vm_paused(instance).exists() {
            return RunState::Paused;
        }
        let installed = run_dir::read::<InstalledVm>(&self.run_dir.vm(instance)).ok().flatten();
        let runner = installed.map_or_else(PathBuf::new, |vm| PathBuf::from(vm.unit.runner.as_str()));
        let hypervisor = fs::read_to_string(runner.join("share/microvm/hypervisor")).unwrap_or_default();
        RunState::Running { runner, hypervisor: hypervisor.trim().to_owned() }
    }
}

/// Returns the name of the QMP socket in a runner's command line.
fn monitor_socket(runner: &Path) -> Option<String> {
    let script = fs::read_to_string(runner.join("bin/microvm-run")).ok()?;
    let (_, rest) = script.split_once("-qmp")?.1.split_once("unix:")?;
    rest.split([',', '\'', '"', ' ', '\n']).next().filter(|socket| !socket.contains('/')).map(str::to_owned)
}

/// Locks an instance against concurrent backups and restores until the returned file is closed.
pub(super) fn lock(directory: &Path) -> Result<File, VolumeBackupError> {
    let opened =
        File::open(directory).map_err(|source| VolumeBackupError::Read { path: directory.to_owned(), source })?;
    match opened.try_lock() {
        Ok(()) => Ok(opened),
        Err(TryLockError::WouldBlock) => Err(VolumeBackupError::Busy),
        Err(TryLockError::Error(source)) => Err(VolumeBackupError::Read { path: directory.to_owned(), source }),
    }
}
