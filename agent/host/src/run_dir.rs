//! The run directory, through which the agent passes launch parameters to the launcher, and the launcher reports exits.
//!
//! The agent writes `vms/web-0.json` and `tasks/task-7.json`; the launcher writes the `*.exit.json` files next to them.
//! A reboot clears the directory, which revokes every permission to start an instance or task.

mod instance_files;
mod run_file;

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use blixard_model::runner_history::{DataPlace, RunnerChoice};
use blixard_model::types::{BootTime, Generation, InstanceId, StorePath, TaskId};
use blixard_model::unit::{TaskUnit, VmUnit};
use blixard_sys::atomic_file::{self, Readers};
use blixard_sys::{if_exists, ignore_missing};
pub(crate) use instance_files::FileLifetime;
pub use run_file::{Raw, RunFile};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The default run directory.
pub const RUN_DIR: &str = "/run/blixard";
/// The directory in which systemd keeps properties that were set at run time.
pub const CONTROL_DIR: &str = "/run/systemd/system.control";

const EXIT_SUFFIX: &str = ".exit";

/// A VM's unit, and the host-specific settings that the launcher needs to start it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InstalledVm {
    pub unit: VmUnit,
    pub account: Account,
    /// The bridge that the runner's taps are attached to.
    pub bridge: Option<String>,
    /// Holds the runner's volumes and sockets. The launcher creates it. Only volumes outlive the placement.
    pub work_dir: PathBuf,
}

/// A task's unit, and the host-specific settings that the launcher needs to start it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InstalledTask {
    pub unit: TaskUnit,
    pub account: Account,
    /// The command's scratch directory. The launcher creates it, and removes it after the command exits.
    pub work_dir: PathBuf,
}

/// The user and group that an instance runs as, by their names in this host's `/etc/passwd` and `/etc/group`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Account {
    pub user: String,
    pub group: String,
}

/// An error accessing a file in the run directory.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("cannot read {}; hint: check the owner of the run directory", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error(
        "cannot parse {} (written by another version); hint: remove the file, and the agent will recreate it",
        path.display()
    )]
    Decode { path: PathBuf, source: serde_json::Error },
    #[error("cannot write {}; hint: check free space and write permission", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error("cannot remove {}", path.display())]
    Remove { path: PathBuf, source: io::Error },
}

/// The run directory, with a file for each instance and task.
#[derive(Clone, Debug)]
pub struct RunDir(PathBuf);

