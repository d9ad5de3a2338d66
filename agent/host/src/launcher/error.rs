//! Launcher errors.

use std::io;
use std::path::PathBuf;

use blixard_model::fence;
use blixard_model::types::{Failover, InvalidValue, RestartPolicy, TaskId};
use blixard_model::unit::ExitRecord;

use super::devices::DeviceError;
use super::{exit, unit_template};
use crate::account::AccountError;
use crate::fence::FenceClientError;
use crate::net::tap::TapError;
use crate::relay::RelayError;
use crate::run_dir::FileError;
use crate::volumes::VolumesError;

/// The reason why the launcher refuses to start an instance or task.
#[derive(Debug, thiserror::Error)]
pub enum RefusedStart {
    #[error("invalid name {name:?}")]
    Name { name: String, source: InvalidValue },
    #[error(
        "cannot start {name}: the cluster has not placed it on this host ({} does not exist)\n\
         hint: declare it, and the cluster will choose a host and start it there",
        path.display()
    )]
    NotPlaced { name: String, path: PathBuf },
    #[error(
        "cannot start {name} in this unit: its failover mode is {failover}, so its unit is {}@{name}.service",
        unit_template(*.failover)
    )]
    WrongUnit { name: String, failover: Failover },
    #[error("cannot start {name}: refused by the fence")]
    Fenced { name: String, source: fence::FenceRefusal },
    #[error("cannot start {name}: the fence is unreachable")]
    FenceUnreachable { name: String, source: FenceClientError },
    #[error("cannot start {name} yet")]
    CopyInSync { name: String, source: RelayError },
    #[error("cannot start {name}: the file system of its volumes has failed: {cause}\nhint: see `blixard status`")]
    DiskFailed { name: String, cause: String },
    #[error("cannot start {name}: another release has used its data on the shared storage\nhint: see `blixard status`")]
    EarlierRunner { name: String },
    #[error("cannot start {name}: the cluster has recalled this start, because the disk hung")]
    Revoked { name: String },
    #[error("cannot start {name}: its live migration is not decided yet")]
    Migrating { name: String },
    #[error("not restarting {name}: its last run ended with {}, and its restart policy is {policy:?}", last.exit)]
    Finished { name: String, last: ExitRecord, policy: RestartPolicy },
    #[error("not restarting {name} yet: crash loop: exited {ends} times, next restart in {seconds} s")]
    BackingOff { name: String, ends: u32, seconds: u64 },
    #[error("cannot start {task}: the task has already run ({}), and tasks run only once", last.exit)]
    AlreadyRan { task: TaskId, last: ExitRecord },
}

/// The error of a launcher command.
#[derive(Debug, thiserror::Error)]
pub enum LauncherError {
    #[error(transparent)]
    Refused(#[from] RefusedStart),
    #[error("cannot access the files of {name}")]
    Files { name: String, source: FileError },
    #[error("cannot use the user account for {name}")]
    Account { name: String, source: AccountError },
    #[error(transparent)]
    Volumes(VolumesError),
    #[error("cannot start {name}")]
    Start { name: String, source: Box<dyn std::error::Error + Send + Sync> },
    #[error("cannot prepare for the arrival of {name}")]
    Reception { name: String, source: io::Error },
    #[error("cannot configure the taps of {name}")]
    Taps { name: String, source: TapError },
    #[error("cannot configure the devices of {name}")]
    Devices { name: String, source: DeviceError },
    #[error("cannot create the working directory")]
    Directory(#[source] VolumesError),
    #[error("cannot create the working directory {}", path.display())]
    WorkDir { path: PathBuf, source: io::Error },
    #[error("cannot notify systemd that {name} has started")]
    Notify { name: String, source: io::Error },
    #[error(transparent)]
    Directories(crate::guest::directory_shares::DirectoryShareError),
    #[error(
        "cannot find the runner program {}\nhint: check that the store path is a microVM runner",
        program.display()
    )]
    NoRunner { program: PathBuf, source: io::Error },
    #[error("cannot capture the output of {task}")]
    Recorder { task: TaskId, source: io::Error },
    #[error("cannot execute {:?}", program.display())]
    Execute { program: PathBuf, source: io::Error },
    #[error("cannot {} {name}", if *.paused { "pause" } else { "resume" })]
    Pause { name: String, paused: bool, source: io::Error },
    #[error("cannot wait for process {pid}")]
    Wait { pid: i32, source: io::Error },
}

impl LauncherError {
    /// Returns the launcher's exit status. After a refusal (79), the unit must not restart. After a failure (78, or 126
    /// and 127 as in a shell if the program cannot be executed), systemd retries according to the unit's `Restart=`.
    pub fn exit_status(&self) -> u8 {
        match self {
            // The agent sees that the unit has stopped, reports it, and starts it once the volumes are present.
            Self::Refused(_) | Self::Volumes(_) => exit::REFUSED,
            // systemd would retry forever. The agent sees that the unit has stopped, and fetches the runner first.
            Self::NoRunner { source, .. } if source.kind() == io::ErrorKind::NotFound => exit::REFUSED,
            // The launcher has dropped root and cannot write an exit record, so it uses the shell's exit statuses.
            Self::Execute { source, .. } if source.kind() == io::ErrorKind::NotFound => exit::NOT_FOUND,
            Self::Execute { .. } => exit::NOT_EXECUTABLE,
            _ => exit::NOT_STARTED,
        }
    }
}
