//! The stable codes of CLI errors.

use blixard_proto::client::{SocketError, is_transport_error, refusal_code};
use blixard_proto::compat::is_outdated_agent;
use tonic::Code;

use super::{CliError, ClusterBackupError, NotLocal};
use crate::client::AgentConnectError;
use crate::client::remote::RemoteError;
use crate::commands::fit::FitError;

macro_rules! error_codes {
    ($($(#[doc = $meaning:literal])+ $variant:ident = $code:literal,)*) => {
        /// The kind of a CLI error. A released code is never renamed or reused.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ErrorCode {
            $($variant,)*
        }

        impl ErrorCode {
            /// The rows for `docs/reference/errors.md`, in which the comment of a code is its meaning.
            #[cfg(test)]
            const DOCUMENTED: &str = concat!($("| `", $code, "` |", $($meaning,)+ " |\n",)*);

            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $code,)*
                }
            }
        }
    };
}

error_codes! {
    /// The command line is invalid.
    Usage = "usage",
    /// The CLI cannot connect to the agent. No request was sent.
    AgentUnreachable = "agent-unreachable",
    /// The host's certificate does not match the cluster or the CA in the identity file.
    AgentUntrusted = "agent-untrusted",
    /// The connection was lost during the command. The outcome of a change is unknown.
    ConnectionLost = "connection-lost",
    /// The agent cannot serve the request now, for example without a leader or before it has joined.
    Unavailable = "unavailable",
    /// The operation did not complete in time. It may still complete.
    Timeout = "timeout",
    /// The user has expired or was removed.
    Unauthenticated = "unauthenticated",
    /// The user's role, or the permissions of the socket, do not allow the command.
    PermissionDenied = "permission-denied",
    /// A value in the request is invalid or ambiguous.
    InvalidArgument = "invalid-argument",
    /// `config.toml` cannot be read or is invalid.
    InvalidConfig = "invalid-config",
    /// The manifest file is invalid.
    InvalidManifest = "invalid-manifest",
    /// A user's identity cannot be read or created.
    IdentityFailed = "identity-failed",
    /// The named VM, host or other object does not exist.
    NotFound = "not-found",
    /// The object or file already exists.
    AlreadyExists = "already-exists",
    /// The cluster's current state does not allow the change.
    FailedPrecondition = "failed-precondition",
    /// A limit was reached.
    ResourceExhausted = "resource-exhausted",
    /// The agent does not support the command.
    Unsupported = "unsupported",
    /// The command must run locally, on a particular host.
    WrongHost = "wrong-host",
    /// The confirmation was not given. Nothing was changed.
    NotConfirmed = "not-confirmed",
    /// The operation was cancelled or cannot complete.
    Aborted = "aborted",
    /// A backup of the cluster or of an instance's volumes failed.
    BackupFailed = "backup-failed",
    /// Restoring volumes failed.
    RestoreFailed = "restore-failed",
    /// Recovering, restoring or rejoining the cluster failed.
    RecoveryFailed = "recovery-failed",
    /// Adopting a VM or importing a volume failed.
    ImportFailed = "import-failed",
    /// The fence cannot be started or stopped.
    FenceFailed = "fence-failed",
    /// A local file, program or port cannot be used.
    Io = "io",
    /// The agent reported an unexpected error.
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
            Self::Extract(_) => ErrorCode::RestoreFailed,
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
    use blixard_testkit::generated::assert_table_current;

    use super::*;

    #[test]
    fn the_reference_of_error_codes_is_up_to_date() {
        assert_table_current("docs/reference/errors.md", "General error codes", ErrorCode::DOCUMENTED);
    }
}
