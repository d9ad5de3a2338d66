//! The control groups that a fence can kill: its slice, and the units in that.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use blixard_core::fence::{Group, Unable};
use blixard_core::types::InstanceId;
use rustix::process::Pid;

/// Where the control groups of version 2 are: alone, or beside those of version 1.
const ROOTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];
/// The slice that the template's units are in.
const SLICE: &str = "blixard.slice/blixard-fenced.slice";

/// The root of this host's control groups.
pub fn control_groups() -> PathBuf {
    let root = ROOTS.into_iter().find(|root| Path::new(root).join("cgroup.controllers").exists());
    PathBuf::from(root.unwrap_or(ROOTS[0]))
}

/// `blixard-fenced.slice`. Systemd makes it for the first unit and removes it after the last.
#[derive(Debug)]
pub struct Slice {
    root: PathBuf,
}

impl Slice {
    pub fn below(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// The reason why this slice can't be killed, if there is one.
    pub fn unusable(&self) -> Option<Unable> {
        let own = fs::read_to_string("/proc/self/cgroup").ok();
        let own = own.as_deref().and_then(|groups| groups.lines().find_map(|line| line.strip_prefix("0::/")));
        let kill = self.root.join(own.unwrap_or_default()).join("cgroup.kill");
        match fs::metadata(&kill) {
            Ok(_) => None,
            Err(error) => Some(Unable::ControlGroups { reason: format!("{}: {error}", kill.display()) }),
        }
    }

    /// Whether the slice has no process. A slice that can't be read isn't empty.
    pub fn is_empty(&self) -> bool {
        is_empty(&self.path())
    }

    /// Kills all processes in the slice at once, and all that they have started.
    ///
    /// # Errors
    /// The kernel refuses to, or is too old.
    pub fn kill(&self) -> io::Result<()> {
        match fs::write(self.path().join("cgroup.kill"), "1") {
            // The slice went with its last unit.
            Err(error) if error.kind() == io::ErrorKind::NotFound && !self.path().exists() => Ok(()),
            done => done,
        }
    }

    /// Whether an instance's unit has processes, and whether the process `asking` is one of them.
    pub fn group(&self, instance: &InstanceId, asking: Pid) -> Group {
        if is_empty(&self.unit(instance)) {
            Group::Empty
        } else if processes(&self.unit(instance)).contains(&asking) {
            Group::Asking
        } else {
            Group::Populated
        }
    }

    fn unit(&self, instance: &InstanceId) -> PathBuf {
        self.path().join(format!("blixard-auto@{instance}.service"))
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

/// Whether neither a control group nor those below it have a process. A group that can't be read isn't empty.
pub fn is_empty(group: &Path) -> bool {
    match fs::read_to_string(group.join("cgroup.events")) {
        Ok(events) => events.lines().any(|event| event == "populated 0"),
        Err(error) => error.kind() == io::ErrorKind::NotFound && !group.exists(),
    }
}

/// The processes in the unit of an instance of this host, whether or not a fence stops it.
pub fn processes_of(instance: &InstanceId) -> Vec<Pid> {
    let root = control_groups();
    let manual = root.join(format!("blixard.slice/blixard-vms.slice/blixard-vm@{instance}.service"));
    [Slice::below(root).unit(instance), manual].iter().flat_map(|unit| processes(unit)).collect()
}

/// The processes in a control group, as far as they can be known.
fn processes(group: &Path) -> Vec<Pid> {
    let processes = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    processes.lines().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect()
}
