//! The errors of CLI commands, and their exit status.

use std::path::PathBuf;
use std::process::ExitCode;

use blixard_cluster::pki::user::UserError;
use blixard_core::manifest::ManifestError;
use blixard_daemon::agent::recovery::RecoveryError;
use blixard_daemon::config::ConfigError;
use blixard_host::fence::{self, FenceError};
use blixard_host::volumes::adopt::AdoptError;
use blixard_host::volumes::import::ImportError;
use blixard_host::volumes::restore::RestoreError;

use crate::client::{ConnectError, Route};

/// An error from a CLI command.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    #[error(transparent)]
    Connect(ConnectError),
    #[error(transparent)]
    Config(ConfigError),
    #[error("cannot read the manifest {path}")]
    ReadManifest { path: PathBuf, source: std::io::Error },
    #[error("cannot read {path}, a file of the certificate authority")]
    ReadAuthority { path: PathBuf, source: std::io::Error },
    #[error("{path}")]
    Manifest { path: PathBuf, source: ManifestError },
    #[error("{}", rpc_message(.0))]
    Rpc(tonic::Status),
    #[error(
        "the agent at {} has stopped: see `journalctl -u blixard`, or start it with `systemctl start blixard`",
        Route::describe(path)
    )]
    AgentStopped { path: PathBuf },
    #[error("there is no {kind} {name:?}: see `blixard {kind} ls`")]
    Unknown { kind: &'static str, name: String },
    #[error("{name} was removed")]
    Removed { name: String },
    #[error("cannot start ssh: is it in the PATH?")]
    Ssh(#[source] std::io::Error),
    #[error("cannot find out when the task is due next: is systemd-analyze in the PATH?")]
    Calendar(#[source] std::io::Error),
    #[error("{vm} has several instances: name one of {names}")]
    AmbiguousInstance { vm: String, names: String },
    #[error("--label {key} is given twice: a host has one value for each label")]
    DuplicateLabel { key: String },
    #[error(transparent)]
    Backup(BackupError),
    #[error(transparent)]
    Adopt(AdoptError),
    #[error(transparent)]
    Import(ImportError),
    #[error(transparent)]
    NotLocal(NotLocal),
    #[error(transparent)]
    Restore(RestoreError),
    #[error(transparent)]
    Recovery(RecoveryError),
    #[error(transparent)]
    Fence(FenceError),
    #[error(transparent)]
    EndFence(fence::FenceClientError),
    #[error(transparent)]
    User(UserError),
    #[error("cannot write {path}, so no user was added: name a new file with --out")]
    WriteIdentity { path: PathBuf, source: std::io::Error },
    #[error(
        "this command works on the files of the host that it runs on: run it there, without --host or BLIXARD_HOST"
    )]
    LocalOnly,
    #[error("the agent at {agent} serves no page: it is of an earlier release, or has stopped; see `blixard status`")]
    NoWebUi { agent: String },
    #[error("cannot listen for the browser: choose another --port")]
    Listen(#[source] std::io::Error),
    #[error("cannot read what was typed")]
    Confirm(#[source] std::io::Error),
    #[error("nothing was changed: to go on, type {cluster} when asked, or add --confirm {cluster}")]
    NotConfirmed { cluster: String },
    #[error(
        "{name} is not empty after {seconds} s, and the drain goes on: wait again with `blixard node drain {name}`, or end it with \
         `blixard node uncordon {name}`"
    )]
    NotDrained { name: String, seconds: u64 },
    #[error("cannot ask systemd whether this host is going down: is systemctl in the PATH?")]
    Systemctl(#[source] std::io::Error),
    #[error("{0}")]
    Aborted(String),
    #[error("cannot write the man pages and shell completions to {path}")]
    Manual { path: PathBuf, source: std::io::Error },
    #[error("cannot write to standard output")]
    Print(#[source] std::io::Error),
}

pub type CliResult = Result<ExitCode, CliError>;

impl CliError {
    /// Returns 2 if the agent is unreachable or not a cluster member, and 1 otherwise.
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(if self.is_unreachable() { 2 } else { 1 })
    }

    /// Returns whether the agent is unreachable or not a cluster member.
    pub fn is_unreachable(&self) -> bool {
        match self {
            Self::Connect(_) | Self::AgentStopped { .. } => true,
            Self::Rpc(status) => is_transport_error(status) || status.code() == tonic::Code::Unavailable,
            _ => false,
        }
    }
}

/// Returns whether the connection broke. A status sent by the agent has no local error source.
fn is_transport_error(status: &tonic::Status) -> bool {
    std::error::Error::source(status).is_some()
}

fn rpc_message(status: &tonic::Status) -> &str {
    if is_transport_error(status) {
        return "the agent ended before it answered, so it is unknown whether anything was changed: see `blixard status` first";
    }
    if status.code() == tonic::Code::Unimplemented && status.message().is_empty() {
        return "the agent is of an earlier release, and doesn't know this command: upgrade it";
    }
    status.message()
}

/// An error from `blixard backup`. No backup file was created.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("{path} is there already, and no file is overwritten: name another one")]
    Exists { path: PathBuf },
    #[error("cannot write the backup {path}: check that its directory exists and has room")]
    Write { path: PathBuf, source: std::io::Error },
    #[error("the backup can't be read back as it was written, and is not kept: try another disk")]
    Verify(#[source] RecoveryError),
}

/// Why an instance has no volumes on this host.
#[derive(Debug, thiserror::Error)]
pub enum NotLocal {
    #[error("the volumes of {name} are on {node}: run this there")]
    Elsewhere { name: String, node: String },
    #[error("{name} has no volumes: `blixard vm volumes` lists all")]
    NotFound { name: String },
}
