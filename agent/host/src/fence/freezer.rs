//! Suspends the units in the fenced slice with the cgroup freezer.
//!
//! systemd thaws a unit before it stops it, and a guest must not execute between its suspension and its kill. So the
//! fence moves a unit's processes into a child cgroup, which systemd does not manage, and freezes that. They stay there
//! after they have resumed. systemd removes the child with the unit.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io, thread};

use blixard_model::fence::SuspendedInstances;
use blixard_model::types::InstanceId;
use rustix::io::Errno;

use super::slice::{self, Slice, cgroup_root};

/// The name of the child cgroup.
pub(super) const CHILD: &str = "suspendable";
/// The first kernel whose KVM has no kernel thread in the hypervisor's cgroup. Such a thread never freezes.
const MIN_KERNEL: [u32; 2] = [6, 12];
const RESUME_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// One suspension of all units.
pub(super) struct Freezer {
    /// The units that may still execute. `None` if the slice cannot be listed.
    pending: Option<Vec<PathBuf>>,
    /// Whether the pending units have been killed.
    has_killed: bool,
    /// The units whose child has to be thawed.
    requested: Vec<PathBuf>,
    pub instances: SuspendedInstances,
}

impl Freezer {
    /// Lists the units to freeze. The fence must admit no process from now on.
    pub fn new(slice: &Slice) -> Self {
        let pending = match slice.units() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Some(Vec::new()),
            units => units.ok(),
        };
        let requested = pending.clone().unwrap_or_default();
        Self { pending, has_killed: false, requested, instances: SuspendedInstances::default() }
    }

    /// Returns whether every unit is frozen, or has been empty once.
    pub fn is_done(&self) -> bool {
        self.pending.as_ref().is_some_and(Vec::is_empty)
    }

    /// Continues freezing. Moving a process waits for other CPUs, so this may block for a moment.
    pub fn advance(&mut self) {
        let Some(pending) = &mut self.pending else { return };
        pending.retain(|unit| {
            if slice::is_empty(unit) {
                return false;
            }
            // A unit whose cgroup cannot be written stays pending, and is killed.
            let is_frozen = !self.has_killed && freeze(unit).unwrap_or(false);
            if is_frozen {
                self.instances.frozen.extend(slice::instance_of(unit));
            }
            !is_frozen
        });
    }

    /// Kills the units that may still execute.
    pub fn kill_unfrozen(&mut self, slice: &Slice) -> io::Result<()> {
        let Some(pending) = &self.pending else { return slice.kill() };
        self.has_killed = true;
        self.instances.killed.extend(pending.iter().filter_map(|unit| slice::instance_of(unit)));
        pending.iter().map(|unit| slice::kill(unit)).fold(Ok(()), Result::and)
    }

    /// Resumes all units. One that cannot be thawed is killed, so that it restarts.
    pub fn thaw(self) -> io::Result<()> {
        let thaw = |unit: &PathBuf| match fs::write(unit.join(CHILD).join("cgroup.freeze"), "0") {
            Err(error) if error.kind() != io::ErrorKind::NotFound => slice::kill(unit).and(Err(error)),
            _ => Ok(()),
        };
        self.requested.iter().map(thaw).fold(Ok(()), Result::and)
    }
}

/// Moves a unit's processes into its frozen child. Returns whether none was left to move, and all are frozen.
fn freeze(unit: &Path) -> io::Result<bool> {
    let child = unit.join(CHILD);
    if !child.exists() {
        fs::create_dir(&child)?;
        // The launcher looks for the hypervisor as the VM user.
        fs::set_permissions(&child, fs::Permissions::from_mode(0o755))?;
    }
    fs::write(child.join("cgroup.freeze"), "1")?;
    let outside = fs::read_to_string(unit.join("cgroup.procs"))?;
    for pid in outside.lines() {
        match fs::write(child.join("cgroup.procs"), pid) {
            Err(error) if Errno::from_io_error(&error) != Some(Errno::SRCH) => return Err(error),
            _ => {}
        }
    }
    Ok(outside.is_empty() && fs::read_to_string(child.join("cgroup.events"))?.lines().any(|event| event == "frozen 1"))
}

/// Returns whether the fence has suspended an instance.
pub fn is_suspended(instance: &InstanceId) -> bool {
    let child = Slice::new(cgroup_root()).unit(instance).join(CHILD);
    fs::read(child.join("cgroup.freeze")).is_ok_and(|freeze| freeze.starts_with(b"1")) && !slice::is_empty(&child)
}

/// Blocks until an instance is not suspended. The fence limits that time.
pub fn wait_while_suspended(instance: &InstanceId) {
    while is_suspended(instance) {
        thread::sleep(RESUME_POLL_INTERVAL);
    }
}

/// Returns whether this host's kernel can freeze a process that uses KVM.
pub fn can_freeze_kvm() -> bool {
    is_recent(&rustix::system::uname().release().to_string_lossy())
}

fn is_recent(release: &str) -> bool {
    let numbers = release.split(|character: char| !character.is_ascii_digit()).map(|part| part.parse().unwrap_or(0));
    numbers.take(MIN_KERNEL.len()).ge(MIN_KERNEL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_releases_are_compared_by_number() {
        let releases = ["5.15.0", "6.6.63", "6.11-rc7", "6.12.122+deb13-amd64", "6.18", "7.0.1"];
        assert_eq!(releases.map(is_recent), [false, false, false, true, true, true]);
    }
}