impl RunDir {
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }
    pub fn path(&self) -> &Path {
        &self.0
    }
    pub fn vms(&self) -> PathBuf {
        self.0.join("vms")
    }

    /// The heartbeats of the monitors of shared mounts.
    pub fn mounts(&self) -> PathBuf {
        self.0.join("mounts")
    }
    /// Holds a copy of the host's `resolv.conf`.
    pub fn resolver(&self) -> PathBuf {
        self.0.join("resolver")
    }
    pub fn tasks(&self) -> PathBuf {
        self.0.join("tasks")
    }
    pub fn volume_jobs(&self) -> PathBuf {
        self.0.join("volume-jobs")
    }
    /// Exists while staged volumes wait for the instance's next start. Holds the runner that it must have, or null.
    pub fn volume_replacement(&self, instance: &InstanceId) -> PathBuf {
        self.volume_jobs().join(format!("{instance}.replace"))
    }
    /// Holds why an instance lacks a restore point, until it gets the next.
    pub fn missing_restore_point(&self, instance: &InstanceId) -> PathBuf {
        self.volume_jobs().join(format!("{instance}.missing-point"))
    }
    /// Holds the number of bytes that restore points must leave free.
    pub fn restore_point_floor(&self) -> PathBuf {
        self.volume_jobs().join("floor")
    }
    /// The fence's socket.
    pub fn fence(&self) -> PathBuf {
        self.0.join("fence.sock")
    }
    /// The watchdog devices that a fence has opened since the host booted.
    pub fn fence_watchdogs(&self) -> PathBuf {
        self.0.join("fence-watchdogs.json")
    }
    /// Exists once the agent has requested this host's power-off for a shutdown of the cluster.
    pub fn cluster_shutdown(&self) -> PathBuf {
        self.0.join("cluster-shutdown")
    }
    /// The console service's socket.
    pub fn consoles(&self) -> PathBuf {
        self.0.join("consoles.sock")
    }
    /// The guest monitor's socket.
    pub fn guest_monitor(&self) -> PathBuf {
        self.0.join("disk-watch.sock")
    }
    /// Holds [`FileSystems`](crate::guest_monitor::file_systems::FileSystems) while one of them has a fault.
    pub fn file_systems(&self) -> PathBuf {
        self.0.join("file-systems.json")
    }
    /// Holds the newest generation of an instance that must never start. It stays until the host reboots.
    pub fn revoked(&self, instance: &InstanceId) -> RunFile<Generation> {
        RunFile::new(self.0.join("revoked").join(instance.to_string()))
    }
    /// Holds the instances that are disconnected from the network, with the reason for each.
    pub fn taps(&self) -> PathBuf {
        self.0.join("taps.json")
    }
    /// Locked by the job that needs the VM paused.
    pub fn backup_hold_owner(&self, instance: &InstanceId) -> PathBuf {
        self.volume_jobs().join(format!("{instance}.hold-owner"))
    }
    pub fn vm_run(&self, instance: &InstanceId) -> RunFiles {
        RunFiles(self.vms().join(instance.to_string()))
    }
    /// The socket of the service that writes the recordings of tasks.
    pub fn task_output(&self) -> PathBuf {
        self.0.join("task-output.sock")
    }
    pub fn task_run(&self, task: TaskId) -> RunFiles {
        RunFiles(self.tasks().join(task.to_string()))
    }
    /// Holds an [`InstalledTask`].
    pub fn task(&self, task: TaskId) -> PathBuf {
        self.tasks().join(format!("{task}.json"))
    }
    /// Holds a [`blixard_model::unit::ExitRecord`].
    pub fn task_exit(&self, task: TaskId) -> PathBuf {
        self.tasks().join(format!("{task}{EXIT_SUFFIX}.json"))
    }
}

/// The files that describe the latest run of an instance or task. Each has one writer at a time.
#[derive(Clone, Debug)]
pub struct RunFiles(PathBuf);

impl RunFiles {
    /// Holds a [`RunRecord`].
    pub fn run(&self) -> PathBuf {
        self.0.with_extension("run")
    }
    /// Holds the exit cause that the console service observed.
    pub fn console(&self) -> PathBuf {
        self.0.with_extension("console")
    }
    /// Holds a final kernel message that the console service has yet to confirm.
    pub fn message(&self) -> PathBuf {
        self.0.with_extension("message")
    }
    /// Holds the [`ExitCause`](blixard_model::types::ExitCause) of a stop that the host initiated.
    pub fn stop(&self) -> PathBuf {
        self.0.with_extension("stop")
    }

    /// Removes all files of the run.
    ///
    /// # Errors
    /// [`FileError::Remove`].
    pub fn remove(&self) -> Result<(), FileError> {
        [self.run(), self.console(), self.message(), self.stop()].iter().try_for_each(|path| remove(path))
    }
}

/// A start that the launcher did not refuse.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RunRecord {
    pub generation: Generation,
    pub runner: PathBuf,
    /// The PID of the launcher, which execs the hypervisor.
    pub pid: u32,
    /// The number of earlier runs of this runner. systemd's `NRestarts` differs: it also counts refused starts.
    pub restarts: u32,
    /// Always true. Without it, release 0.5.0 and `modules/host/switch-check.sh` take the launcher for an older one.
    pub is_confined: bool,
}

/// The runner that the agent has last chosen for an instance's data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChosenRunner {
    pub runner: StorePath,
    pub choice: RunnerChoice,
    pub place: DataPlace,
    /// The id of the last restore of that data. A later restore has brought other data.
    pub restore_id: u64,
    /// Whether the agent has compared the runner with the data's last one. It may not have known the data's history.
    pub is_compared: bool,
    pub at: BootTime,
}

