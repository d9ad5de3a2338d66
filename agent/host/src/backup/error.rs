//! The errors of backups, snapshots and restores.

use std::io;
use std::path::PathBuf;

use blixard_model::types::{InstanceId, NodeName};

use super::capture::qemu_snapshot::QemuSnapshotError;
use super::catalog::ChoiceError;
use super::restore_points::MissingPoint;
use super::targets::restic::error::ResticError;
use crate::account::AccountError;
use crate::files::space::SpaceError;
use crate::volumes::VolumesError;
use crate::volumes::copy::ImageCopyError;
use crate::volumes::mounts::MountError;
use crate::volumes::progress::Cancelled;

/// The way to a restic repository that works again.
///
/// The wording is a stored format: nothing else in the record of a failed prune shows that it has found damage.
pub const REPAIR_HINT: &str = "run `restic-blixard check --read-data`, any `restic-blixard repair` commands that it names, \
                               and `restic-blixard repair index`; then run `blixard volume backup --target restic` and \
                               `blixard volume verify --target restic`";

/// Why an operation failed. The volumes and all earlier backups are unchanged, unless the error says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum OperationError {
    #[error("directory {} does not exist\nhint: check that its disk is mounted", .0.display())]
    NoDirectory(PathBuf),
    #[error("{} has no volumes to copy\nhint: `blixard status` reports volumes that are missing or truncated", .0.display())]
    NoVolumes(PathBuf),
    #[error("another backup is being written to {}\nhint: try again later", .0.display())]
    TargetBusy(PathBuf),
    #[error("{0} is being restored, or read by a test copy\nhint: the next backup removes it")]
    BeingRestored(String),
    #[error(
        "{} has no room for the rest of the data\nhint: free some space there, and run the command again",
        .0.display()
    )]
    TargetFull(PathBuf),
    #[error(
        "{} has run out of inodes; an incremental backup needs one for each 2 MiB in which it stores a change\nhint: delete files \
         there, or use a file system with more inodes; `df -i` shows them",
        .0.display()
    )]
    NoInodes(PathBuf),
    #[error(
        "{0} has made later backups of these volumes, and the cluster does not confirm that they are still in use here\n\
         hint: see `blixard status` and `blixard volume ls`"
    )]
    Superseded(NodeName),
    #[error("the VM was started or its volumes were modified during the copy\nhint: run the command again")]
    Changed,
    #[error("cannot {action} the VM: {reason}")]
    Guest { action: &'static str, reason: String },
    #[error("{instance} is {state}\nhint: stop the VM first with `blixard vm stop {vm}`, or add --restart", vm = .instance.vm)]
    Running { instance: InstanceId, state: String },
    #[error("{} is a link to a file that the VM user cannot read\nhint: remove the link, or chown its target", .0.display())]
    ForeignLink(PathBuf),
    #[error(
        "the volume {} has been replaced by a link that leads to no image\nhint: remove the link, and put the volume back \
         or restore it",
        .0.display()
    )]
    ReplacedByLink(PathBuf),
    #[error(transparent)]
    Link(#[from] crate::confinement::links::LinkError),
    #[error(
        "{name} is damaged: {reason}\nhint: select an older one; if all are damaged, see \
         docs/manual/backups.md#salvage-a-damaged-backup"
    )]
    Damaged { name: String, reason: String },
    #[error("{name} reuses damaged data of the repository: {reason}\nhint: {REPAIR_HINT}")]
    SharesDamage { name: String, reason: String },
    #[error(
        "{name} is damaged: {reason}\nhint: check that storage, and make a new backup, which reuses no damaged data"
    )]
    DamagedPiece { name: String, reason: String },
    #[error(
        "invalid snapshot name {0:?}\nhint: use at most 64 letters, digits, dots, dashes and underscores, starting with \
         a letter or digit"
    )]
    InvalidName(String),
    #[error(
        "snapshot {0} already exists\nhint: choose another name, or delete it with `blixard volume delete-snapshot`"
    )]
    NameTaken(String),
    #[error("the instance already has {0} snapshots\nhint: delete some with `blixard volume delete-snapshot`")]
    TooManySnapshots(usize),
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot write to {}", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error("cannot copy {image}")]
    Copy { image: String, source: ImageCopyError },
    #[error(transparent)]
    Account(#[from] AccountError),
    #[error(transparent)]
    Cancelled(#[from] Cancelled),
    #[error(transparent)]
    Choice(#[from] ChoiceError),
    #[error(transparent)]
    MissingPoint(#[from] MissingPoint),
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error(transparent)]
    Restic(#[from] ResticError),
    #[error(transparent)]
    Snapshot(#[from] QemuSnapshotError),
    #[error(transparent)]
    Space(#[from] SpaceError),
    #[error(transparent)]
    Volumes(#[from] VolumesError),
}

impl OperationError {
    /// Returns what the operation has to wait for, if it has failed only because of another one.
    pub fn obstacle(&self) -> Option<String> {
        match self {
            Self::Restic(ResticError::Locked { holder, .. }) => Some(format!("the restic lock of {holder}")),
            Self::TargetBusy(path) => Some(format!("another backup to {}", path.display())),
            Self::Volumes(VolumesError::Busy { instance }) => Some(format!("another operation on {instance}")),
            _ => None,
        }
    }

    /// Returns whether the target's file system is too full.
    pub fn lacks_room(&self) -> bool {
        matches!(self, Self::TargetFull(_) | Self::NoInodes(_) | Self::Space(SpaceError::Insufficient { .. }))
    }

    /// Returns whether the backup directory or the repository does not exist.
    pub fn is_missing_target(&self) -> bool {
        matches!(self, Self::NoDirectory(_) | Self::Restic(ResticError::Missing { .. }))
    }

    pub(crate) fn reading(path: impl Into<PathBuf>) -> impl Fn(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Read { path: path.clone(), source }
    }

    pub(crate) fn writing(path: impl Into<PathBuf>) -> impl Fn(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Write { path: path.clone(), source }
    }

    /// Returns the error for a damaged image of `backup`. The `reason` continues a sentence about the image.
    pub(crate) fn damaged_image(backup: &str, image: &str, reason: &str) -> Self {
        Self::Damaged { name: backup.to_owned(), reason: format!("{} {reason}", image.escape_debug()) }
    }

    pub fn copying(image: &str) -> impl Fn(ImageCopyError) -> Self {
        move |source| match source {
            ImageCopyError::Cancelled(cancelled) => Self::Cancelled(cancelled),
            source => Self::Copy { image: image.to_owned(), source },
        }
    }
}
