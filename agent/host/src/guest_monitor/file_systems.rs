//! Probes the file systems with this host's volumes whenever the agent asks.
//!
//! The agent does not do that itself, because a thread that waits for a disk would keep it from restarting.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use blixard_model::command::{HANG_TIMEOUT, IDLE_PROBE_INTERVAL};
use blixard_model::types::InstanceId;
use serde::{Deserialize, Serialize};

use super::notify_agent;
use super::steps::{MonitorStep, StepLog};
use crate::files::probe::{Condition, probe};
use crate::run_dir::{self, RunDir};
use crate::volumes::mounts::mounted_instances;

/// The interval at which the agent requests probes of a disk that is in use.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// A file system with less free space is full. ext4 still accepts single pages after larger writes have failed.
const SPARE_BYTES: u64 = 1 << 20;
/// The results are dropped after this long without a request.
const RESULT_TIMEOUT: Duration = Duration::from_secs(25);
/// The service stays between the probes of an idle disk, because each of its starts would write to the journal.
const IDLE_TIMEOUT: Duration = IDLE_PROBE_INTERVAL.saturating_add(PROBE_INTERVAL);

/// The results of the last probes. The file exists only while one has found a fault.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FileSystems {
    /// The file system of `vms/`.
    pub root: Condition,
    /// The instances' directories that are mounts.
    pub mounts: BTreeMap<InstanceId, Condition>,
}

impl FileSystems {
    pub fn read(run_dir: &RunDir) -> Self {
        run_dir::read(&run_dir.file_systems()).ok().flatten().unwrap_or_default()
    }

    /// Returns the condition of the file system with an instance's volumes, or with their copy.
    pub fn of(&self, instance: &InstanceId) -> &Condition {
        self.mounts.get(instance).unwrap_or(&self.root)
    }

    pub fn has_fault(&self) -> bool {
        self.mounts.values().chain([&self.root]).any(|condition| *condition != Condition::Working)
    }

    fn set(&mut self, mount: Option<&InstanceId>, condition: Condition) {
        match mount {
            Some(instance) => drop(self.mounts.insert(instance.clone(), condition)),
            None => self.root = condition,
        }
    }
}

pub(super) struct Prober {
    run_dir: RunDir,
    found: FileSystems,
    /// The unfinished probes and their starts, by mount. The root's has no instance.
    probes: BTreeMap<Option<InstanceId>, (JoinHandle<Condition>, Instant)>,
    requested_at: Option<Instant>,
    log: StepLog,
}

impl Prober {
    pub fn new(run_dir: &RunDir) -> Self {
        Self {
            run_dir: run_dir.clone(),
            found: FileSystems::read(run_dir),
            probes: BTreeMap::new(),
            requested_at: None,
            log: StepLog::new("volumes".to_owned()),
        }
    }

    /// Probes `root` and the instances' mounts in it, except those whose last probe has not returned.
    pub fn begin(&mut self, root: &Path, now: Instant) {
        self.requested_at = Some(now);
        let mounted = mounted_instances(root);
        self.found.mounts.retain(|instance, _| mounted.contains(instance));
        self.probes.retain(|mount, _| mount.as_ref().is_none_or(|instance| mounted.contains(instance)));
        let mut spawned = self.spawn(root.to_owned(), None, now);
        for instance in mounted {
            self.found.mounts.entry(instance.clone()).or_default();
            spawned = spawned.and(self.spawn(root.join(instance.to_string()), Some(instance), now));
        }
        self.log.check(MonitorStep::Probe, spawned);
    }

    fn spawn(&mut self, directory: PathBuf, mount: Option<InstanceId>, now: Instant) -> io::Result<()> {
        // An instance's own file system may be just large enough for its images.
        let spare_bytes = if mount.is_none() { SPARE_BYTES } else { 0 };
        if let std::collections::btree_map::Entry::Vacant(entry) = self.probes.entry(mount) {
            entry.insert((thread::Builder::new().spawn(move || probe(existing(&directory), spare_bytes))?, now));
        }
        Ok(())
    }

    pub fn is_idle(&self, now: Instant) -> bool {
        self.probes.is_empty() && self.requested_at.is_none_or(|at| now >= at + IDLE_TIMEOUT)
    }

    /// Publishes the results of the probes that have returned or hang.
    pub fn collect(&mut self, now: Instant) {
        for (mount, (thread, began)) in std::mem::take(&mut self.probes) {
            if thread.is_finished() {
                self.found.set(mount.as_ref(), thread.join().expect("a probe does not panic"));
                continue;
            }
            if now >= began + HANG_TIMEOUT {
                self.found.set(mount.as_ref(), Condition::Hanging);
            }
            self.probes.insert(mount, (thread, began));
        }
        // The agent must not act on an old result when it returns.
        if self.probes.is_empty() && self.requested_at.is_some_and(|at| now >= at + RESULT_TIMEOUT) {
            self.found = FileSystems::default();
        }
        let published = FileSystems::read(&self.run_dir);
        let written = match self.found.has_fault() {
            true if published != self.found => run_dir::write(&self.run_dir.file_systems(), &self.found),
            false if published.has_fault() => run_dir::remove(&self.run_dir.file_systems()),
            _ => return,
        };
        if self.log.check(MonitorStep::RecordDiskFaults, written).is_some() {
            eprintln!("blixard guest monitor: the file systems of the volumes are now {:?}", self.found);
        }
        notify_agent();
    }
}

/// Returns `directory`, or the one in which it would be created. A host has no `vms/` before its first VM.
fn existing(directory: &Path) -> &Path {
    let is_missing = matches!(directory.try_exists(), Ok(false));
    directory.parent().filter(|_| is_missing).unwrap_or(directory)
}