/// Parses the instance or task id from the name of its unit file or exit record.
pub fn owner<T: std::str::FromStr>(file_name: &str) -> Option<T> {
    let stem = file_name.strip_suffix(".json")?;
    stem.trim_suffix(EXIT_SUFFIX).parse().ok()
}

/// Reads a JSON file. Returns `None` if the file does not exist.
///
/// # Errors
/// [`FileError::Read`], [`FileError::Decode`].
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, FileError> {
    let bytes = if_exists(fs::read(path)).map_err(|source| FileError::Read { path: path.to_owned(), source })?;
    let Some(bytes) = bytes else { return Ok(None) };
    serde_json::from_slice(&bytes).map(Some).map_err(|source| FileError::Decode { path: path.to_owned(), source })
}

/// Atomically writes a JSON file with mode 0600, creating its directory if needed.
///
/// The temporary name is fixed, so each file must have one writer: the agent for units, the launcher for exits.
///
/// # Errors
/// [`FileError::Write`].
pub fn write<T: Serialize>(path: &Path, value: &T) -> Result<(), FileError> {
    let write_error = |error: serde_json::Error| FileError::Write { path: path.to_owned(), source: error.into() };
    write_bytes(path, &serde_json::to_vec(value).map_err(write_error)?)
}

/// Like [`write()`], for raw bytes.
///
/// # Errors
/// [`FileError::Write`].
pub fn write_bytes(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    let attempt = || -> io::Result<()> {
        let dir = path.parent().unwrap_or(Path::new("/"));
        fs::DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
        atomic_file::replace(path, bytes, Readers::Owner)
    };
    attempt().map_err(|source| FileError::Write { path: path.to_owned(), source })
}

/// Removes a file if it exists.
///
/// # Errors
/// [`FileError::Remove`].
pub fn remove(path: &Path) -> Result<(), FileError> {
    ignore_missing(fs::remove_file(path)).map_err(|source| FileError::Remove { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use blixard_model::types::{Exit, ExitCause};
    use blixard_model::unit::ExitRecord;

    use super::*;

    #[test]
    fn only_unit_and_exit_file_names_parse_to_an_owner() {
        let web: InstanceId = "web-0".parse().unwrap();
        for name in ["web-0.json", "web-0.exit.json"] {
            assert_eq!(owner::<InstanceId>(name), Some(web.clone()), "{name}");
        }
        for name in ["web-0", "web-0.tmp", "web-0.exit.tmp", ".json", "../web-0.json", "web.json"] {
            assert_eq!(owner::<InstanceId>(name), None, "{name}");
        }
        assert_eq!(owner::<TaskId>("task-7.exit.json"), Some(TaskId(7)));
    }

    #[test]
    fn an_exit_with_a_cause_keeps_its_released_form() {
        let record = ExitRecord { generation: Generation(3), exit: Exit::Cause(ExitCause::KernelPanic) };
        let json = serde_json::to_string(&record).unwrap();
        assert_eq!(json, r#"{"generation":3,"exit":{"exited":1},"cause":"kernel-panic"}"#);
        assert_eq!(serde_json::from_str::<ExitRecord>(&json).unwrap(), record);
    }

    #[test]
    fn a_written_file_round_trips_and_has_mode_0600() {
        let dir = tempfile::tempdir().unwrap();
        let run = RunDir::new(dir.path());
        let path = run.vm_exit(&"web-0".parse().unwrap());
        let record = ExitRecord { generation: Generation(3), exit: Exit::Killed(9) };
        assert_eq!(read::<ExitRecord>(&path).unwrap(), None);
        write(&path, &record).unwrap();
        assert_eq!(read(&path).unwrap(), Some(record));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        remove(&path).unwrap();
        remove(&path).unwrap();
        assert_eq!(read::<ExitRecord>(&path).unwrap(), None);
    }

    #[test]
    fn a_decode_error_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("web-0.json");
        fs::write(&path, "{").unwrap();
        let error = read::<InstalledVm>(&path).unwrap_err();
        assert!(error.to_string().contains("web-0.json"), "{error}");
    }
}
