//! The admission of a run on shared storage.

use blixard_model::unit::VmUnit;

use super::error::LauncherError;
use super::{env_var, file_error};
use crate::account::AccountIds;
use crate::fence::unsynced;
use crate::run_dir::RunDir;
use crate::runner::Runner;
use crate::shared_storage::start::GRANT_VARIABLE;
use crate::shared_storage::{SharedStorage, StorageError, claims, identity};

/// Returns what a VM uses of shared storage, if anything.
pub fn declared(unit: &VmUnit) -> Result<Option<SharedStorage>, LauncherError> {
    SharedStorage::of_runner(&Runner::of(&unit.runner))
        .map_err(|source| LauncherError::Start { name: unit.instance.to_string(), source: source.into() })
}

/// Checks the host and the mount, records the run as unsynced, and claims its images.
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
    let run = unsynced::add(run_dir, &unit.instance, unit.failover, storage).map_err(file_error(&unit.instance))?;
    as_user(&|| if is_incoming { claims::join(storage, &run) } else { claims::take(storage, &run) })
}
