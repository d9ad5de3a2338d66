//! Settings for volume backups.

use std::collections::BTreeMap;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::time::Duration;

use blixard_host::backup::targets::restic::settings::ResticSettings;
use blixard_host::volumes::backup_history::{BackupSchedule, TargetKind};
use blixard_model::types::VmName;
use serde::Deserialize;

use super::absolute_if_any;

/// The targets to which this host backs up its volumes.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Backups {
    #[serde(deserialize_with = "absolute_if_any")]
    pub directory: Option<PathBuf>,
    /// Whether backups in `directory` share their unchanged data. By default they do, once the cluster can compress them.
    pub incremental: Option<bool>,
    /// A path at which a file system must be mounted before anything is written to a target below it.
    #[serde(deserialize_with = "absolute_if_any")]
    pub mount_point: Option<PathBuf>,
    pub restic: Option<ResticSettings>,
    /// The number of backups to keep of each instance, in each target.
    pub keep: NonZeroUsize,
    next_within_hours: NonZeroU32,
    exclude: BTreeMap<VmName, Vec<String>>,
}

impl Default for Backups {
    fn default() -> Self {
        let (keep, next_within_hours) = const { (NonZeroUsize::new(7).unwrap(), NonZeroU32::new(48).unwrap()) };
        Self {
            directory: None,
            incremental: None,
            mount_point: None,
            restic: None,
            keep,
            next_within_hours,
            exclude: BTreeMap::new(),
        }
    }
}

impl Backups {
    /// Returns the images that the backups of a VM leave out.
    pub fn excluded(&self, vm: &VmName) -> &[String] {
        self.exclude.get(vm).map_or(&[], Vec::as_slice)
    }

    pub fn schedule(&self) -> BackupSchedule {
        let directory = self.directory.as_ref().map(|_| TargetKind::Directory);
        let restic = self.restic.as_ref().map(|_| TargetKind::Restic);
        let interval = Duration::from_secs(3600 * u64::from(self.next_within_hours.get()));
        BackupSchedule { targets: directory.into_iter().chain(restic).collect(), interval }
    }
}
