//! Turns a disk or a directory into a new volume.
//!
//! The volume is built and verified in an unnamed file, which disappears with this process. One `linkat` then adds it
//! to the instance's directory, so a volume is either complete or absent.

pub mod adopt;
pub mod boot;
pub(super) mod directory;
mod disk;
mod error;
mod fields;
mod format;
mod image;
mod partitions;
mod program;
pub mod seed;
mod superblock;
pub(super) mod workspace;

use std::fs::{self, File};
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

use blixard_model::types::InstanceId;
use blixard_sys::durable;
use rustix::fs::FlockOperation;

use self::boot::BootLayout;
pub use self::disk::{BOOT_DISK, DiskSelection, FIRMWARE_VARIABLES};
pub use self::error::ImportSourceError;
use self::workspace::Workspace;
use crate::account::{AccountError, AccountIds};
use crate::run_dir::RunDir;
use crate::shell::word;
use crate::volumes::lock::VolumeLock;
use crate::volumes::progress::VolumeProgress;
use crate::volumes::staging::Staged;
use crate::volumes::{VolumeDir, VolumesError};

/// The longest file name on Linux.
const MAX_IMAGE_NAME_BYTES: usize = 255;

/// An error from an import. Nothing is left behind, unless the error says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("invalid image name {0:?}\nhint: use the name from the VM's declaration, with an extension such as .img")]
    Image(String),
    #[error(
        "cannot import a disk: {instance} has already run, or has volumes on {node}\n\
         hint: import disks before declaring the VM; to start over, remove the VM from the configuration, and move \
         vms/{instance}, which has all its volumes, out of the agent's data directory on {node}"
    )]
    Taken { instance: String, node: String },
    #[error("cannot import a disk while {0} is on a host\nhint: run `blixard vm stop {vm} --wait` first", vm = .0.vm)]
    Placed(InstanceId),
    #[error("{0} is a witness: it offers no CPUs, so no VM can run there\nhint: use a host that runs VMs")]
    Witness(String),
    #[error("cannot import a disk here: the volumes of {instance} belong on {node}\nhint: run the import on {node}")]
    Elsewhere { instance: InstanceId, node: String },
    #[error(
        "{} already exists\n\
         hint: an interrupted import leaves no partial volume; to add another volume, choose its name with --image; \
         to set this one aside, use --whole-disk with --replace",
        word(.0)
    )]
    Exists(PathBuf),
    #[error("cannot import {name}")]
    Source { name: String, source: ImportSourceError },
    #[error("cannot write {}\nhint: check free space, and that you are running as root", word(path))]
    Write { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Volumes(VolumesError),
    #[error(transparent)]
    Account(AccountError),
    #[error(
        "{} was imported, but this host's agent did not report it to the cluster within one minute\n\
         hint: see `journalctl -u blixard`, and declare the VM only after `blixard vm volumes` lists the volume",
        word(.0)
    )]
    NotReported(PathBuf),
}

/// What to import.
#[derive(Clone, Debug)]
pub struct ImportRequest {
    /// A file, block device, pipe or directory, or `-` for standard input.
    pub source: PathBuf,
    /// The volume's file name.
    pub image: String,
    /// Only for a disk.
    pub selection: DiskSelection,
    /// Only for a directory.
    pub size_mib: Option<u64>,
    /// Whether the volume may exist. [`PreparedImport::replace`] then completes the import.
    pub replaces: bool,
}

/// The contents of a new volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeContents {
    pub bytes: u64,
    /// The file system's type, if it is known.
    pub file_system: Option<String>,
    /// Only for a whole disk.
    pub layout: Option<BootLayout>,
    /// What was left out, or could not be checked.
    pub warnings: Vec<String>,
}

/// A verified volume that is not yet part of its instance. Dropping it deletes it.
#[derive(Debug)]
pub struct PreparedImport {
    pub contents: VolumeContents,
    pub target: PathBuf,
    file: File,
    volumes: VolumeDir,
    instance: InstanceId,
    owner: AccountIds,
    _lock: VolumeLock,
}

/// Locks the instance, and builds and verifies its new volume. [`PreparedImport::commit`] completes the import.
///
/// # Errors
/// `Image`, `Exists`, `Source`, `Volumes`.
pub fn prepare_import(
    volumes: &VolumeDir,
    instance: &InstanceId,
    owner: &AccountIds,
    request: &ImportRequest,
    progress: &VolumeProgress,
) -> Result<PreparedImport, ImportError> {
    let image = &request.image;
    let is_name = (1..=MAX_IMAGE_NAME_BYTES).contains(&image.len()) && !image.contains(char::is_control);
    // The options of a VM with a disk image can name only `.img` files, so it could not use any other whole disk.
    let is_declarable =
        request.selection != DiskSelection::WholeDisk || Path::new(image).extension() == Some("img".as_ref());
    if !is_name || !is_declarable || !VolumeDir::is_volume(image, u64::MAX) {
        return Err(ImportError::Image(image.clone()));
    }

    let lock = volumes.lock_instance(instance).map_err(ImportError::Volumes)?;
    let target = volumes.path(&instance.to_string()).join(image);
    if !request.replaces && target.symlink_metadata().is_ok() {
        return Err(ImportError::Exists(target));
    }

    volumes.create_area(instance, owner).map_err(ImportError::Volumes)?;
    let directory = volumes.work_area(instance);
    let workspace = Workspace::new(&directory, progress);
    let (file, contents) = workspace.unless_cancelled(build(&workspace, request)).map_err(|source| {
        let name = if is_stdin(&request.source) { "standard input".to_owned() } else { word(&request.source) };
        ImportError::Source { name, source }
    })?;
    if !VolumeDir::is_volume(image, contents.bytes) {
        return Err(ImportError::Image(image.clone()));
    }

    Ok(PreparedImport {
        contents,
        target,
        file,
        volumes: volumes.clone(),
        instance: instance.clone(),
        owner: owner.clone(),
        _lock: lock,
    })
}

