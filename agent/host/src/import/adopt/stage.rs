//! Copies a stopped VM's images and shares into a staging directory, which then becomes its volume directory.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use blixard_model::types::InstanceId;

use super::AdoptError;
use super::source::AdoptionSource;
use crate::account::AccountIds;
use crate::import::workspace::Workspace;
use crate::import::{ImportSourceError, directory};
use crate::shell::word;
use crate::volumes::VolumeDir;
use crate::volumes::copy::FileDisk;
use crate::volumes::lock::VolumeLock;
use crate::volumes::note::Note;
use crate::volumes::progress::VolumeProgress;
use crate::volumes::staging::Staged;

/// An adoption that has locked its instance. Dropping it removes whatever it has staged.
#[derive(Debug)]
pub struct Adoption {
    volumes: VolumeDir,
    instance: InstanceId,
    staged: Staged,
    /// Declared last, so that it outlives the removal of the staging directory.
    _lock: VolumeLock,
}

impl Adoption {
    /// Locks the instance and checks that there is room for `source`. The VM may still be running.
    ///
    /// # Errors
    /// `Volumes`, `Copy`.
    pub fn begin(
        volumes: &VolumeDir,
        instance: &InstanceId,
        owner: &AccountIds,
        source: &AdoptionSource,
        progress: &VolumeProgress,
    ) -> Result<Self, AdoptError> {
        let lock = volumes.lock_instance(instance).map_err(AdoptError::Volumes)?;
        // This also frees the space of an adoption that was killed.
        let staged = Staged::create(volumes, instance, owner).map_err(AdoptError::Volumes)?;
        let directory = volumes.work_area(instance);
        let workspace = Workspace::new(&directory, progress);
        let mut share_bytes = 0;
        for share in source.converted_shares() {
            share_bytes += directory::needed_bytes(&workspace, &share.path).map_err(failed(&share.path))?;
        }
        let files = source.images.values().map(|image| open(&image.path).map_err(failed(&image.path)));
        let files = files.collect::<Result<Vec<_>, _>>()?;
        let disks = files.iter().zip(source.images.values());
        let disks: Vec<_> = disks.map(|(file, image)| FileDisk { file, from: 0, bytes: image.bytes }).collect();
        let room = workspace.ensure_room_for(&disks, share_bytes);
        workspace.unless_cancelled(room).map_err(failed(&source.directory))?;
        Ok(Self { volumes: volumes.clone(), instance: instance.clone(), staged, _lock: lock })
    }

    /// Copies and verifies the images and the converted shares of the stopped VM, and records the shares' sizes in
    /// `source`. Returns warnings about the shares.
    ///
    /// # Errors
    /// `Volumes`, `Copy`.
    pub fn copy(&self, source: &mut AdoptionSource, progress: &VolumeProgress) -> Result<Vec<String>, AdoptError> {
        let directory = self.volumes.work_area(&self.instance);
        let workspace = Workspace::new(&directory, progress);
        let mut warnings = Vec::new();
        for (name, image) in &source.images {
            let target = self.staged.create_image(name).map_err(AdoptError::Volumes)?;
            let copied = open(&image.path).and_then(|file| {
                workspace.copy_disk(FileDisk::whole(&file).map_err(ImportSourceError::Read)?, &target)
            });
            copied.map_err(failed(&image.path))?;
        }
        for share in source.shares.iter_mut().filter(|share| share.is_converted) {
            let target = self.staged.create_image(&share.image).map_err(AdoptError::Volumes)?;
            let built = directory::build(&workspace, &share.path, None, &target);
            let contents = workspace.unless_cancelled(built).map_err(failed(&share.path))?;
            share.size_mib = Some(contents.bytes >> 20);
            warnings.extend(contents.warnings);
        }
        workspace.unless_cancelled(Ok(warnings)).map_err(failed(&source.directory))
    }

    /// Makes the copies the instance's volumes, and notifies the agent. Returns the directory to which any earlier
    /// volumes were moved.
    ///
    /// # Errors
    /// `Volumes`.
    pub fn commit(self) -> Result<Option<PathBuf>, AdoptError> {
        self.staged.seal(|note| *note = Note::default()).map_err(AdoptError::Volumes)?;
        let replaced = self.volumes.replace_with_staged(&self.instance);
        self.volumes.notify_agent();
        replaced.map_err(AdoptError::Volumes)?.map(|replaced| replaced.previous).ok_or(AdoptError::StagingLost)
    }
}

/// Opens an image by its canonical path, which was checked when the VM's directory was read.
fn open(path: &Path) -> Result<File, ImportSourceError> {
    File::options()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
        .open(path)
        .map_err(ImportSourceError::Read)
}

fn failed(path: &Path) -> impl Fn(ImportSourceError) -> AdoptError {
    move |source| AdoptError::Copy { name: word(path), source }
}
