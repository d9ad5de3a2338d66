//! Launcher errors.

use std::io;
use std::path::PathBuf;

use blixard_core::fence;
use blixard_core::types::{Failover, InvalidValue, RestartPolicy, TaskId};
use blixard_core::unit::ExitRecord;

use super::devices::DeviceError;
use super::unit_template;
use crate::account::AccountError;
use crate::fence::FenceClientError;
use crate::net::service::NetworkServiceError;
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
    #[error("cannot monitor the shared storage")]
    Mount(#[source] io::Error),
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
    #[error("cannot forward the VM's boot notification")]
    ForwardReady(#[source] io::Error),
    #[error(transparent)]
    Directories(crate::guest::directory_shares::DirectoryShareError),
    #[error("cannot serve access checks")]
    Access(#[source] io::Error),
    #[error("cannot clean up the VM's working directory")]
    Purge(#[source] io::Error),
    #[error("cannot serve VM consoles")]
    Consoles(#[source] io::Error),
    #[error("cannot monitor the guests")]
    GuestMonitor(#[source] io::Error),
    #[error(
        "cannot find the runner program {}\nhint: check that the store path is a microVM runner",
        program.display()
    )]
    NoRunner { program: PathBuf, source: io::Error },
    #[error(transparent)]
    NetworkService(NetworkServiceError),
    #[error("cannot record the output of a task")]
    TaskOutput(#[source] io::Error),
    #[error("cannot reach the job of the copy")]
    Trial(#[source] io::Error),
    #[error("cannot capture the output of {task}")]
    Recorder { task: TaskId, source: io::Error },
    #[error("cannot execute {:?}", program.display())]
    Execute { program: PathBuf, source: io::Error },
    #[error("cannot {} {name}", if *.paused { "pause" } else { "resume" })]
    Pause { name: String, paused: bool, source: io::Error },
    #[error("cannot give the agent access to the hypervisor's sockets")]
    Vsock(#[source] io::Error),
    #[error("cannot wait for process {pid}")]
    Wait { pid: i32, source: io::Error },
}
