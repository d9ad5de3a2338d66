//! The admission of a run on shared storage.

use blixard_model::unit::VmUnit;

use super::error::{LauncherError, RefusedStart};
use super::{env_var, file_error};
use crate::account::AccountIds;
use crate::fence::unsynced;
use crate::run_dir::RunDir;
use crate::runner::Runner;
use crate::shared_storage::start::GRANT_VARIABLE;
use crate::shared_storage::{SharedStorage, StorageError, claims, identity, runner_history};

/// Returns what a VM uses of shared storage, if anything.
pub fn declared(unit: &VmUnit) -> Result<Option<SharedStorage>, LauncherError> {
    SharedStorage::of_runner(&Runner::of(&unit.runner))
        .map_err(|source| LauncherError::Start { name: unit.instance.to_string(), source: source.into() })
}

/// Checks the host, the mount and the runner, records the run as unsynced, and claims its images.
///
/// The record follows the checks, because only a usable mount can be synced: a start without one must leave the
/// instance free to go elsewhere. The claims follow the record, through which they are released.
pub fn admit(
    run_dir: &RunDir,
    unit: &VmUnit,
    storage: &SharedStorage,
    ids: &AccountIds,
    is_incoming: bool,
) -> Result<(), LauncherError> {
    let name = || unit.instance.to_string();
    let failed = |source: StorageError| LauncherError::Start { name: name(), source: source.into() };
    let as_user = |action: &dyn Fn() -> Result<(), StorageError>| {
        ids.with_user(action).map_err(|source| LauncherError::Account { name: name(), source })?.map_err(failed)
    };
    storage.check_host(run_dir, env_var(GRANT_VARIABLE).as_deref(), unit.failover).map_err(failed)?;
    as_user(&|| storage.check_mount())?;
    if let Some(expected) = identity::expected(run_dir, &storage.mount_point).map_err(file_error(&unit.instance))? {
        as_user(&|| identity::check(&storage.mount_point, expected))?;
    }

    // A guest that arrives has been admitted on its source.
    if !record_runner(run_dir, unit, storage, ids)? && !is_incoming {
        return Err(RefusedStart::EarlierRunner { name: name() }.into());
    }
    let run = unsynced::add(run_dir, &unit.instance, unit.failover, storage).map_err(file_error(&unit.instance))?;
    as_user(&|| if is_incoming { claims::join(storage, &run) } else { claims::take(storage, &run) })
}

/// Records the runner on the storage, and returns whether its history has admitted it. Either way, the agent gets a
/// copy of the history, from which it explains a refusal.
fn record_runner(
    run_dir: &RunDir,
    unit: &VmUnit,
    storage: &SharedStorage,
    ids: &AccountIds,
) -> Result<bool, LauncherError> {
    let VmUnit { instance, runner, .. } = unit;
    let chosen = runner_history::chosen(run_dir, instance).filter(|chosen| chosen.runner == *runner);
    let history = ids
        .with_user(|| runner_history::record(&storage.mount_point, instance, runner, chosen.as_ref()))
        .map_err(|source| LauncherError::Account { name: instance.to_string(), source })?
        .map_err(|source| LauncherError::Start { name: instance.to_string(), source: source.into() })?;

    run_dir.vm_shared_history(instance).set(history.as_ref()).map_err(file_error(instance))?;
    Ok(history.is_none_or(|history| history.runner == *runner))
}
