//! Instances whose directory is a file system of its own: a mount, a ZFS dataset or a Btrfs subvolume.
//!
//! Such a directory cannot be renamed, and no file can be renamed or linked into it. So whatever may become the instance's
//! volumes, or has been, is kept in an area inside it, and its files are exchanged one by one.
//!
//! ```text
//!   vms/db-0/                       owned by root and sticky, so that the VM user cannot replace the area
//!            data.img
//!            .blixard/              the area, with the same names as in vms/
//!                     .standby/db-0/, .gathered-db-0/, db-0.given-up-1/
//!                     .next/        staged files that wait until the current ones have left
//!                     .leaving/     the current files, on their way to a set-aside directory
//!                     .arriving/    staged files on their way in
//! ```
//!
//! The last three exist only during a switch, which the next process completes after a crash. Subdirectories stay.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown, fchown, lchown,
};
use std::path::{Path, PathBuf};

use blixard_model::types::InstanceId;
use blixard_sys::{durable, ignore_missing};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use rustix::process::geteuid;

use super::copy::{FileDisk, copy, disable_copy_on_write, reflink, verify_copy};
use super::note::Notes;
use super::progress::VolumeProgress;
use super::staging::STAGED_PREFIX;
use super::{VolumeDir, VolumesError};
use crate::account::AccountIds;
use crate::files::pinned::Pinned;

const AREA: &str = ".blixard";
const NEXT: &str = ".next";
const LEAVING: &str = ".leaving";
const ARRIVING: &str = ".arriving";
const STICKY: u32 = 0o1000;

/// Returns whether a subdirectory of this name belongs to the host, and so holds no data of the guest.
pub fn is_reserved(name: &str) -> bool {
    [AREA, ".zfs", "lost+found"].contains(&name)
}

impl VolumeDir {
    /// Returns the area in an instance's directory, if there is one that only this process's user can have made.
    pub(super) fn area(&self, instance: &str) -> Option<PathBuf> {
        let directory = self.0.join(instance);
        let own = |path: &Path| {
            fs::symlink_metadata(path).ok().filter(|found| found.is_dir() && found.uid() == geteuid().as_raw())
        };
        let is_protected = own(&directory)?.mode() & STICKY != 0;
        Some(directory.join(AREA)).filter(|area| is_protected && own(area).is_some())
    }

    /// Returns the path of something of an instance that is kept in its area, unless it is older than the area.
    pub(super) fn locate(&self, instance: &str, relative: &str) -> PathBuf {
        let outside = self.0.join(relative);
        match self.area(instance) {
            Some(area) if outside.symlink_metadata().is_err() => area.join(relative),
            _ => outside,
        }
    }

    /// Returns whether files at `path` can be linked or renamed into an instance's directory.
    pub fn is_beside(&self, instance: &InstanceId, path: &Path) -> bool {
        let name = instance.to_string();
        match self.area(&name) {
            Some(area) => path.starts_with(area),
            None => !self.is_dedicated(&name),
        }
    }

    /// Returns a directory that only root can change, on the file system of an instance's volumes.
    pub fn work_area(&self, instance: &InstanceId) -> PathBuf {
        self.area(&instance.to_string()).unwrap_or_else(|| self.0.clone())
    }

