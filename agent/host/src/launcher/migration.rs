//! The launcher's part in live migrations: it respects a hold, and starts the hypervisor that waits for a guest.

use std::fmt::Write as _;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use blixard_model::types::InstanceId;
use blixard_model::unit::{IncomingGuest, VmUnit};
use rustix::fs::{AtFlags, Gid, MemfdFlags, Mode, OFlags, Uid, chownat, memfd_create};

use super::error::{LauncherError, RefusedStart};
use super::file_error;
use crate::account::AccountIds;
use crate::files::fd_link;
use crate::migration::MigrationHold;
use crate::run_dir::{self, RunDir, RunRecord};
use crate::runner::Runner;
use crate::shell::quoted;
use crate::volumes::VolumeDir;

/// Returns the migration that a start is for. Any other start of an instance on hold is refused.
pub fn admit(run_dir: &RunDir, unit: &VmUnit) -> Result<Option<IncomingGuest>, LauncherError> {
    let id = &unit.instance;
    let Some(hold) = MigrationHold::read(run_dir, id).map_err(file_error(id))? else { return Ok(None) };
    let run = run_dir::read::<RunRecord>(&run_dir.vm_run(id).run()).map_err(file_error(id))?;
    // The agent writes a record without a process to pass on the restart count.
    let has_run = run.is_some_and(|run| run.generation == unit.generation && run.pid != 0);
    match hold {
        MigrationHold::Incoming(incoming) if !has_run => Ok(Some(incoming)),
        _ => Err(RefusedStart::Migrating { name: id.to_string() }.into()),
    }
}

/// The start of a hypervisor that waits for a guest.
pub struct Reception {
    incoming: IncomingGuest,
    /// The images of the standby copy, by name.
    images: Vec<(String, OwnedFd)>,
}

impl Reception {
    /// Opens the images of the copy, which only root can reach, and gives them to the VM user.
    pub fn open(incoming: IncomingGuest, id: &InstanceId, volumes: &VolumeDir, owner: &AccountIds) -> io::Result<Self> {
        if incoming.has_copy && !volumes.is_beside(id, &volumes.standby_images(id)) {
            return Err(io::Error::other(
                "its copy is not on the file system of its directory; move it once with --no-live",
            ));
        }
        let mut images = Vec::new();
        let entries = incoming.has_copy.then(|| fs::read_dir(volumes.standby_images(id))).transpose()?;
        for entry in entries.into_iter().flatten() {
            let entry = entry?;
            // This needs no permission, which root lacks after an earlier attempt.
            let file =
                rustix::fs::open(entry.path(), OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
            chownat(&file, "", Some(Uid::from_raw(owner.uid)), Some(Gid::from_raw(owner.gid)), AtFlags::EMPTY_PATH)?;
            images.push((entry.file_name().to_string_lossy().into_owned(), file));
        }
        Ok(Self { incoming, images })
    }

    /// Returns the command that starts the hypervisor. Runs as the VM user.
    ///
    /// A script may format or replace its images at each start. It finds an empty stand-in under each name, which is
    /// replaced with the copy only when QEMU is about to run.
    pub fn command(self, work_dir: &Path) -> io::Result<Command> {
        let mut prelude = String::new();
        for (name, image) in self.images {
            fd_link::create(&work_dir.join(&name), memfd_create("stand-in", MemfdFlags::CLOEXEC)?)?;
            let image = fd_link::inherit(image)?;
            let name = quoted(&format!("./{name}"));
            _ = writeln!(prelude, "ln -sfn {} {name} || exit", image.display());
        }
        let script = Runner::of(self.incoming.runner()).qemu_script();
        Ok(script.ok_or_else(|| io::Error::other("its runner does not execute QEMU"))?.incoming(&prelude))
    }
}
