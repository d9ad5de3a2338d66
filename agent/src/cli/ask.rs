//! The verbs that ask the agent.

use std::io::Write as _;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::SystemTime;

use blixard_core::manifest::{MAX_BYTES, Manifest, ManifestError, unmarked};
use tokio_stream::StreamExt as _;

use super::backup::BackupError;
use super::client::{ConnectError, Route, connect};
use super::follow::reader_gone;
use super::show::{self, Look};
use super::volume::{AdoptError, ImportError, NotHere, RestoreError};
use super::{Reading, json, table};
use crate::agent::recovery::RecoveryError;
use crate::api::proto;
use crate::config::ConfigError;
use crate::fence::{self, FenceError};
use crate::identity::user::UserError;

/// The errors of a verb.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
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
    #[error("{}", refusal(.0))]
    Refused(tonic::Status),
    #[error(
        "the agent at {} has stopped: see `journalctl -u blixard`, or start it with `systemctl start blixard`",
        Route::place(path)
    )]
    Ended { path: PathBuf },
    #[error("there is no {kind} {name:?}: see `blixard {kind} ls`")]
    Unknown { kind: &'static str, name: String },
    #[error("{name} was removed")]
    Removed { name: String },
    #[error("cannot start ssh: is it in the PATH?")]
    Ssh(#[source] std::io::Error),
    #[error("cannot find out when the task is due next: is systemd-analyze in the PATH?")]
    Calendar(#[source] std::io::Error),
    #[error("{vm} has several instances: name one of {names}")]
    WhichInstance { vm: String, names: String },
    #[error("--label {key} is given twice: a host has one value for each label")]
    LabelTwice { key: String },
    #[error(transparent)]
    Backup(BackupError),
    #[error(transparent)]
    Adopt(AdoptError),
    #[error(transparent)]
    Import(ImportError),
    #[error(transparent)]
    NotHere(NotHere),
    #[error(transparent)]
    Restore(RestoreError),
    #[error(transparent)]
    Recovery(RecoveryError),
    #[error(transparent)]
    Fence(FenceError),
    #[error(transparent)]
    EndFence(fence::AskError),
    #[error(transparent)]
    User(UserError),
    #[error("cannot write {path}, so no user was added: name a new file with --out")]
    WriteIdentity { path: PathBuf, source: std::io::Error },
    #[error(
        "this command works on the files of the host that it runs on: run it there, without --host or BLIXARD_HOST"
    )]
    OnlyHere,
    #[error("the agent at {agent} serves no page: it is of an earlier release, or has stopped; see `blixard status`")]
    NoPage { agent: String },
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
    Overtaken(String),
    #[error("cannot write the man pages and shell completions to {path}")]
    Manual { path: PathBuf, source: std::io::Error },
    #[error("cannot write to standard output")]
    Print(#[source] std::io::Error),
}

pub type Asked = Result<ExitCode, AskError>;

impl AskError {
    /// 2 where no agent answers, or none that is a member, 1 otherwise.
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(if self.is_unreachable() { 2 } else { 1 })
    }

    /// Whether no agent answers, or none that is a member.
    pub fn is_unreachable(&self) -> bool {
        match self {
            Self::Connect(_) | Self::Ended { .. } => true,
            Self::Refused(status) => has_ended(status) || status.code() == tonic::Code::Unavailable,
            _ => false,
        }
    }
}

/// Whether the agent says nothing any more: what comes from it has no cause on this side.
fn has_ended(status: &tonic::Status) -> bool {
    std::error::Error::source(status).is_some()
}

fn refusal(status: &tonic::Status) -> &str {
    if has_ended(status) {
        return "the agent ended before it answered, so it is unknown whether anything was changed: see `blixard status` first";
    }
    if status.code() == tonic::Code::Unimplemented && status.message().is_empty() {
        return "the agent is of an earlier release, and doesn't know this command: upgrade it";
    }
    status.message()
}

/// The file's bytes, and what they mean.
pub fn read_manifest(path: &Path) -> Result<(Vec<u8>, Manifest), AskError> {
    let failed = |source| AskError::ReadManifest { path: path.to_owned(), source };
    let wrong = |source| AskError::Manifest { path: path.to_owned(), source };
    let size = std::fs::metadata(path).map_err(failed)?.len();
    let bytes = usize::try_from(size).unwrap_or(usize::MAX);
    if bytes > MAX_BYTES {
        return Err(wrong(ManifestError::TooLarge { bytes }));
    }
    let json = std::fs::read(path).map_err(failed)?;
    let manifest = Manifest::parse(&json).map_err(wrong)?;
    // An agent of an earlier release may be the one that answers.
    let unmarked = unmarked(&json).expect("it was parsed").to_vec();
    Ok((unmarked, manifest))
}

pub async fn status(reading: &Reading, watch: bool) -> Asked {
    let as_json = reading.answer.json;
    let mut client = connect(reading.path()).await.map_err(AskError::Connect)?;
    let request = proto::StatusRequest { freshness: reading.freshness().into() };
    if !watch {
        let reply = client.status(request).await.map_err(AskError::Refused)?.into_inner();
        let code = exit_code(&reply);
        print(&status_text(reply, as_json))?;
        return Ok(code);
    }
    let mut replies = client.watch_status(request).await.map_err(AskError::Refused)?.into_inner();
    let (mut gone, mut code) = (std::pin::pin!(reader_gone()), ExitCode::SUCCESS);
    while let Some(reply) = tokio::select! { reply = replies.next() => reply, () = &mut gone => return Ok(code) } {
        let reply = reply.map_err(AskError::Refused)?;
        code = exit_code(&reply);
        let clear = if !as_json && table::wants_colour() { "\u{1b}[2J\u{1b}[H" } else { "" };
        if write_out(&format!("{clear}{}", status_text(reply, as_json)))?.is_break() {
            return Ok(code);
        }
    }
    Err(AskError::Ended { path: reading.path().to_owned() })
}

fn status_text(reply: proto::StatusReply, as_json: bool) -> String {
    if as_json {
        let json = serde_json::to_string(&json::Status::from(reply)).expect("a status has only text and numbers");
        json + "\n"
    } else {
        show::status(&reply, look())
    }
}

fn exit_code(reply: &proto::StatusReply) -> ExitCode {
    if reply.problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(1) }
}

pub async fn get_status(reading: &Reading) -> Result<proto::StatusReply, AskError> {
    let mut client = connect(reading.path()).await.map_err(AskError::Connect)?;
    let request = proto::StatusRequest { freshness: reading.freshness().into() };
    let reply = client.status(request).await.map_err(AskError::Refused)?;
    Ok(reply.into_inner())
}

pub async fn explain(reading: &Reading, vm: &str) -> Asked {
    let mut client = connect(reading.path()).await.map_err(AskError::Connect)?;
    let request = proto::ExplainRequest { vm: vm.to_owned(), freshness: reading.freshness().into() };
    let reply = client.explain(request).await.map_err(AskError::Refused)?.into_inner();
    print(&if reading.answer.json { json::explained(reply) } else { show::explained(&reply, look()) })
}

pub fn look() -> Look {
    Look { now: now(), coloured: table::wants_colour() }
}

/// Milliseconds since 1970.
pub fn now() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

pub fn print(text: &str) -> Asked {
    write_out(text).map(|_| ExitCode::SUCCESS)
}

/// Breaks when the reader has seen enough, as `head` does.
pub fn write_out(text: &str) -> Result<ControlFlow<()>, AskError> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(ControlFlow::Break(())),
        Err(error) => Err(AskError::Print(error)),
        Ok(()) => Ok(ControlFlow::Continue(())),
    }
}