    fn is_dedicated(&self, instance: &str) -> bool {
        let Ok(own) = statx(CWD, self.0.join(instance), AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty()) else {
            return false;
        };
        let device = rustix::fs::makedev(own.stx_dev_major, own.stx_dev_minor);
        // A bind mount has the same device, and a subvolume is no mount.
        own.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)
            || fs::metadata(&self.0).is_ok_and(|parent| parent.dev() != device)
    }

    /// Gives an instance's directory an area if it needs one. Returns whether it has one. Requires `CAP_CHOWN`.
    ///
    /// # Errors
    /// `Stage`.
    pub fn create_area(&self, instance: &InstanceId, owner: &AccountIds) -> Result<bool, VolumesError> {
        let name = instance.to_string();
        let directory = self.path(&name);
        if self.area(&name).is_none() && !self.is_dedicated(&name) {
            return Ok(false);
        }
        let create = || -> io::Result<()> {
            let found = fs::metadata(&directory)?;
            if self.area(&name).is_some() && found.gid() == owner.gid {
                return Ok(());
            }
            chown(&directory, Some(geteuid().as_raw()), Some(owner.gid))?;
            fs::set_permissions(&directory, Permissions::from_mode(STICKY | 0o770))?;
            DirBuilder::new().recursive(true).mode(0o700).create(directory.join(AREA))?;
            self.area(&name).ok_or_else(|| io::Error::other("it is not a directory that belongs to root"))?;
            durable::sync_directory(&directory)
        };
        create().map(|()| true).map_err(|source| VolumesError::Stage { path: directory.join(AREA), source })
    }

    /// Creates an instance's directory if it is missing, and lets the VM user write to it.
    ///
    /// # Errors
    /// `Stage`.
    pub fn create_directory(&self, instance: &InstanceId, owner: &AccountIds) -> Result<(), VolumesError> {
        let path = self.path(&instance.to_string());
        if self.create_area(instance, owner)? {
            return Ok(());
        }
        owner.make_dir(&path).map_err(|source| VolumesError::Stage { path, source })
    }

    /// Completes a switch of the files in the directory `name` that a crash has interrupted.
    pub(super) fn resume_switch(&self, name: &str) -> Result<(), VolumesError> {
        let is_unfinished = |area: &PathBuf| [NEXT, LEAVING, ARRIVING].iter().any(|step| area.join(step).exists());
        match self.area(name).filter(is_unfinished) {
            Some(area) => self.finish_switch(&self.lock_notes()?, name, &area).map(drop),
            None => Ok(()),
        }
    }

    /// Moves an instance's files to a new set-aside directory, and the files in `staged` to their place. Returns the name
    /// of that directory, unless there were no files.
    pub(super) fn switch_files(
        &self,
        notes: &Notes<'_>,
        name: &str,
        area: &Path,
        staged: Option<&Path>,
    ) -> Result<Option<String>, VolumesError> {
        let begun = match staged {
            Some(staged) => fs::rename(staged, area.join(NEXT)),
            None => DirBuilder::new().recursive(true).mode(0o700).create(area.join(LEAVING)),
        };
        begun.map_err(|source| VolumesError::Stage { path: area.to_owned(), source })?;
        self.finish_switch(notes, name, area)
    }

    /// Performs the steps of a switch that remain. Returns the name of the set-aside directory, if it has created one.
    fn finish_switch(&self, notes: &Notes<'_>, name: &str, area: &Path) -> Result<Option<String>, VolumesError> {
        let failed = |source| VolumesError::Switch { path: self.path(name), source };
        durable::sync_directory(area).map_err(failed)?;

        let mut aside = None;
        if area.join(NEXT).exists() || area.join(LEAVING).exists() {
            aside = self.move_current_files_out(notes, name, area).map_err(failed)?;
        }
        if area.join(ARRIVING).exists() {
            self.move_staged_files_in(notes, name, area).map_err(failed)?;
        }
        Ok(aside)
    }

    /// Sets an instance's files aside with their note, and then marks any staged files as arriving. Returns the name of
    /// the set-aside directory, unless there were no files.
    fn move_current_files_out(&self, notes: &Notes<'_>, name: &str, area: &Path) -> io::Result<Option<String>> {
        let leaving = area.join(LEAVING);
        DirBuilder::new().recursive(true).mode(0o700).create(&leaving)?;
        move_files(&self.path(name), &leaving)?;

        // Only an empty directory can be removed, so a failure means that there are files to set aside.
        let free_name = self.next_aside_name(name);
        let mut aside = None;
        if fs::remove_dir(&leaving).is_err() {
            ignore_missing(fs::rename(self.note_path(name), self.note_path(&free_name)))?;
            fs::rename(&leaving, area.join(&free_name))?;
            aside = Some(free_name);
        }
        ignore_missing(fs::remove_file(self.note_path(name)))?;

        ignore_missing(fs::rename(area.join(NEXT), area.join(ARRIVING)))?;
        notes.sync()?;
        durable::sync_directory(area)?;
        Ok(aside)
    }

    /// Makes the arriving files and their note those of the instance.
    fn move_staged_files_in(&self, notes: &Notes<'_>, name: &str, area: &Path) -> io::Result<()> {
        let arriving = area.join(ARRIVING);
        move_files(&arriving, &self.path(name))?;
        ignore_missing(fs::rename(self.note_path(&format!("{STAGED_PREFIX}{name}")), self.note_path(name)))?;
        notes.sync()?;

        fs::remove_dir(&arriving)?;
        durable::sync_directory(area)
    }
}

/// Durably moves everything except subdirectories.
fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()? {
        if !entry.file_type()?.is_dir() {
            fs::rename(entry.path(), to.join(entry.file_name()))?;
        }
    }
    durable::sync_directory(to)?;
    durable::sync_directory(from)
}

/// Makes a hard link to a file or symlink, or a verified copy if `to` is on another file system.
pub(super) fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    match fs::hard_link(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {}
        linked => return linked,
    }
    let pinned = Pinned::open(from)?;
    if !pinned.metadata.is_file() {
        // A link of root is trusted, so that of a hypervisor must keep its owner.
        std::os::unix::fs::symlink(pinned.link_target()?, to)?;
        return lchown(to, Some(pinned.metadata.uid()), Some(pinned.metadata.gid()));
    }
    let source = File::open(pinned.path())?;
    let target = File::options().read(true).write(true).create_new(true).mode(0o600).open(to)?;
    fchown(&target, Some(pinned.metadata.uid()), Some(pinned.metadata.gid()))?;
    if reflink(&source, &target) {
        return target.sync_all();
    }
    disable_copy_on_write(&target);
    let progress = VolumeProgress::default();
    let checksum = copy(&mut FileDisk::whole(&source)?, &target, &progress).map_err(io::Error::other)?;
    verify_copy(&target, &checksum, &progress).map_err(io::Error::other)
}
