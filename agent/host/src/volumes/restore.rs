//! Restores the volumes of a stopped instance from a backup.

use std::path::{Path, PathBuf};
use std::{fs, io};

use blixard_core::types::InstanceId;

use super::backup::{VolumeBackupError, lock};
use super::backup_store::{BackupMetadata, Backups};
use super::copy::Progress;
use super::staging::{StagingError, stage_images};
use super::{VolumeDir, VolumesError};
use crate::run_dir::Account;

/// An error from a restore. The current volumes are unchanged, unless the error says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("{from} has no backup of {name}{}", list(.known))]
    NoBackup { from: PathBuf, name: String, known: Vec<String> },
    #[error("backups from several hosts exist; the latest from each host: {last}\nhint: select a backup with --at")]
    Ambiguous { last: String },
    #[error("{instance} is {state}\nhint: stop the VM first with `blixard vm stop {vm}`", vm = .instance.vm)]
    Running { instance: InstanceId, state: String },
    #[error("cannot read the backup in {path}\nhint: check that you are running as root")]
    Read { path: PathBuf, source: io::Error },
    #[error("the backup in {path} is corrupt: {image} has {bytes} bytes, expected {noted}")]
    Size { path: PathBuf, image: String, bytes: u64, noted: u64 },
    #[error("the backup in {path} lists {image:?}, which is not a valid volume name")]
    Image { path: PathBuf, image: String },
    #[error(transparent)]
    Busy(VolumeBackupError),
    #[error(transparent)]
    Staging(StagingError),
    #[error(transparent)]
    Volumes(VolumesError),
    #[error(
        "the volumes of {instance} were restored, but this host's agent did not report them to the cluster within \
         one minute\n\
         hint: see `journalctl -u blixard`, and start the VM only after `blixard vm volumes` lists the volumes"
    )]
    NotReported { instance: InstanceId },
}

/// # Errors
/// No backup matches, the choice is ambiguous, or the directory cannot be read.
pub fn choose(
    backups: &Backups,
    from: &Path,
    instance: &InstanceId,
    at: Option<&String>,
) -> Result<String, RestoreError> {
    let by_node = backups.by_node().map_err(|source| RestoreError::Read { path: from.to_owned(), source })?;
    // The newest backup may contain the empty volumes with which the instance started on another host.
    if at.is_none() && by_node.len() > 1 {
        let last = by_node.iter().filter_map(|(node, names)| Some(format!("{} ({node})", names.last()?)));
        return Err(RestoreError::Ambiguous { last: last.collect::<Vec<_>>().join(", ") });
    }
    let known: Vec<_> = by_node.into_values().flatten().collect();
    let chosen = at.map_or(known.last(), |at| known.iter().find(|name| *name == at)).cloned();
    chosen.ok_or_else(|| RestoreError::NoBackup {
        from: from.to_owned(),
        name: at.map_or(instance.to_string(), |at| format!("{instance} at {at}")),
        known,
    })
}

fn list(known: &[String]) -> String {
    if known.is_empty() { String::new() } else { format!("; available backups: {}", known.join(", ")) }
}

/// The restore of one instance's volumes.
pub struct Restore<'a> {
    pub volumes: VolumeDir,
    pub owner: Account,
    pub progress: Progress,
    pub instance: &'a InstanceId,
}

impl Restore<'_> {
    /// Copies a backup into a staging directory, and returns that directory.
    ///
    /// # Errors
    /// The backup is unreadable or incomplete, the volumes are locked, or the copy fails.
    pub fn stage(&self, backups: &Backups, backup: &str) -> Result<PathBuf, RestoreError> {
        let from = backups.path(backup);
        let unread = |source| RestoreError::Read { path: from.clone(), source };
        let BackupMetadata { images, .. } = backups.metadata(backup).map_err(unread)?;
        let present = self.volumes.path(&self.instance.to_string());
        let _lock = present.exists().then(|| lock(&present)).transpose().map_err(RestoreError::Busy)?;
        for (image, noted) in &images {
            if !VolumeDir::is_volume(image, *noted) {
                return Err(RestoreError::Image { path: from, image: image.clone() });
            }
            let bytes = fs::metadata(from.join(image)).map_err(unread)?.len();
            if bytes != *noted {
                return Err(RestoreError::Size { path: from, image: image.clone(), bytes, noted: *noted });
            }
        }
        stage_images(&self.volumes, &self.owner, self.instance, &from, images.keys(), self.progress)
            .map_err(RestoreError::Staging)
    }
}
