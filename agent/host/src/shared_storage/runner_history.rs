//! The [`RunnerHistory`] of an instance on shared storage: `MOUNT/blixard/.runners/INSTANCE.json`.
//!
//! The agent never touches the storage. It leaves a [`ChosenRunner`] in the run directory, which the launcher applies
//! before a start, and the monitor while the guest runs. Both leave a copy of the history there for the agent.

use std::fs::DirBuilder;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use blixard_model::runner_history::{ChoiceNumber, DataPlace, MAX_EARLIER_RUNNERS, RunnerHistory};
use blixard_model::types::{InstanceId, StorePath};
use blixard_sys::durable::{self, NewFile};
use blixard_sys::if_exists;
use rustix::fs::OFlags;

use super::{ROOT, StorageError};
use crate::files::open_file;
use crate::run_dir::{ChosenRunner, RunDir};
use crate::runner::{Runner, data_directories};

/// It is outside the instance's directory, and so outside the view of its hypervisor.
const DIRECTORY: &str = ".runners";
/// Twice the size of a full history with the longest store paths.
const MAX_BYTES: u64 = 64 << 10;
/// The VM user can write the file, and a higher number could leave the cluster none to exceed it with.
const MAX_NUMBER: ChoiceNumber = ChoiceNumber(u64::MAX / 2);

/// Returns the runner that the agent has chosen for an instance on shared storage.
pub(crate) fn chosen(run_dir: &RunDir, instance: &InstanceId) -> Option<ChosenRunner> {
    run_dir.vm_chosen_runner(instance).read().ok()?.filter(|chosen| chosen.place == DataPlace::Shared)
}

/// Returns the chosen runner, unless the copy of the history shows that the storage has recorded or refused it.
pub(super) fn pending(run_dir: &RunDir, instance: &InstanceId) -> Option<ChosenRunner> {
    let chosen = chosen(run_dir, instance)?;
    let ChosenRunner { runner, choice, .. } = &chosen;
    let known = run_dir.vm_shared_history(instance).read().ok().flatten();
    let is_pending = known.is_none_or(|known| known.admits(runner, *choice) && known.after(runner, *choice) != known);
    is_pending.then_some(chosen)
}

/// Records `runner` if the history admits it, and returns the history as it is stored afterwards. Call it as the VM user.
///
/// Nothing is `chosen` below feature level 12, where no history is begun.
///
/// # Errors
/// `Access`, `DamagedHistory`. A failed write is an error only if the history names another runner, because a full
/// storage must not prevent the start of the one that the data has.
pub(crate) fn record(
    mount_point: &Path,
    instance: &InstanceId,
    runner: &StorePath,
    chosen: Option<&ChosenRunner>,
) -> Result<Option<RunnerHistory>, StorageError> {
    let path = path(mount_point, instance);
    let before = read(&path)?;
    match (&before, chosen) {
        (None, None) => return Ok(None),
        (Some(history), Some(chosen)) if needs_comparison(history, chosen) => return Ok(before),
        _ => {}
    }

    let choice = chosen.map_or_default(|chosen| chosen.choice);
    let after = RunnerHistory::following(before.as_ref(), runner, choice);
    if before.as_ref().is_some_and(|before| !before.admits(runner, choice) || *before == after) {
        return Ok(before);
    }
    match write(&path, &after) {
        Ok(()) => Ok(Some(after)),
        Err(_) if before.as_ref().is_none_or(|before| before.runner == *runner) => Ok(before),
        Err(cause) => Err(StorageError::Access { path, cause }),
    }
}

/// Returns whether the agent must decide again, now that it can see which data directories the runner would leave.
fn needs_comparison(history: &RunnerHistory, chosen: &ChosenRunner) -> bool {
    !chosen.is_compared
        && !chosen.choice.is_confirmed
        && history.runner != chosen.runner
        && !data_directories::unused(&Runner::of(&history.runner), &Runner::of(&chosen.runner)).is_empty()
}

fn path(mount_point: &Path, instance: &InstanceId) -> PathBuf {
    mount_point.join(ROOT).join(DIRECTORY).join(format!("{instance}.json"))
}

fn read(path: &Path) -> Result<Option<RunnerHistory>, StorageError> {
    let failed = |cause| StorageError::Access { path: path.to_owned(), cause };
    let Some(file) = if_exists(open_file(path, OFlags::RDONLY)).map_err(failed)? else { return Ok(None) };
    let mut bytes = Vec::new();
    file.take(MAX_BYTES).read_to_end(&mut bytes).map_err(failed)?;

    match serde_json::from_slice::<RunnerHistory>(&bytes) {
        Ok(history) if history.choice.number <= MAX_NUMBER && history.earlier.len() <= MAX_EARLIER_RUNNERS => {
            Ok(Some(history))
        }
        _ => Err(StorageError::DamagedHistory(path.to_owned())),
    }
}

fn write(path: &Path, history: &RunnerHistory) -> io::Result<()> {
    let directory = path.parent().expect("the path is below the mount point");
    match DirBuilder::new().mode(0o700).create(directory) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        created => created.and_then(|()| durable::sync_parent(directory))?,
    }

    // Both hosts of a live migration may be writing, so each has a temporary file of its own.
    let new = NewFile::beside(path)?;
    new.file().write_all(&serde_json::to_vec(history)?)?;
    new.replace(path)
}

#[cfg(test)]
mod tests;