impl PreparedImport {
    /// Puts the volume in the place of any earlier one of its name, which is set aside. Returns the directory of that.
    ///
    /// # Errors
    /// `Placed`, `Write`, `Volumes`. The volumes are then unchanged.
    pub fn replace(self, run_dir: &RunDir) -> Result<Option<PathBuf>, ImportError> {
        let Self { target, file, volumes, instance, owner, .. } = &self;
        let failed = |source| ImportError::Write { path: target.clone(), source };
        let staged = Staged::create(volumes, instance, owner).map_err(ImportError::Volumes)?;
        let image = target.file_name().expect("the target is a file");
        let path = staged.path().join(image);
        fchown(file, Some(owner.uid), Some(owner.gid)).and_then(|()| file.sync_all()).map_err(failed)?;
        seed::link(file, &path).map_err(failed)?;
        staged
            .carry_over()
            .and_then(|()| staged.seal(|note| note.retire(&image.to_string_lossy())))
            .map_err(ImportError::Volumes)?;
        // The agent writes the instance's file before a start, and the launcher waits for this lock.
        let _lock = volumes.lock(FlockOperation::LockExclusive).map_err(failed)?;
        if run_dir.vm(instance).exists() {
            return Err(ImportError::Placed(instance.clone()));
        }
        let replaced = volumes.replace_with_staged(instance).map_err(ImportError::Volumes)?;
        volumes.notify_agent();
        Ok(replaced.and_then(|replaced| replaced.previous))
    }

    /// Durably adds the volume to its instance, and notifies the agent.
    ///
    /// # Errors
    /// `Write`, after which the volume is absent.
    pub fn commit(self) -> Result<(), ImportError> {
        let Self { target, file, volumes, instance, owner, .. } = &self;
        let directory = target.parent().expect("the target is in the instance's directory");
        let link = || -> io::Result<()> {
            fchown(file, Some(owner.uid), Some(owner.gid))?;
            file.sync_all()?;
            volumes.create_directory(instance, owner).map_err(io::Error::other)?;
            seed::link(file, target)?;
            let synced = [directory, volumes.root()].into_iter().try_for_each(durable::sync_directory);
            synced.inspect_err(|_| drop(fs::remove_file(target)))
        };
        // The directory is removed only if it is empty.
        let linked = link().inspect_err(|_| drop(fs::remove_dir(directory)));
        volumes.notify_agent();
        linked.map_err(|source| ImportError::Write { path: target.clone(), source })
    }
}

fn build(workspace: &Workspace<'_>, request: &ImportRequest) -> Result<(File, VolumeContents), ImportSourceError> {
    let ImportRequest { source: path, selection, size_mib, .. } = request;
    let source = open(path).map_err(ImportSourceError::Read)?;
    let kind = source.metadata().map_err(ImportSourceError::Read)?.file_type();

    if kind.is_dir() {
        if *selection != DiskSelection::FileSystem {
            let option = if matches!(selection, DiskSelection::Partition(_)) { "--partition" } else { "--whole-disk" };
            return Err(ImportSourceError::Option { option, applies_to: "a disk" });
        }
        let file = workspace.create_file()?;
        let contents = directory::build(workspace, path, *size_mib, &file)?;
        return Ok((file, contents));
    }

    if size_mib.is_some() {
        return Err(ImportSourceError::Option { option: "--size", applies_to: "a directory" });
    }
    if kind.is_char_device() {
        let what = if source.is_terminal() { "a terminal" } else { "a character device" };
        return Err(ImportSourceError::Unsupported {
            what,
            hint: "specify a file, block device, pipe or directory".into(),
        });
    }

    let is_pipe = kind.is_fifo() || kind.is_socket();
    let rereadable_path = if is_pipe || is_stdin(path) { None } else { Some(path.as_path()) };
    disk::build(workspace, &source, is_pipe, rereadable_path, *selection)
}

fn open(path: &Path) -> io::Result<File> {
    if is_stdin(path) {
        // Standard input cannot be opened by name if it is a socket.
        return Ok(io::stdin().as_fd().try_clone_to_owned()?.into());
    }
    // Opening a FIFO would otherwise wait for its writer, and could not be cancelled.
    File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path)
}

fn is_stdin(path: &Path) -> bool {
    path == Path::new("-") || path == Path::new("/dev/stdin")
}

#[cfg(test)]
mod tests;
