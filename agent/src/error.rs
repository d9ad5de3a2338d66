//! The errors of CLI commands, and their exit status.

pub mod code;

use std::path::PathBuf;
use std::process::ExitCode;

use blixard_cluster::pki::user::UserError;
use blixard_daemon::agent::recovery::RecoveryError;
use blixard_daemon::config::ConfigError;
use blixard_host::backup::targets::directory::extract::ExtractError;
use blixard_host::fence::{self, FenceError};
use blixard_host::import::adopt::AdoptError;
use blixard_host::import::{ImportError, ImportSourceError};
use blixard_model::manifest::ManifestError;
use blixard_model::refusal::{LIST_VMS_HINT, vm_not_found};
use blixard_model::types::VmName;
use blixard_proto::client::{self, rpc_message};
use blixard_volume_job::{DivergeError, JobStartError, RecordError};

use crate::client::stall::StallCause;
use crate::client::{AgentConnectError, GlobalOptions};
use crate::commands::fit::FitError;
use crate::error::code::ErrorCode;

/// An error from a CLI command.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    #[error(transparent)]
    Connect(AgentConnectError),
    #[error(transparent)]
    Config(ConfigError),
    #[error("cannot read the manifest {path}")]
    ReadManifest { path: PathBuf, source: std::io::Error },
    #[error("the manifest declares no VM named {0}")]
    Undeclared(VmName),
    #[error("cannot read the CA file {path}")]
    ReadAuthority { path: PathBuf, source: std::io::Error },
    #[error("{path}")]
    Manifest { path: PathBuf, source: ManifestError },
    #[error(transparent)]
    Fit(FitError),
    #[error("{}", rpc_message(.0))]
    Rpc(tonic::Status),
    #[error(
        "the agent at {} has stopped\nhint: see `journalctl -u blixard`, or start it with `systemctl start blixard`",
        GlobalOptions::describe(path)
    )]
    AgentStopped { path: PathBuf },
    #[error(
        "the agent at {} does not respond: {cause}\nhint: run the command on another host, and look for disk errors in \
         `journalctl -k` on this agent's host",
        GlobalOptions::describe(path)
    )]
    AgentStalled { path: PathBuf, cause: StallCause },
    #[error("there is no {kind} {name:?}\nhint: see `blixard {kind} ls`")]
    Unknown { kind: &'static str, name: String },
    #[error("{}\nhint: {LIST_VMS_HINT}", vm_not_found(name))]
    UnknownVm { name: String },
    #[error("{0:?} is not a copy that was set aside\nhint: `blixard volume ls` lists them as given-up")]
    NotSetAside(String),
    #[error("{name} was removed")]
    Removed { name: String },
    #[error("cannot start {program}\nhint: check that {program} is in PATH")]
    Ssh { program: &'static str, source: std::io::Error },
    #[error(
        "cannot copy: {why}\nhint: write a path in a VM as INSTANCE:PATH, and start a local one with ./ if necessary"
    )]
    CopySides { why: &'static str },
    #[error("cannot move {instance}: no other host is eligible{reasons}\nhint: see `blixard explain {instance}`")]
    NoMoveTarget { instance: String, reasons: String },
    #[error(
        "cannot test notifications: no targets are configured on {hosts}\nhint: set services.blixard.notifications"
    )]
    NoNotificationTargets { hosts: String },
    #[error(
        "cannot limit an admin to VMs: an admin can add users and declare VMs\nhint: choose the role operator or viewer"
    )]
    LimitedAdmin,
    #[error("cannot limit a user to more than {max} VMs\nhint: omit --vm, or add several users")]
    TooManyVms { max: usize },
    #[error("cannot compute the task's next run\nhint: check that systemd-analyze is in PATH")]
    Calendar(#[source] std::io::Error),
    #[error("{vm} has several instances\nhint: specify one of {names}")]
    AmbiguousInstance { vm: String, names: String },
    #[error("--label {key} is given twice\nhint: specify one value for each label")]
    DuplicateLabel { key: String },
    #[error(
        "cannot create the VM without --disk: {reason}\nhint: add --disk with the size of its images, or --disk 0 if it \
         has none or may lose them"
    )]
    DiskNotStated { reason: String },
    #[error(
        "cannot create the VM: {reason}\nhint: set cache_type to \"Writeback\" for that drive in \
         microvm.firecracker.extraConfig, or add --disk 0 if its data is disposable"
    )]
    UnflushedDrive { reason: String },
    #[error(transparent)]
    Backup(ClusterBackupError),
    #[error(transparent)]
    Adopt(AdoptError),
    #[error(transparent)]
    Import(ImportError),
    #[error(transparent)]
    Extract(ExtractError),
    #[error("cannot use the image {path}")]
    Image { path: PathBuf, source: ImportSourceError },
    #[error("cannot listen at {path}\nhint: choose a short path that does not exist with --listen")]
    ListenAt { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    NotLocal(NotLocal),
    #[error(transparent)]
    JobRecord(RecordError),
    #[error("there is no volume job {id}\nhint: see `blixard volume jobs`")]
    UnknownJob { id: String },
    #[error(transparent)]
    Recovery(RecoveryError),
    #[error(transparent)]
    Fence(FenceError),
    #[error(transparent)]
    EndFence(fence::FenceClientError),
    #[error("cannot run the relay")]
    Relay(#[source] std::io::Error),
    #[error(transparent)]
    User(UserError),
    #[error("cannot write {path}, so no user was added\nhint: specify a new file with --out")]
    WriteIdentity { path: PathBuf, source: std::io::Error },
    #[error(
        "this command uses local files and cannot run remotely\nhint: run it on the host, without --host, --identity or BLIXARD_HOST"
    )]
    LocalOnly,
    #[error("the agent at {agent} does not serve the web UI: it has stopped\nhint: see `blixard status`")]
    NoWebUi { agent: String },
    #[error("cannot listen for the browser\nhint: choose another --port")]
    Listen(#[source] std::io::Error),
    #[error("cannot read the confirmation")]
    Confirm(#[source] std::io::Error),
    #[error("not confirmed, so nothing was changed\nhint: type {cluster} at the prompt, or add --confirm {cluster}")]
    NotConfirmed { cluster: String },
    #[error("cannot {what}: not confirmed, so nothing was changed\nhint: answer y at the prompt, or add --yes")]
    Declined { what: String },
    #[error(transparent)]
    Diverge(#[from] DivergeError),
    #[error(
        "{name} is not empty after {seconds} s; the drain continues\n\
         hint: wait again with `blixard node drain {name}`, or cancel it with \
         `blixard node uncordon {name}`"
    )]
    NotDrained { name: String, seconds: u64 },
    #[error("cannot determine whether this host is shutting down\nhint: check that systemctl is in PATH")]
    Systemctl(#[source] std::io::Error),
    #[error("{0}")]
    Aborted(String),
    #[error("cannot write the man pages and shell completions to {path}")]
    Manual { path: PathBuf, source: std::io::Error },
    #[error("cannot write to standard output")]
    Print(#[source] std::io::Error),
}

pub type CliResult = Result<ExitCode, CliError>;

impl From<JobStartError> for CliError {
    fn from(error: JobStartError) -> Self {
        match error {
            JobStartError::Record(error) => Self::JobRecord(error),
            JobStartError::InvalidInstance(name) => Self::UnknownVm { name },
        }
    }
}

impl CliError {
    /// Returns 2 if the agent is unreachable or not a cluster member, and 1 otherwise.
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(if self.is_unreachable() { 2 } else { 1 })
    }

    /// Returns whether the agent is unreachable or not a cluster member.
    pub fn is_unreachable(&self) -> bool {
        match self {
            Self::Connect(_) | Self::AgentStopped { .. } | Self::AgentStalled { .. } => true,
            Self::Rpc(status) => client::is_unreachable(status),
            _ => false,
        }
    }

    /// Returns whether the user is unknown to the cluster, or lacks the role.
    pub fn is_denied(&self) -> bool {
        matches!(self.code(), ErrorCode::PermissionDenied | ErrorCode::Unauthenticated)
    }

    /// Returns whether a host has refused a volume job because it does not have the job's target.
    pub fn is_unsupported_job(&self) -> bool {
        matches!(self, Self::Rpc(status) if client::is_unsupported_job(status))
    }
}

/// An error about a file with the cluster's state. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterBackupError {
    #[error("{path} already exists\nhint: specify a new file")]
    Exists { path: PathBuf },
    #[error("cannot write the backup {path}\nhint: check that its directory exists and has free space")]
    Write { path: PathBuf, source: std::io::Error },
    #[error("the backup failed verification and was discarded\nhint: try another disk")]
    Verify(#[source] RecoveryError),
    #[error(
        "the backup lacks the saved files of VMs, because no server with the cluster secret responded to encrypt them; \
         the rest was saved in {path}\nhint: keep the earlier backups, and run the command again when such a server is up"
    )]
    LacksSavedFiles { path: PathBuf },
    #[error(
        "cannot restore the whole cluster from {0}: there is no such file, or a VM has that name\n\
         hint: to restore the volumes of a VM, run `blixard volume restore {0}`"
    )]
    VmName(VmName),
}

/// Why an instance has no volumes on this host.
#[derive(Debug, thiserror::Error)]
pub enum NotLocal {
    #[error("the volumes of {name} are on {node}\nhint: run this command on {node}, without --on")]
    Elsewhere { name: String, node: String },
    #[error(
        "the volumes of {name} are on {node}\nhint: restore them there, or run `blixard node confirm-dead {node}` first \
         if that host is lost"
    )]
    NotLost { name: String, node: String },
    #[error(
        "{name} has no volumes\nhint: `blixard vm volumes` lists all volumes, except those on shared storage, which \
         the storage itself must back up"
    )]
    NotFound { name: String },
}
