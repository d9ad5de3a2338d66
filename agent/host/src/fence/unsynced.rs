//! The records of runs whose writes may not have reached their shared storage.
//!
//! Each run has its own file, so removing the record of one run cannot release the next. The records are in the run
//! directory, and therefore vanish together with the page cache. A fence or monitor may be older than the launcher
//! that wrote a record, so the paths and the format must not change.

use std::io;
use std::path::{Path, PathBuf};

use blixard_model::types::{Failover, InstanceId};
use serde::Serialize;

use crate::files::names_in;
use crate::run_dir::{self, FileError, RunDir};

/// The record of one run.
pub struct UnsyncedRecord {
    pub instance: InstanceId,
    pub path: PathBuf,
}

impl UnsyncedRecord {
    /// Returns the name of the run: the instance and its start time, separated by a dot.
    pub fn name(&self) -> &str {
        self.path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default()
    }
}

/// Returns the directory of the records of all runs with this failover mode.
pub fn directory(run_dir: &RunDir, failover: Failover) -> PathBuf {
    run_dir.vms().join(match failover {
        Failover::Automatic => ".unsynced-automatic",
        Failover::Manual => ".unsynced-manual",
    })
}

/// Records a run. The caller must be in the instance's unit, which the monitor waits to become empty.
pub fn add(
    run_dir: &RunDir,
    id: &InstanceId,
    failover: Failover,
    storage: &impl Serialize,
) -> Result<UnsyncedRecord, FileError> {
    let path = directory(run_dir, failover).join(format!("{id}.{}.json", blixard_sys::boot_time::now().0));
    run_dir::write(&path, storage).map(|()| UnsyncedRecord { instance: id.clone(), path })
}

/// Returns the records of both failover modes.
pub fn all(run_dir: &RunDir) -> io::Result<Vec<UnsyncedRecord>> {
    let mut records = list(&directory(run_dir, Failover::Automatic))?;
    records.extend(list(&directory(run_dir, Failover::Manual))?);
    Ok(records)
}

/// Returns whether all runs of an instance are synced. An unreadable directory counts as not synced.
pub fn is_synced(run_dir: &RunDir, id: &InstanceId) -> bool {
    all(run_dir).is_ok_and(|records| records.iter().all(|record| record.instance != *id))
}

/// Returns whether a [`directory`] has no records. An unreadable directory counts as populated.
pub fn is_empty(directory: &Path) -> bool {
    list(directory).is_ok_and(|records| records.is_empty())
}

fn list(directory: &Path) -> io::Result<Vec<UnsyncedRecord>> {
    // A launcher that was killed before it renamed its temporary file has not started a hypervisor.
    let record = |name: String| {
        let instance = name.strip_suffix(".json")?.split_once('.')?.0.parse().ok()?;
        Some(UnsyncedRecord { instance, path: directory.join(&name) })
    };
    Ok(names_in(directory)?.into_iter().filter_map(record).collect())
}
