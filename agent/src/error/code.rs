//! The stable codes of CLI errors.

use blixard_proto::client::{SocketError, is_transport_error, refusal_code};
use blixard_proto::compat::is_outdated_agent;
use tonic::Code;

use super::{CliError, ClusterBackupError, NotLocal};
use crate::client::AgentConnectError;
use crate::client::remote::RemoteError;
use crate::commands::fit::FitError;

macro_rules! error_codes {
    ($($variant:ident = $code:literal,)*) => {
        /// The kind of a CLI error. A released code is never renamed or reused. `docs/reference/formats.md` explains each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ErrorCode {
            $($variant,)*
        }

        impl ErrorCode {
            #[cfg(test)]
            const ALL: &[Self] = &[$(Self::$variant,)*];

            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $code,)*
                }
            }
        }
    };
}

error_codes! {
    Usage = "usage",
    AgentUnreachable = "agent-unreachable",
    AgentUntrusted = "agent-untrusted",
    ConnectionLost = "connection-lost",
    Unavailable = "unavailable",
    Timeout = "timeout",
    Unauthenticated = "unauthenticated",
    PermissionDenied = "permission-denied",
    InvalidArgument = "invalid-argument",
    InvalidConfig = "invalid-config",
    InvalidManifest = "invalid-manifest",
    IdentityFailed = "identity-failed",
    NotFound = "not-found",
    AlreadyExists = "already-exists",
    FailedPrecondition = "failed-precondition",
    ResourceExhausted = "resource-exhausted",
    Unsupported = "unsupported",
    WrongHost = "wrong-host",
    NotConfirmed = "not-confirmed",
    Aborted = "aborted",
    BackupFailed = "backup-failed",
    RestoreFailed = "restore-failed",
    RecoveryFailed = "recovery-failed",
    ImportFailed = "import-failed",
    FenceFailed = "fence-failed",
    Io = "io",
    Internal = "internal",
}

impl CliError {
    /// Returns the code that the agent sent with a refusal, which is more specific than [`Self::code`].
    pub fn refusal_code(&self) -> Option<&str> {
        let Self::Rpc(status) = self else { return None };
        refusal_code(status)
    }

    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Connect(error) => connect_code(error),
            Self::Rpc(status) if is_transport_error(status) => ErrorCode::ConnectionLost,
            Self::Rpc(status) if is_outdated_agent(status) => ErrorCode::Unsupported,
            Self::Rpc(status) => rpc_code(status.code()),
            Self::AgentStopped { .. } => ErrorCode::ConnectionLost,
            Self::Config(_) => ErrorCode::InvalidConfig,
            Self::Manifest { .. } => ErrorCode::InvalidManifest,
            Self::Unknown { .. }
            | Self::UnknownJob { .. }
            | Self::UnknownVm { .. }
            | Self::NotSetAside(_)
            | Self::Removed { .. }
            | Self::NotLocal(NotLocal::NotFound { .. }) => ErrorCode::NotFound,
            Self::Fit(FitError::Short(_)) => ErrorCode::ResourceExhausted,
            Self::AmbiguousInstance { .. }
            | Self::DuplicateLabel { .. }
            | Self::DiskNotStated { .. }
            | Self::UnflushedDrive { .. }
            | Self::CopySides { .. }
            | Self::LimitedAdmin
            | Self::Undeclared(_)
            | Self::TooManyVms { .. }
            | Self::Fit(FitError::Invalid { .. } | FitError::NoCluster(_) | FitError::Forecast(_)) => {
                ErrorCode::InvalidArgument
            }
            Self::LocalOnly | Self::NotLocal(NotLocal::Elsewhere { .. } | NotLocal::NotLost { .. }) => {
                ErrorCode::WrongHost
            }
            Self::Backup(ClusterBackupError::Exists { .. }) => ErrorCode::AlreadyExists,
            Self::Backup(_) => ErrorCode::BackupFailed,
            Self::Adopt(_) | Self::Import(_) | Self::Image { .. } => ErrorCode::ImportFailed,
            Self::Recovery(_) => ErrorCode::RecoveryFailed,
            Self::Fence(_) | Self::EndFence(_) => ErrorCode::FenceFailed,
            Self::User(_) => ErrorCode::IdentityFailed,
            Self::NoMoveTarget { .. } | Self::NoNotificationTargets { .. } => ErrorCode::FailedPrecondition,
            Self::NoWebUi { .. } => ErrorCode::Unsupported,
            Self::NotConfirmed { .. } | Self::Declined { .. } => ErrorCode::NotConfirmed,
            Self::NotDrained { .. } | Self::AgentStalled { .. } => ErrorCode::Timeout,
            Self::Diverge(_) => ErrorCode::Unavailable,
            Self::Aborted(_) => ErrorCode::Aborted,
            Self::ReadManifest { .. }
            | Self::Fit(FitError::Read { .. })
            | Self::ReadAuthority { .. }
            | Self::WriteIdentity { .. }
            | Self::JobRecord(_)
            | Self::Ssh { .. }
            | Self::Calendar(_)
            | Self::Systemctl(_)
            | Self::Listen(_)
            | Self::ListenAt { .. }
            | Self::Confirm(_)
            | Self::Manual { .. }
            | Self::Print(_)
            | Self::Relay(_) => ErrorCode::Io,
        }
    }
}

