//! The admission of a run on shared storage.

use std::path::Path;

use blixard_core::unit::VmUnit;

use super::account::AccountIds;
use super::error::LauncherError;
use super::{env_var, file_error};
use crate::run_dir::RunDir;
use crate::shared_storage::start::GRANT_VARIABLE;
use crate::shared_storage::{SharedStorage, unsynced};

/// Checks the host and the mount, and records the run as unsynced. Returns `None` if the VM uses no shared storage.
///
/// The record comes last, because only a usable mount can be synced: a start without one must leave the instance free
/// to go elsewhere.
pub fn admit(run_dir: &RunDir, unit: &VmUnit, ids: &AccountIds) -> Result<Option<SharedStorage>, LauncherError> {
    let name = || unit.instance.to_string();
    let failed = |source| LauncherError::Storage { name: name(), source };
    let Some(storage) = SharedStorage::of_runner(Path::new(unit.runner.as_str())).map_err(failed)? else {
        return Ok(None);
    };
    storage.check_host(run_dir, env_var(GRANT_VARIABLE).as_deref(), unit.failover).map_err(failed)?;
    let checked = ids.with_user(|| storage.check_mount());
    checked.map_err(|source| LauncherError::Account { name: name(), source })?.map_err(failed)?;
    unsynced::add(run_dir, &unit.instance, unit.failover, &storage).map_err(file_error(&unit.instance))?;
    Ok(Some(storage))
}
