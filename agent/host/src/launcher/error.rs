//! Launcher errors.

use std::io;
use std::path::PathBuf;

use blixard_core::fence;
use blixard_core::types::{Failover, InvalidValue, RestartPolicy, TaskId};
use blixard_core::unit::ExitRecord;

use super::account::AccountError;
use super::devices::DeviceError;
use super::unit_template;
use crate::fence::FenceClientError;
use crate::guest::credentials::CredentialsError;
use crate::guest::shares;
use crate::net::bridge;
use crate::net::tap::TapError;
use crate::run_dir::FileError;
use crate::volumes::VolumesError;

/// The reason why the launcher refuses to start an instance or task.
#[derive(Debug, thiserror::Error)]
pub enum RefusedStart {
    #[error("refuses the name {name:?}")]
    Name { name: String, source: InvalidValue },
    #[error(
        "refuses {name}: the cluster hasn't placed it on this node ({} doesn't exist); declare it, and the cluster \
         starts it on the right node", path.display()
    )]
    NotPlaced { name: String, path: PathBuf },
    #[error("refuses {name} in this unit: it is placed as {failover}, so its unit is {}@{name}.service", unit_template(*.failover))]
    WrongUnit { name: String, failover: Failover },
    #[error("does not start {name}: the fence refuses it")]
    Fenced { name: String, source: fence::FenceRefusal },
    #[error("does not start {name}: the fence can't be asked")]
    FenceUnreachable { name: String, source: FenceClientError },
    #[error("does not start {name} again: its last run ended with {}, and its policy is {policy:?}", last.exit)]
    Finished { name: String, last: ExitRecord, policy: RestartPolicy },
    #[error("does not start {name} yet: it has ended {ends} times in a row, and waits for {seconds} s")]
    BackingOff { name: String, ends: u32, seconds: u64 },
    #[error("does not start {task} again: it has run ({}), and a task runs once", last.exit)]
    AlreadyRan { task: TaskId, last: ExitRecord },
}

/// The error of a launcher command.
#[derive(Debug, thiserror::Error)]
pub enum LauncherError {
    #[error(transparent)]
    Refused(#[from] RefusedStart),
    #[error("cannot use the files of {name}")]
    Files { name: String, source: FileError },
    #[error("cannot use the account of {name}")]
    Account { name: String, source: AccountError },
    #[error(transparent)]
    Volumes(VolumesError),
    #[error("does not start {name}")]
    Credentials { name: String, source: CredentialsError },
    #[error("does not start {name}")]
    Shares { name: String, source: shares::UnservedShare },
    #[error("cannot use the taps of {name}")]
    Taps { name: String, source: TapError },
    #[error("cannot configure the devices of {name}")]
    Devices { name: String, source: DeviceError },
    #[error("cannot make the working directory {}", path.display())]
    WorkDir { path: PathBuf, source: io::Error },
    #[error("cannot tell systemd that {name} has started")]
    Notify { name: String, source: io::Error },
    #[error("cannot hear when the VM has booted")]
    Relay(#[source] io::Error),
    #[error("cannot serve access checks")]
    Access(#[source] io::Error),
    #[error("cannot clean up the VM's working directory")]
    Purge(#[source] io::Error),
    #[error("cannot serve the consoles of VMs")]
    Consoles(#[source] io::Error),
    #[error("cannot start the runner: {} isn't there; is the store path a microVM's runner?", program.display())]
    NoRunner { program: PathBuf, source: io::Error },
    #[error(transparent)]
    TapService(bridge::TapServiceError),
    #[error("cannot execute {:?}", program.display())]
    Execute { program: PathBuf, source: io::Error },
    #[error("cannot {} {name}", if *.paused { "pause" } else { "resume" })]
    Pause { name: String, paused: bool, source: io::Error },
    #[error("cannot give the agent access to the vsock socket")]
    Vsock(#[source] io::Error),
    #[error("cannot wait for process {pid}")]
    Wait { pid: i32, source: io::Error },
}
