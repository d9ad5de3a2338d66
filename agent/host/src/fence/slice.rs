//! The cgroups that the fence can kill: its slice and the units in it.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use blixard_model::fence::{CgroupState, Unable};
use blixard_model::types::InstanceId;
use procfs::{FromRead as _, ProcessCGroups};
use rustix::process::Pid;

use super::freezer;

/// Mount points of cgroup v2, in the unified and in the hybrid hierarchy.
const ROOTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];
/// The slice that contains the `blixard-auto@` units.
const SLICE: &str = "blixard.slice/blixard-fenced.slice";
const UNIT_PREFIX: &str = "blixard-auto@";

/// Returns this host's cgroup v2 root.
pub fn cgroup_root() -> PathBuf {
    let root = ROOTS.into_iter().find(|root| Path::new(root).join("cgroup.controllers").exists());
    PathBuf::from(root.unwrap_or(ROOTS[0]))
}

/// `blixard-fenced.slice`. systemd creates it for the first unit and removes it after the last.
#[derive(Debug)]
pub struct Slice {
    root: PathBuf,
}

impl Slice {
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// Returns why this slice cannot be killed, if so.
    pub fn unusable(&self) -> Option<Unable> {
        let groups = ProcessCGroups::from_file("/proc/self/cgroup");
        let own = groups.into_iter().flatten().find(|group| group.hierarchy == 0).map(|group| group.pathname);
        let kill = self.root.join(own.unwrap_or_default().trim_start_matches('/')).join("cgroup.kill");
        match fs::metadata(&kill) {
            Ok(_) => None,
            Err(error) => Some(Unable::ControlGroups { reason: format!("{}: {error}", kill.display()) }),
        }
    }

    /// Returns whether the slice has no processes. An unreadable slice counts as populated.
    pub fn is_empty(&self) -> bool {
        is_empty(&self.path())
    }

    /// Returns the cgroups of the slice's units.
    ///
    /// # Errors
    /// Fails if the slice cannot be read.
    pub fn units(&self) -> io::Result<Vec<PathBuf>> {
        let mut units = Vec::new();
        for entry in fs::read_dir(self.path())? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                units.push(entry.path());
            }
        }
        Ok(units)
    }

    /// Kills all processes in the slice at once, including their children.
    ///
    /// # Errors
    /// Fails if the kernel refuses or is too old.
    pub fn kill(&self) -> io::Result<()> {
        kill(&self.path())
    }

    /// Returns whether an instance's unit has processes, and whether `caller` is one of them.
    pub fn group(&self, instance: &InstanceId, caller: Pid) -> CgroupState {
        if is_empty(&self.unit(instance)) {
            CgroupState::Empty
        } else if processes(&self.unit(instance)).contains(&caller) {
            CgroupState::ContainsCaller
        } else {
            CgroupState::Populated
        }
    }

    pub(super) fn unit(&self, instance: &InstanceId) -> PathBuf {
        self.path().join(format!("{UNIT_PREFIX}{instance}.service"))
    }

    fn path(&self) -> PathBuf {
        self.root.join(SLICE)
    }
}

impl fmt::Display for Slice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path().display().fmt(f)
    }
}

/// Kills all processes in a cgroup and its descendants. Frozen ones die without executing again.
pub(super) fn kill(group: &Path) -> io::Result<()> {
    match fs::write(group.join("cgroup.kill"), "1") {
        // systemd removes a cgroup that is empty.
        Err(error) if error.kind() == io::ErrorKind::NotFound && !group.exists() => Ok(()),
        done => done,
    }
}

/// Returns the instance whose unit has this cgroup.
pub(super) fn instance_of(unit: &Path) -> Option<InstanceId> {
    unit.file_stem()?.to_str()?.strip_prefix(UNIT_PREFIX)?.parse().ok()
}

/// Returns whether a cgroup and its descendants have no processes. An unreadable cgroup counts as populated.
pub fn is_empty(group: &Path) -> bool {
    match fs::read_to_string(group.join("cgroup.events")) {
        Ok(events) => events.lines().any(|event| event == "populated 0"),
        Err(error) => error.kind() == io::ErrorKind::NotFound && !group.exists(),
    }
}

/// Returns the processes in an instance's unit, for either failover policy.
pub fn processes_of(instance: &InstanceId) -> Vec<Pid> {
    unit_groups(&cgroup_root(), instance).iter().flat_map(|unit| processes(unit)).collect()
}

/// Returns the cgroups of an instance's automatic and manual unit.
pub fn unit_groups(root: &Path, instance: &InstanceId) -> [PathBuf; 2] {
    [Slice::new(root).unit(instance), vms_slice(root).join(format!("blixard-vm@{instance}.service"))]
}

/// Returns the cgroup that contains the manual VMs and the daemons of all shares.
pub fn vms_slice(root: &Path) -> PathBuf {
    root.join("blixard.slice/blixard-vms.slice")
}

/// Returns the processes in a unit's cgroup, or none if it is unreadable.
fn processes(unit: &Path) -> Vec<Pid> {
    // In this order, a process that the fence is moving is not missed.
    let lists = [unit, &unit.join(freezer::CHILD)].map(|group| fs::read_to_string(group.join("cgroup.procs")));
    let lines = lists.iter().flatten().flat_map(|list| list.lines());
    lines.filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect()
}