fn connect_code(error: &AgentConnectError) -> ErrorCode {
    match error {
        AgentConnectError::TwoAgents => ErrorCode::Usage,
        AgentConnectError::Local(SocketError::Denied { .. }) => ErrorCode::PermissionDenied,
        AgentConnectError::Remote(
            RemoteError::Identity(_) | RemoteError::NoHosts { .. } | RemoteError::InvalidHost { .. },
        ) => ErrorCode::IdentityFailed,
        AgentConnectError::Remote(
            RemoteError::OtherCluster { .. } | RemoteError::OtherAuthority { .. } | RemoteError::Untrusted { .. },
        ) => ErrorCode::AgentUntrusted,
        AgentConnectError::Local(SocketError::Absent { .. } | SocketError::Transport { .. })
        | AgentConnectError::Remote(
            RemoteError::Unreachable { .. }
            | RemoteError::Handshake { .. }
            | RemoteError::Transport { .. }
            | RemoteError::NotServing { .. }
            | RemoteError::NoHostResponds { .. },
        ) => ErrorCode::AgentUnreachable,
    }
}

fn rpc_code(code: Code) -> ErrorCode {
    match code {
        Code::InvalidArgument | Code::OutOfRange => ErrorCode::InvalidArgument,
        Code::DeadlineExceeded => ErrorCode::Timeout,
        Code::NotFound => ErrorCode::NotFound,
        Code::AlreadyExists => ErrorCode::AlreadyExists,
        Code::PermissionDenied => ErrorCode::PermissionDenied,
        Code::Unauthenticated => ErrorCode::Unauthenticated,
        Code::ResourceExhausted => ErrorCode::ResourceExhausted,
        Code::FailedPrecondition => ErrorCode::FailedPrecondition,
        Code::Aborted | Code::Cancelled => ErrorCode::Aborted,
        Code::Unimplemented => ErrorCode::Unsupported,
        Code::Unavailable => ErrorCode::Unavailable,
        Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => ErrorCode::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_docs_list_exactly_the_error_codes() {
        let page =
            std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/formats.md")).unwrap();
        let (_, table) = page.split_once("| error code | meaning |\n| --- | --- |\n").unwrap();
        let rows = table.lines().map_while(|line| line.strip_prefix("| `")?.split('`').next());
        assert_eq!(rows.collect::<Vec<_>>(), ErrorCode::ALL.iter().map(|code| code.as_str()).collect::<Vec<_>>());
    }
}
